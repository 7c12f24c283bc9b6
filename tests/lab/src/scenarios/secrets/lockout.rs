//! A rotation without options locks out whoever knows the old token, and nobody else.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};

use super::leak::{answer, credentials, only_the_new_passwords_open};
use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::address::floating;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::settings::revisions::wait_for;
use crate::writer::Writer;

pub(crate) fn add_worker(ctx: &mut Context, lab: &mut Lab, index: u8, token: &str) -> Result<Host> {
    let worker = ctx.add_host(lab, index, &format!("node{index}"))?;
    worker.write_mode(conf::TOKEN_FILE, token, 0o600)?;
    worker.write(conf::DROP_IN, "role = \"agent\"\n")?;
    worker.start()?;
    Ok(worker)
}

fn read_agent_password(host: &Host) -> Result<String> {
    host.shell("sed 's/.*://' /etc/rancher/k3s/muster-agent-token")
}

/// Whether the API lets a kubeconfig on `host` list Secrets. Any other answer than "forbidden" is an error.
pub(super) fn has_rights(host: &Host, server: &Host, kubeconfig: &str) -> Result<bool> {
    let mut flags = String::new();
    for (flag, field) in [("cert", "client-certificate-data"), ("key", "client-key-data")] {
        host.shell(&format!("sed -n 's/.*{field}: //p' /root/{kubeconfig} | base64 -d >/root/{flag}"))?;
        flags += &format!(" --{flag} /root/{flag}");
    }

    let url = format!("https://{}:6443/api/v1/namespaces/kube-system/secrets", server.address());
    match host.shell(&format!("curl -sk -m 5{flags} -o /dev/null -w '%{{http_code}}' {url}"))?.trim() {
        "200" => Ok(true),
        "403" => Ok(false),
        other => bail!("the API answers {other} to {kubeconfig}"),
    }
}

fn only_the_new_kubeconfig_has_rights(ctx: &Context, server: &Host, seconds: u64) -> Result<()> {
    ctx.until("only the new kubeconfig has rights", seconds, || {
        let rights = ["old.yaml", "new.yaml"].map(|file| has_rights(server, server, file).ok());
        Ok((rights == [Some(false), Some(true)]).then_some(()))
    })
}

pub(super) fn with_workers_off(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let worker_token = server.shell("muster token worker")?;
    let worker = add_worker(ctx, &mut lab, 2, &worker_token)?;
    let removed = add_worker(ctx, &mut lab, 3, &worker_token)?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    let old_password = read_agent_password(&server)?;

    for host in [&worker, &removed] {
        host.power_cut()?;
    }
    for host in [&worker, &removed] {
        wait_for(
            ctx,
            &server,
            &format!("kubectl get node {} -o json | grep NodeStatusUnknown", host.name),
            120,
        )?;
    }
    let are_missed = ctx.until("the server misses the workers whose Nodes are not Ready", 10, || {
        Ok(server.status().filter(|status| status.peers.iter().all(|peer| !peer.live)))
    });
    ctx.fact("dead_workers_are_missed", are_missed.is_ok());

    server.shell("systemctl restart muster")?;
    wait_for(ctx, &server, "muster health --ready", 60)?;
    let removal = server.inside(&["muster", "remove", &removed.name, "--yes"], ctx.limit(120))?;
    let said = format!("{}{}", removal.stdout, removal.stderr);
    ensure!(removal.success(), "{said}");
    let done = server.inside(&["muster", "token", "rotate", "--wait"], ctx.limit(300))?;
    ensure!(done.success(), "{}", done.stderr);
    let new_password = read_agent_password(&server)?;
    ensure!(new_password != old_password, "k3s's passwords have not changed");

    removed.start()?;
    worker.start()?;
    ctx.until("the worker has k3s's new password", 90, || {
        Ok(read_agent_password(&worker).ok().filter(|password| *password == new_password))
    })?;
    ctx.formed(&lab, &[server, worker], 1, 120)?;

    ctx.says(&removed, "token-retired", 60)?;
    ctx.throughout(6, || {
        ensure!(read_agent_password(&removed)? == old_password, "the removed worker has the new token");
        Ok(())
    })?;
    ensure!(said.contains("is revoked:"), "{said}");
    are_missed.map(drop)
}

pub(super) fn by_default(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let old_worker_token = server.shell("muster token worker")?;
    let worker = add_worker(ctx, &mut lab, 2, &old_worker_token)?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    let old = credentials(&server)?;
    ensure!(
        old.iter().all(|one| answer(&server, one) == "200"),
        "the passwords do not open k3s to begin with"
    );

    server.shell("muster kubeconfig >/root/old.yaml")?;
    ensure!(has_rights(&server, &server, "old.yaml")?, "the kubeconfig has no rights to begin with");
    let backup: serde_json::Value = serde_json::from_str(&server.shell("muster backup now --output json")?)?;

    let done = server.inside(&["muster", "token", "rotate"], ctx.limit(150))?;
    ensure!(done.success(), "{}", done.stderr);
    ctx.fact("said", &*done.stderr);
    let by_token = format!("muster kubeconfig --server {} --token-file -", server.address());
    server.shell(&format!("muster token show | {by_token} >/root/new.yaml"))?;
    only_the_new_kubeconfig_has_rights(ctx, &server, 5)?;
    only_the_new_passwords_open(ctx, std::slice::from_ref(&server), &old, 180)?;

    server.shell("kubectl delete clusterrolebinding muster-admins")?;
    only_the_new_kubeconfig_has_rights(ctx, &server, 30)?;

    // A worker polls once a minute.
    ctx.until("the worker has k3s's new password", 150, || {
        Ok((read_agent_password(&worker)? == read_agent_password(&server)?).then_some(()))
    })?;
    let new_digits = done.stdout.split(['-', '.']).nth(2).context("the new token has no digits")?;
    let saved = worker.shell("cat /var/lib/muster/*token*")?;
    ensure!(!saved.contains(new_digits), "the worker got the cluster token");
    worker.reboot()?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;

    let stranger = add_worker(ctx, &mut lab, 3, &old_worker_token)?;
    ctx.says(&stranger, "token-retired", 60)?;
    ensure!(stranger.certificate().is_none(), "the old worker token has joined a machine");
    stranger.power_cut()?;

    // The backup has the old binding and the old passwords.
    let backup = backup["id"].as_str().context("the backup has no name")?;
    let restored =
        server.inside(&["muster", "recover", "--from", backup, "--yes", "--wait"], ctx.limit(300))?;
    ensure!(restored.success(), "{}{}", restored.stdout, restored.stderr);
    only_the_new_kubeconfig_has_rights(ctx, &server, 60)?;
    only_the_new_passwords_open(ctx, std::slice::from_ref(&server), &old, 180)
}

pub(super) fn on_three_servers(ctx: &mut Context) -> Result<()> {
    let (file, settings) = floating::SETTINGS;
    let lab = ctx.cluster().servers(3).default_waits().file(file, settings).up()?;
    let first = floating::holder(ctx, &lab, "a server has the address", 60, None)?;
    let old = credentials(&first)?;
    for server in &lab.hosts {
        ensure!(old.iter().all(|one| answer(server, one) == "200"), "{} refuses the passwords", server.name);
    }
    first.shell("muster kubeconfig >/root/old.yaml")?;
    let client = Writer::start(&lab.net(), &first, SocketAddr::new(floating::ADDRESS.parse()?, 6443))?;

    let done = first.inside(&["muster", "token", "rotate", "--wait"], ctx.limit(400))?;
    ensure!(done.success(), "{}", done.stderr);
    ctx.fact("said", &*done.stderr);
    for server in &lab.hosts {
        let is_open = old.iter().any(|one| answer(server, one) == "200");
        ensure!(!is_open, "the command has ended, and {} accepts an old password", server.name);
    }
    only_the_new_passwords_open(ctx, &lab.hosts, &old, 60)?;
    first.shell("muster kubeconfig >/root/new.yaml")?;
    only_the_new_kubeconfig_has_rights(ctx, &first, 5)?;

    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ctx.fact("reset", met.lost.len());
    // Each Muster restarts once with the new token. If it holds the floating address, that can cut one request.
    let are_resets = met.lost.iter().all(|failure| failure.contains("Connection reset"));
    let is_excused = are_resets && met.lost.len() <= lab.hosts.len();
    ensure!(met.kept > 0 && is_excused, "writes have failed: {:?}", met.lost);
    Ok(())
}

/// Puts an agent into the state of one whose k3s began to join just before its server changed the passwords.
pub(super) fn agent_with_old_password(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/etc/rancher/k3s/muster-agent-token";
    let lab = ctx.cluster().agents(1).up()?;
    let with_role = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context("a role is missing");
    let (server, agent) = (with_role("server")?, with_role("agent")?);
    let old_password = read_agent_password(agent)?;
    agent.shell(&format!("cp -p {FILE} /root/old-token"))?;

    let done = server.inside(&["muster", "token", "rotate", "--wait"], ctx.limit(150))?;
    ensure!(done.success(), "{}", done.stderr);
    ctx.until("the agent has the new password", 120, || {
        Ok((read_agent_password(agent)? != old_password).then_some(()))
    })?;

    // With its certificate, k3s would need no password.
    agent.shell(&format!(
        "systemctl stop muster k3s-agent && cp -p /root/old-token {FILE} \
         && rm -f /var/lib/rancher/k3s/agent/client-kubelet.crt && systemctl start --no-block k3s-agent"
    ))?;
    ctx.until("the server refuses k3s", 60, || {
        Ok(agent.journal(Some("k3s-agent.service"), &[])?.contains("not authorized").then_some(()))
    })?;

    agent.shell("systemctl start muster")?;
    ctx.until("k3s has joined with the new password", 120, || {
        Ok(agent.shell("systemctl is-active k3s-agent && muster health --ready").ok())
    })?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}
