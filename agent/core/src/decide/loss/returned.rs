//! A cluster that serves again after it was restored elsewhere. Both keep their data until a person chooses.

use crate::decide::observed::Observed;
use crate::founding::RestoreKind;
use crate::gossip::{Claim, PeerView};
use crate::ledger::Record;
use crate::types::{Rule, Why};

/// A serving server of the cluster from which this machine's was restored.
fn find_original<'a>(record: &Record, peers: &'a PeerView) -> Option<&'a Claim> {
    let own = record.certificate.as_ref()?;
    peers.live().filter(|claim| claim.serves()).find(|claim| {
        claim.certificate.as_ref().is_some_and(|theirs| theirs.era < own.era && theirs.ca_hash == own.ca_hash)
    })
}

/// Whether this machine leaves the floating address to the original, whose loss nobody has confirmed.
pub fn yields_to_original(record: &Record, peers: &PeerView) -> bool {
    record.annulment.as_ref().is_some_and(|end| end.restore == Some(RestoreKind::OnSilence))
        && find_original(record, peers).is_some()
}

/// The alarm of the restored cluster. The original reports `annulment-refused`.
pub(super) fn warn_of_original(seen: &Observed) -> Option<Why> {
    let name = &find_original(&seen.record, &seen.peers)?.name;
    let mut detail =
        format!("this cluster was restored from a backup, and the original serves again on {name}");
    if yields_to_original(&seen.record, &seen.peers) {
        detail.push_str(". The original gets the floating address and the store");
    }
    let next = "both keep their data. Keep one of the two: docs/backups.md#if-the-original-returns";
    Some(Why::new(Rule::TwoClusters, detail, next))
}
