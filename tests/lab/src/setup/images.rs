//! The files that a real k3s needs to run pods without a registry: images, and containerd's settings for a
//! nested host.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;

use super::layer::{put, sha256};
use crate::net::GATEWAY;
use crate::run::Run;

/// The image for pods of tests: busybox. Without a command it sleeps.
pub const TEST_IMAGE: &str = "lab.invalid/busybox:1";
/// The image that holds a pod's namespaces. The name of k3s's own changes with its releases.
const PAUSE_IMAGE: &str = "lab.invalid/pause:1";
/// The part of a host's image that is linked into k3s's data directory.
pub(crate) const AGENT_FILES: &str = "usr/share/muster-lab/agent";

/// The endings of the archives that k3s imports.
const ARCHIVES: [&str; 8] = [".tar", ".tar.lz4", ".tar.bz2", ".tbz", ".tar.gz", ".tgz", ".tar.zst", ".tzst"];

fn ending(file: &Path) -> Option<&'static str> {
    ARCHIVES.into_iter().find(|ending| file.to_string_lossy().ends_with(ending))
}

/// The image archives in a directory.
///
/// # Errors
/// It cannot be listed.
pub fn in_directory(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| ending(file).is_some());
    files.sort();
    Ok(files)
}

/// The archives of a release's images in the directory of its program.
///
/// # Errors
/// The directory cannot be listed.
pub fn next_to(program: &Path) -> Result<Vec<PathBuf>> {
    let mut files = in_directory(program.parent().context("the program's directory")?)?;
    files.retain(|file| {
        file.file_name().is_some_and(|name| name.to_string_lossy().contains("k3s-airgap-images"))
    });
    Ok(files)
}

/// Adds the files to the layer at `root`, with the archives of `add_ons`. They are linked before every start
/// of k3s, because scenarios delete and move its data. A link is whole after a power cut, and a copy is not.
///
/// # Errors
/// The root file system has no busybox, or a file cannot be written.
pub fn add_to_layer(root: &Path, rootfs: &Path, add_ons: &[PathBuf]) -> Result<()> {
    // A nested host may not lower a process's OOM score, load an AppArmor profile, or create a keyring.
    let containerd = format!(
        "version = 3\n\n[plugins.'io.containerd.cri.v1.runtime']\nrestrict_oom_score_adj = true\ndisable_apparmor = true\n\n\
         [plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc.options]\nNoNewKeyring = true\n\n\
         [plugins.'io.containerd.cri.v1.images'.pinned_images]\nsandbox = \"{PAUSE_IMAGE}\"\n"
    );
    put(
        root,
        &format!("{AGENT_FILES}/etc/containerd/config-v3.toml.d/lab.toml"),
        0o644,
        containerd.as_bytes(),
    )?;
    let busybox = archive(&rootfs.join("bin/busybox"), &[PAUSE_IMAGE, TEST_IMAGE], |_| Ok(()))?;
    put(root, &format!("{AGENT_FILES}/images/lab.tar"), 0o644, &busybox)?;
    for (number, from) in add_ons.iter().enumerate() {
        // Under its own name, Muster would ask for the next release's archive before an upgrade.
        let to =
            root.join(format!("{AGENT_FILES}/images/add-ons-{number}{}", ending(from).unwrap_or_default()));
        let from = fs::canonicalize(from)?;
        let linked = fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop));
        linked.with_context(|| format!("copy {}", from.display()))?;
    }
    if !add_ons.is_empty() {
        // Without a name server, k3s gives CoreDNS a public one.
        put(root, "etc/resolv.conf", 0o644, format!("nameserver {GATEWAY}\n").as_bytes())?;
    }
    let link = format!(
        "[Service]\nExecStartPre=-/bin/sh -c 'mkdir -p /var/lib/rancher/k3s && cp -rsf /{AGENT_FILES} /var/lib/rancher/k3s/'\n"
    );
    for unit in ["k3s", "k3s-agent"] {
        put(root, &format!("usr/lib/systemd/system/{unit}.service.d/50-lab.conf"), 0o644, link.as_bytes())?;
    }
    Ok(())
}

/// An image in the format of `docker save`: busybox, and what `add_files` puts into its root.
pub(crate) fn archive(busybox: &Path, names: &[&str], add_files: fn(&Path) -> Result<()>) -> Result<Vec<u8>> {
    let work = tempfile::tempdir().context("make a directory for the images")?;
    let file = |name: &str| work.path().join(name);
    for directory in ["tree/bin", "tree/tmp"] {
        fs::create_dir_all(file(directory))?;
    }
    fs::copy(busybox, file("tree/bin/busybox")).with_context(|| format!("copy {}", busybox.display()))?;
    let programs = Run::new(&busybox.display().to_string()).arg("--list").ok()?;
    for program in programs.lines().filter(|name| *name != "busybox") {
        symlink("busybox", file("tree/bin").join(program))?;
    }
    add_files(&file("tree"))?;
    let tar = || Run::new("tar").dir(work.path());
    tar().args(["-cf", "layer.tar", "-C", "tree", "--mode=a+rX", "."]).ok()?;
    let config = json!({
        "os": "linux",
        "architecture": muster_k3s::release::Arch::here().context("k3s does not run on this processor")?.to_string(),
        "config": { "Env": ["PATH=/bin"], "Cmd": ["sh", "-c", "trap exit TERM INT; sleep 2147483647 & wait"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sha256(&file("layer.tar"))?)] },
    });
    fs::write(file("config.json"), config.to_string())?;
    let manifest = json!([{ "Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"] }]);
    fs::write(file("manifest.json"), manifest.to_string())?;
    tar().args(["-cf", "images.tar", "manifest.json", "config.json", "layer.tar"]).ok()?;
    Ok(fs::read(file("images.tar"))?)
}
