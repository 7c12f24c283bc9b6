//! Decides which of two clusters counts after a restore, whatever the source of the backup was.
//!
//! Both keep their data until a person chooses. Meanwhile the other one leaves the floating address to the one that
//! counts, so that clients write to one of them only.

use std::cmp::Ordering;

use super::observed::Observed;
use super::plan::{FAST_TICK, Plan};
use crate::config::Settings;
use crate::founding::{Annulment, RestoreKind};
use crate::gossip::{Claim, PeerView, Role};
use crate::ledger::Record;
use crate::types::{ClusterId, Phase, Rule, Why};

/// Whether this machine's cluster or a peer's counts. Both sides come to the same result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    SameCluster,
    /// One has no cluster, or their CAs differ. A restore keeps the CA.
    Unrelated,
    Ours,
    Theirs,
}

impl Precedence {
    /// The restored cluster counts if a person or a cloud has confirmed the loss, and otherwise the original.
    pub(super) fn of(record: &Record, peer: &Claim) -> Self {
        let (Some(own), Some(theirs)) = (&record.certificate, &peer.certificate) else {
            return Self::Unrelated;
        };
        if own.ca_hash != theirs.ca_hash {
            return Self::Unrelated;
        }
        if own.cluster_id == theirs.cluster_id {
            return Self::SameCluster;
        }

        let is_ours = match own.era.cmp(&theirs.era) {
            Ordering::Greater => is_confirmed(record.annulment.as_ref()),
            Ordering::Less => !is_confirmed(peer.annulment.as_ref()),
            // Two restores have the same right, so any fixed order will do.
            Ordering::Equal => own.cluster_id < theirs.cluster_id,
        };
        if is_ours { Self::Ours } else { Self::Theirs }
    }

    /// Whether one was restored from the other, or both from the same cluster.
    pub(super) fn is_rival(self) -> bool {
        matches!(self, Self::Ours | Self::Theirs)
    }
}

fn is_confirmed(end_of_original: Option<&Annulment>) -> bool {
    end_of_original.is_none_or(|end| end.restore != Some(RestoreKind::OnSilence))
}

/// A live server that serves a cluster with this precedence.
pub(super) fn find_server<'a>(record: &Record, peers: &'a PeerView, wanted: Precedence) -> Option<&'a Claim> {
    let servers = peers.live().filter(|claim| claim.serves() && Precedence::of(record, claim) == wanted);
    servers.min_by_key(|claim| &claim.name)
}

/// Whether another cluster counts instead of this machine's.
pub fn is_outranked(record: &Record, peers: &PeerView) -> bool {
    let Some(own) = &record.certificate else { return false };
    let is_remembered = record.prevailing.as_ref().is_some_and(|cluster| *cluster != own.cluster_id);

    is_remembered || find_server(record, peers, Precedence::Theirs).is_some()
}

/// Keeps the cluster that counts in the ledger, so that a reboot on either side moves neither clients nor agents.
pub(super) fn save(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    let is_parked = plan.phase == Phase::Parked && !plan.why.iter().any(|why| why.rule == Rule::TwoClusters);
    // The other write may change the cluster, so this one waits a tick.
    if is_parked || plan.commit.is_some() {
        return;
    }

    let prevailing = find_prevailing(seen, settings);
    if prevailing != seen.record.prevailing.as_ref() {
        plan.commit =
            Some(Box::new(Record { prevailing: prevailing.cloned(), ..Record::clone(&seen.record) }));
        plan.wake = plan.wake.min(FAST_TICK);
    }
}

/// A cluster prevails from the moment that it meets a rival. A copy that was only tried while the original was off
/// never does.
fn find_prevailing<'a>(seen: &'a Observed, settings: &Settings) -> Option<&'a ClusterId> {
    let record = &*seen.record;
    let own = &record.certificate.as_ref()?.cluster_id;
    let is_agent = record.role() == Some(Role::Agent);
    if let Some(server) = find_server(record, &seen.peers, Precedence::Theirs) {
        // An agent has no address to give up, and may move to that cluster at any time.
        return server.certificate.as_ref().filter(|_| !is_agent).map(|theirs| &theirs.cluster_id);
    }

    let is_agent_with_rival = is_agent
        && seen.heard().any(|claim| claim.role == Role::Server && Precedence::of(record, claim).is_rival());
    let serves = |precedence| find_server(record, &seen.peers, precedence).is_some();
    if is_agent_with_rival && serves(Precedence::SameCluster) && serves(Precedence::Ours) {
        return Some(own);
    }

    let remembered = record.prevailing.as_ref().filter(|cluster| *cluster != own || is_agent_with_rival)?;
    may_return(seen, settings, remembered).then_some(remembered)
}

/// Whether a server of this cluster runs, or has been silent for less than the time that a reboot may take.
fn may_return(seen: &Observed, settings: &Settings, cluster: &ClusterId) -> bool {
    let grace = settings.healing.grace;
    let mut servers =
        seen.heard().filter(|claim| claim.role == Role::Server && claim.is_of(cluster)).peekable();
    // Gossip begins empty after a restart.
    if servers.peek().is_none() {
        return seen.age(seen.watch.started) < grace;
    }

    // `muster reset` gives a machine a new identity.
    let is_reset = |server: &Claim| {
        seen.live().any(|claim| claim.address == server.address && claim.owner != server.owner)
    };
    servers.any(|server| !is_reset(server) && seen.age(seen.silent_since(server)) < grace)
}

/// The alarm of a restored cluster, and of one that waits for its rival. An original reports `annulment-refused`.
pub(super) fn warn(seen: &Observed, settings: &Settings) -> Option<Why> {
    let record = &*seen.record;
    let own = record.certificate.as_ref()?;
    let is_original = |claim: &&Claim| {
        let is_earlier = claim.certificate.as_ref().is_some_and(|theirs| theirs.era < own.era);
        claim.serves() && is_earlier && Precedence::of(record, claim).is_rival()
    };

    if let Some(original) = seen.live().find(is_original) {
        let outcome = match Precedence::of(record, original) {
            Precedence::Theirs => "The original gets the floating address and the store",
            _ => "This cluster keeps the floating address",
        };
        let name = &original.name;
        let detail = format!(
            "this cluster was restored from a backup, and the original serves again on {name}. {outcome}"
        );
        let next = "both keep their data. Keep one of the two: docs/backups.md#if-the-original-returns";
        return Some(Why::new(Rule::TwoClusters, detail, next));
    }

    let is_waiting =
        is_outranked(record, &seen.peers) && find_server(record, &seen.peers, Precedence::Theirs).is_none();
    if !is_waiting || settings.floating_address.is_none() {
        return None;
    }
    let detail = "a restore has left two clusters. The other one has the right to the floating address, and does not \
                  serve at the moment";
    let next = format!(
        "this cluster takes the address once the other's servers have been unreachable for {} s. To keep one of the \
         two: docs/backups.md#if-the-original-returns",
        settings.healing.grace.as_secs()
    );
    Some(Why::new(Rule::TwoClusters, detail, next))
}

#[cfg(test)]
mod tests;
