//! Derives Kubernetes Events from what each tick of the main loop did, and queues them with a rate limit. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use muster_core::decide::heal::Remedy;
use muster_core::decide::{Act, Outcome, Report};
use muster_core::status::Status;
use muster_core::types::{Instant, MusterStage, Phase, Rule, brief};

/// The most Events that one machine creates in an hour.
const MAX_EVENTS_PER_HOUR: usize = 60;
/// An Event is not repeated within this time, and one that could not be delivered is dropped after it.
const HOUR: Duration = Duration::from_secs(3_600);

/// An Event about a Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub node: String,
    pub reason: &'static str,
    pub message: String,
    /// When it happened, in seconds since 1970.
    pub unix: i64,
}

/// The Event's `reason` for a remedy (a healing step). Routine and preparatory steps get no Event.
fn reason(remedy: &Remedy) -> Option<&'static str> {
    Some(match remedy {
        Remedy::Remove { .. } | Remedy::RemoveMember { .. } => "ServerRemoved",
        Remedy::Demote { .. } | Remedy::Leave { .. } | Remedy::Resign { .. } | Remedy::DrainSelf { .. } => {
            "Leaving"
        }
        Remedy::Promote { .. } => "Promoting",
        Remedy::Reboot { .. } => "Rebooting",
        Remedy::Withdraw { .. } => "OrderWithdrawn",
        Remedy::Settle { .. } | Remedy::Readmit { .. } => "BackInService",
        Remedy::Free { .. } => "VolumesFreed",
        Remedy::Forget { .. } => "MachineGone",
        Remedy::MarkSilent { .. } => return None,
    })
}

/// The Events of one machine that wait for the API.
#[derive(Debug, Default)]
pub struct EventQueue {
    last_serving_release: Option<String>,
    last_muster_upgrade_stage: Option<MusterStage>,
    /// The Events of the last hour.
    recent: VecDeque<QueuedEvent>,
}

#[derive(Debug)]
struct QueuedEvent {
    event: Event,
    queued_at: Instant,
    is_delivered: bool,
}

impl EventQueue {
    /// Queues the Events of a tick.
    pub fn queue_events_of_tick(&mut self, now: Instant, report: &Report, status: &Status) {
        let own_name = &*status.node.name;
        // The node, reason and message of each Event.
        let mut found: Vec<(&str, &'static str, String)> = Vec::new();
        for (act, outcome) in &report.outcomes {
            let is_done = *outcome == Outcome::Done;
            found.extend(match act {
                // `Begun` counts too, because a remedy that starts with a drain goes on in the background.
                Act::Heal { remedy, why } if is_done || *outcome == Outcome::Begun => reason(remedy)
                    .map(|reason| (remedy.subject().0, reason, format!("{}; {}", why.detail, why.next))),
                Act::Restore { backup, .. } if is_done || *outcome == Outcome::Begun => {
                    Some((own_name, "Restored", format!("the cluster is restored from backup {backup}")))
                }
                _ if !is_done => None,
                Act::RemoveNode { name, .. } => {
                    Some((&**name, "Replaced", format!("a new machine replaces {name}")))
                }
                Act::Repair { why, .. } => {
                    Some((own_name, "Repaired", format!("{}; {}", why.detail, why.next)))
                }
                Act::Feature(step) => step.declare().log.and_then(|entry| {
                    let peer = status.peers.iter().find(|peer| peer.name == entry.subject);
                    let event = entry.event?;
                    Some((peer.map_or(own_name, |peer| &peer.name), event.reason, event.message))
                }),
                _ => None,
            });
        }
        if let Some(recovery) = report.plan.commit.as_ref().and_then(|record| record.recovery.as_ref())
            && report.plan.why.iter().any(|why| why.rule == Rule::Recovered)
        {
            found.push(match &recovery.restores {
                Some(backup) => (own_name, "Restored", format!("the cluster went back to backup {backup}")),
                None => (
                    own_name,
                    "Recovered",
                    format!("the cluster was recovered from this server: {}", recovery.reason),
                ),
            });
        }
        found.extend(
            self.detect_upgrades(status).into_iter().map(|(reason, message)| (own_name, reason, message)),
        );
        for (node, reason, message) in found {
            self.push(
                now,
                Event { node: node.to_owned(), reason, message: brief(&message), unix: status.written_unix },
            );
        }
    }

    /// The reason and message for each upgrade that has ended since the last tick.
    fn detect_upgrades(&mut self, status: &Status) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        let release = &status.k3s.version;
        if status.phase == Phase::Serving
            && self.last_serving_release.replace(release.clone()).is_some_and(|before| before != *release)
        {
            found.push(("K3sUpgraded", format!("upgraded to k3s {release}")));
        }
        let progress = status.wanted.muster.as_ref();
        let was_on_trial = self.last_muster_upgrade_stage == Some(MusterStage::Trial);
        self.last_muster_upgrade_stage = progress.map(|progress| progress.stage);
        if was_on_trial
            && let Some(progress) = progress
            && progress.stage == MusterStage::Done
        {
            found.push(("MusterUpgraded", format!("upgraded to Muster {}", progress.release.version)));
        }
        found
    }

    fn push(&mut self, now: Instant, event: Event) {
        self.recent.retain(|queued| now - queued.queued_at < HOUR);
        // A long remedy is reported at every tick with a new count of seconds, so digits are ignored between
        // Events that are less than two minutes apart.
        let without_digits = |event: &Event| event.message.replace(|c: char| c.is_ascii_digit(), "");
        let is_same = |other: &Event| {
            if other.node != event.node || other.reason != event.reason {
                return false;
            }
            let is_recent = event.unix.abs_diff(other.unix) < 120;
            other.message == event.message || is_recent && without_digits(other) == without_digits(&event)
        };
        if self.recent.len() < MAX_EVENTS_PER_HOUR && !self.recent.iter().any(|queued| is_same(&queued.event))
        {
            self.recent.push_back(QueuedEvent { event, queued_at: now, is_delivered: false });
        }
    }

    /// The oldest Event that was not delivered.
    pub fn pending(&self, now: Instant) -> Option<&Event> {
        let is_pending = |queued: &&QueuedEvent| !queued.is_delivered && now - queued.queued_at < HOUR;
        self.recent.iter().find(is_pending).map(|queued| &queued.event)
    }

    pub fn mark_delivered(&mut self, event: &Event) {
        for queued in self.recent.iter_mut().filter(|queued| queued.event == *event) {
            queued.is_delivered = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;

    use super::*;

    fn event(node: usize, message: &str) -> Event {
        Event { node: format!("node{node}"), reason: "Leaving", message: message.to_owned(), unix: 0 }
    }

    fn deliver_all(queue: &mut EventQueue, now: Instant) -> usize {
        let mut deliver = || queue.pending(now).cloned().map(|event| queue.mark_delivered(&event));
        std::iter::from_fn(&mut deliver).count()
    }

    #[test]
    fn a_remedy_that_lasts_is_one_event() {
        let mut queue = EventQueue::default();
        queue.push(Instant::ZERO, event(1, "silent for 9 s"));
        assert_eq!(deliver_all(&mut queue, Instant::ZERO), 1);
        queue.push(Instant::from_secs(1), event(1, "silent for 10 s"));
        assert_eq!(deliver_all(&mut queue, Instant::from_secs(1)), 0);
    }

    #[test]
    fn a_machine_creates_sixty_events_an_hour_at_most() {
        let mut queue = EventQueue::default();
        (0..100).for_each(|node| queue.push(Instant::ZERO, event(node, "leaves")));
        assert_eq!(deliver_all(&mut queue, Instant::ZERO), 60);
        queue.push(Instant::ZERO + HOUR, event(100, "leaves"));
        assert_eq!(deliver_all(&mut queue, Instant::ZERO + HOUR), 1);
    }

    #[test]
    fn an_upgrade_is_an_event_when_the_new_release_serves() {
        let (mut queue, mut status) = (EventQueue::default(), cluster());
        assert_eq!(queue.detect_upgrades(&status), []);
        (status.phase, status.k3s.version) = (Phase::Degraded, "v1.37.3+k3s1".to_owned());
        assert_eq!(queue.detect_upgrades(&status), []);
        status.phase = Phase::Serving;
        assert_eq!(
            queue.detect_upgrades(&status),
            [("K3sUpgraded", "upgraded to k3s v1.37.3+k3s1".to_owned())]
        );
    }
}
