//! The commands that also run on macOS and Windows, and the exit codes and helpers that all commands share.

#[macro_use]
mod macros;

pub mod advice;
mod args;
pub mod client;
pub mod cluster;
pub mod context;
pub mod kubeconfig;
pub mod order;
pub mod output;
pub mod reboot;
pub mod remote;
pub mod remove;
pub mod saved_backup;
pub mod ssh;
pub mod status;
pub mod terminal;
pub mod user_data;
pub mod workstation;

use std::process::ExitCode;

use muster_config::Env;
use muster_core::ledger::Record;
use muster_sys::ledger;
use tokio::runtime::Runtime;

use self::context::Invocation;

/// The command succeeded.
pub const DONE: u8 = 0;
/// The command failed. The message gives the cause and the fix.
pub const FAILED: u8 = 1;
/// The command line is wrong (clap's own code).
pub const USAGE: u8 = 2;
/// `why`, `up`, `health --ready`: the node waits for something, or is degraded.
pub const WAITING: u8 = 3;
/// `why`, `up`, `health`: the node is parked.
pub const PARKED: u8 = 4;
/// `doctor`: the machine is fit only to be an agent, but is not configured as one.
pub const AGENT_ONLY: u8 = 5;
/// `doctor`: the machine is fit to be neither server nor agent.
pub const NEITHER: u8 = 6;

/// How to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputKind {
    /// Human-readable text.
    Table,
    /// JSON, as described in docs/json.md.
    Json,
}

pub fn wants_json(flag: Option<OutputKind>) -> anyhow::Result<bool> {
    if let Some(kind) = flag {
        return Ok(kind == OutputKind::Json);
    }
    let format = Env::of_process().output();
    match format.to_ascii_lowercase().as_str() {
        "" | "table" => Ok(false),
        "json" => Ok(true),
        _ => anyhow::bail!(
            "the environment variable MUSTER_OUTPUT is \"{format}\". Allowed are table and json"
        ),
    }
}

/// Turns a command's result into an exit code, and prints its error.
pub fn exit_code(result: anyhow::Result<u8>, is_read_only: bool) -> ExitCode {
    match result {
        // A read-only command fails if its output was lost. Other commands have made their change regardless.
        Ok(DONE) if is_read_only => match output::flush_and_find_error() {
            Some(cause) => {
                eprintln!("muster: cannot write the output: {cause}");
                ExitCode::from(FAILED)
            }
            None => ExitCode::from(DONE),
        },
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            terminal::screen::error(&format!("{error:#}"));
            ExitCode::from(FAILED)
        }
    }
}

/// Reads the ledger. Fails if Muster has never run here.
pub fn read_ledger_in(state_dir: &std::path::Path) -> anyhow::Result<Record> {
    let record = ledger::peek(state_dir)?;
    record.ok_or_else(|| match advice::is_workstation() {
        true => anyhow::anyhow!(
            "Muster has not run on this machine. To reach a machine of the cluster, add --ssh USER@MACHINE"
        ),
        false => anyhow::anyhow!("Muster has not run on this machine. To start it: muster up"),
    })
}

/// A runtime for commands that wait for something.
pub fn runtime() -> anyhow::Result<Runtime> {
    use anyhow::Context;
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(2)
        .thread_name("muster")
        .enable_all()
        .build()
        .context("cannot start the asynchronous runtime")
}

pub fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    output::print_json_line(&serde_json::to_string(value)?);
    Ok(())
}
