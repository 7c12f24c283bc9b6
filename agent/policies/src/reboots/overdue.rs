//! Finds a machine that has not come back from its reboot. It keeps its order, so no other machine reboots into the
//! same broken update. But it gives up the lock for planned operations, and every server raises an alarm.
//!
//! The time comes from the machine's Node where possible, so that a restart of Muster does not reset it.

use std::time::Duration;

use muster_core::decide::heal::NodeSeen;
use muster_core::feature::View;
use muster_core::types::{Instant, Phase, Rule, Why};

use super::{Reboots, list_ordered_nodes};

/// The least time that a reboot gets, because `healing.grace-s` may be much shorter than any boot.
const MIN_GRACE: Duration = Duration::from_secs(120);
/// How long Kubernetes may take to mark the Node of a machine that is down.
const NOT_READY_DELAY: Duration = Duration::from_secs(60);

/// The machine whose turn it is to reboot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    pub(super) name: String,
    /// Since when this server has seen it out of service.
    away_since: Option<Instant>,
    pub(super) is_overdue: bool,
}

impl Turn {
    pub(super) fn find(seen: View<'_, Reboots>) -> Option<Self> {
        let earlier = seen.own.turn.as_ref().filter(|_| seen.record.is_member_server());
        // An unreadable list of Nodes ends no turn.
        if seen.nodes.is_unknown() {
            return earlier.cloned();
        }
        let node = list_ordered_nodes(seen).next()?;

        let first_missed = earlier.filter(|turn| turn.name == node.name).and_then(|turn| turn.away_since);
        let away_since = (!is_in_service(seen, node)).then(|| first_missed.unwrap_or(seen.now));
        // This server's own timer covers what the Node does not show: a Muster that does not start, a boot loop, or
        // a wrong clock.
        let absence = measure_not_ready(seen, node).max(seen.age(away_since).saturating_sub(NOT_READY_DELAY));

        Some(Self {
            name: node.name.clone(),
            away_since,
            is_overdue: absence >= seen.own.grace.max(MIN_GRACE),
        })
    }

    pub(super) fn raise_alarm(&self) -> Option<Why> {
        let name = &self.name;
        self.is_overdue.then(|| {
            let detail = format!("{name} has not come back from its reboot, so no other machine reboots");
            let next = format!(
                "start it, and find the cause: the other machines may have the same update. \
                 Only if it is destroyed: muster recover --destroyed {name} --yes"
            );
            Why::new(Rule::RebootOverdue, detail, next).about(name)
        })
    }
}

fn is_in_service(seen: View<'_, Reboots>, node: &NodeSeen) -> bool {
    let serves = node.name == seen.node.name
        || seen.live_members().any(|claim| claim.name == node.name && claim.phase == Phase::Serving);
    node.is_ready() && serves
}

/// How long the Node has not been Ready, according to Kubernetes.
fn measure_not_ready(seen: View<'_, Reboots>, node: &NodeSeen) -> Duration {
    let since = node.ready_changed_unix.filter(|_| !node.is_ready());
    let seconds = since.map_or(0, |since| seen.own.now_unix.saturating_sub(since));
    Duration::from_secs(seconds.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use muster_core::decide::admission::{Hazard, hazard, queue};
    use muster_core::decide::heal::{Order, Remedy};
    use muster_core::decide::{Act, Observed};
    use muster_core::types::{Known, NodeReady};

    use super::*;
    use crate::testing::{acts, decide, facts_of, heal_of, in_its_turn, node3, peer, settings, view_of};

    /// Muster has just started. Node 3 has the order, and its Ready condition has had this value for so many seconds.
    fn rebooting(ready: NodeReady, seconds: i64) -> Observed {
        let mut seen = in_its_turn();
        let node = node3(&mut seen);
        (node.order, node.ready, node.ready_changed_unix) = (Some(Order::Reboot), Known::Yes(ready), Some(0));
        peer(&mut seen, 3).restart.reboot = true;
        let facts = facts_of::<Reboots>(&mut seen);
        (facts.now_unix, facts.grace) = (seconds, Duration::from_secs(300));
        wait(&mut seen, 0);
        seen
    }

    fn wait(seen: &mut Observed, seconds: u64) {
        seen.now += Duration::from_secs(seconds);
        let turn = Turn::find(view_of(seen));
        facts_of::<Reboots>(seen).turn = turn;
    }

    /// Whether there is an alarm. The reboot must hold the lock exactly while there is none.
    #[track_caller]
    fn is_alarmed(seen: &Observed) -> bool {
        let has_alarm = decide(seen, &settings(&[])).why.iter().any(|why| why.rule == Rule::RebootOverdue);
        assert_eq!(hazard(seen, Hazard::Busy).is_absent(), has_alarm, "{:?}", queue::list(seen));
        has_alarm
    }

    #[test]
    fn the_node_tells_a_muster_that_has_just_started_that_a_reboot_is_overdue() {
        assert!(!is_alarmed(&rebooting(NodeReady::NotReady, 299)));
        assert!(is_alarmed(&rebooting(NodeReady::NotReady, 300)));
        assert!(is_alarmed(&rebooting(NodeReady::Unheard("NodeStatusUnknown".into()), 300)));
        assert!(!is_alarmed(&rebooting(NodeReady::Ready, 86_400)), "it has not gone down yet");

        let mut hasty = rebooting(NodeReady::NotReady, 119);
        facts_of::<Reboots>(&mut hasty).grace = Duration::from_secs(5);
        assert!(!is_alarmed(&hasty));
    }

    #[test]
    fn a_reboot_becomes_overdue_also_if_the_node_does_not_show_it() {
        let mut parked = rebooting(NodeReady::Ready, 0);
        peer(&mut parked, 3).phase = Phase::Parked;
        let wrong_clock = rebooting(NodeReady::NotReady, -86_400);

        for mut seen in [parked, wrong_clock] {
            wait(&mut seen, 0);
            wait(&mut seen, 359);
            assert!(!is_alarmed(&seen));
            wait(&mut seen, 1);
            assert!(is_alarmed(&seen));
        }
    }

    #[test]
    fn an_unreadable_list_of_nodes_changes_neither_the_lock_nor_the_alarm() {
        for (seconds, is_overdue) in [(0, false), (300, true)] {
            let mut seen = rebooting(NodeReady::NotReady, seconds);
            heal_of(&mut seen).nodes = Known::unknown("the Nodes", "no answer");
            wait(&mut seen, 1);
            assert_eq!(is_alarmed(&seen), is_overdue);
        }
    }

    #[test]
    fn an_overdue_agent_stops_the_other_reboots_until_it_is_given_up() {
        for is_freed in [false, true] {
            let mut seen = rebooting(NodeReady::NotReady, 300);
            let server = node3(&mut seen);
            let mut agent = NodeSeen { name: "node4".into(), server: false, ..server.clone() };
            agent.volume_state.is_freed = is_freed;
            (server.order, server.ready) = (None, Known::Yes(NodeReady::Ready));
            let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes else { panic!("the Nodes are listed") };
            nodes.push(agent);

            let is_reboot = |act: &Act| matches!(act, Act::Heal { remedy: Remedy::Reboot { .. }, .. });
            assert_eq!(acts(&seen).iter().any(is_reboot), is_freed);
        }
    }
}
