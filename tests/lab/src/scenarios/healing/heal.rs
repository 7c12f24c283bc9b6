//! Clusters that lose servers and get them back, or others in their place.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::probe;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, founder, without};
use crate::scenarios::workload::{pods_on, start_pod};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "heal-with-spare",
        "a server dies in a pause: after muster resume its member is removed, a spare takes its place; returned, it joins as an agent",
        with_spare,
    ),
    Scenario::new(
        "heal-without-spare",
        "a server dies and nobody can take its place: said, its member kept; a new machine takes it",
        without_spare,
    )
    .after("heal-data-lost"),
    Scenario::new(
        "heal-quorum-lost",
        "two of three servers are off: said who is missing; one returns, and the cluster serves again",
        quorum_lost,
    ),
    Scenario::new(
        "heal-leave",
        "a server leaves by hand and a spare takes its place; taken back, it joins again",
        leave,
    ),
    Scenario::new(
        "heal-power-off",
        "a server that reboots stays a member; powered off for good, with its unit enabled, it leaves first",
        power_off,
    )
    .after("heal-leave"),
    Scenario::new(
        "heal-address",
        "a server comes back with another address: its old member is removed, and it joins again",
        address,
    ),
    Scenario::new(
        "heal-data-lost",
        "a server loses k3s's data and nothing else: its old member is removed, and it joins again",
        data_lost,
    )
    .after("heal-quorum-lost"),
    Scenario::new("heal-off-data-lost", "the same with healing off: the server keeps its Node", |ctx| {
        let lab = ctx
            .cluster()
            .servers(3)
            .file("/etc/muster/conf.d/60-off.toml", "healing.mode = \"off\"\n")
            .up()?;
        lose_data(ctx, &lab)
    })
    .long(),
    Scenario::new(
        "heal-paused",
        "a server is frozen until it was replaced, and wakes: it serves nobody, and joins as an agent",
        paused,
    ),
];

/// Short waits, so that the scenarios measure the remedy and not the waiting: the shortest allowed grace, and
/// a silent Node that is not Ready after 20 s instead of 50.
pub(crate) fn quick(conf: &conf::Conf) -> String {
    let list = |values: &[String]| serde_json::json!(values).to_string();
    let mut text = format!(
        "[healing]\ngrace-s = 5\ndrain-s = 10\n\n[k3s.server-config]\nkube-controller-manager-arg = {}\n",
        list(&["node-monitor-grace-period=20s".to_owned()])
    );
    // A later table replaces the earlier one completely.
    text.push_str(&conf.render_server_flags());
    text
}

/// How long k3s may take to remove a member: its own Leases change hands after 45 s when their holder is the
/// one that died.
pub(crate) const NOTICED: u64 = 120;
/// The time from a vacancy to a new voter, including k3s's start and etcd's 15-second check.
pub(crate) const FILLED: u64 = 60;

/// A further machine with the same configuration, powered off.
pub(crate) fn add(ctx: &mut Context, lab: &mut Lab, index: u8) -> Result<Host> {
    let fresh = ctx.add_host(lab, index, &format!("node{index}"))?;
    fresh.write(conf::DROP_IN, quick(&ctx.conf()))?;
    Ok(fresh)
}

pub(crate) fn role(host: &Host) -> String {
    host.status().map(|status| status.node.role).unwrap_or_default()
}

/// Waits until a live server reports exactly these etcd voters.
pub(crate) fn voters(
    ctx: &Context,
    asked: &[Host],
    wanted: &dyn Fn(&[String]) -> bool,
    what: &str,
    seconds: u64,
) -> Result<()> {
    let mut last = String::new();
    let found = ctx.until(what, seconds, || {
        for host in asked.iter().filter(|host| role(host) == "server") {
            if let Ok(members) = probe::members(host) {
                let names = members.voting_nodes();
                if members.learners.is_empty() && wanted(&names) {
                    return Ok(Some(()));
                }
                last = format!("{} lists voters {names:?} and learners {:?}", host.name, members.learners);
            }
        }
        Ok(None)
    });
    found.with_context(|| last)
}

pub(super) fn with_spare(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let dead = founder(&lab, &certificate)?;
    let rest = without(&lab, &dead);
    ctx.fact("dead", dead.name.clone());
    dead.shell("muster pause --for 1h --reason 'new disks'")?;
    dead.power_cut()?;
    stays_until_resumed(ctx, &rest, &dead)?;
    let began = Instant::now();
    let gone = |names: &[String]| !names.contains(&dead.name);
    voters(ctx, &rest, &gone, "its member is removed", NOTICED)?;
    ctx.fact_seconds("removed_seconds", began);
    let vacant = Instant::now();
    let full = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
    voters(ctx, &rest, &full, "a spare votes in its place", FILLED)?;
    ctx.fact_seconds("vacancy_filled_seconds", vacant);
    ctx.formed(&lab, &rest, 3, 30)?;
    shows_the_night(ctx, &rest, &dead)?;
    ensure!(ctx.certificate(&rest)?.identity() == certificate.identity(), "the certificate changed");
    let began = Instant::now();
    dead.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ctx.fact_seconds("returned_seconds", began);
    ensure!(role(&dead) == "agent", "{} came back as {}", dead.name, role(&dead));
    let status = dead.status().context("the returned host does not speak")?;
    ensure!(status.node.id == certificate.founder, "it came back under another identity");
    // No Node is left cordoned.
    let nodes =
        rest[0].shell("kubectl get nodes -o json").or_else(|_| rest[1].shell("kubectl get nodes -o json"))?;
    ensure!(!nodes.contains("muster.internal/cordoned"), "a machine was left cordoned");
    Ok(())
}

/// The pause outlasts the server on which it was ordered, and a restart of Muster on all others.
fn stays_until_resumed(ctx: &Context, rest: &[Host], dead: &Host) -> Result<()> {
    let shows = |host: &Host| host.shell("muster status").is_ok_and(|text| text.contains("new disks"));
    ctx.until("every machine shows the pause", 90, || Ok(rest.iter().all(shows).then_some(())))?;
    rest.iter().try_for_each(|host| host.shell("systemctl restart muster").map(drop))?;
    let is_overdue = |why: &crate::status::Why| {
        let seconds = why.detail.split(' ').find_map(|word| word.parse::<u64>().ok());
        why.rule == "server-silent" && seconds > Some(10)
    };
    let healer = ctx.until("the grace is over", NOTICED, || {
        Ok(rest.iter().find(|host| host.status().is_some_and(|status| status.why.iter().any(is_overdue))))
    })?;
    voters(ctx, rest, &|names| names.contains(&dead.name), "its member is kept", 10)?;
    healer.shell("muster resume").map(drop)
}

/// Every server tells of the replacement.
fn shows_the_night(ctx: &Context, rest: &[Host], dead: &Host) -> Result<()> {
    let shows = |host: &Host| {
        let told = |command| {
            host.shell(command)
                .is_ok_and(|text| text.contains(&format!("replaced {} as a server", dead.name)))
        };
        told("muster status --brief") && told("muster log --brief --since yesterday")
    };
    ctx.until("the servers show the events", 30, || {
        Ok(rest.iter().filter(|host| role(host) == "server").all(shows).then_some(()))
    })
}

pub(crate) fn without_spare(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let dead = lab.hosts[2].clone();
    let rest = without(&lab, &dead);
    let began = Instant::now();
    dead.power_cut()?;
    let said = ctx.until("somebody says `no-spare`", NOTICED, || {
        let why = rest.iter().filter_map(Host::status).flat_map(|status| status.why);
        Ok(why.into_iter().find(|why| why.rule == "no-spare"))
    })?;
    ctx.fact("line", format!("{}: {}", said.rule, said.detail));
    ctx.fact_seconds("said_seconds", began);
    let kept = |names: &[String]| names.contains(&dead.name);
    voters(ctx, &rest, &kept, "its member is kept", 10)?;
    let began = Instant::now();
    let fresh = add(ctx, &mut lab, 4)?;
    fresh.start()?;
    let living: Vec<Host> = rest.iter().cloned().chain([fresh.clone()]).collect();
    let full =
        |names: &[String]| names.len() == 3 && names.contains(&fresh.name) && !names.contains(&dead.name);
    voters(ctx, &living, &full, "the new machine votes in its place", NOTICED + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    ctx.formed(&lab, &living, 3, 30)?;
    ensure!(ctx.certificate(&living)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

pub(super) fn quorum_lost(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let (left, off) = (lab.hosts[0].clone(), &lab.hosts[1..]);
    let began = Instant::now();
    for host in off {
        host.power_cut()?;
    }
    let why = ctx.says(&left, "quorum-lost", 60)?;
    ctx.fact_seconds("said_seconds", began);
    ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    for host in off {
        ensure!(why.detail.contains(&host.name), "`{}` does not name {}", why.detail, host.name);
    }
    // Nothing is done about it automatically.
    let watched = Instant::now();
    while watched.elapsed() < Duration::from_secs(10) {
        ctx.unbroken()?;
        ensure!(role(&left) == "server", "{} gave its role up", left.name);
        std::thread::sleep(Duration::from_millis(250));
    }
    let began = Instant::now();
    off[0].start()?;
    let pair = [left, off[0].clone()];
    ctx.until("both serve again", 90, || {
        let serves = |host: &Host| host.status().is_some_and(|status| status.phase == "serving");
        Ok(pair.iter().all(serves).then_some(()))
    })?;
    ctx.fact_seconds("healed_seconds", began);
    off[1].start()?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

pub(crate) fn leave(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let one = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &one);
    let began = Instant::now();
    one.shell("muster leave --reason workshop --yes")?;
    let full = |names: &[String]| names.len() == 3 && !names.contains(&one.name);
    voters(ctx, &rest, &full, "a spare votes in its place", FILLED + 30)?;
    ctx.fact_seconds("replaced_seconds", began);
    let why = ctx.says(&one, "left-cluster", 30)?;
    ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    ctx.formed(&lab, &rest, 3, 30)?;
    // It stays out over a reboot, too.
    one.reboot()?;
    ctx.says(&one, "left-cluster", 30)?;
    one.shell("muster leave --cancel")?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(role(&one) == "agent", "{} joined as {}", one.name, role(&one));
    agent_leaves(ctx, &rest, &one)?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    // Two servers cannot both leave a cluster of three without a spare. The second is refused once it would
    // cost the quorum; here the last two stay.
    Ok(())
}

/// An agent drains its pods with its own kubelet's certificate, and is usable again when the leave is
/// cancelled.
pub(crate) fn agent_leaves(ctx: &Context, rest: &[Host], agent: &Host) -> Result<()> {
    let server = rest.iter().find(|host| role(host) == "server").context("no server")?;
    start_pod(ctx, server, "moved", agent)?;
    agent.shell("muster leave --reason workshop --yes")?;
    ctx.says(agent, "left-cluster", 60)?;
    ensure!(pods_on(server, agent)?.is_empty(), "the pod of an agent that left is there");
    agent.shell("muster leave --cancel")?;
    ctx.until("the agent that came back takes pods again", 60, || {
        let node = server.shell(&format!("kubectl get node {} -o json", agent.name))?;
        let node: serde_json::Value = serde_json::from_str(&node).context("the Node")?;
        Ok((node["spec"]["unschedulable"] != serde_json::json!(true)).then_some(()))
    })
}

pub(crate) fn paused(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let frozen = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &frozen);
    let began = Instant::now();
    frozen.freeze()?;
    let full = |names: &[String]| names.len() == 3 && !names.contains(&frozen.name);
    voters(ctx, &rest, &full, "a spare votes in its place", NOTICED + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    let began = Instant::now();
    frozen.thaw()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ctx.fact_seconds("returned_seconds", began);
    ensure!(role(&frozen) == "agent", "{} came back as {}", frozen.name, role(&frozen));
    Ok(())
}

pub(super) fn data_lost(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    lose_data(ctx, &lab)
}

fn lose_data(ctx: &mut Context, lab: &Lab) -> Result<()> {
    let certificate = ctx.certificate(&lab.hosts)?;
    let one = lab.hosts[1].clone();
    one.power_off()?;
    crate::belongings::delete_data_dir(&one)?;
    let began = Instant::now();
    one.start()?;
    ctx.formed(lab, &lab.hosts, 3, 150)?;
    ctx.fact_seconds("healed_seconds", began);
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// A machine that is powered off leaves first, if its unit is enabled. One that reboots does not.
pub(crate) fn power_off(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let one = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &one);
    one.shell("systemctl enable --now muster-leave.service")?;
    one.reboot()?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(role(&one) == "server", "{} left because it rebooted", one.name);
    // Wait for its unit, which starts after k3s.
    ctx.until("its unit stands again", 60, || {
        Ok(one.shell("systemctl is-active muster-leave.service").ok().map(drop))
    })?;
    let other = rest.iter().find(|host| role(host) == "server").context("no other server")?;
    start_pod(ctx, other, "shut-down", &one)?;
    let began = Instant::now();
    one.shell("systemctl poweroff")?;
    let gone = |names: &[String]| !names.contains(&one.name);
    voters(ctx, &rest, &gone, "its member is out", FILLED + 60)?;
    ctx.fact_seconds("left_seconds", began);
    ctx.until("its pod is gone", 10, || Ok(pods_on(other, &one).ok().filter(Vec::is_empty)))?;
    let full = |names: &[String]| names.len() == 3 && !names.contains(&one.name);
    voters(ctx, &rest, &full, "a spare votes in its place", FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    ctx.until("it is off", 200, || Ok(one.running().is_none().then_some(())))?;
    one.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ensure!(role(&one) == "agent", "{} came back as {}", one.name, role(&one));
    Ok(())
}

/// Moves k3s's data to a separate disk behind a link. The kernel cannot rename from there to a place next to
/// the link.
fn on_another_disk(host: &Host) -> Result<()> {
    let unit =
        "[Unit]\nBefore=local-fs.target\n[Mount]\nWhat=/srv/disk\nWhere=/data\nType=none\nOptions=bind\n";
    host.write("/etc/systemd/system/data.mount", unit)?;
    for directory in
        ["/srv/disk/k3s", "/data", "/var/lib/rancher", "/etc/systemd/system/local-fs.target.wants"]
    {
        std::fs::create_dir_all(host.path(directory)).with_context(|| format!("make {directory}"))?;
    }
    let link = |target: &str, link: &str| {
        std::os::unix::fs::symlink(target, host.path(link)).with_context(|| format!("link {link}"))
    };
    link("/etc/systemd/system/data.mount", "/etc/systemd/system/local-fs.target.wants/data.mount")?;
    link("/data/k3s", "/var/lib/rancher/k3s")
}

pub(crate) fn address(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).each(on_another_disk).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let one = lab.hosts[2].clone();
    let (rest, id) = (without(&lab, &one), one.status().context("it does not speak")?.node.id);
    one.power_off()?;
    lab.net().readdress(one.index, &one.address(), "10.77.0.203")?;
    let began = Instant::now();
    one.start()?;
    ctx.until("it serves at its new address, as a voter", 150, || {
        let status = one.status().unwrap_or_default();
        let there = status.node.address.as_deref() == Some("10.77.0.203") && status.phase == "serving";
        Ok((there && status.k3s.voter == Some(true)).then_some(()))
    })?;
    ctx.fact_seconds("healed_seconds", began);
    let full = |names: &[String]| names.len() == 3 && names.contains(&one.name);
    voters(ctx, &rest, &full, "three voters", 30)?;
    let status = one.status().context("it does not speak")?;
    ensure!(status.node.id == id, "it came back under another identity");
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    ensure!(
        one.path("/srv/disk/k3s-discarded-1/server/db").is_dir(),
        "the old data are not on their own disk"
    );
    ensure!(!one.path("/srv/disk/k3s-discarded-2").exists(), "it was tried more than once");
    Ok(())
}
