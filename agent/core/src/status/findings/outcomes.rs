//! The findings that need no known cause: a Node that stays down, an unfinished operation, and whatever another
//! machine has found.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, FixedBy, advise_if_destroyed, finding, is_rolling_out};
use crate::gossip::Role;
use crate::status::checks::PATIENCE;
use crate::status::{Status, StatusPeer};
use crate::types::{Phase, PlannedOperation, Rule, Why, listed};

/// Adds the Nodes that stay down, unless another finding is about that machine. Kubernetes remembers them, while
/// gossip forgets an unreachable worker when Muster restarts.
pub(super) fn add_down_nodes(status: &Status, found: &mut Vec<Finding>) {
    let problems = found.iter().filter(|finding| finding.fixed_by != FixedBy::Nobody);
    let mut reported: BTreeSet<&str> =
        problems.filter_map(|finding| finding.why.machine.as_deref()).collect();
    reported.extend(status.k3s.hold_volumes.iter().map(String::as_str));
    if status.phase != Phase::Serving {
        reported.insert(&status.node.name);
    }
    let is_unreported = |(name, seconds): &(&String, &u64)| {
        **seconds >= PATIENCE.as_secs() && !reported.contains(name.as_str())
    };
    let down = Vec::from_iter(status.vitals.down_seconds.iter().filter(is_unreported));

    // A reboot that takes too long has its own alarm, and gives up the lock.
    let may_be_rebooting =
        status.queue.iter().any(|entry| entry.operation == PlannedOperation::Reboot && entry.holds_lock());
    for (name, seconds) in down {
        let (fixed_by, next) = if may_be_rebooting {
            (FixedBy::Muster, "a reboot is under way. Check again when it has ended".to_owned())
        } else {
            let next = format!("start it, or run kubectl describe node {name}");
            (FixedBy::You, format!("{next}. {}", advise_if_destroyed(name)))
        };
        let why = Why::new(Rule::NodeNotReady, format!("Kubernetes says that {name} is not Ready"), next);
        found.push(finding(fixed_by, Some(*seconds), why.about(name)));
    }
}

/// Adds the planned operations that have not finished.
pub(super) fn add_operations(status: &Status, found: &mut Vec<Finding>) {
    let has_own_note = |operation| operation == PlannedOperation::Revision && is_rolling_out(status);
    let entries = status.queue.iter().filter(|entry| !has_own_note(entry.operation));
    let mut operations = Vec::from_iter(entries.map(ToString::to_string));

    // Only servers have the queue, but every machine sees who asks for a reboot.
    let is_reboot_asked = status.peers.iter().any(|peer| peer.live && peer.reboots && !peer.in_other_cluster);
    if status.node.role != Role::Server && is_reboot_asked {
        operations.push("reboot".to_owned());
    }
    if !operations.is_empty() {
        let detail = format!("planned and not finished: {}", operations.join(", "));
        let next = "machines take turns. To see what one waits for, run muster why there";
        found.push(finding(FixedBy::Muster, None, Why::new(Rule::OperationPending, detail, next)));
    }
}

/// Adds what these peers have found, unless this machine has a finding with the same rule.
pub(super) fn add_shared_findings<'a>(
    status: &Status,
    peers: impl Iterator<Item = &'a StatusPeer>,
    found: &mut Vec<Finding>,
) {
    let mut reporters: BTreeMap<(FixedBy, Rule), Vec<&str>> = BTreeMap::new();
    for peer in peers.filter(|peer| peer.live && !peer.in_other_cluster) {
        let Some(shared) = &peer.finding else { continue };
        let fixed_by = if shared.needs_operator { FixedBy::You } else { FixedBy::Muster };
        // The name becomes a label of a metric, so an unknown one is not passed on.
        let rule = Rule::named(&shared.rule).unwrap_or(Rule::MachineWaits);
        let is_known = found.iter().any(|own| own.why.rule == rule && own.fixed_by <= fixed_by);
        if !is_known && is_news(status, peer, fixed_by) {
            reporters.entry((fixed_by, rule)).or_default().push(&peer.name);
        }
    }

    for ((fixed_by, rule), names) in reporters {
        let detail = format!("reported by {}", listed(&names));
        let next = format!("for the details, run muster health --all on {}", names[0]);
        found.push(finding(fixed_by, None, Why::new(rule, detail, next)));
    }
}

/// Whether a peer's finding adds to what this machine sees by itself.
fn is_news(status: &Status, peer: &StatusPeer, fixed_by: FixedBy) -> bool {
    match peer.phase {
        // A machine in a warm pool waits on purpose.
        _ if peer.why == Rule::WarmPool => false,
        // The rule that blocks it is a finding already.
        Phase::Parked | Phase::Degraded | Phase::Joining => false,
        // Servers do Muster's work on the cluster, so they need no report of it.
        Phase::Serving if fixed_by == FixedBy::Muster => {
            peer.role == Role::Server && status.node.role != Role::Server
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::SharedFinding;
    use crate::status::health::Health;
    use crate::status::testing::cluster;
    use crate::types::{QueueEntry, QueueState};

    fn rules(status: &Status) -> Vec<(String, FixedBy)> {
        status.findings().into_iter().map(|one| (one.why.rule.into_owned(), one.fixed_by)).collect()
    }

    fn reboot(state: QueueState) -> QueueEntry {
        QueueEntry { state, operation: PlannedOperation::Reboot, machines_left: 2 }
    }

    #[test]
    fn a_node_that_stays_down_is_one_finding_whether_or_not_gossip_knows_it() {
        let mut status = cluster();
        status.vitals.down_seconds = [("node9".to_owned(), 119)].into();
        assert_eq!(status.health(), Health::Healthy);
        status.vitals.down_seconds = [("node9".to_owned(), 120)].into();
        assert_eq!(rules(&status), [("node-not-ready".to_owned(), FixedBy::You)]);

        status.vitals.down_seconds = [("node4".to_owned(), 120)].into();
        (status.peers[2].live, status.peers[2].silent_seconds) = (false, Some(160));
        assert_eq!(rules(&status), [("agent-silent".to_owned(), FixedBy::You)]);
        // Gossip alone takes such a machine for removed.
        status.peers[2].silent_seconds = None;
        assert_eq!(status.health(), Health::NeedsOperator);
    }

    #[test]
    fn a_rolling_reboot_is_neither_healthy_nor_an_alarm() {
        let mut status = Status { queue: vec![reboot(QueueState::Waiting)], ..cluster() };
        assert_eq!(status.health(), Health::InProgress);

        status.queue = vec![reboot(QueueState::Running)];
        status.vitals.down_seconds = [("node9".to_owned(), 200)].into();
        let returned = &mut status.peers[2];
        (returned.phase, returned.ready, returned.why) =
            (Phase::Degraded, Some(false), "k3s-starting".into());
        assert_eq!(status.health(), Health::InProgress);

        let mut agent = cluster();
        (agent.node.role, agent.wanted.servers) = (Role::Agent, 1);
        agent.peers[0].reboots = true;
        assert_eq!(rules(&agent), [("operation-pending".to_owned(), FixedBy::Muster)]);
    }

    #[test]
    fn what_other_machines_have_found_is_one_finding_here() {
        let mut status = cluster();
        for peer in &mut status.peers[..2] {
            peer.finding = Some(SharedFinding { rule: "reboot-overdue".into(), needs_operator: true });
        }
        assert_eq!(rules(&status), [("reboot-overdue".to_owned(), FixedBy::You)]);

        status.why.push(Why::new(Rule::RebootOverdue, "its own words", ""));
        assert!(matches!(&status.findings()[..], [only] if only.why.detail == "its own words"));
    }

    #[test]
    fn a_machine_that_never_gets_as_far_as_joining_is_a_finding_unless_it_waits_in_a_warm_pool() {
        for (why, expected) in [("host.some-check", Health::InProgress), ("warm-pool", Health::Healthy)] {
            let mut status = cluster();
            let peer = &mut status.peers[2];
            (peer.phase, peer.role, peer.why) = (Phase::Preparing, Role::Undecided, why.to_owned());
            peer.finding = Some(SharedFinding { rule: why.to_owned(), needs_operator: false });
            assert_eq!(status.health(), expected, "{why}");
        }
    }

    #[test]
    fn a_machine_that_does_not_serve_is_never_healthy_even_without_a_reason() {
        for (phase, expected) in
            [(Phase::Parked, Health::NeedsOperator), (Phase::Unknown, Health::InProgress)]
        {
            assert_eq!(Status { phase, why: Vec::new(), ..cluster() }.health(), expected);
        }
    }
}
