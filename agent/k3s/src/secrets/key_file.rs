//! Manages `encryption-config.json`, which holds a server's keys for encrypting Secrets.
//!
//! k3s generates a key only if this file is missing, and at every start replaces the file with the datastore's if
//! that is newer. So with a file without keys, dated 1970, a server generates no key of its own and takes the
//! cluster's keys. That makes `secrets-encryption` safe to set on every server.
//! Muster writes that file itself, because `k3s secrets-encrypt enable` also overwrites the keys in the datastore.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use muster_core::types::{KeyState, Known};
use muster_sys::edge::fs::{self, FsError};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::Paths;

/// The annotation with a server's [`KeyState`].
pub const ANNOTATION: &str = muster_kube::ENCRYPTION_HASH;
pub const FLAG: &str = "secrets-encryption";
/// A key file under which Secrets stay unencrypted. The bytes must be exact, because k3s compares their hash.
const WITHOUT_KEYS: &str = r#"{"kind":"EncryptionConfiguration","apiVersion":"apiserver.config.k8s.io/v1","resources":[{"resources":["secrets"],"providers":[{"identity":{}}]}]}"#;
/// The start of every encrypted value in the datastore.
pub const ENCRYPTED: &[u8] = b"k8s:enc:";

pub fn path(paths: &Paths) -> PathBuf {
    paths.data_dir.join("server/cred/encryption-config.json")
}

fn state_path(paths: &Paths) -> PathBuf {
    paths.data_dir.join("server/cred/encryption-state.json")
}

/// This server's rotation stage and key hash. Absent if k3s does not encrypt Secrets.
pub fn state(paths: &Paths) -> Known<KeyState> {
    let text = fs::known_text(&state_path(paths));
    text.map(|text| KeyState(text.trim().to_owned()))
}

/// The content of a key file. It has no `Debug`, because the keys are secret.
pub struct KeyFile(Value);

impl KeyFile {
    pub fn parse(text: &[u8]) -> Option<Self> {
        let json: Value = serde_json::from_slice(text).ok()?;
        json["resources"][0]["providers"].is_array().then_some(Self(json))
    }

    pub fn read(paths: &Paths) -> Known<Self> {
        let path = path(paths);
        // Use a fixed message, because the parser's own could quote a key.
        let invalid = || Known::unknown(path.display().to_string(), "it is not an EncryptionConfiguration");
        fs::known_text(&path).and_then(|text| Self::parse(text.as_bytes()).map_or_else(invalid, Known::Yes))
    }

    /// The keys of all providers. A provider looks like `{"aescbc": {"keys": [...]}}`.
    pub fn keys(&self) -> impl Iterator<Item = &Value> {
        let providers = self.0["resources"][0]["providers"].as_array().into_iter().flatten();
        let kinds = providers.filter_map(Value::as_object).flat_map(serde_json::Map::values);
        kinds.filter_map(|kind| kind["keys"].as_array()).flatten()
    }

    /// The file's text with the `identity` provider first, so that the keys only decrypt and writes are unencrypted.
    pub fn into_decrypt_only(mut self) -> String {
        if let Some(providers) = self.0["resources"][0]["providers"].as_array_mut() {
            providers.sort_by_key(|provider| provider.get("identity").is_none());
        }
        self.0.to_string()
    }
}

/// How many keys this server has. Absent without the file.
pub fn count_keys(paths: &Paths) -> Known<usize> {
    KeyFile::read(paths).map(|file| file.keys().count())
}

/// The state of a server that has started with a file without keys.
pub fn state_without_keys() -> KeyState {
    KeyState(format!("start-{}", hex::encode(digest(&SHA256, WITHOUT_KEYS.as_bytes()))))
}

/// Keeps k3s from making a key of its own. A file that has keys stays.
pub fn prevent_key_generation(paths: &Paths) -> Result<(), FsError> {
    let path = path(paths);
    match fs::read(&path)? {
        Some(text) if text == WITHOUT_KEYS.as_bytes() => backdate(&path),
        Some(text) if !text.is_empty() => Ok(()),
        _ => write_backdated(&path, WITHOUT_KEYS),
    }
}

/// Takes this server's keys out of use. Returns the path of a copy of them.
pub fn set_keys_aside(paths: &Paths) -> Result<PathBuf, FsError> {
    let (path, state) = (path(paths), state_path(paths));
    let hash = hex::encode(digest(&SHA256, &fs::read(&path)?.unwrap_or_default()));
    let copy = path.with_extension(format!("json.{}", &hash[..8]));
    fs::copy_atomic(&path, &copy, 0o600)?;
    write_backdated(&state, &state_without_keys().0)?;
    write_backdated(&path, WITHOUT_KEYS)?;
    Ok(copy)
}

/// Prepares a k3s with `secrets-encryption` for restoring a snapshot. A snapshot from before the encryption has no
/// keys, so the other servers would get none from the datastore. This server's keys are then set aside, so that it
/// does not write Secrets that only it can read.
pub fn prepare_for_restore(paths: &Paths, snapshot: &Path) -> Result<(), FsError> {
    let read_error = FsError::reading(snapshot);
    let may_have_keys = !matches!(count_keys(paths), Known::Absent | Known::Yes(0));
    if may_have_keys && !has_encrypted_values(snapshot).map_err(read_error)? {
        set_keys_aside(paths)?;
    }
    prevent_key_generation(paths)
}

fn has_encrypted_values(snapshot: &Path) -> std::io::Result<bool> {
    let mut file = File::open(snapshot)?;
    let mut window = Vec::new();
    while file.by_ref().take(1 << 20).read_to_end(&mut window)? > 0 {
        if memchr::memmem::find(&window, ENCRYPTED).is_some() {
            return Ok(true);
        }
        // Keep the end, because the prefix may span two chunks.
        window.drain(..window.len().saturating_sub(ENCRYPTED.len()));
    }
    Ok(false)
}

fn write_backdated(path: &Path, text: &str) -> Result<(), FsError> {
    fs::create_directory(path.parent().unwrap_or(path), 0o700)?;
    fs::write_atomic(path, text.as_bytes(), 0o600)?;
    backdate(path)
}

/// Dates a file to 1970, because k3s refuses to start with a file that differs from the datastore's and is newer.
pub(crate) fn backdate(path: &Path) -> Result<(), FsError> {
    let set = |file: File| match file.metadata()?.modified()? {
        time if time == UNIX_EPOCH => Ok(()),
        _ => file.set_modified(UNIX_EPOCH).and_then(|()| file.sync_all()),
    };
    let failed = FsError::changing(path, "set the time of");
    File::open(path).and_then(set).map_err(failed)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::config::own::tests::{host, write};

    pub(crate) const FILE: &str = "var/lib/rancher/k3s/server/cred/encryption-config.json";
    pub(crate) const ONE_KEY: &str = r#"{"resources":[{"providers":[{"aescbc":{"keys":[{"name":"aescbckey","secret":"c2VjcmV0"}]}},{"identity":{}}]}]}"#;

    #[test]
    fn a_server_without_keys_gets_a_file_that_any_datastore_replaces() {
        let (_root, paths) = host("");
        prevent_key_generation(&paths).unwrap();
        assert_eq!(count_keys(&paths), Known::Yes(0));
        assert_eq!(std::fs::metadata(path(&paths)).unwrap().modified().unwrap(), UNIX_EPOCH);
    }

    #[test]
    fn keys_are_never_overwritten() {
        let (_root, paths) = host("");
        for text in [ONE_KEY, "{\"half"] {
            write(&paths, FILE, text);
            prevent_key_generation(&paths).unwrap();
            assert_eq!(fs::read_text(&path(&paths)).unwrap().as_deref(), Some(text));
        }
    }

    #[test]
    fn a_restore_keeps_the_keys_only_for_a_snapshot_that_needs_them() {
        let (_root, paths) = host("");
        write(&paths, FILE, ONE_KEY);
        let across_two_reads = format!("{}k8s:enc:aescbc", " ".repeat((1 << 20) - 3));
        for (snapshot, keys) in [(&*across_two_reads, 1), ("k8s\0plain", 0)] {
            write(&paths, "snapshot", snapshot);
            prepare_for_restore(&paths, &paths.root.join("snapshot")).unwrap();
            assert_eq!(count_keys(&paths), Known::Yes(keys));
        }
        fs::write_atomic(&path(&paths), b"{", 0o600).unwrap();
        prepare_for_restore(&paths, &paths.root.join("snapshot")).unwrap();
        assert_eq!(count_keys(&paths), Known::Yes(0), "a damaged file is set aside, too");
        let cred = path(&paths).with_file_name("");
        let names = fs::known_names(&cred).yes().unwrap().clone();
        assert!(names.iter().any(|name| fs::read_text(&cred.join(name)).unwrap().unwrap() == ONE_KEY));
    }

    #[test]
    fn keys_for_reading_come_after_no_encryption() {
        let text = KeyFile::parse(ONE_KEY.as_bytes()).unwrap().into_decrypt_only();
        assert!(text.contains(r#"[{"identity":{}},{"aescbc":{"keys":[{"#), "{text}");
    }
}
