//! The guard: the final check before every step, which confirms with fresh facts and the ledger that the step is
//! still allowed. `list_questions` says which facts the caller must fetch, and `confirm_step` judges them.
//!
//! Both match every step, so a new step does not compile until it has a guard.

use std::net::IpAddr;
use std::time::Duration;

use super::change::{RENEW_NOW, is_release_rollback_staged, is_settings_rollback_staged};
use super::database::{Blocker, find_start_blocker};
use super::facts::Learner;
use super::heal::guard::require_known;
use super::heal::quorum::{MemberChange, is_only_voter, servers_needed as count_needed_servers, voters};
use super::heal::{NODELESS_OUTAGE_DELAY, NodeSeen, Reach, guard as remedy};
use super::observed::Observed;
use super::plan::{Act, K3sWanted};
use crate::feature::Guard;
use crate::gossip::Role;
use crate::ledger::{Data, Record, RecoveryStep};
use crate::types::AdoptionStep::{self, Resuming, Reverting, Stopping, Switching, Trying, Watching};
use crate::types::{Datastore, Known, NodeId, Switch, Unread};

pub use crate::decide::heal::guard::{Question, Quorum, Refusal};

/// The facts just before a step. A fact that was not fetched is unknown, and makes the guard refuse.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardFacts {
    /// This machine's name.
    pub name: String,
    pub address: IpAddr,
    /// Whether it holds the Lease that lets one server, the healer, change the cluster's membership.
    pub is_healer: bool,
    /// Seconds until the first of k3s's certificates expires.
    pub certificate_secs_left: Known<i64>,
    /// How long this machine has had no Node.
    pub nodeless_for: Duration,
    /// Whether k3s is being rolled back to its earlier release or settings, and has no etcd vote to lose.
    pub is_rolling_back: bool,
    /// The answer to [`Question::Quorum`]: etcd's members, and which of them are alive.
    pub quorum: Known<Quorum>,
    /// The answer to [`Question::Reach`]: how a server answers a probe.
    pub reach: Known<Reach>,
    /// The answer to [`Question::Node`].
    pub node: Known<NodeSeen>,
    /// The answer to [`Question::ServerDown`]: whether this machine's k3s is stopped.
    pub server_down: Known<bool>,
    /// Whether the external database answered, and either lacks this machine's cluster or holds an earlier
    /// state of it.
    pub wrong_database: bool,
    pub learner: Option<Learner>,
    /// A file that must be readable before k3s restarts.
    pub unreadable: Option<Unread>,
}

impl GuardFacts {
    /// The facts before any question is answered.
    pub fn new(seen: &Observed) -> Self {
        let unasked = "it was not asked";
        Self {
            name: seen.node.name.clone(),
            address: seen.node.address,
            is_healer: false,
            certificate_secs_left: seen.restart.certificate_secs_left.clone(),
            nodeless_for: seen.age(seen.heal.since.nodeless),
            is_rolling_back: (is_release_rollback_staged(seen) || is_settings_rollback_staged(seen))
                && !seen.k3s.votes(),
            quorum: Known::unknown("the members of etcd", unasked),
            reach: Known::unknown("whether a server answers", unasked),
            node: Known::unknown("the Node", unasked),
            server_down: Known::unknown("whether k3s runs", unasked),
            wrong_database: matches!(
                find_start_blocker(seen),
                Some(Blocker::Wrong(_) | Blocker::Restored(_))
            ),
            learner: seen.k3s.learner,
            unreadable: seen.restart.settings.unreadable.clone(),
        }
    }
}

/// The facts to fetch again before a step.
pub fn list_questions(act: &Act) -> Vec<Question> {
    match act {
        Act::RemoveNode { name, .. } => vec![Question::Quorum, Question::Node(name.clone())],
        Act::Restart { role: Role::Server, .. }
        | Act::StopInTurn { role: Role::Server }
        | Act::StopForDrill { costs_quorum: false } => {
            vec![Question::Quorum]
        }
        Act::ResetEtcd { .. } | Act::Restore { .. } | Act::RaiseDatabase => vec![Question::ServerDown],
        Act::Feature(step) => match step.declare().guard {
            Guard::ServerWithQuorum | Guard::OnlyVoter | Guard::MayGoDown(Role::Server) => {
                vec![Question::Quorum]
            }
            Guard::ServerDown => vec![Question::ServerDown],
            Guard::None
            | Guard::Managed
            | Guard::Member
            | Guard::MemberOf(_)
            | Guard::Server
            | Guard::Healer
            | Guard::MayGoDown(_) => Vec::new(),
        },
        Act::Heal { remedy, .. } => remedy::list_remedy_questions(remedy),
        Act::PrepareHost
        | Act::FetchK3s
        | Act::Check { .. }
        | Act::AskMembers { .. }
        | Act::Configure { .. }
        | Act::Start { .. }
        | Act::Stop { .. }
        | Act::Retire { .. }
        | Act::Repair { .. }
        | Act::Restart { role: Role::Agent | Role::Undecided | Role::Unknown, .. }
        | Act::StopInTurn { role: Role::Agent | Role::Undecided | Role::Unknown }
        | Act::Adopt { .. }
        | Act::StopForDrill { costs_quorum: true }
        | Act::Mark
        | Act::RecordInstance { .. }
        | Act::PromoteLearner { .. }
        | Act::Seal { .. }
        | Act::HoldDatabase { .. }
        | Act::FreeDatabase
        | Act::Halt
        | Act::Enable { .. }
        | Act::Discard { .. } => Vec::new(),
    }
}

/// Checks whether a step may be done. `record` is the ledger as it is on disk now, regardless of the plan.
/// An unknown fact causes a refusal.
pub fn confirm_step(act: &Act, record: &Record, facts: &GuardFacts) -> Result<(), Refusal> {
    let data = &record.data;
    let needs_later_start =
        matches!(act, Act::Restart { .. } | Act::StopInTurn { .. } | Act::StopForDrill { .. });
    if needs_later_start && let Some(file) = &facts.unreadable {
        return Err(Refusal::Unknown(file.clone()));
    }
    if let Some(stage) = record.pending_adoption_step() {
        return check_during_adoption(act, stage, facts);
    }
    match act {
        // These steps belong to an adoption, and none is in progress.
        Act::Adopt { .. } | Act::StopInTurn { .. } => Err(ledger_refusal()),
        // These steps lose nothing.
        Act::PrepareHost | Act::FetchK3s | Act::Check { .. } | Act::AskMembers { .. } | Act::Seal { .. } => {
            Ok(())
        }
        Act::Feature(step) => check_feature_guard(&step.declare().guard, record, facts),
        // k3s's own gate checks the ledger at every start.
        Act::Enable { .. } => Ok(()),
        // This configuration has `cluster-init`, so k3s would create a new cluster with it.
        Act::Configure { wanted: K3sWanted::Provisional } => {
            check_ledger(matches!(data, Data::Provisional { .. }) && record.certificate.is_none())
        }
        Act::Configure { wanted: K3sWanted::InCluster { ca, .. } } => {
            check_ledger(record.certificate.as_ref().is_some_and(|certificate| certificate.ca_hash == *ca))
        }
        Act::Start { .. } => check_ledger(match data {
            Data::None | Data::Discarding { .. } => false,
            Data::Recovering { step, .. } => *step == RecoveryStep::Starting,
            Data::Provisional { .. } | Data::Joining { .. } | Data::Member { .. } => true,
        }),
        // This never stops a working server. It may stop an agent, whose pods keep running.
        Act::Stop { role } => check_ledger(match data {
            Data::Joining { .. } | Data::Recovering { .. } => true,
            Data::Member { role: own, .. } => own == role && *own == Role::Agent,
            Data::Provisional { .. } => record.has_unproposed_restore(),
            Data::None | Data::Discarding { .. } => false,
        }),
        // A repair is safe, because it moves no data of etcd, and reads each file again after k3s has stopped.
        Act::Repair { role, .. } => {
            check_ledger(record.role() == Some(*role) || matches!(data, Data::Discarding { .. }))
        }
        // Retire only a role that the ledger no longer assigns.
        Act::Retire { role } => {
            check_ledger(matches!(data, Data::Joining { role: wanted, .. } if wanted != role))
        }
        Act::Restart { role, .. } => {
            check_ledger(matches!(data, Data::Member { role: own, .. } if own == role))?;
            if *role == Role::Server { may_restart(facts) } else { Ok(()) }
        }
        Act::StopForDrill { costs_quorum } => {
            check_ledger(record.is_member_server())?;
            if *costs_quorum { Ok(()) } else { may_go_down(facts) }
        }
        // This writes the machine's ID on its Node, so this k3s must have registered that Node.
        Act::Mark => check_ledger(record.is_member_server()),
        Act::RecordInstance { .. } => check_ledger(record.is_member()),
        // etcd itself refuses a learner that lags, and a promotion that would leave no majority.
        Act::PromoteLearner { member } => {
            check_ledger(record.is_joining_server())?;
            let started = facts.learner.is_some_and(|own| own.member == *member && own.has_started_cleanly());
            if started { Ok(()) } else { Err(Refusal::no("k3s has not shown that it can run here")) }
        }
        Act::Heal { remedy, .. } => remedy::check_remedy(
            remedy,
            &facts.name,
            facts.is_healer,
            &facts.quorum,
            &facts.reach,
            &facts.node,
        ),
        Act::ResetEtcd { number, attempt } => {
            check_ledger(matches!(
                data,
                Data::Recovering { number: recorded, attempt: recorded_attempt, step: RecoveryStep::Resetting, .. }
                    if recorded == number && recorded_attempt == attempt
            ))?;
            require_server_down(facts)
        }
        // A restore deletes the remains of an earlier attempt, so no cluster may have been chosen yet.
        Act::Restore { backup, ballot, .. } => {
            let Data::Provisional { ballot: recorded_ballot, restores: Some(recorded_backup) } = data else {
                return Err(ledger_refusal());
            };
            let is_recorded_attempt = recorded_ballot.counter == *ballot && recorded_backup == backup;
            check_ledger(is_recorded_attempt && record.certificate.is_none())?;
            require_server_down(facts)
        }
        // Only one machine creates the cluster in a database. It takes that right before it configures k3s,
        // and releases it only without data.
        Act::HoldDatabase { .. } => check_ledger(record.is_new()),
        Act::FreeDatabase => check_ledger(record.proposal.is_none() && *data == Data::None),
        Act::Halt if facts.wrong_database => Ok(()),
        Act::Halt => Err(Refusal::no("the database is not known to be a wrong one")),
        Act::RaiseDatabase => require_server_down(facts),
        Act::Discard { .. } => check_ledger(matches!(data, Data::Discarding { .. })),
        // The new machine `by`, at `address`, needs the `name` of an old Node. `is_agent` says how it joins.
        Act::RemoveNode { name, address, by, seen_dead, is_agent } => {
            if !is_agent {
                check_not_requesters_node(name, *address, by, facts)?;
            }
            // If that machine was a server and rejoins as an agent, its Node only loses its password and is not
            // deleted, so the step need not wait for that Node's kubelet to fall silent.
            let is_demoted = *is_agent && facts.node.yes().is_some_and(|node| node.belongs_to(by));
            may_remove_node(name, *address, by, *seen_dead || is_demoted, facts)
        }
    }
}

/// While Muster adopts an existing k3s, each stage allows only its own steps.
fn check_during_adoption(act: &Act, stage: AdoptionStep, facts: &GuardFacts) -> Result<(), Refusal> {
    match (act, stage) {
        (Act::StopInTurn { role: Role::Server }, Switching(Switch::Service)) => may_restart(facts),
        (Act::StopInTurn { .. }, Switching(Switch::Service))
        | (Act::Stop { .. }, Switching(Switch::Datastore) | Stopping(_))
        | (Act::Start { .. }, Trying(_) | Resuming)
        | (Act::Adopt { .. }, Watching | Switching(_) | Reverting(_)) => Ok(()),
        (Act::Feature(step), _) => check_ledger(step.declare().guard == Guard::None),
        _ => Err(ledger_refusal()),
    }
}

/// Refuses the step unless the ledger allows it.
fn check_ledger(allows: bool) -> Result<(), Refusal> {
    if allows { Ok(()) } else { Err(ledger_refusal()) }
}

fn ledger_refusal() -> Refusal {
    Refusal::no("this machine's ledger does not say so")
}

fn check_feature_guard(guard: &Guard, record: &Record, facts: &GuardFacts) -> Result<(), Refusal> {
    match guard {
        Guard::None | Guard::Managed => Ok(()),
        Guard::Member => check_ledger(record.is_member()),
        Guard::MemberOf(branch) => {
            check_ledger(record.is_member() && record.branch().as_ref() == Some(branch))
        }
        Guard::Server => check_ledger(record.is_member_server()),
        Guard::ServerWithQuorum => {
            check_ledger(record.is_member_server())?;
            require_known(&facts.quorum, "the members of etcd").map(drop)
        }
        Guard::OnlyVoter => {
            let quorum = require_known(&facts.quorum, "the members of etcd")?;
            let is_last = is_only_voter(&quorum.members, &facts.name);
            if is_last { Ok(()) } else { Err(Refusal::no("another server is a voting etcd member now")) }
        }
        Guard::Healer if facts.is_healer => Ok(()),
        Guard::Healer => Err(Refusal::no("another server holds the Lease, or nobody does")),
        Guard::ServerDown => require_server_down(facts),
        Guard::MayGoDown(role) => {
            if let Some(file) = &facts.unreadable {
                return Err(Refusal::Unknown(file.clone()));
            }
            check_ledger(record.is_member() && record.role() == Some(*role))?;
            if *role == Role::Server { may_go_down(facts) } else { Ok(()) }
        }
    }
}

fn require_server_down(facts: &GuardFacts) -> Result<(), Refusal> {
    match require_known(&facts.server_down, "whether k3s runs")? {
        true => Ok(()),
        false => Err(Refusal::no("k3s still runs on this machine")),
    }
}

/// Checks that the other voters keep the quorum while this server restarts. It restarts anyway if it is alone, if
/// its certificates are about to expire, in a rollback, or after a long time without a Node.
fn may_restart(facts: &GuardFacts) -> Result<(), Refusal> {
    let expires_soon = facts.certificate_secs_left.yes().is_some_and(|left| *left <= RENEW_NOW);
    if expires_soon || facts.is_rolling_back || facts.nodeless_for >= NODELESS_OUTAGE_DELAY {
        return Ok(());
    }
    let quorum = require_known(&facts.quorum, "the members of etcd")?;
    let voter_count = voters(&quorum.members).count();
    // A restart must at least pass the check for removing this server.
    if voter_count > 1 {
        quorum.allows(&MemberChange::RemoveLiving(&facts.name))?;
    }
    // But a restarting server still counts as a voter, so the others must be a majority of all. With one or two
    // voters that is impossible, so it is not required.
    if voter_count <= 2 {
        return Ok(());
    }
    let other_live_voters = voters(&quorum.members)
        .filter(|voter| voter.node != facts.name && quorum.alive.contains(&voter.node));
    require_majority(quorum, other_live_voters.count(), voter_count)
}

/// The stricter check for a drill or a reboot, which can wait: every other voter must be live, and they must be a
/// majority of all.
fn may_go_down(facts: &GuardFacts) -> Result<(), Refusal> {
    let quorum = require_known(&facts.quorum, "the members of etcd")?;
    let others = || quorum.members.iter().filter(|member| member.node != facts.name);
    if let Some(away) = others().find(|member| member.learner || !quorum.alive.contains(&member.node)) {
        return Err(Refusal::no(format!("{} is not a healthy etcd member now", away.node)));
    }
    require_majority(quorum, others().count(), quorum.members.len())
}

fn require_majority(quorum: &Quorum, left: usize, voters: usize) -> Result<(), Refusal> {
    if left >= count_needed_servers(&quorum.members, voters) {
        return Ok(());
    }
    Err(Refusal::no(format!("{left} of {voters} servers would be left, which is not a majority")))
}

/// With an external database, a new server may be the only one, so it deletes the old Node of its name
/// itself. That removes no voter, and the old kubelet must be silent.
fn may_remove_old_node_of_own_name(facts: &GuardFacts) -> Result<(), Refusal> {
    match &facts.node {
        Known::Yes(node) if node.deleting => Err(Refusal::no("its old Node is being deleted already")),
        Known::Yes(node) if !node.is_kubelet_silent() => {
            Err(Refusal::no(format!("the kubelet of node {} answers", facts.name)))
        }
        Known::Yes(_) | Known::Absent => Ok(()),
        Known::Unknown(unread) => Err(Refusal::Unknown(unread.clone())),
    }
}

/// Refuses to delete the Node of the very machine that asks for the name: a server that rejoins, or a promoted agent.
/// Only its old etcd member blocks that join. The plan may not have known whose Node it is, because Muster lists a
/// Node without k3s's server label only while an etcd member has its name.
fn check_not_requesters_node(
    name: &str,
    address: IpAddr,
    by: &NodeId,
    facts: &GuardFacts,
) -> Result<(), Refusal> {
    let has_etcd = facts.quorum.yes().is_some_and(|quorum| Datastore::of(&quorum.members) == Datastore::Etcd);
    let is_own = |node: &NodeSeen| node.belongs_to(by) || node.is_agent_node_at(address);

    if has_etcd && facts.node.yes().is_some_and(is_own) {
        return Err(Refusal::no(format!("the Node {name} stays, because its own machine asks for the name")));
    }
    Ok(())
}

/// Checks the deletion of a Node whose name a new machine needs. The Node must not be this machine's, and must be
/// an agent's or have the new machine's address. A missing Node passes, because its password may remain: k3s
/// stores the password before it registers the Node, and keeps it for ten minutes if no Node appears.
fn may_remove_node(
    name: &str,
    address: IpAddr,
    by: &NodeId,
    seen_dead: bool,
    facts: &GuardFacts,
) -> Result<(), Refusal> {
    let datastore = facts.quorum.yes().map(|quorum| Datastore::of(&quorum.members));
    if name == facts.name && datastore == Some(Datastore::Database) {
        return may_remove_old_node_of_own_name(facts);
    }
    if name == facts.name || address == facts.address {
        return Err(Refusal::no("it is this machine's own Node"));
    }
    let quorum = require_known(&facts.quorum, "the members of etcd")?;
    quorum.allows(&MemberChange::RemoveDead(name))?;
    let node = match &facts.node {
        Known::Yes(node) => node,
        Known::Absent => return Ok(()),
        Known::Unknown(unread) => return Err(Refusal::Unknown(unread.clone())),
    };
    if node.deleting {
        return Err(Refusal::no(format!("the Node {name} is being deleted already")));
    }
    // Require a silent kubelet, because "not Ready" is not enough: the new machine may have registered this Node
    // already, while its outdated claim still asks for the name.
    let is_kubelet_silent = node.is_kubelet_silent();
    let has_same_address = node.addresses.contains(&address);
    if has_same_address && (is_kubelet_silent || seen_dead) {
        return Ok(());
    }
    if !is_kubelet_silent {
        return Err(Refusal::no(format!("the kubelet of node {name} answers")));
    }
    // The Node has another address, so its machine may only be cut off. Deleting a server's Node would remove its etcd
    // member. An agent has no member, nor has a server that etcd no longer lists, so its Node can be registered again.
    let holds_member = node.server && quorum.members.iter().any(|member| member.node == name);
    if holds_member {
        return Err(Refusal::no(format!("the Node {name} belongs to a server at another address")));
    }
    if node.is_safe_to_delete() || node.belongs_to(by) {
        return Ok(());
    }
    Err(Refusal::no(format!(
        "the Node {name} has volumes, and its machine at another address may only be cut off. Only if that \
             one is destroyed: kubectl delete node {name}"
    )))
}

#[cfg(test)]
mod tests;
