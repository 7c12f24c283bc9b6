//! Keeps the set of servers healthy: judges each server by the evidence, and chooses a safe change of membership.
//!
//! ```text
//!  survey (I/O): Lease, Nodes, direct probes ──┐
//!  gossip, member list, discovery ─────────────┴─> verdict (per server, with an age)
//!                                                    └─> remedy (one) ─> quorum check
//! ```
//!
//! Once a cluster exists, coordination is Kubernetes' own: one server holds the Lease `kube-system/muster`
//! and alone removes, promotes and demotes, one change at a time. That server is the healer, and such a change
//! is a remedy. This module only decides. The binary's `engine` performs the remedy.

mod census;
mod choose;
mod evidence;
mod gone;
pub mod guard;
pub(super) mod healer;
mod held_drain;
mod hold;
mod nodeless;
pub mod notice;
pub(super) mod own;
mod proof;
pub mod quorum;
mod quorum_lost;
mod remedy;
mod seen;
mod shape;
mod split;
mod succession;
mod verdict;
mod volumes;

pub use census::Census;
pub(super) use choose::plan_healing;
pub(super) use gone::record_instance;
pub use gone::{instances_to_look_up, is_missed};
pub use healer::REMOVAL_TIMEOUT;
pub(super) use healer::{keeps_place, list_joining_servers};
pub use held_drain::HeldDrain;
pub use hold::{DrillRequest, DrillTarget};
pub(super) use nodeless::{NODELESS_OUTAGE_DELAY, restart_if_node_deleted};
#[cfg(test)]
pub(super) use own::tests;
pub(super) use own::{
    clean_up_gone_machines, is_one_server_too_many, mark_own_node, voters_changed, was_promoted,
};
pub use proof::GoneProof;
pub use quorum::VACANCY_DELAY;
pub(super) use quorum_lost::{quorum_lost, servers_lost};
pub use remedy::{Advice, Loss, Remedy};
pub use seen::{
    HealSeen, Held, Holder, LeaveRequest, NodeSeen, Order, OwnSeen, Reach, ReleaseSeen, Requests,
    RestartSeen, RestoreSeen,
};
pub(super) use shape::is_spare_needed;
pub(super) use split::split;
pub use verdict::{Evidence, JudgedServer, Membership, OwnServer, SPLIT_DELAY, Verdict, judge, strangers};
pub use volumes::{list_servers_holding_volumes, list_terminated_names};
