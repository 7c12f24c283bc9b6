//! The cluster's settings through its life: imported at its creation, imported again from new files, pruned, and
//! restored.

use anyhow::{Result, ensure};

use super::revisions::{config, wait_for, wait_until_gone};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::backups::without_store::{RESTORE, Saved, boot_bare};
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;
use crate::scenarios::install::packages::pid;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "config-import",
    "a worker follows the files that all three servers have; a pruned key stays away, also after a restore",
    follow_life,
)
.long()];

const POOLS_FILE: &str = "/etc/muster/conf.d/60-pools.toml";
const WORKER: &str = "role = 'agent'\npool = 'gpu'\nlabels.on-agents = ['tier=own']\n";
const HAS_NO_LABELS: &str = "test -z \"$(muster config get pools.gpu.labels 2>/dev/null)\"";

fn describe_pool(max_pods: u8) -> String {
    format!("[pools.gpu]\nlabels = ['tier=gpu']\nkubelet-arg = ['max-pods={max_pods}']\n")
}

fn has_max_pods(max_pods: u8) -> String {
    format!("grep max-pods={max_pods} /etc/rancher/k3s/config.yaml")
}

fn follow_life(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).unwatched().file(POOLS_FILE, describe_pool(50)).up()?;
    let servers = lab.hosts.clone();
    let list_pids = || servers.iter().map(|host| pid(host, "k3s.service")).collect::<Result<Vec<_>>>();
    let before = list_pids()?;

    let worker = ctx.add_host(&mut lab, 4, "node4")?;
    worker.write(POOLS_FILE, WORKER)?;
    lab.start(std::slice::from_ref(&worker))?;
    wait_for(ctx, &worker, "muster health --ready", 120)?;
    worker.shell(&has_max_pods(50))?;
    wait_for(
        ctx,
        &worker,
        "muster health --all --output json | tr -d '\\n' | grep change-ignored | grep labels.on-agents",
        30,
    )?;

    replace_files(ctx, &servers, &worker)?;
    let description = prune(ctx, &servers[0], &lab.hosts)?;
    ensure!(list_pids()? == before, "a server's k3s has restarted for a pool");

    let saved = Saved::from(&servers[0])?;
    lab.hosts.iter().try_for_each(Host::power_cut)?;
    let new = ctx.add_host(&mut lab, 5, "node5")?;
    boot_bare(ctx, &new)?;
    saved.put_on(&new)?;
    run(&new, RESTORE)?;
    prune_restored(ctx, &new, &description)
}

/// As an instance refresh does, one server after the other.
fn replace_files(ctx: &Context, servers: &[Host], worker: &Host) -> Result<()> {
    for (done, server) in servers.iter().enumerate() {
        if done + 1 == servers.len() {
            ctx.throughout(20, || worker.shell(&has_max_pods(50)).map(drop))?;
        }
        server.write(POOLS_FILE, describe_pool(60))?;
        server.shell("systemctl restart muster")?;
        wait_for(ctx, server, "muster health --ready", 60)?;
    }
    wait_for(ctx, worker, &has_max_pods(60), 120)
}

/// Applies the exported description, deletes the pool's labels from it, and returns that.
fn prune(ctx: &mut Context, server: &Host, all: &[Host]) -> Result<String> {
    run(server, "muster config export --to /root/git")?;
    config(ctx, server, "first_apply_seconds", "apply /root/git/cluster.toml --prune", true)?;
    run(server, "sed -i /tier=gpu/d /root/git/cluster.toml")?;
    config(ctx, server, "prune_seconds", "apply /root/git/cluster.toml --prune", true)?;
    for host in all {
        host.shell(HAS_NO_LABELS)?;
    }
    wait_until_gone(ctx, server, "kubectl get node node4 -o json", "\"tier\"", 60)?;
    run(server, "muster config diff /root/git/cluster.toml")?;
    server.shell("cat /root/git/cluster.toml")
}

/// The new machine has the old server's files, which still have the pruned key.
fn prune_restored(ctx: &mut Context, server: &Host, description: &str) -> Result<()> {
    server.shell("grep -r tier=gpu /etc/muster")?;
    server.write("/root/cluster.toml", description)?;
    wait_for(ctx, server, &format!("{HAS_NO_LABELS} && muster config diff /root/cluster.toml"), 90)?;

    server.write("/root/cluster.toml", description.replace("max-pods=60", "max-pods=70"))?;
    config(ctx, server, "restored_prune_seconds", "apply /root/cluster.toml --prune", true)?;
    server.shell("muster config get pools.gpu.kubelet-arg | grep max-pods=70").map(drop)
}
