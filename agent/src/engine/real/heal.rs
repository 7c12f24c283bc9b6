//! What healing sees and does on this machine.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::Real;
use super::survey::{Questions, Surveyor, node_seen};
use crate::core::labels::{IDENTITY, ORDER};
use crate::core::{Known, NodeId, Upgrade, Why, chain, lock};
use crate::decide::Observed;
use crate::decide::heal::{HealSeen, LeaveRequest, NodeSeen, Order, Remedy, Requests, ended, wants_turn};
use crate::engine::{ClusterOps, EtcdMember, NodeChange, Outcome, carry_out, requests};
use crate::gossip::Role;
use crate::k3s::etcd::EtcdApi;
use crate::k3s::kube::NodeInfo;
use crate::k3s::{K3sRole, loopback};
use crate::ledger::{Data, Record};
use crate::report::StatusVitals;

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

    /// This machine's Kubernetes client. A server uses its admin certificate. An agent uses its kubelet's,
    /// which may cordon its own Node and evict its own pods.
    fn speaker(&self) -> Surveyor {
        let agent = matches!(lock(&self.ledger).record().data, Data::Member { role: Role::Agent, .. });
        let role = if agent { K3sRole::Agent } else { K3sRole::Server };
        Surveyor { role, ..self.surveyor() }
    }

    /// Adds what healing needs to the observation.
    pub(super) fn observe_healing(&mut self, seen: &mut Observed, record: &Record) {
        let server = record.is_member_server();
        let serves = seen.serves();
        let members = seen.k3s.members.yes();
        let ask = members.into_iter().flatten().filter_map(|member| member.address).collect();
        let names = members.into_iter().flatten().map(|member| member.node.clone()).collect();
        let ended = ended(&seen.peers.peers, &seen.discovery.terminated).map(str::to_owned).collect();
        let surveyor = self.surveyor();
        seen.address = self.observe_address(seen, &surveyor, &ask);
        self.vitals.keep(server && seen.k3s.voter.yes().is_some(), &surveyor);
        self.k3s.check_certificates(seen.now);
        self.survey.keep(serves, || surveyor, Questions { ask, names, ended });
        let notice = seen.discovery.ending.clone().filter(|_| self.settings.healing.notices);
        let (leave, stays) = match self.leave_request() {
            Ok(leave) => (leave, None),
            // An unreadable request may be the one that keeps a departed machine out. A member keeps running.
            Err(why) if record.data == Data::None => {
                (Some(LeaveRequest { reason: why.detail.to_string() }), None)
            }
            Err(why) => (None, Some(why)),
        };
        let heard = self.gossip.speakers();
        let claimed = seen.peers.live().map(|claim| claim.address);
        let mut heal = HealSeen {
            mute: claimed.filter(|address| !heard.contains(address)).collect(),
            requests: Requests { leave, stays, notice, drill: self.drill(seen.now), ..Requests::default() },
            terminated: seen.discovery.terminated.clone(),
            ..HealSeen::default()
        };
        self.survey.fill(seen.now, &mut heal);
        heal.restart = self.observe_restarts(seen.now, record);
        heal.requests.keys = requests::read(&self.settings.state_dir, |_| server).unwrap_or_default();
        // Clear a request that was accepted or superseded.
        let counts = |wanted: &Upgrade| Some(wanted) > record.wanted();
        heal.requests.upgrade = requests::read(&self.settings.state_dir, counts).unwrap_or_default();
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
        self.survey.ask_for_turn(wants_turn(seen));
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

    /// An operator's request that this machine leaves.
    pub(super) fn leave_request(&self) -> Result<Option<LeaveRequest>, Why> {
        let persistent = requests::read(&self.settings.state_dir, |_| true)?;
        if persistent.is_some() { Ok(persistent) } else { requests::read(&self.settings.run_dir, |_| true) }
    }

    pub(super) async fn heal(&mut self, remedy: Remedy, why: &Why) -> Outcome {
        let outcome = carry_out(self, &remedy).await;
        tracing::warn!(rule = %why.rule, ?outcome, "{}", why.detail);
        outcome
    }

    /// Writes this machine's identity on its Node, so that a replacement of the same name is recognised.
    pub(super) async fn mark(&mut self) -> Outcome {
        // Only a member has a Node that its own k3s registered.
        if !lock(&self.ledger).record().is_member_server() {
            return Outcome::Refused("this node is not a server".to_owned());
        }
        let fields = json!({ "metadata": { "annotations": { IDENTITY: self.node.id.as_str() } } });
        let outcome = match self.surveyor().kube() {
            Known::Yes(api) => match api.merge_node(&self.node.name, fields, None).await {
                Ok(()) => Outcome::Done,
                Err(error) => Outcome::Failed(chain(&error)),
            },
            Known::Absent => return Outcome::Failed("this server has no admin certificate yet".to_owned()),
            Known::Unknown(unread) => return Outcome::Failed(unread.to_string()),
        };
        self.k3s.forget();
        outcome
    }
}

impl ClusterOps for Real {
    async fn node(&mut self, name: &str) -> Known<NodeSeen> {
        match self.speaker().kube() {
            Known::Yes(api) => api.node(name).await.map(|node| node_seen(&node)),
            Known::Absent => Known::unknown(format!("node {name}"), UNCERTIFIED),
            Known::Unknown(unread) => Known::Unknown(unread),
        }
    }

    async fn members(&mut self) -> Known<Vec<EtcdMember>> {
        let one = |member: &crate::k3s::facts::ListedMember| EtcdMember {
            id: member.id,
            seen: super::k3s::member(member),
        };
        let members = self.k3s.probe_now().await.live.and_then(|live| live.members);
        members.map(|members| members.iter().map(one).collect())
    }

    async fn remove(&mut self, member: &EtcdMember) -> Outcome {
        let removed = match EtcdApi::local(&self.http, &self.k3s.paths) {
            Known::Yes(etcd) => etcd.remove_member(member.id).await,
            Known::Absent => Err("this server has no certificates for etcd".to_owned()),
            Known::Unknown(unread) => Err(unread.to_string()),
        };
        self.k3s.forget();
        done(removed)
    }

    async fn delete_node(&mut self, node: &NodeSeen) -> Outcome {
        // This server's etcd ends with its Node: clients go elsewhere first. The next turn asks the guard again.
        if node.name == self.node.name && !self.ready.may_stop() {
            return Outcome::Begun;
        }
        let result = match self.speaker().kube() {
            Known::Yes(api) => api.delete_node(&node.name, &node.uid).await.map_err(|error| chain(&error)),
            Known::Absent => Err(UNCERTIFIED.to_owned()),
            Known::Unknown(unread) => Err(unread.to_string()),
        };
        self.k3s.forget();
        done(result)
    }

    async fn change_node(&mut self, node: &NodeSeen, change: NodeChange<'_>) -> Outcome {
        match change {
            NodeChange::Settle => self.survey.forget_drain(&node.name),
            NodeChange::Labels(_) => self.survey.forget_labels(),
            NodeChange::Order(_) | NodeChange::Gone(_) => {}
        }
        let speaker = self.speaker();
        let api = match speaker.kube() {
            Known::Yes(api) => api,
            Known::Absent => return Outcome::Failed(UNCERTIFIED.to_owned()),
            Known::Unknown(unread) => return Outcome::Failed(unread.to_string()),
        };
        let (name, uid) = (&node.name, &node.uid);
        let label = |labels| api.merge_node(name, json!({ "metadata": { "labels": labels } }), Some(uid));
        let result = match change {
            NodeChange::Gone(gone) => api.tell_gone(name, uid, gone).await,
            NodeChange::Order(order) => label(json!({ ORDER: order.word() })).await,
            NodeChange::Labels(labels) => label(json!(labels)).await,
            NodeChange::Settle => api.uncordon(name, uid).await,
        };
        result.map_or_else(|error| Outcome::Failed(chain(&error)), |()| Outcome::Done)
    }

    async fn drain(&mut self, node: &NodeSeen, returns: bool) -> Outcome {
        let leaves = !returns && node.name == self.node.name;
        let begun = self.survey.drain(self.speaker(), node, leaves, self.settings.healing.drain);
        if begun { Outcome::Begun } else { Outcome::Refused("another machine is being drained".to_owned()) }
    }

    fn is_drained(&self, name: &str) -> bool {
        self.survey.is_drained(name)
    }
}

const UNCERTIFIED: &str = "this machine has no certificate for Kubernetes yet";

fn done(result: Result<bool, String>) -> Outcome {
    match result {
        Ok(true) => Outcome::Done,
        Ok(false) => Outcome::AlreadySo,
        Err(error) => Outcome::Failed(error),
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
