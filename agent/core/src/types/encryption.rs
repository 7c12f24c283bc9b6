//! The stages of a rotation of the key with which k3s encrypts Secrets. The keys themselves do not appear here.

use serde::{Deserialize, Serialize};

/// `<stage>-<hash of the file with the keys>`. k3s keeps it in `cred/encryption-state.json` and on each
/// server's Node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyState(pub String);

/// A step of `k3s secrets-encrypt`. Every server must restart after each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyStep {
    /// Adds a new key, which servers use only for decrypting so far.
    Prepare,
    /// Servers write with the new key.
    Rotate,
    /// Rewrites every Secret, and deletes the old key.
    #[serde(rename = "reencrypt_active")]
    Reencrypt,
}

impl KeyState {
    fn is_at(&self, stage: &str) -> bool {
        self.0.split_once('-').is_some_and(|(current, _hash)| current == stage)
    }

    /// Whether the keys were never changed.
    pub fn is_start(&self) -> bool {
        self.is_at("start")
    }

    /// Whether a rotation has begun or finished. k3s has then saved the keys in the datastore.
    pub fn is_rotated(&self) -> bool {
        let is_known_stage = self.next_step().is_some() || self.is_rewriting();
        is_known_stage && !self.is_start()
    }

    /// Whether k3s is rewriting the Secrets, or has abandoned the rewrite.
    pub fn is_rewriting(&self) -> bool {
        self.is_at("reencrypt_active")
    }

    /// Whether a rotation has finished since the state was `from`.
    pub fn is_finished_since(&self, from: &Self) -> bool {
        self != from && self.is_at("reencrypt_finished")
    }

    /// The next step; `None` while k3s rewrites the Secrets, and in a stage that Muster does not know.
    pub fn next_step(&self) -> Option<KeyStep> {
        match self.0.split_once('-')?.0 {
            "start" | "reencrypt_finished" => Some(KeyStep::Prepare),
            "prepare" => Some(KeyStep::Rotate),
            "rotate" => Some(KeyStep::Reencrypt),
            _ => None,
        }
    }

    /// Whether the other state is exactly one step further. The steps form a cycle, because rotations repeat.
    pub fn is_behind(&self, other: &Self) -> bool {
        use KeyStep::{Prepare, Reencrypt, Rotate};
        let steps = self.next_step().zip(other.next_step());
        matches!(steps, Some((Prepare, Rotate) | (Rotate, Reencrypt) | (Reencrypt, Prepare)))
    }
}
