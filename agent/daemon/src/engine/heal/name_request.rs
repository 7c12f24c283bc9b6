//! Frees a node name for a machine that asks to join under it, by deleting the old Node and k3s's node password.

use muster_core::control_loop::Outcome;
use muster_core::types::NodeId;
use muster_kube::{KubeApi, former_server};

use super::census::node_seen;

pub(super) struct NameRequest<'a> {
    pub(super) name: &'a str,
    pub(super) requester: &'a NodeId,
    /// Whether gossip has seen the name's last owner die.
    pub(super) seen_dead: bool,
    pub(super) is_agent: bool,
}

impl NameRequest<'_> {
    /// Deletes the old Node or, once that is gone, its password. A former server that returns as an agent keeps its
    /// own Node, and loses only the password.
    pub(super) async fn grant(&self, api: &KubeApi<'_>) -> anyhow::Result<Outcome> {
        let Self { name, requester: by, seen_dead, is_agent } = *self;
        if let Some(node) = api.node(name).await.into_result()? {
            let keeps_node = is_agent && former_server::belongs_to(&node, by);
            if !keeps_node {
                let is_owner_gone = seen_dead || node_seen(&node).is_kubelet_silent();
                if !is_owner_gone {
                    return Ok(Outcome::Refused(format!("the kubelet of node {name} answers")));
                }
                return Ok(self.report("node", api.delete_node(name, &node.uid).await?));
            }
            api.merge_node(name, former_server::build_agent_patch(by), Some(&node.uid)).await?;
        }

        let Some(uid) = api.node_password(name).await.into_result()? else { return Ok(Outcome::AlreadySo) };
        Ok(self.report("node password", api.delete_node_password(name, &uid).await?))
    }

    fn report(&self, what: &str, was_deleted: bool) -> Outcome {
        if !was_deleted {
            return Outcome::AlreadySo;
        }
        tracing::warn!(
            node = self.name,
            new_identity = self.requester.short(),
            "{what} removed: a new machine of this name asks to join"
        );
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::id;
    use muster_core::types::labels::IDENTITY;
    use serde_json::json;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    const NODE: &str = "/api/v1/nodes/node2";
    const PASSWORD: &str = "/api/v1/namespaces/kube-system/secrets/node2.node-password.k3s";
    const WORKING: Idle = Idle(|_, _| None);

    fn request(by: &NodeId) -> NameRequest<'_> {
        NameRequest { name: "node2", requester: by, seen_dead: true, is_agent: false }
    }

    /// `ready` is the condition of the Node, if there is one.
    fn list_deleted(world: Idle, ready: Option<&str>, request: NameRequest<'_>) -> Vec<&'static str> {
        let machine = Machine::new(world);
        let mut objects = vec![PASSWORD];
        machine.with_story(|_, outside| {
            outside.api.put(PASSWORD, json!({}));
            outside.api.remove(NODE);
            if let Some(ready) = ready {
                let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
                outside.api.put(
                    NODE,
                    json!({ "metadata": { "annotations": { IDENTITY: id(2) } }, "status": status }),
                );
                objects.push(NODE);
            }
        });

        let outcome = machine.call_api(async |api| request.grant(api).await);
        objects.retain(|path| machine.with_story(|_, outside| !outside.api.has(path)));
        assert_eq!(matches!(outcome, Ok(Outcome::Done)), !objects.is_empty(), "{outcome:?}");
        objects
    }

    #[test]
    fn a_node_goes_only_if_gossip_or_kubernetes_has_lost_its_machine() {
        for (ready, seen_dead, deleted) in [
            ("True", false, &[][..]),
            ("False", false, &[]),
            ("Unknown", false, &[NODE]),
            ("True", true, &[NODE]),
        ] {
            assert_eq!(
                list_deleted(WORKING, Some(ready), NameRequest { seen_dead, ..request(&id(9)) }),
                deleted,
                "{ready}"
            );
        }
    }

    #[test]
    fn only_a_server_that_returns_as_an_agent_keeps_its_node() {
        for (by, is_agent, deleted) in [(2, true, PASSWORD), (2, false, NODE), (9, true, NODE)] {
            assert_eq!(
                list_deleted(WORKING, Some("Unknown"), NameRequest { is_agent, ..request(&id(by)) }),
                [deleted]
            );
        }
    }

    #[test]
    fn a_demoted_server_gets_its_name_while_its_node_is_still_ready() {
        for (by, deleted) in [(2, &[PASSWORD][..]), (9, &[])] {
            let by = id(by);
            let request = NameRequest { is_agent: true, seen_dead: false, ..request(&by) };
            assert_eq!(list_deleted(WORKING, Some("True"), request), deleted);
        }
    }

    #[test]
    fn a_password_goes_only_if_the_api_itself_says_that_there_is_no_node() {
        assert_eq!(list_deleted(WORKING, None, request(&id(9))), [PASSWORD]);

        let behind_proxy =
            Idle(|_, request| (request.uri().path() == NODE).then(|| reply(404, "no such page")));
        assert!(list_deleted(behind_proxy, Some("True"), request(&id(9))).is_empty());
    }

    #[test]
    fn an_object_that_was_replaced_after_its_check_stays() {
        for ready in [Some("Unknown"), None] {
            let replaces = Idle(|outside, request| {
                if request.method() == "DELETE" {
                    outside.api.put(request.uri().path(), json!({}));
                }
                None
            });
            assert!(list_deleted(replaces, ready, request(&id(9))).is_empty());
        }
    }
}
