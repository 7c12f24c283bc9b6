//! Self-healing membership: the evidence on each server, which changes are safe, and which remedy to apply.
//!
//! ```text
//!  survey [edge]: Lease, Nodes, direct probes ─┐
//!  gossip, member list, discovery ─────────────┴─> verdict (per server, with an age)
//!                                                    └─> remedy (one) ─> quorum check
//! ```
//!
//! Once a cluster exists, coordination is Kubernetes' own: one server holds the Lease `kube-system/muster`
//! and alone removes, promotes and demotes, one change at a time. Everything here is a function from values
//! to values; the effects are in the program's `engine`.

pub mod admission;
mod choose;
mod due;
pub mod guard;
mod healer;
mod hold;
pub mod last_good;
pub mod muster_trial;
mod nodeless;
pub mod notice;
mod own;
pub mod passwords;
pub mod quorum;
mod quorum_lost;
mod reboot;
mod remedy;
mod restart;
pub mod revision;
mod secrets;
mod seen;
mod self_upgrade;
mod settings;
mod shape;
mod trial;
mod upgrade;
mod verdict;
mod volumes;

pub use choose::REMOVAL_TIMEOUT;
pub(super) use choose::heals;
pub(super) use healer::{is_spare, keeps_place, on_their_way};
pub use hold::{Hold, Off};
pub(super) use nodeless::{NODELESS_ALONE, registers};
#[cfg(test)]
pub(super) use own::tests;
pub(super) use own::{frees, is_one_server_too_many, marks, split, voters_changed, was_promoted};
pub(super) use quorum_lost::{quorum_lost, servers_lost};
pub use reboot::{RebootHeld, RebootOrder, asks_for_reboot, daily_limit, too_few_servers};
pub use remedy::Remedy;
pub use restart::{RENEW_BEFORE, is_due, wants_turn};
pub(super) use restart::{RENEW_NOW, in_turn, waits_for_turn};
pub use secrets::{KeysRequest, KeysSeen, first_key_request, keys_are_rotated, keys_claim};
pub(super) use secrets::{keys_are_behind, keys_differ, rewrites_secrets, with_other_keys};
pub use seen::{
    HealSeen, Held, Holder, LeaveRequest, NodeSeen, Order, OwnSeen, PastReboots, Reach, ReleaseSeen,
    Requests, RestartSeen, RestoreSeen, TokenChange, TokenSeen,
};
pub(super) use self_upgrade::fetches_muster;
pub use self_upgrade::{Installed, after_fetching};
pub use settings::{SettingsSeen, SettingsTrial, SettingsVerdict, Untried};
pub(super) use settings::{restores_settings, settings_are_back, tries_settings};
pub use shape::VACANCY_DELAY;
pub(super) use shape::is_spare_needed;
pub use trial::{Check, Trial, Wellness, agents_wait_claim, unwell_claim};
pub use upgrade::etcd_claim;
pub(super) use upgrade::{gives_up_release, goes_back, is_back, is_on_trial, is_tried, learns};
pub use verdict::{Evidence, Judged, OwnServer, SPLIT_DELAY, Seat, Verdict, judge, strangers};
pub use volumes::{ended, hold_volumes};
