//! Finds a program on the host whose port a pod's `hostPort` takes over. That happens by NAT rules, so the program
//! still binds the port and sees no error.

use muster_core::profile::Protocol;
use muster_core::types::Known;
use muster_k3s::service::host_ports::HostPort;

use super::{HostRequirements, RowResult};
use crate::{K3sOptions, Listener, LiveFacts};

const INGRESS_ADD_ONS: [&str; 2] = ["traefik", "servicelb"];
const INGRESS_PORTS: [u16; 2] = [80, 443];

pub(super) fn has_ingress(disabled: &[String], options: &K3sOptions) -> bool {
    let is_disabled = |name: &&str| {
        let mut disabled_by_role = options.has_argument("disable", name);
        disabled.iter().any(|add_on| add_on == name) || disabled_by_role.any(|is_listed| is_listed)
    };
    !INGRESS_ADD_ONS.iter().any(is_disabled)
}

pub(super) fn judge(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    // Predict a conflict only while the ingress is yet to start. Afterwards its pods show which ports it really
    // uses.
    let is_disabled_now = INGRESS_ADD_ONS.iter().any(|name| live.disabled_add_ons.contains(name));
    let k3s_is_down = !wanted.k3s_runs && live.k3s.yes().is_none();
    let ingress_is_coming = wanted.has_ingress && (is_disabled_now || k3s_is_down);

    for listener in try_fact!(live.listeners)? {
        let port = format!("{} port {}", listener.protocol.word().to_uppercase(), listener.port);
        let owner = listener.owner.as_ref().map_or("another program".to_owned(), |name| format!("`{name}`"));
        let port_from_owner = format!("{port} from {owner}, which listens on {}", listener.address);

        if let Some(host_port) = live.host_ports.iter().find(|host_port| shadows(host_port, listener)) {
            return Some(RowResult::missing(
                format!("the pod {} has taken {port_from_owner}", host_port.pod),
                "give that pod, its LoadBalancer Service or the program another port. For Traefik, you can also set \
                 k3s.disable = [\"traefik\"]. If the pod should get these clients, add \"port.shadowed\" to host.skip",
            ));
        }
        if ingress_is_coming && listener.protocol == Protocol::Tcp && INGRESS_PORTS.contains(&listener.port) {
            return Some(RowResult::missing(
                format!("k3s's ingress, Traefik, would take {port_from_owner}"),
                "stop that process or move it to another port. To keep it, set k3s.disable = [\"traefik\"] for the \
                 cluster. If your ingress uses other ports or machines, add \"port.shadowed\" to host.skip",
            ));
        }
    }
    None
}

fn shadows(host_port: &HostPort, listener: &Listener) -> bool {
    host_port.port == u64::from(listener.port)
        && host_port.protocol == listener.protocol.word()
        && host_port
            .address
            .is_none_or(|address| address == listener.address || listener.address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use muster_core::profile::Blocks;

    use super::*;
    use crate::testing::copy_of;
    use crate::{HostFacts, HostFinding, Scope, Tree, plan, probe_as};

    fn listening(protocol: Protocol, port: u16) -> HostFacts {
        let mut facts = probe_as(&Tree::new(copy_of("debian-12.cloud-vm.by-hand").path()), Scope::Live);
        let listener = Listener { protocol, address: [10, 0, 0, 5].into(), port, inode: 1, owner: None };
        facts.live.as_mut().unwrap().listeners = Known::Yes(vec![listener]);
        facts
    }

    fn find(facts: &HostFacts, has_ingress: bool, k3s_runs: bool) -> Option<HostFinding> {
        let wanted = HostRequirements { has_ingress, k3s_runs, ..HostRequirements::default() };
        plan(facts, &wanted).findings.into_iter().find(|finding| finding.row == "port.shadowed")
    }

    #[test]
    fn a_web_server_keeps_k3s_out_unless_the_ingress_is_disabled() {
        let facts = listening(Protocol::Tcp, 443);
        assert_eq!(find(&facts, true, false).unwrap().blocks, Blocks::Everything);
        assert_eq!(find(&facts, false, false), None);
        assert_eq!(find(&listening(Protocol::Udp, 443), true, false), None);

        let mut settings = settings(&[]);
        assert!(HostRequirements::of(&settings, false, true).has_ingress);
        settings.k3s.disable.push("servicelb".into());
        assert!(!HostRequirements::of(&settings, false, true).has_ingress);
        assert!(!has_ingress(&[], &K3sOptions::of_roles(&["disable: [traefik]"])));
    }

    #[test]
    fn a_member_is_warned_only_while_the_ingress_is_being_enabled() {
        let mut facts = listening(Protocol::Tcp, 80);
        assert_eq!(find(&facts, true, true), None, "its ingress has other ports");

        facts.live.as_mut().unwrap().disabled_add_ons = r#"["traefik"]"#.into();
        assert!(find(&facts, true, true).unwrap().why.detail.contains("would take TCP port 80"));
    }

    #[test]
    fn a_host_port_shadows_only_its_own_protocol_and_address() {
        for (protocol, address, is_reported) in
            [("udp", None, true), ("tcp", None, false), ("udp", Some([10, 0, 0, 6].into()), false)]
        {
            let mut facts = listening(Protocol::Udp, 53);
            let taken = HostPort { pod: "svclb-dns".into(), protocol: protocol.into(), address, port: 53 };
            facts.live.as_mut().unwrap().host_ports.push(taken);

            assert_eq!(find(&facts, false, true).is_some(), is_reported, "{protocol} {address:?}");
        }
    }
}
