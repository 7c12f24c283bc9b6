//! What healing sees on this machine.

pub(super) mod cluster;
pub(crate) mod leave_order;
pub(super) mod survey;

use std::path::Path;
use std::time::Duration;

use super::Real;
use crate::decide::heal::{HealSeen, Order, Requests};
use crate::decide::{Observed, tasks};
use crate::k3s::kube::NodeInfo;
use crate::k3s::{K3sRole, loopback};
use crate::report::StatusVitals;
use crate::types::labels::{IDENTITY, ORDER};
use crate::types::{Known, NodeId};
use survey::Surveyor;

impl Real {
    pub(super) fn surveyor(&self) -> Surveyor {
        Surveyor {
            http: std::sync::Arc::clone(&self.http),
            paths: self.k3s.paths.clone(),
            id: self.node.id.as_str().to_owned(),
            own: self.node.address,
            loopback: loopback(&self.settings.k3s.service_cidr),
            role: K3sRole::Server,
            target: self.settings.servers,
            labels: !self.settings.labels.is_empty()
                || self.settings.zone.is_some()
                || !self.settings.discovery.clouds.is_empty(),
            wake: std::sync::Arc::clone(&self.wake),
        }
    }

    /// Adds what healing needs to the observation.
    pub(super) fn observe_healing(&mut self, seen: &mut Observed, requests: Requests) {
        let record = &*seen.record;
        self.k3s.check_certificates(seen.now);
        let heard = self.gossip.speakers();
        let claimed = seen.peers.live().map(|claim| claim.address);
        let mut heal = HealSeen {
            mute: claimed.filter(|address| !heard.contains(address)).collect(),
            requests,
            terminated: seen.discovery.terminated.clone(),
            ..HealSeen::default()
        };
        self.survey.fill(seen.now, tasks::surveys(seen), &mut heal);
        heal.restart = self.observe_restarts(seen.now, record);
        if let Some(facts) = self.k3s.facts() {
            heal.own.tombstone = facts.disk.tombstone.clone();
            heal.own.wal = facts.kept();
            if let Known::Yes(live) = &facts.live {
                heal.own.marked = marked(&live.node);
                heal.own.node = live.node.clone().map(|_| ());
                heal.own.order = live.node.yes().and_then(order);
            }
        }
        heal.token = record.certificate.as_ref().and_then(|_| self.rotation.observe(seen.now));
        self.observe_next_release(seen, &mut heal.restart);
        self.observe_trial(seen, &mut heal);
        self.healing.take(seen, &mut heal, self.settings.servers, self.settings.healing.grace);
        if heal.requests.leave.is_none()
            && !heal.restart.reboot
            && heal.drained.as_ref() == Some(&self.node.name)
        {
            // The request to leave was withdrawn, so pods may run here again.
            self.survey.forget_drain(&self.node.name);
            heal.drained = None;
        }
        seen.heal = heal.into();
    }

    /// The health of the local k3s, for the status.
    pub(super) fn vitals(&self, now: Duration) -> StatusVitals {
        let live = self.k3s.facts().and_then(|facts| facts.live.yes());
        let members = live.and_then(|live| live.members.yes()).map_or(&[][..], Vec::as_slice);
        let mut vitals = self.vitals.status(now, members);
        if let Some(etcd) = &mut vitals.etcd {
            etcd.write_limit_seconds = Some(self.settings.host.limits.max_fsync_ms as f64 / 1_000.0);
        }
        let file = |path: &str| {
            let inner = Path::new(path).strip_prefix(&self.k3s.paths.data_dir);
            inner.map_or_else(|_| path.to_owned(), |inner| inner.display().to_string())
        };
        vitals.certificates = self.k3s.certificates().iter().map(|one| (file(&one.path), one.ends)).collect();
        vitals.datastore = self.database.status(now);
        vitals
    }
}

fn marked(node: &Known<NodeInfo>) -> Known<NodeId> {
    match node {
        Known::Yes(node) => {
            node.annotations.get(IDENTITY).map_or(Known::Absent, |text| match text.parse() {
                Ok(id) => Known::Yes(id),
                // A text that is no identity is not this machine's mark.
                Err(_) => Known::Absent,
            })
        }
        // Without a Node there is nothing to mark yet.
        Known::Absent => Known::unknown("this node's Node", "there is none"),
        Known::Unknown(unread) => Known::Unknown(unread.clone()),
    }
}

fn order(node: &NodeInfo) -> Option<Order> {
    node.labels.get(ORDER).and_then(|word| Order::read(word))
}
