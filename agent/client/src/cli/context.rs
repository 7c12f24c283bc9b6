//! The context of a command: its options, and this machine's settings, status and ledger.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use muster_config::{ConfigErrors, Env, Flags, K3sFiles, Loaded, load_with};
use muster_core::config::Settings;
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::types::Known;
use muster_sys::edge::fs;
use muster_sys::ledger;

use super::remote::Remote;
use super::status::file::read_at;
use super::terminal::screen;
use super::{FAILED, advice, output, print_json, read_ledger_in};

/// One run of a command. Nothing is cached, because the agent and the command itself change the files.
pub struct Invocation {
    pub flags: Flags,
    /// Whether the output is meant for programs.
    pub json: bool,
    /// The cluster of `--kubeconfig`. The status and the API are then those of that cluster.
    pub remote: Option<Remote>,
    pub k3s_files: &'static dyn K3sFiles,
}

impl Invocation {
    /// A context for this machine with other flags, and without `--kubeconfig`.
    pub fn local(&self, flags: Flags, json: bool) -> Self {
        Self { flags, json, remote: None, k3s_files: self.k3s_files }
    }

    /// The whole configuration, or its problems as one error.
    pub fn load(&self) -> anyhow::Result<Loaded> {
        load_with(self.k3s_files, Path::new("/"), &Env::of_command(), &self.flags)
            .map_err(|errors| self.explain(errors))
    }

    /// Converts configuration errors. On a workstation it advises `--ssh`, because the advice to make a token
    /// would mislead.
    pub fn explain(&self, errors: ConfigErrors) -> anyhow::Error {
        if errors.lacks_only_token() && self.is_on_workstation() {
            return anyhow!(
                "this computer has neither a cluster's settings nor its token. To run this command on a \
                 machine of the cluster, add --ssh USER@MACHINE"
            );
        }
        errors.into()
    }

    /// Whether this computer has no Muster of its own that the command could mean.
    pub fn is_on_workstation(&self) -> bool {
        !advice::has_directory_option(&self.flags, &Env::of_process()) && advice::is_workstation()
    }

    pub fn settings(&self) -> anyhow::Result<Settings> {
        Ok(self.load()?.settings)
    }

    /// Like `settings`, but on failure it prefers the ledger's error, such as "Muster has not run on this machine".
    pub fn settings_here(&self) -> anyhow::Result<Settings> {
        self.settings().map_err(|settings_error| self.read_ledger().err().unwrap_or(settings_error))
    }

    /// The state directory, even if the rest of the configuration is invalid: what is on disk must stay readable.
    pub fn state_dir(&self) -> PathBuf {
        let parsed = match load_with(self.k3s_files, Path::new("/"), &Env::of_command(), &self.flags) {
            Ok(loaded) => return loaded.settings.state_dir,
            Err(errors) => errors.shown,
        };
        let setting = parsed.iter().find(|setting| setting.key == "state-dir");
        PathBuf::from(setting.and_then(|setting| setting.value.as_str()).unwrap_or("/var/lib/muster"))
    }

    /// The directory of the status file. With an invalid configuration it is the default directory, because
    /// Muster reports the configuration's errors there.
    pub fn run_dir(&self) -> PathBuf {
        match &self.flags.run_dir {
            Some(given) => PathBuf::from(given),
            None => self.settings().map_or_else(|_| "/run/muster".into(), |settings| settings.run_dir),
        }
    }

    pub fn status_path(&self) -> PathBuf {
        muster_report::file::status_path(&self.run_dir())
    }

    pub fn status(&self) -> anyhow::Result<Status> {
        match &self.remote {
            Some(remote) => remote.read_status(),
            None => read_at(&self.status_path()),
        }
    }

    pub fn read_ledger(&self) -> anyhow::Result<Record> {
        read_ledger_in(&self.state_dir())
    }

    /// Names the host and the cluster that a command is about to change. Every command that takes `--yes` begins
    /// with this, so that its plan, its question and a script's log all show where it acts.
    pub fn announce_target(&self) -> anyhow::Result<()> {
        screen::announce_target(match &self.remote {
            Some(remote) => format!("At {}, in cluster {}.", remote.server(), remote.read_status()?.cluster),
            None => self.describe_this_machine(),
        });
        Ok(())
    }

    fn describe_this_machine(&self) -> String {
        let status = self.status().ok();
        let host = match status.as_ref().map(|status| (&status.node.name, status.node.address)) {
            Some((name, Some(address))) => format!("{name} ({address})"),
            _ => {
                let name = fs::known_text(Path::new("/proc/sys/kernel/hostname"));
                name.yes().map_or("this computer", |name| name.trim()).to_owned()
            }
        };

        // Only root can read the ledger, but unlike the status it is there while Muster is stopped.
        let cluster = match (ledger::peek(&self.state_dir()), status) {
            (Ok(Some(record)), _) => record.certificate.is_some().then_some(record.cluster),
            (_, Some(status)) => status.certificate.is_some().then_some(status.cluster),
            (Ok(None), None) => None,
            (Err(_), None) => return format!("On {host}, whose cluster is unknown."),
        };
        match cluster {
            Some(cluster) => format!("On {host}, in cluster {cluster}."),
            None => format!("On {host}, which is in no Muster cluster."),
        }
    }

    /// With `--kubeconfig`, explains how to run the recommended commands from here, since messages assume a
    /// cluster machine.
    pub fn explain_commands(&self) {
        if self.remote.is_some() && !self.json && output::has_recommended_command() {
            eprintln!(
                "From here, add --ssh USER@MACHINE to a muster command. status, why, health --all, log, remove and reboot also take --kubeconfig."
            );
        }
    }

    /// Prints a value as JSON for programs, or its text for people.
    pub fn print(&self, value: &impl serde::Serialize, text: impl FnOnce() -> String) -> anyhow::Result<()> {
        if self.json {
            return print_json(value);
        }
        print!("{}", text());
        Ok(())
    }
}

pub fn is_root() -> bool {
    muster_sys::edge::os::is_root()
}

pub fn require_root(reason: &str) -> anyhow::Result<()> {
    let elsewhere = if advice::is_workstation() {
        ", or on a machine of the cluster with --ssh USER@MACHINE"
    } else {
        ""
    };
    ensure!(is_root(), "{reason}. Run it as root{elsewhere}");
    Ok(())
}

/// Unwraps a fact that a command needs before it changes anything. `absent` is the error if the fact does not
/// exist.
pub fn required<T>(fact: Known<T>, absent: &str) -> anyhow::Result<T> {
    fact.required(absent).map_err(|cause| anyhow!("{cause}. Nothing was changed"))
}

/// Ends a command that lacks `--yes`, and returns its exit code.
pub fn exit_unconfirmed() -> u8 {
    println!("Nothing was done. To do it, add --yes.");
    FAILED
}
