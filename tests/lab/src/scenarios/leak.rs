//! After a leak, the old token opens nothing.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::context::Context;
use crate::conf;
use crate::host::Host;
use crate::writer::Writer;

const ADDRESS: &str = "10.77.0.100";

/// `user:password` of k3s's server and agent, as a server's files have them.
fn credentials(server: &Host) -> Result<[String; 2]> {
    let read = |user: &str, file: &str| {
        let text = server.read(&format!("/etc/rancher/k3s/{file}")).context("a token file of k3s")?;
        let text = String::from_utf8(text)?;
        anyhow::Ok(format!("{user}:{}", text.trim().rsplit(':').next().unwrap_or_default()))
    };
    Ok([read("server", "muster-server-token")?, read("node", "muster-agent-token")?])
}

/// The HTTP status with which a server answers these credentials.
fn answer(server: &Host, credentials: &str) -> String {
    let path = if credentials.starts_with("server") { "server-bootstrap" } else { "config" };
    let url = format!("https://{}:6443/v1-k3s/{path}", server.address());
    let asked =
        server.write_mode("/root/credentials", format!("user = \"{credentials}\"\n"), 0o600).and_then(|()| {
            server
                .shell(&format!("curl -sk -m 5 -K /root/credentials -o /dev/null -w '%{{http_code}}' {url}"))
        });
    asked.unwrap_or_default()
}

fn only_the_new_passwords_open(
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
    let mut lab = ctx
        .cluster()
        .servers(3)
        .default_waits()
        .unwatched()
        .file("/etc/muster/conf.d/60-address.toml", floating)
        .up()?;
    let servers = lab.hosts.clone();
    let (first, last) = (&servers[0], &servers[2]);
    let (old, old_worker) = (credentials(first)?, first.shell("muster token worker")?);
    ensure!(old.iter().all(|one| answer(last, one) == "200"), "the passwords do not open k3s to begin with");
    let backup: serde_json::Value = serde_json::from_str(&first.shell("muster backup now --output json")?)?;
    let backup = backup["id"].as_str().context("the backup's name")?;
    let client = Writer::start(&lab.net(), first, SocketAddr::new(ADDRESS.parse()?, 6443))?;

    let began = Instant::now();
    let done = first.inside(&["muster", "token", "rotate", "--leaked"], Duration::from_secs(200))?;
    ensure!(done.success(), "{}", done.stderr);
    ctx.fact("said", &*done.stderr);
    ctx.until("a server has switched its files", 180, || Ok((credentials(last)? != old).then_some(())))?;
    let met = client.stop()?;
    ensure!(met.lost.is_empty(), "writes were lost before the restarts: {:?}", met.lost);
    last.power_cut()?;
    last.start()?;
    ctx.formed(&lab, &servers, 3, 300)?;
    let client = Writer::start(&lab.net(), first, SocketAddr::new(ADDRESS.parse()?, 6443))?;
    only_the_new_passwords_open(ctx, &servers, &old, 600)?;
    ctx.fact_seconds("changed_seconds", began);
    let met = client.stop()?;
    ctx.fact("writes", met.writes);
    ensure!(met.lost.is_empty(), "writes were lost during the restarts: {:?}", met.lost);
    ensure!(first.shell("muster token worker")? != old_worker, "the worker token is the same");

    let fresh = ctx.add_host(&mut lab, 4, "node4")?;
    fresh.write_mode(conf::TOKEN_FILE, &done.stdout, 0o600)?;
    fresh.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 300)?;
    fresh.power_cut()?;

    first.shell(&format!("muster recover --from {backup} --yes"))?;
    ctx.until("the restore begins", 120, || {
        Ok(last.status().filter(|status| status.phase != "serving").map(drop))
    })?;
    only_the_new_passwords_open(ctx, &servers, &old, 600)
}
