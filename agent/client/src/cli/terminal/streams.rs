//! Which of the user's streams are a terminal. With `--ssh`, they are those of the workstation.

use std::io::{self, IsTerminal};
use std::sync::OnceLock;

use console::Term;
use serde::{Deserialize, Serialize};

static WORKSTATION_TERMINAL: OnceLock<Terminal> = OnceLock::new();

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Terminal {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Rows and columns.
    pub size: Option<(u16, u16)>,
}

impl Terminal {
    pub fn current() -> Self {
        WORKSTATION_TERMINAL.get().copied().unwrap_or_else(|| Self {
            stdin: io::stdin().is_terminal(),
            stdout: io::stdout().is_terminal(),
            stderr: io::stderr().is_terminal(),
            size: Term::stdout().size_checked().or_else(|| Term::stderr().size_checked()),
        })
    }

    /// Whether this process runs a command that `--ssh` has brought here.
    pub fn is_remote() -> bool {
        WORKSTATION_TERMINAL.get().is_some()
    }

    /// From now on, this process prints for that terminal.
    pub fn make_current(self) {
        WORKSTATION_TERMINAL.get_or_init(|| self);
    }
}
