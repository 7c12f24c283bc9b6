//! Joins on ordinary networks: machines with several addresses, and whatever stands between them.

use anyhow::{Result, bail, ensure};

use crate::conf::{self, Conf};
use crate::host::Host;
use crate::scenarios::commands::invite::run;
use crate::scenarios::machine::firewall::hand;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join-obstacles",
        "the server routes for the invited machine; a closed port, a small MTU, closed UDP and sudo's path are each named",
        invite_past_obstacles,
    )
    .long(),
    Scenario::new("join-router", "one of three servers routes for the others, and has the address of its uplink", join_router).long(),
    Scenario::new("join-other-addresses", "the seed is a server's secondary address, or the floating address", seed_other_addresses).long(),
];

const UPLINK: &str =
    "ip link add uplink type veth peer name modem; ip link set modem up; ip link set uplink up
ip address add 192.168.100.33/24 dev uplink; ip route replace default via 192.168.100.1";
const CLOSED_TCP: &str = "INPUT -p tcp --dport 7846 -j DROP";
const CLOSED_UDP: &str = "INPUT -i host0 -p udp --dport 7846 -j DROP";
const SMALL_MTU: &str = "INPUT -i host0 -m length --length 1400:65535 -j DROP";

fn start_alone(conf: &mut Conf) {
    conf.seeds.clear();
    conf.founders = None;
}

fn expect_failure(new: &Host, words: &str) -> Result<()> {
    let said = run(new, "! sh /root/invitation 2>&1")?;
    ensure!(said.contains(words), "the invitation does not say `{words}`: {said}");
    Ok(())
}

fn invite_past_obstacles(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).default_waits().without_muster().configure(start_alone).off()?;
    let [server, new] = &lab.hosts[..] else { bail!("two hosts") };
    new.unlink(conf::CONFIG_FILE);
    new.unlink(conf::TOKEN_FILE);
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(60))?;
    server.shell(UPLINK)?;
    new.shell(&format!("ip route replace default via {}", server.address()))?;
    check_sudo(server)?;
    run(server, "muster up")?;
    let invitation = run(server, "muster invite")?;
    ensure!(invitation.contains("host=192.168.100.33"), "the server has not taken the address of its uplink");
    new.write_mode("/root/invitation", invitation, 0o600)?;

    server.shell(&format!("iptables -I {CLOSED_TCP}; iptables -I {CLOSED_UDP}"))?;
    expect_failure(new, "for both TCP and UDP")?;
    server.shell(&format!("iptables -D {CLOSED_TCP}"))?;
    new.shell(&format!("iptables -I {SMALL_MTU}"))?;
    expect_failure(new, "MTU")?;
    new.shell(&format!("iptables -D {SMALL_MTU}"))?;

    new.shell("systemd-run sh /root/invitation")?;
    let why = ctx.says(new, "no-peer-answers", 90)?;
    ensure!(why.next.contains("both UDP and TCP"), "it advises: {}", why.next);
    server.shell(&format!("iptables -D {CLOSED_UDP}"))?;
    ctx.until("the invited machine serves", 90, || {
        Ok(new.status().filter(|status| status.phase == "serving"))
    })
    .map(drop)
}

/// The path is that of RHEL.
fn check_sudo(host: &Host) -> Result<()> {
    hand(host, "sudo")?;
    host.write_mode("/etc/sudoers.d/path", "Defaults secure_path = /sbin:/bin:/usr/sbin:/usr/bin\n", 0o440)?;
    let said = host.shell("! sudo muster --version && sudo /usr/local/bin/muster doctor; true")?;
    ensure!(said.contains("secure_path") && said.contains("/etc/sudoers.d/path"), "the doctor says: {said}");

    host.shell("sed -i 's,$,:/usr/local/bin,' /etc/sudoers.d/path && sudo muster --version")?;
    let said = host.shell("sudo muster doctor; true")?;
    ensure!(!said.contains("secure_path"), "the doctor still says: {said}");
    Ok(())
}

fn seed_other_addresses(ctx: &mut Context) -> Result<()> {
    const SEEDS: [&str; 2] = ["10.77.0.51", "10.77.0.100"];
    let lab = ctx.cluster().agents(2).default_waits().without_muster().configure(start_alone).off()?;
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(60))?;
    let (server, floating) = (&lab.hosts[0], format!("api.floating-address = \"{}\"\n", SEEDS[1]));
    server.write(conf::DROP_IN, &floating)?;
    server.shell(&format!("ip address add {}/24 dev host0; systemctl enable -q --now muster", SEEDS[0]))?;
    ctx.formed(&lab, &lab.hosts[..1], 1, 90)?;

    for (host, seed) in lab.hosts[1..].iter().zip(SEEDS) {
        host.write(conf::DROP_IN, format!("{floating}founding = \"never\"\nseeds = [\"{seed}\"]\n"))?;
        // Only answers arrive, so the server cannot find this machine by itself.
        host.shell("iptables -I INPUT -p udp --dport 7846 -m conntrack --ctstate NEW -j DROP")?;
        host.shell("systemctl enable -q --now muster")?;
    }
    ctx.formed(&lab, &lab.hosts, 1, 120).map(drop)
}

fn join_router(ctx: &mut Context) -> Result<()> {
    let listed = |conf: &mut Conf| {
        start_alone(conf);
        conf.listed = ["192.168.100.33", "10.77.0.2", "10.77.0.3"].map(str::to_owned).into();
    };
    // etcd also accepts a peer whose name resolves to the address from which it connects.
    let hosts = "127.0.0.1 localhost\n";
    let lab = ctx
        .cluster()
        .servers(3)
        .default_waits()
        .without_muster()
        .configure(listed)
        .file("/etc/hosts", hosts)
        .start()?;
    lab.booted(&lab.hosts, ctx.limit(60))?;
    lab.hosts[0].shell(UPLINK)?;
    for host in &lab.hosts[1..] {
        host.shell(&format!("ip route replace default via {}", lab.hosts[0].address()))?;
    }
    for host in &lab.hosts {
        host.shell("systemctl enable -q --now muster")?;
    }
    ctx.until("all three servers serve", 180, || {
        let serves = |host: &Host| host.status().is_some_and(|status| status.phase == "serving");
        Ok(lab.hosts.iter().all(serves).then_some(()))
    })?;
    for host in &lab.hosts {
        let log = host.journal(Some("k3s.service"), &[])?;
        ensure!(!log.contains("ip-addresses"), "the etcd of {} has refused a peer's certificate", host.name);
    }
    Ok(())
}
