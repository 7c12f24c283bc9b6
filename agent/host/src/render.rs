//! Renders the files with which Muster prepares a host: fstab, modules, sysctls, NetworkManager, logind and
//! firewalld.

use muster_core::profile::Protocol;

use crate::OpenPorts;
use crate::facts::swap::{FstabLine, classify_fstab_line, fstab_lines};
use crate::ports::port_range;

/// The prefix of a disabled line in fstab. The unchanged line follows.
pub const FSTAB_MARK: &str = "#muster-swap-off# ";

const HEADER: &str = "# Written by muster: `muster plan` says why, `muster revert` takes it back.\n";

/// An fstab with its lines of type swap commented out; every other byte is kept.
pub fn fstab_without_swap(content: &[u8]) -> Vec<u8> {
    let mut edited = Vec::with_capacity(content.len());
    for (bytes, text) in fstab_lines(content) {
        if let FstabLine::Swap(_) = classify_fstab_line(&text) {
            edited.extend_from_slice(FSTAB_MARK.as_bytes());
        }
        edited.extend_from_slice(bytes);
    }
    edited
}

/// A modules-load.d(5) file.
pub fn modules_file<'a>(modules: impl IntoIterator<Item = &'a str>) -> String {
    let lines: String = modules.into_iter().map(|module| format!("{module}\n")).collect();
    format!("{HEADER}{lines}")
}

/// A sysctl.d(5) file in the plain form that every reader accepts. It may contain only keys that exist at boot,
/// because the leading dash that tolerates a missing key does not work with busybox or OpenRC.
pub fn sysctl_file<'a>(values: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let lines: String = values.into_iter().map(|(key, value)| format!("{key}={value}\n")).collect();
    format!("{HEADER}{lines}")
}

/// A NetworkManager.conf(5) file. It adds to the list of unmanaged devices instead of replacing it.
pub fn network_manager_file() -> String {
    format!(
        "{HEADER}[keyfile]\nunmanaged-devices+=interface-name:cni*;interface-name:flannel*;interface-name:veth*;interface-name:kube-*\n"
    )
}

/// A logind.conf(5) file that allows the longest delay that the kubelet may request.
pub fn logind_file(period: std::time::Duration) -> String {
    format!(
        "{HEADER}[Login]\nInhibitDelayMaxSec={}\n",
        muster_k3s::config::render::DEFAULT_SHUTDOWN_GRACE.max(period).as_secs()
    )
}

/// Two firewalld policies (firewalld.policy(5), since 0.9). The first opens ports on the host, and trusts the pod and
/// service networks. The second forwards those networks' traffic. With policies, the operator's zones stay unchanged.
pub fn firewalld_policies(open_ports: &OpenPorts) -> [String; 2] {
    let mut to_host: String = open_ports.ports.iter().map(port_element).collect();
    for range in &open_ports.node_only_ports {
        let indented_port = format!("  {}", port_element(range));
        for nodes in &open_ports.nodes {
            to_host += &accept_rule("source", nodes, Some(indented_port.as_str()));
        }
    }
    if open_ports.vrrp {
        to_host += "  <protocol value=\"vrrp\"/>\n";
    }

    let mut from_cluster = String::new();
    let mut to_cluster = String::new();
    for network in &open_ports.cluster_networks {
        from_cluster += &accept_rule("source", network, /* port: */ None);
        to_cluster += &accept_rule("destination", network, /* port: */ None);
    }
    [
        policy("HOST", &format!("{to_host}{from_cluster}")),
        policy("ANY", &format!("{from_cluster}{to_cluster}")),
    ]
}

fn policy(egress_zone: &str, body: &str) -> String {
    format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n\
         <!-- Written by muster: `muster plan` says why, `muster revert` takes it back. -->\n\
         <policy target=\"CONTINUE\" priority=\"-100\">\n  <ingress-zone name=\"ANY\"/>\n  \
         <egress-zone name=\"{egress_zone}\"/>\n{body}</policy>\n"
    )
}

/// A rich rule that accepts the packets whose `side` (`source` or `destination`) is in `network`. `port` is an element
/// that limits the rule to some ports.
fn accept_rule(side: &str, network: &str, port: Option<&str>) -> String {
    let family = if network.contains(':') { "ipv6" } else { "ipv4" };
    let port = port.unwrap_or_default();
    format!(
        "  <rule family=\"{family}\">\n    <{side} address=\"{network}\"/>\n{port}    <accept/>\n  </rule>\n"
    )
}

fn port_element(&(protocol, first, last): &(Protocol, u16, u16)) -> String {
    format!("  <port port=\"{}\" protocol=\"{}\"/>\n", port_range(first, last, '-'), protocol.word())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn line() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            Just(b"/dev/sda2 none swap sw 0 0".to_vec()),
            Just(b"\t/swapfile  swap\tswap defaults 0 0\r".to_vec()),
            Just(b"# swap is below".to_vec()),
            Just(b"# f\xfcr den Tausch".to_vec()),
            Just(b"//nas/k\xf6ln /srv cifs defaults 0 0".to_vec()),
            Just(b"/dev/k\xf6ln none swap sw 0 0".to_vec()),
            Just(b"UUID=a / ext4 errors=remount-ro 0 1".to_vec()),
            "[ -~\t]{0,40}".prop_map(String::into_bytes),
        ]
    }

    fn swaps(content: &[u8]) -> usize {
        fstab_lines(content)
            .filter(|(_, text)| matches!(classify_fstab_line(text), FstabLine::Swap(_)))
            .count()
    }

    proptest! {
        #[test]
        fn only_marks_are_added_and_no_swap_line_stays(
            lines in proptest::collection::vec(line(), 0..12), end in any::<bool>()
        ) {
            let mut content = lines.join(&b'\n');
            content.extend(end.then_some(b'\n'));
            let off = fstab_without_swap(&content);
            prop_assert_eq!(swaps(&off), 0);
            prop_assert_eq!(&fstab_without_swap(&off), &off);
            prop_assert_eq!(off.len(), content.len() + swaps(&content) * FSTAB_MARK.len());
            for ((old, text), (new, _)) in fstab_lines(&content).zip(fstab_lines(&off)) {
                match classify_fstab_line(&text) {
                    FstabLine::Swap(_) => prop_assert_eq!(new.strip_prefix(FSTAB_MARK.as_bytes()), Some(old)),
                    _ => prop_assert_eq!(old, new),
                }
            }
        }
    }
}
