//! Removing all that a lab leaves on this machine, by name alone: it works for a lab whose program was
//! killed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::cgroup::Cgroup;
use crate::kernel::Kernel;
use crate::process::Process;
use crate::run::Run;
use crate::{host, net, paths};

/// Since version 256, a killed nspawn leaves a mount here, and refuses the next container of that name.
const NSPAWN_EXPORTS: &str = "/run/systemd/nspawn/unix-export";

/// The names of all labs that have something on this machine.
pub fn labs() -> Vec<String> {
    let mut found = BTreeSet::new();
    for dir in [paths::RUN, paths::WORK] {
        let Ok(entries) = fs::read_dir(dir) else { continue };
        found.extend(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()));
    }
    let names = net::namespaces(paths::MARK).unwrap_or_default();
    let cgroups = Cgroup::named(paths::MARK);
    found.extend(names.iter().chain(&cgroups).filter_map(|name| paths::lab_of(name)).map(str::to_owned));
    found.into_iter().collect()
}

/// Removes one lab: processes (each by its id, out of the lab's own cgroups), mounts, namespaces, cgroups,
/// files. It also restores the kernel's settings.
///
/// # Errors
/// Something could not be removed. The rest is still removed.
pub fn remove(lab: &str) -> Result<()> {
    let mut left = Vec::new();
    let prefix = paths::prefix(lab);
    let mut note = |what: &str, result: Result<()>| {
        if let Err(error) = result {
            left.push(format!("{what}: {error:#}"));
        }
    };
    // First, or a host that is rebooting starts again.
    for supply in host::power_supplies(lab) {
        supply.kill();
    }
    let cgroups: Vec<Cgroup> = Cgroup::named(&prefix).iter().map(|name| Cgroup::new(name)).collect();
    for cgroup in &cgroups {
        let processes: Vec<Process> = cgroup.processes().into_iter().filter_map(Process::of).collect();
        processes.iter().for_each(|process| process.kill());
        cgroup.thaw_all();
        for process in processes {
            note("process", process.gone(Duration::from_secs(20)));
        }
    }
    let (work, run) = (paths::work_dir(lab), paths::run_dir(lab));
    let is_ours = |mount: &PathBuf| {
        let exported = mount.strip_prefix(NSPAWN_EXPORTS).ok().and_then(Path::to_str);
        mount.starts_with(&work) || exported.is_some_and(|host| host.starts_with(&prefix))
    };
    let mut mounts: Vec<_> = host::mounts().into_iter().filter(is_ours).collect();
    mounts.sort();
    for mount in mounts.iter().rev() {
        note("mount", unmount(mount));
    }
    match net::namespaces(&prefix) {
        Ok(names) => names.iter().for_each(|name| note("namespace", net::remove_namespace(name))),
        Err(error) => note("namespaces", Err(error)),
    }
    for cgroup in &cgroups {
        note("cgroup", cgroup.remove());
    }
    if host::mounts().iter().any(|mount| mount.starts_with(&work)) {
        note("files", Err(anyhow::anyhow!("{} still has mounts", work.display())));
    } else {
        note("files", remove_dir(&work));
    }
    note("kernel settings", Kernel::here().take_back_from(lab));
    note("files", remove_dir(&run));
    if !left.is_empty() {
        bail!("lab `{lab}` is not gone: {}", left.join("; "));
    }
    Ok(())
}

fn remove_dir(dir: &Path) -> Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))
}

/// A mount can be busy for a moment: another scenario's new process has the lab's open files until its exec.
fn unmount(mount: &Path) -> Result<()> {
    let attempt = || Run::new("umount").arg(mount).ok().map(drop);
    for _ in 0..20 {
        if attempt().is_ok() {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    attempt()
}
