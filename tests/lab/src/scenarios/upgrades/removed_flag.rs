//! A release that has removed a flag of the kubelet, in a cluster with one server.

use anyhow::{Context as _, Result, ensure};

use super::upgrade::{put, put_relabelled, releases, sources};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::backups::latest_backup::{await_label, label};
use crate::scenarios::healing::heal::role;
use crate::scenarios::settings::revisions::wait_for;
use crate::scenarios::{Context, Scenario};

const NO_SUCH_RELEASE: &str = "no real release at hand has removed a flag";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "upgrade-dry-run",
        "a dry run passes if the release knows every kubelet's flags, and names an agent whose flag it has removed",
        check_flags,
    ),
    Scenario::new(
        "upgrade-only-server",
        "an only server goes back from a release that fails before etcd starts",
        go_back,
    )
    .stand_in_only(NO_SUCH_RELEASE),
    Scenario::new(
        "upgrade-converted",
        "an only server keeps a failed release whose etcd has converted the data",
        stay,
    )
    .long()
    .stand_in_only(NO_SUCH_RELEASE),
];

const RELEASE: &str = "v1.37.2+k3s1";
const DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/50-pods.yaml";
const FLAG: &str = "kubelet-arg+: [max-pods=99]\n";

fn check_flags(ctx: &mut Context) -> Result<()> {
    let (drop_in, sources) = sources(ctx);
    let agents = if ctx.binaries.real { 0 } else { 1 };
    let lab = ctx.cluster().agents(agents).file(drop_in, sources).up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?;
    let flagged = lab.hosts.iter().find(|host| role(host) == "agent").unwrap_or(server);
    flagged.write(DROP_IN, FLAG)?;
    flagged.shell(if server.real { "systemctl restart k3s" } else { "systemctl restart k3s-agent" })?;
    if server.real {
        // The real release may be newer than the one that this scenario tries.
        server.shell("sed -i '/^version/d' /etc/muster/muster.toml && systemctl restart muster")?;
    }
    wait_for(ctx, server, "kubectl get nodes -o json | grep -q max-pods=99", 60)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    let dry_run = |ctx: &Context| -> Result<String> {
        let line = format!("muster upgrade k3s {RELEASE} --dry-run 2>&1; echo exit $?");
        let said = server.inside(&["sh", "-c", &line], ctx.limit(200))?.stdout;
        Ok(said.split_whitespace().collect::<Vec<_>>().join(" "))
    };
    put_relabelled(server, &ctx.binaries.version, true)?;
    let said = dry_run(ctx)?;
    ensure!(said.ends_with("exit 0"), "{said}");
    if server.real {
        // Kubernetes has removed this flag in v1.27. No agent runs here, so only the rehearsal meets it.
        let for_agents = "[k3s.agent-config]\nkubelet-arg = [\"container-runtime=remote\"]\n";
        server.write("/etc/muster/conf.d/80-agents.toml", for_agents)?;
        let said = dry_run(ctx)?;
        ensure!(said.ends_with("exit 1") && said.contains("unknown flag: --container-runtime"), "{said}");
        return Ok(());
    }

    put(server, &format!("{RELEASE} lacks=max-pods"))?;
    let said = dry_run(ctx)?;
    let place = format!("max-pods is set on {}", flagged.name);
    ensure!(said.ends_with("exit 1") && said.contains("unknown flag") && said.contains(&place), "{said}");
    Ok(())
}

/// Returns once the only server fails with the new release.
fn upgrade_without_rehearsal(ctx: &mut Context) -> Result<(Lab, Host)> {
    let (drop_in, sources) = sources(ctx);
    let lab = ctx.cluster().file(drop_in, sources).file(DROP_IN, FLAG).up()?;
    let server = lab.hosts[0].clone();
    label(&server, "before")?;
    put(&server, &format!("{RELEASE} lacks=max-pods"))?;
    wait_for(ctx, &server, &format!("muster upgrade k3s {RELEASE} --yes --no-rehearsal"), 60)?;
    wait_for(ctx, &server, "journalctl -u k3s | grep -q 'unknown flag: --max-pods'", 120)?;
    Ok((lab, server))
}

fn go_back(ctx: &mut Context) -> Result<()> {
    let (lab, server) = upgrade_without_rehearsal(ctx)?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;

    await_label(ctx, &server, "before")?;
    ensure!(releases(&lab)?[0].starts_with(&ctx.binaries.version), "it runs {:?}", releases(&lab)?);
    wait_for(ctx, &server, "muster upgrade | grep -q k3s-upgrade-halted", 30)
}

fn stay(ctx: &mut Context) -> Result<()> {
    let (_lab, server) = upgrade_without_rehearsal(ctx)?;
    // The stand-in has only one etcd, so this marks the data as a newer one would.
    server.shell(
        "LC_ALL=C sed -i -E 's/clusterVersion3[.][0-9]/clusterVersion3.7/g' \
         /var/lib/rancher/k3s/server/db/etcd/member/snap/db",
    )?;

    wait_for(ctx, &server, "muster why | tr -s ' \\n' ' ' | grep -q 'could not open'", 90)?;
    ctx.throughout(20, || {
        let version = server.shell("k3s --version")?;
        ensure!(version.contains(RELEASE), "an older k3s is installed: {version}");
        Ok(())
    })
}
