//! Decides what a machine does when a restore or a recovery has left two clusters of the same origin (lineage).
//!
//! Both keep their data until an operator chooses. Meanwhile one of them prevails, and the other leaves the
//! floating address to it, so that clients write to only one.

use super::observed::Observed;
use super::plan::{FAST_TICK, Plan};
use crate::config::Settings;
use crate::founding::{LineagePosition, Precedence};
use crate::gossip::{Claim, PeerView, Role};
use crate::ledger::Record;
use crate::types::{Phase, Rule, Why};

/// A parked machine does not write its ledger, unless it is parked for one of these conflicts between two clusters.
const DISPUTES: [Rule; 3] = [Rule::TwoClusters, Rule::TwoRecoveries, Rule::RecoveryAgainstQuorum];

/// Identifies the peer's cluster within its lineage, by the restores and recoveries that led to it.
fn lineage_position_of(claim: &Claim) -> Option<LineagePosition> {
    Some(LineagePosition::new(claim.certificate.as_ref()?, claim.annulment.as_ref(), claim.recovery.as_ref()))
}

/// Whether this machine's cluster or the peer's cluster prevails.
pub(crate) fn compare(record: &Record, peer: &Claim) -> Precedence {
    match (record.lineage_position(), lineage_position_of(peer)) {
        (Some(own), Some(theirs)) => own.compare(&theirs),
        _ => Precedence::Unrelated,
    }
}

/// A serving peer for which [`compare`] gives `wanted`. `Theirs` finds a server of a cluster that prevails over this
/// machine's, and `Ours` a server of a cluster that yields to it.
pub(super) fn find_server<'a>(record: &Record, peers: &'a PeerView, wanted: Precedence) -> Option<&'a Claim> {
    let servers = peers.live().filter(|claim| claim.serves() && compare(record, claim) == wanted);
    servers.min_by_key(|claim| &claim.name)
}

/// Whether another cluster prevails over this machine's, according to the ledger or to a serving peer.
pub fn is_outranked(record: &Record, peers: &PeerView) -> bool {
    let Some(own) = record.lineage_position() else { return false };
    let is_remembered =
        record.prevailing.as_ref().is_some_and(|other| own.compare(other) == Precedence::Theirs);

    is_remembered || find_server(record, peers, Precedence::Theirs).is_some()
}

/// Saves the prevailing cluster in the ledger, so that a reboot on either side moves neither clients nor agents.
pub(super) fn save(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    let is_in_dispute = plan.why.iter().any(|why| why.has_any_rule(&DISPUTES));
    let forbids_writes = plan.phase == Phase::Parked && !is_in_dispute;
    // A ledger write that is already planned may change the cluster, so this write waits a tick.
    if forbids_writes || plan.commit.is_some() {
        return;
    }

    let prevailing = find_prevailing(seen, settings).map(Box::new);
    if prevailing != seen.record.prevailing {
        plan.commit = Some(Box::new(Record { prevailing, ..Record::clone(&seen.record) }));
        plan.wake = plan.wake.min(FAST_TICK);
    }
}

/// The cluster to remember as prevailing. Nothing is remembered until both clusters have served at the same time.
/// So a backup that was restored as a test, while the original was off, leaves no trace.
fn find_prevailing(seen: &Observed, settings: &Settings) -> Option<LineagePosition> {
    let record = &*seen.record;
    let own = record.lineage_position()?;
    let is_agent = record.role() == Some(Role::Agent);
    if let Some(server) = find_server(record, &seen.peers, Precedence::Theirs) {
        // An agent remembers nothing here: it has no floating address to give up, and may move to that cluster.
        return if is_agent { None } else { lineage_position_of(server) };
    }

    // An agent that sees both clusters serve, and belongs to the prevailing one, remembers its own cluster. It then
    // stays there while its servers reboot.
    let is_agent_with_rival =
        is_agent && seen.heard().any(|claim| claim.role == Role::Server && compare(record, claim).is_rival());
    let has_server_with = |precedence| find_server(record, &seen.peers, precedence).is_some();
    let both_serve = || has_server_with(Precedence::SameCluster) && has_server_with(Precedence::Ours);
    if is_agent_with_rival && both_serve() {
        return Some(own);
    }

    // Keep what the ledger remembers while it still matters, and while that cluster's servers may return.
    let remembered = record.prevailing.as_deref()?;
    let still_matters = match own.compare(remembered) {
        Precedence::Theirs => true,
        Precedence::SameCluster => is_agent_with_rival,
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

/// Warns a restored cluster that its original serves again, or any cluster that the prevailing one is down and still
/// has the right to the floating address. The original's own warning, `annulment-refused`, is made elsewhere.
pub(super) fn warn(seen: &Observed, settings: &Settings) -> Option<Why> {
    let record = &*seen.record;
    let own = record.certificate.as_ref()?;
    let is_original = |claim: &&Claim| {
        let is_earlier = claim.certificate.as_ref().is_some_and(|theirs| theirs.era < own.era);
        claim.serves() && is_earlier && compare(record, claim).is_rival()
    };

    if let Some(original) = seen.live().find(is_original) {
        let outcome = match compare(record, original) {
            Precedence::Theirs => "The original gets the floating address and the bucket",
            _ => "This cluster keeps the floating address",
        };
        let name = &original.name;
        let detail = format!(
            "this cluster was restored from a backup, and the original serves again on {name}. {outcome}"
        );
        let next = "both keep their data. Keep one of the two: docs/backups.md#if-the-original-returns";
        return Some(Why::new(Rule::TwoClusters, detail, next));
    }

    let is_prevailing_cluster_down =
        is_outranked(record, &seen.peers) && find_server(record, &seen.peers, Precedence::Theirs).is_none();
    if !is_prevailing_cluster_down || settings.floating_address.is_none() {
        return None;
    }
    let detail = "a restore or a recovery has left two clusters. The other one has the right to the floating \
                  address, and does not serve at the moment";
    let next = format!(
        "this cluster takes the address once the other's servers have been unreachable for {} s. To keep one of the \
         two: docs/recovery.md#two-clusters",
        settings.healing.grace.as_secs()
    );
    Some(Why::new(Rule::TwoClusters, detail, next))
}

#[cfg(test)]
mod tests;
