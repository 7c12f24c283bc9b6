//! The voters of a server's etcd. Without a quorum, etcd cannot list them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::observed::Observed;
use crate::gossip::{Claim, Role};
use crate::types::recovery::number;
use crate::types::{Datastore, Known};

/// How long a server may be without its vote before an unlisted server is taken for the cause.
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

/// A server may get its vote and fail before this one has saved the new list. That is assumed of those that fell
/// silent when this server lost its vote.
fn list_late_voters(seen: &Observed) -> impl Iterator<Item = &Claim> {
    let lost_at = seen.watch.stalled_since.filter(|at| {
        seen.k3s.voter == Known::Yes(false)
            && seen.datastore() == Datastore::Etcd
            && seen.now >= *at + ELECTION_TIMEOUT
    });
    let is_suspect = move |claim: &&Claim| {
        let times = seen.silent_since(claim).zip(lost_at);
        claim.role == Role::Server
            && number(claim.recovery.as_ref()) == number(seen.record.recovery.as_ref())
            && times.is_some_and(|(silent, lost)| silent.abs_diff(lost) < ELECTION_TIMEOUT)
    };

    let certificate = seen.record.certificate.iter().filter(move |_| lost_at.is_some());
    let claims = certificate.flat_map(|certificate| seen.of_cluster(certificate));
    claims.filter_map(|(claim, live)| (!live).then_some(claim)).filter(is_suspect)
}
