//! Turns verdicts into action: one remedy at a time, each with its reason, or the reason why nothing is done.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use super::input::{Advice, Input};
use super::quorum::{self, MemberChange};
use super::shape::{surplus, vacancy};
use super::verdict::{Judged, Verdict};
use super::{NodeSeen, Order, reboot, volumes};
use crate::core::{Datastore, Rule, Why};
use crate::gossip::Ask;

/// How long a fact that needs no grace must have lasted: claims and lists are seconds apart.
pub const SETTLED: Duration = Duration::from_secs(8);
/// How long a server must have voted elsewhere before it is called a split and not an old list.
pub const SPLIT: Duration = Duration::from_secs(30);
/// How long there must have been too few servers before an agent is promoted: a list and a claim may be a moment apart.
pub const VACANT: Duration = Duration::from_secs(2);
/// How long the deletion of a dead server's Node may take: k3s removes the member first, within seconds, and
/// retries forever if the Node lacks the metadata for that.
pub const REMOVING: Duration = Duration::from_secs(60);
/// How long the number of servers must have been too high before a living one is demoted.
pub const SURPLUS: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "remedy")]
pub enum Remedy {
    /// Delete the Node of a server that does not serve; k3s then removes its member and its password.
    Remove {
        name: String,
        /// The Node that was judged, and no other of its name.
        uid: String,
        address: Option<IpAddr>,
        /// What the verdict rests on.
        evidence: Vec<String>,
    },
    /// Remove the member of a server whose Node is missing, is stuck in its deletion, or must stay for its volumes.
    RemoveMember {
        /// The node's name.
        name: String,
        /// The address of its peer URL.
        address: IpAddr,
        /// What the verdict rests on.
        evidence: Vec<String>,
    },
    /// Drain a surplus server and delete its Node, or remove its member where it has none; the machine then joins again as an agent.
    Demote {
        name: String,
        /// The Node that was judged; empty where there is none.
        uid: String,
        /// Its Node is stuck in deletion, so the member is removed directly in etcd.
        stuck: bool,
    },
    /// Drain an agent and order it to become a server.
    Promote { name: String },
    /// Drain a machine and order it to reboot.
    Reboot { name: String },
    /// Move this agent's own pods away before it leaves, by its kubelet's certificate.
    DrainSelf { name: String },
    /// Take back an order that was not carried out in time.
    Withdraw { name: String },
    /// Set labels that a kubelet may not set itself.
    Label { name: String, labels: BTreeMap<String, String> },
    /// Uncordon a machine that has carried out its order.
    Settle { name: String },
    /// Have Kubernetes free the pods and volumes of a machine that is permanently gone.
    Free {
        name: String,
        /// The Node that was judged, and no other of its name.
        uid: String,
        /// Where it would answer if it were there.
        address: Option<IpAddr>,
        /// Who says that it is gone.
        by: String,
    },
    /// Undo `Free`, because the machine is back.
    Readmit { name: String },
}

impl Remedy {
    /// The machine it touches, and its name in the decision log.
    #[must_use]
    pub fn subject(&self) -> (&str, &'static str) {
        match self {
            Remedy::Remove { name, .. } => (name, "remove-server"),
            Remedy::RemoveMember { name, .. } => (name, "remove-member"),
            Remedy::Demote { name, .. } => (name, "demote-server"),
            Remedy::Promote { name } => (name, "promote-agent"),
            Remedy::Reboot { name } => (name, "order-reboot"),
            Remedy::DrainSelf { name } => (name, "drain-agent"),
            Remedy::Withdraw { name } => (name, "withdraw-order"),
            Remedy::Settle { name } => (name, "settle-order"),
            Remedy::Free { name, .. } => (name, "free-volumes"),
            Remedy::Readmit { name } => (name, "readmit"),
            Remedy::Label { name, .. } => (name, "label-node"),
        }
    }
}

/// Only the Lease holder calls this.
#[must_use]
pub fn choose(input: &Input<'_>) -> Advice {
    let advice = wanted(input);
    // The reason for a drain may be gone when it finishes. Do not leave the machine cordoned.
    let drained = input.seen.drained.as_deref().and_then(|name| input.node(name));
    let idle = drained.filter(|node| node.cordoned && node.order.is_none() && !node.deleting);
    match (idle, &advice.remedy) {
        (Some(node), None) if input.seen.draining.is_none() => {
            Advice { remedy: Some(cordon_left(&node.name)), ..advice }
        }
        (Some(node), Some((_, remedy))) if remedy.subject().0 != node.name => {
            Advice { remedy: Some(cordon_left(&node.name)), ..advice }
        }
        _ => advice,
    }
}

fn cordon_left(name: &str) -> (Why, Remedy) {
    let detail = format!("{name} was cordoned for a change that is over");
    let why = Why::new(Rule::CordonLeft, detail, "pods may run there again");
    (why, Remedy::Settle { name: name.to_owned() })
}

fn wanted(input: &Input<'_>) -> Advice {
    if let Some(name) = &input.seen.draining {
        let detail = format!("{name} is being drained");
        return Advice::wait(Why::new(Rule::Draining, detail, "its pods get a limited time to move away"));
    }
    if let Some(stranger) = input.judged.iter().find(|one| one.verdict == Verdict::Stranger) {
        let detail =
            format!("{} reports that it votes, and this server's etcd does not list it", stranger.name);
        if input.age(stranger) >= SPLIT {
            let next =
                "there may be two clusters: nothing is changed until a person has compared their members";
            return Advice::wait(Why::new(Rule::MembersSplit, detail, next));
        }
        return Advice::wait(Why::new(Rule::MembersDiffer, detail, "checked again"));
    }
    if let Some(advice) = reboot::finishes(input).or_else(|| orders(input)) {
        return advice;
    }
    let listed = |node: &&NodeSeen| quorum::may_go(input.members, &node.name);
    let deleting = input.seen.nodes.yes().into_iter().flatten().filter(|node| node.deleting);
    if let Some(node) = deleting.filter(listed).find(|node| !is_stuck(input, node)) {
        let detail = format!("{} is being removed", node.name);
        return Advice::wait(Why::new(Rule::Removing, detail, "k3s removes its member, then its Node"));
    }
    if let Some(learner) = input.members.iter().find(|member| member.learner) {
        let dead = input.judged.iter().find(|one| one.name == learner.node);
        // A member that has not started has no name and no Node. Only etcd's leader removes it.
        let lost = dead.filter(|one| !one.name.is_empty() && is_lost(input, one));
        if lost.is_none() {
            let detail = match &learner.address {
                Some(address) if learner.node.is_empty() => {
                    format!("a learner at {address} has been added and has not started")
                }
                _ => format!("{} is still a learner", learner.node),
            };
            let next = "one change at a time; etcd promotes it when it has caught up, or removes it after five minutes";
            return Advice::wait(Why::new(Rule::HealWaitsForLearner, detail, next));
        }
    }
    let voters = input.members.iter().filter(|member| !member.learner).count();
    if let Some(advice) = lost(input, voters) {
        return advice;
    }
    if voters > input.target { surplus(input, voters) } else { vacancy(input, voters) }
}

/// Whether this verdict leads to a removal.
fn is_lost(input: &Input<'_>, one: &Judged) -> bool {
    match one.verdict {
        Verdict::Dead => input.age(one) >= input.grace.max(SETTLED),
        Verdict::Gone => input.age(one) >= SETTLED,
        _ => false,
    }
}

/// Whether a dead server's Node has been in deletion for so long that k3s will not remove its member.
fn is_stuck(input: &Input<'_>, node: &NodeSeen) -> bool {
    let lost = input.judged.iter().any(|one| one.name == node.name && is_lost(input, one));
    lost && input.seen.going_for(node, input.now) >= REMOVING
}

/// Follows up open orders: completed, overdue or in progress.
fn orders(input: &Input<'_>) -> Option<Advice> {
    let votes = |name: &str| input.members.iter().any(|member| member.node == name && !member.learner);
    let nodes = || input.seen.nodes.yes().into_iter().flatten().filter(|node| !node.deleting);
    if let Some(node) = nodes().find(|node| node.order == Some(Order::Server)) {
        if votes(&node.name) && node.is_ready() {
            let why = Why::new(
                Rule::OrderDone,
                format!("{} is a server now", node.name),
                "pods may run there \
                                                                                     again",
            );
            return Some(Advice::act(why, Remedy::Settle { name: node.name.clone() }));
        }
        let waited = input.waited(&node.name);
        let listed = input.members.iter().any(|member| member.node == node.name);
        // A machine that died while joining blocks all others, and so does a voter that never becomes Ready.
        // etcd removes a slow learner itself.
        let dead = input.judged.iter().any(|one| one.name == node.name && is_lost(input, one));
        if dead || (waited >= input.patience && (!listed || votes(&node.name))) {
            let what = match (dead, listed) {
                (true, _) => "is dead",
                (false, true) => "it votes and is not Ready",
                (false, false) => "has not",
            };
            let detail =
                format!("{} was told to become a server {} s ago, and {what}", node.name, waited.as_secs());
            let why = Why::new(Rule::SpareFailed, detail, "another machine is tried");
            return Some(Advice::act(why, Remedy::Withdraw { name: node.name.clone() }));
        }
        let detail = format!("{} has been joining as a server for {} s", node.name, waited.as_secs());
        return Some(Advice::wait(Why::new(Rule::Promoting, detail, "one change at a time")));
    }
    let drained = |node: &&NodeSeen| input.seen.drained.as_ref() == Some(&node.name);
    let leaves = |node: &&NodeSeen| {
        input.of_cluster().any(|claim| claim.name == node.name && claim.asks() == Some(Ask::Leaving))
    };
    let cordoned =
        nodes().find(|node| node.cordoned && node.order.is_none() && !leaves(node) && !drained(node))?;
    Some(Advice { why: Vec::new(), remedy: Some(cordon_left(&cordoned.name)) })
}

/// A server that is lost, and whether it is removed now.
fn lost(input: &Input<'_>, voters: usize) -> Option<Advice> {
    let mut waiting = None;
    let bad = input.judged.iter().filter(|one| matches!(one.verdict, Verdict::Dead | Verdict::Gone));
    for one in bad {
        let (age, name) = (input.age(one), &one.name);
        let evidence = one.evidence.lines();
        let what = if one.verdict == Verdict::Gone { "has been gone" } else { "has not answered" };
        let said = format!("{name} {what} for {} s ({})", age.as_secs(), evidence.join("; "));
        if !is_lost(input, one) {
            let next = format!("replaced after {} s without a sign of life", input.grace.as_secs());
            waiting.get_or_insert(Why::new(Rule::ServerSilent, said, next));
            continue;
        }
        // Removing a dead member gains nothing by itself, and its machine may return. Remove it only if there
        // is a replacement or a surplus.
        let asks = input.of_cluster().any(|claim| claim.asks() == Some(Ask::Name) && claim.name == *name);
        // etcd's strict check admits no new member while one is silent. So a newcomer needs all dead members
        // removed.
        let replaceable = voters > input.target
            || asks
            || !input.spares().is_empty()
            || !input.coming(|peer| peer.live).is_empty();
        if !replaceable {
            let next =
                "it remains a member until a machine can take its place: start one, and it joins by itself";
            waiting.get_or_insert(Why::new(Rule::NoSpare, said, next));
            continue;
        }
        if let Err(refusal) = quorum::allows(input.members, &input.alive(), &MemberChange::RemoveDead(name)) {
            let why =
                Why::new(Rule::RemovalRefused, format!("{said}; {refusal}"), "nothing is removed meanwhile");
            return Some(Advice::wait(why));
        }
        let node = input.node(name);
        let Some(node) = node.filter(|node| !node.deleting) else {
            let Some(address) = one.address else {
                let next = "etcd has no address for it. Remove it by hand: \
                            docs/recovery.md#a-dead-member-that-etcd-cannot-name";
                waiting.get_or_insert(Why::new(Rule::MemberWithoutNode, said, next));
                continue;
            };
            let next = match node {
                Some(_) => "the deletion of its Node is stuck: etcd is told to remove the member",
                None => "it has no Node: etcd is told to remove it",
            };
            let why = Why::new(Rule::MemberWithoutNode, said, next);
            return Some(Advice::act(why, Remedy::RemoveMember { name: name.clone(), address, evidence }));
        };
        // Kubernetes frees the volumes of a deleted Node, and a server that is only cut off still writes to them.
        if one.verdict == Verdict::Dead && node.held.volumes {
            let Some(address) = one.address.filter(|_| Datastore::of(input.members) == Datastore::Etcd)
            else {
                let next = format!(
                    "it has volumes, so it is not replaced. Start it. Only if it is destroyed: muster recover --destroyed {name}"
                );
                waiting.get_or_insert(Why::new(Rule::ServerSilent, said, next));
                continue;
            };
            let why =
                Why::new(Rule::ServerRemoved, said, "etcd removes its member; its Node keeps its volumes");
            return Some(Advice::act(why, Remedy::RemoveMember { name: name.clone(), address, evidence }));
        }
        if volumes::keeps(input.seen, node, input.age(one)) {
            let next = "its volumes are freed first; then it is replaced";
            waiting.get_or_insert(Why::new(Rule::VolumesFreed, said, next));
            continue;
        }
        let remedy =
            Remedy::Remove { name: name.clone(), uid: node.uid.clone(), address: one.address, evidence };
        let next = if node.server {
            "its Node is deleted, and k3s removes its member"
        } else {
            "its Node is deleted; it lacks k3s's label for etcd, so etcd may have to be told, too"
        };
        let why = Why::new(Rule::ServerRemoved, said, next);
        return Some(Advice::act(why, remedy));
    }
    // While one is silent, nothing else is changed.
    waiting.map(Advice::wait)
}

#[cfg(test)]
#[path = "remedy_tests.rs"]
mod tests;
