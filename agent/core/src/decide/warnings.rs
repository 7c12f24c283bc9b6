//! Derives the warnings in the status from what one tick has observed, so that each disappears with its cause.

use super::{ClosedPort, Observed};
use crate::k3s::StartHazard;
use crate::types::version::{explain_too_old, is_supported};
use crate::types::{Rule, Why, listed};

/// The warnings that this machine reports, about itself and about what it sees of the cluster.
pub fn of_machine(seen: &Observed) -> impl Iterator<Item = Why> {
    let ports = seen.host.closed_ports.iter().map(ClosedPort::why);
    let start_hazards = seen.restart.hazards.iter().map(StartHazard::why);
    // The census is the last list of all Nodes. Each Node needs a range of the pod network.
    let few_pod_ranges = seen.heal.census.as_ref().and_then(|census| census.warn_of_few_ranges());
    ports
        .chain(warn_of_shared_address(seen))
        .chain(warn_of_unsupported_peers(seen))
        .chain(few_pod_ranges)
        .chain(super::group::warn_of_failure(seen))
        .chain(start_hazards)
        .chain(warn_of_broken_workloads(seen))
        .chain(super::damage::warn_of_failing_disk(seen))
}

fn warn_of_unsupported_peers(seen: &Observed) -> Option<Why> {
    let mut names = Vec::new();
    for claim in seen.live() {
        if !is_supported(claim.muster_version.as_deref()) {
            names.push(claim.name.as_str());
        }
    }
    if names.is_empty() {
        return None;
    }
    Some(explain_too_old(&format!("the Muster on {}", listed(&names))))
}

fn warn_of_broken_workloads(seen: &Observed) -> Option<Why> {
    let (first, others) = seen.restart.health.broken_workloads.split_first()?;
    let mut detail = format!("{first} has had no ready pod for more than 10 minutes");
    if !others.is_empty() {
        detail += &format!(", like {} more of the system", others.len());
    }
    Some(Why::new(Rule::WorkloadDown, detail, "repair or delete it. For the cause: kubectl get pods -A"))
}

pub(super) fn warn_of_shared_address(seen: &Observed) -> Option<Why> {
    let (first, others) = seen.host.address_shared_with.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let detail = format!(
        "{first}{more} and this machine have the same address, {}: only one of them can be reached there",
        seen.node.address
    );
    let next = "on every machine, set interface to the one through which they reach each other: interface = \"eth1\"";
    Some(Why::new(Rule::AddressShared, detail, next))
}

impl ClosedPort {
    pub fn why(&self) -> Why {
        let Self { server, address, port, error, to_open } = self;
        let detail =
            format!("{server} answers in gossip, but TCP port {port} of {address} is unreachable: {error}");
        let next = format!(
            "check the firewall of every machine and of the network between them. Allow: {to_open}. To test \
             it: muster doctor --peer {address}"
        );
        Why::with_rule_name(format!("host.peer.{port}"), detail, next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::testing::{alone, claim, hears, settings};
    use crate::gossip::Claim;

    #[test]
    fn a_peer_from_before_the_previous_release_is_reported_with_the_upgrade_step() {
        let ours = settings(&[]);
        let mut seen = alone(&ours);
        for (number, version) in [(2, Some("0.8.0")), (3, Some("0.7.0")), (4, None)] {
            hears(
                &mut seen,
                Claim { muster_version: version.map(Into::into), ..claim(number, &ours) },
                &ours,
            );
        }

        let why = of_machine(&seen).find(|why| why.rule == Rule::MusterTooOld).unwrap();
        assert_eq!(["node2", "node3", "node4"].map(|name| why.detail.contains(name)), [false, true, true]);
        assert!(why.next.starts_with("upgrade every machine to Muster 0.8.0 first"), "{why:?}");
    }
}
