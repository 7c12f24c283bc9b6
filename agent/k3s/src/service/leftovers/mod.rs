//! Cleans up after k3s has stopped: pods, their mounts, their network devices and the packet rules.

mod ownership;
mod packet_rules;

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_sys::edge::{exec, fs};
use nix::net::if_::if_nametoindex;

pub use self::ownership::{Leftovers, Ownership};
use super::end_pods::{GracePeriods, end_processes};
use super::pod_mounts::unmount;

/// How long the processes of pods get to end by themselves.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Removes all leftovers but the files. k3s must be stopped. Returns a message for each that remains until a reboot.
pub async fn remove_all(data_dir: &Path, own: &Leftovers) -> Vec<String> {
    let programs = programs(data_dir);
    let mut remaining = Vec::new();
    if let Err(cause) = end_processes(own.pods(), &GracePeriods::fixed(STOP_TIMEOUT)).await {
        remaining.push(format!("pods may still run: {cause}"));
    }
    match unmount(|point| own.owns_mount(point)) {
        Ok(remaining_mounts) => remaining.extend(remaining_mounts),
        Err(cause) => remaining.push(format!("pods may still have mounts: {cause}")),
    }
    // Use `if_nametoindex`, because `/sys` may show the devices of another network namespace.
    for device in own.devices.iter().copied().filter(|name| if_nametoindex(*name).is_ok()) {
        if let Err(error) = run(&programs, "ip", &["link", "delete", device]).await {
            remaining.push(format!("{error:#}"));
        }
    }
    for family in ["iptables", "ip6tables"] {
        if let Err(error) = remove_rules(&programs, family, own).await {
            remaining.push(format!("{error:#}"));
        }
    }
    remaining
}

/// The directory of k3s's unpacked programs, with links resolved as in `/proc/PID/exe`.
pub fn programs(data_dir: &Path) -> PathBuf {
    std::fs::canonicalize(data_dir.join("data")).unwrap_or_else(|_| data_dir.join("data"))
}

/// Runs the host's program, or else the one that k3s ships. `None` if there is neither.
async fn run(programs: &Path, name: &str, args: &[&str]) -> anyhow::Result<Option<String>> {
    // k3s's iptables is initially a script that needs its sibling programs in `PATH`.
    let bundled = ["bin", "bin/aux"].map(|place| programs.join("current").join(place));
    match exec::run_with_path(name, args, COMMAND_TIMEOUT, &bundled).await {
        Ok(output) => Ok(Some(output.stdout)),
        Err(exec::ExecError::Start { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

async fn remove_rules(programs: &Path, family: &str, own: &Leftovers) -> anyhow::Result<()> {
    let saved = run(programs, &format!("{family}-save"), &[]).await?.unwrap_or_default();
    let rules = packet_rules::plan_deletions(&saved, own);
    if rules.is_empty() {
        return Ok(());
    }
    let temp_dir = tempfile::tempdir()?;
    let file = temp_dir.path().join("rules");
    fs::write_volatile(&file, rules.as_bytes(), 0o600)?;
    run(programs, &format!("{family}-restore"), &["--noflush", &file.to_string_lossy()]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_of_k3s_finds_its_neighbours_and_hides_none_of_the_host() {
        let programs = tempfile::tempdir().unwrap();
        let directory = programs.path().join("current/bin/aux");
        fs::create_directory(&directory, 0o755).unwrap();
        for (name, target) in [("k3s-script", "/bin/sh"), ("k3s-neighbour", "/bin/sh"), ("sh", "/bin/false")]
        {
            std::os::unix::fs::symlink(target, directory.join(name)).unwrap();
        }
        let arguments = ["-c", "k3s-neighbour -c 'echo found'"];

        for name in ["k3s-script", "sh"] {
            assert_eq!(run(programs.path(), name, &arguments).await.unwrap().as_deref(), Some("found\n"));
        }
        assert_eq!(run(programs.path(), "k3s-lacks-this", &[]).await.unwrap(), None);
    }
}
