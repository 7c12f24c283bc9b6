//! Ordinary environments in which a cluster must form by itself and survive the loss of a server.
//!
//! To add one, add a row to the table with its differences from a bare lab host.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::healing::heal::{FILLED, NOTICED, quick};
use crate::scenarios::machine::firewall::hand;

/// The differences from a bare host.
#[derive(Clone, Copy)]
struct Around {
    /// The prefix of the addresses by which `founders` names the machines.
    network: &'static str,
    /// More of Muster's settings.
    settings: &'static str,
    /// Files that exist before the first boot.
    files: &'static [(&'static str, &'static str)],
    /// A Debian package.
    package: Option<&'static str>,
    /// A command that root runs before Muster starts; `$n` is the number of the machine.
    shell: &'static str,
    /// A report to wait for on one machine, and the command that root then runs on all.
    after: Option<(&'static str, &'static str)>,
}

const BARE: Around =
    Around { network: "10.77.0.", settings: "", files: &[], package: None, shell: "", after: None };

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("around-vpn", "founders are named by the addresses of a VPN beside the network interface: one cluster, in the VPN", |ctx| {
        lives(ctx, &Around { network: "100.64.0.", shell: VPN, ..BARE })
    })
    .nightly(),
    Scenario::new("around-firewalld", "firewalld drops what nobody allowed", |ctx| {
        let shell = "systemctl enable --now firewalld >/dev/null 2>&1; firewall-cmd -q --set-default-zone=drop";
        lives(ctx, &Around { settings: OPEN, package: Some("firewalld"), shell, ..BARE })
    })
    .nightly(),
    Scenario::new("around-ufw", "ufw denies what nobody allowed", |ctx| {
        let shell = "ufw default deny incoming >/dev/null; ufw allow 22/tcp >/dev/null; ufw --force enable >/dev/null";
        lives(ctx, &Around { settings: OPEN, package: Some("ufw"), shell, ..BARE })
    })
    .nightly(),
    Scenario::new("around-dual-stack", "machines and pods have addresses of IPv4 and of IPv6", |ctx| {
        let settings = "k3s.cluster-cidr = \"10.42.0.0/16,fd42::/56\"\nk3s.service-cidr = \"10.43.0.0/16,fd43::/112\"\n";
        lives(ctx, &Around { settings, shell: "ip addr add fd77::$n/64 dev host0 nodad", ..BARE })
    })
    .nightly(),
    Scenario::new("around-nat", "each machine has the same address on a first card, which leads to the world, as VirtualBox does it", |ctx| {
        lives(ctx, &Around { shell: NAT, ..BARE })
    })
    .nightly(),
    Scenario::new("around-installers", "files lie there that other installers of k3s left", |ctx| {
        // With a real k3s the lab's own list has it, and must not be replaced: no image can be pulled.
        let settings = if ctx.binaries.real { "" } else { "k3s.disable = [\"servicelb\"]\n" };
        lives(ctx, &Around { settings, files: LEFT, ..BARE })
    })
    .nightly(),
    Scenario::new("around-own-ca", "k3s's data directory has a CA of the operator's own on every machine", own_ca).nightly(),
    Scenario::new("around-proxy", "the environment of all services names a proxy that refuses the machines: said, with the way out", |ctx| {
        lives(ctx, &Around { files: PROXY, shell: REFUSES, after: Some(("k3s-proxy", SPARED)), ..BARE })
    })
    .nightly(),
    // Not nightly: those run with the static program, which does not load faketime.
    Scenario::new("around-no-clock", "all clocks stand in 1970 at the boot, and are set when the network is there", |ctx| {
        let after = Some(("host.clock", "echo +0 >/etc/clock"));
        lives(ctx, &Around { package: Some("faketime"), files: CLOCK, after, ..BARE })
    })
    .long(),
    Scenario::new("around-balancer", "a load balancer runs before the servers, closes connections, then leads to the founder: one cluster", balancer).long(),
    Scenario::new("around-moved", "the only server gets another name and another address at once: it goes on, and its Node keeps its name", moved).long(),
    Scenario::new("around-read-only", "`/usr/local` is read-only: `muster up` puts the programs into `/opt/bin`", read_only).long(),
];

const OPEN: &str = "host.firewall = \"open\"\n";

/// An interface to the internet. It has the same address everywhere, and on copied machines also the same
/// hardware address.
const NAT: &str = "ip link add nat0 address 08:00:27:8d:c0:4d type veth peer name nat1
ip link set nat1 up; ip link set nat0 up; ip addr add 10.0.2.15/24 dev nat0; ip route replace default via 10.0.2.2 dev nat0";

const PROXY: &[(&str, &str)] = &[
    (
        "/etc/systemd/system.conf.d/60-proxy.conf",
        "[Manager]\nDefaultEnvironment=HTTP_PROXY=http://127.0.0.1:3128 HTTPS_PROXY=http://127.0.0.1:3128 NO_PROXY=localhost\n",
    ),
    ("/etc/refused", "HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"),
];
const REFUSES: &str = "systemd-run -q --unit=proxy socat TCP-LISTEN:3128,bind=127.0.0.1,fork,reuseaddr \\
    'SYSTEM:head -n1 >/dev/null; cat /etc/refused; sleep 1'";
/// The fix that the reason for the wait advises.
const SPARED: &str = "sed -i 's:NO_PROXY=localhost:&,10.77.0.0/24:' /etc/systemd/system.conf.d/60-proxy.conf
    systemctl daemon-reexec; systemctl try-restart --no-block k3s || true";

/// Files that k3s's own installer, k3s-ansible and others leave on a machine that was prepared, or cleaned by
/// hand.
const LEFT: &[(&str, &str)] = &[
    ("/etc/systemd/system/k3s.service.env", "K3S_TOKEN=mytoken\nK3S_URL=https://10.77.0.1:6443\n"),
    ("/etc/systemd/system/k3s-agent.service.env", "K3S_TOKEN='mytoken'\nK3S_URL='https://10.77.0.1:6443'\n"),
    (
        "/etc/systemd/system/k3s.service",
        "[Service]\nType=notify\nExecStart=/usr/local/bin/k3s \\\n    server \\\n\t'--cluster-init' \\\n",
    ),
    (
        "/etc/rancher/k3s/config.yaml",
        "token: mytoken\ncluster-init: true\ndisable: servicelb\nwrite-kubeconfig-mode: \"0644\"\n",
    ),
    (
        "/etc/rancher/k3s/registries.yaml",
        "mirrors:\n  docker.io:\n    endpoint: [\"https://registry.example\"]\n",
    ),
    ("/etc/rancher/node/password", "0123456789abcdef0123456789abcdef\n"),
    (
        "/var/lib/rancher/k3s/server/manifests/vip.yaml",
        "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: kube-vip, namespace: kube-system}\n",
    ),
    (
        "/var/lib/rancher/k3s/server/audit.yaml",
        "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n",
    ),
];

/// Muster and k3s see the date in `/etc/clock`.
const CLOCK: &[(&str, &str)] = &[
    ("/etc/clock", "@1970-01-01 00:00:30\n"),
    ("/etc/systemd/system/muster.service.d/clock.conf", FAKED),
    ("/etc/systemd/system/k3s.service.d/clock.conf", FAKED),
    ("/etc/systemd/system/k3s-agent.service.d/clock.conf", FAKED),
];
const FAKED: &str = "[Service]
Environment=LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1 FAKETIME_TIMESTAMP_FILE=/etc/clock
Environment=FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1
";

/// The main job: four machines become a cluster with three servers, one of those dies, and the cluster is
/// whole again.
fn lives(ctx: &mut Context, around: &Around) -> Result<()> {
    lives_with(ctx, around, |_| Ok(()))
}

fn lives_with(ctx: &mut Context, around: &Around, prepare: impl Fn(&Host) -> Result<()>) -> Result<()> {
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(1)
        .default_waits()
        .without_muster()
        .configure(|conf| {
            (conf.founders, conf.seeds) = (None, Vec::new());
            conf.listed = (1..=3).map(|n| format!("{}{n}", around.network)).collect();
        })
        .off()?;
    for host in &lab.hosts {
        host.write(conf::DROP_IN, format!("{}{}", around.settings, quick(&ctx.conf())))?;
        for (path, text) in around.files {
            host.write(path, text)?;
        }
        prepare(host)?;
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(90))?;
    for host in &lab.hosts {
        if let Some(package) = around.package {
            hand(host, package)?;
        }
        host.shell(&format!("n={}\n{}", host.index, around.shell))?;
    }
    for host in &lab.hosts {
        host.shell("systemctl enable -q --now muster")?;
    }
    if let Some((rule, shell)) = around.after {
        ctx.until(&format!("a machine says `{rule}`"), 60, || {
            let says = |host: &Host| host.status().is_some_and(|status| status.says(rule));
            Ok(lab.hosts.iter().any(says).then_some(()))
        })?;
        for host in &lab.hosts {
            host.shell(shell)?;
        }
    }
    let rows = ctx.formed(&lab, &lab.hosts, 3, 120)?;
    let lost = rows.iter().find(|row| row.role == "server").context("no server")?;
    let lost = lab.host(&lost.name)?.clone();
    lost.power_cut()?;
    let rest = without(&lab, &lost);
    ctx.formed(&lab, &rest, 3, NOTICED + FILLED)?;
    let said = rest[0].inside(&["muster", "status"], ctx.limit(20))?;
    ensure!(said.success(), "muster status: {}\n{}\n{}", said.status, said.stdout, said.stderr);
    Ok(())
}

/// CAs created as k3s's documentation describes, the same on every machine.
fn own_ca(ctx: &mut Context) -> Result<()> {
    let dir = tempfile::tempdir().context("a place for CAs")?;
    let cas = ["server-ca", "client-ca", "request-header-ca", "etcd/peer-ca", "etcd/server-ca"];
    fs::create_dir(dir.path().join("etcd"))?;
    for ca in cas {
        let make = "openssl ecparam -name prime256v1 -genkey -noout -out $0.key; openssl req -x509 -new -key $0.key -days 3650 -subj /CN=own-$(basename $0) -out $0.crt";
        Run::new("sh").args(["-ec", make]).arg(dir.path().join(ca)).ok()?;
    }
    lives_with(ctx, &BARE, |host| {
        for file in cas.iter().flat_map(|ca| ["crt", "key"].map(|end| format!("{ca}.{end}"))) {
            let text = fs::read(dir.path().join(&file))?;
            host.write_mode(&format!("/var/lib/rancher/k3s/server/tls/{file}"), text, 0o600)?;
        }
        Ok(())
    })
}

/// A typical balancer: three servers behind it, checked every second.
const BALANCER: &str = "defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
    default-server check inter 1s fall 2 rise 1
frontend api
    bind 10.77.0.4:6443
    default_backend servers
backend servers
    balance roundrobin
    server node1 10.77.0.1:6443
    server node2 10.77.0.2:6443
    server node3 10.77.0.3:6443
";

/// An interface as Tailscale sets it up: a single address, and routes in a separate table.
const VPN: &str = "set -e
ip link add tailscale0 type vxlan id 77 dstport 4790 local 10.77.0.$n dev host0
for o in 1 2 3 4; do [ $o = $n ] || bridge fdb append 00:00:00:00:00:00 dev tailscale0 dst 10.77.0.$o; done
ip link set tailscale0 mtu 1280 up; ip addr add 100.64.0.$n/32 dev tailscale0
ip route add 100.64.0.0/10 dev tailscale0 table 52; ip rule add pref 5270 lookup 52";

fn serving(ctx: &Context, hosts: &[Host], seconds: u64) -> Result<()> {
    let serves = |host: &Host| host.status().is_some_and(|status| status.phase == "serving");
    ctx.until("all serve", seconds, || Ok(hosts.iter().all(serves).then_some(())))
}

/// The balancer accepts connections and closes them, and forwards to the founder as soon as its k3s listens.
pub(super) fn balancer(ctx: &mut Context) -> Result<()> {
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(1)
        .default_waits()
        .without_muster()
        .configure(|conf| {
            conf.founders = None;
            conf.listed = (1..=3).map(|n| format!("10.77.0.{n}")).collect();
        })
        .off()?;
    let (servers, balancer) = lab.hosts.split_at(3);
    balancer[0].write("/etc/haproxy/haproxy.cfg", BALANCER)?;
    for host in servers {
        host.write(conf::DROP_IN, "[api]\naddresses = [\"https://10.77.0.4:6443\"]\n")?;
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;
    balancer[0].shell("systemctl start haproxy")?;
    for host in servers {
        host.shell("systemctl start muster")?;
    }
    ctx.formed(&lab, servers, 3, 120)?;
    Ok(())
}

/// A single server that is moved elsewhere gets another name and another address at once.
pub(super) fn moved(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).default_waits().up()?;
    let host = &lab.hosts[0];
    host.shell(
        "systemctl stop k3s muster; echo k3s-main > /etc/hostname; hostname k3s-main
        ip addr flush dev host0; ip addr add 10.77.0.52/24 dev host0; ip route replace default via 10.77.0.254
        rm -f /run/muster/status.json; systemctl start muster; systemctl start --no-block k3s",
    )?;
    serving(ctx, &lab.hosts, 120)?;
    let nodes = host.shell("kubectl get nodes")?;
    ensure!(nodes.contains("node1") && !nodes.contains("k3s-main"), "its Node is another one: {nodes}");
    Ok(())
}

/// Flatcar and others have their programs in an image.
pub(super) fn read_only(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().without_muster().off()?;
    let host = &lab.hosts[0];
    if let Some(text) = ctx.conf().surroundings() {
        host.write("/etc/muster/conf.d/10-lab.toml", text)?;
    }
    for file in [conf::CONFIG_FILE, conf::TOKEN_FILE, "/etc/systemd/system/muster.service"] {
        fs::remove_file(host.path(file)).with_context(|| format!("remove {file}"))?;
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;
    host.shell(
        "mv /usr/local/bin/muster /root/muster; mount --bind /usr/local /usr/local
        mount -o remount,ro,bind /usr/local; ! touch /usr/local/bin/x",
    )?;
    let sources = ["--k3s-version", &lab.version, "--k3s-sources", conf::K3S_SOURCE];
    let up = [&["/root/muster", "up", "--servers", "1"][..], &sources].concat();
    let said = host.inside(&up, ctx.limit(60))?;
    ensure!(said.success(), "muster up: {}\n{}\n{}", said.status, said.stdout, said.stderr);
    let ends = host.inside(&["test", "-x", "/opt/bin/k3s"], Duration::from_secs(5))?;
    ensure!(ends.success(), "k3s is not in /opt/bin");
    serving(ctx, &lab.hosts, 60)
}
