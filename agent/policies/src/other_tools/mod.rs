//! Gives way to kured and system-upgrade-controller. Each names the nodes that it works on before it touches them.
//! The core then restarts no server, reboots no machine, and waits longer before it replaces one of those nodes.

use std::time::Duration;

use muster_core::feature::{Condition, Feature, NoStep, OutsideRestart, OutsideRestarts, View, Work};
use muster_core::gossip::Role;
use muster_core::types::{Instant, Rule, Why};

/// kured's lock never expires by default, and a failed job stays in its Plan.
const ALARM_DELAY: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherTools {
    restarts: OutsideRestarts,
    /// The first of the restarts, and since when this server has seen it.
    first: Option<(OutsideRestart, Instant)>,
}

impl OtherTools {
    pub fn new(restarts: OutsideRestarts) -> Self {
        Self { restarts, first: None }
    }
}

impl Feature for OtherTools {
    const NAME: &str = "other_tools";
    type Step = NoStep;
    type Claim = ();

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        // A server whose API is down cannot ask, and would be no second one to go down.
        if !seen.core.serves() {
            self.restarts = OutsideRestarts::default();
        }
        self.first = match &self.restarts {
            OutsideRestarts::Listed(restarts) => {
                let lasting = earlier.first.clone().filter(|(restart, _)| restarts.contains(restart));
                lasting.or_else(|| Some((restarts.first()?.clone(), seen.now)))
            }
            OutsideRestarts::Unread(_) => earlier.first.clone(),
            OutsideRestarts::Unwatched => None,
        };
    }

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<NoStep> {
        let stuck = seen.own.first.as_ref().filter(|(_, since)| seen.age(*since) >= ALARM_DELAY);
        Work::default().with_reasons(stuck.map(|(OutsideRestart { tool, node, remedy }, _)| {
            let detail = format!("{tool} has been at work on {node} for over 30 minutes");
            let next = format!("Muster restarts no server and reboots no machine meanwhile. {remedy}");
            Why::new(Rule::OtherToolStuck, detail, next)
        }))
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.outside_restarts = self.restarts.clone();
    }
}

/// Whether this server may soon restart, or give a turn to reboot, or replace a server. An idle cluster is not asked.
pub fn is_answer_needed(seen: View<'_, OtherTools>, is_restart_due: bool) -> bool {
    let is_reboot_asked = seen.condition.needs_drain || seen.live_members().any(|claim| claim.restart.reboot);
    let is_up = |name: &str| {
        name == seen.node.name || seen.other_servers().any(|claim| claim.name == name && claim.serves())
    };
    let is_server_down = seen.core.members().iter().any(|member| !is_up(&member.node));
    seen.core.serves() && (is_restart_due || is_reboot_asked || is_server_down)
}

#[cfg(test)]
mod tests {
    use muster_core::decide::heal::Remedy;
    use muster_core::decide::{Act, Observed};
    use muster_core::types::Known;

    use super::*;
    use crate::testing::{Obstacle, SILENT, facts_of, happens_unless, in_its_turn, peer, view_of};

    fn find(seen: &mut Observed, restarts: OutsideRestarts) {
        *facts_of::<OtherTools>(seen) = OtherTools::new(restarts);
    }

    const OBSTACLES: [Obstacle; 3] = [
        ("kured drains a server", |seen| {
            let restart = OutsideRestart { tool: "kured", node: "node3".into(), remedy: String::new() };
            find(seen, OutsideRestarts::Listed(vec![restart]));
        }),
        ("nobody has asked", |seen| find(seen, OutsideRestarts::Unwatched)),
        ("the API has not answered", |seen| find(seen, OutsideRestarts::Unread("no answer".into()))),
    ];

    #[test]
    fn no_server_restarts_and_no_machine_is_drained_while_another_tool_may_be_at_work() {
        let mut seen = in_its_turn();
        seen.restart.changed_settings = vec!["tls-san".to_owned()];
        happens_unless(&seen, |act| matches!(act, Act::Restart { .. }), &OBSTACLES);

        let mut seen = in_its_turn();
        peer(&mut seen, 2).restart.reboot = true;
        happens_unless(
            &seen,
            |act| matches!(act, Act::Heal { remedy: Remedy::Reboot { .. }, .. }),
            &OBSTACLES,
        );
    }

    #[test]
    fn certificates_are_renewed_in_their_last_days_all_the_same() {
        let mut seen = in_its_turn();
        seen.restart.certificate_secs_left = Known::Yes(86_400);
        OBSTACLES[0].1(&mut seen);
        happens_unless(&seen, |act| matches!(act, Act::Restart { .. }), &[]);
    }

    #[test]
    fn the_tools_are_watched_only_while_a_decision_depends_on_them() {
        let is_watched = |seen: &Observed| is_answer_needed(view_of(seen), /* is_restart_due */ false);
        assert!(!is_watched(&in_its_turn()));
        let changes: [fn(&mut Observed); 3] =
            [SILENT.1, |seen| peer(seen, 2).restart.reboot = true, |seen| seen.condition.needs_drain = true];
        for change in changes {
            let mut seen = in_its_turn();
            change(&mut seen);
            assert!(is_watched(&seen));
        }
    }
}
