//! The commands that operators and unit files run.

#[macro_use]
mod output;

mod address;
mod adopt;
mod args;
mod backup;
mod config;
mod context;
mod discover;
mod drill;
mod founding;
mod host;
mod image;
mod invite;
mod kubeconfig;
mod order;
mod pause;
mod reboot;
mod recover;
mod remote;
mod remove;
mod retry;
mod revisions;
mod rollout;
mod secrets;
mod service;
mod status;
mod support;
mod terminal;
mod token;
mod uninstall;
mod up;
mod upgrade;
mod user_data;
mod watched;
mod workstation;

use std::process::ExitCode;

use args::{Cli, Command, ConfigCommand, FoundingCommand, ImageCommand, OutputKind, TokenCommand};
use clap::FromArgMatches;
use context::{Invocation, is_root, require_root, required, unconfirmed};

use crate::config::{Env, with_texts};
use crate::edge::task::Runtime;
use crate::ledger::{self, Record};

/// The command succeeded.
pub const DONE: u8 = 0;
/// The command failed. The message gives the cause and the fix.
pub const FAILED: u8 = 1;
/// The command line is wrong (clap's own code).
pub const USAGE: u8 = 2;
/// `why`, `up`, `health --ready`: the node waits for something, or is degraded.
pub const WAITING: u8 = 3;
/// `why`, `up`, `health`: the node is parked until a person acts or the named cause is gone.
pub const PARKED: u8 = 4;
/// `doctor`: the machine may be an agent, and is not configured as one.
pub const AGENT_ONLY: u8 = 5;
/// `doctor`: the machine may be neither server nor agent.
pub const NEITHER: u8 = 6;

/// The whole command line, for the generator of manual pages and completions.
pub fn command() -> clap::Command {
    // The key's help text shows the syntax for a file, which the flag does not accept.
    let founders = |arg: clap::Arg| {
        const HELP: &str = "The machines that create the cluster, such as 10.0.0.11,10.0.0.12,10.0.0.13";
        if arg.get_long() != Some("founders") {
            return arg;
        }
        let more = "All others join it. Or a number: how many machines must agree. Same on all machines.";
        arg.hide_short_help(false).help(HELP).long_help(format!("{HELP}. {more}"))
    };
    let command =
        args::help::grouped(with_texts(<Cli as clap::CommandFactory>::command()).mut_args(founders));
    let settings: Vec<clap::Arg> = command
        .get_arguments()
        .filter(|arg| arg.is_global_set() && arg.get_long() != Some("output"))
        .cloned()
        .collect();
    command.mut_subcommands(|inner| with_settings(remote::add_flag(inner), &settings))
}

/// Every command takes the settings, and only muster up shows all: the help of the others would be three
/// times as long.
fn with_settings(command: clap::Command, settings: &[clap::Arg]) -> clap::Command {
    let shown = command.get_name() == "up";
    let needed: &[&str] = match command.get_name() {
        "user-data" => &["token-file", "servers", "founders", "machines", "founding"],
        "kubeconfig" | "status" | "why" => &["token-file"],
        _ => &[],
    };
    let is_shown = |arg: &clap::Arg| shown || arg.get_long().is_some_and(|name| needed.contains(&name));
    let command = command.args(settings.iter().map(|arg| arg.clone().hide(!is_shown(arg))));
    if shown || command.has_subcommands() || command.get_after_long_help().is_some() {
        return command;
    }
    let after = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    command.after_long_help(format!(
        "{after}Settings such as --config-dir can be given here, too: see muster help settings."
    ))
}

/// Parses this process's command line. Returns an exit code if it is wrong or only requests help.
fn parsed() -> Result<Cli, ExitCode> {
    let command = args::help::add_settings_topic(command());
    let matches = command.try_get_matches().map_err(|error| match args::unknown::instead(&error) {
        Some(instead) => {
            eprintln!("muster: {instead}");
            ExitCode::from(USAGE)
        }
        None => error.exit(),
    })?;
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    Ok(Cli { kubeconfig: remote::read_flag(&matches), ..cli })
}

/// Whether the output is meant for programs.
fn wants_json(cli: &Cli) -> anyhow::Result<bool> {
    if let Some(kind) = cli.output {
        return Ok(kind == OutputKind::Json);
    }
    let format = Env::of_process().output();
    match format.to_ascii_lowercase().as_str() {
        "" | "table" => Ok(false),
        "json" => Ok(true),
        _ if cli.command.is_of_a_service() => Ok(false),
        _ => {
            anyhow::bail!(
                "the environment variable MUSTER_OUTPUT is \"{format}\". Allowed are table and json"
            )
        }
    }
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    crate::edge::secrecy::no_dumps();
    let cli = match parsed() {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let json = match wants_json(&cli) {
        Ok(json) => json,
        Err(error) => {
            eprintln!("muster: {error}");
            return ExitCode::from(USAGE);
        }
    };
    let remote = match cli.kubeconfig.as_deref().map(remote::Remote::open).transpose() {
        Ok(remote) => remote,
        Err(error) => return exit_code(Err(error), false),
    };
    let ctx = &Invocation { flags: cli.settings, json, remote };
    let only_shows = cli.command.only_shows();
    // ring is the one provider; reqwest takes the process's default. A second install is refused, and
    // harmless.
    let _ = rustls::crypto::ring::default_provider().install_default();
    if only_shows {
        // Exit quietly when piped into `head`. Commands that change something run to completion instead.
        sigpipe::reset();
    }
    if cli.command.needs_own_k3s()
        && ctx.remote.is_none()
        && let Err(error) = watched::refuse_if_watched(ctx)
    {
        terminal::screen::error(&error.to_string());
        return ExitCode::from(FAILED);
    }
    let code = match cli.command {
        Command::Run => service::run::run(&ctx.flags),
        Command::Up { detail, no_wait: true } => up::install_and_start(ctx, detail).map(|_| DONE),
        Command::Up { detail, .. } => up::up(ctx, detail),
        Command::Adopt(args) => adopt::adopt(ctx, &args),
        Command::Plan(args) => host::plan(ctx, &args.root),
        Command::Apply(args) => host::apply(ctx, &args.root),
        Command::Revert { host: args, yes } => host::revert(ctx, &args.root, yes),
        Command::Doctor { peers, verbose } => host::doctor(ctx, &peers, verbose),
        Command::Status(args) => status::status(ctx, args),
        Command::Why { explain: Some(Some(rule)), .. } => status::explain::explain(&rule, json),
        Command::Why { explain: Some(None), .. } => status::explain::all(json),
        Command::Why { explain: None, server } => status::why(ctx, &server),
        Command::Leave { on_poweroff: true, .. } => remove::leave::leave_on_poweroff(ctx),
        Command::Leave { cancel: true, .. } => remove::leave::cancel(ctx),
        Command::Leave { reason, ignore_budgets, yes, wait, .. } => {
            remove::leave::leave(ctx, &reason, ignore_budgets, yes, wait)
        }
        Command::UserData(args) => user_data::print_user_data(ctx, &args),
        Command::Invite(args) => invite::invite(ctx, args),
        Command::Remove(args) => remove::remove(ctx, &args),
        Command::Uninstall(args) => uninstall::uninstall(ctx, args),
        Command::Pause(args) => pause::pause(ctx, &args),
        Command::Reboot(args) => reboot::reboot(ctx, &args),
        Command::Retry(args) => retry::retry(ctx, args),
        Command::Resume => pause::resume(ctx),
        Command::Support(args) => support::support(ctx, args),
        Command::Log(args) => status::log::log(ctx, &args),
        Command::Discarded(args) => remove::discarded::discarded(ctx, args),
        Command::Discover => discover::discover(ctx),
        Command::Health { all: true, .. } => status::cluster::cluster(ctx),
        Command::Health { ready, wait, .. } => {
            let wait = wait.map(std::time::Duration::from_secs);
            status::health::health(ctx, status::health::HealthQuery { ready, wait })
        }
        Command::Recover(args) => recover::recover(ctx, args),
        Command::Reset { args, wait } => match run_async(remove::reset::reset(ctx, args)) {
            Ok(DONE) if wait.is_wanted() && ctx.status().is_ok() => up::arrival::follow_until_ready(ctx),
            other => other,
        },
        Command::Backup(command) => backup::backup(ctx, command),
        Command::Drill(command) => drill::drill(ctx, command),
        Command::Upgrade { command } => upgrade::upgrade(ctx, command),
        Command::Fold { into, yes, wait } => recover::fold(ctx, &into, yes, wait),
        Command::Founding(FoundingCommand::Show) => founding::show(ctx),
        Command::Founding(FoundingCommand::Open { reason, yes, wait }) => {
            founding::open::open(ctx, &reason, yes, wait)
        }
        Command::Founding(FoundingCommand::Annul { reason, destroyed, yes, wait }) => {
            founding::annul(ctx, &reason, destroyed, yes, wait)
        }
        Command::Config(ConfigCommand::Show(detail)) => config::show(ctx, detail.is_verbose()),
        Command::Config(ConfigCommand::Cluster(command)) => revisions::run(ctx, command),
        Command::Config(ConfigCommand::Check) => config::check(ctx),
        Command::Token(TokenCommand::New { founds_for }) => config::new_token(ctx, founds_for),
        Command::Token(TokenCommand::Worker) => workstation::print_worker_token(ctx),
        Command::Token(TokenCommand::Rotate(args)) => token::rotate(ctx, args),
        Command::Secrets(command) => secrets::secrets(ctx, command),
        Command::Token(TokenCommand::Show) => token::show(ctx),
        Command::Kubeconfig(args) => kubeconfig::kubeconfig(ctx, &args),
        Command::Address(command) => address::address(ctx, &command),
        Command::Metrics(command) => status::metrics::metrics(ctx, command),
        Command::Gate { role, k3s_data_dir, watched } => {
            service::gate::gate(ctx, role, k3s_data_dir, watched)
        }
        Command::EndPods(work) => run_async(async { work.run_here().await.map(|()| DONE) }),
        Command::Clock => host::clock(),
        Command::Image(ImageCommand::Seal { image, this_machine }) => image::seal(ctx, &image, this_machine),
        Command::Image(ImageCommand::Verify { image }) => image::verify(ctx, &image),
        Command::Completion { shell } => args::help::completion(shell),
        Command::Version => version(ctx),
    };
    exit_code(code, only_shows)
}

/// Prints the error of a command, if it has one.
fn exit_code(result: anyhow::Result<u8>, only_shows: bool) -> ExitCode {
    match result {
        // Lost output fails a query. A change has been made regardless.
        Ok(DONE) if only_shows && output::lost().is_some() => {
            eprintln!("muster: cannot write the output: {}", output::lost().unwrap_or_default());
            ExitCode::from(FAILED)
        }
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            terminal::screen::error(&format!("{error:#}"));
            ExitCode::from(FAILED)
        }
    }
}

fn version(ctx: &Invocation) -> anyhow::Result<u8> {
    /// The line begins with the version, as it does in every release.
    #[derive(serde::Serialize)]
    struct Build {
        version: &'static str,
        commit: Option<&'static str>,
    }
    let version = env!("CARGO_PKG_VERSION");
    let commit = crate::COMMIT.map(|commit| format!(" (commit {commit})")).unwrap_or_default();
    let json = Build { version, commit: crate::COMMIT };
    ctx.print(&json, || format!("muster {version}{commit}\n"))?;
    Ok(DONE)
}

/// The ledger's record; an error where Muster has never run.
fn record(state_dir: &std::path::Path) -> anyhow::Result<Record> {
    let record = ledger::peek(state_dir)?;
    record.ok_or_else(|| anyhow::anyhow!("Muster has not run on this machine. To start it: muster up"))
}

/// A runtime for commands that wait for something.
fn runtime() -> anyhow::Result<Runtime> {
    use anyhow::Context;
    Runtime::new().context("cannot start the asynchronous runtime")
}

fn run_async(command: impl Future<Output = anyhow::Result<u8>>) -> anyhow::Result<u8> {
    runtime()?.block_on(command)
}

/// Prints a value as JSON in one line.
fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    output::say_json(&serde_json::to_string(value)?);
    Ok(())
}
