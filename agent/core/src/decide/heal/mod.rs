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
//! is a remedy. This module only decides. The daemon's `engine` performs the remedy.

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
pub use gone::{counts_as_gone_without_node, instances_to_look_up};
pub use healer::REMOVAL_TIMEOUT;
pub(super) use healer::{list_joining_servers, still_counts_as_joining};
pub use held_drain::HeldDrain;
pub use hold::{DrillRequest, DrillTarget};
pub(super) use nodeless::{NODELESS_OUTAGE_DELAY, restart_if_node_deleted};
#[cfg(test)]
pub(super) use own::tests;
pub(super) use own::{
    clean_up_gone_machines, find_changed_voters, give_up_if_servers_full, mark_own_node, obey_promotion,
};
pub use proof::GoneProof;
pub use quorum::VACANCY_DELAY;
pub(super) use quorum_lost::{quorum_lost, report_lost_servers};
pub use remedy::{Advice, Loss, Remedy};
pub use seen::{HealSeen, LeaseHolder, LeaveRequest, NodeSeen, Order, OwnSeen, Reach, Requests, VolumeState};
pub(super) use shape::is_spare_needed;
pub(super) use split::split;
pub use verdict::{
    Evidence, JudgedServer, Membership, OwnServer, SPLIT_DELAY, Verdict, judge, list_unlisted_voters,
};
pub use volumes::{list_servers_holding_volumes, list_terminated_names};
