//! The README's way on bare hosts: one machine grows by invitations, is upgraded, and shrinks again.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::upgrades::upgrade;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "invite",
    "one machine invites two servers and a worker that have nothing; k3s is upgraded, the worker is removed, and a server uninstalls",
    invite,
)
.long()
.with_next_release()];

/// The longest that one command may take: some wait until k3s serves.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn run(host: &Host, line: &str) -> Result<String> {
    let done = host.inside(&["sh", "-c", line], COMMAND_TIMEOUT)?;
    ensure!(done.success(), "{line} on {}: {}\n{}{}", host.name, done.status, done.stdout, done.stderr);
    Ok(done.stdout)
}

/// Types a command in a terminal of 80 columns, and answers a question with yes. The report keeps the output.
fn typed(ctx: &mut Context, host: &Host, command: &str) -> Result<String> {
    let terminal = format!("echo y | TERM=xterm script -qec 'stty cols 80 rows 50; {command}' /dev/null");
    let shown = run(host, &terminal)?;
    ctx.fact(&format!("{:02} {}: {command}", ctx.facts.len(), host.name), &*shown);
    Ok(shown)
}

/// The file stands for the pipe between two calls of ssh.
pub(crate) fn join(ctx: &mut Context, server: &Host, flags: &str, new: &Host) -> Result<()> {
    new.write_mode("/run/invitation", run(server, &format!("muster invite {flags}"))?, 0o600)?;
    let shown = run(new, "cat /run/invitation | sh 2>&1")?;
    ctx.fact(&format!("{:02} {}: invitation {flags}", ctx.facts.len(), new.name), shown);
    Ok(())
}

fn assert_uninstalled(host: &Host) -> Result<()> {
    let left = host.shell(
        "ls -d /usr/local/bin/* /etc/muster /etc/rancher /var/lib/muster* /var/lib/rancher/* /etc/sysctl.d/*muster* \
         /etc/systemd/system/muster* /etc/systemd/system/k3s* 2>/dev/null; pgrep -l 'k3s|muster|containerd'; true",
    )?;
    ensure!(left.trim().is_empty(), "this is left on {}: {left}", host.name);
    Ok(())
}

fn invite(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(3).default_waits().without_muster().off()?;
    let [first, second, third, worker] = &lab.hosts[..] else { anyhow::bail!("four hosts") };
    for host in &lab.hosts {
        for file in [conf::CONFIG_FILE, conf::TOKEN_FILE, "/etc/systemd/system/muster.service"] {
            fs::remove_file(host.path(file))?;
        }
    }
    for host in [second, third, worker] {
        fs::remove_file(host.path("/usr/local/bin/muster"))?;
    }
    if let Some(text) = ctx.conf().surroundings() {
        first.write("/etc/muster/conf.d/10-lab.toml", text)?;
    }
    let (drop_in, sources) = upgrade::sources(ctx);
    first.write(drop_in, sources)?;
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;

    typed(ctx, first, "muster up --servers 1")?;
    typed(ctx, first, "muster status")?;
    let refused = first.inside(&["muster", "uninstall", "--yes"], COMMAND_TIMEOUT)?;
    ensure!(
        !refused.success() && refused.stderr.contains("only copy"),
        "{}{}",
        refused.stdout,
        refused.stderr
    );
    let warning = run(first, "muster kubeconfig 2>&1 >/dev/null")?;
    ensure!(warning.contains("a private address"), "the kubeconfig comes with: {warning}");
    ensure!(warning.contains("expires on 20"), "the kubeconfig comes with: {warning}");
    join(ctx, first, "", second)?;
    // A machine that seeks nobody finds the only server when that one calls, once a minute.
    let phases = second.status().unwrap_or_default().phases();
    let sought: f64 =
        phases.iter().filter(|(phase, _)| phase != "joining" && phase != "serving").map(|one| one.1).sum();
    ensure!(!phases.is_empty() && sought < 45.0, "the first invited machine did not seek: {phases:?}");
    join(ctx, first, "", third)?;
    typed(ctx, first, "muster up --servers 3")?;
    ctx.formed(&lab, &lab.hosts[..3], 3, 120)?;
    let changes = "[backup]\nevery-min = 77\n[k3s.agent-config]\nnode-label = [\"lab/invited=yes\"]\n";
    first.write("/root/changes.toml", changes)?;
    ctx.until("the change of servers is over", 60, || {
        Ok((!first.status_text().unwrap_or_default().contains("settings-changing")).then_some(()))
    })?;
    typed(ctx, first, "muster config apply /root/changes.toml")?;
    join(ctx, second, "--worker", worker)?;
    ensure!(
        run(worker, "PATH=/usr/sbin:/usr/bin sh /run/invitation 2>&1")?.contains("already has the token"),
        "a repeat is refused"
    );
    let part = run(worker, "cat /var/lib/muster/revisions.json")?;
    ensure!(part.contains("lab/invited") && !part.contains("every-min"), "the worker has {part}");
    worker.refuses("muster invite | sh")?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    let token = run(first, "muster token show")?;
    ensure!(
        !run(worker, "cat /run/invitation /etc/muster/token")?.contains(token.trim()),
        "the worker got the cluster token"
    );

    let archive =
        run(first, "muster support --to /root/report.tar.gz >/dev/null && tar -xzOf /root/report.tar.gz")?;
    ensure!(
        archive.contains("Control plane: 3 of 3 up") && archive.contains("muster["),
        "the archive lacks the status or the journal"
    );
    ensure!(!archive.contains(token.trim()), "the archive has the token");
    let files = run(first, "tar -tzf /root/report.tar.gz")?;
    ensure!(!files.contains("journal-k3s"), "the archive has k3s's journal unasked: {files}");
    let archive = run(
        first,
        "muster support --k3s-journal --to /root/long.tar.gz >/dev/null && tar -xzOf /root/long.tar.gz",
    )?;
    ensure!(archive.contains("k3s["), "the archive lacks k3s's journal");
    ensure!(!archive.contains(token.trim()), "the archive with k3s's journal has the token");
    let files = run(
        first,
        "muster support --no-journals --to /root/short.tar.gz >/dev/null && tar -tzf /root/short.tar.gz",
    )?;
    ensure!(files.contains("status.txt") && !files.contains("journal"), "with --no-journals: {files}");

    let release = upgrade::good(ctx);
    lab.hosts.iter().try_for_each(|host| upgrade::put(host, &release))?;
    typed(ctx, first, &format!("muster upgrade k3s {}", upgrade::short(&release)))?;
    let nodes = run(first, "k3s kubectl get nodes -o json")?;
    ensure!(!nodes.contains(&format!("\"kubeletVersion\": \"{}", ctx.binaries.version)), "{nodes}");
    typed(ctx, first, "muster status")?;

    typed(ctx, first, &format!("muster remove {}", worker.name))?;
    typed(ctx, third, "muster uninstall --purge")?;
    assert_uninstalled(third)?;
    let nodes = run(first, "k3s kubectl get nodes --no-headers")?;
    ensure!(
        nodes.lines().count() == 2 && nodes.matches(" Ready ").count() == 2,
        "two Ready Nodes should be left: {nodes}"
    );
    typed(ctx, first, "muster status; true")?;
    if ctx.binaries.real {
        let events = typed(ctx, first, "k3s kubectl get events --field-selector source=muster")?;
        ensure!(events.contains(upgrade::short(&release)), "no Event reports the upgrade: {events}");
    }
    Ok(())
}
