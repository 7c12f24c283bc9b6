//! Planned changes of a running cluster: releases, settings, keys, passwords and reboots. Each waits for the
//! same turn (`restart.rs`), and is checked before the next one begins (`trial.rs`).

pub(super) mod due;
pub mod etcd_space;
pub(super) mod expired;
pub mod helm_jobs;
pub mod last_good;
pub mod muster_trial;
pub mod passwords;
pub(super) mod reboot;
mod restart;
pub mod revision;
pub(super) mod secrets;
mod self_upgrade;
pub(super) mod settings;
mod trial;
mod trial_limits;
pub(super) mod upgrade;

pub use reboot::{RebootHeld, RebootOrder, asks_for_reboot, daily_limit, too_few_servers};
pub use restart::{RENEW_BEFORE, is_due, wants_turn};
pub(super) use restart::{RENEW_NOW, in_turn, operations_of_restart, waits_for_turn};
pub use secrets::{KeysRequest, KeysSeen, first_key_request, keys_are_rotated, keys_claim};
pub(super) use secrets::{keys_are_behind, keys_differ, rewrites_secrets, with_other_keys};
pub use self_upgrade::{Installed, after_fetching};
pub(super) use self_upgrade::{fetches_muster, upgrade_newcomer};
pub use settings::{SettingsSeen, SettingsTrial, SettingsVerdict, Untried};
pub(super) use settings::{restores_settings, settings_are_back, tries_settings};
pub use trial::{Check, Trial, Wellness, agents_wait_claim, unwell_claim};
pub use upgrade::etcd_claim;
pub(super) use upgrade::{gives_up_release, goes_back, is_back, is_on_trial, is_tried, learns};
