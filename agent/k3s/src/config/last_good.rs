//! Rolls back k3s flags that failed. It saves the operator's flags with which k3s last worked on this machine, and
//! writes them instead of the configured flags once k3s has failed with those.

use std::collections::BTreeMap;

use muster_core::config::k3s_flags::is_for_operators;
use muster_core::decide::change::last_good::{self, WrittenFlags};
use muster_core::decide::change::{SettingsSeen, SettingsVerdict, UntestedSettings};
use muster_core::types::{Unread, chain};
use muster_sys::edge::fs;
use muster_sys::edge::fs::state::StateFile;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::config_file::musters_keys;
use super::spec::K3sSpec;
use super::started::{NOT_SETTINGS, Started};
use super::{held, permanent, unreadable};
use crate::Paths;
use crate::secrets::key_file;

pub const GOOD_FLAGS_FILE: StateFile<Flags> =
    StateFile::json("k3s-good-settings.json", "the configured flags then apply, with no way back");
/// The flags that failed. Never cached, because an operator deletes the file to try the same flags again.
pub const FAILED_FLAGS_FILE: StateFile<Failed> =
    StateFile::json("k3s-failed-settings.json", "the configured flags are then tried again");

/// The keys of `config.yaml` that can be rolled back. No `Debug`, because the values may be secret.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Flags {
    role: String,
    keys: BTreeMap<String, Value>,
}

#[derive(Serialize, Deserialize)]
pub struct Failed {
    flags: Flags,
    cause: String,
}

/// Whether a key can be rolled back. Encryption must match the cluster, and flannel's interface must match the
/// machine's address, so those two cannot.
fn can_roll_back(key: &str) -> bool {
    is_for_operators(key) && key != key_file::FLAG && key != "flannel-iface"
}

impl Flags {
    fn of(spec: &K3sSpec) -> Self {
        let mut keys = spec.keys.clone();
        keys.retain(|key, _| can_roll_back(key));
        Self { role: spec.role.word().to_owned(), keys }
    }
}

impl last_good::Flags for Flags {
    /// Whether a rollback is possible: the role is the same, and no flag differs that needs more than a restart.
    fn can_replace(&self, other: &Self) -> bool {
        self.role == other.role && !held::needs_manual_procedure(&self.keys, &other.keys)
    }
}

/// Leaves k3s's settings as they are: returns the keys now in `config.yaml`, with only the keys for joining and for
/// the datastore taken from `wanted`. `None` unless Muster has written that file for the same role.
fn with_written_settings(wanted: &K3sSpec, paths: &Paths) -> Option<K3sSpec> {
    // Servers and agents have different token files, so that key shows the role.
    let written =
        musters_keys(paths).filter(|keys| keys.get("token-file") == wanted.keys.get("token-file"))?;
    let is_setting = |key: &str| !NOT_SETTINGS.contains(&key) && !key.starts_with("datastore-");
    let mut spec = wanted.clone();
    spec.keys.retain(|key, _| !is_setting(key));
    spec.keys.extend(written.into_iter().filter(|(key, _)| is_setting(key)));
    let encrypts = spec.encrypts() || wanted.encrypts();
    Some(spec.with_encryption(encrypts))
}

pub struct LastGood {
    paths: Paths,
    pub written: WrittenFlags<Flags>,
}

impl LastGood {
    pub fn load(paths: &Paths) -> Self {
        Self { paths: paths.clone(), written: WrittenFlags::default() }
    }

    /// The error of the first unreadable state file, among those needed to judge a change of settings.
    fn find_damaged_state(&self) -> Option<Unread> {
        let state = &self.paths.state_dir;
        let files = [
            GOOD_FLAGS_FILE.read(state).map(drop),
            FAILED_FLAGS_FILE.read(state).map(drop),
            permanent::FILE.read(state).map(drop),
        ];
        files.into_iter().find_map(|file| file.into_result().err())
    }

    /// The configuration to write. While a file that it depends on cannot be read, k3s keeps its settings.
    /// Otherwise this call begins, continues or calls off a rollback.
    ///
    /// # Errors
    /// When the operator's file cannot be read, and Muster has written no settings for this role.
    pub fn choose(&mut self, wanted: &K3sSpec) -> Result<K3sSpec, Unread> {
        match unreadable::find_operators_file_fault(&self.paths) {
            Some(fault) => with_written_settings(wanted, &self.paths).ok_or(fault),
            None if self.find_damaged_state().is_some() => {
                Ok(with_written_settings(wanted, &self.paths).unwrap_or_else(|| wanted.clone()))
            }
            None => Ok(self.roll_back_if_failed(wanted)),
        }
    }

    /// Returns `wanted`, but with the last good flags if exactly the wanted flags have failed on this machine.
    /// Deletes the record of a failure that causes no rollback any more.
    fn roll_back_if_failed(&mut self, wanted: &K3sSpec) -> K3sSpec {
        let flags = Flags::of(wanted);
        let mut spec = wanted.clone();
        let failed = FAILED_FLAGS_FILE
            .read(&self.paths.state_dir)
            .assume_absent("`choose` has checked that it is readable");
        let has_saved_failure = failed.is_some();
        let good = self.read_good_flags();
        let last_failure = failed.map(|failure| (failure.flags, failure.cause));
        if let Some(good) = self.written.update_rollback(&flags, good, last_failure) {
            spec.keys.retain(|key, _| !can_roll_back(key));
            spec.keys.extend(good.keys);
        } else if has_saved_failure {
            self.forget_failure();
        }
        spec
    }

    fn forget_failure(&self) {
        let state = &self.paths.state_dir;
        if !FAILED_FLAGS_FILE.read(state).is_unknown()
            && let Err(error) = fs::remove(&FAILED_FLAGS_FILE.path(state))
        {
            tracing::debug!(error = %chain(&error), "the record of failed settings could not be deleted");
        }
    }

    fn read_good_flags(&self) -> Option<Flags> {
        GOOD_FLAGS_FILE
            .read(&self.paths.state_dir)
            .assume_absent("k3s keeps its settings while the file is damaged")
    }

    pub fn note_written(&mut self, spec: &K3sSpec) {
        self.written.note_written(Flags::of(spec));
    }

    /// Whether k3s was started with the files as they are.
    fn runs_written_flags(&self) -> bool {
        Started::is_current(&self.paths) == Some(true)
    }

    pub fn find_untested_settings(&self) -> Option<UntestedSettings> {
        self.written.find_untested(self.read_good_flags().as_ref(), || self.runs_written_flags())
    }

    /// Notes the end of a rollback once k3s runs with the good flags again, and returns the facts about k3s's settings.
    /// The fields about their trial stay empty, because the core keeps those.
    pub fn read(&mut self) -> SettingsSeen {
        // `written` is moved out for the call, because the closures borrow `self`.
        let mut written = std::mem::take(&mut self.written);
        let seen = written.read(|| self.read_good_flags(), || self.runs_written_flags());
        self.written = written;
        // A damaged state file matters only if a restart would change k3s's settings.
        let damaged_state = || {
            let damage = self.find_damaged_state()?;
            if self.runs_written_flags() { None } else { Some(damage) }
        };
        let unreadable = unreadable::list_k3s_faults(&self.paths).into_iter().next().or_else(damaged_state);
        SettingsSeen { unreadable, is_start_record_lost: Started::read(&self.paths).is_none(), ..seen }
    }

    /// Saves the verdict on the written flags. If saving fails, the next observation repeats the verdict.
    pub fn save(&mut self, verdict: Option<SettingsVerdict>) {
        let Some(verdict) = verdict else { return };
        let Some(flags) = self.written.flags().cloned() else { return };
        let state = &self.paths.state_dir;
        match verdict {
            SettingsVerdict::Good => _ = GOOD_FLAGS_FILE.try_write(state, &flags),
            SettingsVerdict::Retry => self.forget_failure(),
            SettingsVerdict::Failed(cause) => {
                if FAILED_FLAGS_FILE.try_write(state, &Failed { flags, cause }) {
                    self.written.note_failure();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::k3s::K3sRole;
    use serde_json::json;

    use super::super::own::tests::{host, write};
    use super::super::render::config_text;
    use super::*;

    fn spec(keys: Value) -> K3sSpec {
        K3sSpec { role: K3sRole::Server, keys: serde_json::from_value(keys).unwrap(), secrets: Vec::new() }
    }

    /// A machine on which the first configuration worked and the second one failed.
    fn after(good: &K3sSpec, bad: &K3sSpec) -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&paths.state_dir, 0o700).unwrap();
        let mut kept = LastGood::load(&paths);
        for (spec, verdict) in
            [(good, SettingsVerdict::Good), (bad, SettingsVerdict::Failed("no DNS".into()))]
        {
            kept.note_written(spec);
            kept.save(Some(verdict));
        }
        (root, paths)
    }

    #[test]
    fn only_the_operators_flags_go_back_and_that_outlasts_a_restart() {
        let good = spec(json!({ "server": "old", "kubelet-arg": ["max-pods=200"] }));
        let bad =
            spec(json!({ "server": "new", "secrets-encryption": true, "kube-apiserver-arg": ["typo=1"] }));
        let (_root, paths) = after(&good, &bad);
        let mut kept = LastGood::load(&paths);
        let expected =
            json!({ "server": "new", "secrets-encryption": true, "kubelet-arg": ["max-pods=200"] });
        assert_eq!(json!(kept.roll_back_if_failed(&bad).keys), expected);
        assert_eq!(kept.read().failure_cause.as_deref(), Some("no DNS"));
    }

    #[test]
    fn corrected_flags_are_tried_and_end_the_failure() {
        let (bad, corrected) =
            (spec(json!({ "kubelet-arg": "typo=1" })), spec(json!({ "kubelet-arg": "v=1" })));
        let (_root, paths) = after(&spec(json!({})), &bad);
        let mut kept = LastGood::load(&paths);
        assert_ne!(kept.roll_back_if_failed(&bad), bad);
        assert_eq!(kept.roll_back_if_failed(&corrected), corrected);
        assert_eq!(kept.read().failure_cause, None);
        assert_eq!(kept.roll_back_if_failed(&bad), bad, "it may be tried again");
    }

    #[test]
    fn neither_a_held_flag_nor_the_flags_of_another_role_go_back() {
        let bad = spec(json!({ "kube-apiserver-arg": ["encryption-provider-config=/etc/kms.yaml"] }));
        let (_root, paths) = after(&spec(json!({})), &bad);
        assert_eq!(LastGood::load(&paths).roll_back_if_failed(&bad), bad);
        let bad = spec(json!({ "debug": true }));
        let (_root, paths) = after(&K3sSpec { role: K3sRole::Agent, ..spec(json!({})) }, &bad);
        assert_eq!(LastGood::load(&paths).roll_back_if_failed(&bad), bad);
    }

    #[test]
    fn a_typo_in_the_operators_file_takes_no_setting_from_k3s() {
        let has =
            json!({ "token-file": "/t", "server": "old", "kube-apiserver-arg": ["audit-log-path=/log"] });
        let (_root, paths) = host(&config_text(&spec(has)));
        write(&paths, "etc/rancher/k3s/config.user.yaml", "kube-apiserver-arg: [\n");
        let choose = |keys| LastGood::load(&paths).choose(&spec(keys)).map(|spec| json!(spec.keys));
        assert_eq!(
            choose(json!({ "token-file": "/t", "server": "new" })),
            Ok(json!({ "token-file": "/t", "server": "new", "kube-apiserver-arg": ["audit-log-path=/log"] }))
        );
        assert!(choose(json!({ "token-file": "/of-another-role" })).is_err());
    }
}
