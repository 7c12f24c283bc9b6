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

pub use restart::{RENEW_BEFORE, is_due, wants_turn};
pub(super) use restart::{RENEW_NOW, in_turn, operations_of_restart, waits_for_turn};
pub(super) use rollback::{gives_up_release, goes_back, is_back, is_on_trial, is_tried};
pub use settings::{SettingsSeen, SettingsTrial, SettingsVerdict, UntestedSettings};
pub(super) use settings::{restores_settings, settings_are_back, tries_settings};
pub(super) use trial::list_unhealthy;
pub use trial::{Check, MachineHealth, Trial, agents_wait_claim, unhealthy_claim};
