use muster_core::config::pools::{AGENTS, SERVERS};
use muster_core::config::testing::settings;

use super::*;
use crate::objects::testing::stored;

const DEDICATED: &str = "dedicated=servers:NoExecute";

fn pool(name: &str, labels: &str, taints: &str) -> Pools {
    let labels = labels.split_whitespace().map(|text| labels::parse(text).unwrap()).collect();
    let taints = taints.split_whitespace().map(str::to_owned).collect();
    Pools::from([(name, Pool { labels, taints })])
}

fn register(command: &str, labels: Value, taints: &[&str]) -> NodeInfo {
    let taint = |text: &&str| {
        let (key, effect) = text.split_once(':').unwrap();
        parse(text).unwrap_or_else(|| Taint::new(key, None, effect))
    };
    let taints: Vec<Taint> = taints.iter().map(taint).collect();
    let mut node = stored(json!({ "metadata": { "labels": labels }, "spec": { "taints": taints } }));
    start_k3s(&mut node, command);
    node
}

fn start_k3s(node: &mut NodeInfo, command: &str) {
    node.annotations.insert(NODE_ARGUMENTS.to_owned(), json!(Vec::from_iter(command.split(' '))).to_string());
}

fn apply(node: &mut NodeInfo, patch: Option<Value>) {
    let Some(patch) = patch else { return };
    let changed = predict(node, &patch);
    node.labels = changed.labels;
    node.taints = changed.taints;
    let record = patch["metadata"]["annotations"][APPLIED].as_str().unwrap();
    node.annotations.insert(APPLIED.to_owned(), record.to_owned());
}

/// Updates a Node, and checks that one write was enough.
fn update_under(node: &mut NodeInfo, pools: &Pools, tenants: &Tenants) {
    let patch = NodeUpdate::new(node, pools, None).build_patch(tenants);
    apply(node, patch);
    assert_eq!(NodeUpdate::new(node, pools, None).build_patch(tenants), None);
}

fn update(node: &mut NodeInfo, pools: &Pools) {
    update_under(node, pools, &Tenants::default());
}

fn with_local_volume() -> Tenants {
    Tenants::of(&NodeInfo::default(), Vec::new(), &["n/db".to_owned()], &mut Default::default())
}

fn list_taints(node: &NodeInfo) -> Vec<String> {
    node.taints.iter().map(Taint::text).collect()
}

#[test]
fn a_change_removes_what_muster_has_set_and_nothing_of_an_operator() {
    let mut node =
        register("agent", json!({ POOL_LABEL: "gpu", "same": "1" }), &["own:NoSchedule", STARTUP_TAINT]);
    update(&mut node, &pool("gpu", "", ""));

    update(&mut node, &pool("gpu", "a=1 edited=1 same=1", "gpu=true:NoSchedule own:NoSchedule"));
    assert_eq!(json!(node.labels), json!({ POOL_LABEL: "gpu", "a": "1", "edited": "1", "same": "1" }));
    assert_eq!(list_taints(&node), ["own:NoSchedule", "gpu=true:NoSchedule"]);

    node.labels.insert("edited".to_owned(), "2".to_owned());
    update(&mut node, &pool("gpu", "b=1", ""));
    assert_eq!(json!(node.labels), json!({ POOL_LABEL: "gpu", "b": "1", "edited": "2", "same": "1" }));
    assert_eq!(list_taints(&node), ["own:NoSchedule"]);
}

#[test]
fn a_label_that_the_previous_release_has_set_becomes_musters() {
    let mut node = register("agent", json!({ "tier": "work", "own": "1" }), &[]);
    update(&mut node, &pool(AGENTS, "tier=work", ""));
    update(&mut node, &Pools::default());

    assert_eq!(json!(node.labels), json!({ "own": "1" }));
}

#[test]
fn a_new_node_takes_no_pods_until_its_role_and_its_pool_are_known() {
    let pools = pool(SERVERS, "", DEDICATED);
    let mut misspelt = register("agent", json!({ POOL_LABEL: "gpi" }), &[STARTUP_TAINT]);
    update(&mut misspelt, &pools);
    assert_eq!(list_taints(&misspelt), [STARTUP_TAINT]);

    let mut server = register("server", json!({}), &[STARTUP_TAINT]);
    update(&mut server, &pools);
    assert_eq!(list_taints(&server), [STARTUP_TAINT]);
    assert_eq!(list_differences(&server, &pools, None), [format!("still has the taint {STARTUP_TAINT}")]);

    server.roles.push("control-plane".to_owned());
    update(&mut server, &pools);
    assert_eq!(list_taints(&server), [DEDICATED]);
    assert!(list_differences(&server, &pools, None).is_empty());
}

#[test]
fn changed_flags_reach_the_node_and_a_taint_that_a_plugin_has_removed_stays_away() {
    let none = Pools::default();
    let flags = "agent --node-taint cni:NoExecute,old:NoSchedule --node-label old=1,kept=1";
    let mut node = register(flags, json!({ "old": "1", "kept": "1" }), &["cni:NoExecute", "old:NoSchedule"]);
    update(&mut node, &none);
    node.taints.remove(0);
    update(&mut node, &none);

    start_k3s(&mut node, "agent --node-taint cni:NoExecute --node-taint new:NoSchedule --node-label kept=1");
    update(&mut node, &none);

    assert_eq!(list_taints(&node), ["new:NoSchedule"]);
    assert_eq!(json!(node.labels), json!({ "kept": "1" }));
}

#[test]
fn a_worker_gains_nothing_by_lying_about_its_flags_or_its_pool() {
    let pools = pool(SERVERS, "node-restriction.kubernetes.io/trusted=yes", "");
    let labels =
        json!({ POOL_LABEL: SERVERS, "node-restriction.kubernetes.io/pci": "no", labels::ORDER: "reboot" });
    let mut node = register("agent", labels.clone(), &[]);
    update(&mut node, &pools);
    node.taints.extend(parse("quarantine:NoSchedule"));

    let claims = "server --node-label node-restriction.kubernetes.io/pci=no,muster.internal/order=reboot,k8s.io/a=b \
                  --node-taint quarantine:NoSchedule,node.kubernetes.io/out-of-service:NoExecute,a:Wrong,%:NoSchedule";
    for command in [claims, "agent"] {
        start_k3s(&mut node, command);
        update(&mut node, &pools);
        assert_eq!(json!(node.labels), labels);
        assert_eq!(list_taints(&node), ["quarantine:NoSchedule"]);
    }
}

#[test]
fn a_weakened_taint_is_completed_once_no_pod_objects_and_goes_with_its_setting() {
    for (pools, command) in
        [(pool(AGENTS, "", DEDICATED), "agent"), (Pools::default(), "agent --node-taint D")]
    {
        let mut node = register("agent", json!({}), &[]);
        update(&mut node, &Pools::default());
        start_k3s(&mut node, &command.replace('D', DEDICATED));

        let database = with_local_volume();
        update_under(&mut node, &pools, &database);
        assert_eq!(list_taints(&node), ["dedicated=servers:PreferNoSchedule"]);
        assert_eq!(list_weakened(&node), [DEDICATED]);

        update(&mut node, &pools);
        update_under(&mut node, &pools, &database);
        assert_eq!((list_taints(&node), list_weakened(&node).len()), (vec![DEDICATED.to_owned()], 0));

        start_k3s(&mut node, "agent");
        update(&mut node, &Pools::default());
        assert!(node.taints.is_empty());
    }
}

#[test]
fn a_server_that_was_promoted_without_a_record_exchanges_its_taints() {
    let mut k3s = settings(&[]).k3s;
    k3s.agent_config.insert("node-taint+".into(), json!("spot:NoExecute"));
    let mut node = register(
        &format!("server --node-taint {DEDICATED}"),
        json!({}),
        &["spot:NoExecute", "own:NoSchedule"],
    );

    let promotion = NodeUpdate::for_promoted(&node, &Pools::default(), &k3s).unwrap();
    let patch = promotion.build_patch(&Tenants::default());
    apply(&mut node, patch);

    assert_eq!(list_taints(&node), ["own:NoSchedule", DEDICATED]);
    assert!(NodeUpdate::for_promoted(&node, &Pools::default(), &k3s).is_none());
}

#[test]
fn the_zone_stays_while_its_machine_is_off_and_a_configured_one_wins() {
    let mut node = register("agent", json!({}), &[]);
    let configured = pool(AGENTS, "topology.kubernetes.io/zone=x", "");
    for (pools, zone, label) in
        [(Pools::default(), Some("a"), "a"), (Pools::default(), None, "a"), (configured, Some("a"), "x")]
    {
        let patch = NodeUpdate::new(&node, &pools, zone).build_patch(&Tenants::default());
        apply(&mut node, patch);
        assert_eq!(node.labels[zones::LABEL], label);
    }
}

#[test]
fn a_promotion_removes_no_label_and_a_deleted_setting_still_does() {
    let mut node = register("agent --node-label disk=ssd", json!({ "disk": "ssd" }), &[]);
    let pools = pool(AGENTS, "tier=work", "");
    update(&mut node, &pools);

    start_k3s(&mut node, "server");
    update(&mut node, &pools);
    node.roles.push("etcd".to_owned());
    update(&mut node, &pools);
    assert_eq!(json!(node.labels), json!({ "disk": "ssd", "tier": "work" }));

    update(&mut node, &Pools::default());
    assert_eq!(json!(node.labels), json!({ "disk": "ssd" }));
}

#[test]
fn a_weakened_taint_is_not_completed_while_the_node_is_drained_or_down() {
    let (mut node, pools) = (register("agent", json!({}), &[]), pool(AGENTS, "", DEDICATED));
    update_under(&mut node, &pools, &with_local_volume());

    let mut drained = Tenants::default();
    drained.may_have_absent_pods = true;
    update_under(&mut node, &pools, &drained);

    assert_eq!(list_taints(&node), ["dedicated=servers:PreferNoSchedule"]);
}

#[test]
fn a_worker_that_publishes_its_flags_late_cannot_drop_an_administrators_taint() {
    let mut node = register("agent", json!({}), &[]);
    node.annotations.remove(NODE_ARGUMENTS);
    update(&mut node, &Pools::default());
    node.taints.extend(parse("quarantine:NoSchedule"));

    for command in ["agent --node-taint quarantine:NoSchedule", "agent"] {
        start_k3s(&mut node, command);
        update(&mut node, &Pools::default());
    }
    assert_eq!(list_taints(&node), ["quarantine:NoSchedule"]);
}

#[test]
fn a_node_lacks_what_its_pool_has_until_it_is_updated() {
    let pools = pool("gpu", "a=1", "gpu=true:NoSchedule");
    let mut node = register("agent", json!({ POOL_LABEL: "gpu" }), &[]);
    assert_eq!(
        list_differences(&node, &pools, Some("gpu")),
        ["lacks the label a=1", "lacks the taint gpu=true:NoSchedule"]
    );
    assert!(NodeUpdate::new(&node, &pools, None).adds_taint());

    update(&mut node, &pools);
    assert!(list_differences(&node, &pools, Some("gpu")).is_empty());
    assert!(!NodeUpdate::new(&node, &pools, None).adds_taint());
}
