//! After a leak, the old token gives no access.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::host::Host;
use crate::scenarios::address::floating;
use crate::scenarios::commands::manual;
use crate::scenarios::context::Context;
use crate::writer::Writer;
use crate::{conf, probe};

const ADDRESS: &str = "10.77.0.100";
const ADDRESS_FILE: &str = "/etc/muster/conf.d/60-address.toml";
const OFF_TIME: Duration = Duration::from_secs(30);

/// `user:password` of k3s's server and agent, as a server's files have them.
pub(super) fn credentials(server: &Host) -> Result<[String; 2]> {
    let read = |user: &str, file: &str| {
        let text = server.read(&format!("/etc/rancher/k3s/{file}")).context("a token file of k3s")?;
        let text = String::from_utf8(text)?;
        anyhow::Ok(format!("{user}:{}", text.trim().rsplit(':').next().unwrap_or_default()))
    };
    Ok([read("server", "muster-server-token")?, read("node", "muster-agent-token")?])
}

/// The HTTP status with which a server answers these credentials.
pub(super) fn answer(server: &Host, credentials: &str) -> String {
    let path = if credentials.starts_with("server") { "server-bootstrap" } else { "config" };
    let url = format!("https://{}:6443/v1-k3s/{path}", server.address());
    let asked =
        server.write_mode("/root/credentials", format!("user = \"{credentials}\"\n"), 0o600).and_then(|()| {
            server
                .shell(&format!("curl -sk -m 5 -K /root/credentials -o /dev/null -w '%{{http_code}}' {url}"))
        });
    asked.unwrap_or_default()
}

pub(super) fn only_the_new_passwords_open(
    ctx: &Context,
    servers: &[Host],
    old: &[String; 2],
    seconds: u64,
) -> Result<()> {
    ctx.until("every server refuses the old passwords, and takes the new ones", seconds, || {
        let new = credentials(&servers[0]).unwrap_or_else(|_| old.clone());
        let is_done = |server: &Host| {
            let status = server.status().unwrap_or_default();
            status.phase == "serving"
                && status.why.iter().all(|why| why.rule != "k3s-passwords-changing")
                && old.iter().all(|one| answer(server, one) == "401")
                && new.iter().all(|one| answer(server, one) == "200")
        };
        std::thread::sleep(Duration::from_secs(2));
        Ok(servers.iter().all(is_done).then_some(()))
    })
}

pub(super) fn leaked(ctx: &mut Context) -> Result<()> {
    let floating = format!("api.floating-address = \"{ADDRESS}\"\n");
    let mut lab = ctx.cluster().servers(3).default_waits().unwatched().file(ADDRESS_FILE, floating).up()?;
    let servers = lab.hosts.clone();
    // Losing the leader or the floating address pauses every client, with or without a new token.
    let holder = floating::holder(ctx, &lab, "a server has the address", 60, None)?;
    let last = servers
        .iter()
        .find(|host| host.index != holder.index && !probe::leads(host))
        .context("a follower")?;
    let first = &holder;
    let old_token = first.shell("muster token show")?;
    let (old, old_worker) = (credentials(first)?, first.shell("muster token worker")?);
    ensure!(old.iter().all(|one| answer(last, one) == "200"), "the passwords do not open k3s to begin with");
    let backup: serde_json::Value = serde_json::from_str(&first.shell("muster backup now --output json")?)?;
    let backup = backup["id"].as_str().context("the backup's name")?;
    let client = Writer::start(&lab.net(), first, SocketAddr::new(ADDRESS.parse()?, 6443))?;

    let began = Instant::now();
    let done = first.inside(&["muster", "token", "rotate", "--leaked"], Duration::from_secs(200))?;
    ensure!(done.success(), "{}", done.stderr);
    ctx.fact("said", &*done.stderr);
    last.power_cut()?;
    std::thread::sleep(OFF_TIME);
    last.start()?;
    only_the_new_passwords_open(ctx, &servers, &old, 600)?;
    ctx.fact_seconds("changed_seconds", began);
    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ctx.fact("failed_once", met.lost.len());
    // The client does not repeat the one request that was on its way to the server without power.
    ensure!(met.lost.len() <= 1, "writes were lost: {:?}", met.lost);
    ensure!(first.shell("muster token worker")? != old_worker, "the worker token is the same");

    let mut boot = |index: u8, token: &str| {
        let host = ctx.add_host(&mut lab, index, &format!("node{index}"))?;
        host.write_mode(conf::TOKEN_FILE, token, 0o600)?;
        host.start()?;
        anyhow::Ok(host)
    };
    let thieves = [boot(5, &old_token)?, boot(6, &old_worker)?];
    let fresh = boot(4, &done.stdout)?;
    ctx.says(&thieves[0], "token-retired", 60)?;
    ctx.until("the machine with the new token is Ready", 300, || {
        Ok((probe::nodes(first).unwrap_or_default().get(&fresh.name) == Some(&true)).then_some(()))
    })?;
    for thief in &thieves {
        let status = thief.status().context("Muster does not run on a machine with an old token")?;
        ensure!(status.certificate.is_none(), "{} has learned of the cluster", thief.name);
        ensure!(!probe::nodes(first)?.contains_key(&thief.name), "{} has joined", thief.name);
        thief.power_cut()?;
    }
    fresh.power_cut()?;

    first.shell(&format!("muster recover --from {backup} --yes"))?;
    ctx.until("the restore begins", 120, || {
        Ok(last.status().filter(|status| status.phase != "serving").map(drop))
    })?;
    only_the_new_passwords_open(ctx, &servers, &old, 600)
}

/// Whether a server accepts each credential that `new_cas` has copied.
fn accepted(server: &Host) -> [bool; 5] {
    let api = "https://127.0.0.1:6443/api/v1/namespaces";
    let with = |name: &str| format!("--cert /root/stolen/{name}.crt --key /root/stolen/{name}.key");
    [
        format!("{} {api}", with("client-admin")),
        format!(
            "{} -H 'X-Remote-User: thief' -H 'X-Remote-Group: system:masters' {api}",
            with("client-auth-proxy")
        ),
        "-H @/root/stolen/bearer https://127.0.0.1:6443/api".to_owned(),
        format!("{} https://127.0.0.1:2382/version", with("etcd/client")),
        format!("{} https://127.0.0.1:2380/version", with("etcd/peer-server-client")),
    ]
    .map(|request| server.shell(&format!("curl -skf --http1.1 -m 10 -o /dev/null {request}")).is_ok())
}

pub(super) fn new_cas(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).agents(1).default_waits().up()?;
    let (servers, agents): (Vec<Host>, Vec<Host>) = lab
        .hosts
        .iter()
        .cloned()
        .partition(|host| host.status().is_some_and(|status| status.node.role == "server"));
    servers[0].shell("kubectl create secret generic kept --from-literal=a=b")?;
    for server in &servers {
        server.shell(
            "cp -r /var/lib/rancher/k3s/server/tls /root/stolen \
             && echo \"Authorization: Bearer $(kubectl create token default)\" >/root/stolen/bearer",
        )?;
        ensure!(
            accepted(server) == [true; 5],
            "to begin with, {} accepts {:?}",
            server.name,
            accepted(server)
        );
    }
    let steps = manual::commands("docs/security.md", "New CAs")?.join("\n");
    let steps: Vec<&str> = steps.split("\nsystemctl ").collect();
    let [rotate, stop, start, restart_agent] = steps[..] else { anyhow::bail!("four steps: {steps:?}") };
    servers[0].shell(&format!("set -e\n{rotate}"))?;
    let began = Instant::now();
    for (hosts, step) in [(&servers, stop), (&servers, start), (&agents, restart_agent)] {
        crate::lab::all(hosts, |host| {
            let done = host.inside(&["sh", "-c", &format!("systemctl {step}")], Duration::from_secs(300))?;
            ensure!(done.success(), "systemctl {step}: {}", done.stderr);
            Ok(())
        })?;
    }
    ctx.fact_seconds("restarted_seconds", began);
    ctx.add_host(&mut lab, 5, "node5")?.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    for server in &servers {
        ensure!(accepted(server) == [false; 5], "{} still accepts {:?}", server.name, accepted(server));
        server.shell(
            "muster kubeconfig >/root/new.yaml && kubectl --kubeconfig /root/new.yaml get secret kept",
        )?;
    }
    ctx.until("nothing is wrong", 60, || Ok(servers[0].shell("muster health --all").ok().map(drop)))
}
