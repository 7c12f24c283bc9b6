//! `muster uninstall`: removes Muster and its k3s from this machine, without a reboot.
//!
//! ```text
//! guard --> leave --> stop Muster and k3s --> guard again --> end the pods --> delete k3s
//!     --> revert the host --> delete Muster
//! ```
//!
//! Every step can be repeated, and the program is deleted last. So the same command continues after an
//! interruption.

pub(super) mod installed;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;

use super::remove::leave;
use super::remove::reset::{self, Refusal};
use super::terminal::follow::{Progress, follow};
use super::terminal::screen;
use super::{DONE, FAILED, Invocation, require_root, required, runtime, status};
use crate::config::{Env, explicit_settings};
use crate::decide::heal::LeaveRequest;
use crate::edge::fs;
use crate::edge::fs::mounts::Mounts;
use crate::edge::systemd::{self, Init};
use crate::engine::requests;
use crate::gossip::Role;
use crate::host::{self, LocalMachine, StepReport, Tree};
use crate::k3s::service::leftovers;
use crate::k3s::{PACKAGED, Paths};
use crate::ledger::{self, Data};
use crate::types::{Known, Phase};
use installed::VOLUMES;

/// How long Muster keeps running after it has left, so that gossip reaches the others.
const FAREWELL_PERIOD: Duration = Duration::from_secs(3);
const K3S_SERVICES: [&str; 2] = ["k3s", "k3s-agent"];

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct UninstallArgs {
    /// Do not leave the cluster first, and delete what may be the only copy of its data. Only if nobody needs that cluster any more.
    #[arg(long)]
    give_up_cluster: bool,
    /// Also delete the local volumes of pods on this machine.
    #[arg(long)]
    delete_volumes: bool,
    /// Do it without asking.
    #[arg(long)]
    yes: bool,
}

struct Uninstall {
    args: UninstallArgs,
    paths: Paths,
    /// False where k3s was installed by somebody else. It then stays, with the host settings that it needs.
    owns_k3s: bool,
    leaves: bool,
    /// The last known other servers.
    servers: BTreeSet<IpAddr>,
}

pub(super) fn uninstall(ctx: &Invocation, args: UninstallArgs) -> anyhow::Result<u8> {
    require_root("muster uninstall changes this machine")?;
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    let (runtime, status) = (runtime()?, ctx.status().ok());
    let paths = Paths::new(&data_dir(ctx), &ctx.state_dir());
    let is_member = status.as_ref().is_some_and(|status| {
        !status::is_old(status) && status.certificate.is_some() && status.phase != Phase::Parked
    });
    let peers = status.iter().flat_map(|status| &status.peers);
    let plan = Uninstall {
        args,
        owns_k3s: owns_k3s(&paths),
        leaves: is_member && !args.give_up_cluster,
        servers: peers.filter(|peer| peer.role == Role::Server).map(|peer| peer.address).collect(),
        paths,
    };
    if let Err(reason) = runtime.block_on(plan.guard(plan.leaves)) {
        bail!("nothing was changed: {reason}");
    }
    plan.describe();
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }
    if plan.leaves && !leave(ctx, &plan.paths.state_dir)? {
        bail!("this machine could not leave its cluster, and nothing was removed");
    }
    runtime.block_on(plan.stop(&*init))?;
    if let Err(error) = runtime.block_on(plan.remove(&*init)) {
        bail!("{error:#}. To continue, run this command again");
    }
    println!("Muster is uninstalled.");
    if let Some(status) = status.filter(|status| plan.leaves && status.node.role == Role::Agent) {
        println!("To delete this machine's Node, on a server: muster remove {}", status.node.name);
    }
    if fs::known_there(Path::new(PACKAGED)).assume_absent("it is only a hint").is_some() {
        println!("Its package is still installed: apt purge muster, or rpm -e muster");
    }
    Ok(DONE)
}

/// k3s's data directory, even if the rest of the configuration is invalid.
fn data_dir(ctx: &Invocation) -> PathBuf {
    let settings = explicit_settings(Path::new("/"), &Env::of_process(), &ctx.flags);
    let set =
        settings.iter().find(|setting| setting.key == "k3s.data-dir").and_then(|one| one.value.as_str());
    set.filter(|path| path.starts_with('/')).unwrap_or("/var/lib/rancher/k3s").into()
}

fn owns_k3s(paths: &Paths) -> bool {
    let has_data = ledger::peek(&paths.state_dir)
        .is_ok_and(|record| record.is_some_and(|record| record.data != Data::None));
    let is_unused = || {
        let is_empty = ["server/db", "agent/containerd"]
            .iter()
            .all(|name| fs::known_there(&paths.data_dir.join(name)).is_absent());
        is_empty && host::k3s_process(&Tree::new(&paths.root)).is_absent()
    };
    installed::has_musters_unit(&paths.root).unwrap_or_else(|| has_data || is_unused())
}

/// False if the machine remains a member.
fn leave(ctx: &Invocation, state_dir: &Path) -> anyhow::Result<bool> {
    let was_asked = !requests::read::<LeaveRequest>(state_dir).is_absent();
    requests::leave(state_dir, &LeaveRequest { reason: "muster uninstall".to_owned() })?;
    let code = follow(ctx, |status| {
        let progress = leave::leaving(status);
        let ending = progress
            .ending
            .map(|ending| if ending.code == DONE { ending.after(FAREWELL_PERIOD) } else { ending });
        Progress { ending, ..progress }
    })?;
    if code != DONE && !was_asked {
        requests::withdraw::<LeaveRequest>(state_dir)?;
    }
    Ok(code == DONE)
}

impl Uninstall {
    async fn guard(&self, leaves_first: bool) -> Result<(), Refusal> {
        if self.args.give_up_cluster || !self.owns_k3s {
            return Ok(());
        }
        reset::may_uninstall(&self.paths, &self.servers, leaves_first).await
    }

    fn describe(&self) {
        let Paths { data_dir, state_dir, .. } = &self.paths;
        let mut steps = Vec::new();
        if self.leaves {
            steps.push("This machine leaves the cluster. Its pods move to other machines.".to_owned());
        }
        if self.owns_k3s {
            steps.push("Muster, k3s and all pods stop here.".to_owned());
            steps.push(format!(
                "k3s is deleted, with /etc/rancher/k3s and its data in {}.",
                data_dir.display()
            ));
            steps.push("Muster's changes to this host are undone.".to_owned());
        } else {
            steps.push(
                "Muster stops. k3s and the host's settings stay: Muster did not install this k3s.".to_owned(),
            );
        }
        steps.push(format!(
            "Muster is deleted, with /etc/muster, the token, and the backups in {}.",
            state_dir.display()
        ));
        for (number, step) in steps.iter().enumerate() {
            print!("{}", crate::report::wrap(step, &format!("{}. ", number + 1), "   ", screen::width()));
        }
        if self.args.give_up_cluster && self.owns_k3s {
            paragraph!("Danger: if this is the last server, the cluster and its data are lost for good.");
        }
        let volumes = data_dir.join(VOLUMES);
        let names = fs::known_names(&volumes);
        if self.owns_k3s && !names.is_absent() && names.yes().is_none_or(|names| !names.is_empty()) {
            let fate = if self.args.delete_volumes {
                "are deleted, too"
            } else {
                "stay. To delete them, add --delete-volumes"
            };
            paragraph!("The local volumes in {} {fate}.", volumes.display());
        }
    }

    /// Stops the services. They run again if the cluster cannot do without this machine now.
    async fn stop(&self, init: &dyn Init) -> anyhow::Result<()> {
        let mut services = reset::stop_installed(init, &["muster"]).await?;
        if self.owns_k3s {
            services.extend(reset::stop_installed(init, &K3S_SERVICES).await?);
        }
        if let Err(reason) = self.guard(false).await {
            // Muster starts the right k3s service itself.
            if services.contains(&"muster") {
                init.start("muster").await?;
            }
            bail!("nothing was deleted: {reason}");
        }
        services.extend(reset::stop_installed(init, &["muster-leave", "muster-metadata"]).await?);
        for service in services {
            init.disable(service).await?;
        }
        Ok(())
    }

    async fn remove(&self, init: &dyn Init) -> anyhow::Result<()> {
        let paths = &self.paths;
        if self.owns_k3s {
            for left in leftovers::end(&paths.data_dir).await {
                eprintln!("This is left until the next reboot: {left}");
            }
            println!("[x] End the pods");
            delete(&installed::of_k3s(paths, self.args.delete_volumes)?)?;
            for directory in [&*paths.data_dir, Path::new("/var/lib/rancher"), Path::new("/etc/rancher")] {
                // The directory stays if it holds anything else.
                let _ = fs::remove_directory(directory);
            }
            println!("[x] Delete k3s");
            let reports = host::revert(&mut LocalMachine::at(&paths.root, &paths.state_dir)).await?;
            let unfinished: Vec<StepReport> =
                reports.into_iter().filter(|report| !report.succeeded()).collect();
            if !unfinished.is_empty() {
                eprintln!(
                    "These changes to the host were not undone:\n{}",
                    host::render_reports(&unfinished)
                );
            }
            println!("[x] Undo the changes to this host");
        }
        delete(&installed::of_muster(paths))?;
        if !fs::known_there(&paths.state_dir).is_absent()
            && !paths.state_dir.to_string_lossy().contains("muster")
        {
            println!(
                "{} stays, because other programs may use it. It holds secrets.",
                paths.state_dir.display()
            );
        }
        Ok(init.reload().await?)
    }
}

fn delete(files: &[PathBuf]) -> anyhow::Result<()> {
    let Known::Yes(mounts) = Mounts::now() else { bail!("the mounted file systems cannot be listed") };
    files.iter().try_for_each(|file| installed::delete(file, &mounts))
}
