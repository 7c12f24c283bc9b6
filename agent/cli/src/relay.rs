//! `muster relay`: the machine's end of `--ssh`. It receives one command line with its files, and runs it. On an agent,
//! a command that needs a server is answered with the servers' addresses, so that the client tries there.

use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use muster_client::cli::context::{Invocation, is_root};
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::ssh::files;
use muster_client::cli::ssh::protocol::{GREETING, Reply, Request, Resume, receive, send};
use muster_client::cli::{FAILED, OutputKind, exit_code, output, wants_json};
use muster_core::gossip::Role;
use muster_k3s::settings::K3sOnDisk;
use muster_sys::edge::fs;
use tempfile::TempDir;

use super::args::{Cli, Command, ConfigCommand, TokenCommand};
use super::backup::BackupCommand;
use super::backup::local::is_file_path;
use super::revisions::RevisionCommand;
use super::secrets::SecretsCommand;
use super::upgrade::UpgradeCommand;
use super::{execute, install_tls_provider, parse, report_usage, resume, support};

/// Serves one request on stdin and stdout. `connection` is `SSH_CONNECTION`, whose last word is the port of sshd.
pub(super) fn relay(connection: &str) -> ExitCode {
    serve(connection).unwrap_or_else(|error| exit_code(Err(error), /* is_read_only */ false))
}

fn serve(connection: &str) -> anyhow::Result<ExitCode> {
    writeln!(io::stdout(), "{GREETING}")?;
    let mut request: Request = receive(&mut io::stdin().lock())?;
    request.terminal.make_current();

    let arguments = request.resume.as_ref().map_or(&request.arguments, |resume| &resume.arguments);
    let mut cli = match parse(["muster"].into_iter().chain(arguments.iter().map(String::as_str))) {
        Ok(cli) => cli,
        Err(error) => {
            reply(&Reply::Start { only_shows: true, prints_secret: false, has_tickets: false })?;
            return Ok(report_usage(&error));
        }
    };
    if request.prefers_json {
        cli.output.get_or_insert(OutputKind::Json);
    }
    if let Err(refusal) = check_allowed_over_ssh(&cli) {
        reply(&Reply::Start { only_shows: true, prints_secret: false, has_tickets: false })?;
        return Err(refusal);
    }

    if let Some(resume) = request.resume.take() {
        return continue_command(cli, resume);
    }

    let ctx = Invocation { flags: cli.settings.clone(), json: false, remote: None, k3s_files: &K3sOnDisk };
    if needs_server(&cli.command)
        && !request.was_passed_on
        && let Some(servers) = find_other_servers(&ctx, &cli.command)
    {
        let port = connection.rsplit(' ').next().and_then(|port| port.parse().ok());
        reply(&Reply::PassOn { servers, port })?;
        return Ok(ExitCode::SUCCESS);
    }

    let is_read_by_operator = cli.output != Some(OutputKind::Json) && !prints_secret(&cli.command);
    let code = run_with_files(cli, &request, &ctx.state_dir())?;

    print_advice(&request, code, is_read_by_operator);
    Ok(code)
}

/// Continues a command from its ticket. The command line only supplies the global options.
fn continue_command(mut cli: Cli, Resume { ticket, .. }: Resume) -> anyhow::Result<ExitCode> {
    let only_shows = cli.command.is_read_only();
    reply(&Reply::Start { only_shows, prints_secret: false, has_tickets: true })?;
    Ticket::enable();
    install_tls_provider();

    // That file may be on the workstation, and this machine has its token by now.
    cli.settings.token_file = None;
    let ctx = Invocation {
        flags: cli.settings,
        json: wants_json(cli.output)?,
        remote: None,
        k3s_files: &K3sOnDisk,
    };
    Ok(exit_code(resume::resume(&ctx, ticket), only_shows))
}

/// Adds the advice that only applies because the command ran over SSH.
fn print_advice(request: &Request, code: ExitCode, is_read_by_operator: bool) {
    if code == ExitCode::from(FAILED) && !is_root() {
        eprintln!("This did not run as root. Log in as root, or as a user whose sudo needs no password.");
    }
    // The output may recommend further commands. They work as printed only if the workstation took its destination
    // from the variable `MUSTER_SSH`. Otherwise they need `--ssh`.
    let has_ssh_flag = !request.is_default;
    if is_read_by_operator && has_ssh_flag && output::has_recommended_command() {
        eprintln!(
            "From here, add --ssh {} to a muster command, or --ssh with the machine that it is for.",
            request.destination
        );
    }
}

fn reply(message: &Reply) -> anyhow::Result<()> {
    send(&mut io::stdout().lock(), message)
}

fn check_allowed_over_ssh(cli: &Cli) -> anyhow::Result<()> {
    ensure!(cli.kubeconfig.is_none(), "give either --ssh or --kubeconfig");
    ensure!(
        !matches!(cli.command, Command::UserData(_)),
        "muster user-data needs no machine: leave out --ssh"
    );
    ensure!(!cli.command.is_run_by_service(), "only a service runs this command");
    Ok(())
}

/// Whether the command needs a server, and any server will do, so that an agent can redirect the client to one. A
/// command that acts on the machine itself, such as a recovery or a drill, is never redirected.
fn needs_server(command: &Command) -> bool {
    match command {
        Command::Config(ConfigCommand::Cluster(command)) => !matches!(command, RevisionCommand::Get { .. }),
        Command::Pause(_)
        | Command::Resume
        | Command::Remove(_)
        | Command::Reboot(_)
        | Command::Backup(_)
        | Command::Invite(_)
        | Command::Kubeconfig(_)
        | Command::Upgrade { command: Some(_) }
        | Command::Secrets(SecretsCommand::Rotate { .. })
        | Command::Token(TokenCommand::Rotate(_)) => true,
        _ => false,
    }
}

fn prints_secret(command: &Command) -> bool {
    matches!(command, Command::Token(_) | Command::Kubeconfig(_) | Command::Invite(_))
}

/// The live servers to redirect the client to, ready ones first. `None` if the command should run here instead.
fn find_other_servers(ctx: &Invocation, command: &Command) -> Option<Vec<IpAddr>> {
    let status = ctx.status().ok()?;
    if status.node.role == Role::Server {
        return None;
    }
    let mut servers: Vec<_> =
        status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server).collect();
    servers.sort_by_key(|server| (!server.serves(), server.unhealthy));
    let best_server = servers.first()?;

    // In an outage, commands that read backups stay here, because this machine may have the only copy of a backup.
    let reads_backups = match command {
        Command::Backup(backup) => !matches!(backup, BackupCommand::Now | BackupCommand::Note),
        _ => false,
    };
    if reads_backups && !best_server.serves() {
        return None;
    }
    Some(servers.iter().map(|server| server.address).collect())
}

/// Runs the command on temporary copies of the workstation's input files, and sends its result file back. The
/// command's messages still show the workstation's paths.
fn run_with_files(mut cli: Cli, request: &Request, state_dir: &Path) -> anyhow::Result<ExitCode> {
    // Dropping a temporary directory deletes it, so these are kept until the command has ended.
    let mut staging_dirs = Vec::new();
    let mut fetch = |typed: String| -> anyhow::Result<PathBuf> {
        reply(&Reply::NeedFile { typed })?;
        let staging = make_staging(state_dir)?;
        let (path, origin) = files::receive_input(&mut io::stdin().lock(), &staging.path().join("input"))?;

        output::show_path_as(&path, origin);
        staging_dirs.push(staging);
        Ok(path)
    };
    for input in list_inputs(&mut cli.command) {
        *input = fetch(input.display().to_string())?;
    }
    for input in list_backup_inputs(&mut cli) {
        *input = fetch(input.clone())?.display().to_string();
    }

    let Some(result) = find_output_path(&mut cli.command) else {
        let only_shows = cli.command.is_read_only();
        // Other commands that only show something wait for nothing, and may print any bytes.
        let has_tickets =
            request.takes_tickets && (!only_shows || matches!(cli.command, Command::Health { .. }));
        reply(&Reply::Start { only_shows, prints_secret: prints_secret(&cli.command), has_tickets })?;
        if has_tickets {
            Ticket::enable();
        }
        return Ok(execute(cli));
    };

    let staging = make_staging(state_dir)?;
    let path = staging.path().join("result");
    let to = std::mem::replace(result, path.clone()).display().to_string();
    output::show_path_as(&path, to.clone());
    reply(&Reply::StartForResult { to })?;

    let (code, output) = output::capture(|| execute(cli));
    if code == ExitCode::SUCCESS && !fs::known_there(&path).is_absent() {
        files::send_result(&mut io::stdout().lock(), &path)?;
    }
    reply(&Reply::End { output })?;
    Ok(code)
}

/// Makes a temporary directory, preferably in the state directory, because `/tmp` may be small or `noexec`.
fn make_staging(state_dir: &Path) -> anyhow::Result<TempDir> {
    let staging =
        tempfile::Builder::new().prefix("ssh-").tempdir_in(state_dir).or_else(|_| tempfile::tempdir());
    staging.context("cannot make a directory for the command's files")
}

/// The command's arguments that are paths of input files on the workstation.
fn list_inputs(command: &mut Command) -> Vec<&mut PathBuf> {
    match command {
        Command::Config(ConfigCommand::Cluster(RevisionCommand::Apply { file, .. })) => vec![file],
        Command::Config(ConfigCommand::Cluster(RevisionCommand::Diff { file })) => file.iter_mut().collect(),
        Command::Up { settings, .. } => settings.iter_mut().collect(),
        Command::Config(ConfigCommand::Cluster(RevisionCommand::Put { put, .. })) => vec![&mut put.file],
        Command::Upgrade { command: Some(UpgradeCommand::Muster { files, .. }) } => {
            files.iter_mut().collect()
        }
        Command::Rebind(args) => args.kubeconfig.iter_mut().collect(),
        _ => Vec::new(),
    }
}

/// The arguments that are paths of a saved backup and of its token file on the workstation.
fn list_backup_inputs(cli: &mut Cli) -> Vec<&mut String> {
    let backup = match &mut cli.command {
        Command::Recover(args) => args.from.as_mut(),
        Command::Backup(
            BackupCommand::Show { id } | BackupCommand::Verify { id } | BackupCommand::Get { id, .. },
        ) => Some(id),
        _ => None,
    };
    match backup {
        Some(file) if is_file_path(file) => [file].into_iter().chain(&mut cli.settings.token_file).collect(),
        _ => Vec::new(),
    }
}

/// The argument that names the command's output file or directory, if it has one.
fn find_output_path(command: &mut Command) -> Option<&mut PathBuf> {
    match command {
        Command::Backup(BackupCommand::Get { to, .. } | BackupCommand::Save { to, .. }) => Some(to),
        Command::Config(ConfigCommand::Cluster(RevisionCommand::Export { to })) => to.as_mut(),
        Command::Support(args) => {
            Some(args.to.get_or_insert_with(|| format!("{}.tar.gz", support::name_archive()).into()))
        }
        _ => None,
    }
}
