//! The rows of a machine in the nodes' network: without the token, and as a workstation with it.

use std::net::SocketAddrV4;

use anyhow::{Context as _, Result, ensure};
use memchr::memmem;
use serde_json::json;

use super::{CANARY, SECRETS, Site, fetch_kubeconfig, has_rights, read_token};
use crate::host::Host;
use crate::scenarios::Context;
use crate::wire::{GOSSIP, Stranger, Tap};
use crate::{conf, pods, probe};

const VXLAN: u16 = 8472;

pub(super) fn check(ctx: &mut Context, site: &Site) -> Result<()> {
    let Site { server, stranger, .. } = site;
    check_gossip(ctx, site)?;

    let ask = |url: &str| {
        stranger.shell(&format!("curl -sk --noproxy '*' -w ' %{{http_code}}' {url} | tr -cd '[:print:]'"))
    };
    let address = server.address();
    for path in [SECRETS, "v1-k3s/config", "v1-k3s/server-bootstrap"] {
        let answer = ask(&format!("https://{address}:6443/{path}"))?;
        ensure!(answer.ends_with(" 401") || answer.ends_with(" 403"), "{path} answers {answer}");
    }
    let settings = ask(&format!("http://{address}:{GOSSIP}/revisions"))?;
    ensure!(settings.ends_with(" 200") && !settings.contains("db.json") && !settings.contains(CANARY));
    stranger.refuses(&fetch_status(server, conf::TOKEN_FILE))?;

    ensure!(stranger.certificate().is_none(), "the stranger has learned of the cluster");
    ensure!(!probe::nodes(server)?.contains_key(&stranger.name), "the stranger has joined");
    if ctx.binaries.real {
        check_pod_network(ctx, site)?;
    }
    Ok(())
}

/// It also shows that the neighbour's command is refused only for its token.
pub(super) fn check_workstation(_: &mut Context, site: &Site) -> Result<()> {
    let Site { server, stranger, .. } = site;
    stranger.write_mode("/root/token", read_token(server)?, 0o600)?;
    stranger.shell(&fetch_status(server, "/root/token"))?;

    let address = server.address();
    stranger.shell(&format!(
        "set -e; ip rule add priority 10 ipproto tcp dport 6443 lookup main; ip rule add priority 11 to {address} prohibit
         ! curl -s http://{address}:{GOSSIP}/ready"
    ))?;
    stranger.shell(&format!("{} >/root/admin.yaml", fetch_kubeconfig(server, "/root/token")))?;
    ensure!(has_rights(stranger, server, "admin.yaml")?, "the workstation's kubeconfig has no rights");
    stranger.refuses(&fetch_kubeconfig(server, conf::TOKEN_FILE)).map(drop)
}

fn fetch_status(server: &Host, token_file: &str) -> String {
    format!("muster status --server {} --token-file {token_file}", server.address())
}

fn check_gossip(ctx: &Context, site: &Site) -> Result<()> {
    let Site { lab, server, spare, .. } = site;
    let tap = Tap::start(&lab.net(), GOSSIP)?;
    let target = SocketAddrV4::new(server.address().parse()?, GOSSIP);

    // A machine that restarts sends its whole claim, with its name.
    spare.shell("systemctl restart muster")?;
    let heard = ctx.until("the neighbour sees the spare talk to the server", 60, || {
        let mut heard = tap.heard();
        heard.retain(|one| one.to == target && one.from.ip().to_string() == spare.address());
        Ok((heard.len() >= 10).then_some(heard))
    })?;

    let count_dropped = || server.status().map_or(0, |status| status.gossip.dropped_unopened);
    let expected = count_dropped() + u64::try_from(heard.len())?;
    let mut sender = Stranger::new(&lab.net())?;
    for mut datagram in heard {
        ensure!(memmem::find(&datagram.bytes, spare.name.as_bytes()).is_none(), "gossip is readable");
        *datagram.bytes.last_mut().context("an empty datagram")? ^= 1;
        sender.send(&datagram.bytes, target);
    }
    ctx.until("the server drops the changed datagrams", 60, || {
        Ok((count_dropped() >= expected).then_some(()))
    })?;
    sender.read_last();
    ensure!(sender.answers.datagrams == 0, "a changed datagram was answered");
    Ok(())
}

/// The documented limit of VXLAN.
fn check_pod_network(ctx: &Context, site: &Site) -> Result<()> {
    let Site { lab, server, spare, stranger, .. } = site;
    let mut pod = pods::web_pod("site", "");
    pod["spec"]["nodeName"] = json!(spare.name);
    let pod =
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "site" }, "spec": pod["spec"] });
    pods::apply(server, &[pod])?;
    server.shell("kubectl wait --for condition=Ready --timeout 200s pod/site")?;
    let pod_address = server.shell("kubectl get pod site -o jsonpath={.status.podIP}")?;

    let tap = Tap::start(&lab.net(), VXLAN)?;
    let page = server.shell(&format!("curl -fsS -m 20 http://{pod_address}:{}/", pods::POD_PORT))?;
    ctx.until("the neighbour reads the pod's answer", 10, || {
        Ok(tap.heard().iter().find_map(|one| memmem::find(&one.bytes, page.as_bytes())))
    })?;

    // The pod counts the datagrams for which it has no socket.
    let count = || server.shell("kubectl exec site -- awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp");
    let before = count()?;
    let receiver = spare.shell("ip -brief link show flannel.1 | awk '{ print $3 }'")?;
    stranger.shell(&format!(
        "set -e; ip link add overlay type vxlan id 1 remote {} dstport {VXLAN} dev host0
         ip address add 10.42.0.250/16 dev overlay; ip link set overlay up
         ip neighbour add {pod_address} lladdr {} dev overlay
         echo hello | socat -u - UDP-SENDTO:{pod_address}:9",
        spare.address(),
        receiver.trim()
    ))?;
    ctx.until("the neighbour's datagram reaches the pod", 10, || Ok((count()? != before).then_some(())))
}
