//! The queue of planned operations, such as upgrades and reboots. Only one runs at a time, and is said to hold the
//! lock. Each operation reports its own entry, and the status shows the sorted list.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Rule, Why, counted};

/// The operations that run one at a time.
///
/// If several have begun, as after a race, the one listed first continues. Passwords come first because their
/// rotation may be the response to a leak. The key for Secrets comes last because its rotation counts as begun as
/// soon as it is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlannedOperation {
    RotatePasswords,
    Reboot,
    Revision,
    UpgradeK3s,
    UpgradeMuster,
    RotateKey,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QueueState {
    // Why a critical step must not need the lock: after a race, two operations can be critical, and only the first has
    // the lock. The first waits for the second's step to end, so a second that waited for the lock would deadlock.
    /// Running a step that no other operation may overlap. Such a step must be able to finish without the lock.
    Critical,
    Running,
    Waiting,
    /// It has failed or stalled, and has given up the lock.
    Blocked,
}

/// A planned operation that is running or waiting.
///
/// The queue is sorted by the derived `Ord`, so the order of the fields matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueueEntry {
    pub state: QueueState,
    pub operation: PlannedOperation,
    /// 0 if the operation does not count machines.
    pub machines_left: usize,
}

impl QueueEntry {
    pub fn holds_lock(&self) -> bool {
        matches!(self.state, QueueState::Critical | QueueState::Running)
    }
}

impl PlannedOperation {
    fn describe(self) -> &'static str {
        match self {
            Self::RotatePasswords => "rotation of k3s's passwords",
            Self::Reboot => "reboot",
            Self::Revision => "settings change",
            Self::UpgradeK3s => "k3s upgrade",
            Self::UpgradeMuster => "Muster upgrade",
            Self::RotateKey => "rotation of the key for Secrets",
        }
    }

    /// The reason that other operations give while this one holds the lock.
    pub fn explain_wait(self) -> Why {
        let rule = match self {
            Self::RotatePasswords => Rule::K3sPasswordsChanging,
            Self::Reboot => Rule::Rebooting,
            Self::Revision => Rule::SettingsChanging,
            Self::UpgradeK3s => Rule::K3sUpgrade,
            Self::UpgradeMuster => Rule::MusterUpgrade,
            Self::RotateKey => Rule::SecretsKeyChanging,
        };
        let name = self.describe();
        let next = format!("waits for the {name}, because one planned operation runs at a time");
        Why::new(rule, format!("a {name} is under way"), next)
    }
}

impl fmt::Display for QueueEntry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            QueueState::Critical | QueueState::Running => "running",
            QueueState::Waiting => "waiting",
            QueueState::Blocked => "blocked",
        };
        let name = self.operation.describe();
        match self.machines_left {
            0 => write!(out, "{name} ({state})"),
            left => write!(out, "{name} ({state}, {} left)", counted(left, "machine")),
        }
    }
}
