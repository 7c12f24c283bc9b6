//! Finds and restarts stranded pods: those whose IP address lies outside their Node's pod CIDR.
//!
//! A Node that is deleted and registers again gets a new range. Pods that outlive this keep their addresses, to
//! which nothing is routed, and the kubelet does not notice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use muster_core::config::discovery::Cidr;
use muster_core::types::Unread;
use muster_sys::edge::{exec, fs};

use super::pod_network::RESERVATIONS;
use super::pod_processes::{BUNDLES, CONTAINERD_SOCKET};

/// The ranges from which flannel's plug-in gives new pods their addresses.
const RANGES_FILE: &str = "run/flannel/subnet.env";
/// The directory with one file for each sandbox that flannel's plug-in has connected.
const FLANNEL_SANDBOXES: &str = "var/lib/cni/flannel";
const CTR_FLAGS: [&str; 4] = ["--address", CONTAINERD_SOCKET, "--namespace", "k8s.io"];
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const IF_UNREADABLE: &str = "a pod whose files cannot be read is not restarted";

/// The IDs of the running sandboxes that are stranded, by their addresses.
pub fn find_sandboxes(root: &Path) -> Result<BTreeMap<IpAddr, String>, Unread> {
    let ranges_text = fs::known_text(&root.join(RANGES_FILE)).into_result()?.unwrap_or_default();
    let ranges = parse_ranges(&ranges_text);
    let is_outside = |address: IpAddr| {
        let has_range_of_family = ranges.iter().any(|range| range.is_ipv4() == address.is_ipv4());
        has_range_of_family && !ranges.iter().any(|range| range.contains(address))
    };
    // Each address in use has a file of that name, which begins with the ID of its sandbox.
    let reservations = root.join(RESERVATIONS);
    let names = fs::known_names(&reservations).into_result()?.unwrap_or_default();

    let read_stranded = |name: &String| {
        let address = name.parse().ok().filter(|address| is_outside(*address))?;
        let reservation = fs::known_text(&reservations.join(name)).assume_absent(IF_UNREADABLE)?;
        let id = reservation.split_whitespace().next()?;

        // The sandbox must still run in containerd, and flannel must have connected it.
        for directory in [BUNDLES, FLANNEL_SANDBOXES] {
            fs::known_there(&root.join(directory).join(id)).assume_absent(IF_UNREADABLE)?;
        }
        Some((address, id.to_owned()))
    };
    Ok(names.iter().filter_map(read_stranded).collect())
}

fn parse_ranges(text: &str) -> Vec<Cidr> {
    text.lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(key, _)| matches!(*key, "FLANNEL_SUBNET" | "FLANNEL_IPV6_SUBNET"))
        .filter_map(|(_, range)| Cidr::containing(range))
        .collect()
}

/// Restarts the stranded pods by killing only their pause processes. The kubelet then stops the containers
/// gracefully and starts them in a new sandbox. `crictl stopp` would kill them at once, and deleting a pod would
/// lose its `emptyDir`.
pub async fn restart_all(root: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let ctr = data_dir.join("data/current/bin/ctr").display().to_string();
    let mut outcome = Ok(());

    for id in BTreeSet::from_iter(find_sandboxes(root)?.into_values()) {
        let kill_task = ["tasks", "kill", "--signal", "SIGKILL", id.as_str()];
        let arguments = [&CTR_FLAGS[..], &kill_task[..]].concat();
        // Continue after a failure, and return the first error.
        let killed = exec::run(&ctr, &arguments, COMMAND_TIMEOUT).await.map(drop);
        outcome = outcome.and(killed);
    }
    Ok(outcome?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_sandbox_of_flannel_outside_a_known_range_is_stranded() {
        let root = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
            fs::write_volatile(&path, text.as_bytes(), 0o600).unwrap();
        };
        let stranded = || Vec::from_iter(find_sandboxes(root.path()).unwrap().into_values());

        for (address, id, directories) in [
            ("10.42.3.2", "old", &[BUNDLES, FLANNEL_SANDBOXES][..]),
            ("fd00:0:0:3::2", "old-ipv6", &[BUNDLES, FLANNEL_SANDBOXES]),
            ("10.42.4.2", "new", &[BUNDLES, FLANNEL_SANDBOXES]),
            ("10.42.3.3", "ended", &[FLANNEL_SANDBOXES]),
            ("10.42.3.4", "of-another-plugin", &[BUNDLES]),
        ] {
            put(&format!("{RESERVATIONS}/{address}"), &format!("{id}\r\neth0"));
            directories.iter().for_each(|directory| put(&format!("{directory}/{id}"), ""));
        }
        put(&format!("{RESERVATIONS}/10.42.3.5"), "");
        assert!(stranded().is_empty(), "no range is known");

        put(RANGES_FILE, "FLANNEL_NETWORK=10.42.0.0/16\nFLANNEL_SUBNET=10.42.4.1/24\n");
        assert_eq!(stranded(), ["old"]);

        put(RANGES_FILE, "FLANNEL_SUBNET=10.42.4.1/24\nFLANNEL_IPV6_SUBNET=fd00:0:0:4::1/64\n");
        assert_eq!(stranded(), ["old", "old-ipv6"]);

        fs::remove(&root.path().join(RANGES_FILE)).unwrap();
        fs::create_directory(&root.path().join(RANGES_FILE), 0o700).unwrap();
        assert!(find_sandboxes(root.path()).is_err(), "the ranges are unreadable");
    }
}
