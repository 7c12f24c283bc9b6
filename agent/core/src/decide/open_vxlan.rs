//! Keeps the default pod network off public addresses. VXLAN has no authentication, so anybody who reaches one node
//! could send packets to every pod. WireGuard needs another port and a kernel module on every machine, so the operator
//! chooses.

use std::net::IpAddr;

use super::Observed;
use crate::config::Settings;
use crate::config::discovery::is_public;
use crate::ledger::Data;
use crate::types::{Rule, Why};

const ADVICE_FOR_CLUSTER: &str = "only if a firewall admits UDP 8472 from the nodes alone, run this on a server: \
    muster config set k3s.flannel-backend vxlan. Otherwise remove the public address, or change the cluster to \
    WireGuard: see docs/security.md#the-pod-network";

/// This machine's public address, unless an operator has chosen a backend.
pub(super) fn find_exposed_address(seen: &Observed, settings: &Settings) -> Option<IpAddr> {
    if settings.k3s.is_flannel_backend_explicit {
        return None;
    }
    if is_public(seen.node.address) { Some(seen.node.address) } else { seen.host.public_address }
}

fn describe_risk(address: IpAddr) -> String {
    format!(
        "{address} is a public address, and anybody who reaches it could send packets into the default pod network"
    )
}

pub(super) fn explain_no_founding(address: IpAddr) -> Why {
    let next = "set k3s.flannel-backend = \"wireguard-native\" on every machine, and open UDP 51820-51821. Only if \
                a firewall admits UDP 8472 from the nodes alone, set it to \"vxlan\". Then restart Muster";
    Why::new(Rule::VxlanPublic, format!("no cluster is created, because {}", describe_risk(address)), next)
}

/// Why a new machine stays out of its cluster. It is asked before the machine takes a role, so it blocks no other.
pub(super) fn find_join_blocker(seen: &Observed, settings: &Settings) -> Option<Why> {
    let risk = describe_risk(find_exposed_address(seen, settings)?);
    Some(Why::new(
        Rule::VxlanPublic,
        format!("this machine does not join, because {risk}"),
        ADVICE_FOR_CLUSTER,
    ))
}

/// A member keeps running, because its applications depend on it.
pub(crate) fn warn_member(seen: &Observed, settings: &Settings) -> Option<Why> {
    let Data::Member { .. } = seen.record.data else { return None };
    let risk = describe_risk(find_exposed_address(seen, settings)?);
    Some(Why::new(Rule::VxlanPublic, risk, ADVICE_FOR_CLUSTER))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::testing::{certified, decide, record, rule, settings};
    use crate::gossip::Role;

    #[test]
    fn a_machine_with_a_public_address_takes_no_role_until_a_backend_is_chosen() {
        let mut ours = settings(&[]);
        let (private, _) = certified(&ours);
        let usual = rule(&decide(&private, &ours)).to_owned();
        let mut seen = private.clone();
        seen.host.public_address = Some([203, 0, 113, 1].into());

        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "vxlan-public");
        assert!(plan.commit.is_none());

        ours.k3s.is_flannel_backend_explicit = true;
        assert_eq!(rule(&decide(&seen, &ours)), usual);
    }

    #[test]
    fn a_member_that_gets_a_public_address_reports_it() {
        let mut ours = settings(&[]);
        let (mut seen, certificate) = certified(&ours);
        record(&mut seen).data = Data::member(Role::Agent, &certificate);
        assert!(warn_member(&seen, &ours).is_none());

        seen.host.public_address = Some([203, 0, 113, 1].into());
        assert!(warn_member(&seen, &ours).is_some_and(|why| why.detail.contains("203.0.113.1")));
        ours.k3s.is_flannel_backend_explicit = true;
        assert!(warn_member(&seen, &ours).is_none());
    }
}
