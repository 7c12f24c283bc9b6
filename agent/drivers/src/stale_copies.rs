//! Renames the directories of volumes that `muster rebind` has moved away from this machine.

use std::path::Path;

use anyhow::Context as _;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::k3s::K3sRole;
use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_policies::stale_copies::{Moves, StaleCopies, StaleCopy};
use muster_sys::edge::fs;
use muster_sys::edge::fs::mounts::Mount;
use muster_sys::edge::fs::state::{AnyStateFile, StateFile};

const HANDLED: StateFile<Moves> = StateFile::json(
    "moved-volumes.json",
    "Muster then renames the directories of moved volumes again, so first run muster rebind for data that you have copied back",
);
/// On any other file system, such as NFS, the volume's new node may use the very same directory.
const LOCAL_FILE_SYSTEMS: [&str; 9] =
    ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "overlay", "tmpfs"];

pub(super) struct StaleCopyDriver;

impl Driver for StaleCopyDriver {
    type Feature = StaleCopies;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&HANDLED];

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self
    }

    async fn read(&mut self, _: Tick<'_>, context: &Context<'_>) -> StaleCopies {
        let ordered = context.k3s().node().yes().map(|node| Moves::of(&node.annotations)).unwrap_or_default();
        if ordered.0.is_empty() {
            return StaleCopies::default();
        }
        StaleCopies { ordered, handled: read_handled(&context.settings.state_dir).ok() }
    }

    async fn perform(
        &mut self,
        step: Admitted<StaleCopy>,
        seen: View<'_, StaleCopies>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let role = if seen.record.is_member_server() { K3sRole::Server } else { K3sRole::Agent };
        let reader = Reader { role, ..controls.reader() };
        let name = controls.node.name.clone();
        let state_dir = controls.settings.state_dir.clone();
        let copy = step.into_inner();

        let work = async move {
            // Without the policy, an agent could have forged the order. And the volume may just have moved back.
            let api = reader.kube().required("k3s has written no certificate yet")?;
            api.require_protection(&name).await?;
            let node = api.node(&name).await.required("this machine has no Node")?;
            if Moves::of(&node.annotations).has(&copy) {
                let advice = || {
                    format!("{} is the old copy of a moved volume, so delete or rename it", copy.directory)
                };
                rename_if_local(&copy).with_context(advice)?;
            }

            let mut handled = read_handled(&state_dir)?;
            handled.0.insert(copy.directory, copy.moved_unix);
            Ok(HANDLED.write(&state_dir, &handled)?)
        };
        Ok(controls.start_job(work, |_: &mut Self, ()| {}))
    }
}

fn read_handled(state_dir: &Path) -> anyhow::Result<Moves> {
    Ok(HANDLED.read(state_dir).into_result()?.unwrap_or_default())
}

fn rename_if_local(copy: &StaleCopy) -> anyhow::Result<()> {
    let directory = fs::on_host(&copy.directory);
    let new_path = fs::on_host(&copy.new_path());
    let is_directory = fs::known_entry(&directory).into_result()?.is_some_and(|entry| entry.is_dir());
    // If the new path exists, an earlier attempt was interrupted after the rename.
    if !is_directory || fs::known_there(&new_path).into_result()?.is_some() {
        return Ok(());
    }

    let mounts = Mount::parse_all(
        &fs::known_bytes(&fs::on_host("/proc/self/mountinfo")).required("there are no mounts")?,
    );
    let real_path = directory.canonicalize()?;
    let is_local =
        |mount: &Mount| LOCAL_FILE_SYSTEMS.contains(&mount.kind.as_str()) && mount.point != real_path;
    if Mount::covering(&mounts, &real_path).is_some_and(is_local) {
        fs::rename(&directory, &new_path)?;
    }
    Ok(())
}

#[cfg(test)]
mod stories;
