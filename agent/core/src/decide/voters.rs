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

/// How long etcd must have been without a quorum here before Muster suspects a voter that the ledger lacks. It is
/// also how close in time that voter's failure and the loss of the quorum must be.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

impl Observed {
    /// The voters, with their addresses. The status, the advice and a recovery all judge a quorum by this list.
    pub fn voters(&self) -> Cow<'_, BTreeMap<String, IpAddr>> {
        let mut voters = Cow::Borrowed(&self.record.voters);
        if voters.is_empty() {
            return voters;
        }

        for claim in list_unrecorded_voters(self) {
            voters.to_mut().entry(claim.name.clone()).or_insert(claim.address);
        }
        voters
    }
}

/// The voters that the ledger may lack. A server can become a voter and then fail before this machine saves the new
/// list. Two kinds of peer are taken for such voters: a server that became unreachable at about the time at which
/// this machine's etcd stopped voting, and a live server that has stopped its etcd to begin a recovery.
fn list_unrecorded_voters(seen: &Observed) -> impl Iterator<Item = &Claim> {
    let lacks_vote = seen.k3s.voter == Known::Yes(false) && seen.datastore() == Datastore::Etcd;
    let vote_lost_at = seen.watch.stalled_since.filter(|at| lacks_vote && seen.now >= *at + ELECTION_TIMEOUT);
    // Voters are matched by name. If a live server has taken a dead server's name, listing that name would count
    // the live server as a voter, and hide a lost quorum.
    let has_successor = |claim: &Claim| {
        seen.live().any(|live| live.name == claim.name && live.role == Role::Server && live.no_vote.is_none())
    };
    let known_recovery = recovery_number(seen.record.recovery.as_ref());
    let began_newer_recovery = move |claim: &Claim| {
        claim.is_recovering() && recovery_number(claim.recovery.as_ref()) > known_recovery
    };
    let died_at_vote_loss = move |claim: &Claim| {
        let times = seen.silent_since(claim).zip(vote_lost_at);
        let went_silent_then = times.is_some_and(|(silent, lost)| silent.abs_diff(lost) < ELECTION_TIMEOUT);
        claim.role == Role::Server
            && recovery_number(claim.recovery.as_ref()) == known_recovery
            && went_silent_then
            && !has_successor(claim)
    };

    // No peer is suspected unless the vote is lost.
    let certificate = if vote_lost_at.is_some() { seen.record.certificate.as_ref() } else { None };
    let claims = certificate.into_iter().flat_map(|certificate| seen.claims_in_cluster(certificate));
    claims.filter_map(move |(claim, live)| {
        let is_unrecorded_voter = if live { began_newer_recovery(claim) } else { died_at_vote_loss(claim) };
        is_unrecorded_voter.then_some(claim)
    })
}
