//! Ordinary events on a real machine, and the checks that they cost nothing: a person stops k3s, a disk
//! mounts late, and the last line of an earlier k3s stays in the log.

use std::time::Duration;

use muster_core::decide::{Act, K3sSeen};
use muster_core::k3s::K3sFault;
use muster_core::k3s::facts::MissingMount;
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::{Instant, Known, Rule};

use crate::machine::{Crash, Machine};
use crate::world::World;

/// More discards or planned restarts than this within [`REPEAT_WINDOW`] are a loop.
const MAX_REPEATS: u32 = 6;
const REPEAT_WINDOW: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Routine {
    /// When the person who stopped k3s starts it again.
    pub stopped_until: Option<Instant>,
    /// When the disk with k3s's data is mounted.
    pub mounted_at: Instant,
    /// Whether k3s's log still ends with the removal of a member whose data is gone.
    pub stale_removal: bool,
    discards: Repeats,
    restarts: Repeats,
}

/// How often an act was done since the current window began.
#[derive(Debug, Default)]
struct Repeats {
    since: Instant,
    count: u32,
}

impl Repeats {
    /// Adds to the count, and returns whether that is a loop.
    fn add(&mut self, now: Instant, times: u32) -> bool {
        if now < self.since + REPEAT_WINDOW {
            self.count += times;
        } else {
            *self = Self { since: now, count: 1 };
        }
        self.count > MAX_REPEATS
    }
}

impl World {
    /// Stops k3s by hand, for longer than the grace.
    pub fn stop_by_hand(&mut self, number: u8) {
        let until = self.now + Duration::from_secs(100 + self.dice.below(100));
        let machine = self.machine(number);
        (machine.k3s, machine.k3s_again, machine.routine.stopped_until) = (None, None, Some(until));
        // A reading from before the stop would show k3s as running.
        machine.healer.k3s = None;
    }

    pub fn reboot_with_late_disk(&mut self, number: u8) {
        self.stop(number, Crash::Power);
        let (now, late) = (self.now, Duration::from_secs(20 + self.dice.below(100)));
        let machine = self.machine(number);
        (machine.back, machine.routine.mounted_at) = (now, now + late);
        self.start(number);
    }

    /// Starts k3s again when the operator's work is done.
    pub fn end_maintenance(&mut self, number: u8) {
        let now = self.now;
        if self.machine(number).routine.stopped_until.take_if(|until| *until <= now).is_some() {
            self.start_k3s(number);
        }
    }

    pub fn missing_mount(&self, machine: &Machine) -> Option<MissingMount> {
        let mount = || MissingMount {
            path: "/mnt/data".into(),
            recorded_in: Some("data-mounts.json".into()),
            unread: None,
        };
        (self.now < machine.routine.mounted_at).then(mount)
    }

    /// Adds these events to what the agent sees of k3s.
    pub fn add_routine(&self, machine: &Machine, seen: &mut K3sSeen) {
        seen.stopped_by_hand = machine.routine.stopped_until.is_some();
        seen.missing_mount = self.missing_mount(machine);
        if seen.missing_mount.is_some() {
            (seen.server_data, seen.agent_data, seen.disk_ca) = (Known::Absent, Known::Absent, Known::Absent);
        }
        if machine.routine.stale_removal {
            seen.faults.push(K3sFault::Logged(
                Rule::K3sRemoved,
                "This node has been removed from the cluster".into(),
            ));
        }
    }

    pub fn check_routine_act(&mut self, number: u8, act: &Act) {
        let now = self.now;
        let machine = self.machine(number);
        match act {
            Act::Discard { .. } => {
                machine.routine.stopped_until = None;
                machine.routine.stale_removal |= machine.disk.tombstone;
            }
            Act::Start { .. } if machine.routine.stopped_until.is_some() => {
                self.broken(|| format!("node{number} starts a k3s that was stopped by hand"));
            }
            _ if matches!(act, Act::Restart { .. }) || crate::features::is_reboot(act) => {
                let is_loop = machine.routine.restarts.add(now, 1);
                if is_loop {
                    self.broken(|| format!("node{number} restarts again and again"));
                }
            }
            _ => {}
        }
    }

    pub fn check_routine_commit(&mut self, number: u8, next: &Record) {
        let now = self.now;
        let machine = self.machine(number);
        let begins = |record: &Record| matches!(record.data, Kept::Discarding { .. });
        if !begins(next) || begins(&machine.record) {
            return;
        }
        // A write that failed and is tried again is still one discard.
        let is_loop = machine.routine.discards.add(now, u32::from(!machine.in_doubt));
        if now < machine.routine.mounted_at {
            self.broken(|| format!("node{number} gives up its data before its disk is mounted"));
        } else if is_loop {
            self.broken(|| format!("node{number} moves its data aside again and again"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Instant, Repeats};
    use crate::history::{Kind, Script, run};
    use crate::scene::Scene;

    #[test]
    fn only_acts_that_follow_each_other_closely_are_a_loop() {
        let is_loop = |pause: u64| {
            let mut repeats = Repeats::default();
            (0..20).any(|round| repeats.add(Instant::from_secs(round * pause), 1))
        };
        assert!(is_loop(1) && !is_loop(10));
    }

    #[test]
    fn a_spare_whose_place_is_taken_stays_an_agent() {
        let history = run(Script { kind: Kind::Healing, tell: true, ..Script::of(2309) });
        assert!(history.violation.is_none() && !history.stuck, "{:#?}", history.story);
    }

    #[test]
    fn neither_a_stop_by_hand_nor_a_late_disk_costs_a_server() {
        for (scene, rule) in [(Scene::StoppedByHand, "k3s-stopped"), (Scene::DiskLate, "mount-missing")] {
            for seed in 1..=6 {
                let script =
                    Script { kind: Kind::Healing, scene: Some(scene), tell: true, ..Script::of(seed) };
                let history = run(script);
                assert!(history.violation.is_none() && !history.stuck, "{seed}: {:#?}", history.story);
                assert!(history.story.iter().any(|line| line.contains(rule)), "{seed}: {:#?}", history.story);
                assert!(!history.coverage.remedies().contains_key("remove"), "{seed}: {:#?}", history.story);
            }
        }
    }
}
