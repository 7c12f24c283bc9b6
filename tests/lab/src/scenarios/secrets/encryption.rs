//! Encryption of Secrets on a cluster that began without it.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::healing::heal::role;
use crate::scenarios::pods::volumes::post;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "secrets-encrypt",
        "one line encrypts a running cluster while every Secret stays readable; without the line it stays encrypted, also on a promoted server",
        switch_on,
    ),
    Scenario::new(
        "secrets-repair",
        "servers that each made a key of their own ask for a person, and muster secrets repair loses no Secret",
        repair,
    ).long(),
];

const DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/50-secrets.yaml";
const KEYS: &str = "/var/lib/rancher/k3s/server/cred/encryption-config.json";
const STATE: &str = "/var/lib/rancher/k3s/server/cred/encryption-state.json";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(200);

fn write(host: &Host, name: &str) -> Result<()> {
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name } });
    post(host, "namespaces/default/secrets", &secret)
}

fn all_read(hosts: &[Host], names: &[String]) -> Result<()> {
    for (host, name) in hosts.iter().flat_map(|host| names.iter().map(move |name| (host, name))) {
        let read = host.shell(&format!("kubectl get secret {name} -o json"));
        read.with_context(|| format!("{} cannot read {name}", host.name))?;
    }
    Ok(())
}

fn have_one_key(servers: &[Host]) -> bool {
    let is_finished =
        |host: &Host| host.read(STATE).is_some_and(|state| state.starts_with(b"reencrypt_finished"));
    servers.iter().all(|host| is_finished(host) && host.read(KEYS) == servers[0].read(KEYS))
}

/// Encrypts the Secrets of three servers by one command.
pub(crate) fn by_revision(ctx: &mut Context, lab: &Lab) -> Result<()> {
    write(&lab.hosts[0], "before")?;
    let line = "muster config set k3s.server-config.secrets-encryption true --yes";
    let done = lab.hosts[1].inside(&["sh", "-c", line], ctx.limit(600))?;
    ensure!(done.success() && done.stdout.contains("rehearsal has passed"), "{}{}", done.stdout, done.stderr);
    // The last server has the key on its disk before its k3s serves again.
    let is_over = |host: &Host| host.status_text().is_some_and(|text| !text.contains("secrets-key-changing"));
    ctx.until("every server runs with the one key", 300, || {
        Ok((have_one_key(&lab.hosts) && lab.hosts.iter().all(is_over)).then_some(()))
    })?;
    ctx.formed(lab, &lab.hosts, 3, 90)?;
    all_read(&lab.hosts, &["before".to_owned()])
}

fn switch_on(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    let mut names = vec!["before".to_owned()];
    write(&servers[0], "before")?;
    for server in &servers {
        server.write(DROP_IN, "secrets-encryption: true\n")?;
        // Muster would wait five minutes for this.
        ctx.says(server, "k3s-settings-changed", 30)?;
        server.shell("systemctl restart k3s")?;
        ctx.formed(&lab, &lab.hosts, 3, 90)?;
    }
    let mut writers = servers.iter().cycle().enumerate();
    ctx.until_every(Duration::from_secs(3), "every server has the one key", 600, || {
        let (round, writer) = writers.next().context("a server")?;
        let name = format!("during-{round}");
        if write(writer, &name).is_ok() {
            for host in &servers {
                // A server that restarts refuses the connection. Any other failure is about keys.
                let said =
                    host.inside(&["kubectl", "get", "secret", &name, "-o", "json"], COMMAND_TIMEOUT)?.stderr;
                ensure!(!said.contains("no matching") && !said.contains("corrupt"), "{}: {said}", host.name);
            }
            names.push(name);
        }
        Ok(have_one_key(&servers).then_some(()))
    })?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ctx.fact("secrets", names.len());
    names.drain(1..names.len().saturating_sub(2).max(1));

    servers.iter().for_each(|server| server.unlink(DROP_IN));
    ctx.until("the servers say that the cluster keeps it", 30, || {
        Ok(servers[1].status_text().filter(|text| text.contains("cluster-keeps")))
    })?;
    servers[0].power_cut()?;
    let rest = without(&lab, &servers[0]);
    ctx.until("the agent is a server with the same key", 180, || Ok(have_one_key(&rest).then_some(())))?;
    ctx.formed(&lab, &rest, 3, 90)?;
    all_read(&rest, &names)
}

fn repair(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().up()?;
    let names: Vec<String> = lab.hosts.iter().map(|host| host.name.clone()).collect();
    for server in &lab.hosts {
        // Reproduce how older versions of Muster handled the setting.
        server.shell("systemctl stop muster && sed -i s/encryption=false/encryption=true/ /etc/systemd/system/k3s.service")?;
        server.write(DROP_IN, "secrets-encryption: true\n")?;
        server.shell("systemctl daemon-reload && systemctl restart k3s && systemctl start muster")?;
    }
    for server in &lab.hosts {
        ctx.until("a Secret is written", 60, || Ok(write(server, &server.name).ok()))?;
    }
    ensure!(all_read(&lab.hosts, &names).is_err(), "the servers share a key");
    let first = &lab.hosts[0];
    ctx.says(first, "secrets-keys-differ", 90)?;
    for command in [
        ["muster", "health", "--all"],
        ["muster", "secrets", "rotate"],
        ["muster", "uninstall", "--yes"],
        ["muster", "reset", "--yes"],
    ] {
        let done = first.inside(&command, COMMAND_TIMEOUT)?;
        ensure!(first.read(KEYS).is_some(), "`{}` has deleted the only key to a Secret", command.join(" "));
        let said = format!("{}{}", done.stdout, done.stderr);
        ensure!(!done.success() && said.contains("muster secrets repair"), "{said}");
    }
    let run = |host: &Host| host.inside(&["muster", "secrets", "repair"], COMMAND_TIMEOUT);
    let mut again = Vec::new();
    for server in &lab.hosts {
        again.extend((!run(server)?.success()).then_some(server));
    }
    ensure!(again.len() == 2, "{} servers must wait for the Secrets of others", again.len());
    for server in again {
        let done = run(server)?;
        ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    }
    // The servers already restart for their first common key.
    ctx.until("every server reads every Secret", 60, || Ok(all_read(&lab.hosts, &names).ok()))?;
    ctx.until("every server has the one key", 600, || Ok(have_one_key(&lab.hosts).then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    all_read(&lab.hosts, &names)
}
