//! One machine grows by invitations, and shrinks again by `muster remove` and `muster uninstall`.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::Scenario;
use super::context::Context;
use crate::conf;
use crate::host::Host;

/// The scenarios of this file.
pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "invite",
    "one machine invites two servers and a worker that have nothing; the worker is removed, and a server uninstalls",
    invite,
)
.long()
.stand_in_only(super::DATA_MOUNT)];

/// The longest that one command may take: some wait until k3s serves.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);

fn run(host: &Host, line: &str) -> Result<String> {
    let done = host.inside(&["sh", "-c", line], COMMAND_TIMEOUT)?;
    ensure!(done.success(), "{line} on {}: {}\n{}{}", host.name, done.status, done.stdout, done.stderr);
    Ok(done.stdout)
}

/// The file stands for the pipe between two calls of ssh.
fn join(server: &Host, flags: &str, new: &Host) -> Result<()> {
    new.write_mode("/run/invitation", run(server, &format!("muster invite {flags}"))?, 0o600)?;
    run(new, "cat /run/invitation | sh").map(drop)
}

fn assert_uninstalled(host: &Host) -> Result<()> {
    let left = host.shell(
        "ls -d /usr/local/bin/* /etc/muster /etc/rancher /var/lib/muster* /var/lib/rancher /etc/sysctl.d/*muster* \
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
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;

    run(first, "muster up --servers 1")?;
    let refused = first.inside(&["muster", "uninstall", "--yes"], COMMAND_TIMEOUT)?;
    ensure!(
        !refused.success() && refused.stderr.contains("only copy"),
        "{}{}",
        refused.stdout,
        refused.stderr
    );
    run(first, "muster up --servers 3")?;
    join(first, "", second)?;
    join(first, "", third)?;
    join(second, "--worker", worker)?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    let token = run(first, "muster token show")?;
    ensure!(
        !run(worker, "cat /run/invitation /etc/muster/token")?.contains(token.trim()),
        "the worker got the cluster token"
    );

    let archive =
        run(first, "muster support --to /root/report.tar.gz >/dev/null && tar -xzOf /root/report.tar.gz")?;
    ensure!(
        archive.contains("3 of 3 servers vote") && archive.contains("muster["),
        "the archive lacks the status or the journal"
    );
    ensure!(!archive.contains(token.trim()), "the archive has the token");

    run(first, &format!("muster remove {} --yes", worker.name))?;
    run(third, "muster uninstall --yes")?;
    assert_uninstalled(third)?;
    let nodes = run(first, "k3s kubectl get nodes --no-headers")?;
    ensure!(
        nodes.lines().count() == 2 && nodes.matches(" Ready ").count() == 2,
        "two Ready Nodes should be left: {nodes}"
    );
    Ok(())
}
