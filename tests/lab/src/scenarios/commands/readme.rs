//! The README's cluster, typed with OpenSSH and sudo. It loses its first machine, and then all three.

use anyhow::{Context as _, Result, ensure};

use super::invite::run;
use super::manual::commands;
use super::ssh::{LOGIN, install_openssh};
use crate::host::Host;
use crate::scenarios::backups::without_store::boot_bare;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "readme",
    "the README's commands make three servers; its kubeconfig outlasts the first machine, and its backup all three",
    follow_readme,
)
.long()];

const KEY: &str = "/root/.ssh/id_ed25519";
const KUBECTL: &str = "KUBECONFIG=/root/admin.yaml /root/kubectl";

/// The README's three machines.
struct Site<'a>(&'a [Host]);

impl Site<'_> {
    fn type_commands(&self, ctx: &mut Context, host: &Host, commands: &[String]) -> Result<()> {
        ensure!(!commands.is_empty(), "the README lacks some commands");
        for command in commands {
            let mut line = command.replace("10.0.0.100", "10.77.0.100");
            for (machine, address) in self.0.iter().zip(["10.0.0.11", "10.0.0.12", "10.0.0.13"]) {
                line = line.replace(address, &machine.address());
            }
            let said = run(host, &format!("cd /root; exec 2>&1; {line}"))?;
            ctx.fact(&format!("{:02} {}: {command}", ctx.facts.len(), host.name), said);
        }
        Ok(())
    }

    /// Only the first machine has the program. It also has the owner's key, as with `ssh -A`.
    fn boot(&self, ctx: &Context, workstation: &Host) -> Result<()> {
        let public = workstation.shell(&format!("cat {KEY}.pub"))?;
        for host in self.0 {
            boot_bare(ctx, host)?;
            host.write(&format!("/home/{LOGIN}/.ssh/authorized_keys"), &public)?;
            host.write_mode("/etc/sudoers.d/owner", format!("{LOGIN} ALL=(ALL) NOPASSWD:ALL\n"), 0o440)?;
            host.shell(&format!("useradd {LOGIN} && ssh-keygen -A && systemctl restart ssh"))?;
        }
        for host in &self.0[1..] {
            host.unlink("/usr/local/bin/muster");
        }
        copy(&[KEY, "/root/.ssh/config"], workstation, &self.0[0])
    }
}

fn copy(files: &[&str], from: &Host, to: &Host) -> Result<()> {
    for file in files {
        to.write_mode(file, from.read(file).with_context(|| format!("{} lacks {file}", from.name))?, 0o600)?;
    }
    Ok(())
}

fn follow_readme(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(6).default_waits().without_muster().unwatched().off()?;
    install_openssh(ctx, &lab.hosts)?;
    let old = Site(&lab.hosts[..3]);
    let new = Site(&lab.hosts[3..6]);
    let workstation = &lab.hosts[6];

    boot_bare(ctx, workstation)?;
    workstation.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")?;
    workstation.shell(&format!("ssh-keygen -q -t ed25519 -N '' -f {KEY}"))?;
    workstation.write_mode("/root/kubectl", std::fs::read(&ctx.binaries.k3s)?, 0o755)?;
    let kubectl = |ctx: &Context, line: &str| {
        ctx.until(line, 60, || Ok(workstation.shell(&format!("{KUBECTL} {line}")).ok()))
    };

    let growth = commands("README.md", "Add two more servers")?;
    old.boot(ctx, workstation)?;
    old.type_commands(ctx, &old.0[0], &commands("README.md", "One machine")?)?;
    old.type_commands(ctx, &old.0[0], &growth)?;
    ctx.formed(&lab, old.0, 3, 120)?;
    old.0[0].shell("k3s kubectl label namespace default owner=saved")?;
    let backup = commands("README.md", "Back up the token, the kubeconfig and the cluster state")?;
    old.type_commands(ctx, workstation, &backup)?;

    old.0[0].power_cut()?;
    kubectl(ctx, "label --overwrite namespace default owner=later")?;

    old.0[1..].iter().try_for_each(Host::power_cut)?;
    new.boot(ctx, workstation)?;
    copy(&["/root/token", "/root/cluster.backup"], workstation, &new.0[0])?;
    new.type_commands(ctx, &new.0[0], &commands("README.md", "Restore after losing every machine")?)?;
    let invitations = Vec::from_iter(growth.into_iter().filter(|line| line.starts_with("muster invite")));
    new.type_commands(ctx, &new.0[0], &invitations)?;
    ctx.formed(&lab, new.0, 3, 180)?;
    kubectl(ctx, "get namespace default -o json | grep '\"saved\"'").map(drop)
}
