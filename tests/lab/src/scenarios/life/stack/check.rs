//! Asks Kubernetes whether a stack is up, and keeps what it says for later.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Stack;
use crate::host::Host;
use crate::lab::Lab;
use crate::run::{Run, last_lines};
use crate::scenarios::Context;
use crate::scenarios::life::client::items;
use crate::{add_ons, wait};

const TIMEOUT: Duration = Duration::from_secs(600);
const INTERVAL: Duration = Duration::from_secs(8);
const OVERVIEW: &str = "muster health --all; muster why; k='k3s kubectl --request-timeout 10s'; \
    $k get nodes,pods,jobs,services,pvc,pdb,addons -A -o wide; $k get events -A --sort-by .lastTimestamp";

/// Runs `kubectl get` with this input, and returns the objects.
pub(super) fn get(server: &Host, arguments: &str, input: String) -> Result<Vec<Value>> {
    let kubectl = server.enter()?.args(["k3s", "kubectl", "get", "-o", "json"]).args(arguments.split(' '));
    let done = kubectl.input(input).within(Duration::from_secs(60)).output()?;
    ensure!(done.success(), "kubectl: {}", last_lines(&done.stderr, 1));
    let answer: Value = serde_json::from_str(&done.stdout)?;
    Ok(if answer["items"].is_array() { items(&answer).cloned().collect() } else { vec![answer] })
}

fn describe(object: &Value) -> String {
    format!("{}/{}", object["kind"], object["metadata"]["name"]).replace('"', "")
}

fn is_up(object: &Value) -> bool {
    let spec = &object["spec"];
    let status = &object["status"];
    let count = |value: &Value| value.as_u64().unwrap_or_default();
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    match object["kind"].as_str().unwrap_or_default() {
        "Deployment" => count(&status["readyReplicas"]) == count(&spec["replicas"]),
        "DaemonSet" => {
            count(&status["observedGeneration"]) > 0
                && status["numberReady"] == status["desiredNumberScheduled"]
        }
        "Job" => count(&status["succeeded"]) > 0,
        "Service" => spec["type"] != "LoadBalancer" || status["loadBalancer"]["ingress"][0].is_object(),
        "Cluster" => status["readyInstances"] == spec["instances"],
        "HelmChart" => status["jobName"].is_string(),
        "Issuer" | "ClusterIssuer" | "Certificate" | "GitRepository" | "Kustomization" => {
            conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        }
        _ => true,
    }
}

/// Whether a workload needs an image that is not in this list.
fn lacks_image(object: &Value, images: &str) -> bool {
    let containers = object["spec"]["template"]["spec"]["containers"].as_array().into_iter().flatten();
    let mut needed = containers.filter_map(|container| container["image"].as_str());
    needed.any(|image| {
        !image.starts_with("lab.invalid/") && !images.contains(image.trim_start_matches("docker.io/"))
    })
}

impl Stack {
    /// Waits until the stack's objects exist, and they and all workloads are ready.
    pub(in crate::scenarios::life) fn wait_until_up(
        &self,
        ctx: &Context,
        server: &Host,
        say: impl Fn(&str),
    ) -> Result<()> {
        let images = add_ons::list_images(&ctx.binaries.images)?;
        let own = json!({ "apiVersion": "v1", "kind": "List", "items": self.objects }).to_string();
        let mut skipped = BTreeSet::new();
        let mut last = String::new();

        let result = wait::until("the stack is up", TIMEOUT, INTERVAL, || {
            ctx.unbroken()?;
            let mut missing = Vec::new();
            for (arguments, input) in
                [("-A deployments,daemonsets,jobs,services", ""), ("-f -", own.as_str())]
            {
                match get(server, arguments, input.to_owned()) {
                    Ok(objects) => {
                        let down = objects.iter().filter(|object| !is_up(object));
                        let (cannot_run, late): (Vec<_>, Vec<_>) =
                            down.partition(|one| lacks_image(one, &images));
                        skipped.extend(cannot_run.into_iter().map(describe));
                        missing.extend(late.into_iter().map(describe));
                    }
                    Err(error) => missing.push(format!("{error:#}")),
                }
            }
            let text = missing.join(", ");
            if text != last && !text.is_empty() {
                say(&format!("  waiting for {text}"));
            }
            last = text;
            Ok(missing.is_empty().then_some(()))
        });
        for name in skipped {
            ctx.skip(&name, "it needs an image that the lab lacks");
        }
        result.context(last)
    }
}

/// Writes each host's view of the cluster and its pods' logs into a new directory.
///
/// # Errors
/// The directory cannot be written.
pub fn keep_cluster_logs(lab: &Lab, directory: &Path) -> Result<()> {
    drop(fs::remove_dir_all(directory));
    fs::create_dir_all(directory)?;
    crate::lab::all(&lab.hosts, |host| {
        let overview = host.inside(&["sh", "-c", OVERVIEW], Duration::from_secs(30));
        let text = overview.map_or_else(|error| format!("{error:#}"), |done| done.stdout + &done.stderr);
        fs::write(directory.join(format!("{}.txt", host.name)), text)?;
        // A host that never ran k3s has no logs.
        let copy = Run::new("cp").arg("-r").arg(host.path("/var/log/pods"));
        copy.arg(directory.join(&host.name)).output().map(drop)
    })
}
