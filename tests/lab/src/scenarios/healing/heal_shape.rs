//! The shape that a cluster keeps: how many servers, in which zones, with which labels, with certificates
//! that have not run out.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::heal::{FILLED, NOTICED, quick, role, voters};
use crate::conf;
use crate::host::Host;
use crate::lab::{self, Lab};
use crate::net::GATEWAY;
use crate::probe;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating;
use crate::scenarios::context::{Context, without};
use crate::writer::{self, Writer};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("heal-zones", "zones and labels on every Node; a server dies, and the spare of the zone without servers takes its place", zones),
    Scenario::new("heal-member-without-node", "a dead server's Node is gone and its member is not: etcd itself removes it, a spare takes its place", member_without_node).after("volumes-of-a-dead-agent"),
    Scenario::new("heal-returns-as-agent", "a server is reimaged as an agent, and only its Node is deleted: its member is removed, and the agent keeps its new Node", returns_as_agent).long(),
    Scenario::new("heal-certificates", "k3s's certificates are about to end: one server after the other restarts, and each votes before the next", certificates).long(),
    Scenario::new("heal-surplus", "five servers of which three are wanted from now on: two become agents, one after the other", surplus).long(),
];

/// Adds a scenario's settings to a host's configuration, next to those common to all healing scenarios.
fn reconfigure(ctx: &Context, host: &Host, more: &str) -> Result<()> {
    // Top-level keys must come before every table.
    host.write(conf::DROP_IN, format!("{more}\n{}", quick(&ctx.conf())))
}

fn agents(lab: &Lab, verb: &str) -> Result<()> {
    lab::all(&lab.hosts, |host| host.shell(&format!("systemctl {verb} muster.service")).map(drop))
}

pub(super) fn surplus(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(5).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    // An operator changes the number to three on every machine, as the docs describe.
    agents(&lab, "stop")?;
    for host in &lab.hosts {
        reconfigure(ctx, host, "servers = 3")?;
    }
    agents(&lab, "start")?;
    let began = Instant::now();
    let most = Duration::from_secs(2 * (NOTICED + FILLED));
    voters(ctx, &lab.hosts, &|names| names.len() == 3, "three of five vote", most.as_secs())?;
    ctx.fact_seconds("demoted_seconds", began);
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    let cordoned = kubectl(&lab.hosts, "kubectl get nodes -o json")?.contains("muster.internal/cordoned");
    ensure!(!cordoned, "a machine was left cordoned");

    for agent in lab.hosts.iter().filter(|host| role(host) == "agent") {
        ctx.until("a former server's Node has no mark of a server", 60, || {
            let node = kubectl(&lab.hosts, &format!("kubectl get node {} -o json", agent.name))?;
            let marks = ["scale-down-disabled", "node-role.kubernetes.io/", "etcd.k3s.cattle.io/node-"];
            Ok((!marks.iter().any(|mark| node.contains(mark))).then_some(()))
        })?;
    }
    Ok(())
}

pub(super) fn zones(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).up()?;
    let (servers, mut spares): (Vec<Host>, Vec<Host>) =
        lab.hosts.iter().cloned().partition(|host| role(host) == "server");
    // The spare that would be chosen without zones is in the zone where most servers remain.
    spares.sort_by_key(|host| host.status().map(|status| status.node.id));
    ensure!(servers.len() == 3 && spares.len() == 2, "{} servers, {} spares", servers.len(), spares.len());
    let places =
        [(&servers[0], "a"), (&servers[1], "b"), (&servers[2], "b"), (&spares[0], "b"), (&spares[1], "a")];
    agents(&lab, "stop")?;
    for (host, zone) in places {
        let labels = "[labels]\non-servers = [\"example.com/tier=gold\"]\non-agents = [\"node-role.kubernetes.io/worker=true\"]\n";
        reconfigure(ctx, host, &format!("zone = \"{zone}\"\n\n{labels}"))?;
    }
    agents(&lab, "start")?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    let labelled = |hosts: &[Host], name: &str, wanted: &[(&str, &str)]| -> Result<bool> {
        let nodes: Value =
            serde_json::from_str(&kubectl(hosts, "kubectl get nodes -o json")?).context("the Nodes")?;
        let items = nodes["items"].as_array().context("a list of Nodes")?;
        let node = items.iter().find(|node| node["metadata"]["name"] == name);
        Ok(node
            .is_some_and(|node| wanted.iter().all(|(key, value)| node["metadata"]["labels"][key] == *value)))
    };
    let began = Instant::now();
    ctx.until("every Node has its zone and the labels of its role", 120, || {
        for (host, zone) in places {
            let of_role = if role(host) == "server" {
                ("example.com/tier", "gold")
            } else {
                ("node-role.kubernetes.io/worker", "true")
            };
            let wanted = [("topology.kubernetes.io/zone", zone), of_role];
            if !labelled(&lab.hosts, &host.name, &wanted)? {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })?;
    ctx.fact_seconds("labelled_seconds", began);
    let (dead, expected) = (&servers[0], &spares[1]);
    dead.power_cut()?;
    let rest = without(&lab, dead);
    let full = |names: &[String]| names.len() == 3 && names.contains(&expected.name);
    voters(ctx, &rest, &full, "the spare of the empty zone votes", NOTICED + FILLED)?;
    ctx.fact("promoted", expected.name.clone());
    Ok(())
}

pub(super) fn certificates(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().off()?;
    const SHORT: &str = "/etc/systemd/system/k3s.service.d/50-scenario.conf";
    for host in &lab.hosts {
        host.write(conf::DROP_IN, quick(&ctx.conf()))?;
        host.write(SHORT, "[Service]\nEnvironment=CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS=20\n")?;
        let balancer = format!("addresses = [\"https://{GATEWAY}:6443\"]\n");
        host.write(floating::SETTINGS.0, format!("{}{balancer}", floating::SETTINGS.1))?;
    }
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    for host in &lab.hosts {
        let days = leaf_days(host)?;
        ensure!(days <= 20, "{}: a leaf for {days} days", host.name);
    }
    // From now on k3s signs for a year, and every agent reads the certificates when it starts.
    for host in &lab.hosts {
        host.shell(&format!("rm {SHORT} && systemctl daemon-reload"))?;
    }
    let _haproxy = floating::haproxy(&lab)?;
    agents(&lab, "restart")?;
    // With all agents down at once, no server has the address for a moment.
    floating::holder(ctx, &lab, "a server has the address again", 30, None)?;
    let client = |at: &str| Writer::start(&lab.net(), &lab.hosts[0], SocketAddr::new(at.parse()?, 6443));
    let clients =
        [("floating", floating::ADDRESS, client(floating::ADDRESS)?), ("haproxy", GATEWAY, client(GATEWAY)?)];
    // HAProxy acts on its first health check at once.
    std::thread::sleep(Duration::from_secs(3));
    let (began, mut least) = (Instant::now(), usize::MAX);
    // A server may have restarted before the agents did. Its certificates still show that.
    let renewed = |host: &Host| leaf_days(host).is_ok_and(|days| days > 300);
    ctx.until("every server has new certificates, and votes", 240, || {
        let vote = |host: &&Host| host.status().is_some_and(|status| status.k3s.voter == Some(true));
        least = least.min(lab.hosts.iter().filter(vote).count());
        let all = lab.hosts.iter().all(renewed);
        Ok((all && lab.hosts.iter().filter(vote).count() == 3).then_some(()))
    })?;
    ctx.fact_seconds("renewed_seconds", began);
    ctx.fact("least_voters", least);
    ensure!(least >= 2, "only {least} voted at a time");
    for (name, at, client) in clients {
        let met = client.stop(&lab.hosts)?;
        let nodes: Value = serde_json::from_str(&kubectl(&lab.hosts, "kubectl get nodes -o json")?)?;
        let written = nodes["items"].as_array().into_iter().flatten().find_map(|node| {
            node["metadata"]["annotations"][writer::annotation(at.parse().ok()?)].as_str()?.parse().ok()
        });
        // A write without a response may still have been applied.
        ensure!(
            written.is_some_and(|written: usize| (met.kept..=met.writes).contains(&written)),
            "{name}: write {} succeeded, and the Node has {written:?}",
            met.kept
        );
        ctx.fact(&format!("{name}_again"), met.again);
        ctx.fact(&format!("{name}_writes"), met.writes);
        ctx.fact(&format!("{name}_lost"), met.lost.len());
        ctx.fact(&format!("{name}_slowest_ms"), met.slowest);
        // HAProxy closes the connections to a server that stops, even in the middle of a request. Muster's
        // own balancer does not.
        ensure!(
            met.lost.len() <= if name == "haproxy" { 2 } else { 0 },
            "{name}: {} of {} writes lost: {:?}",
            met.lost.len(),
            met.writes,
            met.lost
        );
    }
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

/// For how many days the API's certificate is good.
fn leaf_days(host: &Host) -> Result<i64> {
    let file = "/var/lib/rancher/k3s/server/tls/serving-kube-apiserver.crt";
    let text = host.read(file).with_context(|| format!("{} has no {file}", host.name))?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&text).context("the certificate's PEM")?;
    let leaf = pem.parse_x509().context("the certificate")?;
    let ends = leaf.validity().not_after.timestamp();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    Ok((ends - i64::try_from(now)?) / 86_400)
}

/// Deletes a Node directly from etcd, where no controller intervenes. This is like deleting it past its finalizers,
/// or a machine that dies before its kubelet has registered.
fn delete_only_node(ctx: &Context, dead: &Host, rest: &[Host]) -> Result<()> {
    let line = format!(
        "T=/var/lib/rancher/k3s/server/tls/etcd; K=$(printf %s /registry/minions/{} | base64 -w0); \
         for P in 2382 2379; do curl -sf -m 5 -o /dev/null --cacert $T/server-ca.crt --cert $T/client.crt --key $T/client.key \
         -d \"{{\\\"key\\\":\\\"$K\\\"}}\" https://127.0.0.1:$P/v3/kv/deleterange && exit 0; done; exit 1",
        dead.name
    );
    let server = rest.iter().find(|host| role(host) == "server").context("no server is left")?;
    // The dead server may have led etcd. Writes fail until there is a new leader.
    ctx.until("its Node is deleted from etcd", 60, || Ok(server.shell(&line).is_ok().then_some(())))?;
    let nodes = probe::nodes(server)?;
    ensure!(!nodes.contains_key(&dead.name), "its Node is still there: {nodes:?}");
    let members = probe::members(server)?;
    ensure!(members.voters.len() == 3, "its member went with its Node: {members:?}");
    Ok(())
}

fn returns_as_agent(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let former = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let (name, rest) = (&former.name, without(&lab, &former));
    former.shell("muster pause --for 1h --reason 'a new image'")?;
    former.wipe()?;
    delete_only_node(ctx, &former, &rest)?;
    kubectl(
        &rest,
        &format!("kubectl -n kube-system delete secret {name}.node-password.k3s --ignore-not-found"),
    )?;

    reconfigure(ctx, &former, "role = \"agent\"")?;
    former.start()?;
    let read_uid = || {
        let node: Value =
            serde_json::from_str(&kubectl(&rest, &format!("kubectl get node {name} -o json"))?)?;
        node["metadata"]["uid"].as_str().map(str::to_owned).context("its Node has no uid")
    };
    let uid = ctx.until("it runs as an agent", FILLED, || {
        Ok(former.shell("muster health --ready").and_then(|_| read_uid()).ok())
    })?;
    voters(ctx, &rest, &|names| names.contains(name), "the pause keeps its former member", NOTICED)?;

    kubectl(&rest, "muster resume")?;
    let full = |names: &[String]| names.len() == 3 && !names.contains(name);
    voters(ctx, &rest, &full, "the member is removed, and a spare votes in its place", NOTICED + FILLED)?;
    ensure!(read_uid()? == uid, "the agent has lost its Node");
    Ok(())
}

pub(super) fn member_without_node(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let dead = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &dead);
    dead.power_cut()?;
    crate::ends::declare(&dead)?;
    delete_only_node(ctx, &dead, &rest)?;
    let began = Instant::now();
    let full = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
    voters(ctx, &rest, &full, "the member is removed, and a spare votes in its place", NOTICED + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    let log = rest
        .iter()
        .any(|host| host.shell("muster log --output json").is_ok_and(|log| log.contains("remove-member")));
    ensure!(log, "no decision log tells of the removal");
    Ok(())
}

/// Runs kubectl on whichever host answers.
pub(crate) fn kubectl(hosts: &[Host], line: &str) -> Result<String> {
    let servers = hosts.iter().filter(|host| role(host) == "server");
    let mut last = None;
    for host in servers {
        match host.shell(line) {
            Ok(text) => return Ok(text),
            Err(error) => last = Some(error),
        }
    }
    Err(last.context("no server runs")?)
}
