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
/// The longest message. It has room for the JSON-escaped files that accompany a settings file.
const MAX_LINE_BYTES: u64 = 16 << 20;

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
