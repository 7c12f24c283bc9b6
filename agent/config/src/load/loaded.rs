//! A valid configuration, as a running Muster holds it.

use muster_core::config::{Settings, revisions};
use muster_core::types::{Rule, Why};

use super::token_reader::TokenSource;
use crate::effective::{Overridden, SettingsByName, Sources};
use crate::merge::SetBy;
use crate::problem::Remark;
use crate::show::ShownSetting;
use crate::sources::fingerprint::SourceStamps;
use crate::sources::k3s_files::OperatorsFile;

/// The keys that can change without a restart of Muster, because its loop reads them again in every tick.
const READ_IN_EVERY_TICK: [&str; 6] = [
    "healing.grace-s",
    "healing.patience-s",
    "healing.drain-s",
    "healing.forget-agents-s",
    "labels.",
    "pools.",
];

/// A valid configuration.
#[derive(Debug, Clone)]
pub struct Loaded {
    pub settings: Settings,
    /// Every value that is set, with its origin.
    pub values: SettingsByName,
    /// Every key with value and origin, secrets masked.
    pub shown: Vec<ShownSetting>,
    pub token_source: TokenSource,
    /// The metadata of the source files just before they were read, to detect later changes.
    pub fingerprint: SourceStamps,
    /// Probable mistakes, one line each. The agent accepts them.
    pub notes: Vec<String>,
    /// The probable mistakes that concern the value of a key.
    pub doubtful_values: Vec<Remark>,
    /// Lines that a later source overrides. They are not reported as mistakes, because that may be intended.
    pub overridden: Vec<Overridden>,
    /// A warning if the files differ from the values that the cluster keeps for life. The loaded settings have the
    /// cluster's values.
    pub permanent_warning: Option<Why>,
    /// For each file with insecure permissions: the problem, and the command that fixes it. Only a machine that has
    /// run before accepts such files.
    pub insecure_files: Vec<(String, String)>,
    /// The revision of the cluster-wide settings that was merged in.
    pub revision: revisions::Revision,
    /// This machine's local sources, with which another revision can be merged later.
    pub sources: Sources,
}

impl Loaded {
    /// Whether an agent that runs with this configuration can use the next one without a restart.
    pub fn can_switch_to(&self, next: &Self) -> bool {
        self.notes == next.notes && self.list_read_at_start() == next.list_read_at_start()
    }

    /// Takes another version of the operator's `config.yaml`, which Muster obeys without a restart. Returns whether it
    /// differs.
    pub fn set_k3s_file(&mut self, file: Option<OperatorsFile>) -> bool {
        if self.sources.k3s_file == file {
            return false;
        }
        self.sources.k3s_file = file;

        let effective = self.sources.resolve(&self.revision);
        effective.write_flags_into(&mut self.settings.k3s);
        self.values = effective.values;
        true
    }

    /// The settings that need a restart of Muster to change. A key that is explicitly set to its default is
    /// included, because some keys mean something else while they are unset.
    fn list_read_at_start(&self) -> Vec<(&String, &serde_json::Value)> {
        let mut list = Vec::new();
        for (name, setting) in &self.values {
            let needs_restart = !READ_IN_EVERY_TICK.iter().any(|key| name.starts_with(key));
            if setting.origin != SetBy::Default && needs_restart {
                list.push((name, &setting.value));
            }
        }
        list
    }

    /// The warnings that an agent shows for as long as it runs with this configuration.
    pub fn list_warnings(&self) -> Vec<Why> {
        let mut warnings = Vec::from_iter(self.permanent_warning.clone());
        if !self.insecure_files.is_empty() {
            let (what, commands): (Vec<String>, Vec<String>) = self.insecure_files.iter().cloned().unzip();
            let next = format!(
                "run: {}. This machine keeps running; a new one would not start with such files",
                commands.join(" && ")
            );
            warnings.push(Why::new(Rule::ConfigurationUnprotected, what.join("; "), next));
        }
        if !self.notes.is_empty() {
            let next =
                "this machine keeps using it. Before you change it, compare it with the other machines";
            warnings.push(Why::new(Rule::ConfigurationDoubtful, self.notes.join("; "), next));
        }
        warnings
    }
}
