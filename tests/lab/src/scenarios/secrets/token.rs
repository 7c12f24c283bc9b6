//! The cluster token is changed, and machines that still have the old one boot next to the cluster.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "token-retired",
        "the token is changed by hand on three servers; an old image that could create a cluster boots beside them, and then alone",
        by_hand,
    ),
    Scenario::new(
        "token-rotate",
        "muster token rotate --keep-passwords while a server is off: it comes back by itself, a new machine needs the new token alone, an old image is refused",
        by_command,
    ).after("lying-member"),
    Scenario::new(
        "token-locks-out",
        "muster token rotate without options: k3s refuses the old passwords and kubeconfigs, a worker gets its new token by itself, the old worker token joins nobody",
        super::lockout::by_default,
    ),
    Scenario::new(
        "token-worker-off",
        "two workers are off while Muster restarts and the token is rotated: neither counts as Ready, one returns by itself, and the one that was removed gets nothing",
        super::lockout::with_workers_off,
    ).long(),
    Scenario::new(
        "token-three-servers",
        "muster token rotate --wait on three servers while a client writes: the API stays up, and none accepts the old passwords afterwards",
        super::lockout::on_three_servers,
    ).long(),
    Scenario::new(
        "token-removed",
        "a removed machine gets no backup, setting or new token, also if it was off or the cluster is restored; it returns only when an administrator says so",
        super::removed::gets_nothing,
    ).long(),
    Scenario::new(
        "token-leaked",
        "muster token rotate --leaked while a client writes and a server loses power: the old passwords are refused, a new machine joins, an older backup restores",
        super::leak::leaked,
    ).long(),
    Scenario::new(
        "token-new-cas",
        "the manual's steps for new CAs after a leak: old certificates and tokens are refused, and a new machine joins",
        super::leak::new_cas,
    ).long().real_only("the stand-in cannot rotate CAs"),
    Scenario::new(
        "token-starting-agent",
        "an agent whose k3s starts with the old password during a rotation still joins",
        super::lockout::agent_with_old_password,
    )
    .long(),
];

/// Both tokens are understood from here on.
const SETTINGS: &str = "previous-token-file = \"/etc/muster/token-2\"\n";
/// The passwords of k3s stay.
const K3S: &str = "founding-until = \"2025-01-01\"\n[k3s]\ntoken-file = \"/etc/muster/k3s-server-token\"\nagent-token-file = \"/etc/muster/k3s-agent-token\"\n";

/// Runs a step on all machines, and waits until they are one group again.
fn step(ctx: &Context, lab: &Lab, servers: &[Host], command: &str) -> Result<()> {
    for host in servers {
        host.shell(&format!("cd /etc/muster && {command} && systemctl restart muster"))?;
    }
    // Let them find each other again.
    std::thread::sleep(Duration::from_secs(3));
    ctx.formed(lab, servers, servers.len(), 60).map(drop)
}

/// The first boot of an old image that may create a cluster by itself.
fn old_image(ctx: &mut Context, lab: &mut Lab, index: u8, token: &[u8]) -> Result<Host> {
    let image = ctx.add_host(lab, index, &format!("node{index}"))?;
    let alone = format!("servers = 1\nfounders = [\"{}\"]\n", image.address());
    image.write(conf::DROP_IN, alone)?;
    image.write_mode(conf::TOKEN_FILE, token, 0o600)?;
    image.start()?;
    Ok(image)
}

fn founds_nothing(ctx: &Context, image: &Host) -> Result<()> {
    let why = ctx.says(image, "token-retired", 60)?;
    ensure!(why.next.contains("token file"), "{why:?}");
    // It would have begun long ago.
    std::thread::sleep(Duration::from_secs(8));
    ensure!(image.certificate().is_none(), "it created a second cluster");
    let status = image.status().context("it has no status")?;
    ensure!(status.phase == "parked", "it is {}", status.phase);
    ctx.unbroken()
}

fn by_hand(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().up()?;
    let servers = lab.hosts.clone();
    let old = servers[0].read(conf::TOKEN_FILE).context("the lab's token")?;
    let new = servers[0].shell("muster token new")?;
    for host in &servers {
        host.write_mode("/etc/muster/token-2", new.as_bytes(), 0o600)?;
        host.write("/etc/muster/conf.d/60-token.toml", [SETTINGS, K3S].concat())?;
        host.shell("cd /etc/muster && install -m 600 /etc/rancher/k3s/muster-server-token k3s-server-token && install -m 600 /etc/rancher/k3s/muster-agent-token k3s-agent-token")?;
    }
    step(ctx, &lab, &servers, "true")?;
    step(ctx, &lab, &servers, "mv token token-old && mv token-2 token && mv token-old token-2")?;
    step(ctx, &lab, &servers, "rm token-2 && sed -i /previous-token-file/d conf.d/60-token.toml")?;
    let refusal = servers[0].refuses("muster token rotate")?;
    ensure!(refusal.contains("--keep-passwords"), "the passwords come from files: {refusal}");

    let began = Instant::now();
    let image = old_image(ctx, &mut lab, 4, &old)?;
    founds_nothing(ctx, &image)?;
    ctx.fact_seconds("parked_seconds", began);

    // It still knows of the cluster while no server is running.
    servers.iter().try_for_each(Host::power_off)?;
    image.reboot()?;
    founds_nothing(ctx, &image)?;
    lab.start(&servers)?;
    ctx.formed(&lab, &servers, 3, 120)?;

    // Following its advice fixes it.
    for file in ["k3s-server-token", "k3s-agent-token"] {
        let path = format!("/etc/muster/{file}");
        let copied = servers[0].read(&path).with_context(|| path.clone())?;
        image.write_mode(&path, copied, 0o600)?;
    }
    image.write("/etc/muster/conf.d/60-token.toml", K3S)?;
    image.shell(&format!("rm {}", conf::DROP_IN))?;
    image.write_mode(conf::TOKEN_FILE, new.as_bytes(), 0o600)?;
    ctx.formed(&lab, &lab.hosts, 3, 120).map(drop)
}

/// When k3s was started last.
fn started(host: &Host) -> Result<String> {
    host.shell("systemctl show -p ActiveEnterTimestampMonotonic k3s k3s-agent")
}

fn by_command(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).agents(1).default_waits().up()?;
    let is_server = |host: &&Host| host.status().is_some_and(|status| status.k3s.voter == Some(true));
    let servers: Vec<Host> = lab.hosts.iter().filter(is_server).cloned().collect();
    let (server, off) = (&servers[0], &servers[2]);
    let old = server.read(conf::TOKEN_FILE).context("the lab's token")?;
    server.shell("muster backup now")?;
    let backup = server.shell("ls -t /var/lib/muster/backups | grep -m1 muster-backup")?;
    off.power_off()?;
    let here: Vec<Host> = lab.hosts.iter().filter(|host| host.index != off.index).cloned().collect();
    ctx.until("the others miss it", 30, || {
        let misses = |host: &Host| {
            let status = host.status().unwrap_or_default();
            status.peers.iter().any(|peer| peer.name == off.name && !peer.live)
        };
        Ok(here.iter().all(misses).then_some(()))
    })?;
    let before = here.iter().map(started).collect::<Result<Vec<_>>>()?;

    let began = Instant::now();
    let done = server.inside(&["muster", "token", "rotate", "--keep-passwords"], Duration::from_secs(150))?;
    ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    ctx.fact_seconds("rotated_seconds", began);
    let new = done.stdout;
    ensure!(new.lines().count() == 1 && new.as_bytes() != old, "no new token alone: {new}");
    ctx.fact("said", done.stderr);
    let has = |host: &Host| host.shell("muster token show").is_ok_and(|said| said == new);
    ctx.until("every machine has the new token", 30, || Ok(here.iter().all(has).then_some(())))?;
    // Each agent restarts with it.
    std::thread::sleep(Duration::from_secs(15));
    ensure!(here.iter().map(started).collect::<Result<Vec<_>>>()? == before, "k3s was restarted");
    let name = backup.trim().trim_end_matches(".muster-backup");
    server.shell(&format!("muster backup verify {name}"))?;

    let began = Instant::now();
    off.start()?;
    ctx.until("the server that was off has the new token", 60, || Ok(has(off).then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ctx.fact_seconds("returned_seconds", began);

    let image = old_image(ctx, &mut lab, 5, &old)?;
    founds_nothing(ctx, &image)?;
    image.power_off()?;
    let members = lab.hosts[..4].to_vec();
    let fresh = ctx.add_host(&mut lab, 6, "node6")?;
    fresh.write_mode(conf::TOKEN_FILE, &new, 0o600)?;
    fresh.start()?;
    let all = [members, vec![fresh]].concat();
    ctx.formed(&lab, &all, 3, 120)?;

    // After a leak, a machine that is off does not get the next token.
    let (rest, stolen) = (&all[..4], &all[4]);
    stolen.power_off()?;
    // A Muster that still restarts for the first token would be left out, too.
    ctx.until("each Muster has restarted", 90, || Ok(rest.iter().all(has_restarted).then_some(())))?;
    ctx.until("the server misses it", 60, || {
        let peers = server.status().unwrap_or_default().peers;
        Ok((peers.iter().filter(|peer| peer.live).count() == 3
            && peers.iter().all(|peer| peer.name != stolen.name || !peer.live))
        .then_some(()))
    })?;
    let done = server.inside(&["muster", "token", "rotate", "--leaked"], Duration::from_secs(150))?;
    ensure!(done.success() && done.stderr.contains("still gives access"), "{}", done.stderr);
    ctx.fact("said_after_a_leak", &*done.stderr);
    let has = |host: &Host| host.shell("muster token show").is_ok_and(|said| said == done.stdout);
    ctx.until("the others have the newest token", 90, || Ok(rest.iter().all(has).then_some(())))?;
    stolen.start()?;
    ctx.until("it hears that its token is retired", 60, || {
        Ok(stolen.status_text().filter(|text| text.contains("token-retired")))
    })?;
    // It asks every two seconds.
    std::thread::sleep(Duration::from_secs(10));
    ensure!(!has(stolen), "a machine that was off got the token");
    Ok(())
}

/// Whether Muster runs again after a restart within its process.
pub(crate) fn has_restarted(host: &Host) -> bool {
    let log = host.shell("journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID muster)");

    log.is_ok_and(|log| log.matches("gossip listens").count() > 1)
}
