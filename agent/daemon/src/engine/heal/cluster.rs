//! Changes Nodes and etcd members for healing. Also reads the fresh facts for a guard. The healer is the server
//! that holds the Lease for healing. Its survey periodically reads the members, and the Nodes (the "census").

use std::collections::BTreeSet;

use muster_core::control_loop::{ClusterOps, DrainFor, EtcdMember, NodeChange, Outcome, carry_out};
use muster_core::decide::Observed;
use muster_core::decide::guard::{GuardFacts, Question, Quorum};
use muster_core::decide::heal::{NodeSeen, Order, Remedy};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Data;
use muster_core::types::labels::{CORDONED, IDENTITY, INSTANCE, ORDER, SCALE_DOWN_DISABLED};
use muster_core::types::{Datastore, Instance, Known, MemberSeen, NodeId, Why, chain, lock, try_yes};
use muster_k3s::etcd::EtcdApi;
use muster_k3s::facts::ListedMember;
use muster_kube::former_server::FORMER_SERVER;
use muster_kube::pools::NodeUpdate;
use muster_kube::{CONTROL_PLANE, NodeInfo};
use muster_sys::edge::clock;
use serde_json::{Value, json};

use super::census::inspect_node;
use super::leadership;
use super::name_request::NameRequest;
use super::survey::Surveyor;
use crate::engine::RealWorld;
use crate::engine::k3s::to_member_seen;

impl RealWorld {
    pub async fn answers(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        let mut facts = GuardFacts::new(seen);
        for question in questions {
            match question {
                Question::Quorum => facts.quorum = self.quorum_now().await,
                Question::Reach(address) => {
                    facts.reach = Known::Yes(self.surveyor().reach(*address).await);
                }
                Question::Node(name) => facts.node = self.node_now(name).await,
                Question::ServerDown => facts.server_down = self.k3s.server_is_down().await,
            }
        }
        // Check the healer's Lease last, because it may have expired while the questions were answered.
        facts.is_healer = seen.heal.still_holds_healer_lease(&self.healing.survey.lease(), clock::now());
        facts
    }

    /// Reads etcd's members again, and finds which are alive. Only a healthy local etcd proves a quorum at this
    /// moment. Members that are live in gossip are probed as well, because what they have gossiped may be out of
    /// date.
    async fn quorum_now(&self) -> Known<Quorum> {
        let facts = self.k3s.probe_now().await;
        let live = try_yes!(facts.endpoints.as_ref());
        if live.etcd_healthy != Known::Yes(true) {
            return Known::unknown("the members of etcd", "this server's own etcd has no quorum now");
        }
        let members: Vec<MemberSeen> = try_yes!(live.members.as_ref()).iter().map(to_member_seen).collect();

        let view = self.peers.view.borrow().clone();
        let gossiped_voters: BTreeSet<&str> =
            view.live().filter(|claim| claim.votes()).map(|claim| claim.name.as_str()).collect();
        let voter_addresses = members
            .iter()
            .filter(|member| gossiped_voters.contains(member.node.as_str()))
            .filter_map(|member| member.address)
            .collect();
        let reach = self.surveyor().reach_all(&voter_addresses).await;

        let is_own_api_ready = live.api_ready == Known::Yes(true);
        let is_proven_voter = |member: &&MemberSeen| {
            let reach = member.address.and_then(|at| reach.get(&at));
            reach.is_some_and(|reach| reach.proves_vote(is_own_api_ready))
        };
        let mut alive: BTreeSet<String> =
            members.iter().filter(is_proven_voter).map(|member| member.node.clone()).collect();
        // This server does not probe itself. Its etcd was found healthy above.
        if facts.voter() == Known::Yes(true) {
            alive.insert(self.node.name.clone());
        }
        Known::Yes(Quorum { members, alive })
    }

    async fn node_now(&self, name: &str) -> Known<NodeSeen> {
        let surveyor = self.surveyor();
        // Without a certificate no request was sent, so the Node may exist.
        let api = try_yes!(surveyor.kube().or_else(|| Known::unknown("the Node", NO_ADMIN_CERT)));
        let node = try_yes!(api.node(name).await);
        Known::Yes(NodeSeen {
            // A Node with an etcd member is a server, even before k3s has labelled it.
            server: node.etcd_member_name.is_some() || node.is_server(),
            ..inspect_node(&api, &node).await
        })
    }

    /// This machine's Kubernetes client. A server uses its admin certificate. An agent uses its kubelet's,
    /// which may cordon its own Node and evict its own pods.
    pub(crate) fn kube_client(&self) -> Surveyor {
        let agent = matches!(lock(&self.ledger).record().data, Data::Member { role: Role::Agent, .. });
        let role = if agent { K3sRole::Agent } else { K3sRole::Server };
        Surveyor { role, ..self.surveyor() }
    }

    pub async fn heal(&mut self, remedy: Remedy, why: &Why) -> Outcome {
        let outcome = carry_out(self, &remedy).await;
        // After `record_remedy`, the healer waits for a new survey. Cleaning up after a dead machine only amends the
        // last survey instead, because hundreds of such waits would hold up a change of etcd's members.
        if let Remedy::MarkSilent { name, .. } | Remedy::Free { name, .. } | Remedy::Forget { name, .. } =
            &remedy
        {
            let is_deleted = matches!((&remedy, &outcome), (Remedy::Forget { .. }, Outcome::Done));
            self.healing.survey.amend_census(name, is_deleted);
        } else if matches!(outcome, Outcome::Done) {
            self.healing.survey.record_remedy();
        }
        tracing::warn!(rule = %why.rule, ?outcome, "{}", why.detail);
        outcome
    }

    /// Writes this server's identity on its Node, so that a replacement of the same name is recognised. Also keeps the
    /// cluster autoscaler from removing it, and with an external database labels it as a server.
    pub(crate) async fn mark_own_node(&mut self) -> anyhow::Result<Outcome> {
        // Only a member has a Node that its own k3s registered.
        if !lock(&self.ledger).record().is_member_server() {
            return Ok(Outcome::Refused("this node is not a server".to_owned()));
        }
        let build_patch = |node: &NodeInfo| {
            let mut patch = json!({ "metadata": { "annotations": { IDENTITY: self.node.id.as_str() } } });
            if self.database.is_used() {
                patch["metadata"]["labels"] = json!({ CONTROL_PLANE: "true" });
            }
            if !node.annotations.contains_key(SCALE_DOWN_DISABLED) {
                patch["metadata"]["annotations"][SCALE_DOWN_DISABLED] = json!("true");
            }
            patch
        };
        let surveyor = self.surveyor();
        let api = surveyor.kube().required(NO_ADMIN_CERT)?;
        let edit = async {
            let node = api.node(&self.node.name).await.required("this server has no Node yet")?;
            // At the first marking, remove an agent's taints that no record of the Node lists.
            if !node.annotations.contains_key(IDENTITY)
                && let Some(update) =
                    NodeUpdate::for_promoted(&node, &self.settings.pools, &self.settings.k3s)
            {
                api.update_node(&update).await?;
            }
            api.edit_node(&node.name, &node.uid, build_patch).await?;
            anyhow::Ok(Outcome::Done)
        };
        let outcome = edit.await;
        self.k3s.forget_facts();
        outcome
    }

    pub(crate) async fn record_instance(&mut self, instance: &Instance) -> anyhow::Result<Outcome> {
        self.k3s.forget_facts();
        let client = self.kube_client();
        let patch = json!({ "metadata": { "annotations": { INSTANCE: instance } } });
        client.kube().required(NO_CLIENT_CERT)?.merge_node(&self.node.name, patch, None).await?;
        Ok(Outcome::Done)
    }

    pub(crate) async fn remove_node(
        &mut self,
        name: &str,
        by: &NodeId,
        seen_dead: bool,
        is_agent: bool,
    ) -> anyhow::Result<Outcome> {
        let surveyor = self.surveyor();
        let api = surveyor.kube().required(NO_ADMIN_CERT)?;
        let outcome = NameRequest { name, requester: by, seen_dead, is_agent }.grant(&api).await?;
        if outcome == Outcome::Done {
            self.k3s.forget_facts();
        }
        Ok(outcome)
    }
}

impl ClusterOps for RealWorld {
    async fn node(&mut self, name: &str) -> Known<NodeSeen> {
        let client = self.kube_client();
        let api = try_yes!(client.kube().or_else(|| Known::unknown(format!("node {name}"), NO_CLIENT_CERT)));
        let node = try_yes!(api.node(name).await);
        Known::Yes(inspect_node(&api, &node).await)
    }

    async fn members(&mut self) -> Known<Vec<EtcdMember>> {
        let to_etcd_member =
            |listed: &ListedMember| EtcdMember { id: listed.id, seen: to_member_seen(listed) };
        let members = self.k3s.probe_now().await.endpoints.and_then(|live| live.members);
        members.map(|members| members.iter().map(to_etcd_member).collect())
    }

    async fn remove(&mut self, member: &EtcdMember, node: Option<&NodeSeen>) -> Outcome {
        if member.seen.node == self.node.name {
            // A server that had the time to drain also waits until its clients have gone elsewhere.
            if self.healing.survey.drainer.is_drained(&self.node.name)
                && !self.peers.listener.has_traffic_moved_away()
            {
                return Outcome::Begun;
            }
            leadership::hand_over(&self.http, &self.k3s, &self.node.name, &self.peers.view).await;
            self.drivers.prepare_for_k3s_stop().await;
        }
        // With an external database, a server's membership is only a label on its Node.
        if member.seen.datastore == Datastore::Database {
            let Some(node) = node else {
                return Outcome::Refused(format!("node {} is new", member.seen.node));
            };
            let patch = json!({ "metadata": { "labels": { CONTROL_PLANE: null } } });
            let client = self.surveyor();
            let unlabel = async {
                client.kube().required(NO_ADMIN_CERT)?.merge_node(&node.name, patch, Some(&node.uid)).await?;
                Ok(true)
            };
            let removed = unlabel.await;
            self.k3s.forget_facts();
            return to_outcome(removed);
        }

        let etcd =
            EtcdApi::local(&self.http, &self.k3s.paths).required("this server has no certificates for etcd");
        let removed = match etcd {
            Ok(etcd) => etcd.remove_member(member.id).await,
            Err(missing) => Err(missing.into()),
        };
        self.k3s.forget_facts();
        to_outcome(removed)
    }

    async fn delete_node(&mut self, node: &NodeSeen) -> Outcome {
        if node.name == self.node.name {
            // Deleting this server's own Node stops its etcd, so clients must go elsewhere first. The next tick runs
            // the guard again.
            if !self.peers.listener.has_traffic_moved_away() {
                return Outcome::Begun;
            }
            leadership::hand_over(&self.http, &self.k3s, &self.node.name, &self.peers.view).await;
            self.drivers.prepare_for_k3s_stop().await;
        }
        let result = match self.kube_client().kube().required(NO_CLIENT_CERT) {
            Ok(api) => api.delete_node(&node.name, &node.uid).await.map_err(Into::into),
            Err(missing) => Err(missing.into()),
        };
        self.k3s.forget_facts();
        to_outcome(result)
    }

    async fn change_node(&mut self, node: &NodeSeen, change: NodeChange<'_>) -> Outcome {
        if matches!(change, NodeChange::ClearOrderAndCordon) {
            self.healing.survey.drainer.forget_drain(&node.name);
        }
        let kube_client = self.kube_client();
        let api = match kube_client.kube().required(NO_CLIENT_CERT) {
            Ok(api) => api,
            Err(missing) => return Outcome::failed(missing),
        };
        let (name, uid) = (&node.name, &node.uid);
        let merge = |metadata| api.merge_node(name, json!({ "metadata": metadata }), Some(uid));
        let result = match change {
            NodeChange::MarkReadyUnknown => api.mark_silent(name, uid, &clock::wall_text()).await,
            NodeChange::SetOutOfService(gone) => api.set_out_of_service(name, uid, gone).await,
            NodeChange::OrderServer(machine) => {
                let annotations = json!({ FORMER_SERVER: machine.as_str() });
                merge(json!({ "labels": order_labels(node, Order::Server), "annotations": annotations }))
                    .await
            }
            NodeChange::OrderReboot => merge(json!({ "labels": order_labels(node, Order::Reboot) })).await,
            NodeChange::ClearOrderAndCordon => api.uncordon(name, uid).await,
        };
        result.map_or_else(|error| Outcome::Failed(chain(&error)), |()| Outcome::Done)
    }

    async fn drain(&mut self, node: &NodeSeen, purpose: DrainFor) -> Outcome {
        let begun =
            self.healing.survey.drainer.drain(self.kube_client(), node, purpose, self.settings.healing.drain);
        if begun { Outcome::Begun } else { Outcome::Refused("another machine is being drained".to_owned()) }
    }

    fn is_drained(&self, name: &str) -> bool {
        self.healing.survey.drainer.is_drained(name)
    }
}

const NO_ADMIN_CERT: &str = "this server has no admin certificate yet";
const NO_CLIENT_CERT: &str = "this machine has no certificate for Kubernetes yet";

/// The labels that give a Node an order, such as to reboot or to become a server.
fn order_labels(node: &NodeSeen, order: Order) -> Value {
    if node.cordoned {
        return json!({ ORDER: order.word() });
    }
    // The healer selects Nodes by the label `CORDONED`, so a Node that Muster has not cordoned needs it, too. The value
    // "operator" tells Muster not to uncordon the Node afterwards.
    json!({ ORDER: order.word(), CORDONED: "operator" })
}

fn to_outcome(result: anyhow::Result<bool>) -> Outcome {
    match result {
        Ok(true) => Outcome::Done,
        Ok(false) => Outcome::AlreadySo,
        Err(error) => Outcome::failed(error),
    }
}

#[cfg(test)]
mod tests;
