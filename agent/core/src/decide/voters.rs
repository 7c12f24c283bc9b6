//! The voting members of this server's etcd. Without a quorum etcd cannot list them, so they come from the list in
//! the ledger, completed from the peers' claims (gossiped state).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::observed::Observed;
use crate::gossip::{Claim, Role};
use crate::types::recovery::number;
use crate::types::{Datastore, Known};

/// How long this server must lack its vote before a voter that the ledger lacks is assumed to be the cause.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

impl Observed {
    /// The voters, with their addresses. The status, the advice and a recovery all judge a quorum by this list.
    pub fn voters(&self) -> Cow<'_, BTreeMap<String, IpAddr>> {
        let mut voters = Cow::Borrowed(&self.record.voters);
        if voters.is_empty() {
            return voters;
        }

        for claim in list_late_voters(self) {
            voters.to_mut().entry(claim.name.clone()).or_insert(claim.address);
        }
        voters
    }
}

/// The voters that the ledger may lack, because a server can get its vote and fail before this one saves the list:
/// servers that became unreachable when this one lost its vote, and one that has stopped its etcd for a recovery.
fn list_late_voters(seen: &Observed) -> impl Iterator<Item = &Claim> {
    let lost_at = seen.watch.stalled_since.filter(|at| {
        seen.k3s.voter == Known::Yes(false)
            && seen.datastore() == Datastore::Etcd
            && seen.now >= *at + ELECTION_TIMEOUT
    });
    // A later server of the same name would count as this voter, and hide a lost quorum.
    let has_successor = |claim: &Claim| {
        seen.live().any(|live| live.name == claim.name && live.role == Role::Server && live.no_vote.is_none())
    };
    let known_recovery = number(seen.record.recovery.as_ref());
    let recovers =
        move |claim: &Claim| claim.is_recovering() && number(claim.recovery.as_ref()) > known_recovery;
    let is_suspect = move |claim: &Claim| {
        let times = seen.silent_since(claim).zip(lost_at);
        claim.role == Role::Server
            && number(claim.recovery.as_ref()) == known_recovery
            && times.is_some_and(|(silent, lost)| silent.abs_diff(lost) < ELECTION_TIMEOUT)
            && !has_successor(claim)
    };

    let certificate = seen.record.certificate.iter().filter(move |_| lost_at.is_some());
    let claims = certificate.flat_map(|certificate| seen.of_cluster(certificate));
    claims
        .filter(move |(claim, live)| if *live { recovers(claim) } else { is_suspect(claim) })
        .map(|(claim, _)| claim)
}
