//! Refuses an upgrade of k3s to a release that would not start on one of the hosts.

use anyhow::ensure;
use muster_core::order::rollout::awaited_machines;
use muster_core::status::Status;
use muster_core::types::brief;
use muster_host::refuses_cgroup_v1;

pub(super) fn check(status: &Status, release: &str) -> anyhow::Result<()> {
    let machines = awaited_machines(status);
    let unfit = machines.iter().filter(|machine| {
        machine.old_cgroups && refuses_cgroup_v1(release) && machine.k3s_version.as_deref() != Some(release)
    });
    let names = Vec::from_iter(unfit.map(|machine| &*machine.name));
    ensure!(
        names.is_empty(),
        "k3s {release} would not start on {}, because its kubelet refuses cgroup version 1. Nothing was changed. Boot \
         with version 2 there, or add fail-cgroupv1=false to kubelet-arg in k3s.server-config and k3s.agent-config",
        brief(&names.join(", "))
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;

    use super::*;

    #[test]
    fn any_host_with_old_cgroups_stops_a_release_that_refuses_them() {
        const NEW: &str = "v1.37.2+k3s1";
        let mut status = cluster();
        check(&status, NEW).unwrap();

        status.peers[2].old_cgroups = true;
        assert!(check(&status, NEW).unwrap_err().to_string().contains(&status.peers[2].name));
        check(&status, "v1.34.9+k3s1").unwrap();

        status.peers[2].old_cgroups = false;
        status.k3s.old_cgroups = true;
        assert!(check(&status, NEW).unwrap_err().to_string().contains(&status.node.name));
    }
}
