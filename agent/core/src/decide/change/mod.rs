//! Planned restarts of a running k3s. Each waits for the same turn (`restart.rs`), is checked before the next one
//! begins (`trial.rs`), and is taken back if it fails (`rollback.rs`, `settings.rs`).

pub(crate) mod due;
pub(super) mod expired;
pub(super) mod facts;
pub mod helm_jobs;
pub mod last_good;
mod restart;
pub(super) mod rollback;
pub mod settings;
mod trial;
pub mod trial_limits;
pub mod turn_waits;

pub use facts::{ReleaseSeen, RestartSeen};
pub use restart::{RENEW_BEFORE, is_due, wants_turn};
pub(super) use restart::{RENEW_NOW, find_turn_hold, operations_of_restart, plan_due_restart};
pub(super) use rollback::{
    has_unproven_release, is_on_trial, is_release_rollback_staged, judge_release_trial, plan_release_rollback,
};
pub use settings::{SettingsSeen, SettingsTrial, SettingsVerdict, UntestedSettings};
pub(super) use settings::{is_settings_rollback_staged, plan_settings_rollback, report_settings_trial};
pub(super) use trial::list_unhealthy;
pub use trial::{Check, MachineHealth, Trial, agents_wait_claim, unhealthy_claim};
