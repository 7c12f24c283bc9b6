//! The tools that an adopted cluster already has. The scenarios write what their source code writes.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::host::Host;
use crate::scenarios::healing::heal::role;
use crate::scenarios::pods::volumes::{patch, post};
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "other-tools",
    "no machine reboots while kured or system-upgrade-controller works on a server, and its slow reboot is not healed",
    give_way,
)
.stand_in_only("it plays the tools, and has none of their definitions")];

const DAEMON_SETS: &str = "apis/apps/v1/namespaces/default/daemonsets";
const PLANS: &str = "apis/upgrade.cattle.io/v1/namespaces/default/plans";

fn set_kured_lock(server: &Host, lock: Value) -> Result<()> {
    let change = json!({ "metadata": { "annotations": { "weave.works/kured-node-lock": lock } } });
    patch(server, &format!("{DAEMON_SETS}/kured"), &change)
}

fn await_advice(ctx: &Context, servers: &[&Host], words: &str) -> Result<()> {
    ctx.until(&format!("the healer says `{words}`"), 120, || {
        let mut reasons = servers.iter().flat_map(|server| server.status().unwrap_or_default().why);
        Ok(reasons.any(|why| why.next.contains(words)).then_some(()))
    })
}

fn give_way(ctx: &mut Context) -> Result<()> {
    let settings = "host.reboots = \"in-turn\"\n";
    let lab = ctx.cluster().servers(3).agents(1).file("/etc/muster/conf.d/70-reboots.toml", settings).up()?;
    let (mut servers, agents): (Vec<&Host>, Vec<&Host>) =
        lab.hosts.iter().partition(|host| role(host) == "server");
    let spare = *agents.first().context("an agent")?;
    let rebooted = servers.pop().context("a server")?;
    let server = servers[0];
    let has_rebooted = || spare.running().is_none();

    let lock = json!({ "nodeID": rebooted.name, "metadata": { "unschedulable": false }, "created": "2027-01-10T08:00:00.123456789Z", "TTL": 0 });
    post(
        server,
        DAEMON_SETS,
        &json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": "kured" },
            "spec": { "template": { "spec": { "hostPID": true } } },
            "status": { "updatedNumberScheduled": 4 },
        }),
    )?;
    set_kured_lock(server, json!(lock.to_string()))?;

    // Its reboot takes far longer than `healing.grace-s`.
    rebooted.power_cut()?;
    await_advice(ctx, &servers, "kured is restarting it")?;
    ctx.throughout(10, || {
        ensure!(
            server.status().unwrap_or_default().k3s.voters.contains_key(&rebooted.name),
            "it was replaced"
        );
        Ok(())
    })?;
    rebooted.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(role(spare) == "agent", "the spare was promoted");
    servers.push(rebooted);

    spare.stay_off_after_reboot()?;
    spare.shell("touch /run/reboot-required")?;
    await_advice(ctx, &servers, &format!("until kured has finished with {}", rebooted.name))?;

    let plan =
        json!({ "apiVersion": "upgrade.cattle.io/v1", "kind": "Plan", "metadata": { "name": "servers" } });
    let set_applying = |nodes: &[&str]| {
        patch(server, &format!("{PLANS}/servers"), &json!({ "status": { "applying": nodes } }))
    };
    post(server, PLANS, &plan)?;
    set_applying(&[&server.name])?;
    set_kured_lock(server, Value::Null)?;
    await_advice(
        ctx,
        &servers,
        &format!("until system-upgrade-controller has finished with {}", server.name),
    )?;
    ensure!(!has_rebooted(), "a machine has rebooted next to another tool's");

    set_applying(&[])?;
    ctx.until("the agent reboots", 60, || Ok(has_rebooted().then_some(())))?;
    spare.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}
