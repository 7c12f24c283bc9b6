//! The tasks of a cluster's first year. An ordinary user types each one on another host, and OpenSSH and sudo
//! carry it to machines that have got only user-data.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use super::ssh::{LOGIN, install_openssh};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::{role, voters};
use crate::scenarios::install::unattended::{KUBECONFIG, KUBECTL, Mirror, Workstation, prepare_plain_host};
use crate::scenarios::reports::mistakes::{Monitor, expect_output};
use crate::scenarios::upgrades::upgrade::{good, short};
use crate::setup::layer;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "first-year-tasks",
        "settings, backups, a restore, a new token and both upgrades from a workstation, through a real sshd",
        do_tasks,
    )
    .long()
    .with_next_release(),
    Scenario::new(
        "first-year-outages",
        "a dead server is replaced; a lost quorum reaches the monitor, and is recovered from a workstation",
        survive_outages,
    )
    .long(),
    Scenario::new(
        "first-year-reboots",
        "muster reboot --wait outlasts the server that it talks to, with --ssh and --kubeconfig; none reboots twice",
        outlast_reboots,
    )
    .long(),
];

const REGISTRIES: &str = "mirrors: {docker.io: {endpoint: ['https://mirror.example.org']}}\n";

/// The last host becomes the workstation, and the others get its user-data.
fn prepare<'a>(
    ctx: &mut Context,
    lab: &'a Lab,
    mirror: &mut Mirror,
    options: &str,
) -> Result<(Workstation<'a>, Monitor)> {
    let (desk, machines) = lab.hosts.split_last().context("no hosts")?;
    install_openssh(ctx, &lab.hosts)?;
    let user = Workstation::start(ctx, desk)?;
    let monitor = Monitor::open(lab, desk)?;
    mirror.settings.insert_str(0, Monitor::SETTING);

    user.run(ctx, "ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519")?;
    user.run(ctx, "printf 'StrictHostKeyChecking accept-new\\nLogLevel ERROR\\n' > .ssh/config")?;
    let user_data = user.write_user_data(ctx, mirror, &format!("--ssh-key .ssh/id_ed25519.pub {options}"))?;
    machines.iter().try_for_each(|host| prepare_plain_host(ctx, host, &user_data))?;
    Ok((user, monitor))
}

fn through(host: &Host) -> String {
    format!("muster --ssh {LOGIN}@{}", host.address())
}

/// Runs a command that must succeed, and print these words.
fn expect(ctx: &mut Context, user: &Workstation<'_>, line: &str, words: &str) -> Result<()> {
    expect_output(ctx, user, &format!("{{ {line}; }}"), &[words, "code 0"])
}

fn create_precious(ctx: &mut Context, user: &Workstation<'_>) -> Result<()> {
    user.write(
        "precious.json",
        r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "precious"}}"#,
    )?;
    user.kubectl(ctx, "create -f precious.json").map(drop)
}

fn do_tasks(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).default_waits().without_muster().off()?;
    let [server, agent, _] = &lab.hosts[..] else { bail!("three hosts") };
    let next_k3s = tempfile::NamedTempFile::new()?;
    write_next_k3s(ctx, next_k3s.path())?;
    let mut mirror = Mirror::open_with(ctx, &lab, &[(&good(ctx), next_k3s.path())])?;
    let (user, _monitor) =
        prepare(ctx, &lab, &mut mirror, &format!("--servers 1 --founders {}", server.address()))?;

    server.start()?;
    user.run(ctx, &format!("{KUBECONFIG} --token-file token > admin.yaml"))?;
    agent.start()?;
    ctx.formed(&lab, &lab.hosts[..2], 1, 180)?;
    user.wait_for(ctx, "muster health --all --kubeconfig admin.yaml", "Nothing is wrong")?;
    user.wait_for(ctx, "muster log --kubeconfig admin.yaml --since 12h -v", &agent.name)?;
    expect(ctx, &user, &format!("{} why", through(agent)), &format!("{}: serving", agent.name))?;

    change_settings(ctx, &user, server, agent)?;
    back_up_and_restore(ctx, &user, server, agent)?;
    ctx.formed(&lab, &lab.hosts[..2], 1, 180)?;
    maintain(ctx, &user, agent)?;
    upgrade(ctx, &user, server, next_k3s.path())?;

    // The published status may still be from the moment when the agent's Muster restarted.
    user.wait_for(ctx, "muster health --all --kubeconfig admin.yaml", "Nothing is wrong")?;
    let order = |command: &str| format!("muster {command} --kubeconfig admin.yaml {} --yes", agent.name);
    expect(ctx, &user, &order("reboot --wait"), "rebooted")?;
    expect(ctx, &user, &order("remove"), "is out of the cluster")
}

fn write_next_k3s(ctx: &Context, path: &Path) -> Result<()> {
    let program = match &ctx.binaries.next {
        Some(next) => fs::read(&next.program)?,
        None => {
            [fs::read(&ctx.binaries.k3s)?, format!("\nk3s-standin release {}\n", good(ctx)).into()].concat()
        }
    };
    Ok(fs::write(path, program)?)
}

fn change_settings(ctx: &mut Context, user: &Workstation<'_>, server: &Host, agent: &Host) -> Result<()> {
    // The agent passes each change on. `script` gives the command a terminal, on which it asks.
    let muster = through(agent);
    let set = format!("script -qec '{muster} config set healing.grace-s 240' /dev/null");
    expect_output(ctx, user, &format!("echo n | {set}"), &["Continue?", "Nothing was done", "code 1"])?;
    expect(ctx, user, &format!("echo y | {set}"), &format!("this runs on {}", server.address()))?;
    expect(ctx, user, &format!("{muster} config get healing.grace-s"), "240")?;

    user.write("registries.yaml", REGISTRIES)?;
    expect(ctx, user, &format!("{muster} config put registries.yaml --yes"), "has the change")?;
    agent.shell("grep mirror.example.org /etc/rancher/k3s/registries.yaml")?;
    expect(
        ctx,
        user,
        &format!("{muster} backup get latest --to copy && grep -r mirror.example.org copy"),
        "It is in copy",
    )?;

    for day in ["monday", "tuesday"] {
        let manifest =
            format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {day}, namespace: default}}\n");
        user.write(&format!("{day}/job.yaml"), &manifest)?;
    }
    let put = |day: &str| format!("{} config put {day}/job.yaml --yes", through(server));
    // Programs that the lab starts have SIGTERM blocked.
    let cut = "until test -s said; do sleep 0.01; done; kill -KILL $(pgrep --parent $!); wait $!; echo code $?; cat said";
    expect_output(
        ctx,
        user,
        &format!("{} >said 2>&1 & {cut}", put("monday")),
        &["continues there", "code 1"],
    )?;
    ctx.until("the command has ended without its connection", 180, || {
        Ok((!server.shell("ls /var/lib/muster")?.contains("ssh-")).then_some(()))
    })?;
    expect(ctx, user, &put("tuesday"), "keeps none of its objects")
}

fn back_up_and_restore(ctx: &mut Context, user: &Workstation<'_>, server: &Host, agent: &Host) -> Result<()> {
    let muster = through(agent);
    create_precious(ctx, user)?;
    expect(ctx, user, &format!("{muster} backup now"), "was made and checked")?;
    expect(ctx, user, &format!("{muster} backup list"), &server.name)?;

    user.kubectl(ctx, "delete configmap precious")?;
    expect(ctx, user, &format!("{} recover --from latest --yes --wait", through(server)), "Done")?;
    user.wait_for(ctx, &format!("{KUBECTL} get configmap precious -o json"), "\"uid\"").map(drop)
}

fn maintain(ctx: &mut Context, user: &Workstation<'_>, agent: &Host) -> Result<()> {
    let muster = through(agent);
    expect(ctx, user, &format!("{muster} pause --for 1h --reason \"Jane's \\$test\""), "Paused for")?;
    user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "s $test")?;
    expect(ctx, user, &format!("{muster} resume"), "")?;

    expect(ctx, user, &format!("{muster} support && tar -tf muster-support-*.tar.gz"), "status")?;

    expect(ctx, user, &format!("{muster} token rotate --wait > new-token"), "")?;
    user.run(ctx, &format!("{KUBECONFIG} --token-file new-token > admin.yaml")).map(drop)
}

fn upgrade(ctx: &mut Context, user: &Workstation<'_>, server: &Host, next_k3s: &Path) -> Result<()> {
    let muster = through(server);
    let release = good(ctx);
    let sum = layer::sha256(next_k3s)?;
    expect(
        ctx,
        user,
        &format!("{muster} upgrade k3s {} --sha256 {sum} --yes --wait", short(&release)),
        "Done",
    )?;
    let nodes = user.kubectl(ctx, "get nodes --no-headers")?;
    ensure!(nodes.matches(&release).count() == 2, "kubectl shows {nodes}");

    user.run(ctx, "cp /usr/local/bin/muster newer && echo newer >> newer")?;
    expect(ctx, user, &format!("{muster} upgrade muster newer --wait"), "every machine that answers")?;
    server.shell("tail -c 6 /usr/local/bin/muster | grep newer").map(drop)
}

fn survive_outages(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).default_waits().without_muster().off()?;
    let machines = &lab.hosts[..4];
    let mut mirror = Mirror::open(ctx, &lab)?;
    mirror.settings.insert_str(0, "healing.grace-s = 30\n");
    let (user, monitor) = prepare(ctx, &lab, &mut mirror, "")?;
    lab.start(machines)?;
    user.run(ctx, &format!("{KUBECONFIG} --token-file token > admin.yaml"))?;
    ctx.formed(&lab, machines, 3, 240)?;
    user.wait_for(ctx, "muster health --all --kubeconfig admin.yaml", "Nothing is wrong")?;
    create_precious(ctx, &user)?;

    let dead = machines.iter().find(|host| role(host) == "server").context("there is no server")?;
    let servers: Vec<Host> = machines.iter().filter(|host| host.index != dead.index).cloned().collect();
    dead.power_cut()?;
    let is_replaced = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
    voters(ctx, &servers, &is_replaced, "the spare votes", 300)?;
    ctx.formed(&lab, &servers, 3, 120)?;
    user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "Control plane: 3 of 3 up")?;

    let [survivor, first, second] = &servers[..] else { bail!("three servers") };
    first.power_cut()?;
    second.power_cut()?;
    let why = format!("muster why --server {} --token-file token", survivor.address());
    let said = user.wait_for(ctx, &why, "quorum-lost")?;
    ensure!(said.contains(&format!("--ssh USER@{}", survivor.address())), "its advice lacks a place: {said}");
    ctx.fact(&why, said);
    let alert = ctx.until("the monitor is told", 300, || Ok(monitor.find_alert("quorum")))?;
    ctx.fact("alert", alert);

    let recover = format!("{} recover --destroyed {},{}", through(survivor), first.name, second.name);
    expect_output(ctx, &user, &recover, &["What is lost", "Nothing was done", "code 1"])?;
    expect(ctx, &user, &format!("{recover} --survivor {} --yes --wait", survivor.name), "Done")?;
    user.wait_for(ctx, &format!("{KUBECTL} get configmap precious -o json"), "\"uid\"").map(drop)
}

fn outlast_reboots(ctx: &mut Context) -> Result<()> {
    /// Longer than a command waits for a Muster that only restarts.
    const SLOW_BOOT_SECONDS: u64 = 70;
    let lab = ctx.cluster().servers(3).agents(1).default_waits().without_muster().off()?;
    let [server, _, _, desk] = &lab.hosts[..] else { bail!("four hosts") };
    let machines = &lab.hosts[..3];
    let mut mirror = Mirror::open(ctx, &lab)?;
    let (user, _monitor) = prepare(ctx, &lab, &mut mirror, "")?;
    lab.start(machines)?;
    ctx.formed(&lab, machines, 3, 240)?;
    user.run(
        ctx,
        &format!(
            "muster kubeconfig --server https://{}:6443 --token-file token > one.yaml",
            server.address()
        ),
    )?;
    user.wait_for(ctx, "muster health --all --kubeconfig one.yaml", "Nothing is wrong")?;
    for host in machines {
        host.write("/root/boots", "")?;
        host.write("/etc/tmpfiles.d/boots.conf", "w+! /root/boots - - - - x\n")?;
    }
    let count_boots = || {
        Vec::from_iter(machines.iter().map(|host| host.read("/root/boots").map_or(0, |marks| marks.len())))
    };
    let limit = ctx.limit(600);
    let reboot = |command: &str| {
        let line = format!("{command} --yes --wait --output json");
        let done = desk.inside(&["runuser", "--login", "user", "--command", &line], limit)?;
        let receipt: serde_json::Value = serde_json::from_str(&done.stdout).unwrap_or_default();
        ensure!(
            done.success() && receipt["state"] == "done",
            "{line}: {}\n{}{}",
            done.status,
            done.stdout,
            done.stderr
        );
        anyhow::Ok(done.stderr)
    };

    ctx.fact("through_ssh", reboot(&format!("{} reboot --all", through(server)))?);
    ensure!(count_boots() == [1, 1, 1], "the machines have booted {:?} times", count_boots());

    user.wait_for(ctx, "muster health --all --kubeconfig one.yaml", "Nothing is wrong")?;
    server.stay_off_after_reboot()?;
    let said = std::thread::scope(|scope| {
        let command = scope.spawn(|| reboot(&format!("muster reboot {} --kubeconfig one.yaml", server.name)));
        ctx.until("the server goes down", 120, || Ok(server.running().is_none().then_some(())))?;
        ctx.throughout(SLOW_BOOT_SECONDS, || Ok(()))?;
        server.start()?;
        command.join().unwrap_or_else(|_| Err(anyhow::anyhow!("the command's thread has panicked")))
    })?;
    ctx.fact("through_kubeconfig", said);
    ensure!(count_boots() == [2, 1, 1], "the machines have booted {:?} times", count_boots());
    Ok(())
}
