//! Muster tests a backup or a k3s release by starting a second k3s, the sandbox, from an etcd snapshot. This file
//! keeps the sandbox's limits (etcd's quota, memory, no network) from failing such a test.

use std::path::Path;

use muster_sys::edge::fs;
use muster_sys::edge::systemd::UnitState;

use crate::snapshot;

const QUOTA: &str = "quota-backend-bytes=";
/// etcd's default quota. The sandbox has this much room in addition to the snapshot.
const ROOM_BYTES: u64 = 2 << 30;

/// Whether an etcd key is left out of the sandbox's copy: those of machines, and webhooks. No webhook is reachable
/// there, and one that fails closed would refuse the objects that a new release writes at its start.
pub(super) fn is_left_out(key: &[u8]) -> bool {
    let every_node_is_gone = |_: &str| true;
    snapshot::is_stale_machine_key(key, every_node_is_gone)
        || key.starts_with(b"/registry/validatingwebhookconfigurations/")
        || key.starts_with(b"/registry/mutatingwebhookconfigurations/")
}

/// Adds a quota that fits the snapshot, unless the arguments under test have their own.
pub(super) fn add_quota(mut etcd_arguments: Vec<String>, snapshot_bytes: u64) -> Vec<String> {
    if !etcd_arguments.iter().any(|argument| argument.contains(QUOTA)) {
        etcd_arguments.push(format!("{QUOTA}{}", snapshot_bytes + ROOM_BYTES));
    }
    etcd_arguments
}

/// The least memory with which a test is worth trying: see docs/development/measurements.md. It is deliberately low
/// for a large snapshot, which may consist mostly of free pages. Only the test itself shows whether such a one fits.
pub(super) fn estimate_memory_mib(snapshot_bytes: u64) -> u64 {
    const EMPTY_MIB: u64 = 450;
    /// Up to this size, each MiB of the snapshot costs 3 MiB more than above it.
    const SMALL_SNAPSHOT_MIB: u64 = 100;

    let mib = snapshot_bytes >> 20;
    EMPTY_MIB + 3 * mib.min(SMALL_SNAPSHOT_MIB) + mib * 3 / 4
}

/// The sandbox's memory limit: at least 3/4 of what is free, as decoded objects may take several times the snapshot.
pub(super) fn choose_memory_mib(needed: u64, free: u64) -> u64 {
    needed.max(free / 4 * 3)
}

/// Whether the sandbox was OOM-killed. `this_run` is the unit's state, or `None` if that may be from an earlier
/// run. The state is checked first, because a failed unit has no cgroup left.
pub(super) fn ran_out_of_memory(root: &Path, service: &str, this_run: Option<&UnitState>) -> bool {
    // With cgroup v1, systemd sees only the signal. A k3s that fails by itself ends with an exit code.
    if this_run.is_some_and(|state| matches!(&*state.result, "oom-kill" | "signal")) {
        return true;
    }

    let counters = [
        format!("sys/fs/cgroup/system.slice/{service}.service/memory.events"),
        format!("sys/fs/cgroup/memory/system.slice/{service}.service/memory.oom_control"),
    ];
    counters.iter().any(|file| {
        let text = fs::known_text(&root.join(file))
            .assume_absent("the unit's state above also shows most OOM kills");
        text.unwrap_or_default().lines().any(|line| line.starts_with("oom_kill ") && line != "oom_kill 0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_backup_fits_and_a_quota_under_test_stays() {
        assert_eq!(add_quota(Vec::new(), 6 << 30), ["quota-backend-bytes=8589934592"]);
        assert_eq!(add_quota(vec!["quota-backend-bytes=1".into()], 6 << 30), ["quota-backend-bytes=1"]);
    }

    #[test]
    fn only_a_kill_counts_as_a_lack_of_memory() {
        let root = tempfile::tempdir().unwrap();
        for (result, counts) in [("oom-kill", true), ("exit-code", false), ("timeout", false)] {
            let state = UnitState { result: result.into(), ..UnitState::default() };
            assert_eq!(ran_out_of_memory(root.path(), "drill", Some(&state)), counts, "{result}");
        }

        let cgroup = root.path().join("sys/fs/cgroup/system.slice/drill.service");
        fs::create_directory(&cgroup, 0o700).unwrap();
        for (events, counts) in [("max 9\noom_kill 0\n", false), ("max 9\noom_kill 1\n", true)] {
            fs::write_volatile(&cgroup.join("memory.events"), events.as_bytes(), 0o600).unwrap();
            assert_eq!(ran_out_of_memory(root.path(), "drill", None), counts, "{events}");
        }
    }
}
