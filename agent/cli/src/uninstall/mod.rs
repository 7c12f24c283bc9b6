//! `muster uninstall`: removes Muster and its k3s from this machine, without a reboot.
//!
//! ```text
//! guard --> leave --> stop Muster and k3s --> guard again --> end the pods --> delete k3s
//!     --> revert the host --> delete Muster
//! ```
//!
//! The guard checks that the cluster can do without this machine's data. Every step can be repeated, and the
//! binary is deleted last, so running the command again continues after an interruption.

mod host;
pub(super) mod installed;
pub(super) mod kept;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use muster_client::cli::context::{Invocation, require_root, required};
use muster_client::cli::order::Follow;
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, FAILED, runtime, status};
use muster_config::Env;
use muster_core::decide::admission::wipe::Wipe;
use muster_core::decide::admission::{Admitted, to};
use muster_core::decide::heal::LeaveRequest;
use muster_core::gossip::Role;
use muster_core::ledger::Data;
use muster_core::order::check::own::Exit;
use muster_core::types::Known;
use muster_host::Tree;
use muster_k3s::config::config_file::musters_keys;
use muster_k3s::release::verified;
use muster_k3s::service::leftovers::Ownership;
use muster_k3s::settings::explicit_settings;
use muster_k3s::{PACKAGED_MUSTER, Paths};
use muster_sys::edge::fs::mounts::Mounts;
use muster_sys::edge::systemd::{self, Init};
use muster_sys::edge::{clock, fs};
use muster_sys::ledger;

use self::kept::KeptFiles;
use super::remove::wipe_check::WipeCheck;
use super::remove::{leave, reset};
use muster_daemon::engine::requests;
use muster_drivers::address::fallback;

/// How long Muster keeps running after the machine has left, so that gossip can tell the other machines.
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
    /// Also delete this machine's backups, its copy of the cluster token, and the data that was moved aside.
    #[arg(long)]
    purge: bool,
    /// Continue even if a PodDisruptionBudget blocks the drain. The pod that it protects is stopped.
    #[arg(long)]
    ignore_budgets: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

struct Uninstall {
    args: UninstallArgs,
    paths: Paths,
    k3s: K3s,
    /// What belongs to k3s in the places that it may share with other software.
    ownership: Ownership,
    /// Whether the machine first leaves its cluster in an orderly way, only stops, or needs neither.
    exit: Exit,
    check: WipeCheck,
    /// The backups, token and old data that are not deleted. `None` with `--purge`.
    kept: Option<KeptFiles>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum K3s {
    Musters,
    /// Somebody else has installed it. It stays, with the host settings that it needs.
    Foreign,
    /// Muster has not set up k3s here, and none has run. Any files that were prepared for it stay.
    NeverSetUp,
}

/// What the ledger says about this machine.
struct LedgerFacts {
    is_agent: bool,
    /// Also true if the ledger cannot be read.
    may_be_member: bool,
    records_data: bool,
}

impl LedgerFacts {
    fn read(state_dir: &Path) -> Self {
        match ledger::peek(state_dir) {
            Ok(Some(record)) => Self {
                is_agent: record.role() == Some(Role::Agent),
                may_be_member: record.role().is_some(),
                records_data: record.data != Data::None,
            },
            Ok(None) => Self { is_agent: false, may_be_member: false, records_data: false },
            Err(_) => Self { is_agent: false, may_be_member: true, records_data: false },
        }
    }
}

pub(super) fn uninstall(ctx: &Invocation, args: UninstallArgs) -> anyhow::Result<u8> {
    require_root("muster uninstall changes this machine")?;
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    let runtime = runtime()?;
    let status = ctx.status().ok();
    let paths = Paths::new(&data_dir(ctx), &ctx.state_dir());
    let ledger = LedgerFacts::read(&paths.state_dir);
    let is_muster_enabled =
        runtime.block_on(init.state("muster")).into_result()?.is_some_and(|unit| unit.enabled);
    let exit = Exit::of(ledger.may_be_member, status.as_ref().and_then(status::current), is_muster_enabled);
    let plan = Uninstall {
        args,
        k3s: classify_k3s(&paths, &ledger)?,
        ownership: Ownership::read(&paths),
        exit: if args.give_up_cluster { Exit::None } else { exit },
        check: WipeCheck::new(ctx, &paths, /* password */ None, args.give_up_cluster),
        kept: if args.purge { None } else { Some(KeptFiles::find(ctx, &paths)?) },
        paths,
    };

    let leaves = plan.exit == Exit::Leave;
    let wipe = if leaves { Wipe::LeaveAndUninstall } else { Wipe::Uninstall };
    if let Err(reason) = runtime.block_on(plan.guard(wipe)) {
        bail!("nothing was changed: {reason}");
    }
    plan.describe();
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    if leaves {
        // Only the running service can leave, and it may be stopped.
        if is_muster_enabled {
            runtime.block_on(init.start("muster"))?;
        }
        if !leave(ctx, &plan.paths.state_dir, args.ignore_budgets)? {
            bail!("this machine could not leave its cluster, and nothing was removed");
        }
    }

    // Ask for the name while Muster still runs. It is needed for the hint at the end.
    let name = ctx.status().map_or_else(|_| "NAME".to_owned(), |status| status.node.name);
    let admitted = runtime.block_on(plan.stop(&*init))?;
    if let Err(error) = runtime.block_on(fallback::remove(&ctx.run_dir())) {
        eprintln!("The floating address may stay here until the next reboot: {error:#}");
    }
    if let Err(error) = runtime.block_on(plan.remove(&*init, admitted)) {
        bail!("{error:#}. To continue, run this command again");
    }

    println!("Muster is uninstalled.");
    if plan.exit != Exit::None && ledger.is_agent {
        println!("To delete this machine's Node, on a server: muster remove {name}");
    }
    print_hint_if_packaged();
    Ok(DONE)
}

fn print_hint_if_packaged() {
    let packaged_binary = fs::known_there(Path::new(PACKAGED_MUSTER));
    if packaged_binary.assume_absent("at worst, the hint below is not printed").is_some() {
        println!("Its package is still installed: apt purge muster, or rpm -e muster");
    }
}

/// k3s's data directory, even if the rest of the configuration is invalid.
fn data_dir(ctx: &Invocation) -> PathBuf {
    let settings = explicit_settings(Path::new("/"), &Env::of_process(), &ctx.flags);
    let setting = settings.iter().find(|setting| setting.key == "k3s.data-dir");
    let configured = setting.and_then(|setting| setting.value.as_str());
    configured.filter(|path| path.starts_with('/')).unwrap_or("/var/lib/rancher/k3s").into()
}

/// The unit decides whose k3s it is. Without one, Muster's own records do.
fn classify_k3s(paths: &Paths, ledger: &LedgerFacts) -> anyhow::Result<K3s> {
    let is_unused = || {
        let is_empty = ["server/db", "agent/containerd"]
            .iter()
            .all(|name| fs::known_there(&paths.data_dir.join(name)).is_absent());
        is_empty && muster_host::k3s_process(&Tree::new(&paths.root)).is_absent()
    };
    Ok(match installed::has_musters_unit(&paths.root)? {
        Some(true) => K3s::Musters,
        Some(false) => K3s::Foreign,
        None if ledger.records_data => K3s::Musters,
        None if !is_unused() => K3s::Foreign,
        None if verified::has_installed_k3s(&paths.state_dir) || musters_keys(paths).is_some() => {
            K3s::Musters
        }
        None => K3s::NeverSetUp,
    })
}

/// Leaves the cluster. If that fails, returns false and withdraws the request to leave, unless it was there before.
fn leave(ctx: &Invocation, state_dir: &Path, ignores_budgets: bool) -> anyhow::Result<bool> {
    let had_earlier_request = !requests::read::<LeaveRequest>(state_dir).is_absent();
    let request = LeaveRequest::by_person("muster uninstall", ignores_budgets, clock::wall_seconds());
    let follow = Follow { settle_time: FAREWELL_PERIOD, prints_receipt: false, ..Follow::default() };
    let code = leave::order_to_leave(ctx, &request, follow)?.code;
    if code != DONE && !had_earlier_request {
        requests::withdraw::<LeaveRequest>(state_dir)?;
    }
    Ok(code == DONE)
}

impl Uninstall {
    /// Checks that k3s may be wiped here, and returns the permission. `None` if k3s is not Muster's, and stays.
    async fn guard(&self, wipe: Wipe) -> anyhow::Result<Option<Admitted<to::WipeMachine>>> {
        if self.k3s == K3s::Foreign { Ok(None) } else { self.check.run(wipe).await.map(Some) }
    }

    fn describe(&self) {
        let Paths { data_dir, state_dir, .. } = &self.paths;
        let mut steps = Vec::new();
        match self.exit {
            Exit::Leave => steps.push("This machine leaves the cluster. Its pods move to other machines.".to_owned()),
            Exit::Stop => steps.push(
                "Muster is parked or disabled, so this machine cannot leave first. Its pods end without regard to disruption \
                 budgets. To move them, first run on a server: kubectl drain NAME"
                    .to_owned(),
            ),
            Exit::None => {}
        }
        let undo = "Muster's changes to this host are undone, unless other software may need them.";
        match self.k3s {
            K3s::Musters => {
                steps.push("Muster, k3s and all pods of k3s stop here.".to_owned());
                steps.push(host::describe_deletion(data_dir, &self.ownership));
                steps.push(undo.to_owned());
            }
            K3s::Foreign => steps.push(
                "Muster stops. k3s and the host's settings stay: Muster did not install this k3s.".to_owned(),
            ),
            K3s::NeverSetUp => {
                steps.extend(["Muster stops. It has not set up k3s here.", undo].map(str::to_owned))
            }
        }
        steps.push(format!("Muster is deleted, with /etc/muster and its state in {}.", state_dir.display()));
        for (number, step) in steps.iter().enumerate() {
            print!("{}", muster_sys::wrap::wrap(step, &format!("{}. ", number + 1), "   ", screen::width()));
        }
        match &self.kept {
            Some(kept) => kept.describe(),
            None => paragraph!("The backups, the token and all data that was moved aside are deleted, too."),
        }
        if self.args.give_up_cluster && self.k3s == K3s::Musters {
            paragraph!("Danger: if this is the last server, only a backup can bring the cluster back.");
        }
        if self.k3s != K3s::Foreign {
            let fate = if self.args.delete_volumes {
                "are deleted, too"
            } else {
                "stay. To delete them, add --delete-volumes"
            };
            leave::print_local_volumes(data_dir, fate);
        }
    }

    /// Stops and disables the services, and repeats the guard. If the guard now refuses, Muster is started again.
    async fn stop(&self, init: &dyn Init) -> anyhow::Result<Option<Admitted<to::WipeMachine>>> {
        let mut services = reset::stop_installed(init, &["muster"]).await?;
        if self.k3s == K3s::Musters {
            services.extend(reset::stop_installed(init, &K3S_SERVICES).await?);
        }
        let admitted = self.guard(Wipe::Uninstall).await;
        if let Err(reason) = &admitted {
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
        admitted
    }

    /// Deletes Muster. With a `wipe_permission`, first kills the pods, deletes k3s and reverts the host.
    async fn remove(
        &self,
        init: &dyn Init,
        wipe_permission: Option<Admitted<to::WipeMachine>>,
    ) -> anyhow::Result<()> {
        let paths = &self.paths;
        let kept = match &self.kept {
            Some(files) => files.put_aside(paths)?,
            None => Vec::new(),
        };
        if wipe_permission.is_some() {
            if self.k3s == K3s::Musters {
                host::remove_pods(paths, &self.ownership).await?;
                delete(&installed::list_k3s_paths(paths, self.args.delete_volumes)?, &kept)?;
                println!("[x] Delete k3s");
            } else {
                delete(&installed::list_data_paths(paths, self.args.delete_volumes)?, &kept)?;
            }
            for directory in [&*paths.data_dir, Path::new("/var/lib/rancher"), Path::new("/etc/rancher")] {
                // The directory stays if it holds anything else.
                let _ = fs::remove_directory(directory);
            }
            host::revert(paths).await?;
        }
        delete(&installed::list_muster_paths(paths), &kept)?;
        kept::report(&kept);
        if installed::may_share_state_dir(paths) && !fs::known_there(&paths.state_dir).is_absent() {
            let state_dir = paths.state_dir.display();
            println!("{state_dir} stays, because other programs may use it. It holds secrets.");
        }
        Ok(init.reload().await?)
    }
}

pub(super) fn delete(files: &[PathBuf], kept: &[PathBuf]) -> anyhow::Result<()> {
    let Known::Yes(mounts) = Mounts::now() else { bail!("the mounted file systems cannot be listed") };
    files.iter().try_for_each(|file| installed::delete_except(file, kept, &mounts))
}

#[cfg(test)]
mod tests {
    use muster_core::types::Phase;

    use super::*;

    #[test]
    fn a_member_leaves_first_although_its_status_is_missing_or_old() {
        let mut status = muster_core::status::testing::cluster();
        assert_eq!(Exit::of(true, None, true), Exit::Leave);
        assert_eq!(Exit::of(true, status::current(&status), true), Exit::Leave);
        assert_eq!(Exit::of(true, None, false), Exit::Stop, "an interrupted uninstall has disabled Muster");
        assert_eq!(Exit::of(false, None, true), Exit::None);
        (status.written_unix, status.phase) = (muster_sys::edge::clock::wall_seconds(), Phase::Parked);
        assert_eq!(Exit::of(true, status::current(&status), true), Exit::Stop);
    }
}
