//! A web site behind k3s's ingress, and a visitor who keeps asking for it.

mod balancer;
pub mod plain;
mod report;
mod visitor;

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

pub use self::balancer::HealthCheck;
pub use self::report::{Report, Tally};
pub use self::visitor::Visitor;
use crate::add_ons::RESOLVES;
use crate::host::Host;
use crate::pods::{self, POD_PORT};

/// The site counts as up after this time without a failed request.
pub const QUIET_TIME: Duration = Duration::from_secs(10);
/// The longest gap at the floating address while the API or Muster is down.
pub const MAX_GAP: Duration = Duration::from_secs(2);
/// The same after its holder has lost its power.
pub const MAX_POWER_CUT_GAP: Duration = Duration::from_secs(5);
const NAME: &str = "site";
const PAGE: &str = "/cgi-bin/visit";
/// The page's text if its pod has resolved a name.
const RESOLVED: &str = "name resolved";

/// The site follows Kubernetes's advice: spread replicas, a budget, a probe, and a pause before a pod stops.
pub fn build_objects() -> [Value; 4] {
    let install_page = format!(
        "cat > /www{PAGE} <<'END'\n#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\n\
         {RESOLVES} && echo {RESOLVED}\nEND\nchmod +x /www{PAGE}"
    );
    let mut deployment = pods::deployment(NAME, 3, &install_page);
    let pod = &mut deployment["spec"]["template"]["spec"];
    pod["tolerations"] = json!([]);
    pod["terminationGracePeriodSeconds"] = json!(15);
    pod["containers"][0]["lifecycle"] = json!({ "preStop": { "sleep": { "seconds": 8 } } });

    let budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": NAME },
        "spec": { "minAvailable": 2, "selector": { "matchLabels": { "app": NAME } } },
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": NAME },
        "spec": { "selector": { "app": NAME }, "ports": [{ "port": POD_PORT }] },
    });
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": { "name": NAME },
        "spec": { "rules": [{ "http": { "paths": [{
            "path": "/", "pathType": "Prefix",
            "backend": { "service": { "name": NAME, "port": { "number": POD_PORT } } },
        }] } }] },
    });
    [deployment, budget, service, ingress]
}

/// Whether the site, Traefik and CoreDNS each have several pods, which are all ready and up to date.
///
/// # Errors
/// The API does not answer.
pub fn is_redundant(server: &Host) -> Result<bool> {
    let text = server.shell("k3s kubectl --request-timeout 10s get --raw /apis/apps/v1/deployments")?;
    let list: Value = serde_json::from_str(&text)?;
    let is_whole = |name: &str| {
        let mut all = list["items"].as_array().into_iter().flatten();
        let Some(deployment) = all.find(|one| one["metadata"]["name"] == name) else { return false };
        let wanted = &deployment["spec"]["replicas"];
        let counts = ["replicas", "readyReplicas", "updatedReplicas"];
        wanted.as_u64() > Some(1) && counts.iter().all(|count| deployment["status"][count] == *wanted)
    };
    Ok(["site", "traefik", "coredns"].into_iter().all(is_whole))
}

/// The machines that run a pod of Traefik.
///
/// # Errors
/// kubectl fails on the server.
pub fn find_ingress_hosts(server: &Host, machines: &[Host]) -> Result<Vec<Host>> {
    let names = server.shell(
        "k3s kubectl -n kube-system get pods -l app.kubernetes.io/name=traefik \
         --field-selector status.phase=Running -o 'jsonpath={.items[*].spec.nodeName}'",
    )?;
    let is_named = |host: &&Host| names.split_whitespace().any(|name| name == host.name);
    Ok(machines.iter().filter(is_named).cloned().collect())
}
