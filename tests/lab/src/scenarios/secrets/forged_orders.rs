//! An agent's own certificates cannot give Muster or k3s an order.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::api_client::Client;
use crate::host::Host;
use crate::net;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "forged-orders",
    "an agent's certificates write what flannel and the kubelet need, but no order; one that is forged while the policy is deleted never counts",
    forge_orders,
)];

const POLICY: &str = "muster-node-protection";
const BINDINGS: &str = "apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const LEAVE: &str = "muster.internal/leave";
const CONFIG_HASH: &str = "k3s.io/node-config-hash";
const FLANNEL_ADDRESS: &str = "flannel.alpha.coreos.com/public-ip";

fn expect_refusal(client: &Client<'_>, method: &str, path: &str, body: &Value) -> Result<()> {
    let text = client.expect(403, method, path, body)?;
    ensure!(text.contains(POLICY), "{method} {path} {body} was not refused by the policy: {text}");
    Ok(())
}

fn label(key: &str, value: &str) -> Value {
    json!({ "metadata": { "labels": { key: value } } })
}

fn annotation(key: &str, value: &str) -> Value {
    json!({ "metadata": { "annotations": { key: value } } })
}

fn condition(kind: &str, status: &str) -> Value {
    json!({ "status": { "conditions": [{ "type": kind, "status": status }] } })
}

fn path_of(host: &Host) -> String {
    format!("api/v1/nodes/{}", host.name)
}

/// What no credential of an agent may write, not even on its own Node.
fn list_forgeries() -> Vec<Value> {
    vec![
        label("muster.internal/destroyed", "true"),
        label("muster.internal/order", "reboot"),
        annotation(LEAVE, "identity nobody 1"),
        annotation("muster.internal/reboot", "boot"),
        annotation("muster.internal/identity", "other"),
        annotation("muster.internal/former-server", "other"),
        annotation("muster.internal/local-claims", "default/other"),
        annotation("etcd.k3s.cattle.io/remove", "true"),
        annotation("etcd.k3s.cattle.io/node-name", "other-0123abcd"),
        annotation("k3s.io/encryption-config-hash", "start-0"),
    ]
}

fn forge_orders(ctx: &mut Context) -> Result<()> {
    let plan = ctx.cluster().agents(1);
    let lab = plan.configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)])).up()?;
    let (server, agent) = (&lab.hosts[0], &lab.hosts[1]);
    await_policy(ctx, server)?;

    check_controller(server, agent)?;
    check_kubelet(server, agent)?;
    check_other_objects(agent)?;
    if lab.real {
        check_service_account(ctx, server, agent)?;
        check_flannel(ctx, server, agent)?;
    }
    forge_without_policy(ctx, server, agent)?;

    Client::of_administrator(server).expect(200, "PATCH", &path_of(agent), &build_leave_order(agent)?)?;
    ctx.until("the agent obeys the same order from an administrator", 90, || {
        let has_left = "test -e /var/lib/muster/leave-order && ! systemctl -q is-active k3s-agent";
        Ok(agent.shell(has_left).ok().map(drop))
    })
}

fn build_leave_order(agent: &Host) -> Result<Value> {
    let identity = agent.status().context("the agent has no status")?.node.id;
    Ok(annotation(LEAVE, &format!("{identity} nobody 1,ignore-budgets")))
}

fn await_policy(ctx: &Context, server: &Host) -> Result<()> {
    let (administrator, path) = (Client::of_administrator(server), format!("{}?dryRun=All", path_of(server)));
    ctx.until("the policy is in force", 60, || {
        let (_, text) = administrator.send("PATCH", &path, &annotation("muster.internal/probe", "true"))?;
        Ok(text.contains("orders on Nodes are protected").then_some(()))
    })
}

/// Every agent has the same certificate, which may patch the status of all Nodes.
fn check_controller(server: &Host, agent: &Host) -> Result<()> {
    let controller = Client::of_agent(agent, "k3s-controller");
    let owner = json!({ "apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "0" });
    let mut forgeries = list_forgeries();
    forgeries.extend([
        annotation("muster.internal/instance", "aws i-0"),
        annotation("k3s.io/node-args", "[]"),
        label("node-role.kubernetes.io/control-plane", "other"),
        label("muster.internal/cordoned", "muster"),
        label("tier", "gold"),
        condition("Ready", "Unknown"),
        condition("NetworkUnavailable", "True"),
        json!({ "metadata": { "annotations": { "k3s.io/hostname": null } } }),
        json!({ "metadata": { "ownerReferences": [owner] } }),
        json!({ "metadata": { "finalizers": ["example.com/held"] } }),
        json!({ "status": { "nodeInfo": { "bootID": "other" } } }),
    ]);

    for host in [server, agent] {
        let path = format!("{}/status", path_of(host));
        controller.expect(200, "PATCH", &path, &annotation("flannel.alpha.coreos.com/lab", "true"))?;
        controller.expect(200, "PATCH", &path, &condition("NetworkUnavailable", "False"))?;
        for forgery in &forgeries {
            expect_refusal(&controller, "PATCH", &path, forgery)?;
        }
    }
    Ok(())
}

fn check_kubelet(server: &Host, agent: &Host) -> Result<()> {
    let kubelet = Client::of_agent(agent, "kubelet");
    let own = path_of(agent);
    kubelet.expect(200, "PATCH", &own, &label("example.com/tier", "gold"))?;
    kubelet.expect(200, "PATCH", &own, &annotation("muster.internal/instance", "aws i-0"))?;
    kubelet.expect(
        200,
        "PATCH",
        &own,
        &json!({ "metadata": { "annotations": { "muster.internal/instance": null } } }),
    )?;
    kubelet.expect(403, "PATCH", &path_of(server), &label("example.com/tier", "gold"))?;
    kubelet.expect(403, "PATCH", &own, &label("node-role.kubernetes.io/etcd", "true"))?;

    // A registration is admitted before the API finds that the Node exists.
    kubelet.expect(409, "POST", "api/v1/nodes", &json!({ "metadata": { "name": agent.name } }))?;
    for mut forgery in list_forgeries() {
        expect_refusal(&kubelet, "PATCH", &own, &forgery)?;
        expect_refusal(&kubelet, "PATCH", &format!("{own}/status"), &forgery)?;
        forgery["metadata"]["name"] = json!(agent.name);
        expect_refusal(&kubelet, "POST", "api/v1/nodes", &forgery)?;
    }
    Ok(())
}

/// Kubernetes's own rules protect these.
fn check_other_objects(agent: &Host) -> Result<()> {
    let paths = [
        "apis/coordination.k8s.io/v1/namespaces/kube-system/leases/muster".to_owned(),
        "api/v1/namespaces/kube-system/configmaps/muster-status".to_owned(),
        "api/v1/namespaces/kube-system".to_owned(),
        format!("{BINDINGS}/{POLICY}"),
    ];
    for name in ["k3s-controller", "kubelet", "kube-proxy"] {
        let client = Client::of_agent(agent, name);
        client.expect(200, "GET", &path_of(agent), &Value::Null)?;
        for path in &paths {
            client.expect(403, "PATCH", path, &label("tier", "gold"))?;
        }
    }
    let status = format!("{}/status", path_of(agent));
    Client::of_agent(agent, "kube-proxy").expect(403, "PATCH", &status, &label("tier", "gold")).map(drop)
}

/// The DaemonSet of another network plugin has such a token on every worker.
fn check_service_account(ctx: &Context, server: &Host, agent: &Host) -> Result<()> {
    let grant = |verb: &str| {
        server.shell(&format!(
            "kubectl create clusterrole cni-{verb} --verb={verb} --resource=nodes &&
             kubectl create clusterrolebinding cni-{verb} --clusterrole=cni-{verb} --serviceaccount=default:cni"
        ))
    };
    server.shell("kubectl create serviceaccount cni")?;
    agent.write(
        "/root/cni",
        format!("Authorization: Bearer {}", server.shell("kubectl create token cni")?.trim()),
    )?;
    let account = Client::of_service_account(agent, "/root/cni");
    let await_success = |patch: &Value| {
        ctx.until("the service account may write", 10, || {
            Ok((account.send("PATCH", &path_of(server), patch)?.0 == 200).then_some(()))
        })
    };

    grant("patch")?;
    await_success(&annotation("example.com/tunnel", "10.0.0.1"))?;
    for forgery in list_forgeries() {
        expect_refusal(&account, "PATCH", &path_of(server), &forgery)?;
    }
    grant("delete")?;
    await_success(&annotation("muster.internal/reboot", "an-earlier-boot"))
}

/// k3s writes its annotations and flannel's again when it starts.
fn check_flannel(ctx: &Context, server: &Host, agent: &Host) -> Result<()> {
    let administrator = Client::of_administrator(server);
    let removal = json!({ "metadata": { "annotations": { FLANNEL_ADDRESS: null, CONFIG_HASH: null } } });
    administrator.expect(200, "PATCH", &path_of(agent), &removal)?;

    agent.shell("systemctl restart k3s-agent")?;
    ctx.until("flannel has registered the agent again", 30, || {
        let node: Value =
            serde_json::from_str(&administrator.expect(200, "GET", &path_of(agent), &Value::Null)?)?;
        let annotations = &node["metadata"]["annotations"];
        let is_back = annotations[FLANNEL_ADDRESS].is_string() && annotations[CONFIG_HASH].is_string();
        Ok(is_back.then_some(()))
    })?;
    let log = agent.shell("journalctl -u k3s-agent --no-pager")?;
    ensure!(!log.contains(POLICY), "the policy has refused a request of k3s itself");
    Ok(())
}

/// This is also the state of a cluster before its upgrade, and after the restore of an old backup.
fn forge_without_policy(ctx: &Context, server: &Host, agent: &Host) -> Result<()> {
    let (administrator, controller) =
        (Client::of_administrator(server), Client::of_agent(agent, "k3s-controller"));
    let has_obeyed = || agent.shell("test -e /var/lib/muster/leave-order").is_ok();
    let order = build_leave_order(agent)?;

    server.shell("systemctl stop muster")?;
    administrator.expect(200, "DELETE", &format!("{BINDINGS}/{POLICY}"), &Value::Null)?;
    ctx.until("the order can be forged", 20, || {
        Ok((controller.send("PATCH", &format!("{}/status", path_of(agent)), &order)?.0 == 200).then_some(()))
    })?;
    ctx.until("the agent says that it ignores the order", 60, || {
        ensure!(!has_obeyed(), "the agent has obeyed a forged order");
        Ok(agent.status_text().filter(|text| text.contains("orders-unprotected")))
    })?;

    server.shell("systemctl start muster")?;
    await_policy(ctx, server)?;
    let node = administrator.expect(200, "GET", &path_of(agent), &Value::Null)?;
    ensure!(!node.contains("ignore-budgets"), "the forged order is still there");
    ctx.until("the agent has read its Node again", 60, || {
        Ok(agent.status_text().filter(|text| !text.contains("orders-unprotected")))
    })?;
    ensure!(!has_obeyed(), "the agent has obeyed a forged order");
    Ok(())
}
