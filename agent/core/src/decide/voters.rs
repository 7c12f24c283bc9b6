//! The voting members of this server's etcd.
//!
//! Without a quorum etcd cannot list them, so they come from the list that was last saved in the ledger. That list
//! lacks a server that became a voter just before the quorum was lost. The peers' claims reveal such servers.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::observed::Observed;
use crate::gossip::{Claim, Role};
use crate::types::recovery::recovery_number;
use crate::types::{Datastore, Instant, Known};

/// The ledger's list is completed only after the quorum has been lost for this long.
const MIN_OUTAGE: Duration = Duration::from_secs(60);
/// A server that fell silent this close in time to the loss of the quorum is taken for its cause, and so for a voter.
const SAME_FAILURE_WINDOW: Duration = Duration::from_secs(60);

impl Observed {
    /// The voters, with their addresses. The status, the advice and a recovery all judge a quorum by this list.
    pub fn voters(&self) -> Cow<'_, BTreeMap<String, IpAddr>> {
        let mut voters = Cow::Borrowed(&self.record.voters);
        if voters.is_empty() {
            return voters;
        }
        let Some(certificate) = &self.record.certificate else { return voters };
        let Some(quorum_lost_at) = find_lasting_quorum_loss(self) else { return voters };

        for (peer, is_live) in self.claims_in_cluster(certificate) {
            let was_voter = if is_live {
                has_begun_new_recovery(self, peer)
            } else {
                died_at_quorum_loss(self, peer, quorum_lost_at)
            };
            if was_voter {
                voters.to_mut().entry(peer.name.clone()).or_insert(peer.address);
            }
        }
        voters
    }
}

/// When this server's etcd lost its quorum, if that was at least `MIN_OUTAGE` ago.
fn find_lasting_quorum_loss(seen: &Observed) -> Option<Instant> {
    let lacks_quorum = seen.datastore() == Datastore::Etcd && seen.k3s.voter == Known::Yes(false);
    if !lacks_quorum {
        return None;
    }

    // The loss has no timer of its own. It ends the server's readiness, which starts the timer `stalled_since`.
    let lost_at = seen.watch.stalled_since?;
    (seen.now >= lost_at + MIN_OUTAGE).then_some(lost_at)
}

/// Whether the peer is rebuilding etcd from its own data, in a recovery that this machine has not recorded yet.
fn has_begun_new_recovery(seen: &Observed, peer: &Claim) -> bool {
    let own_recovery = recovery_number(seen.record.recovery.as_ref());
    peer.is_recovering() && recovery_number(peer.recovery.as_ref()) > own_recovery
}

/// Whether the peer is a server that fell silent when the quorum was lost, and has not been replaced since.
fn died_at_quorum_loss(seen: &Observed, peer: &Claim, quorum_lost_at: Instant) -> bool {
    let knows_same_recovery =
        recovery_number(peer.recovery.as_ref()) == recovery_number(seen.record.recovery.as_ref());
    if peer.role != Role::Server || !knows_same_recovery {
        return false;
    }
    // Voters are matched by name. If a live server has taken a dead server's name, listing that name would count
    // the live server as a voter, and hide a lost quorum.
    if seen.has_live_voter_named(&peer.name) {
        return false;
    }

    let Some(silent_since) = seen.silent_since(peer) else { return false };
    silent_since.abs_diff(quorum_lost_at) < SAME_FAILURE_WINDOW
}
