//! The context of a command: its options, and the settings, ledger and status of this machine.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};

use super::remote::Remote;
use super::{FAILED, print_json, record, status};
use crate::config::{Env, Flags, Loaded, Settings, load};
use crate::k3s::{Paths, loopback};
use crate::ledger::Record;
use crate::report::Status;
use crate::types::Known;

/// One run of a command. Nothing is cached, because the agent and the command itself change the files.
pub(crate) struct Invocation {
    pub(crate) flags: Flags,
    /// Whether the output is meant for programs.
    pub(crate) json: bool,
    /// The cluster of `--kubeconfig`. The status and the API are then those of that cluster.
    pub(crate) remote: Option<Remote>,
}

impl Invocation {
    pub(crate) fn local(flags: Flags, json: bool) -> Self {
        Self { flags, json, remote: None }
    }

    /// The whole configuration, or its problems as one error.
    pub(crate) fn load(&self) -> anyhow::Result<Loaded> {
        Ok(load(Path::new("/"), &Env::of_command(), &self.flags)?)
    }

    pub(crate) fn settings(&self) -> anyhow::Result<Settings> {
        Ok(self.load()?.settings)
    }

    /// The same, for commands that need a machine on which Muster has run: elsewhere they say that first.
    pub(crate) fn settings_here(&self) -> anyhow::Result<Settings> {
        self.settings().or_else(|error| self.record().and(Err(error)))
    }

    /// The state directory, even if the rest of the configuration is invalid: what is on disk must stay readable.
    pub(crate) fn state_dir(&self) -> PathBuf {
        let shown = match load(Path::new("/"), &Env::of_command(), &self.flags) {
            Ok(loaded) => return loaded.settings.state_dir,
            Err(errors) => errors.shown,
        };
        let row = shown.iter().find(|row| row.key == "state-dir").and_then(|row| row.value.as_str());
        PathBuf::from(row.unwrap_or("/var/lib/muster"))
    }

    /// The directory of the status. If the configuration cannot be read, the status is in the usual one, with the reason.
    pub(crate) fn run_dir(&self) -> PathBuf {
        let given = self.flags.run_dir.clone().map(PathBuf::from);
        given.or_else(|| Some(self.settings().ok()?.run_dir)).unwrap_or_else(|| "/run/muster".into())
    }

    pub(crate) fn status_path(&self) -> PathBuf {
        crate::report::file::status_path(&self.run_dir())
    }

    pub(crate) fn status(&self) -> anyhow::Result<Status> {
        match &self.remote {
            Some(remote) => remote.read_status(),
            None => status::read_at(&self.status_path()),
        }
    }

    pub(crate) fn record(&self) -> anyhow::Result<Record> {
        record(&self.state_dir())
    }

    /// k3s's files, and where it answers on this machine.
    pub(crate) fn local_k3s(&self) -> (Paths, IpAddr) {
        match self.settings() {
            Ok(settings) => (Paths::of(&settings), loopback(&settings.k3s.service_cidr)),
            Err(_) => {
                (Paths::new(Path::new("/var/lib/rancher/k3s"), &self.state_dir()), Ipv4Addr::LOCALHOST.into())
            }
        }
    }

    /// Prints a value as JSON for programs, or its text for people.
    pub(crate) fn print(
        &self,
        value: &impl serde::Serialize,
        text: impl FnOnce() -> String,
    ) -> anyhow::Result<()> {
        if self.json {
            return print_json(value);
        }
        print!("{}", text());
        Ok(())
    }
}

pub(crate) fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

pub(crate) fn require_root(reason: &str) -> anyhow::Result<()> {
    ensure!(is_root(), "{reason}. Run it as root");
    Ok(())
}

/// A fact without which a command cannot begin.
pub(crate) fn required<T>(fact: Known<T>, absent: &str) -> anyhow::Result<T> {
    fact.required(absent).map_err(|cause| anyhow!("{cause}. Nothing was changed"))
}

/// Ends a command that lacks `--yes`, and returns its exit code.
pub(crate) fn unconfirmed() -> u8 {
    println!("Nothing was done. To do it, add --yes.");
    FAILED
}
