//! The row of a pod. Only a real k3s runs pods, and has service accounts.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{REMOVALS, SECRETS, Site, read_token};
use crate::host::Host;
use crate::pods;
use crate::scenarios::Context;
use crate::scenarios::secrets::api_client::Client;
use crate::setup::images::TEST_IMAGE;

const CONFIG_MAPS: &str = "api/v1/namespaces/kube-system/configmaps";

pub(super) fn check(ctx: &mut Context, site: &Site) -> Result<()> {
    if !ctx.binaries.real {
        ctx.skip("the pod of trust-boundaries", "the stand-in runs no pods");
        return Ok(());
    }
    let server = &site.server;
    start_pods(ctx, server)?;
    let token = read_token(server)?;

    let read_file = "cat /etc/muster/token";
    ensure!(server.shell(&format!("kubectl exec mounting -- {read_file}"))?.trim() == token);
    let said = server.refuses(&format!("kubectl exec plain -- {read_file}"))?;
    ensure!(said.contains("No such file"), "{said}");

    let ask_metadata = format!("wget -q -O - {}/user-data", site.metadata.url);
    ensure!(server.shell(&format!("kubectl exec host-network -- {ask_metadata}"))?.trim() == token);
    let said = server.refuses(&format!("kubectl exec plain -- {ask_metadata}"))?;
    ensure!(said.contains("can't connect"), "{said}");

    server.shell(&format!("kubectl exec plain -- wget -q -O - http://{}:7846/ready", server.address()))?;

    let bearer =
        server.shell("kubectl exec plain -- cat /var/run/secrets/kubernetes.io/serviceaccount/token")?;
    server.write_mode("/root/pod", format!("Authorization: Bearer {}", bearer.trim()), 0o600)?;
    let account = Client::of_service_account(server, "/root/pod");
    check_default_rights(server, &account)?;
    check_rights_of_add_on(ctx, server, &account)
}

fn start_pods(ctx: &Context, server: &Host) -> Result<()> {
    let build = |name: &str| {
        let spec =
            json!({ "nodeName": server.name, "containers": [{ "name": "main", "image": TEST_IMAGE }] });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
    };
    let mut mounting = build("mounting");
    mounting["spec"]["volumes"] = json!([{ "name": "host", "hostPath": { "path": "/etc/muster" } }]);
    mounting["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "host", "mountPath": "/etc/muster" }]);
    let mut host_network = build("host-network");
    host_network["spec"]["hostNetwork"] = json!(true);

    pods::apply(server, &[build("plain"), mounting, host_network])?;
    ctx.until("the pods run", 60, || {
        Ok(server.shell("kubectl wait --for condition=Ready pod/plain pod/mounting pod/host-network").ok())
    })?;
    Ok(())
}

fn check_default_rights(server: &Host, account: &Client<'_>) -> Result<()> {
    account.expect(200, "GET", "version", &Value::Null)?;

    let node = format!("api/v1/nodes/{}", server.name);
    let lease = "apis/coordination.k8s.io/v1/namespaces/kube-system/leases/muster";
    let label = json!({ "metadata": { "labels": { "tier": "gold" } } });
    for (method, path, body) in [
        ("GET", SECRETS, &Value::Null),
        ("GET", CONFIG_MAPS, &Value::Null),
        ("PATCH", &node, &label),
        ("PATCH", lease, &label),
    ] {
        account.expect(403, method, path, body)?;
        Client::of_administrator(server).expect(200, method, path, body)?;
    }
    Ok(())
}

/// Add-ons often may patch Nodes and write ConfigMaps. Only the right to delete Nodes lets them give orders.
fn check_rights_of_add_on(ctx: &Context, server: &Host, account: &Client<'_>) -> Result<()> {
    let grant = |name: &str, rights: &str| {
        server.shell(&format!(
            "kubectl create clusterrole {name} {rights} &&
             kubectl create clusterrolebinding {name} --clusterrole={name} --serviceaccount=default:default"
        ))
    };
    let await_status = |wanted: u16, method: &str, path: &str, body: &Value| {
        ctx.until(&format!("{method} {path} gets {wanted}"), 10, || {
            Ok((account.send(method, path, body)?.0 == wanted).then_some(()))
        })
    };
    let expect_refusal = |method: &str, path: &str, body: &Value| {
        let text = account.expect(403, method, path, body)?;
        ensure!(text.contains("may delete Nodes"), "the policy has not refused {method} {path}: {text}");
        Ok(())
    };
    let node = format!("api/v1/nodes/{}", server.name);
    let order = json!({ "metadata": { "annotations": { "muster.internal/reboot": "an-earlier-boot" } } });
    let record = json!({ "metadata": { "name": "muster-removed" } });
    let note = json!({ "data": { "note": "refers to no machine" } });

    grant("add-on", "--verb=create,patch --resource=nodes,configmaps")?;
    await_status(201, "POST", CONFIG_MAPS, &json!({ "metadata": { "name": "add-on" } }))?;
    expect_refusal("PATCH", &node, &order)?;
    expect_refusal("POST", CONFIG_MAPS, &record)?;
    account.expect(201, "POST", "api/v1/namespaces/default/configmaps", &record)?;
    Client::of_administrator(server).expect(201, "POST", CONFIG_MAPS, &record)?;
    expect_refusal("PATCH", REMOVALS, &note)?;

    grant("node-remover", "--verb=delete --resource=nodes")?;
    await_status(200, "PATCH", REMOVALS, &note)?;
    await_status(200, "PATCH", &node, &order)
}
