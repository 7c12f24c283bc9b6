//! k3s's bootstrap data: the CAs, keys and passwords that its servers share, as an entry in etcd.
//!
//! The key is `/bootstrap/` followed by a hash of the server password (its id). The value is
//! `SALT:BASE64(nonce, AES-256-GCM(JSON))`, under PBKDF2-HMAC-SHA1 of that password with 4,096 rounds
//! (`pkg/cluster/encrypt.go` of k3s).

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_core::types::Secret;
use muster_sys::edge::clock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::config::spec::Passwords;
use crate::passwords::PasswordHistory;

pub const PREFIX: &str = "/bootstrap/";
const ROUNDS: NonZeroU32 = NonZeroU32::new(4_096).unwrap();

/// Entries by the id of their password.
pub type Entries = BTreeMap<String, Vec<u8>>;

/// Builds the entry for the `wanted` passwords, by re-encrypting the newest entry that a password in `history` can
/// decrypt. The `passwd` file inside the entry gets the wanted passwords, too.
pub fn build_entry_for(
    wanted: &Passwords,
    entries: &Entries,
    history: &PasswordHistory,
) -> anyhow::Result<Vec<u8>> {
    let (old, sealed) = history
        .all()
        .find_map(|passwords| Some((passwords, entries.get(&passwords.id())?)))
        .context("k3s's keys are stored under a password that this token does not have")?;
    let damaged = "k3s's keys cannot be decrypted with the password that they are stored under";
    let mut files: Value =
        decrypt(&old.server, sealed).and_then(|text| serde_json::from_slice(&text).ok()).context(damaged)?;
    let passwd = files
        .get_mut("PasswdFile")
        .filter(|file| file.is_object())
        .context("k3s's keys have no password file")?;
    let (server, agent) = (wanted.server.expose(), wanted.agent.expose());
    let content =
        format!("{},node,node,k3s:agent\n{},server,server,k3s:server\n", csv_field(agent), csv_field(server));
    passwd["Content"] = json!(STANDARD.encode(content));
    // k3s refuses to start if its file on disk is newer than the entry, so date it a day ahead to cover clock skew.
    passwd["Timestamp"] = json!(format!("{}Z", clock::utc(clock::wall_seconds() + 86_400)));
    seal(&wanted.server, files.to_string().into_bytes())
}

fn csv_field(field: &str) -> String {
    if field.contains([',', '"']) { format!("\"{}\"", field.replace('"', "\"\"")) } else { field.to_owned() }
}

fn cipher(password: &Secret, salt: &[u8]) -> Option<LessSafeKey> {
    let mut key = Zeroizing::new([0_u8; 32]);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA1, ROUNDS, salt, password.expose().as_bytes(), &mut *key);
    UnboundKey::new(&AES_256_GCM, &*key).ok().map(LessSafeKey::new)
}

fn decrypt(password: &Secret, value: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (salt, rest) = std::str::from_utf8(value).ok()?.split_once(':')?;
    let mut bytes = Zeroizing::new(STANDARD.decode(rest).ok()?);
    let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let text = cipher(password, salt.as_bytes())?.open_in_place(nonce, Aad::empty(), sealed).ok()?.to_vec();
    Some(Zeroizing::new(text))
}

/// Encrypts `text` into an entry's value.
pub fn seal(password: &Secret, mut text: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let salt = hex::encode(clock::random::<8>()?);
    let nonce = clock::random::<NONCE_LEN>()?;
    cipher(password, salt.as_bytes())
        .and_then(|key| {
            key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text).ok()
        })
        .context("k3s's keys cannot be encrypted")?;
    Ok(format!("{salt}:{}", STANDARD.encode([&nonce[..], &text].concat())).into_bytes())
}

/// Converts a backup's entries for a restore. The result has an entry for each set of `wanted` passwords and no
/// others, so that no password from before a token rotation comes back with the backup.
pub fn for_restore(
    entries: Entries,
    wanted: &[&Passwords],
    history: &PasswordHistory,
) -> anyhow::Result<Entries> {
    if !history.was_rotated() || entries.is_empty() {
        return Ok(entries);
    }
    let entry = |passwords: &&Passwords| -> anyhow::Result<(String, Vec<u8>)> {
        let value = match entries.get(&passwords.id()) {
            Some(value) => value.clone(),
            None => build_entry_for(passwords, &entries, history)?,
        };
        Ok((passwords.id(), value))
    };
    wanted.iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use muster_core::identity::{GroupToken, successor};

    use super::*;

    /// A token with new passwords, and the entries from before it.
    fn after_a_leak() -> (PasswordHistory, Entries) {
        let mut settings = settings(&[]);
        let old = Passwords::of(&settings);
        let files = json!({ "ServerCAKey": { "Content": "a2V5" }, "PasswdFile": { "Content": "", "Timestamp": "2020-01-01T00:00:00Z" } });
        let entries = [(old.id(), seal(&old.server, files.to_string().into_bytes()).unwrap())].into();
        let token = successor::next_with_passwords(settings.token.cluster().unwrap(), [7; 32]).unwrap();
        settings.token = GroupToken::Cluster(token);
        (PasswordHistory::of(&settings), entries)
    }

    #[test]
    fn the_new_entry_has_the_same_keys_and_only_the_new_passwords() {
        let (history, entries) = after_a_leak();
        let new = history.newest();
        let value = build_entry_for(new, &entries, &history).unwrap();
        assert!(history.all().skip(1).all(|old| decrypt(&old.server, &value).is_none()));
        let files: Value = serde_json::from_slice(&decrypt(&new.server, &value).unwrap()).unwrap();
        assert_eq!(files["ServerCAKey"]["Content"], "a2V5");
        let passwd = STANDARD.decode(files["PasswdFile"]["Content"].as_str().unwrap()).unwrap();
        let wanted = format!(
            "{},node,node,k3s:agent\n{},server,server,k3s:server\n",
            new.agent.expose(),
            new.server.expose()
        );
        assert_eq!(passwd, wanted.into_bytes());
    }

    #[test]
    fn an_older_backup_does_not_bring_the_old_password_back() {
        let (history, entries) = after_a_leak();
        let restored = for_restore(entries, &[history.newest()], &history).unwrap();
        assert_eq!(restored.into_keys().collect::<Vec<_>>(), [history.newest().id()]);
    }

    #[test]
    fn keys_under_an_unknown_password_are_refused() {
        let (history, _) = after_a_leak();
        let foreign = [("0123456789ab".to_owned(), b"salt:AAAA".to_vec())].into();
        assert!(for_restore(foreign, &[history.newest()], &history).is_err());
    }
}
