//! Runs the commands of the README and the docs unchanged on bare hosts: a cluster of one machine forms, is
//! used, gets another machine, and is removed again.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::setup::binaries::workspace;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "manual",
    "what the README says, typed on a bare host: one machine forms, is used, and is uninstalled",
    manual,
)
.stand_in_only(crate::scenarios::DATA_MOUNT)];

/// The commands of a page's section: the lines of its code blocks, and what stands in the first column of its tables.
pub(crate) fn commands(page: &str, heading: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(workspace().join(page)).with_context(|| format!("read {page}"))?;
    let section =
        text.split_once(&format!("\n## {heading}\n")).with_context(|| format!("{page}: {heading}"))?.1;
    let section =
        section.split("\n## ").next().unwrap_or_default().split("\n### ").next().unwrap_or_default();
    let (mut found, mut code) = (Vec::new(), false);
    for line in section.lines() {
        if line.starts_with("```") {
            code = !code;
        } else if code {
            found.push(line.split(" #").next().unwrap_or_default().trim().to_owned());
        } else if let Some(command) = line.strip_prefix("| `").and_then(|rest| rest.split('`').next()) {
            found.push(command.to_owned());
        }
    }
    Ok(found)
}

/// Runs a command in a root shell.
fn typed(host: &Host, command: &str, said: &mut String) -> Result<()> {
    let done = host.inside(&["sh", "-c", &format!("cd /root && {command}")], Duration::from_secs(120))?;
    said.push_str(&format!("# {command}\n{}{}\n", done.stdout, done.stderr));
    ensure!(done.success(), "{command}: {}\n{said}", done.status);
    Ok(())
}

/// The only server keeps its data, and the other machine joins again as a new node.
fn reset(ctx: &mut Context, server: &Host, other: &Host, said: &mut String) -> Result<()> {
    let refused = server.inside(&["muster", "reset", "--yes"], Duration::from_secs(60))?;
    ensure!(
        !refused.success() && refused.stdout.contains("only copy"),
        "{}{}",
        refused.stdout,
        refused.stderr
    );
    let id = |host: &Host| host.status().map(|status| status.node.id);
    let (began, cluster) = (Instant::now(), server.status().and_then(|status| status.certificate));
    let before = id(other).context("the other host has no status")?;
    typed(other, "muster reset --yes", said)?;
    ctx.until("the other host serves as a new node of the same cluster", 180, || {
        let Some(status) = other.status() else { return Ok(None) };
        let new = status.node.id != before && status.certificate == cluster;
        Ok((new && status.phase == "serving").then_some(()))
    })?;
    ctx.fact_seconds("reset_seconds", began);
    Ok(())
}

pub(crate) fn manual(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).default_waits().without_muster().off()?;
    let (host, other) = (&lab.hosts[0], &lab.hosts[1]);
    for host in &lab.hosts {
        // The host has only the program, which `cargo install` puts there, and k3s, which the lab does not
        // download.
        for file in [conf::CONFIG_FILE, conf::TOKEN_FILE, "/etc/systemd/system/muster.service"] {
            fs::remove_file(host.path(file))?;
        }
        if let Some(text) = ctx.conf().surroundings() {
            host.write("/etc/muster/conf.d/10-lab.toml", text)?;
        }
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;
    let (began, mut said) = (Instant::now(), String::new());
    typed(host, "muster plan", &mut said)?;
    let readme = commands("README.md", "One machine")?;
    ensure!(
        readme.iter().any(|command| command.starts_with("muster up")),
        "the README forms no cluster: {readme:?}"
    );
    for command in &readme {
        typed(host, command, &mut said)?;
    }
    ctx.fact_seconds("formed_seconds", began);
    ensure!(
        said.contains("Control plane: 1 of 1 up; all nodes Ready"),
        "muster status does not say that all is well: {said}"
    );
    ensure!(host.path("/root/admin.yaml").exists(), "there is no kubeconfig: {said}");

    let began = Instant::now();
    let add = commands("docs/create.md", "Add a machine")?;
    ensure!(!add.is_empty(), "no command adds a machine");
    // The hosts have no ssh, so a file stands for the pipe.
    let (here, there) = add[0].split_once(" | ssh root@10.0.0.12 ").context("the command has no ssh")?;
    other.write_mode("/run/invitation", host.shell(here)?, 0o600)?;
    typed(other, &format!("{there} </run/invitation"), &mut said)?;
    let clusters = lab.hosts.iter().map(|host| Some(host.status()?.certificate?.cluster_id));
    let clusters: Vec<_> = clusters.collect();
    ensure!(clusters[0].is_some() && clusters[0] == clusters[1], "two clusters: {clusters:?}\n{said}");
    let nodes = host.shell("k3s kubectl get nodes --no-headers")?;
    ensure!(nodes.matches(" Ready ").count() == 2, "not two Nodes are Ready: {nodes}\n{said}");
    ctx.fact_seconds("added_seconds", began);
    reset(ctx, host, other, &mut said)?;

    let uninstall = commands("docs/uninstall.md", "Uninstall one node")?;
    ensure!(uninstall == ["muster uninstall"], "one command uninstalls: {uninstall:?}");
    // A member leaves first, also if Muster does not run.
    typed(
        other,
        "systemctl stop muster && rm -f /run/muster/status.json && muster uninstall --purge --yes",
        &mut said,
    )?;
    ensure!(said.contains("Leave the cluster"), "it did not leave: {said}");
    // The last server has the only copy of the cluster.
    typed(
        host,
        "{ muster uninstall --yes; test $? = 1; } && muster uninstall --give-up-cluster --purge --yes",
        &mut said,
    )?;
    let left = host.shell("ls -d /usr/local/bin/* /etc/muster /etc/rancher /var/lib/muster /var/lib/rancher 2>/dev/null; pgrep -l 'k3s|muster'; true")?;
    ensure!(left.trim().is_empty(), "this is left: {left}\n{said}");
    ctx.fact("transcript", said);
    Ok(())
}
