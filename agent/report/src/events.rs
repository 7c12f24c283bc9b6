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

impl Event {
    fn new(status: &Status, node: &str, reason: &'static str, message: &str) -> Self {
        Self { node: node.to_owned(), reason, message: brief(message), unix: status.written_unix }
    }

    /// A long remedy is reported at every tick with a new count of seconds, so digits are ignored between Events that
    /// are less than two minutes apart.
    fn repeats(&self, other: &Self) -> bool {
        if self.node != other.node || self.reason != other.reason {
            return false;
        }
        let is_close = self.unix.abs_diff(other.unix) < 120;
        let without_digits = |event: &Self| event.message.replace(|c: char| c.is_ascii_digit(), "");
        self.message == other.message || (is_close && without_digits(self) == without_digits(other))
    }
}

fn event_of_act(act: &Act, outcome: &Outcome, status: &Status) -> Option<Event> {
    // These acts count as soon as they have begun, because they may go on in the background.
    let may_take_long = matches!(act, Act::Heal { .. } | Act::Restore { .. });
    let has_happened = *outcome == Outcome::Done || (may_take_long && *outcome == Outcome::Begun);
    if !has_happened {
        return None;
    }

    let own_name = status.node.name.as_str();
    let (node, reason, message) = match act {
        Act::Heal { remedy, why } => {
            let (node, _) = remedy.subject();
            let reason = reason(remedy)?;
            (node, reason, format!("{}; {}", why.detail, why.next))
        }
        Act::Restore { backup, .. } => {
            (own_name, "Restored", format!("the cluster is restored from backup {backup}"))
        }
        Act::RemoveNode { name, .. } => (&**name, "Replaced", format!("a new machine replaces {name}")),
        Act::Repair { why, .. } => (own_name, "Repaired", format!("{}; {}", why.detail, why.next)),
        Act::Feature(step) => {
            let entry = step.declare().log?;
            let event = entry.event?;
            let peer = status.peers.iter().find(|peer| peer.name == entry.subject);
            (peer.map_or(own_name, |peer| peer.name.as_str()), event.reason, event.message)
        }
        _ => return None,
    };
    Some(Event::new(status, node, reason, &message))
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
        for (act, outcome) in &report.outcomes {
            if let Some(event) = event_of_act(act, outcome, status) {
                self.push(now, event);
            }
        }
        if let Some(recovery) = report.plan.commit.as_ref().and_then(|record| record.recovery.as_ref())
            && report.plan.why.iter().any(|why| why.rule == Rule::Recovered)
        {
            let (reason, message) = match &recovery.restores {
                Some(backup) => ("Restored", format!("the cluster went back to backup {backup}")),
                None => {
                    ("Recovered", format!("the cluster was recovered from this server: {}", recovery.reason))
                }
            };
            self.push(now, Event::new(status, &status.node.name, reason, &message));
        }
        for (reason, message) in self.note_upgrades(status) {
            self.push(now, Event::new(status, &status.node.name, reason, &message));
        }
    }

    /// Remembers the versions, and returns the reason and message for each upgrade that has ended since the last tick.
    fn note_upgrades(&mut self, status: &Status) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        let release = &status.k3s.version;
        if status.phase == Phase::Serving {
            if self.last_serving_release.as_ref().is_some_and(|before| before != release) {
                found.push(("K3sUpgraded", format!("upgraded to k3s {release}")));
            }
            self.last_serving_release = Some(release.clone());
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
        let is_repeat = self.recent.iter().any(|queued| event.repeats(&queued.event));
        if !is_repeat && self.recent.len() < MAX_EVENTS_PER_HOUR {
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
        assert_eq!(queue.note_upgrades(&status), []);
        (status.phase, status.k3s.version) = (Phase::Degraded, "v1.37.3+k3s1".to_owned());
        assert_eq!(queue.note_upgrades(&status), []);
        status.phase = Phase::Serving;
        assert_eq!(
            queue.note_upgrades(&status),
            [("K3sUpgraded", "upgraded to k3s v1.37.3+k3s1".to_owned())]
        );
    }
}
