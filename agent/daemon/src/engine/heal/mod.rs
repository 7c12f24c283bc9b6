//! Gathers the facts from which healing (the repair of the cluster's servers and Nodes) is decided, and k3s's health
//! data for the status.

mod census;
pub(super) mod cluster;
mod instances;
pub(super) mod leadership;
pub(crate) mod leave_order;
mod name_request;
mod pollers;
pub(super) mod protection;
pub(super) mod sensors;
pub(super) mod survey;

use std::path::Path;

use muster_core::decide::heal::{Order, Requests};
use muster_core::decide::{HealReadings, K3sSeen, OwnNode};
use muster_core::gossip::PeerView;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::status::StatusVitals;
use muster_core::types::labels::{IDENTITY, INSTANCE, ORDER, SCALE_DOWN_DISABLED};
use muster_core::types::{Instant, Known};
use muster_k3s::facts::K3sFacts;
use muster_k3s::loopback;
use muster_kube::NodeInfo;

use self::survey::Surveyor;
use super::RealWorld;

impl RealWorld {
    /// The client with which the background tasks read the cluster's state.
    pub(super) fn surveyor(&self) -> Surveyor {
        Surveyor {
            http: std::sync::Arc::clone(&self.http),
            paths: self.k3s.paths.clone(),
            id: self.node.id.as_str().to_owned(),
            own_address: self.node.address,
            loopback: loopback(&self.settings.k3s.service_cidr),
            role: K3sRole::Server,
            wanted_servers: self.settings.servers,
            wake: std::sync::Arc::clone(&self.wake),
        }
    }

    pub(super) async fn read_healing(
        &mut self,
        now: Instant,
        record: &Record,
        peers: &PeerView,
        k3s: &K3sSeen,
        requests: Requests,
    ) -> HealReadings {
        self.k3s.check_certificates(now);
        let etcd = self.etcd_log.read(&self.k3s.paths.data_dir, now, record, k3s, peers).await;
        let senders = self.peers.gossip.recent_senders();
        // Peers that gossip calls live, although no datagram of theirs has arrived here lately.
        let unproven_addresses = peers.live().map(|claim| claim.address).filter(|at| !senders.contains(at));
        let facts = self.k3s.facts();
        HealReadings {
            node: self.k3s.node().map(to_own_node),
            wal: facts.map(K3sFacts::server_data).unwrap_or_default(),
            tombstone: facts.map_or_else(Known::default, |facts| facts.disk.tombstone.clone()),
            unproven_addresses: unproven_addresses.collect(),
            requests,
            drains: self.healing.survey.drainer.read_drains(now),
            survey: self.healing.survey.read(now),
            instances: self.healing.instances.read(now),
            vanished: self.healing.pollers.get(now),
            log_end: etcd.log_end,
            status_in_log: etcd.status,
            revision: etcd.revision,
        }
    }

    /// The health of the local k3s, for the status.
    pub(super) fn vitals(&self, now: Instant) -> StatusVitals {
        let endpoints = self.k3s.facts().and_then(|facts| facts.endpoints.yes());
        let members = endpoints.and_then(|endpoints| endpoints.members.yes()).map_or(&[][..], Vec::as_slice);
        let mut vitals = self.health.vitals.get(now).status(now, members);
        self.health.nodes.get(now).show(&mut vitals);
        if let Some(etcd) = &mut vitals.etcd {
            etcd.write_limit_seconds = Some(self.settings.host.limits.max_fsync_ms as f64 / 1_000.0);
        }
        let relative_path = |path: &str| {
            let inner = Path::new(path).strip_prefix(&self.k3s.paths.data_dir);
            inner.map_or_else(|_| path.to_owned(), |inner| inner.display().to_string())
        };
        vitals.certificates =
            self.k3s.certificates().iter().map(|cert| (relative_path(&cert.path), cert.ends)).collect();
        vitals.out_of_memory = self.health.k3s_deaths.status(now, &self.health.memory_shortage.get(now));
        vitals.overdue_pod = muster_core::types::lock(&self.health.stuck_pods).find_longest_overdue();
        vitals.datastore = self.database.status(now);
        vitals
    }
}

fn to_own_node(node: &NodeInfo) -> OwnNode {
    // A server writes both `IDENTITY` and `SCALE_DOWN_DISABLED` whenever its identity is missing, but an older Muster
    // wrote only the first. Reporting the identity as missing makes the server add the second.
    let is_fully_marked = node.annotations.contains_key(SCALE_DOWN_DISABLED);
    OwnNode {
        identity: if is_fully_marked { node.annotations.get(IDENTITY).cloned() } else { None },
        instance: node.annotations.get(INSTANCE).map(|text| text.as_str().into()),
        order: node.labels.get(ORDER).and_then(|word| Order::read(word)),
    }
}

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::address;

    use super::*;
    use crate::engine::k3s::testing::node_of;
    use crate::engine::testing::with_engine;

    #[test]
    fn a_node_has_its_identity_only_once_it_is_fully_marked() {
        let mut node = NodeInfo::default();
        node.annotations.extend([(IDENTITY.into(), "a1".into()), (INSTANCE.into(), "aws:///a/i-1".into())]);
        node.labels.insert(ORDER.into(), "reboot".into());
        let own = to_own_node(&node);
        assert_eq!(
            (own.identity, own.instance, own.order),
            (None, Some("aws:///a/i-1".into()), Some(Order::Reboot))
        );

        node.annotations.insert(SCALE_DOWN_DISABLED.into(), "true".into());
        assert_eq!(to_own_node(&node).identity.as_deref(), Some("a1"));
    }

    #[test]
    fn healing_learns_of_the_own_node_and_of_peers_from_which_no_datagram_has_come() {
        with_engine(async |real, seen| {
            real.k3s.assume_probe(|facts| node_of(facts).labels.extend([(ORDER.into(), "server".into())]));
            let found =
                real.read_healing(seen.now, &seen.record, &seen.peers, &seen.k3s, Requests::default()).await;
            assert_eq!(found.node.yes().unwrap().order, Some(Order::Server));
            assert!(found.tombstone.is_absent());
            assert_eq!(found.wal, Known::Yes(()));
            assert_eq!(Vec::from_iter(found.unproven_addresses), [address(2), address(3)]);
        });
    }
}
