//! Facts for planned restarts: the release and the settings that k3s runs with, and how well it works with them.

use crate::feature::PodResult;
use crate::gossip::Unhealthy;
use crate::types::{Instant, Known, PlannedOperation, Unread};

/// The release of k3s on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReleaseSeen {
    /// The running release, if known.
    pub running: Option<String>,
    /// The release that is staged for the next start.
    pub staged: Option<String>,
    /// Whether k3s's binary has been replaced since k3s started.
    pub is_binary_replaced: bool,
}

/// The facts that can make a planned restart due on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestartSeen {
    /// Seconds until the first of k3s's certificates expires.
    pub certificate_secs_left: Known<i64>,
    /// When this Muster process last restarted k3s.
    pub restarted_at: Option<Instant>,
    /// Whether k3s may have started with another of a rotated token's passwords than the one that is selected now.
    pub is_password_untried: bool,
    /// Whether this server leads etcd.
    pub is_etcd_leader: bool,
    pub release: ReleaseSeen,
    /// The settings that have changed since k3s started.
    pub changed_settings: Vec<String>,
    /// The reasons why k3s would not start again.
    pub hazards: Vec<crate::k3s::StartHazard>,
    /// When k3s's binary or files last changed; none if that was long ago.
    pub files_changed_at: Option<Instant>,
    /// How many servers the cluster should have.
    pub wanted_servers: usize,
    pub health: MachineHealth,
    pub settings: SettingsSeen,
    /// The planned operations, such as an upgrade, that make no progress and so no longer block the others.
    pub stalled: Vec<PlannedOperation>,
}

/// The state of k3s's settings: on trial, rolled back, or unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SettingsSeen {
    /// Since when changed settings have been on trial.
    pub trial_started_at: Option<Instant>,
    /// Why the operator's settings failed. It stays set while k3s is given the earlier settings instead.
    pub failure_cause: Option<String>,
    /// Whether k3s still runs with the settings that failed.
    pub runs_failed_settings: bool,
    /// A file that cannot be read. k3s is not restarted until it can be.
    pub unreadable: Option<Unread>,
    /// Whether the record of the settings that k3s was started with is lost or damaged.
    pub is_start_record_lost: bool,
}

/// The verdict on this machine. The default is healthy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineHealth {
    pub unhealthy: Option<Unhealthy>,
    /// Whether the current trial follows a restart in this machine's turn, and not a crash or a start by hand.
    pub is_trial_after_turn: bool,
    /// A workload that stopped recently, outside a trial.
    pub stopped_workload: Option<String>,
    /// The workloads that have not run for a long time, whether or not they ever did. They delay no restart.
    pub broken_workloads: Vec<String>,
    /// The result of the test that a pod can run here.
    pub pods: PodResult,
    /// A Helm job that an upgrade still waits for.
    pub helm_job: Option<Unhealthy>,
}

impl MachineHealth {
    /// Whether a pod has run here since k3s started, or the test does not apply.
    pub fn runs_pods(&self) -> bool {
        matches!(self.pods, PodResult::Passed | PodResult::Skipped)
    }

    /// Why other machines and commands wait for this one.
    pub fn find_obstacle(&self) -> Option<&Unhealthy> {
        self.unhealthy.as_ref().or(self.helm_job.as_ref())
    }
}
