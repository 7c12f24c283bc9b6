//! Pods on a real k3s: the lab's web service, and how its manifests reach a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::host::Host;
use crate::lab::Lab;
use crate::setup::images::TEST_IMAGE;
use crate::{wait, wire};

/// The port at which every host forwards to the web service.
pub const WEB_NODE_PORT: u16 = 30080;
/// The port of a web server in its pod.
pub const POD_PORT: u16 = 8080;
/// A web server's response, which the name of its host follows.
const GREETING: &str = "hello from ";

/// Creates or updates objects through a server.
///
/// # Errors
/// kubectl fails.
pub fn apply(server: &Host, objects: &[Value]) -> Result<()> {
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
    let kubectl = server.enter()?.args(["k3s", "kubectl", "apply", "--validate=false", "-f", "-"]);
    kubectl.input(list.to_string()).within(Duration::from_secs(90)).ok().map(drop)
}

/// The template of a pod whose web server names its host. `prepare` is a shell line that runs first.
pub fn web_pod(app: &str, prepare: &str) -> Value {
    let script = format!(
        "trap exit TERM; mkdir -p /www/cgi-bin; echo \"{GREETING}$HOST\" > /www/index.html; {prepare}\n\
         httpd -f -p {POD_PORT} -h /www & wait"
    );
    // Kubernetes moves the pods of a dead host after five minutes by default.
    let leaves = |taint: &str| json!({ "key": format!("node.kubernetes.io/{taint}"), "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10 });
    json!({
        "metadata": { "labels": { "app": app } },
        "spec": {
            "terminationGracePeriodSeconds": 5,
            "tolerations": [leaves("unreachable"), leaves("not-ready")],
            "containers": [{
                "name": "web", "image": TEST_IMAGE, "command": ["sh", "-c", script],
                "env": [{ "name": "HOST", "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } } }],
                "readinessProbe": { "tcpSocket": { "port": POD_PORT }, "periodSeconds": 3 },
            }],
        },
    })
}

/// A Deployment of such pods, spread over the hosts.
pub fn deployment(app: &str, replicas: usize, prepare: &str) -> Value {
    let selector = json!({ "matchLabels": { "app": app } });
    let mut pod = web_pod(app, prepare);
    pod["spec"]["topologySpreadConstraints"] = json!([{
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor", "labelSelector": selector,
    }]);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": app },
        "spec": { "replicas": replicas, "selector": selector, "template": pod },
    })
}

/// Starts the Service `web` with a pod for each host.
///
/// # Errors
/// kubectl fails.
pub fn start_web(lab: &Lab, server: &Host) -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web" },
        "spec": {
            "type": "NodePort", "selector": { "app": "web" },
            "ports": [{ "port": 80, "targetPort": POD_PORT, "nodePort": WEB_NODE_PORT }],
        },
    });
    apply(server, &[deployment("web", lab.hosts.len(), ""), service])
}

/// The URL of the web service at a host.
pub fn web_url(host: &Host) -> String {
    format!("http://{}:{WEB_NODE_PORT}/", host.address())
}

/// Queries the web service at one host until pods on `wanted` hosts have answered. Returns the names of those
/// hosts.
///
/// # Errors
/// Fewer have answered in time.
pub fn web_answers(lab: &Lab, at: &Host, wanted: usize, within: Duration) -> Result<BTreeSet<String>> {
    let mut hosts = BTreeSet::new();
    let answered = wait::until("the web service answers", within, Duration::from_millis(200), || {
        let page = wire::get(&lab.net(), None, &web_url(at), Duration::from_secs(2)).unwrap_or_default();
        hosts.extend(String::from_utf8_lossy(&page).trim().strip_prefix(GREETING).map(str::to_owned));
        Ok((hosts.len() >= wanted).then_some(()))
    });
    answered.with_context(|| format!("pods on {wanted} hosts should answer, and those on {hosts:?} did"))?;
    Ok(hosts)
}
