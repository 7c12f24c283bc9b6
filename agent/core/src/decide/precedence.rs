//! Decides what a machine does when a restore or a recovery has left two clusters of the same origin (lineage).
//!
//! Both keep their data until an operator chooses. Meanwhile one of them prevails, and the other leaves the
//! floating address to it, so that clients write to only one. Servers record in their ledgers when their cluster is
//! in use, so that a cluster that has just started never takes the address from a serving one.

use std::time::Duration;

use super::observed::Observed;
use super::plan::{FAST_TICK, Plan};
use crate::config::Settings;
use crate::founding::{LastUse, LineagePosition, Precedence};
use crate::gossip::{Claim, PeerView, Role};
use crate::ledger::{Record, UsePeriod};
use crate::types::{ClusterId, Phase, Rule, Why};

/// A parked machine does not write its ledger, unless it is parked for one of these conflicts between two clusters.
const DISPUTES: [Rule; 3] = [Rule::TwoClusters, Rule::TwoRecoveries, Rule::RecoveryAgainstQuorum];
/// How long a cluster must have prevailed or yielded before its servers record that. Gossip needs a few seconds to find
/// the other cluster after a start, and to replace claims from before it.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// How this machine's cluster stands to a serving cluster from which a restore has separated it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rivalry {
    Yields,
    PrevailsOver(ClusterId),
}

/// Identifies the peer's cluster within its lineage, by the restores and recoveries that led to it.
fn lineage_position_of(claim: &Claim) -> Option<LineagePosition> {
    Some(LineagePosition::new(claim.certificate.as_ref()?, claim.annulment.as_ref(), claim.recovery.as_ref()))
}

/// Compares this machine's cluster with the peer's by their positions in the lineage alone.
pub(crate) fn compare(record: &Record, peer: &Claim) -> Precedence {
    match (record.lineage_position(), lineage_position_of(peer)) {
        (Some(own), Some(theirs)) => own.compare(&theirs),
        _ => Precedence::Unrelated,
    }
}

/// Whether this machine's cluster or the peer's cluster prevails.
fn find_precedence(record: &Record, peers: &PeerView, peer: &Claim) -> Precedence {
    let by_position = compare(record, peer);
    let (Some(own), Some(theirs)) = (&record.certificate, &peer.certificate) else { return by_position };
    // Between the halves of one cluster, an operator chooses with the later recovery.
    if !by_position.is_rival() || own.cluster_id == theirs.cluster_id {
        return by_position;
    }

    // One server speaks for its whole cluster, so that the cluster stays in use while the others restart.
    let last_use_of = |cluster| peers.live_in(cluster).filter_map(|claim| claim.last_use).max();
    let own_use = record.last_use().max(last_use_of(&own.cluster_id));
    LastUse::compare(own_use, last_use_of(&theirs.cluster_id)).unwrap_or(by_position)
}

/// A serving peer whose cluster has the `wanted` precedence. `Theirs` finds a server of a cluster that prevails over
/// this machine's, and `Ours` a server of a cluster that yields to it.
pub(super) fn find_server<'a>(record: &Record, peers: &'a PeerView, wanted: Precedence) -> Option<&'a Claim> {
    let servers =
        peers.live().filter(|claim| claim.serves() && find_precedence(record, peers, claim) == wanted);
    servers.min_by_key(|claim| &claim.name)
}

/// The live servers, serving or not, whose cluster has the `wanted` precedence.
fn list_live_servers(seen: &Observed, wanted: Precedence) -> impl Iterator<Item = &Claim> {
    let servers = seen.live().filter(|claim| claim.role == Role::Server);
    servers.filter(move |claim| find_precedence(&seen.record, &seen.peers, claim) == wanted)
}

/// Whether another cluster prevails over this machine's, according to the ledger or to a serving peer.
pub fn is_outranked(record: &Record, peers: &PeerView) -> bool {
    find_remembered_winner(record).is_some() || find_server(record, peers, Precedence::Theirs).is_some()
}

/// The cluster that has prevailed over this machine's according to the ledger, unless a later recovery has undone that.
fn find_remembered_winner(record: &Record) -> Option<&LineagePosition> {
    let (remembered, own) = (record.prevailing.as_deref()?, record.lineage_position()?);
    let is_other_cluster = remembered.ca == own.ca && remembered.cluster != own.cluster;
    (is_other_cluster || own.compare(remembered) == Precedence::Theirs).then_some(remembered)
}

/// Whether the ledger says that this machine's cluster yields to one from which a restore has separated it.
pub(super) fn yields_after_restore(record: &Record) -> bool {
    let winner_and_own = find_remembered_winner(record).zip(record.certificate.as_ref());
    winner_and_own.is_some_and(|(winner, own)| winner.cluster != own.cluster_id)
}

/// `None` unless a cluster serves from which a restore has separated this machine's.
pub fn find_rivalry(record: &Record, peers: &PeerView) -> Option<Rivalry> {
    let own = &record.certificate.as_ref()?.cluster_id;
    let find_rival = |wanted| {
        let theirs = &find_server(record, peers, wanted)?.certificate.as_ref()?.cluster_id;
        (theirs != own).then(|| theirs.clone())
    };
    match find_rival(Precedence::Theirs) {
        Some(_) => Some(Rivalry::Yields),
        None => find_rival(Precedence::Ours).map(Rivalry::PrevailsOver),
    }
}

/// Saves in the ledger which cluster prevails, so that a reboot on either side moves neither clients nor agents.
pub(super) fn save(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    let is_in_dispute = plan.why.iter().any(|why| why.has_any_rule(&DISPUTES));
    let forbids_writes = plan.phase == Phase::Parked && !is_in_dispute;
    // A ledger write that is already planned may change the cluster, so this write waits a tick.
    if forbids_writes || plan.commit.is_some() {
        return;
    }

    let prevailing = find_prevailing(seen, settings).map(Box::new);
    let new_period = find_new_use_period(seen, settings).map(Box::new);
    if prevailing != seen.record.prevailing || new_period.is_some() {
        let in_use = new_period.or_else(|| seen.record.in_use.clone());
        plan.commit = Some(Box::new(Record { prevailing, in_use, ..Record::clone(&seen.record) }));
        plan.wake = plan.wake.min(FAST_TICK);
    }
}

/// What a server must record because its cluster has come into use, or has yielded.
fn find_new_use_period(seen: &Observed, settings: &Settings) -> Option<UsePeriod> {
    let (record, since) = (&*seen.record, &seen.heal.since);
    let certificate = record.certificate.as_ref().filter(|_| record.is_member_server())?;
    let period = |since_unix| UsePeriod {
        cluster: certificate.cluster_id.clone(),
        generation: record.generation,
        since_unix,
    };

    if seen.age(since.yielding) >= SETTLING_TIME {
        return (record.last_use() != Some(LastUse::Yielded)).then(|| period(None));
    }
    if record.last_use() == Some(LastUse::Current) {
        return None;
    }
    // If both clusters boot together, the one that was used last gets time to start.
    let is_winner_starting = list_live_servers(seen, Precedence::Theirs).next().is_some();
    let may_have_winner = is_winner_starting || is_address_with_stranger(seen, &certificate.cluster_id);
    let delay = if may_have_winner { settings.healing.grace.max(SETTLING_TIME) } else { SETTLING_TIME };
    (seen.age(since.prevailing) >= delay).then(|| period(Some(seen.now_unix)))
}

/// Whether a machine outside the cluster holds the floating address. It may be a server of a cluster that gossip has
/// yet to find, which can take a minute.
fn is_address_with_stranger(seen: &Observed, cluster: &ClusterId) -> bool {
    let is_member = |mac| seen.peers.live_in(cluster).any(|claim| claim.traffic.mac == Some(mac));
    seen.condition.address_holder.is_some_and(|mac| !is_member(mac))
}

/// The cluster to remember as prevailing. Nothing is remembered until both clusters have served at the same time.
/// So a backup that was restored as a test, while the original was off, leaves no trace.
fn find_prevailing(seen: &Observed, settings: &Settings) -> Option<LineagePosition> {
    let own = seen.record.lineage_position()?;
    if seen.record.role() == Some(Role::Agent) {
        find_prevailing_on_agent(seen, settings, own)
    } else {
        find_prevailing_on_server(seen, settings)
    }
}

/// A server remembers a cluster that prevails over its own, for as long as that cluster's servers may return.
fn find_prevailing_on_server(seen: &Observed, settings: &Settings) -> Option<LineagePosition> {
    // Just after a start, the last claims of a destroyed cluster may look live, and they say that it is in use.
    let has_gossip_settled = seen.age(seen.watch.muster_started_at) >= SETTLING_TIME;
    if let Some(prevailing_server) = find_server(&seen.record, &seen.peers, Precedence::Theirs)
        && (has_gossip_settled || compare(&seen.record, prevailing_server) == Precedence::Theirs)
    {
        return lineage_position_of(prevailing_server);
    }

    let remembered = find_remembered_winner(&seen.record)?;
    let yields_now = list_live_servers(seen, Precedence::Ours)
        .any(|server| lineage_position_of(server).as_ref() == Some(remembered));
    (!yields_now && may_return(seen, settings, remembered)).then(|| remembered.clone())
}

/// An agent remembers that its own cluster prevails, so that it stays there while that cluster's servers reboot.
fn find_prevailing_on_agent(
    seen: &Observed,
    settings: &Settings,
    own: LineagePosition,
) -> Option<LineagePosition> {
    let record = &*seen.record;
    let prevailing_rival_serves = find_server(record, &seen.peers, Precedence::Theirs).is_some();
    if prevailing_rival_serves {
        // The agent has no floating address to give up, and may move to that cluster, so it remembers nothing.
        return None;
    }

    let knows_rival_server =
        seen.heard().any(|claim| claim.role == Role::Server && compare(record, claim).is_rival());
    if knows_rival_server {
        let own_cluster_serves = find_server(record, &seen.peers, Precedence::SameCluster).is_some();
        let yielding_rival_serves = find_server(record, &seen.peers, Precedence::Ours).is_some();
        if own_cluster_serves && yielding_rival_serves {
            return Some(own);
        }
    }

    // Keep what the ledger remembers while it still matters, and while that cluster's servers may return.
    let remembered = record.prevailing.as_deref()?;
    let still_matters = match own.compare(remembered) {
        Precedence::Theirs => true,
        Precedence::SameCluster => knows_rival_server,
        Precedence::Ours | Precedence::Unrelated => false,
    };
    (still_matters && may_return(seen, settings, remembered)).then(|| remembered.clone())
}

/// Whether a server of this cluster runs, or has been silent for less than the time that a reboot may take.
fn may_return(seen: &Observed, settings: &Settings, cluster: &LineagePosition) -> bool {
    let grace = settings.healing.grace;
    let is_server_of_cluster =
        |claim: &&Claim| claim.role == Role::Server && lineage_position_of(claim).as_ref() == Some(cluster);
    let mut servers = seen.heard().filter(is_server_of_cluster).peekable();
    // After a restart, gossip knows no silent machines, so their silence counts from Muster's start.
    if servers.peek().is_none() {
        return seen.age(seen.watch.muster_started_at) < grace;
    }

    // A server will not return if its address now answers with another identity, as after `muster reset`.
    let is_reset = |server: &Claim| {
        seen.live().any(|claim| claim.address == server.address && claim.owner != server.owner)
    };
    servers.any(|server| !is_reset(server) && seen.age(seen.silent_since(server)) < grace)
}

/// The warning that there are two clusters, if one is due.
pub(super) fn warn(seen: &Observed, settings: &Settings) -> Option<Why> {
    warn_that_original_serves(seen).or_else(|| warn_that_prevailing_cluster_is_down(seen, settings))
}

/// Warns a restored cluster that its original serves again. The original's own warning, `annulment-refused`, is made
/// elsewhere.
fn warn_that_original_serves(seen: &Observed) -> Option<Why> {
    let record = &*seen.record;
    let own = record.certificate.as_ref()?;
    let is_original = |claim: &&Claim| {
        let is_earlier = claim.certificate.as_ref().is_some_and(|theirs| theirs.era < own.era);
        claim.serves() && is_earlier && compare(record, claim).is_rival()
    };
    let original = seen.live().find(is_original)?;

    let name = &original.name;
    let (outcome, next) = match find_precedence(record, &seen.peers, original) {
        Precedence::Theirs => (
            "The original keeps the floating address and the bucket",
            "keep the original, because clients write to it. Power off this copy and wipe it, or join it to the \
             original: docs/backups.md#if-the-original-returns",
        ),
        _ => (
            "This cluster keeps the floating address",
            "keep this cluster, because clients write to it. Save what you need from the original, then give that \
             up: docs/backups.md#if-the-original-returns",
        ),
    };
    let detail =
        format!("this cluster was restored from a backup, and the original runs on {name}. {outcome}");
    Some(Why::new(Rule::TwoClusters, detail, next))
}

/// Warns that this cluster leaves the floating address to a prevailing cluster that does not serve at the moment.
fn warn_that_prevailing_cluster_is_down(seen: &Observed, settings: &Settings) -> Option<Why> {
    let record = &*seen.record;
    let is_prevailing_cluster_down =
        is_outranked(record, &seen.peers) && find_server(record, &seen.peers, Precedence::Theirs).is_none();
    if !is_prevailing_cluster_down || settings.floating_address.is_none() {
        return None;
    }
    let detail = "a restore or a recovery has left two clusters. The other one has the right to the floating \
                  address, and is not ready at the moment";
    let next = format!(
        "this cluster takes the address once the other's servers have been unreachable for {} s. To keep one of the \
         two: docs/recovery.md#two-clusters",
        settings.healing.grace.as_secs()
    );
    Some(Why::new(Rule::TwoClusters, detail, next))
}

#[cfg(test)]
mod tests;
