//! Records k3s's settings at its start, in a file apart from the ledger. The gate writes this record, and Muster
//! compares it with the current files. So every changed setting shows until k3s restarts, no matter who changed it or
//! who restarts k3s. A second file remembers which release the running binary is.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use muster_config::files::file_kinds::{AUDIT, CREDENTIAL_PROVIDERS, FileKind, path_of};
use muster_config::items;
use muster_core::config::pools::ignore_startup_taint;
use muster_core::k3s::facts::ForeignKind;
use muster_core::types::{KeyState, Known, Rule, Why, chain};
use muster_sys::edge::fs;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::cluster_files::ORIGINALS;
use super::config_file::read_mapping;
use super::extra_files::{extra_config_files, text_for_k3s};
use super::own::drop_ins;
use crate::Paths;
use crate::secrets::key_file;

/// Keys of `config.yaml` that are not recorded, because they only serve joining or identify the machine. A changed
/// address is detected elsewhere.
pub(super) const NOT_SETTINGS: [&str; 7] =
    ["advertise-address", "agent-token-file", "cluster-init", "node-ip", "node-name", "server", "token-file"];

const RESTART_ADVICE: &str = "changed settings are not applied or tried until k3s starts again. To record them: systemctl restart k3s, or k3s-agent";
/// The record. It is padded to 4 KiB, so that a later record can overwrite it in place on a full disk.
pub const FILE: StateFile<Started> = StateFile {
    encode: |started| Some(format!("{:4096}", serde_json::to_string(started).ok()?).into_bytes().into()),
    ..StateFile::json("k3s-started.json", RESTART_ADVICE)
};
/// The k3s versions of the running and the installed binary, keyed by the binary's identity (`Started::binary`).
pub const RELEASES: StateFile<BTreeMap<String, String>> = StateFile::json("k3s-releases.json", LEARNED_AGAIN);

/// What k3s was started with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// Identifies the k3s binary, by inode, size and modification time.
    #[serde(rename = "k3s", default, skip_serializing_if = "Option::is_none")]
    binary: Option<String>,
    /// The state of the keys that encrypt Secrets.
    #[serde(rename = "encryption-state.json", default, skip_serializing_if = "Option::is_none")]
    key_state: Option<String>,
    /// A digest of each setting, by its name. No values, because they may be secrets.
    #[serde(flatten)]
    digests: BTreeMap<String, String>,
}

impl Started {
    /// The settings that k3s would start with now. `None` if any of them cannot be read.
    pub fn from_current_files(paths: &Paths) -> Option<Self> {
        let mut config = read_mapping(text_for_k3s(&paths.config()).yes()?).ok()?;
        ignore_startup_taint(&mut config);
        let mut digests = hash_flags(&config)?;
        // If a drop-in sets `secrets-encryption`, Muster copies it to config.yaml. The copy must not count as a change.
        if drop_ins(paths).iter().any(|file| file.keys.contains_key(key_file::FLAG)) {
            digests.remove(key_file::FLAG);
        }

        let extra = extra_config_files(paths).into_result().ok()?.unwrap_or_default();
        let drop_ins = extra.into_iter().filter(|(kind, _)| *kind == ForeignKind::ConfigDropIn);
        let registries = paths.config_dir().join("registries.yaml");
        // Collects all configuration text, to find out below which distributed files it refers to.
        let mut settings_text = serde_json::to_string(&config).ok()?;
        for path in drop_ins.map(|(_, path)| path).chain([registries]) {
            if let Some(text) = fs::read_text(&path).ok()? {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                digests.insert(name, short_hash(text.as_bytes()));
                settings_text.push_str(&text);
            }
        }
        digests.extend(hash_distributed_files(paths, &settings_text)?);
        if let Some(text) = super::memory_reserve::read_if_chosen_by_setting(paths).ok()? {
            digests.insert("host.memory-reserve".to_owned(), short_hash(text.as_bytes()));
        }

        let binary = fs::known_metadata(&paths.binary).assume_absent("this function then returns None")?;
        Some(Self {
            binary: Some(format!("{}-{}-{}", binary.ino(), binary.size(), binary.mtime())),
            key_state: key_file::state(paths).yes().map(|state| state.0.clone()),
            digests,
        })
    }

    /// The state of the keys that encrypt Secrets, as recorded.
    pub fn key_state(&self) -> Option<KeyState> {
        self.key_state.clone().map(KeyState)
    }

    /// The settings that k3s was started with. `None` if they are unknown.
    pub fn read(paths: &Paths) -> Option<Self> {
        FILE.read(&paths.state_dir).assume_absent("a missing and a damaged record are both reported")
    }

    /// The warning for a k3s that runs without a record of its start.
    pub fn warn_if_missing(paths: &Paths) -> Option<Why> {
        let Known::Absent = FILE.read(&paths.state_dir) else { return None };
        let file = FILE.path(&paths.state_dir);
        Some(Why::new(
            Rule::StateFileUnreadable,
            format!("{} is missing, so the settings that k3s runs with are unknown", file.display()),
            RESTART_ADVICE,
        ))
    }

    /// Whether k3s was started with the files as they are. `None` if either is unknown.
    pub fn is_current(paths: &Paths) -> Option<bool> {
        Some(Self::read(paths)?.list_changes(&Self::from_current_files(paths)?).is_empty())
    }

    /// Records that k3s starts now. If the write fails, the outdated record is deleted.
    pub fn record_start(paths: &Paths) {
        if Self::from_current_files(paths).is_some_and(|now| now.save(paths)) {
            return;
        }
        if let Err(error) = fs::remove(&FILE.path(&paths.state_dir)) {
            tracing::debug!(error = %chain(&error), "the record of k3s's start settings could not be deleted");
        }
    }

    /// Whether the record was written.
    fn save(&self, paths: &Paths) -> bool {
        if FILE.replace(&paths.state_dir, self).is_ok() {
            return true;
        }

        // A full disk has no room for a second file, but the old one can still be overwritten.
        tracing::debug!("the record of k3s's start settings could not be replaced, so it is overwritten");
        let Ok(content) = serde_json::to_vec(self) else { return false };
        fs::overwrite_volatile(&FILE.path(&paths.state_dir), &content).unwrap_or(false)
    }

    /// Saves the installed binary's version. Once an upgrade has replaced that file, the version of the k3s that
    /// still runs could otherwise be learned only by asking it, and it may not respond.
    pub fn remember_release(&self, paths: &Paths, release: &str) {
        let Some(binary) = &self.binary else { return };
        let mut releases = read_releases(paths);
        if releases.get(binary).is_some_and(|known| known == release) {
            return;
        }
        let running_binary = Self::read(paths).and_then(|record| record.binary);
        releases.retain(|binary, _| Some(binary) == running_binary.as_ref());
        releases.insert(binary.clone(), release.to_owned());
        if let Err(error) = RELEASES.replace(&paths.state_dir, &releases) {
            tracing::debug!(error = %chain(&error), "the release of k3s could not be saved");
        }
    }

    /// The release with which k3s was started.
    pub fn release(&self, paths: &Paths) -> Option<String> {
        read_releases(paths).remove(self.binary.as_ref()?)
    }

    /// The names of the settings that differ between this record and `from_current_files`.
    pub fn list_changes(&self, now: &Self) -> Vec<String> {
        let (before, now) = (&self.digests, &now.digests);
        let added = now.keys().filter(|key| !before.contains_key(*key));
        before
            .keys()
            .chain(added)
            .filter(|key| before.get(*key) != now.get(*key))
            .map(|key| if now.contains_key(key) { key.clone() } else { format!("{key} (removed)") })
            .collect()
    }

    /// Whether k3s was started from the binary that is there now.
    pub fn has_same_binary(&self, now: &Self) -> bool {
        self.binary == now.binary
    }
}

/// A digest of each flag in `config.yaml`, without this machine's own name and addresses, which appear in `tls-san`.
fn hash_flags(config: &BTreeMap<String, Value>) -> Option<BTreeMap<String, String>> {
    let identity = ["node-ip", "node-name"].map(|key| config.get(key).and_then(Value::as_str));
    let node_ids: Vec<&str> = identity.into_iter().flatten().flat_map(|text| text.split(',')).collect();
    let is_identity = |item: &Value| item.as_str().is_some_and(|text| node_ids.contains(&text));

    let mut entries = BTreeMap::new();
    for (key, value) in config.iter().filter(|(key, _)| !NOT_SETTINGS.contains(&key.as_str())) {
        let values: Vec<&Value> = items(value).filter(|item| !is_identity(item)).collect();
        entries.insert(key.clone(), short_hash(&serde_json::to_vec(&values).ok()?));
    }
    Some(entries)
}

/// A digest of each file that the cluster distributes and k3s reads at its start. Machine-local files are left out,
/// because older records lack them and they would look like a change.
fn hash_distributed_files(paths: &Paths, settings_text: &str) -> Option<BTreeMap<String, String>> {
    let files = ORIGINALS.read(&paths.state_dir).assume_absent("a damaged state file is reported elsewhere");
    let mut entries = BTreeMap::new();
    for name in files.unwrap_or_default().into_keys() {
        let is_already_hashed = matches!(FileKind::of(&name), Some(FileKind::Registries | FileKind::DropIn));
        if !is_already_hashed && is_read_at_start(paths, &name, settings_text) {
            let content = fs::read(&path_of(paths, &name).ok()?).ok()?;
            // A deleted file counts as empty, so that its removal is a change.
            entries.insert(name, short_hash(&content.unwrap_or_default()));
        }
    }
    Some(entries)
}

/// Whether k3s must restart to use a file that the cluster distributes. `settings` is the text of k3s's flags and
/// registries, which shows whether they refer to the file.
pub fn is_read_at_start(paths: &Paths, name: &str, settings: &str) -> bool {
    match FileKind::of(name) {
        Some(FileKind::AuditPolicy) => settings.contains(AUDIT),
        Some(FileKind::ServerFile | FileKind::File) => path_of(paths, name).is_ok_and(|path| {
            path.ends_with(CREDENTIAL_PROVIDERS) || settings.contains(&*path.to_string_lossy())
        }),
        kind => kind.is_some_and(FileKind::is_read_at_start),
    }
}

fn read_releases(paths: &Paths) -> BTreeMap<String, String> {
    RELEASES.read(&paths.state_dir).assume_absent("the Node reports the release, too").unwrap_or_default()
}

/// A digest that is just long enough to detect a change.
fn short_hash(bytes: &[u8]) -> String {
    hex::encode(&digest(&SHA256, bytes).as_ref()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_setting_is_known_by_its_name_until_k3s_starts_again() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let put = |name: &str, text: &str| {
            let path = paths.config_dir().join(name);
            fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
        };
        let config = |server: &str, ip: &str, more: &str| {
            let text = format!(
                "server: {server}\nnode-ip: {ip}\nnode-name: node1\ntls-san: [{ip}, node1, {more}]\n"
            );
            put("config.yaml", &text);
        };
        let changed = || Some(Started::read(&paths)?.list_changes(&Started::from_current_files(&paths)?));
        fs::create_directory(&paths.state_dir, 0o700).unwrap();
        fs::create_directory(paths.binary.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&paths.binary, b"one", 0o755).unwrap();
        config("https://10.0.0.2:6443", "10.0.0.1", "api");
        assert_eq!(changed(), None, "a k3s that an older gate started");
        assert!(Started::warn_if_missing(&paths).is_some());
        Started::record_start(&paths);
        assert_eq!(Started::warn_if_missing(&paths), None);
        assert_eq!(changed(), Some(vec![]));
        config("https://10.0.0.3:6443", "10.0.0.9", "api");
        assert_eq!(changed(), Some(vec![]), "another server or address is no setting");
        config("https://10.0.0.3:6443", "10.0.0.9", "api, vip");
        put("registries.yaml", "mirrors: {}\n");
        put("config.yaml.d/50-mine.yaml", "debug: true\n");
        let all = ["tls-san", "50-mine.yaml", "registries.yaml"].map(str::to_owned).to_vec();
        assert_eq!(changed(), Some(all));
        Started::record_start(&paths);
        assert_eq!(changed(), Some(vec![]));
        put("config.yaml", "server: [\n");
        assert_eq!(changed(), None, "what cannot be read is not known to differ");
    }

    #[test]
    fn the_stored_record_is_one_map_of_texts() {
        let stored =
            serde_json::json!({ "k3s": "1-2-3", "encryption-state.json": "start-a1", "disable": "56fa" });
        let record: Started = serde_json::from_value(stored.clone()).unwrap();

        assert_eq!(record.key_state(), Some(KeyState("start-a1".to_owned())));
        assert_eq!(record.list_changes(&Started::default()), ["disable (removed)"]);
        assert_eq!(serde_json::to_value(record).unwrap(), stored);
    }

    #[test]
    fn the_binary_is_known_by_its_file() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        for directory in [paths.config_dir(), paths.binary.parent().unwrap().to_owned()] {
            fs::create_directory(&directory, 0o755).unwrap();
        }
        fs::write_atomic(&paths.config(), b"debug: true\n", 0o600).unwrap();
        fs::write_atomic(&paths.binary, b"one", 0o755).unwrap();
        let before = Started::from_current_files(&paths).unwrap();
        assert!(before.has_same_binary(&Started::from_current_files(&paths).unwrap()));
        fs::create_directory(&paths.state_dir, 0o700).unwrap();
        Started::record_start(&paths);
        before.remember_release(&paths, "v1.36.4+k3s1");
        fs::write_atomic(&paths.binary, b"another", 0o755).unwrap();
        let now = Started::from_current_files(&paths).unwrap();
        assert!(!before.has_same_binary(&now) && before.list_changes(&now).is_empty());
        now.remember_release(&paths, "v1.37.1+k3s1");
        let release = |of: &Started| of.release(&paths);
        assert_eq!(
            release(&Started::read(&paths).unwrap()).as_deref(),
            Some("v1.36.4+k3s1"),
            "it still runs"
        );
        assert_eq!(release(&now).as_deref(), Some("v1.37.1+k3s1"));
    }
}
