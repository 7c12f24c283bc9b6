//! Changes the token without downtime, after `muster token rotate` on one server.
//!
//! ```text
//! known: every member understands both tokens and sends with the old one
//! used:  every member sends with the new one
//! done:  the old one is retired
//! ```
//!
//! A machine advances a stage once every live member reports the previous one in its claim, so no machine sends
//! with a token that another cannot read. A stale view only makes it wait. Each step is saved before it is taken.
//!
//! The change lists the `members` that may get the new token. If the old token has leaked, a thief can pose as a
//! machine, so that list is stricter. When the change is done, each machine restarts Muster.
//!
//! Workers take no part in the stages. Afterwards the servers answer a worker's polls by saying that its token is
//! retired, and the worker asks them for the new one. The servers know from the Nodes who may get it: `workers.rs`.

mod step;
pub mod workers;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{NextToken, Settings, Stage};
use muster_core::decide::{is_server, is_token_used_by_most_servers};
use muster_core::feature::{Condition, Feature, Situation, TokenPart, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::{Claim, MAX_GOSSIPING_SPARES, Role, TokenClaim};
use muster_core::identity::successor;
use muster_core::ledger::{Data, Record};
use muster_core::status::Status;
use muster_core::types::{NodeId, Rule, Secret, Why};

pub use step::TokenStep;
use workers::AgentNodes;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Token {
    /// None without a cluster.
    pub tokens: Option<TokenSeen>,
    /// The tokens that gossip uses in this tick.
    pub claim: TokenClaim,
    /// `None` until a server has read them. It reads them only while it has a use for them.
    pub nodes: Option<Arc<AgentNodes>>,
}

impl Feature for Token {
    const NAME: &str = "token";
    const WRITES: &[Write] = step::WRITES;
    type Step = TokenStep;
    type Claim = TokenPart;

    fn plan(seen: View<'_, Self>, settings: &Settings, _: Situation<'_>) -> Work<TokenStep> {
        let mark_nodes = workers::plan_marks(seen, settings).map(TokenStep::MarkNodes);
        Work::of(next_step(seen, settings).into_iter().chain(mark_nodes))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<TokenPart> {
        let TokenClaim { uses, knows, worker, .. } = seen.own.claim.clone();
        Some(TokenPart { uses, knows, is_worker: worker })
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
    pub id_at_start: String,
    /// The new token on its disk.
    pub next: Option<TokenChange>,
    /// A token that a server has just sent.
    pub received: Option<(TokenChange, Succession)>,
    pub is_restart_scheduled: bool,
}

/// How a received token is related to the new token on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Succession {
    Newer,
    Older,
    /// It is the same token, or two rotations began at the same time.
    Concurrent,
}

impl Succession {
    pub fn of(received: &NextToken, saved: Option<&NextToken>) -> Self {
        match saved {
            Some(saved) if successor::is_older(&received.token, &saved.token) => Self::Older,
            Some(saved) if !successor::is_older(&saved.token, &received.token) => Self::Concurrent,
            Some(_) | None => Self::Newer,
        }
    }
}

/// A [`NextToken`] without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenChange {
    pub id: String,
    pub stage: Stage,
    pub members: BTreeSet<NodeId>,
    pub workers: BTreeSet<NodeId>,
    /// See [`NextToken::list_trusted_ids`].
    pub trusted_ids: Vec<String>,
    /// The machines that were off during an earlier change after a leak, and so got no token.
    pub left_out: BTreeSet<NodeId>,
    pub leaked: bool,
}

impl TokenChange {
    pub fn new(id: String, stage: Stage) -> Self {
        let (members, workers, trusted_ids, left_out) = Default::default();
        Self { id, stage, members, workers, trusted_ids, left_out, leaked: false }
    }

    /// `id` gives a token's public id.
    pub fn of(next: &NextToken, id: impl Fn(&Secret) -> String) -> Self {
        Self {
            id: id(&next.token),
            trusted_ids: next.list_trusted_ids(id),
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
/// The most machines whose restarts a machine waits for.
const MAX_MACHINES_AHEAD: usize = 9;
/// How long after its start Muster may still take a running machine for one that is off.
const LISTENING_PERIOD: Duration = Duration::from_secs(5);
/// The same, if there may be more spares than can gossip. The others poll once a minute.
const POLLING_PERIOD: Duration = Duration::from_secs(90);

type TokenRule = fn(View<'_, Token>, &Settings, &TokenSeen) -> Option<TokenStep>;

/// The first matching rule decides. A token's members are listed before it advances, so that it waits for the
/// right machines.
const MEMBER_RULES: &[TokenRule] = &[
    accept_received,
    unlist_removed,
    list_members,
    list_newcomers,
    list_unmarked_workers,
    advance_stage,
    schedule_restart,
    ask_for_token,
];
/// Until Muster has heard every running member, it makes no list and advances no stage.
const STARTING_RULES: &[TokenRule] = &[accept_received, unlist_removed, schedule_restart, ask_for_token];
const WORKER_RULES: &[TokenRule] = &[accept_received, ask_for_worker_token];

fn next_step(seen: View<'_, Token>, settings: &Settings) -> Option<TokenStep> {
    seen.record.certificate.as_ref()?;
    let own = seen.own.tokens.as_ref()?;
    let rules = if seen.own.claim.worker {
        WORKER_RULES
    } else if may_have_unheard_members(seen) {
        STARTING_RULES
    } else {
        MEMBER_RULES
    };
    rules.iter().find_map(|rule| rule(seen, settings, own))
}

fn may_have_unheard_members(seen: View<'_, Token>) -> bool {
    let spares = list_token_holders(seen).filter(|claim| claim.role != Role::Server).count();
    let may_be_polled = is_server(seen.record) && spares >= MAX_GOSSIPING_SPARES;
    seen.core.running_for() < if may_be_polled { POLLING_PERIOD } else { LISTENING_PERIOD }
}

/// Accepts a token from another machine, unless the local one is newer or at a later stage.
fn accept_received(_: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let (offered, succession) = own.received.as_ref()?;
    let is_better = match (&own.next, succession) {
        (None, _) | (Some(_), Succession::Newer) => true,
        // A server that has not finished the previous rotation still offers that rotation's token.
        (Some(_), Succession::Older) => false,
        (Some(saved), Succession::Concurrent) if saved.id == offered.id => {
            (offered.stage, offered.leaked) > (saved.stage, saved.leaked)
        }
        // Of two tokens that are not in use yet, the higher ID wins everywhere.
        (Some(saved), Succession::Concurrent) => saved.stage == Stage::Known && offered.id > saved.id,
    };
    is_better.then_some(TokenStep::Accept)
}

/// Drops removed machines from the token's recipients. The lists are saved, so that these machines stay excluded
/// when their removal is no longer announced.
fn unlist_removed(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref()?;
    let removed = &seen.peers.removed;
    let mut members = next.members.clone();
    members.retain(|id| !removed.contains(id) || *id == seen.node.id);
    if members != next.members {
        return Some(TokenStep::List(members));
    }
    (!next.workers.is_disjoint(removed)).then(|| TokenStep::ListWorkers(&next.workers - removed))
}

/// Makes the first list of the machines that get the new token. It includes machines that are off, which ask for
/// the token when they return. But after a leak, only live machines are listed.
fn list_members(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.members.is_empty())?;
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;
    let in_gossip = seen
        .heard()
        .filter(|claim| claim.is_in_cluster(cluster) && !claim.token.worker)
        .map(|claim| &claim.owner);
    // The ledger still remembers a machine after it was given a worker token, so workers are filtered out.
    let is_worker = |id: &NodeId| seen.peers.peers.get(id).is_some_and(|peer| peer.claim.token.worker);
    let in_ledger = seen.record.peers.keys().filter(|id| !is_worker(id));

    let mut members = BTreeSet::from([seen.node.id.clone()]);
    for id in in_gossip.chain(in_ledger) {
        let is_live = seen.peers.peers.get(id).is_some_and(|peer| peer.live);
        let may_be_off = !next.leaked && !next.left_out.contains(id);
        if (is_live || may_be_off) && !seen.peers.removed.contains(id) {
            members.insert(id.clone());
        }
    }
    Some(TokenStep::List(members))
}

/// Adds machines that boot during the change, because they may join with the old token and then be shut out.
fn list_newcomers(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.stage != Stage::Done && !next.leaked)?;
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;
    let may_join =
        |claim: &&Claim| !claim.token.worker && (claim.certificate.is_none() || claim.is_in_cluster(cluster));
    let live: BTreeSet<NodeId> = seen.live().filter(may_join).map(|claim| claim.owner.clone()).collect();
    let live = &live - &seen.peers.removed;

    (is_server(seen.record) && !live.is_subset(&next.members)).then(|| TokenStep::List(&live | &next.members))
}

/// Adds the workers that no Node shows. One that is joining just now, for example, would be shut out otherwise.
fn list_unmarked_workers(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.stage != Stage::Done && !next.leaked)?;
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;

    let mut workers = next.workers.clone();
    for (claim, is_live) in seen.claims() {
        let is_joining = is_live && claim.certificate.is_none();
        let is_our_worker = claim.token.worker && (claim.is_in_cluster(cluster) || is_joining);
        if is_our_worker
            && !seen.peers.removed.contains(&claim.owner)
            && !workers::is_marked(seen, next, claim)
        {
            workers.insert(claim.owner.clone());
        }
    }
    (is_server(seen.record) && workers != next.workers).then_some(TokenStep::ListWorkers(workers))
}

fn advance_stage(seen: View<'_, Token>, settings: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref()?;
    // A machine that is cut off sees no member behind, and must not advance on its own.
    let sees_enough_servers = match is_server(seen.record) {
        true => is_token_used_by_most_servers(seen.shared(), settings),
        false => seen.live().any(|claim| claim.role == Role::Server),
    };
    let group = RotationView { sees_enough_servers, members: list_awaited(seen, next) };
    let stage = next_stage(next.stage, &next.id, &group);
    (stage != next.stage).then_some(TokenStep::Reach(stage))
}

/// Schedules Muster's restart once the change is done, staggered by node ID.
fn schedule_restart(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let next = own.next.as_ref().filter(|next| next.stage == Stage::Done && next.id != own.id_at_start)?;
    // A machine that has not joined restarts at once: only the restart gives it k3s's new passwords, and the
    // servers may have deleted the old ones by the time it joins.
    if matches!(seen.record.data, Data::None | Data::Joining { .. }) {
        return Some(TokenStep::RestartAfter(Duration::ZERO));
    }
    if own.is_restart_scheduled {
        return None;
    }

    let machines_ahead = list_awaited(seen, next).iter().filter(|claim| claim.owner < seen.node.id).count();
    let wait =
        RESTART_SPACING * (1 + u32::try_from(machines_ahead.min(MAX_MACHINES_AHEAD)).unwrap_or_default());
    Some(TokenStep::RestartAfter(wait))
}

/// Requests a token that others have and this machine lacks.
fn ask_for_token(seen: View<'_, Token>, settings: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let is_newer = |id: &String| match &own.next {
        Some(next) if next.stage == Stage::Known => *id > next.id,
        Some(next) => *id != next.id,
        None => *id != own.id_at_start,
    };
    let offers =
        |claim: &&Claim| claim.role == Role::Server && claim.token.knows.as_ref().is_some_and(is_newer);
    let servers = list_token_holders(seen).filter(offers);
    let mut addresses =
        Vec::from_iter(servers.map(|claim| SocketAddr::new(claim.address, settings.gossip_port)));
    // With a retired token this machine gets no gossip, so it asks the peers in its ledger.
    if seen.peers.is_token_retired {
        addresses.extend(seen.record.peers.values().map(|peer| peer.address));
    }
    (!addresses.is_empty()).then_some(TokenStep::Ask(addresses))
}

fn ask_for_worker_token(seen: View<'_, Token>, _: &Settings, own: &TokenSeen) -> Option<TokenStep> {
    let addresses: Vec<SocketAddr> = seen.record.peers.values().map(|peer| peer.address).collect();
    (seen.peers.is_token_retired && !own.is_restart_scheduled && !addresses.is_empty())
        .then_some(TokenStep::Ask(addresses))
}

/// Names the machines that a change waits for.
pub fn progress(seen: View<'_, Token>) -> Option<Why> {
    let next = seen.own.tokens.as_ref()?.next.as_ref().filter(|next| next.stage != Stage::Done)?;
    let missing = list_members_behind(next.stage, &next.id, &list_awaited(seen, next));
    let waits = if missing.is_empty() {
        "every machine that answers has it".to_owned()
    } else {
        format!("these machines do not have it yet: {}", missing.join(", "))
    };
    let activity = if next.stage == Stage::Known { "distributed" } else { "put to use" };
    let advice =
        "continues by itself. If a machine is listed for minutes, upgrade Muster there or power it off";
    Some(Why::new(Rule::TokenChanging, format!("the new token is being {activity}; {waits}"), advice))
}

/// The live machines of the cluster that have a cluster token, and were not removed.
fn list_token_holders(seen: View<'_, Token>) -> impl Iterator<Item = &Claim> {
    let removed = &seen.peers.removed;
    seen.live_members().filter(move |claim| !claim.token.worker && !removed.contains(&claim.owner))
}

fn list_awaited<'a>(seen: View<'a, Token>, next: &TokenChange) -> Vec<&'a Claim> {
    list_token_holders(seen).filter(|claim| is_awaited(claim, next, seen.record)).collect()
}

struct RotationView<'a> {
    sees_enough_servers: bool,
    members: Vec<&'a Claim>,
}

/// The next stage of the token `id`, or `stage` again if the change must wait.
fn next_stage(stage: Stage, id: &str, group: &RotationView<'_>) -> Stage {
    let may_advance = group.sees_enough_servers && list_members_behind(stage, id, &group.members).is_empty();
    match stage {
        Stage::Known if may_advance => Stage::Used,
        Stage::Used if may_advance => Stage::Done,
        _ => stage,
    }
}

/// Names of the members that have not reached `stage` with the token `id`.
fn list_members_behind(stage: Stage, id: &str, members: &[&Claim]) -> Vec<String> {
    let has_reached_stage = |claim: &Claim| {
        let knows = claim.token.knows.as_deref() == Some(id);
        let uses = claim.token.uses.as_deref() == Some(id);
        match stage {
            Stage::Known => knows || uses,
            Stage::Used => uses,
            Stage::Done => true,
        }
    };
    members.iter().filter(|claim| !has_reached_stage(claim)).map(|claim| claim.name.clone()).collect()
}

/// The machines from which this one accepts a token: those that it knew as servers. An agent keeps no list of
/// voters, so it trusts every peer in its ledger.
pub fn list_trusted_senders(record: &Record) -> BTreeSet<NodeId> {
    let is_agent = matches!(record.data, Data::Member { role: Role::Agent, .. });
    let trusted_peers = record.peers.iter().filter(|(_, peer)| is_agent || peer.voter).map(|(id, _)| id);
    let first_servers = record.certificate.iter().flat_map(|certificate| &certificate.first_servers);
    trusted_peers.chain(first_servers).cloned().collect()
}

/// Whether the change waits for this peer. After a leak it waits only for trusted servers, so that a thief's
/// machine cannot hold it up. Agents that fall behind learn that their token is retired, and ask for the new one.
fn is_awaited(claim: &Claim, next: &TokenChange, record: &Record) -> bool {
    let is_trusted_server =
        || claim.role == Role::Server && list_trusted_senders(record).contains(&claim.owner);
    next.members.contains(&claim.owner) && (!next.leaked || is_trusted_server())
}

#[cfg(test)]
mod tests;
