//! Questions about this machine and this clone.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::options::variable;

/// A command from words that blanks separate. Add a path with `arg`, because it may contain blanks.
pub fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// Appends `inner` to a command that runs its last arguments.
pub fn wrap<'c>(outer: &'c mut Command, inner: &Command) -> &'c mut Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    outer.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))))
}

/// What a command prints, if it succeeds.
pub fn ask(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub fn succeeds(line: &str) -> bool {
    ask(&mut command(line)).is_some()
}

pub fn is_root() -> bool {
    ask(&mut command("id -u")).as_deref() == Some("0")
}

pub fn search_path() -> String {
    variable("PATH").unwrap_or_default()
}

/// An ordinary user's path lacks /usr/sbin, where the tests look, too.
pub fn has_program(name: &str) -> bool {
    let path = search_path() + ":/usr/sbin";
    std::env::split_paths(&path).any(|dir| dir.join(name).is_file())
}

pub fn target_dir() -> Result<PathBuf> {
    Ok(std::path::absolute(variable("CARGO_TARGET_DIR").as_deref().unwrap_or("target"))?)
}

/// Processor seconds of the whole machine since it booted. The lab's hosts are no children of this program.
pub fn busy_seconds() -> u64 {
    const TICKS_PER_SECOND: u64 = 100;
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).map_while(|word| word.parse().ok()).collect();

    let [user, nice, system, _idle, _io_wait, irq, soft_irq, ..] = ticks[..] else { return 0 };
    (user + nice + system + irq + soft_irq) / TICKS_PER_SECOND
}

pub fn commit() -> String {
    ask(&mut command("git describe --always --dirty")).unwrap_or_else(|| "unknown".to_owned())
}

/// The turn of everything that rotates. It is the commit's day, so that a fix meets the tests that failed.
pub fn turn() -> Result<u64> {
    if let Some(turn) = variable("MUSTER_TURN") {
        return turn.parse().context("MUSTER_TURN must be a number");
    }
    match ask(&mut command("git log -1 --no-show-signature --format=%ct")) {
        Some(seconds) => Ok(seconds.parse::<u64>()? / 86_400),
        None => Ok(1),
    }
}
