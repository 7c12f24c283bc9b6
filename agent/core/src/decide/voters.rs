//! The voting members of this server's etcd. Without a quorum etcd cannot list them, so they come from the list in
//! the ledger, completed from the peers' claims.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::observed::Observed;
use crate::gossip::{Claim, Role};
use crate::types::recovery::recovery_number;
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
    let lacks_vote = seen.k3s.voter == Known::Yes(false) && seen.datastore() == Datastore::Etcd;
    let vote_lost_at = seen.watch.stalled_since.filter(|at| lacks_vote && seen.now >= *at + ELECTION_TIMEOUT);
    // Leave out a dead server whose name a live server has now. The live one would be counted as that voter, and
    // hide a lost quorum.
    let has_successor = |claim: &Claim| {
        seen.live().any(|live| live.name == claim.name && live.role == Role::Server && live.no_vote.is_none())
    };
    let known_recovery = recovery_number(seen.record.recovery.as_ref());
    let began_newer_recovery = move |claim: &Claim| {
        claim.is_recovering() && recovery_number(claim.recovery.as_ref()) > known_recovery
    };
    let died_at_vote_loss = move |claim: &Claim| {
        let times = seen.silent_since(claim).zip(vote_lost_at);
        claim.role == Role::Server
            && recovery_number(claim.recovery.as_ref()) == known_recovery
            && times.is_some_and(|(silent, lost)| silent.abs_diff(lost) < ELECTION_TIMEOUT)
            && !has_successor(claim)
    };

    let certificate = if vote_lost_at.is_some() { seen.record.certificate.as_ref() } else { None };
    let claims = certificate.into_iter().flat_map(|certificate| seen.of_cluster(certificate));
    claims.filter_map(move |(claim, live)| {
        let is_late_voter = if live { began_newer_recovery(claim) } else { died_at_vote_loss(claim) };
        is_late_voter.then_some(claim)
    })
}
