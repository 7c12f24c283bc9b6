//! Changes the token without downtime, after `muster token rotate` on one server.
//!
//! ```text
//! known: every member understands both tokens and sends with the old one
//! used:  every member sends with the new one
//! done:  the old one is retired
//! ```
//!
//! A machine advances a stage once every live member reports the previous one in its claim (the state that it
//! gossips), so no machine sends with a token that another cannot read. A stale view only makes it wait. Each step
//! is saved before it is taken.
//!
//! Workers take no part in these stages. Afterwards the servers answer a worker's polls by saying that its token is
//! retired, and the worker asks them for the new one.

mod step;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use muster_core::config::{NextToken, Settings, Stage};
use muster_core::decide::{is_server, is_used_by_most};
use muster_core::feature::{ClaimPart, Condition, Feature, Situation, View, Work};
use muster_core::gossip::{Claim, Role, TokenClaim};
use muster_core::ledger::{Data, Record};
use muster_core::status::Status;
use muster_core::types::{NodeId, Rule, Why};

pub use step::TokenStep;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Token {
    /// None without a cluster.
    pub tokens: Option<TokenSeen>,
    /// The tokens that gossip uses in this tick.
    pub claim: TokenClaim,
}

impl Feature for Token {
    const NAME: &str = "token";
    type Step = TokenStep;

    fn plan(seen: View<'_, Self>, settings: &Settings, _: Situation<'_>) -> Work<TokenStep> {
        Work::of(change(seen, settings))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<ClaimPart> {
        let TokenClaim { uses, knows, worker, .. } = seen.own.claim.clone();
        Some(ClaimPart::Token { uses, knows, is_worker: worker })
    }

    fn report_condition(&self, condition: &mut Condition) {
        let next = self.tokens.as_ref().and_then(|tokens| tokens.next.as_ref());
        condition.has_token_leaked = next.is_some_and(|next| next.leaked);
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        status.host.extend(progress(seen));
    }
}

/// This machine's tokens. They are named by their public ids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TokenSeen {
    /// The token with which this Muster process started.
    pub began: String,
    /// The new token on its disk.
    pub next: Option<TokenChange>,
    /// A token that a server has just sent, and whether it is a successor of the token on the disk.
    pub received: Option<(TokenChange, bool)>,
    /// Whether a restart is scheduled.
    pub restarts: bool,
}

/// A [`NextToken`] without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenChange {
    pub id: String,
    pub stage: Stage,
    pub members: BTreeSet<NodeId>,
    pub workers: BTreeSet<NodeId>,
    pub left_out: BTreeSet<NodeId>,
    pub leaked: bool,
}

impl TokenChange {
    pub fn new(id: String, stage: Stage) -> Self {
        let (members, workers, left_out) = Default::default();
        Self { id, stage, members, workers, left_out, leaked: false }
    }

    pub fn of(next: &NextToken, id: String) -> Self {
        Self {
            id,
            stage: next.stage,
            members: next.members.clone(),
            workers: next.workers.clone(),
            left_out: next.left_out.clone(),
            leaked: next.leaked,
        }
    }
}

/// The gap between the machines' restarts of Muster, so that one machine always holds the floating address.
const RESTART_SPACING: Duration = Duration::from_secs(15);

type TokenRule = fn(View<'_, Token>, &Settings, &TokenSeen) -> Option<TokenStep>;

/// The first matching rule decides. A token's members are listed before it advances, so that it waits for the
/// right machines.
const CHANGING: &[TokenRule] =
    &[accepts, unlists_removed, lists_members, lists_newcomers, lists_workers, advances, restarts, asks];
const ON_A_WORKER: &[TokenRule] = &[accepts, asks_for_worker_token];

fn change(seen: View<'_, Token>, settings: &Settings) -> Option<TokenStep> {
    let own = seen.own.tokens.as_ref().filter(|_| seen.record.certificate.is_some())?;
    let rules = if seen.own.claim.worker { ON_A_WORKER } else { CHANGING };
    rules.iter().find_map(|rule| rule(seen, settings, own))
}

/// Accepts a token from another machine, unless the local one is newer or at a later stage.
fn accepts(_: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let (given, succeeds) = own.received.as_ref()?;
    let better = match &own.next {
        None => true,
        Some(own) if own.id == given.id => (given.stage, given.leaked) > (own.stage, own.leaked),
        // Of two tokens that were created concurrently, the higher one wins everywhere.
        Some(own) => *succeeds || own.stage == Stage::Known && given.id > own.id,
    };
    better.then_some(TokenStep::Accept)
}

/// Drops removed machines from the token's recipients. The lists are saved, so that these machines stay excluded
/// when their removal is no longer announced.
fn unlists_removed(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let (next, removed) = (own.next.as_ref()?, &seen.peers.removed);
    let mut members = next.members.clone();
    members.retain(|id| !removed.contains(id) || *id == seen.node.id);
    if members != next.members {
        return Some(TokenStep::List(members));
    }
    (!next.workers.is_disjoint(removed)).then(|| TokenStep::ListWorkers(&next.workers - removed))
}

/// Makes the first list of the machines that get the new token. After a leak, only live machines are listed.
fn lists_members(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.members.is_empty())?;
    // Include machines that are off: they ask when they return.
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;
    let heard =
        seen.heard().filter(|claim| claim.is_of(cluster) && !claim.token.worker).map(|claim| &claim.owner);
    let is_live = |id: &&NodeId| seen.peers.peers.get(*id).is_some_and(|peer| peer.live);
    let is_doubted = |id: &&NodeId| next.leaked || next.left_out.contains(*id);
    // The ledger still remembers a machine after it was given a worker token, so workers are filtered out.
    let is_worker = |id: &&NodeId| seen.peers.peers.get(*id).is_some_and(|peer| peer.claim.token.worker);
    let known = heard.chain(seen.record.peers.keys().filter(|id| !is_worker(id)));
    let known = known.filter(|id| (!is_doubted(id) || is_live(id)) && !seen.peers.removed.contains(*id));
    Some(TokenStep::List(known.chain([&seen.node.id]).cloned().collect()))
}

/// Adds machines that boot during the change, because they may join with the old token and then be shut out.
fn lists_newcomers(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.stage != Stage::Done && !next.leaked)?;
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;
    let may_join =
        |claim: &&Claim| !claim.token.worker && (claim.certificate.is_none() || claim.is_of(cluster));
    let live: BTreeSet<NodeId> = seen.live().filter(may_join).map(|claim| claim.owner.clone()).collect();
    let live = &live - &seen.peers.removed;

    (is_server(seen.record) && !live.is_subset(&next.members)).then(|| TokenStep::List(&live | &next.members))
}

/// Lists the workers that get the new worker token. Every server adds those that it knows, because a server that
/// has just restarted may not know them all.
fn lists_workers(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.stage != Stage::Done && !next.leaked)?;
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;

    let mut workers = next.workers.clone();
    for (claim, is_live) in seen.claims() {
        let is_joining = is_live && claim.certificate.is_none();
        if claim.token.worker
            && (claim.is_of(cluster) || is_joining)
            && !seen.peers.removed.contains(&claim.owner)
        {
            workers.insert(claim.owner.clone());
        }
    }
    (is_server(seen.record) && workers != next.workers).then_some(TokenStep::ListWorkers(workers))
}

fn advances(seen: View<'_, Token>, settings: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref()?;
    let whole = match is_server(seen.record) {
        true => is_used_by_most(seen.shared(), settings),
        false => seen.live().any(|claim| claim.role == Role::Server),
    };
    let stage = after(next.stage, &next.id, &RotationView { whole, members: awaited(seen, next) });
    (stage != next.stage).then_some(TokenStep::Reach(stage))
}

/// Schedules Muster's restart once the change is done, staggered by node ID.
fn restarts(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.stage == Stage::Done && next.id != own.began)?;
    // A machine that has not joined restarts at once: only the restart gives it k3s's new passwords, and the
    // servers may have deleted the old ones by the time it joins.
    if matches!(seen.record.data, Data::None | Data::Joining { .. }) {
        return Some(TokenStep::RestartAfter(Duration::ZERO));
    }
    let place = awaited(seen, next).iter().filter(|claim| claim.owner < seen.node.id).count();
    let wait = RESTART_SPACING * (1 + u32::try_from(place.min(9)).unwrap_or_default());
    (!own.restarts).then_some(TokenStep::RestartAfter(wait))
}

/// Requests a token that others have and this machine lacks.
fn asks(seen: View<'_, Token>, settings: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let is_newer = |id: &String| match &own.next {
        Some(next) if next.stage == Stage::Known => *id > next.id,
        Some(next) => *id != next.id,
        None => *id != own.began,
    };
    let offers =
        |claim: &&Claim| claim.role == Role::Server && claim.token.knows.as_ref().is_some_and(is_newer);
    let offered =
        holders(seen).filter(offers).map(|claim| SocketAddr::new(claim.address, settings.gossip_port));
    let remembered = seen.record.peers.values().filter(|_| seen.peers.retired).map(|peer| peer.address);
    let at: Vec<SocketAddr> = offered.chain(remembered).collect();
    (!at.is_empty()).then_some(TokenStep::Ask(at))
}

fn asks_for_worker_token(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let at: Vec<SocketAddr> = seen.record.peers.values().map(|peer| peer.address).collect();
    (seen.peers.retired && !own.restarts && !at.is_empty()).then_some(TokenStep::Ask(at))
}

/// Names the machines that a change waits for.
pub fn progress(seen: View<'_, Token>) -> Option<Why> {
    let next = seen.own.tokens.as_ref()?.next.as_ref().filter(|next| next.stage != Stage::Done)?;
    let missing = behind(next.stage, &next.id, &RotationView { whole: true, members: awaited(seen, next) });
    let waits = if missing.is_empty() {
        "every machine that answers has it".to_owned()
    } else {
        format!("these machines do not have it yet: {}", missing.join(", "))
    };
    let does = if next.stage == Stage::Known { "distributed" } else { "put to use" };
    let after =
        "continues by itself. If a machine is listed for minutes, upgrade Muster there or power it off";
    Some(Why::new(Rule::TokenChanging, format!("the new token is being {does}; {waits}"), after))
}

/// The live machines of the cluster that have a cluster token, and were not removed.
fn holders(seen: View<'_, Token>) -> impl Iterator<Item = &Claim> {
    let removed = &seen.peers.removed;
    seen.live_members().filter(move |claim| !claim.token.worker && !removed.contains(&claim.owner))
}

fn awaited<'a>(seen: View<'a, Token>, next: &TokenChange) -> Vec<&'a Claim> {
    holders(seen).filter(|claim| is_awaited(claim, next, seen.record)).collect()
}

/// The facts that decide the next step.
struct RotationView<'a> {
    /// Whether this machine sees enough of the cluster to judge all of it.
    whole: bool,
    members: Vec<&'a Claim>,
}

/// The next stage of the token `id`, or `stage` again if the change must wait.
fn after(stage: Stage, id: &str, group: &RotationView<'_>) -> Stage {
    let is = |claimed: &Option<String>| claimed.as_deref() == Some(id);
    let uses = |claim: &&Claim| is(&claim.token.uses);
    let knows = |claim: &&Claim| is(&claim.token.knows) || uses(claim);
    match stage {
        Stage::Known if group.whole && group.members.iter().all(knows) => Stage::Used,
        Stage::Used if group.whole && group.members.iter().all(uses) => Stage::Done,
        _ => stage,
    }
}

/// Names of the members that have not yet taken the step required for the next stage.
fn behind(stage: Stage, id: &str, group: &RotationView<'_>) -> Vec<String> {
    let late = group
        .members
        .iter()
        .filter(|claim| after(stage, id, &RotationView { whole: true, members: vec![claim] }) == stage);
    if stage == Stage::Done { Vec::new() } else { late.map(|claim| claim.name.clone()).collect() }
}

/// The machines from which this one accepts a token: those that it knew as servers. An agent keeps no list of
/// voters, so it trusts every peer in its ledger.
pub fn trusted(record: &Record) -> BTreeSet<NodeId> {
    let agent = matches!(record.data, Data::Member { role: Role::Agent, .. });
    let known = record.peers.iter().filter(|(_, peer)| agent || peer.voter).map(|(id, _)| id);
    let first = record.certificate.iter().flat_map(|born| &born.first_servers);
    known.chain(first).cloned().collect()
}

/// Whether the change waits for this peer. After a leak it waits only for trusted servers, so that a thief's
/// machine cannot hold it up. Agents that fall behind learn that their token is retired, and ask for the new one.
fn is_awaited(claim: &Claim, next: &TokenChange, record: &Record) -> bool {
    next.members.contains(&claim.owner)
        && (!next.leaked || claim.role == Role::Server && trusted(record).contains(&claim.owner))
}

#[cfg(test)]
mod tests;
