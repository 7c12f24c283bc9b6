//! The keys with which k3s encrypts Secrets, as k3s names them in public.

use serde::{Deserialize, Serialize};

/// `<stage>-<hash of the file with the keys>`. k3s keeps it in `cred/encryption-state.json` and on each
/// server's Node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyState(pub String);

/// A step of `k3s secrets-encrypt`. Every server must restart after each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyStep {
    /// Adds a key that servers can read with.
    Prepare,
    /// Servers write with the new key.
    Rotate,
    /// Rewrites every Secret, and deletes the old key.
    #[serde(rename = "reencrypt_active")]
    Reencrypt,
}

impl KeyState {
    fn is_at(&self, stage: &str) -> bool {
        self.0.split_once('-').is_some_and(|(own, _)| own == stage)
    }

    /// Whether the keys were never changed.
    pub fn is_start(&self) -> bool {
        self.is_at("start")
    }

    /// Whether a change of the keys has begun or ended. k3s has saved such keys in the datastore.
    pub fn is_rotated(&self) -> bool {
        !self.is_start() && (self.next_step().is_some() || self.is_rewriting())
    }

    /// Whether k3s is rewriting the Secrets, or has abandoned the rewrite.
    pub fn is_rewriting(&self) -> bool {
        self.is_at("reencrypt_active")
    }

    /// Whether a change has ended since the other state.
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

    /// Whether the other state is one step further.
    pub fn is_behind(&self, other: &Self) -> bool {
        use KeyStep::{Prepare, Reencrypt, Rotate};
        let steps = self.next_step().zip(other.next_step());
        matches!(steps, Some((Prepare, Rotate) | (Rotate, Reencrypt) | (Reencrypt, Prepare)))
    }
}
