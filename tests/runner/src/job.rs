//! What a stage works with: its log, the commands that it starts, and the results.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};

use crate::machine::{self, command};
use crate::options::{Action, Extent, Options, variable};
use crate::results::{Outcome, Record, Results};

/// Tests and hosts mostly wait, so optimising them takes longer than it saves.
pub const UNOPTIMISED: &str = "--profile checked --config profile.checked.opt-level=0 --locked";

/// What the stages of one run share.
pub struct Run {
    pub options: Options,
    pub tree: PathBuf,
    pub target: PathBuf,
    pub logs: PathBuf,
    pub commit: String,
    pub turn: u64,
    /// Code that clippy refuses is compiled without it, so that a warning hides no test that fails.
    pub clippy_refused: AtomicBool,
    is_built: Mutex<bool>,
    results: Mutex<Results>,
}

impl Run {
    pub fn new(options: Options) -> Result<Self> {
        let target = machine::target_dir()?;
        let logs = target.join("test-logs");
        fs::create_dir_all(&logs).with_context(|| format!("make {}", logs.display()))?;

        let results = if options.extent == Extent::Everything || options.action == Action::Table {
            Results::open(logs.join(concat!("everything-", env!("CARGO_PKG_VERSION"), ".tsv")))?
        } else {
            Results::default()
        };
        Ok(Self {
            options,
            tree: std::env::current_dir()?,
            target,
            logs,
            commit: machine::commit(),
            turn: machine::turn()?,
            clippy_refused: AtomicBool::new(false),
            is_built: Mutex::new(variable("MUSTER_BUILT").is_some()),
            results: Mutex::new(results),
        })
    }

    pub fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A program of this workspace.
    pub fn program(&self, name: &str) -> PathBuf {
        self.target.join("checked").join(name)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Normal,
    /// It gets only the processor time that others leave.
    Low,
}

/// One stage while it runs.
pub struct Job<'a> {
    pub run: &'a Run,
    pub stage: &'a str,
    pub priority: Priority,
    pub log_path: PathBuf,
    log: File,
}

impl<'a> Job<'a> {
    pub fn new(run: &'a Run, stage: &'a str, priority: Priority) -> Result<Self> {
        let log_path = run.logs.join(format!("{stage}.log"));
        let log = File::create(&log_path).with_context(|| format!("write {}", log_path.display()))?;
        Ok(Self { run, stage, priority, log_path, log })
    }

    pub fn log(&self, line: &str) -> Result<()> {
        (&self.log).write_all(format!("{line}\n").as_bytes()).context("write the log")
    }

    pub fn read_log(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(&self.log_path)?).into_owned())
    }

    pub fn record(&self, part: Option<&str>, outcome: Outcome, why: &str) -> Result<()> {
        self.run.results().add(Record {
            outcome,
            commit: self.run.commit.clone(),
            stage: self.stage.to_owned(),
            part: part.map(str::to_owned),
            why: why.to_owned(),
        })
    }

    /// Sends the command's output to the log.
    pub fn logged<'c>(&self, command: &'c mut Command) -> Result<&'c mut Command> {
        self.log(&format!("$ {}", describe(command)))?;
        Ok(command.stdin(Stdio::null()).stdout(self.log.try_clone()?).stderr(self.log.try_clone()?))
    }

    /// Runs a command, which must succeed.
    pub fn execute(&self, command: &mut Command) -> Result<()> {
        let status = match self.priority {
            Priority::Normal => self.logged(command)?.status(),
            Priority::Low => self.logged(&mut with_low_priority(command))?.status(),
        };
        let status = status.with_context(|| format!("start {}", describe(command)))?;
        ensure!(status.success(), "{}: {status}", describe(command));
        Ok(())
    }

    pub fn execute_line(&self, line: &str) -> Result<()> {
        self.execute(&mut command(line))
    }

    /// Runs a command, which must succeed, and returns its output.
    pub fn read(&self, command: &mut Command) -> Result<String> {
        let output = self.logged(command)?.stdout(Stdio::piped()).output();
        let output = output.with_context(|| format!("start {}", describe(command)))?;
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        ensure!(output.status.success(), "{}: {}\n{text}", describe(command), output.status);
        Ok(text)
    }

    /// Cargo with clippy as its compiler, so that nothing is compiled once more only to be judged.
    pub fn cargo(&self, arguments: &str) -> Command {
        let mut cargo = command(&format!("cargo {arguments}"));
        // With huge pages, the compiler's allocator causes a fifth of the page faults.
        cargo.env("MALLOC_CONF", "thp:always,metadata_thp:always");
        if !self.run.clippy_refused.load(Ordering::Relaxed) {
            cargo.env("RUSTC_WORKSPACE_WRAPPER", self.run.tree.join("tests/scripts/rustc"));
        }
        cargo
    }

    pub fn program(&self, name: &str, arguments: &str) -> Command {
        let mut program = Command::new(self.run.program(name));
        program.args(arguments.split_whitespace());
        program
    }

    /// Builds Muster, the lab and the stand-in, once in a run.
    pub fn build_programs(&self) -> Result<()> {
        let mut is_built = self.run.is_built.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_built {
            // With an example, the crates have the features that tests give them, so nothing is compiled twice.
            self.execute(&mut self.cargo(&format!("build {UNOPTIMISED} --bins --examples")))?;
            *is_built = true;
        }
        Ok(())
    }
}

fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ")
}

/// Linux shares the processors among sessions first, so the command gets a session with a low priority.
/// Ctrl-C does not reach it there, so it ends with this program.
fn with_low_priority(original: &Command) -> Command {
    let mut low = command("setsid setpriv --pdeathsig TERM nice -n 19 sh -c");
    low.args([r#"{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec "$@""#, "sh"]);
    machine::wrap(&mut low, original);
    low
}
