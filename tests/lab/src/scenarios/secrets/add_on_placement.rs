//! k3s's privileged add-ons never run on a worker, whose kubelet could get their tokens.

use anyhow::{Result, ensure};
use serde_json::json;

use super::api_client::Client;
use crate::host::Host;
use crate::pods;
use crate::scenarios::settings::revisions::{invite_host, wait_for};
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "add-ons-off-workers",
    "Helm jobs and local-path stay off a worker, also without Muster; they run on a tainted server, and earlier pods move there",
    keep_off_workers,
)
.with_add_on("local-storage")
.real_only("the stand-in evaluates no admission policy for pods")];

const KUBECTL: &str = "k3s kubectl -n kube-system";
const PROVISIONER: &str = "app=local-path-provisioner";
/// The chart does not exist, because only the place of its job matters.
const JOB: &str = "helmcharts.helm.cattle.io/chart=example";
const NO_NODE: &str = "Unschedulable";

/// Waits for the scheduler's verdict on the only pod with this label: a Node's name, or [`NO_NODE`].
fn await_place(ctx: &Context, server: &Host, label: &str) -> Result<String> {
    let place = r#"{.spec.nodeName}{.status.conditions[?(@.type=="PodScheduled")].reason}"#;
    let list = format!("{KUBECTL} get pods -l {label} -o 'jsonpath={{range .items[*]}}{place} {{end}}'");
    ctx.until(&format!("the scheduler has judged {label}"), 60, || {
        Ok(server
            .shell(&list)
            .ok()
            .map(|said| said.trim().to_owned())
            .filter(|said| said.split_whitespace().count() == 1))
    })
}

fn await_on(ctx: &Context, server: &Host, label: &str, node: &Host) -> Result<()> {
    ctx.until(&format!("{label} is on {}", node.name), 60, || {
        Ok((await_place(ctx, server, label)? == node.name).then_some(()))
    })
}

fn keep_off_workers(ctx: &mut Context) -> Result<()> {
    let plan = ctx.cluster().with_add_ons();
    let mut lab =
        plan.configure(|conf| conf.disable.extend(["coredns", "metrics-server"].map(str::to_owned))).up()?;
    let worker = invite_host(ctx, &mut lab, "--worker")?;
    let server = &lab.hosts[0];
    wait_for(ctx, server, &format!("k3s kubectl wait --for=condition=Ready node/{}", worker.name), 60)?;

    wait_for_server(ctx, server, &worker)?;
    make_volume(ctx, server, &worker)?;
    move_earlier_pod(ctx, server, &worker)?;
    name_third_party(server)
}

/// With the only server cordoned, the pods wait. They then run there in spite of its taints.
fn wait_for_server(ctx: &Context, server: &Host, worker: &Host) -> Result<()> {
    let name = &server.name;
    server.shell(&format!(
        "set -e; systemctl stop muster; k3s kubectl cordon {name}
         k3s kubectl taint node {name} node-role.kubernetes.io/control-plane:NoSchedule dedicated=servers:NoSchedule
         {KUBECTL} delete pods -l {PROVISIONER}"
    ))?;
    let chart = json!({
        "apiVersion": "helm.cattle.io/v1", "kind": "HelmChart",
        "metadata": { "name": "example", "namespace": "kube-system" }, "spec": { "chart": "./none" },
    });
    pods::apply(server, &[chart])?;
    for label in [PROVISIONER, JOB] {
        let place = await_place(ctx, server, label)?;
        ensure!(place == NO_NODE, "{label} was scheduled on {place}");
    }

    for key in ["node-role.kubernetes.io/control-plane", "muster.internal/cluster-token"] {
        for credential in ["kubelet", "k3s-controller"] {
            let patch = json!({ "metadata": { "labels": { key: "true" } } });
            let path = format!("api/v1/nodes/{}/status", worker.name);
            Client::of_agent(worker, credential).expect(403, "PATCH", &path, &patch)?;
        }
    }

    server.shell(&format!("systemctl start muster && k3s kubectl uncordon {name}"))?;
    [PROVISIONER, JOB].into_iter().try_for_each(|label| await_on(ctx, server, label, server))
}

/// A volume on the worker needs a helper pod there, which must not have the provisioner's account.
fn make_volume(ctx: &Context, server: &Host, worker: &Host) -> Result<()> {
    server.shell(&format!(
        "systemd-run --unit=pods -p StandardOutput=file:/run/pods {KUBECTL} get pods --watch \
         --field-selector spec.nodeName={} -o custom-columns=:.metadata.name,:.spec.serviceAccountName",
        worker.name
    ))?;
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "data" },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
    });
    let mut app = pods::deployment("app", 1, "");
    app["spec"]["template"]["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }]);
    pods::apply(server, &[claim, app])?;
    wait_for(ctx, server, "k3s kubectl rollout status --timeout=10s deploy/app", 90)?;

    let seen = server.shell("systemctl stop pods; cat /run/pods")?;
    ensure!(seen.contains("helper-pod") && !seen.contains("local-path"), "the worker had these pods: {seen}");
    Ok(())
}

/// Without the policy the provisioner lands on the worker, as in a cluster of an earlier release.
fn move_earlier_pod(ctx: &Context, server: &Host, worker: &Host) -> Result<()> {
    let name = &server.name;
    server.shell(&format!(
        "set -e; systemctl stop muster; k3s kubectl cordon {name}
         k3s kubectl delete mutatingadmissionpolicybinding muster-add-on-placement"
    ))?;
    ctx.until("the provisioner is on the worker", 60, || {
        server.shell(&format!("{KUBECTL} delete pods -l {PROVISIONER}"))?;
        Ok((await_place(ctx, server, PROVISIONER)? == worker.name).then_some(()))
    })?;

    server.shell(&format!("k3s kubectl uncordon {name} && systemctl start muster"))?;
    await_on(ctx, server, PROVISIONER, server)
}

fn name_third_party(server: &Host) -> Result<()> {
    let diagnose = || server.shell("muster doctor --output json; true");
    let before = diagnose()?;
    ensure!(!before.contains("a worker can become"), "the doctor blames k3s's add-ons: {before}");

    server.shell("k3s kubectl create clusterrolebinding app --clusterrole=cluster-admin --serviceaccount=default:default")?;
    let after = diagnose()?;
    ensure!(
        after.contains("default/app may do everything"),
        "the doctor does not name the workload: {after}"
    );
    Ok(())
}
