//! The files that a real k3s needs to run pods without a registry: two images, and containerd's settings for
//! a nested host.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use super::layer::{put, sha256};
use crate::run::Run;

/// The image for pods of tests: busybox. Without a command it sleeps.
pub const TEST_IMAGE: &str = "lab.invalid/busybox:1";
/// The image that holds a pod's namespaces. The name of k3s's own changes with its releases.
const PAUSE_IMAGE: &str = "lab.invalid/pause:1";
/// The part of a host's image that is copied into k3s's data directory.
const AGENT_FILES: &str = "usr/share/muster-lab/agent";

/// Adds the files to the layer at `root`. They are copied before every start of k3s, because scenarios delete
/// and move its data.
///
/// # Errors
/// The root file system has no busybox, or a file cannot be written.
pub fn add_to_layer(root: &Path, rootfs: &Path) -> Result<()> {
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
    put(root, &format!("{AGENT_FILES}/images/lab.tar"), 0o644, &archive(&rootfs.join("bin/busybox"))?)?;
    let copy = format!(
        "[Service]\nExecStartPre=-/bin/sh -c 'mkdir -p /var/lib/rancher/k3s && cp -ru /{AGENT_FILES} /var/lib/rancher/k3s/'\n"
    );
    for unit in ["k3s", "k3s-agent"] {
        put(root, &format!("usr/lib/systemd/system/{unit}.service.d/50-lab.conf"), 0o644, copy.as_bytes())?;
    }
    Ok(())
}

/// Both images in the format of `docker save`. They are one image with two names.
fn archive(busybox: &Path) -> Result<Vec<u8>> {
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
    let tar = || Run::new("tar").dir(work.path());
    tar().args(["-cf", "layer.tar", "-C", "tree", "bin", "tmp"]).ok()?;
    let config = json!({
        "os": "linux",
        "architecture": muster::k3s::release::Arch::here().context("k3s does not run on this processor")?.to_string(),
        "config": { "Env": ["PATH=/bin"], "Cmd": ["sh", "-c", "trap exit TERM INT; sleep 2147483647 & wait"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sha256(&file("layer.tar"))?)] },
    });
    fs::write(file("config.json"), config.to_string())?;
    let manifest =
        json!([{ "Config": "config.json", "RepoTags": [PAUSE_IMAGE, TEST_IMAGE], "Layers": ["layer.tar"] }]);
    fs::write(file("manifest.json"), manifest.to_string())?;
    tar().args(["-cf", "images.tar", "manifest.json", "config.json", "layer.tar"]).ok()?;
    Ok(fs::read(file("images.tar"))?)
}
