//! Finds the processes that run from a machine image's root. They prevent sealing (the removal of secrets and
//! identities before the image is copied), because they could write such files again.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use muster_sys::edge::fs;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningProcess {
    pub pid: u32,
    /// Its name, as the kernel keeps it: at most 15 bytes.
    pub name: String,
    /// Whether its root directory is the image's root.
    pub runs_from_image: bool,
}

/// Lists all visible processes. `root` is the device and inode of the image's root.
///
/// # Errors
/// When `/proc` cannot be read: it is then unknown whether anything runs.
#[expect(clippy::disallowed_methods, reason = "a process may end between two reads")]
pub fn list_processes(proc: &Path, root: (u64, u64)) -> std::io::Result<Vec<RunningProcess>> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(proc)? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        // Skip a process that has exited since the listing.
        let Ok(Some(name)) = fs::read_text(&entry.path().join("comm")) else { continue };
        let runs_from_image =
            std::fs::metadata(entry.path().join("root/.")).is_ok_and(|at| (at.dev(), at.ino()) == root);
        all.push(RunningProcess { pid, name: name.trim_end().to_owned(), runs_from_image });
    }
    all.sort_by_key(|process| process.pid);
    Ok(all)
}

/// Why the image must not be sealed now, or `None` if it may be.
///
/// Any process that runs from an image prevents sealing. If the image is this running machine's own root
/// (`is_running_root`), only k3s and Muster do, but the operator must confirm with `--this-machine`.
pub fn refusal(
    is_running_root: bool,
    this_machine: bool,
    own_pid: u32,
    processes: &[RunningProcess],
) -> Option<String> {
    let in_image: Vec<&RunningProcess> =
        processes.iter().filter(|process| process.runs_from_image && process.pid != own_pid).collect();
    if !is_running_root {
        return in_image.first().map(|process| format!(
            "`{}` (process {}) runs from this tree; stop what runs in it and try again, nothing was changed",
            process.name, process.pid
        ));
    }
    // k3s's process names have these prefixes. A shim outlives k3s and keeps pods running.
    let is_k3s = |name: &str| name.starts_with("k3s") || name.starts_with("containerd-shim");
    if let Some(process) = in_image.iter().find(|process| is_k3s(&process.name)) {
        return Some(format!(
            "this machine is a node: `{}` (process {}) runs; a node is never sealed, nothing was changed. Make the image of a \
             machine that has not joined a cluster, or first take this one out of its cluster (muster leave --yes) and \
             reboot it, which stops its containers",
            process.name, process.pid
        ));
    }
    if let Some(process) = in_image.iter().find(|process| process.name == "muster") {
        return Some(format!(
            "Muster runs (process {}) and would write its ledger again; `systemctl stop muster.service` first, nothing was \
             changed",
            process.pid
        ));
    }
    if !this_machine {
        return Some(
            "this is the running machine's root; add --this-machine to turn it into an image: its identity, logs and \
             keys are removed at once, and you must power it off afterwards. Nothing was changed"
                .to_owned(),
        );
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_never_sealed_and_this_machine_only_when_it_is_named() {
        let process =
            |pid, name: &str, runs_from_image| RunningProcess { pid, name: name.into(), runs_from_image };
        let quiet =
            [process(1, "systemd", true), process(9, "muster", true), process(50, "k3s-server", false)];
        for (what, live, this_machine, processes, words) in [
            ("an image nobody runs from", false, false, vec![process(1, "systemd", false)], None),
            (
                "a daemon in a chroot",
                false,
                true,
                vec![process(40, "cron", true)],
                Some("`cron` (process 40)"),
            ),
            ("this machine, unnamed", true, false, quiet.to_vec(), Some("--this-machine")),
            ("this machine, named; k3s is another root's", true, true, quiet.to_vec(), None),
            ("k3s", true, true, vec![process(7, "k3s-server", true)], Some("never sealed")),
            ("pods", true, true, vec![process(7, "containerd-shim", true)], Some("never sealed")),
            ("another agent", true, true, vec![process(8, "muster", true)], Some("systemctl stop muster")),
        ] {
            let message = refusal(live, this_machine, 9, &processes);
            match words {
                None => assert_eq!(message, None, "{what}"),
                Some(words) => {
                    assert!(
                        message.as_ref().is_some_and(|message| message.contains(words)),
                        "{what}: {message:?}"
                    )
                }
            }
        }
    }

    #[test]
    fn this_process_runs_from_this_root() {
        let at = std::fs::metadata("/").unwrap();
        let all = list_processes(Path::new("/proc"), (at.dev(), at.ino())).unwrap();
        assert!(all.iter().any(|process| process.pid == std::process::id() && process.runs_from_image));
        assert!(list_processes(Path::new("/no/such/proc"), (0, 0)).is_err());
    }
}
