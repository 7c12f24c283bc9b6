//! `--ssh DESTINATION`: the workstation's side of running a command on a machine. The machine parses the command
//! line, so the two Muster versions may differ. It can ask for an input file, send a result file, or pass the
//! command on to a server. The workstation reads and writes only the files that the user has named.

mod connection;
pub mod files;
mod follow;
pub mod protocol;
mod variable;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use muster_config::Env;

use self::connection::{Connection, Hop};
use self::follow::{Started, convert_code, follow};
use self::protocol::{Reply, Request, receive, send};
use self::variable::Decision;
use super::terminal::{Terminal, screen};
use super::{USAGE, exit_code, output};

const FLAG: &str = "--ssh";
/// The prefix of a support archive's default name, the only file name that a machine may choose on the
/// workstation.
pub const SUPPORT_ARCHIVE: &str = "muster-support-";

/// Runs this process's command on another machine, if it has `--ssh`. The default is from `MUSTER_SSH`.
pub fn run_if_asked(default_destination: Option<&str>) -> Option<ExitCode> {
    let mut words: Vec<OsString> = std::env::args_os().skip(1).collect();
    let default_destination = match (default_destination, variable::decide(&words)) {
        (Some(destination), Decision::Refuse(target)) => return Some(refuse_variable(destination, target)),
        (destination, Decision::Honour) => destination,
        _ => None,
    };
    if let Some(destination) = default_destination {
        words.insert(0, format!("{FLAG}={destination}").into());
    }

    let (destination, arguments) = match take_destination(words) {
        Ok(Some(found)) => found,
        Ok(None) => return None,
        Err(error) => {
            eprintln!("muster: {error}");
            return Some(ExitCode::from(USAGE));
        }
    };

    // On Windows, this query has the side effect of enabling the escapes with which the machine redraws its progress.
    console::Term::stderr().features().colors_supported();

    if default_destination.is_some() && Terminal::current().stderr {
        eprintln!("On {destination}, by MUSTER_SSH:");
    }

    let prefers_json = Env::of_process().output().eq_ignore_ascii_case("json");
    let request = Request {
        arguments,
        destination,
        terminal: Terminal::current(),
        prefers_json,
        was_passed_on: false,
        is_default: default_destination.is_some(),
        takes_tickets: true,
        resume: None,
    };
    let code = Connection::open(&request.destination, None).and_then(|connection| run(connection, request));
    // Only the machine parses the command, so assume here that it changes something.
    let is_read_only = false;
    Some(exit_code(code, is_read_only))
}

/// Ends a command that would change `target`, although `MUSTER_SSH` names another machine.
pub fn refuse_variable(destination: &str, target: &str) -> ExitCode {
    screen::error(&format!(
        "MUSTER_SSH is {destination}, but this command would change {target}. Nothing was changed. If that is \
         what you mean, unset MUSTER_SSH"
    ));
    ExitCode::from(USAGE)
}

/// Splits the value of `--ssh` from the other arguments. `None` without that flag.
fn take_destination(words: Vec<OsString>) -> anyhow::Result<Option<(String, Vec<String>)>> {
    let is_flag = |word: &OsString| word.to_string_lossy().split('=').next() == Some(FLAG);
    let flags = words.iter().take_while(|word| *word != "--").enumerate().filter(|(_, word)| is_flag(word));
    let at = match flags.map(|(at, _)| at).collect::<Vec<_>>()[..] {
        [] => return Ok(None),
        [at] => at,
        _ => bail!("give --ssh only once"),
    };

    let texts: Result<Vec<String>, _> = words.into_iter().map(OsString::into_string).collect();
    let mut arguments = texts.ok().context("with --ssh, every argument must be UTF-8")?;
    let flag = arguments.remove(at);
    let destination = match flag.split_once('=') {
        Some((_, value)) => value.to_owned(),
        // The value is the next word, which has moved into the flag's place.
        None if at < arguments.len() => arguments.remove(at),
        None => String::new(),
    };

    // Allow only harmless characters, because ssh passes the name of a jump host to a shell.
    let is_plain = destination.chars().all(|c| c.is_alphanumeric() || "@.:/_-+[]".contains(c));
    ensure!(
        is_plain && !destination.is_empty() && !destination.starts_with('-'),
        "--ssh or MUSTER_SSH needs a destination, such as ubuntu@10.0.0.11, ssh://root@node1:2222, or a Host from ~/.ssh/config"
    );
    Ok(Some((destination, arguments)))
}

/// Sends the request, and serves the machine's replies until the command has run. Returns its exit code.
fn run(mut connection: Connection, request: Request) -> anyhow::Result<u8> {
    send(&mut connection.input, &request)?;

    loop {
        match receive(&mut connection.output).context("the command has not started")? {
            Reply::PassOn { servers, port } if !request.was_passed_on => {
                drop(connection);
                return pass_on(request, &servers, port);
            }
            Reply::NeedFile { typed } if is_wanted_input(&request.arguments, &typed) => {
                let has = |word: &str| request.arguments.iter().any(|argument| argument == word);
                // These commands take a cluster's settings file, which is sent with the files that it lists.
                let is_description = has("up") || (has("config") && (has("apply") || has("diff")));
                files::send_input(&mut connection.input, Path::new(&typed), is_description)
                    .context("nothing was changed")?;
            }
            Reply::Start { only_shows, prints_secret, has_tickets } => {
                if prints_secret {
                    output::hide_from_other_users();
                }
                return follow(connection, request, Started { is_read_only: only_shows, has_tickets });
            }
            Reply::StartForResult { to } if is_wanted_result(&request.arguments, &to) => {
                let saves_backup = request.arguments.windows(2).any(|pair| pair == ["backup", "save"]);
                let save = if saves_backup { files::receive_backup } else { files::receive_result };
                let text = save(&mut connection.output, Path::new(&to)).context("nothing was saved")?;
                print!("{text}");
                let is_read_only = true;
                return convert_code(connection.ssh.wait()?, &request, is_read_only);
            }
            _ => bail!("{} asks for something that this command does not need", request.destination),
        }
    }
}

/// Runs the command on the first reachable server, with the destination as a jump host.
fn pass_on(request: Request, servers: &[IpAddr], port: Option<u16>) -> anyhow::Result<u8> {
    for &address in servers {
        eprintln!("{} is not a server, so this runs on {address}.", request.destination);
        match Connection::open(&request.destination, Some(Hop { address, port })) {
            Ok(connection) => return run(connection, Request { was_passed_on: true, ..request }),
            Err(error) => eprintln!("muster: {error:#}"),
        }
    }
    bail!(
        "no server was reached through {}. Nothing was changed. Name a server with --ssh",
        request.destination
    )
}

/// Whether the user named this file on the command line. A machine may ask for no other file.
fn is_wanted_input(arguments: &[String], typed: &str) -> bool {
    let is_value_of_flag = |word: &str| {
        ["--from=", "--settings=", "--token-file="].iter().any(|flag| word.strip_prefix(flag) == Some(typed))
    };
    arguments.iter().any(|word| word == typed || is_value_of_flag(word))
}

/// Whether the machine may write to `to`: the user's `--to`, or a support archive in the current directory.
fn is_wanted_result(arguments: &[String], to: &str) -> bool {
    let is_typed = arguments.windows(2).any(|pair| pair[0] == "--to" && pair[1] == to)
        || arguments.contains(&format!("--to={to}"));
    let is_support_archive = to.starts_with(SUPPORT_ARCHIVE) && !to.contains(['/', '\\', ':']);
    is_typed || is_support_archive
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(line: &str) -> anyhow::Result<Option<String>> {
        let found = take_destination(line.split(' ').map(OsString::from).collect())?;
        Ok(found.map(|(destination, arguments)| format!("{destination}: {}", arguments.join(" "))))
    }

    #[test]
    fn the_flag_may_be_anywhere_before_two_dashes() {
        for line in ["--ssh me@a backup now", "backup --ssh=me@a now", "backup now --ssh me@a"] {
            assert_eq!(take(line).unwrap().unwrap(), "me@a: backup now");
        }
        for line in ["user-data --ssh-key id.pub", "config set key -- --ssh"] {
            assert_eq!(take(line).unwrap(), None);
        }
        for line in ["why --ssh", "why --ssh=", "why --ssh -v", "why --ssh a;b", "why --ssh a --ssh b"] {
            assert!(take(line).is_err(), "{line}");
        }
    }

    #[test]
    fn a_result_goes_only_where_the_user_has_said() {
        let arguments = ["backup", "get", "latest", "--to", "../copy"].map(str::to_owned);

        assert!(is_wanted_result(&arguments, "../copy") && is_wanted_result(&[], "muster-support-1.tar.gz"));
        for to in ["latest", ".profile", "muster-support-1/../.profile"] {
            assert!(!is_wanted_result(&arguments, to), "{to}");
        }
    }
}
