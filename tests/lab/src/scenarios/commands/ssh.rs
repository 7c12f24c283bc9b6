//! Commands with `--ssh` on a running cluster. In the short scenario here, the server is its own workstation, and a
//! script plays ssh. The long ones install OpenSSH.

use anyhow::{Context as _, Result, ensure};

use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::machine::firewall::hand;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ssh",
        "commands with --ssh carry their files, and a change outlasts its connection",
        through_ssh,
    ),
    Scenario::new(
        "ssh-resumes",
        "commands with --ssh are killed on the machine as they begin to wait; each ends with its result, and acts once",
        resume_commands,
    ),
];

/// As under sshd, the command has another directory, and is not a child that ends with the client.
const SSH: &str = "#!/bin/sh\nfor last; do :; done\ncd / && setsid --wait sh -c \"$last\"\n";
/// If `/root/cut` exists, this kills the command as a shutdown would, as soon as it has handed out its ticket.
const CUTTING_SSH: &str = r#"#!/bin/sh
for last; do :; done
cd /
rm /root/cut 2>/dev/null || exec sh -c "$last"
setsid sh -c 'echo $$ >/root/relay; exec sh -c "$0"' "$last" | { sed -u '/\x00/q'; kill -KILL -$(cat /root/relay); }
exit 255
"#;
const MANIFEST: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: by-ssh, namespace: default}\n";

/// The user that cloud-init creates on Debian.
pub(super) const LOGIN: &str = "debian";

/// Gives hosts that are off what a cloud image has: OpenSSH and sudo.
pub(super) fn install_openssh(ctx: &Context, hosts: &[Host]) -> Result<()> {
    let (first, others) = hosts.split_first().context("no hosts")?;
    first.start()?;
    first.booted(ctx.limit(60))?;
    hand(first, "openssh-server sudo")?;
    first.power_off()?;

    first.write("/etc/machine-id", "")?;
    first.write("/etc/cloud/cloud.cfg.d/91-ssh.cfg", "ssh_genkeytypes: [ed25519]\n")?;
    // The hosts lack the unit that ends the ban on logins during a boot.
    first.write("/etc/tmpfiles.d/systemd-nologin.conf", "")?;
    others.iter().try_for_each(|host| host.clone_disk(first))
}

fn through_ssh(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).unwatched().up()?;
    let server = &lab.hosts[0];
    server.write_mode("/usr/local/bin/ssh", SSH, 0o755)?;
    server.write("/root/desk/by-ssh.yaml", MANIFEST)?;
    let run = |line: &str| server.shell(&format!("cd /root/desk; umask 022; muster --ssh me@server {line}"));

    run("token show > token")?;
    ensure!(server.mode("/root/desk/token") == Some(0o600), "others can read the token");

    run("backup now")?;
    let said = run("backup get latest --to copy")?;
    ensure!(said.contains("It is in copy."), "it names another place: {said}");
    server.shell("muster backup get latest --to /root/direct && diff -r /root/direct /root/desk/copy")?;

    for to in ["saved", "saved", "."] {
        run(&format!("backup save --to {to}"))?;
    }
    server.shell("muster backup verify /root/desk/*.muster-backup")?;
    run("recover --from=saved --token-file token | grep 'What is lost'")?;

    let said = run("support --no-journals --to report.tar.gz --output json")?;
    ensure!(said.trim() == r#"{"archive":"report.tar.gz"}"#, "it names another place: {said}");
    server.shell("gzip --test /root/desk/report.tar.gz")?;

    // The connection is cut at the command's first words. Programs that the lab starts have SIGTERM blocked.
    let cut = "until test -s said; do sleep 0.01; done; kill -KILL $(pgrep --parent $!) && wait; grep -q 'was lost' said";
    run(&format!("config put by-ssh.yaml --yes >said 2>&1 & {cut}")).context("no connection was cut")?;
    ctx.until("the cluster has the manifest", 90, || {
        Ok(server.shell("muster config history")?.contains("by-ssh.yaml").then_some(()))
    })?;
    ctx.until("no file of a command is left", 90, || {
        Ok((!server.shell("ls /var/lib/muster")?.contains("ssh-")).then_some(()))
    })
}

fn resume_commands(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).unwatched().up()?;
    let server = &lab.hosts[0];
    server.write_mode("/usr/local/bin/ssh", CUTTING_SSH, 0o755)?;
    server.write("/root/by-ssh.yaml", MANIFEST)?;
    let run = |command: &str| {
        let line = format!("cd /root; touch cut; muster --ssh me@server {command}");
        let done = server.inside(&["sh", "-c", &line], ctx.limit(180))?;
        let has_resumed = done.stderr.contains("this command reconnects");
        ensure!(done.success() && has_resumed, "{command}: {}\n{}{}", done.status, done.stdout, done.stderr);
        Ok(done.stdout)
    };

    run("health --ready --wait 60")?;
    let receipt: serde_json::Value =
        serde_json::from_str(&run("config put by-ssh.yaml --yes --output json")?)?;
    ensure!(receipt["state"] == "done", "the change has not ended: {receipt}");
    let history = server.shell("muster config history")?;
    ensure!(history.matches("by-ssh.yaml").count() == 1, "the change was not made once: {history}");

    let old = server.shell("muster token show")?;
    let printed = run("token rotate --keep-passwords")?;
    ensure!(
        printed != old && printed == server.shell("muster token show")?,
        "the printed token is not in force"
    );

    run("pause --for 1h")?;
    ensure!(server.shell("muster resume")?.contains("The pause has ended"), "the cluster was not paused");
    Ok(())
}
