//! A cluster goes back to a backup from before `muster rebind`.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::emptied_disk::{NEEDS_CLAIMS, build_claim};
use crate::host::Host;
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::settings::revisions::{wait_for, wait_until_gone};

pub(super) const SCENARIOS: &[Scenario] = &[
Scenario::new(
    "volume-moved-then-restore",
    "a volume moves while its node is off, and keeps its new rows through a restore and that node's return",
    restore_after_move,
)
.long()
.real_only(NEEDS_CLAIMS),
Scenario::new(
    "volume-moved-then-loss",
    "a volume moves, the server is lost, and a backup from before the move starts no pod on the old copy",
    lose_server_after_move,
)
.long()
.real_only(NEEDS_CLAIMS)];

const DIRECTORY: &str = "/var/lib/rancher/k3s/storage/db";
const HAS_NEW_ROW: &str = "kubectl exec deploy/db -- grep after /data/rows";

/// Each start of its pod leaves a line in the volume.
fn build_application() -> Value {
    let mut application = pods::deployment("db", 1, "echo started >> /data/starts; sync");
    let pod = &mut application["spec"]["template"]["spec"];
    pod["topologySpreadConstraints"] = Value::Null;
    pod["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "db" } }]);
    pod["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    application
}

fn put_data(host: &Host) -> Result<()> {
    run(host, &format!("mkdir -p {DIRECTORY} && echo before > {DIRECTORY}/rows")).map(drop)
}

fn restore_after_move(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).unwatched().up()?;
    let with_role = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context(wanted);
    let (server, old_node) = (with_role("server")?, with_role("agent")?);

    put_data(old_node)?;
    pods::apply(server, &build_claim("db", old_node, /* is_expendable: */ false))?;
    pods::apply(server, &[build_application()])?;
    wait_for(ctx, server, "kubectl exec deploy/db -- grep started /data/starts", 90)?;
    run(server, "muster backup save --to /root/before.backup")?;

    old_node.power_cut()?;
    wait_for(ctx, server, &format!("muster recover --destroyed {} --yes", old_node.name), 90)?;
    put_data(server)?;
    wait_for(ctx, server, "muster rebind default/db --yes", 90)?;
    wait_for(ctx, server, "kubectl exec deploy/db -- sh -c 'echo after >> /data/rows'", 90)?;

    let said = run(server, "muster recover --from /root/before.backup --yes --wait")?;
    ctx.fact("recover", said.as_str());
    old_node.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;

    wait_for(ctx, server, HAS_NEW_ROW, 30)?;
    ctx.throughout(20, || {
        let starts = run(old_node, &format!("cat {DIRECTORY}/starts"))?;
        ensure!(starts.lines().count() == 1, "a pod has started on the old copy");
        Ok(())
    })?;
    ensure!(said.contains(&format!("default/db stays on {}", server.name)), "{said}");
    wait_until_gone(ctx, server, "muster why", "volume-stranded", 30)
}

fn lose_server_after_move(ctx: &mut Context) -> Result<()> {
    const PROVISIONED: &str = "/var/lib/rancher/k3s/storage/pvc-db";

    let mut lab = ctx.cluster().agents(1).unwatched().up()?;
    let with_role = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).cloned().context(wanted);
    let server = with_role("server")?;
    let old_node = with_role("agent")?;
    let put_rows = format!("mkdir -p {PROVISIONED} && echo before > {PROVISIONED}/rows");

    run(&old_node, &put_rows)?;
    let [volume, mut claim] = build_claim("pvc-db", &old_node, /* is_expendable: */ false);
    claim["metadata"]["name"] = json!("db");
    pods::apply(&server, &[volume, claim, build_application()])?;
    wait_for(ctx, &server, "kubectl exec deploy/db -- grep started /data/starts", 90)?;
    run(&server, "muster backup save --to /root/before.backup")?;

    run(&server, "kubectl scale deploy/db --replicas 0")?;
    run(&server, &put_rows)?;
    wait_for(ctx, &server, "muster rebind default/db --yes", 90)?;
    wait_for(ctx, &old_node, &format!("grep before {PROVISIONED}.moved-*/rows"), 30)?;

    let backup = server.read("/root/before.backup").context("the backup was not saved")?;
    server.power_cut()?;
    let successor = ctx.add_host(&mut lab, 3, "node3")?;
    successor.write("/root/before.backup", backup)?;
    successor.start()?;
    lab.booted(std::slice::from_ref(&successor), ctx.limit(30))?;
    wait_for(ctx, &successor, "muster recover --from /root/before.backup --yes --wait", 120)?;
    ctx.formed(&lab, &[successor.clone(), old_node.clone()], 1, 120)?;

    wait_for(ctx, &successor, "muster why | grep volume-stranded", 60)?;
    ctx.fact("why", run(&successor, "muster why; true")?);
    let starts = run(&old_node, &format!("cat {PROVISIONED}*/starts"))?;
    ensure!(starts.lines().count() == 1, "a pod has started on the old copy");
    Ok(())
}
