//! The steps of a rotation of the encryption key for Secrets.

use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::decide::requests::{Expires, ReadAt, Request};
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::ledger::Record;
use muster_core::types::{KeyState, KeyStep, Rule};
use serde::{Deserialize, Serialize};

/// The request that `muster secrets rotate` leaves for Muster. The server that has it drives the rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRequest {
    /// The state of the keys when the request was made.
    pub from: KeyState,
}

impl Request for KeysRequest {
    const FILE_NAME: &'static str = "secrets.json";
    const ADVICE: &'static str = "run the command again: muster secrets rotate";
}

impl Expires for KeysRequest {
    fn is_still_valid(&self, record: &Record, _: ReadAt) -> bool {
        record.is_member_server()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeysStep {
    /// Have k3s take its next step.
    Change(KeyStep),
    /// Save a request without an operator's command, so that this server drives the change to the cluster's first key.
    Drive(KeysRequest),
    /// Delete the request, because every server has the new key.
    Finish,
}

impl Step for KeysStep {
    fn declare(&self) -> Declaration {
        match self {
            Self::Drive(_) | Self::Finish => Declaration {
                admission: None,
                guard: Guard::Managed,
                log: None,
                failure: Rule::SecretsKeyChanging,
                retry: Retry::NextTick,
                writes: &[],
            },
            // k3s needs a quorum to save the keys. The guard need not compare the servers' keys, because k3s does.
            Self::Change(step) => {
                let entry = LogEntry::new(
                    "k3s server",
                    "change-keys",
                    format!("change the keys for Secrets: {step:?}"),
                )
                .with_event("SecretsKeyChanging", format!("the key for Secrets changes: {step:?}"));
                Declaration {
                    admission: Some(Operation::RotateKey),
                    guard: Guard::ServerWithQuorum,
                    log: Some(entry),
                    failure: Rule::SecretsKeyChanging,
                    // A step takes this long to show on the Nodes.
                    retry: Retry::AtMostEvery(Duration::from_secs(15)),
                    writes: &[],
                }
            }
        }
    }
}
