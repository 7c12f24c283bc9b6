//! A machine with local volumes returns under its name with an empty disk.

use anyhow::{Context as _, Result, ensure};
use muster_core::types::labels::{EXPENDABLE, INSTANCE};
use serde_json::{Value, json};

use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;

pub(crate) const NEEDS_CLAIMS: &str = "the stand-in has no claims";

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "volumes-of-an-emptied-disk",
    "an agent outside a cloud is installed again: one local claim is reported as lost, and an expendable one is replaced",
    reinstall_agent,
)
.long()
.real_only(NEEDS_CLAIMS)];

fn reinstall_agent(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).up()?;

    lose_claims(ctx, &lab, |_, agent| {
        // A virtual machine derives it from its hardware, so it is the same after an installation.
        let machine_id = agent.shell("cat /etc/machine-id")?;
        agent.wipe()?;
        agent.write("/etc/machine-id", machine_id)?;
        agent.start().map(drop)
    })
}

/// The lab has a server and an agent. `recreate` starts the agent with an empty disk.
pub(crate) fn lose_claims(
    ctx: &mut Context,
    lab: &Lab,
    recreate: impl Fn(&Context, &Host) -> Result<()>,
) -> Result<()> {
    let with_role = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context(wanted);
    let (server, agent) = (with_role("server")?, with_role("agent")?);
    let read_phase =
        |claim: &str| server.shell(&format!("kubectl get pvc {claim} -o 'jsonpath={{.status.phase}}'"));
    let find_report =
        || server.shell("muster health --all; true").map(|said| said.contains("default/db").then_some(said));

    pods::apply(server, &[build_claim("db", agent, false), build_claim("cache", agent, true)].concat())?;
    ctx.until("both volumes name their machine", 60, || {
        Ok((server.shell("kubectl get pv -o json")?.matches(INSTANCE).count() == 2).then_some(()))
    })?;

    recreate(ctx, agent)?;
    ctx.formed(lab, &lab.hosts, 1, 120)?;
    ctx.until("the expendable claim is replaced", 60, || {
        Ok(read_phase("cache").ok().filter(|phase| phase == "Pending"))
    })?;
    let report = ctx.until("the other claim is reported", 60, || {
        Ok(find_report()?.filter(|said| said.contains("rebind")))
    })?;
    ctx.fact("report", report);
    ensure!(read_phase("db")? == "Bound", "a claim that is not expendable was replaced");

    // The advice for a machine that still has the disk.
    agent.write_mode("/root/admin.yaml", server.shell("muster kubeconfig")?, 0o600)?;
    agent.shell("mkdir -p /var/lib/rancher/k3s/storage/db/rows")?;
    run(agent, "muster rebind default/db --kubeconfig /root/admin.yaml --yes")?;
    ctx.until("the report ends", 90, || {
        Ok(find_report()?.is_none_or(|said| !said.contains("rebind")).then_some(()))
    })
}

/// A claim, and its volume as k3s's default storage class provisions it.
pub(super) fn build_claim(name: &str, host: &Host, is_expendable: bool) -> [Value; 2] {
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({ "storage": "1Mi" }));
    let here = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [host.name] });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": { "name": name, "annotations": { "pv.kubernetes.io/provisioned-by": "rancher.io/local-path" } },
        "spec": {
            "accessModes": modes, "capacity": size,
            "local": { "path": format!("/var/lib/rancher/k3s/storage/{name}") },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [here] }] } },
        },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": { "name": name, "annotations": { EXPENDABLE: is_expendable.to_string() } },
        "spec": { "accessModes": modes, "resources": { "requests": size }, "storageClassName": "", "volumeName": name },
    });
    [volume, claim]
}
