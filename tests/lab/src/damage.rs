//! Damages the files of a host that is off, as a power cut or a worn disk does.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::host::Host;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    Empty,
    CutShort,
    Overwritten,
}

/// Every kind of file that k3s or Muster can make again. A `*` stands for any part of one name.
pub const REMADE: &[&str] = &[
    "/etc/rancher/node/password",
    "/etc/rancher/k3s/muster-*-token",
    "/var/lib/kubelet/*_manager_state",
    "/var/lib/rancher/k3s/agent/*.crt",
    "/var/lib/rancher/k3s/agent/*.key",
    "/var/lib/rancher/k3s/agent/*.kubeconfig",
    "/var/lib/rancher/k3s/agent/etc/*.json",
    "/var/lib/rancher/k3s/agent/containerd/io.containerd.metadata.v1.bolt/meta.db",
    "/var/lib/rancher/k3s/data/*/bin/k3s",
    "/var/lib/rancher/k3s/server/token",
    "/var/lib/rancher/k3s/server/cred/*",
    "/var/lib/rancher/k3s/server/db/etcd/name",
    "/var/lib/rancher/k3s/server/tls/*",
    "/var/lib/rancher/k3s/server/tls/*/*",
];
/// Each kind of file by itself. Paths without a first slash are in k3s's data directory. A repair of the kinds
/// that begin with `etcd` may move the server's data aside.
pub const KINDS: &[(&str, &str)] = &[
    ("password", "/etc/rancher/node/password"),
    (
        "rewritten",
        "/etc/rancher/k3s/muster-*-token agent/etc/*.json agent/etc/containerd/config.toml server/*token \
         server/etc/* server/db/etcd/config",
    ),
    ("kubeconfigs", "agent/*.kubeconfig server/cred/*.kubeconfig"),
    ("kubelet", "/var/lib/kubelet/*_state /var/lib/kubelet/device-plugins/*_checkpoint"),
    ("agent_certificates", "agent/*.crt"),
    ("agent_keys", "agent/*.key"),
    ("containerd", "agent/containerd/*.bolt/meta.db"),
    ("snapshotter", "agent/containerd/*/metadata.db"),
    ("programs", "data/*/bin/*"),
    ("k3s", K3S),
    ("credentials", "server/cred/passwd server/cred/*.psk server/cred/*.json"),
    (
        "authorities",
        "server/tls/*-ca.crt server/tls/*-ca.key server/tls/*.nochain.crt server/tls/service.* \
         server/tls/etcd/*-ca.crt server/tls/etcd/*-ca.key",
    ),
    (
        "server_certificates",
        "server/tls/serving-* server/tls/client-a* server/tls/client-co* server/tls/client-k* \
         server/tls/client-s* server/tls/*-*/* server/tls/etcd/*client.crt server/tls/etcd/*client.key \
         server/tls/dynamic-cert.json",
    ),
    ("member_name", "server/db/etcd/name"),
    ("etcd_database", ETCD_DATABASE),
    ("etcd_log", ETCD_LOG),
    ("etcd_snap", "server/db/etcd/member/snap/*.snap"),
];
pub const K3S: &str = "/usr/local/bin/k3s";
pub const ETCD_DATABASE: &str = "/var/lib/rancher/k3s/server/db/etcd/member/snap/db";
pub const ETCD_LOG: &str = "/var/lib/rancher/k3s/server/db/etcd/member/wal/*.wal";
/// Muster's record of its repairs. Without it, a host counts as never damaged before.
pub const REPAIRS: &str = "/var/lib/muster/repairs.json";

/// Damages every file that matches, and returns their number.
///
/// # Errors
/// A file cannot be replaced.
pub fn apply(host: &Host, patterns: &[&str], harm: Harm) -> Result<usize> {
    let files = files(host, patterns);
    for file in &files {
        spoil(file, harm).with_context(|| format!("damage {}", file.display()))?;
    }
    Ok(files.len())
}

/// The files of a host that match.
pub fn files(host: &Host, patterns: &[&str]) -> Vec<PathBuf> {
    let whole = |pattern| Path::new("/var/lib/rancher/k3s").join(pattern);
    patterns.iter().flat_map(|pattern| matches(&host.path(&whole(pattern).to_string_lossy()))).collect()
}

/// The regular files that match. Links are not followed, because they may lead out of the host.
fn matches(pattern: &Path) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::new()];
    for part in pattern {
        let Some((begin, end)) = part.to_str().and_then(|part| part.split_once('*')) else {
            found.iter_mut().for_each(|path| path.push(part));
            continue;
        };
        let fits = |entry: &fs::DirEntry| {
            let is_named = |name: &str| name.starts_with(begin) && name.ends_with(end);
            entry.file_name().to_str().is_some_and(is_named) && !entry.path().is_symlink()
        };
        let entries = found.iter().flat_map(fs::read_dir).flatten().flatten();
        found = entries.filter(fits).map(|entry| entry.path()).collect();
    }
    found.retain(|path| path.is_file() && !path.is_symlink());
    found
}

/// Works on a copy, because a host's programs may be hard links to this machine's.
fn spoil(path: &Path, harm: Harm) -> std::io::Result<()> {
    let copy = path.with_file_name("being-damaged");
    let length = fs::copy(path, &copy)?;
    let file = fs::OpenOptions::new().write(true).open(&copy)?;
    // Databases and logs have spare room at their end, and a database begins with two pages of metadata.
    let at = (length / 3).min(8_192);
    match harm {
        Harm::Empty => file.set_len(0)?,
        Harm::CutShort => file.set_len(at)?,
        Harm::Overwritten => file.write_all_at(&vec![0; (length - at).min(16 << 20) as usize], at)?,
    }
    // A disk changes no time. A program with a later one counts as replaced by a person.
    if path.parent().is_some_and(|directory| directory.ends_with("bin")) {
        file.set_modified(fs::metadata(path)?.modified()?)?;
    }
    fs::rename(copy, path)
}
