//! The entry point of the client binary, for workstations that cannot run the agent.

use std::process::ExitCode;

use anyhow::Context;
use clap::FromArgMatches;
use clap::error::ErrorKind;
use muster_config::{Env, NoK3sFiles};

use super::args::{self, Cli, Command, TokenCommand};
use super::remote::{self, Remote};
use super::{
    DONE, Invocation, USAGE, exit_code, kubeconfig, reboot, remove, ssh, status, user_data, wants_json,
    workstation,
};

pub fn main() -> ExitCode {
    // A parse error is reported only after `--ssh` was tried, because the machine knows more commands than this client.
    let parsed = args::command().try_get_matches();
    if let Err(help) = &parsed
        && help.kind() == ErrorKind::DisplayHelp
    {
        help.exit();
    }
    if let Some(code) = ssh::run_if_asked(Env::of_process().ssh()) {
        return code;
    }

    let matches = match parsed {
        Ok(matches) => matches,
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => {
            eprintln!(
                "muster: that command does not run on this computer. To run it on a machine of the cluster, add --ssh USER@MACHINE"
            );
            return ExitCode::from(USAGE);
        }
        Err(error) => error.exit(),
    };
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    let kubeconfig = remote::read_flags(&matches, &cli.settings);
    let is_read_only = !matches!(cli.command, Command::Remove(_) | Command::Reboot(_));
    match wants_json(cli.output) {
        Ok(json) => exit_code(run(cli, json, kubeconfig), is_read_only),
        Err(error) => {
            eprintln!("muster: {error}");
            ExitCode::from(USAGE)
        }
    }
}

fn run(cli: Cli, json: bool, kubeconfig: Option<remote::Target>) -> anyhow::Result<u8> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let remote = kubeconfig.as_ref().map(Remote::open).transpose()?;
    let ctx = &Invocation { flags: cli.settings, json, remote, k3s_files: &NoK3sFiles };

    let code = match cli.command {
        Command::UserData(args) => {
            args.require_checksum().and_then(|()| user_data::print_user_data(ctx, &args))
        }
        Command::Kubeconfig(args) => kubeconfig::kubeconfig(ctx, &args),
        Command::Token(TokenCommand::New { founds_for }) => workstation::new_token(ctx, founds_for),
        Command::Token(TokenCommand::Worker) => workstation::print_worker_token(ctx),
        Command::Status(args) => status::status(ctx, args),
        Command::Why { explain: Some(Some(rule)), .. } => status::explain::explain(&rule, json),
        Command::Why { explain: Some(None), .. } => status::explain::list_operator_rules(json),
        Command::Why { explain: None, server } => status::why(ctx, &server),
        Command::Health { server, .. } => status::cluster::cluster(ctx, &server),
        Command::Log(args) => status::log::log(ctx, &args),
        Command::Remove(args) => remove::remove_by_kubeconfig(ctx, choose_cluster(ctx)?, &args),
        Command::Reboot(args) => reboot::reboot_by_kubeconfig(ctx, choose_cluster(ctx)?, &args),
        Command::Version => {
            let version = env!("CARGO_PKG_VERSION");
            ctx.print(&serde_json::json!({ "version": version }), || format!("muster {version}\n"))
                .map(|()| DONE)
        }
    };
    ctx.explain_commands();
    code
}

/// The cluster that a command is about to change, which this also names to the user.
fn choose_cluster(ctx: &Invocation) -> anyhow::Result<&Remote> {
    let remote =
        ctx.remote.as_ref().context("name the cluster: add --kubeconfig FILE, or --ssh USER@MACHINE")?;
    ctx.announce_target()?;
    Ok(remote)
}
