//! The block of the metadata service. The service is a mock on the lab's switch, which has no way out.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tempfile::NamedTempFile;

use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::route_lookup::{Fate, look_up};
use crate::scenarios::{Context, Scenario};
use crate::shelf::{Files, Shelf};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "metadata-block",
        "without nftables, a pod cannot read the metadata service; the block is restored, and k3s does not start without it",
        block,
    ),
    Scenario::new(
        "metadata-users",
        "a local user cannot read the metadata service; root, the image's administrator and the login helper can, and DNS works",
        block_users,
    ),
    Scenario::new(
        "metadata-ebpf",
        "an eBPF data plane that routes as Cilium does cannot forward to the metadata service; the doctor doubts macvlan",
        block_ebpf,
    )
    .stand_in_only("it plays the CNI plugin"),
];

const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
const WIRE_SERVER: Ipv4Addr = Ipv4Addr::new(168, 63, 129, 16);
const USER_DATA: &str = "the cluster token";
const DELETE_RULES: &str = "while ip rule delete priority 81 2>/dev/null; do :; done";

/// A real pod, or a network namespace that the host routes for, because the stand-in runs no pods.
struct Pod<'a> {
    host: &'a Host,
    enter: &'static str,
}

impl<'a> Pod<'a> {
    fn start(ctx: &Context, lab: &Lab, host: &'a Host) -> Result<Self> {
        if ctx.binaries.real {
            pods::apply(host, &[pods::deployment("client", 1, "")])?;
            host.shell("k3s kubectl rollout status deployment/client")?;
            return Ok(Self { host, enter: "k3s kubectl exec deployment/client --" });
        }
        host.shell(
            "set -e; ip netns add pod; ip link add veth0 type veth peer name eth0 netns pod
             ip address add 10.250.0.1/24 dev veth0; ip link set veth0 up
             ip -n pod address add 10.250.0.2/24 dev eth0; ip -n pod link set eth0 up
             ip -n pod route add default via 10.250.0.1",
        )?;
        lab.net().on_switch("ip").args(["route", "add", "10.250.0.0/24", "via", &host.address()]).ok()?;
        Ok(Self { host, enter: "nsenter --net=/run/netns/pod busybox" })
    }

    /// An error is anything but the user-data or a refused connection.
    fn can_read(&self, service: &Shelf) -> Result<bool> {
        let fetch = format!("{} wget -q -O - {}/user-data", self.enter, service.url);
        let done = self.host.inside(&["sh", "-c", &fetch], Duration::from_secs(60))?;
        let has_read = done.stdout == USER_DATA;
        ensure!(has_read || done.stderr.contains("can't connect"), "{fetch}: {}", done.stderr);
        Ok(has_read)
    }
}

fn write_user_data() -> Result<NamedTempFile> {
    let user_data = NamedTempFile::new().context("a file for the user-data")?;
    std::fs::write(user_data.path(), USER_DATA).context("write the user-data")?;
    Ok(user_data)
}

fn serve(lab: &Lab, user_data: &NamedTempFile, address: Ipv4Addr, port: u16) -> Result<Shelf> {
    lab.net().on_switch("ip").args(["address", "replace", &format!("{address}/32"), "dev", "br0"]).ok()?;
    let files = Files::from([("/user-data".to_owned(), user_data.path().to_owned())]);
    Shelf::open_at(&lab.net(), SocketAddrV4::new(address, port), files)
}

fn block(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let host = &lab.hosts[0];
    host.shell("mv /usr/sbin/nft /usr/sbin/nft.away")?;
    let user_data = write_user_data()?;
    let serve = |address, port| serve(&lab, &user_data, address, port);
    let (metadata, wire_server, dns) =
        (serve(METADATA, 80)?, serve(WIRE_SERVER, 32_526)?, serve(METADATA, 53)?);
    let pod = Pod::start(ctx, &lab, host)?;

    ensure!(pod.can_read(&dns)?, "a pod cannot reach the cloud's name server");
    for service in [&metadata, &wire_server] {
        ensure!(!pod.can_read(service)? && service.asked().is_empty(), "a pod reads {}", service.url);
        let read = host.shell(&format!("curl -fsS --max-time 5 {}/user-data", service.url))?;
        ensure!(read == USER_DATA, "the machine itself cannot read {}", service.url);
    }
    let route =
        host.shell("ip route get fd00:ec2::254 from fd42::2 iif host0 ipproto tcp dport 80 2>&1; true")?;
    ensure!(route.contains("Permission denied"), "IPv6 is not blocked: {route}");

    let diagnosis = host.shell("muster doctor; true")?;
    ensure!(diagnosis.contains("blocked for pods"), "the doctor does not show the block: {diagnosis}");

    host.shell(DELETE_RULES)?;
    ctx.until("the repair is reported", 60, || {
        Ok(host.shell("muster why; true")?.contains("host.metadata").then_some(()))
    })?;
    ensure!(!pod.can_read(&metadata)?, "the deleted block is not restored");

    // As after a boot in which k3s starts first.
    host.shell(&format!("systemctl stop muster; {DELETE_RULES}"))?;
    ensure!(pod.can_read(&metadata)?, "something else than the block keeps the pod out");
    let said = host.refuses("setpriv --bounding-set -net_admin muster gate server </dev/null")?;
    ensure!(said.contains("host.metadata"), "the gate refuses for another reason: {said}");
    host.shell("systemctl restart k3s")?;
    ctx.until("the pod can be entered", 30, || Ok(pod.can_read(&dns).ok()))?;
    ensure!(!pod.can_read(&metadata)?, "k3s has started without the block");

    host.write("/etc/muster/conf.d/70-metadata.toml", "host.skip = [\"metadata\"]\n")?;
    host.shell("systemctl start muster")?;
    ctx.until("the skipped block is removed", 30, || Ok(pod.can_read(&metadata)?.then_some(())))?;
    host.shell("muster gate server </dev/null")?;
    ensure!(pod.can_read(&metadata)?, "the gate sets a block that is skipped");
    Ok(())
}

fn block_ebpf(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let host = &lab.hosts[0];
    let user_data = write_user_data()?;
    let (metadata, dns) = (serve(&lab, &user_data, METADATA, 80)?, serve(&lab, &user_data, METADATA, 53)?);
    let pod = Pod::start(ctx, &lab, host)?;

    let find_fate = |to| look_up(&lab.net(), host.index, "veth0", Ipv4Addr::new(10, 250, 0, 2), to);
    if let Some(ordinary) = find_fate(Ipv4Addr::new(10, 77, 0, 254))? {
        ensure!(ordinary == Fate::Redirected, "an ordinary packet is {ordinary:?}");
        for address in [METADATA, WIRE_SERVER] {
            let fate = find_fate(address)?;
            ensure!(fate == Some(Fate::LeftToKernel), "a packet to {address} is {fate:?}");
        }
    } else {
        ctx.skip("the lookup by eBPF", "this kernel does not allow it");
    }
    ensure!(!pod.can_read(&metadata)?, "the kernel forwards to the metadata service");
    ensure!(pod.can_read(&dns)?, "the kernel does not forward to the cloud's name server");

    for (plugin, is_claimed) in [("cilium-cni", true), ("macvlan", false)] {
        host.write("/etc/cni/net.d/05-pods.conf", format!("{{\"type\": \"{plugin}\"}}"))?;
        let diagnosis = host.shell("muster doctor; true")?;
        ensure!(diagnosis.contains("blocked for pods") == is_claimed, "with {plugin}: {diagnosis}");
    }
    Ok(())
}

fn block_users(ctx: &mut Context) -> Result<()> {
    const ADMINISTRATOR: u32 = 4000;
    const LOGIN_HELPER: u32 = 4001;
    const NOBODY: u32 = 65_534;
    /// curl's exit code if it cannot connect.
    const NO_CONNECTION: &str = "exit 7";

    let lab = ctx.cluster().up()?;
    let host = &lab.hosts[0];
    let user_data = write_user_data()?;
    let serve = |address, port| serve(&lab, &user_data, address, port);
    let (metadata, wire_server, dns) =
        (serve(METADATA, 80)?, serve(WIRE_SERVER, 32_526)?, serve(METADATA, 53)?);
    let can_read = |uid: u32, options: &str, service: &Shelf| {
        let as_user = format!("setpriv --reuid={uid} --regid={uid} --clear-groups");
        let said = host
            .shell(&format!("{as_user} curl -fs -m 5 {options} {}/user-data || echo exit $?", service.url))?;
        ensure!([USER_DATA, NO_CONNECTION].contains(&said.trim()), "user {uid} got {said}");
        Ok(said == USER_DATA)
    };

    ensure!(can_read(NOBODY, "", &dns)?, "a user cannot reach the cloud's name server");
    for service in [&metadata, &wire_server] {
        for options in ["", "--interface host0"] {
            ensure!(!can_read(NOBODY, options, service)?, "a user reads {} with curl {options}", service.url);
            ensure!(can_read(0, options, service)?, "root cannot read {} with curl {options}", service.url);
        }
    }
    let route =
        host.shell(&format!("ip route get fd00:ec2::254 uid {NOBODY} ipproto tcp dport 80 2>&1; true"))?;
    ensure!(route.contains("Permission denied"), "IPv6 is not blocked: {route}");

    host.shell(&format!(
        "set -e; useradd -u {ADMINISTRATOR} admin4000; useradd -u {LOGIN_HELPER} ec2-instance-connect
         mkdir -p /etc/sudoers.d; echo 'admin4000 ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/90-cloud-init-users"
    ))?;
    for uid in [ADMINISTRATOR, LOGIN_HELPER] {
        ctx.until("a trusted user reads", 60, || Ok(can_read(uid, "", &metadata)?.then_some(())))?;
    }
    host.shell("rm /etc/sudoers.d/90-cloud-init-users; systemctl restart muster")?;
    ctx.until("the former administrator is blocked", 60, || {
        Ok((!can_read(ADMINISTRATOR, "", &metadata)?).then_some(()))
    })?;

    host.write("/etc/muster/conf.d/70-metadata.toml", "host.skip = [\"metadata.users\"]\n")?;
    host.shell("systemctl restart muster")?;
    ctx.until("the skipped block is removed", 30, || {
        let left = host.shell(
            "{ ip rule; ip -6 rule; ip route show table all; } | grep -E '^7[6-9]:|table 7846'; true",
        )?;
        Ok(left.is_empty().then_some(()))
    })?;
    ensure!(can_read(NOBODY, "", &metadata)?, "something else than the block keeps the user out");
    host.shell("ip rule | grep ^81:").context("the block for pods is gone, too").map(drop)
}
