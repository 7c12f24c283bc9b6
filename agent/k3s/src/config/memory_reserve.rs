//! Makes the kubelet keep memory for k3s and the system, and evict pods before it runs out.
//!
//! The file is also this machine's record of its cluster's choice. A new cluster has it, a machine that joins follows
//! the servers, and a backup carries the choice to a restored cluster. So a cluster of an older Muster keeps its
//! capacity, also on new machines.

use std::path::PathBuf;

use anyhow::Context as _;
use muster_core::k3s::K3sRole;
use muster_core::types::{Known, Secret};
use muster_sys::edge::fs;

use super::place;
use super::render::WantedFile;
use crate::Paths;

const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
const SET_ON: &str = "# host.memory-reserve = \"on\"\n";
const SET_OFF: &str = "# host.memory-reserve = \"off\"\n";
/// With one of these flags or fields, an operator divides the memory. Muster's share would be added to theirs.
const OWN_SHARES: [&str; 6] = [
    "kube-reserved",
    "system-reserved",
    "reserved-memory",
    "kubeReserved",
    "systemReserved",
    "reservedMemory",
];
const EVICTION_MIB: u64 = 100;

/// From this much memory on, so much is reserved, both in MiB. The steps lie between the usual sizes of machines.
const SERVER_STEPS: [(u64, u64); 5] =
    [(850, 450), (1_400, 800), (3_000, 1_000), (6_000, 1_400), (12_000, 2_000)];
const AGENT_STEPS: [(u64, u64); 5] = [(700, 250), (1_400, 350), (3_000, 500), (6_000, 750), (12_000, 1_000)];
/// A smaller machine has little memory available even when it is well, so the kubelet would evict pods that fit.
const MIN_MIB_FOR_EVICTION: u64 = 1_400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// `host.memory-reserve` says so.
    Set(bool),
    /// The cluster has had it this way since it was created.
    Inherited(bool),
}

fn path(paths: &Paths) -> PathBuf {
    paths.data_dir.join("agent/etc/kubelet.conf.d/00-muster-memory.conf")
}

pub fn is_on(paths: &Paths) -> Known<bool> {
    match fs::known_text(&path(paths)) {
        Known::Absent => Known::Yes(false),
        text => text.map(|text| !text.contains(SET_OFF)),
    }
}

/// The file's text if the setting has chosen it. k3s restarts only for that, so that a Muster that does not know
/// the file finds no changed setting after a rollback.
pub(super) fn read_if_set(paths: &Paths) -> Result<Option<String>, fs::FsError> {
    Ok(fs::read_text(&path(paths))?.filter(|text| text.contains(SET_ON) || text.contains(SET_OFF)))
}

/// Writes the file. Call it after k3s's configuration is written.
pub fn put(paths: &Paths, role: K3sRole, choice: Choice) -> anyhow::Result<()> {
    let (note, is_on) = match choice {
        Choice::Inherited(false) => return Ok(fs::remove(&path(paths))?),
        Choice::Inherited(true) => ("", true),
        Choice::Set(is_on) => (if is_on { SET_ON } else { SET_OFF }, is_on),
    };
    let fields =
        if is_on && !has_own_share(paths)? { render(role, read_memory_mib(paths)?) } else { String::new() };

    let content = Secret::new(format!("{HEAD}{note}{fields}"));
    place::put(&[WantedFile { path: path(paths), content, mode: 0o600 }])?;
    Ok(())
}

fn render(role: K3sRole, memory_mib: u64) -> String {
    let steps: &[(u64, u64)] = if role == K3sRole::Server { &SERVER_STEPS } else { &AGENT_STEPS };
    let Some((_, reserved)) = steps.iter().rfind(|(least, _)| memory_mib >= *least) else {
        return String::new();
    };

    let mut fields = format!("kubeReserved:\n  memory: {reserved}Mi\n");
    if memory_mib >= MIN_MIB_FOR_EVICTION {
        // The kubelet merges this with k3s's thresholds for disks.
        fields += &format!("evictionHard:\n  memory.available: {EVICTION_MIB}Mi\n");
    }
    fields
}

/// Reads what the kubelet will see. In a container, Muster's sandbox shows the memory of the machine outside, and a
/// kubelet refuses to start with a reserve that exceeds its memory.
fn read_memory_mib(paths: &Paths) -> anyhow::Result<u64> {
    let text = fs::read_text(&paths.root.join("proc/1/root/proc/meminfo"))?.unwrap_or_default();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok());

    Ok(kib.context("/proc/meminfo has no MemTotal")? / 1_024)
}

fn has_own_share(paths: &Paths) -> anyhow::Result<bool> {
    let own = path(paths);
    let mut files = vec![paths.config()];
    for directory in [paths.config_dir().join("config.yaml.d").as_path(), fs::directory_of(&own)] {
        let names = fs::known_names(directory).into_result()?.unwrap_or_default();
        let is_read = |name: &&String| [".yaml", ".yml", ".conf"].iter().any(|ending| name.ends_with(ending));
        files.extend(names.iter().filter(is_read).map(|name| directory.join(name)));
    }

    for file in files.iter().filter(|file| **file != own) {
        let text = fs::read_text(file)?.unwrap_or_default();
        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        if lines.any(|line| OWN_SHARES.iter().any(|name| line.contains(name))) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &std::path::Path, text: &str) {
        fs::create_directory(fs::directory_of(path), 0o755).unwrap();
        fs::write_atomic(path, text.as_bytes(), 0o644).unwrap();
    }

    fn machine() -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        write(&paths.root.join("proc/1/root/proc/meminfo"), "MemTotal:        2013184 kB\n");
        (root, paths)
    }

    fn text(paths: &Paths) -> String {
        fs::read_text(&path(paths)).unwrap().unwrap_or_default()
    }

    #[test]
    fn pods_keep_room_on_every_machine_and_a_small_one_evicts_none() {
        for (steps, role) in [(&SERVER_STEPS[..], K3sRole::Server), (&AGENT_STEPS[..], K3sRole::Agent)] {
            for (least, reserved) in steps {
                assert!(least - reserved >= 400, "{role}: {least} MiB");
                assert!(render(role, *least).contains(&format!("memory: {reserved}Mi\n")));
            }
            assert!(!render(role, 960).contains("eviction") && render(role, 1_900).contains("eviction"));
            assert_eq!(render(role, 450), "");
        }
    }

    #[test]
    fn the_file_records_the_choice_and_only_the_setting_asks_for_a_restart() {
        let (_root, paths) = machine();
        for (choice, reserves, restarts) in [
            (Choice::Inherited(true), true, false),
            (Choice::Set(false), false, true),
            (Choice::Set(true), true, true),
            (Choice::Inherited(false), false, false),
        ] {
            put(&paths, K3sRole::Server, choice).unwrap();
            assert_eq!(is_on(&paths), Known::Yes(reserves), "{choice:?}");
            assert_eq!(text(&paths).contains("kubeReserved"), reserves, "{choice:?}");
            assert_eq!(read_if_set(&paths).unwrap().is_some(), restarts, "{choice:?}");
        }
    }

    #[test]
    fn nothing_is_added_to_an_operators_own_share() {
        for (file, content, reserves) in [
            ("etc/rancher/k3s/config.yaml", "kubelet-arg:\n  - \"system-reserved=memory=1Gi\"\n", false),
            ("etc/rancher/k3s/config.yaml.d/a.yaml", "kubelet-arg+: [kube-reserved=memory=1Gi]\n", false),
            ("etc/rancher/k3s/config.yaml", "# kube-reserved\nkubelet-arg: [max-pods=200]\n", true),
        ] {
            let (_root, paths) = machine();
            write(&paths.root.join(file), content);
            put(&paths, K3sRole::Agent, Choice::Inherited(true)).unwrap();

            assert_eq!(text(&paths).contains("kubeReserved"), reserves, "{content}");
            assert_eq!(is_on(&paths), Known::Yes(true), "machines that join still follow the cluster");
        }
    }
}
