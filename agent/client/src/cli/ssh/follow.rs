//! Shows the output of a command that has started on a machine. If the connection is lost while the command waits
//! for an order, this connects again and presents the command's ticket. The command itself is never sent twice.

use std::io::{self, BufRead, Write};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_core::types::{Instant, format_duration};
use muster_sys::edge::clock;
use serde_json::Value;

use super::connection::{Connection, Hop, SSH_FAILED};
use super::protocol::{Reply, Request, Resume, TICKET_MARK, receive, send};
use crate::cli::terminal::follow::REBOOT_TIMEOUT;
use crate::cli::{FAILED, runtime};

const RECONNECT_INTERVAL: Duration = Duration::from_secs(3);
/// A shorter connection does not extend the time for reconnecting, so that a command that keeps crashing ends.
const STABLE_CONNECTION: Duration = Duration::from_secs(60);
/// A login shell's exit codes for a command that got SIGHUP, SIGKILL or SIGTERM, as in a shutdown.
const KILLED: [i32; 3] = [129, 137, 143];

/// What the machine has said about a command that it starts.
#[derive(Clone, Copy)]
pub(super) struct Started {
    pub(super) is_read_only: bool,
    pub(super) has_tickets: bool,
}

/// Follows the command to its end, and returns its exit code.
pub(super) fn follow(
    mut connection: Connection,
    mut request: Request,
    started: Started,
) -> anyhow::Result<u8> {
    let hop = connection.hop;
    let arguments = std::mem::take(&mut request.arguments);
    let mut ticket = None;
    let mut deadline = None;

    loop {
        let connected_at = clock::now();
        let code = relay_streams(connection, &request, started, &mut ticket)?;
        let is_interrupted = code == SSH_FAILED || KILLED.contains(&code);
        let Some(ticket) = ticket.clone().filter(|_| is_interrupted) else {
            return convert_code(code, &request, started.is_read_only);
        };

        eprintln!(
            "The connection to {} was lost. The operation continues, and this command reconnects for up to {}.",
            request.destination,
            format_duration(REBOOT_TIMEOUT.as_secs())
        );
        if clock::now() >= connected_at + STABLE_CONNECTION {
            deadline = None;
        }
        let deadline = *deadline.get_or_insert(clock::now() + REBOOT_TIMEOUT);
        // All questions are answered by now.
        request.terminal.stdin = false;
        request.resume = Some(Resume { arguments: arguments.clone(), ticket });
        connection = reconnect(&request, hop, deadline).context(
            "the result is unknown. Do not repeat the command before you have looked, on any server: muster status",
        )?;
    }
}

/// Logs in again, until the machine has accepted the ticket in `request`.
fn reconnect(request: &Request, hop: Option<Hop>, deadline: Instant) -> anyhow::Result<Connection> {
    let destination = &request.destination;
    let runtime = runtime()?;
    while clock::now() < deadline {
        runtime.block_on(async { tokio::time::sleep(RECONNECT_INTERVAL).await });
        let Ok(mut connection) = Connection::reopen(destination, hop) else { continue };
        let reply = send(&mut connection.input, request).and_then(|()| receive(&mut connection.output));
        if let Ok(reply) = reply {
            ensure!(
                matches!(reply, Reply::Start { has_tickets: true, .. }),
                "{destination} is back with an older Muster, which cannot follow the operation"
            );
            return Ok(connection);
        }
    }
    bail!("ssh has not logged in to {destination} for {}", format_duration(REBOOT_TIMEOUT.as_secs()))
}

/// Shows the command's output, gives it the user's answers, and keeps its newest ticket. Returns ssh's exit code.
fn relay_streams(
    connection: Connection,
    request: &Request,
    started: Started,
    ticket: &mut Option<Value>,
) -> anyhow::Result<i32> {
    let Connection { mut ssh, mut input, mut output, .. } = connection;
    // Forward standard input only from a terminal, because only a person is prompted. A script's input stays
    // unread.
    if request.terminal.stdin {
        std::thread::spawn(move || copy_promptly(&mut io::stdin().lock(), &mut input, None));
    } else {
        drop(input);
    }

    match copy_promptly(&mut output, &mut io::stdout(), started.has_tickets.then_some(ticket)) {
        Ok(()) => ssh.wait(),
        Err(error) if started.is_read_only && error.kind() == io::ErrorKind::BrokenPipe => Ok(FAILED.into()),
        Err(error) if started.is_read_only => bail!("cannot write the output: {error}"),
        Err(error) => {
            // Let a change run to its end, although its output is lost.
            io::copy(&mut output, &mut io::sink())?;
            ssh.wait()?;
            bail!("cannot write the output: {error}. The command has run to its end")
        }
    }
}

/// Copies a stream and flushes every chunk, because a prompt does not end in a newline. With `ticket`, the
/// stream's tickets go there instead.
fn copy_promptly(
    from: &mut impl BufRead,
    to: &mut impl Write,
    mut ticket: Option<&mut Option<Value>>,
) -> io::Result<()> {
    loop {
        let bytes = from.fill_buf()?;
        if bytes.is_empty() {
            return Ok(());
        }

        let mark_at = bytes.iter().position(|byte| ticket.is_some() && *byte == TICKET_MARK);
        let length = mark_at.unwrap_or(bytes.len());
        to.write_all(&bytes[..length])?;
        to.flush()?;
        from.consume(length);

        if let (Some(_), Some(ticket)) = (mark_at, &mut ticket) {
            from.consume(1);
            // A ticket that was cut off leaves the earlier one in force.
            **ticket = receive(from).ok().or(ticket.take());
        }
    }
}

/// Turns ssh's exit code into the command's, or into an error if the connection was lost.
pub(super) fn convert_code(code: i32, request: &Request, is_read_only: bool) -> anyhow::Result<u8> {
    let destination = &request.destination;
    match u8::try_from(code) {
        Ok(command_code) if code != SSH_FAILED => Ok(command_code),
        _ if is_read_only => bail!("the connection to {destination} was lost"),
        _ => bail!(
            "the connection to {destination} was lost. A change that has begun continues there. To see it: muster status --ssh {destination}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::protocol::send_ticket;
    use super::*;

    #[test]
    fn no_part_of_a_ticket_is_shown_and_only_a_whole_one_is_kept() {
        let mut stream = b"one".to_vec();
        send_ticket(&mut stream, &"first\n\0").unwrap();
        stream.extend(b"two");
        let second_begins = stream.len();
        send_ticket(&mut stream, &"second").unwrap();

        for length in second_begins..=stream.len() {
            let mut shown = Vec::new();
            let mut ticket = None;
            let mut from = io::BufReader::with_capacity(4, &stream[..length]);
            copy_promptly(&mut from, &mut shown, Some(&mut ticket)).unwrap();

            assert_eq!(shown, b"onetwo");
            assert_eq!(ticket.unwrap(), if length == stream.len() { "second" } else { "first\n\0" });
        }
    }
}
