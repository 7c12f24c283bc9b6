//! The commands that operators and unit files run.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

// The client's macros are included by path, because importing them would replace the standard library's macros of
// the same names in the whole crate.
#[macro_use]
#[path = "../../client/src/cli/macros.rs"]
mod macros;

mod address;
mod adopt;
mod args;
mod backup;
mod config;
mod discover;
mod drill;
mod founding;
mod host;
mod image;
mod invite;
mod local_k3s;
mod on_workstation;
mod pause;
mod rebind;
mod recover;
mod relay;
mod remove;
mod resume;
mod retry;
mod revisions;
mod rollout;
mod secrets;
mod service;
mod support;
mod token;
mod uninstall;
mod up;
mod upgrade;
mod watched;
mod worker_rights;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::FromArgMatches;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::{
    DONE, FAILED, USAGE, exit_code, kubeconfig, output, reboot, remote, runtime, ssh, status, terminal,
    user_data, wants_json, workstation,
};
use muster_config::{Env, with_key_help};
use muster_k3s::settings::K3sOnDisk;
use muster_sys::edge::http::Http;

use self::args::{Cli, Command, ConfigCommand, FoundingCommand, ImageCommand, TokenCommand};

/// The whole command line, for the generator of manual pages and completions.
pub fn command() -> clap::Command {
    // `--founders` gets its own help, because the setting's help shows a syntax that only files accept.
    let set_founders_help = |arg: clap::Arg| {
        const HELP: &str = "The machines that create the cluster, such as 10.0.0.11,10.0.0.12,10.0.0.13";
        if arg.get_long() != Some("founders") {
            return arg;
        }
        let more = "All others join it. Or a number: how many machines must agree. Same on all machines.";
        arg.hide_short_help(false).help(HELP).long_help(format!("{HELP}. {more}"))
    };
    let command = args::help::group_commands(
        with_key_help(<Cli as clap::CommandFactory>::command()).mut_args(set_founders_help),
    );
    let settings: Vec<clap::Arg> = command
        .get_arguments()
        .filter(|arg| arg.is_global_set() && !matches!(arg.get_long(), Some("output" | "ssh")))
        .cloned()
        .collect();
    command.mut_subcommands(|subcommand| with_settings(remote::add_flags(subcommand), &settings))
}

/// Adds the settings' flags to a subcommand. Only `muster up` shows all of them in its help, because the help of
/// the other commands would become three times as long.
fn with_settings(command: clap::Command, settings: &[clap::Arg]) -> clap::Command {
    let shows_all = command.get_name() == "up";
    let shown_flags: &[&str] = match command.get_name() {
        "user-data" => &["token-file", "servers", "founders", "machines", "founding", "pool"],
        "invite" => &["pool"],
        "kubeconfig" | "status" | "why" | "health" => &["token-file"],
        _ => &[],
    };
    let is_shown =
        |arg: &clap::Arg| shows_all || arg.get_long().is_some_and(|name| shown_flags.contains(&name));
    let command = command.args(settings.iter().map(|arg| arg.clone().hide(!is_shown(arg))));
    if shows_all || command.has_subcommands() || command.get_after_long_help().is_some() {
        return command;
    }
    let after = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    command.after_long_help(format!(
        "{after}Settings such as --config-dir can be given here, too: see muster help settings."
    ))
}

fn parse(line: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Cli, clap::Error> {
    let matches = args::help::add_settings_topic(command()).try_get_matches_from(line)?;
    let cli = Cli::from_arg_matches(&matches)?;
    let mut levels = std::iter::successors(Some(&matches), |level| Some(level.subcommand()?.1));
    let takes_yes = levels.any(|level| level.ids().any(|id| id == "yes"));
    Ok(Cli { kubeconfig: remote::read_flags(&matches, &cli.settings), takes_yes, ..cli })
}

/// Prints the help that was asked for, or what is wrong with the command line.
fn report_usage(error: &clap::Error) -> ExitCode {
    let Some(advice) = args::unknown::find_advice(error) else { error.exit() };
    eprintln!("muster: {advice}");
    ExitCode::from(USAGE)
}

pub fn main() -> ExitCode {
    muster_sys::edge::secrecy::no_dumps();
    let parsed = parse(std::env::args_os());
    if let Err(help) = &parsed
        && help.kind() == clap::error::ErrorKind::DisplayHelp
    {
        help.exit();
    }
    let command = parsed.as_ref().ok().map(|cli| &cli.command);
    let is_service = command.is_some_and(|command| {
        command.is_run_by_service() || matches!(command, Command::Leave { on_poweroff: true, .. })
    });

    let env = Env::of_process();
    if let (Some(Command::Run), Some(destination)) = (command, env.ssh()) {
        // A terminal shows that a person typed it. A service must start, whatever it has inherited.
        if terminal::Terminal::current().stdin {
            return ssh::refuse_variable(destination, "this computer");
        }
        eprintln!("Warning: muster run always runs on this computer, although MUSTER_SSH is set.");
    }
    // `MUSTER_SSH` must not send a service's command to another machine.
    let ssh_destination = if is_service { None } else { env.ssh() };
    if let Some(code) = ssh::run_if_asked(ssh_destination) {
        return code;
    }
    parsed.map_or_else(|error| report_usage(&error), execute)
}

fn execute(cli: Cli) -> ExitCode {
    let json = match wants_json(cli.output) {
        Ok(json) => json,
        // An invalid output format must not keep a service from starting.
        Err(_) if cli.command.is_run_by_service() => false,
        Err(error) => {
            eprintln!("muster: {error}");
            return ExitCode::from(USAGE);
        }
    };
    let remote = match cli.kubeconfig.as_ref().map(remote::Remote::open).transpose() {
        Ok(remote) => remote,
        Err(error) => return exit_code(Err(error), /* is_read_only: */ false),
    };
    let ctx = &Invocation { flags: cli.settings, json, remote, k3s_files: &K3sOnDisk };
    let is_read_only = cli.command.is_read_only();
    install_tls_provider();
    if is_read_only {
        // Exit quietly when piped into `head`. Commands that change something run to completion instead.
        sigpipe::reset();
    }
    if let Err(error) = on_workstation::refuse_history(ctx, &cli.command) {
        return exit_code(Err(error), is_read_only);
    }
    // Some commands are refused while Muster only watches a k3s that another installer still manages.
    if cli.command.needs_take_over()
        && ctx.remote.is_none()
        && let Err(error) = watched::refuse_if_watched(ctx)
    {
        terminal::screen::error(&error.to_string());
        return ExitCode::from(FAILED);
    }
    // `muster up` asks only in one rare case, and names its target then.
    let needs_confirmation = cli.takes_yes && !is_read_only && !matches!(cli.command, Command::Up { .. });
    if needs_confirmation && let Err(error) = ctx.announce_target() {
        return exit_code(Err(error), is_read_only);
    }
    dispatch(ctx, cli.command)
}

/// reqwest uses the process's default TLS provider, so this installs ring. A second install fails harmlessly.
fn install_tls_provider() {
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Runs the command, and turns its result into the exit code.
fn dispatch(ctx: &Invocation, command: Command) -> ExitCode {
    let is_read_only = command.is_read_only();
    let code = match command {
        Command::Run => service::run::run(&ctx.flags),
        Command::Up { detail, no_wait, yes, settings } => {
            match up::description::install(ctx, settings.as_deref())
                .and_then(|()| revisions::confirm_fewer_servers(ctx, yes))
            {
                Ok(()) if no_wait => up::install_and_start(ctx, detail).map(|_| DONE),
                Ok(()) => up::up(ctx, detail),
                Err(refusal) => Err(refusal),
            }
        }
        Command::Adopt(args) => adopt::adopt(ctx, &args),
        Command::Plan(args) => host::plan(ctx, &args.root),
        Command::Apply(args) => host::apply(ctx, &args.root),
        Command::Revert { host: args, yes } => host::revert(ctx, &args.root, yes),
        Command::Doctor { peers, verbose } => host::doctor(ctx, &peers, verbose),
        Command::Status(args) => status::status(ctx, args),
        Command::Why { explain: Some(Some(rule)), .. } => status::explain::explain(&rule, ctx.json),
        Command::Why { explain: Some(None), .. } => status::explain::list_operator_rules(ctx.json),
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
        Command::Reboot(args) => reboot_machines(ctx, &args),
        Command::Retry(args) => retry::retry(ctx, args),
        Command::Resume => pause::resume(ctx),
        Command::Support(args) => support::support(ctx, args),
        Command::Log(args) => status::log::log(ctx, &args),
        Command::Discarded(args) => remove::discarded::discarded(ctx, args),
        Command::Discover => discover::discover(ctx),
        Command::Health { all: true, server, .. } => status::cluster::cluster(ctx, &server),
        Command::Health { ready, wait, .. } => {
            if let Some(seconds) = wait {
                let until_unix = muster_sys::edge::clock::wall_seconds().saturating_add_unsigned(seconds);
                Ticket::Health { ready, until_unix }.hand_out(ctx);
            }
            let wait = wait.map(std::time::Duration::from_secs);
            status::health::health(ctx, status::health::HealthQuery { ready, wait })
        }
        Command::Recover(args) => recover::recover(ctx, args),
        Command::Rebind(args) => rebind::rebind(ctx, &args),
        Command::Reset { args, wait } => match run_async(remove::reset::reset(ctx, args)) {
            Ok(DONE) if wait.is_wanted() && ctx.status().is_ok() => {
                Ticket::Join.hand_out(ctx);
                up::arrival::follow_until_ready(ctx)
            }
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
        Command::Token(TokenCommand::New { founds_for }) => workstation::new_token(ctx, founds_for),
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
        Command::KeepAddress => address::keep_address(ctx),
        Command::AnswerChecks { own } => run_async(address::answer_checks(own)),
        Command::EndPods(work) => run_async(async { work.run_here().await.map(|()| DONE) }),
        // The relay calls `execute` for the command that it receives, and so already has an exit code.
        Command::Relay { connection } => return relay::relay(&connection),
        Command::ProbeNetwork { namespace, probes } => host::probe_network(&namespace, &probes),
        Command::Clock => host::clock(),
        Command::Image(ImageCommand::Seal { image, this_machine }) => image::seal(ctx, &image, this_machine),
        Command::Image(ImageCommand::Verify { image }) => image::verify(ctx, &image),
        Command::Completion { shell } => args::help::completion(shell),
        Command::Version => version(ctx),
    };

    let code = exit_code(code, is_read_only);
    ctx.explain_commands();
    code
}

fn reboot_machines(ctx: &Invocation, args: &reboot::RebootArgs) -> anyhow::Result<u8> {
    if let Some(remote) = &ctx.remote {
        return reboot::reboot_by_kubeconfig(ctx, remote, args);
    }

    let server = rollout::ServingServer::here(ctx, "muster reboot")?;
    reboot::reboot(ctx, server.reach_cluster(&Http::new())?, args)
}

fn version(ctx: &Invocation) -> anyhow::Result<u8> {
    /// The version of this binary.
    #[derive(serde::Serialize)]
    struct Build {
        version: &'static str,
        commit: Option<&'static str>,
    }
    let version = env!("CARGO_PKG_VERSION");
    let commit = muster_daemon::commit::get().map(|commit| format!(" (commit {commit})")).unwrap_or_default();
    let json = Build { version, commit: muster_daemon::commit::get() };
    ctx.print(&json, || format!("muster {version}{commit}\n"))?;
    Ok(DONE)
}

fn run_async(command: impl Future<Output = anyhow::Result<u8>>) -> anyhow::Result<u8> {
    runtime()?.block_on(command)
}
