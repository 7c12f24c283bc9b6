//! Planned steps wait for replicated storage. The scenario plays Longhorn's controller.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::reboots::{await_shutdown, find_drained, list_by_role};
use crate::host::Host;
use crate::scenarios::pods::volumes::{patch, post};
use crate::scenarios::settings::revisions::{config, wait_for};
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "wait-for-storage",
    "no second machine reboots or leaves while a volume is rebuilt; the wait raises an alarm, and has a way out",
    wait_for_rebuild,
)];

const VOLUMES: &str = "apis/longhorn.io/v1beta2/namespaces/default/volumes";
const ENTRY: &str = "volumes.longhorn.io .status.robustness!=degraded";
const CAUSE: &str = "default/data has .status.robustness=degraded";

fn create_volume(ctx: &Context, server: &Host) -> Result<()> {
    let schema =
        json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": "volumes.longhorn.io" },
        "spec": {
            "group": "longhorn.io", "scope": "Namespaced", "names": { "kind": "Volume", "plural": "volumes" },
            "versions": [{ "name": "v1beta2", "served": true, "storage": true, "schema": schema }],
        },
    });
    post(server, "apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)?;

    let volume =
        json!({ "apiVersion": "longhorn.io/v1beta2", "kind": "Volume", "metadata": { "name": "data" } });
    ctx.until("the API serves volumes", 10, || Ok(post(server, VOLUMES, &volume).ok()))?;
    set_robustness(server, "healthy")
}

fn set_robustness(server: &Host, robustness: &str) -> Result<()> {
    patch(server, &format!("{VOLUMES}/data"), &json!({ "status": { "robustness": robustness } }))
}

fn await_reason(ctx: &Context, host: &Host, rule: &str) -> Result<()> {
    ctx.until(&format!("{} reports {rule} because of the volume", host.name), 60, || {
        let reasons = host.status().unwrap_or_default().why;
        let names_volume = |detail: &str, next: &str| detail.contains(CAUSE) || next.contains(CAUSE);
        Ok(reasons.iter().any(|why| why.rule == rule && names_volume(&why.detail, &why.next)).then_some(()))
    })
}

fn wait_for_rebuild(ctx: &mut Context) -> Result<()> {
    let settings = "host.reboots = \"in-turn\"\nhealing.wait-limit-s = 10\n";
    let lab = ctx.cluster().servers(1).agents(2).file("/etc/muster/conf.d/70-reboots.toml", settings).up()?;
    let (server, agents) = list_by_role(&lab)?;
    create_volume(ctx, server)?;
    config(ctx, server, "set_seconds", &format!("set healing.wait-for '{ENTRY}'"), true)?;

    for agent in agents {
        agent.stay_off_after_reboot()?;
        agent.shell("touch /run/reboot-required")?;
    }
    let drained = ctx.until("an agent is drained", 60, || find_drained(server))?;
    let first = agents.into_iter().find(|agent| agent.name == drained).context("the drained agent")?;
    let second = agents.into_iter().find(|agent| agent.name != drained).context("the other agent")?;
    set_robustness(server, "degraded")?;
    await_shutdown(ctx, first)?;
    first.start()?;

    ctx.until("the first turn is over", 90, || Ok(find_drained(server)?.is_none().then_some(())))?;
    await_reason(ctx, server, "reboot-due")?;
    await_reason(ctx, server, "wait-for-overdue")?;
    ensure!(server.is_unhealthy("--all")?.contains("wait-for-overdue"), "the health has no alarm");
    ensure!(second.running().is_some() && find_drained(server)?.is_none(), "a second machine goes down");

    set_robustness(server, "healthy")?;
    await_shutdown(ctx, second)?;
    set_robustness(server, "degraded")?;
    await_reason(ctx, server, "wait-for-overdue")?;
    second.start()?;
    ctx.until("the second turn is over", 90, || Ok(find_drained(server)?.is_none().then_some(())))?;

    // An agent cannot read the volume, and follows the server.
    server.shell(&format!("systemd-run muster remove {} --yes", first.name))?;
    await_reason(ctx, first, "leaving-waits")?;
    ensure!(find_drained(server)?.is_none(), "a machine is drained to leave");
    config(ctx, server, "unset_seconds", "unset healing.wait-for", true)?;
    wait_for(ctx, server, &format!("kubectl get nodes >/tmp/nodes && ! grep {} /tmp/nodes", first.name), 90)
}
