//! Decides whether to act on a cloud's termination notice. A metadata service uses plain HTTP and may be
//! wrong, and one false alarm to all machines must not empty a cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::gossip::Peer;
use crate::types::{ClusterId, NodeId, Rule, Why};

/// The delay before a notice is followed. Every machine polls its metadata service every ten seconds and
/// gossips the result.
const NOTICE_DELAY: Duration = Duration::from_secs(12);

/// Fails if more than half of the machines (rounded up) have a notice, because a false alarm is then the likelier
/// cause.
pub fn rule_out_false_alarm(
    notice: &str,
    cluster: &ClusterId,
    peers: &BTreeMap<NodeId, Peer>,
) -> Result<(), Why> {
    let live = || peers.values().filter(|peer| peer.live && peer.claim.is_in_cluster(cluster));
    let all = 1 + live().count();
    let notified = 1 + live().filter(|peer| peer.claim.ending).count();
    if notified > all.div_ceil(2) {
        let detail = format!(
            "{notified} of {all} machines have a notice that they will be taken away (here: {notice}), which may be a false alarm"
        );
        let next = "this machine stays until it is powered off; if the notice is true: muster leave --yes";
        return Err(Why::new(Rule::NoticesDoubted, detail, next));
    }
    Ok(())
}

/// Holds a notice back until the other machines have published theirs.
pub fn await_delay(notice: &str, notice_age: Duration) -> Result<(), Why> {
    match NOTICE_DELAY.checked_sub(notice_age).filter(|left| !left.is_zero()) {
        Some(left) => {
            let next = format!("leaves in {} s, unless most machines have such a notice", left.as_secs() + 1);
            Err(Why::new(Rule::LeavingWaits, format!("this machine will be taken away: {notice}"), next))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::certificate;
    use crate::gossip::testing::peer;

    #[test]
    fn a_false_alarm_to_all_machines_moves_none_of_them() {
        let born = std::sync::Arc::new(certificate(1));
        let group = |all: u8, notified: u8| -> BTreeMap<NodeId, Peer> {
            let one = |n: u8| {
                let mut peer = peer(n, [10, 0, 0, n].into(), true);
                peer.claim_mut().certificate = Some(std::sync::Arc::clone(&born));
                peer.claim_mut().ending = n < 1 + notified;
                (peer.claim.owner.clone(), peer)
            };
            (1..all).map(one).collect()
        };
        let outcome = |all: u8, notified: u8, notice_age: u64| {
            let notice_age = Duration::from_secs(notice_age);
            let follows = rule_out_false_alarm("spot", &born.cluster_id, &group(all, notified - 1))
                .and_then(|()| await_delay("spot", notice_age));
            follows.map_err(|why| why.rule.to_string())
        };
        let (doubted, waits) = (Err("notices-doubted".to_owned()), Err("leaving-waits".to_owned()));
        // Columns: machines, machines with a notice, seconds.
        for (all, notified, notice_age, wanted) in [
            (1, 1, 12, Ok(())),
            (3, 1, 12, Ok(())),
            (3, 2, 12, Ok(())),
            (3, 1, 11, waits.clone()),
            (3, 3, 11, doubted.clone()),
            (3, 3, 3_600, doubted.clone()),
            (2, 2, 12, doubted.clone()),
            (20, 10, 12, Ok(())),
            (20, 11, 12, doubted),
        ] {
            assert_eq!(outcome(all, notified, notice_age), wanted, "{notified} of {all} for {notice_age} s");
        }
        // Dead machines and machines of other clusters are not counted.
        let mut peers = group(4, 1);
        peers.values_mut().for_each(|peer| peer.live = peer.claim.ending);
        assert!(rule_out_false_alarm("spot", &born.cluster_id, &peers).is_err());
    }
}
