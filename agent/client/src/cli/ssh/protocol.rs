//! The messages between a workstation and `muster relay`: lines of JSON on the standard streams of ssh.
//!
//! ```text
//! machine      greeting
//! workstation  Request
//! machine      PassOn, which ends the session; or one NeedFile for each input file
//! workstation  an Upload and its bytes for each NeedFile
//! machine      Start, and then the command's own output
//!              or StartForResult, an Entry and its bytes for each part of the result, and End
//! ```
//!
//! The output after `Start` may contain tickets, with which a later `Request` continues the command.
//! Standard error and the exit code are those of ssh.

use std::collections::BTreeMap;
use std::io::{BufRead, Read, Write};
use std::net::IpAddr;

use anyhow::{Context, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cli::terminal::Terminal;

/// The machine's first line. The number is the protocol version.
pub const GREETING: &str = "muster relay 1";
/// The longest message. It has room for a ticket with the cluster's settings and their files.
const MAX_LINE_BYTES: u64 = 32 << 20;
/// Precedes a ticket in a command's output, which contains no control characters of this kind.
pub(super) const TICKET_MARK: u8 = 0;

#[derive(Serialize, Deserialize)]
pub struct Request {
    /// The command line as the user typed it. No shell interprets it.
    pub arguments: Vec<String>,
    pub destination: String,
    pub terminal: Terminal,
    /// Whether `MUSTER_OUTPUT` asks for JSON.
    pub prefers_json: bool,
    /// Whether the command was already redirected to a server with `PassOn`.
    pub was_passed_on: bool,
    /// Whether `destination` is the default from the environment variable `MUSTER_SSH`.
    #[serde(default)]
    pub is_default: bool,
    #[serde(default)]
    pub takes_tickets: bool,
    /// With this, `arguments` is empty, so that a Muster that ignores it cannot run the command a second time.
    #[serde(default)]
    pub resume: Option<Resume>,
}

/// Continues a command whose connection was lost.
#[derive(Serialize, Deserialize)]
pub struct Resume {
    /// The command line, of which only the global options count.
    pub arguments: Vec<String>,
    /// The workstation does not look into it, because its Muster may be another version.
    pub ticket: serde_json::Value,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// The command must run on one of these servers instead. `port` is that of sshd on this machine.
    PassOn {
        servers: Vec<IpAddr>,
        port: Option<u16>,
    },
    /// Asks for a workstation's file, by the path that the user typed.
    NeedFile {
        typed: String,
    },
    Start {
        /// Whether the command is read-only.
        only_shows: bool,
        prints_secret: bool,
        /// Whether the output may contain tickets.
        #[serde(default)]
        has_tickets: bool,
    },
    /// The command's result is a file or directory, which the workstation saves as `to`.
    StartForResult {
        to: String,
    },
    /// A file of this length, or else a directory. `path` is relative to the result.
    Entry {
        path: Vec<String>,
        bytes: Option<u64>,
    },
    End {
        output: String,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Upload {
    /// Its full path on the workstation.
    pub path: String,
    pub name: String,
    pub bytes: u64,
    /// For a description (a cluster's settings file): the content of the files that it lists, by relative path.
    #[serde(default)]
    pub nearby: BTreeMap<String, String>,
}

pub fn send(stream: &mut impl Write, message: &impl Serialize) -> anyhow::Result<()> {
    writeln!(stream, "{}", serde_json::to_string(message)?)?;
    Ok(stream.flush()?)
}

pub fn send_ticket(stream: &mut impl Write, ticket: &impl Serialize) -> anyhow::Result<()> {
    stream.write_all(&[TICKET_MARK])?;
    send(stream, ticket)
}

pub fn receive<T: DeserializeOwned>(stream: &mut impl BufRead) -> anyhow::Result<T> {
    let line = read_line(stream)?;
    ensure!(line.ends_with(b"\n"), "the connection has ended");
    serde_json::from_slice(&line)
        .ok()
        .context("the other side is not understood. Use the same Muster version on both")
}

pub(super) enum Greeting {
    Received,
    /// The stream ended first. `last_line` is the last line with text, which may give the cause.
    Missing {
        last_line: String,
    },
}

/// Skips what the login shell prints before the greeting.
pub(super) fn await_greeting(stream: &mut impl BufRead) -> anyhow::Result<Greeting> {
    let mut last_line = String::new();
    loop {
        let line = read_line(stream)?;
        if line.is_empty() {
            return Ok(Greeting::Missing { last_line });
        }
        if line.trim_ascii_end().ends_with(GREETING.as_bytes()) {
            return Ok(Greeting::Received);
        }
        if !line.trim_ascii().is_empty() {
            last_line = muster_core::types::brief(&String::from_utf8_lossy(&line));
        }
    }
}

fn read_line(stream: &mut impl BufRead) -> std::io::Result<Vec<u8>> {
    let mut line = Vec::new();
    stream.take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
    Ok(line)
}
