//! Machines that only balance: by Muster itself, and by HAProxy and Keepalived.

use std::net::SocketAddr;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::floating::{ADDRESS, SETTINGS, Seen, holders, watch};
use crate::faults;
use crate::host::Host;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::writer::Writer;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "address-balancers",
        "two machines without k3s have the API's address; one stops, the other loses its power, and a server takes over until one is back",
        balancers,
    ),
    Scenario::new(
        "address-haproxy",
        "balancers with Debian's HAProxy, then with its Keepalived, too: their files follow the servers, and connections outlast that",
        programs,
    ).long(),
];

/// Two machines that only balance hold the address while one of them is alive. After that the servers hold
/// it.
pub(super) fn balancers(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).default_waits().off()?;
    let (servers, balancers) = lab.hosts.split_at(3);
    for host in &lab.hosts {
        host.write(SETTINGS.0, SETTINGS.1)?;
    }
    for host in balancers {
        host.write("/etc/muster/conf.d/50-role.toml", "role = \"balancer\"\n")?;
    }
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, servers, 3, 120)?;
    let is = |one: &Host, group: &[Host]| group.iter().any(|host| host.index == one.index);
    let held_by = |group: &[Host], what: &str, seconds: u64, not: Option<&Host>| {
        ctx.until(what, seconds, || {
            let [one] = holders(&lab.net(), &lab.hosts)[..] else { return Ok(None) };
            let found = group.iter().find(|host| host.index == one);
            Ok(found.filter(|host| not.is_none_or(|not| not.index != host.index)).cloned())
        })
    };
    let first = held_by(balancers, "a balancer has the address", 60, None)?;
    for host in balancers {
        let at = format!("https://{}:6443/ping", host.address());
        ensure!(servers[0].shell(&format!("curl -sfk -m 5 {at}"))? == "pong", "{at} leads to no API");
        let k3s = host.shell("systemctl is-active k3s k3s-agent; ls /var/lib/rancher/k3s 2>&1; true")?;
        ensure!(!k3s.lines().any(|line| line == "active") && k3s.contains("No such file"), "{k3s}");
    }
    let ca = "/var/lib/rancher/k3s/server/tls/server-ca.crt";
    let pong = format!("curl -sf -m 5 --cacert {ca} https://{ADDRESS}:6443/ping");
    ensure!(servers[0].shell(&pong)? == "pong", "no API answers at the address");
    ctx.until("a server's status has the balancers and the holder", 10, || {
        let status = servers[0].shell("muster status")?;
        Ok((status.contains("2 balancers") && status.contains(&format!("held by {}", first.name)))
            .then_some(()))
    })?;

    let seen = Seen::new();
    let (net, stop) = (lab.net(), AtomicBool::new(false));
    let gaps = std::thread::scope(|scope| {
        let watches = scope.spawn(|| watch(&net, &lab.hosts, &seen, &stop));
        let done = (|| {
            let began = Instant::now();
            first.shell("systemctl stop muster")?;
            let second = held_by(balancers, "the other balancer has it", 15, Some(&first))?;
            let stopped = began.elapsed();
            let began = Instant::now();
            second.power_cut()?;
            let server = held_by(servers, "without balancers a server has it", 60, None)?;
            ensure!(!is(&server, balancers), "{} is a balancer", server.name);
            let cut = began.elapsed();
            first.shell("systemctl start muster")?;
            held_by(balancers, "a balancer that is back has it", 40, None)?;
            Ok([("stopped", stopped), ("all_lost", cut)])
        })();
        stop.store(true, Ordering::Relaxed);
        let watched = watches.join().unwrap_or_else(|_| Err(anyhow::anyhow!("the onlooker failed")));
        done.and_then(|gaps| watched.map(|()| gaps))
    })?;
    for (name, gap) in gaps {
        ctx.fact(&format!("{name}_seconds"), (gap.as_secs_f64() * 10.0).round() / 10.0);
    }
    let most = seen.lock().unwrap_or_else(PoisonError::into_inner).most;
    ensure!(most == 1, "{most} machines had the address at one moment");
    Ok(())
}

/// Makes packages of the installed HAProxy and Keepalived, a repository of them that apt reads without a
/// network, and removes both.
const PACKAGES: &str = r#"set -e
mkdir -p /opt/repository
for name in haproxy keepalived; do
  made=/root/$name
  mkdir -p $made/DEBIAN
  dpkg -L $name | while read -r file; do
    if [ -d "$file" ]; then mkdir -p "$made$file"
    elif [ -e "$file" ]; then mkdir -p "$made${file%/*}"; cp -a "$file" "$made$file"; fi
  done
  for script in preinst postinst prerm postrm conffiles; do
    if [ -e /var/lib/dpkg/info/$name.$script ]; then cp /var/lib/dpkg/info/$name.$script $made/DEBIAN/$script; fi
  done
  dpkg-query -W -f 'Package: ${Package}\nVersion: ${Version}\nArchitecture: ${Architecture}\nMaintainer: ${Maintainer}\nDepends: ${Depends}\nDescription: ${binary:Summary}\n' $name >$made/DEBIAN/control
  dpkg-deb --root-owner-group -Znone --build $made /opt/repository/$name.deb >/dev/null
  { cat $made/DEBIAN/control
    echo "Filename: ./$name.deb"
    echo "Size: $(stat -c %s /opt/repository/$name.deb)"
    echo "SHA256: $(sha256sum /opt/repository/$name.deb | cut -d' ' -f1)"
    echo; } >>/opt/repository/Packages
done
dpkg -P haproxy keepalived >/dev/null
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/opt/repository ./' >/etc/apt/sources.list"#;

/// HAProxy on two machines that only balance, first with Muster's address and then with Keepalived's. One of
/// them has neither program at first.
pub(super) fn programs(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).default_waits().off()?;
    let (servers, balancers) = lab.hosts.split_at(3);
    let own = "/etc/haproxy/haproxy.cfg";
    for host in &lab.hosts {
        host.write(SETTINGS.0, SETTINGS.1)?;
    }
    let engine = |host: &Host, name: &str| {
        let text = format!("role = \"balancer\"\nbalancer.engine = \"{name}\"\n");
        host.write("/etc/muster/conf.d/50-role.toml", &text)
    };
    for host in balancers {
        engine(host, "haproxy")?;
    }
    // A user's own file is left alone, and Muster reports that.
    let theirs = "frontend web\n    mode http\n    bind :8080\n";
    balancers[1].write(own, theirs)?;
    let root = balancers[0].root().display().to_string();
    Run::new("chroot").args([&root, "sh", "-c", PACKAGES]).ok().context("make packages and remove them")?;
    ensure!(!balancers[0].path("/usr/sbin/haproxy").exists(), "HAProxy is still there");
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, servers, 3, 120)?;
    let holder = |group: &[Host]| match holders(&lab.net(), &lab.hosts)[..] {
        [one] => group.iter().find(|host| host.index == one).cloned(),
        _ => None,
    };
    ctx.until("a balancer has the address", 60, || Ok(holder(balancers)))?;
    ctx.until("the file of somebody else is named", 30, || {
        let why = balancers[1].shell("muster why; cat /etc/haproxy/haproxy.cfg")?;
        Ok((why.contains("balancer-file-kept") && why.trim_end().ends_with(theirs.trim_end())).then_some(()))
    })?;
    balancers[1].shell(&format!("rm {own}"))?;
    let ca = "/var/lib/rancher/k3s/server/tls/server-ca.crt";
    let answers = |at: &str| {
        let line = format!(
            "curl -sf -m 5 --cacert {ca} https://{at}:6443/ping || curl -sfk -m 5 https://{at}:6443/ping"
        );
        Ok((servers[0].shell(&line).is_ok_and(|text| text == "pong")).then_some(()))
    };
    for host in balancers {
        ctx.until("its HAProxy leads to an API", 30, || {
            let runs = host.shell("systemctl is-active haproxy && muster address check");
            Ok(runs.is_ok().then_some(()))
        })?;
        answers(&host.address())?.ok_or_else(|| anyhow::anyhow!("{} leads to no API", host.name))?;
    }
    ctx.until("an API answers at the address", 20, || answers(ADDRESS))?;

    // A server goes down: both files are updated, and a client hardly notices.
    let client = Writer::start(&lab.net(), &servers[0], SocketAddr::new(ADDRESS.parse()?, 6443))?;
    let gone = &servers[2];
    gone.shell("muster leave --yes")?;
    for host in balancers {
        ctx.until("the server that left is in the file no more", 90, || {
            let text = host.shell(&format!("cat {own}"))?;
            Ok((!text.contains(&format!(" {}:6443", gone.address()))).then_some(()))
        })?;
    }
    std::thread::sleep(Duration::from_secs(2));
    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ctx.fact("lost", met.lost.len());
    // HAProxy closes the connections to a server that stops, even in the middle of a request.
    ensure!(
        met.writes > 20 && met.lost.len() <= 1,
        "{} of {} writes lost: {:?}",
        met.lost.len(),
        met.writes,
        met.lost
    );

    for host in balancers {
        engine(host, "haproxy-keepalived")?;
        host.shell("systemctl restart muster")?;
    }
    let first = ctx.until("Keepalived gave the address to a balancer", 60, || {
        let runs = |host: &Host| host.shell("systemctl is-active keepalived").is_ok();
        Ok(holder(balancers).filter(|_| balancers.iter().all(runs)))
    })?;
    ctx.until("an API answers there", 20, || answers(ADDRESS))?;
    ctx.until("the servers know who has it", 30, || {
        Ok(servers[0].shell("muster status")?.contains(&format!("held by {}", first.name)).then_some(()))
    })?;
    // A HAProxy that reaches nothing loses the address, whether its process runs or not.
    first.shell("systemctl kill -s STOP haproxy")?;
    let second = ctx.until("the other balancer has it", 30, || {
        Ok(holder(balancers).filter(|host| host.index != first.index))
    })?;
    ctx.until("an API answers there again", 20, || answers(ADDRESS))?;
    first.shell("systemctl kill -s CONT haproxy")?;
    ensure!(
        holder(balancers).is_some_and(|host| host.index == second.index),
        "the address moved without need"
    );
    // While they are cut off from each other, the servers tell the standby that the holder lives.
    let [one, other] = balancers else { anyhow::bail!("two balancers are needed") };
    lab.set_faults(&faults::partition(&[vec![one.index], vec![other.index]]))?;
    ctx.throughout(12, || {
        ensure!(holders(&lab.net(), &lab.hosts) == [second.index], "the address has left a working holder");
        Ok(())
    })?;
    lab.set_faults(&[])?;
    ctx.until("one of them has it", 15, || Ok(holder(balancers)))?;

    // Keepalived needs no Muster.
    for host in balancers {
        host.shell("systemctl stop muster")?;
    }
    ctx.throughout(12, || {
        ensure!(holder(balancers).is_some(), "the address is on {:?}", holders(&lab.net(), &lab.hosts));
        Ok(())
    })?;
    for host in balancers {
        host.shell("systemctl start muster")?;
    }
    ctx.until(
        "one of them has it again",
        30,
        || Ok((holders(&lab.net(), balancers).len() == 1).then_some(())),
    )
}
