//! Finds the polling machines that claim to be Ready, while Kubernetes has lost their kubelet or their Node. The
//! kubelets' Leases show which Nodes are worth reading, because the list of all Nodes is much longer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::ReadyPoller;
use muster_core::gossip::PeerView;
use muster_core::types::Known;
use muster_kube::KubeReader;
use tokio::sync::watch;

use crate::engine::client::Reader;
use crate::engine::kubelets::KubeletLeases;
use crate::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(3);
const MAX_NODES_PER_ROUND: usize = 32;

pub(crate) struct PollerSensor {
    reader: Reader,
    /// Gossip's own view, in which a vanished machine is still live.
    view: watch::Receiver<Arc<PeerView>>,
    leases: KubeletLeases,
}

impl PollerSensor {
    pub(crate) fn new(reader: Reader, view: watch::Receiver<Arc<PeerView>>) -> Self {
        Self { reader, view, leases: KubeletLeases::default() }
    }
}

impl Sensor for PollerSensor {
    type Reading = BTreeSet<ReadyPoller>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let pollers = BTreeSet::from_iter(ReadyPoller::list(&self.view.borrow()));
        let mut vanished = output.peek(|last| last & &pollers);
        if let Known::Yes(api) = self.reader.kube() {
            update_verdicts(&api, &mut self.leases, &pollers, &mut vanished).await;
        }
        output.publish(vanished);
        INTERVAL
    }
}

/// Reads the Nodes whose Lease disagrees with the last verdict. While the API does not answer, the verdicts stay.
async fn update_verdicts(
    api: &KubeReader<'_>,
    leases: &mut KubeletLeases,
    pollers: &BTreeSet<ReadyPoller>,
    vanished: &mut BTreeSet<ReadyPoller>,
) {
    leases.refresh(api).await;
    let is_in_doubt = |poller: &&ReadyPoller| leases.is_renewed(&poller.name) == vanished.contains(*poller);
    let in_doubt = Vec::from_iter(pollers.iter().filter(is_in_doubt).take(MAX_NODES_PER_ROUND));

    for poller in in_doubt {
        let ready = match api.node(&poller.name).await {
            Known::Yes(node) if node.ready.yes().is_none() => continue,
            Known::Yes(node) => node.ready,
            Known::Absent => Known::Absent,
            Known::Unknown(_) => return,
        };
        if ReadyPoller::is_contradicted_by(&ready) {
            vanished.insert(poller.clone());
        } else {
            vanished.remove(poller);
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::Peer;
    use muster_core::gossip::testing::peer;
    use serde_json::json;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    const NODE: &str = "/api/v1/nodes/node7";
    const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node7";

    #[test]
    fn a_poller_has_vanished_while_its_node_is_unheard_or_deleted_and_an_outage_changes_no_verdict() {
        let mut worker = Peer { is_polling: true, ..peer(7, [10, 0, 0, 7].into(), true) };
        (worker.claim_mut().name, worker.claim_mut().ready) = ("node7".to_owned(), Some(true));
        let view = PeerView { peers: [(worker.claim.owner.clone(), worker)].into(), ..PeerView::default() };
        let pollers = BTreeSet::from_iter(ReadyPoller::list(&view));

        let machine = Machine::new(Idle(|outside, _| outside.has("down").then(|| reply(500, "no leader"))));
        let report = |status: &str| {
            let node = json!({ "status": { "conditions": [{ "type": "Ready", "status": status }] } });
            machine.with_story(|_, outside| outside.api.put(NODE, node));
        };
        let renew = || machine.with_story(|_, outside| outside.api.put(LEASE, json!({})));
        let (mut leases, mut vanished) = (KubeletLeases::default(), BTreeSet::new());
        let mut has_vanished = || {
            machine.call_api(async |api| {
                tokio::time::sleep(Duration::from_secs(20)).await;
                update_verdicts(api, &mut leases, &pollers, &mut vanished).await;
            });
            !vanished.is_empty()
        };

        report("True");
        renew();
        assert!(!has_vanished());
        assert!(!has_vanished(), "a late Lease is no verdict");
        report("Unknown");
        assert!(has_vanished());

        machine.with_story(|_, outside| outside.write("down", ""));
        assert!(has_vanished());
        machine.with_story(|_, outside| outside.remove("down"));
        report("True");
        renew();
        assert!(!has_vanished());

        machine.with_story(|_, outside| [NODE, LEASE].map(|path| outside.api.remove(path)));
        assert!(has_vanished());
    }
}
