//! A revert keeps what other software on the machine may need.

use super::*;

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

fn read(root: &Path, path: &str) -> String {
    Tree::new(root).read_text(path).yes().map(|text| text.trim().to_owned()).unwrap_or_default()
}

fn revert_and_list_kept(machine: &mut PlayedMachine) -> Vec<String> {
    let reports = run(revert(machine)).unwrap();
    assert!(reports.iter().all(StepReport::succeeded), "{reports:#?}");
    let kept = reports.into_iter().filter(|report| matches!(report.outcome, StepOutcome::Kept(_)));
    kept.map(|report| report.what).collect()
}

#[test]
fn forwarding_stays_on_also_after_a_reboot_until_the_other_network_is_gone() {
    for device in ["docker0", "virbr0", "tailscale0"] {
        let tree = copy_of(VM);
        let (root, interface) = (tree.path(), format!("proc/sys/net/ipv4/conf/{device}"));
        put(root, "/proc/sys/net/ipv4/conf/cni0/mtu", "");
        let before = snapshot(root);
        let mut machine = PlayedMachine::new(root);
        run(prepare(&mut machine, &wanted())).unwrap();
        put(root, &interface, "");

        let kept = revert_and_list_kept(&mut machine);
        assert!(kept.contains(&"net.ipv4.ip_forward = 1".to_owned()), "{kept:?}");
        assert!(kept.contains(&"module br_netfilter".to_owned()), "{kept:?}");
        assert_eq!(read(root, FORWARDING), "1");
        assert_eq!(read(root, SYSCTL_FILE).lines().skip(1).collect::<Vec<_>>(), ["net.ipv4.ip_forward=1"]);
        assert!(!read(root, FSTAB).contains("muster"), "it does not need swap to be off");
        assert_eq!(revert_and_list_kept(&mut machine).len(), kept.len());

        fs::remove(&root.join(interface)).unwrap();
        assert_eq!(revert_and_list_kept(&mut machine), NONE);
        assert_eq!(differences(&snapshot(root), &before), NONE);
    }
}

#[test]
fn swap_stays_off_for_another_kubelet() {
    let tree = copy_of(VM);
    let mut machine = PlayedMachine::new(tree.path());
    run(prepare(&mut machine, &wanted())).unwrap();
    put(tree.path(), "/var/lib/kubelet/kubeadm-flags.env", "");
    let prepared = ["/proc/swaps", FSTAB, FORWARDING].map(|path| read(tree.path(), path));

    revert_and_list_kept(&mut machine);
    assert_eq!(["/proc/swaps", FSTAB, FORWARDING].map(|path| read(tree.path(), path)), prepared);
}

#[test]
fn a_package_stays_while_the_host_mounts_with_it() {
    let tree = copy_of(VM);
    let wanted = greedy(tree.path());
    let mut machine = PlayedMachine::new(tree.path());
    run(prepare(&mut machine, &wanted)).unwrap();
    put(tree.path(), "/proc/self/mountinfo", "30 22 0:50 / /mnt/nas rw - nfs4 nas:/ rw\n");

    assert_eq!(revert_and_list_kept(&mut machine), ["package nfs-common"]);
    assert_ne!(Tree::new(tree.path()).exists("/usr/sbin/mount.nfs"), Known::Absent);
}
