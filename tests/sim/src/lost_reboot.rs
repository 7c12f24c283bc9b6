//! A machine does not come back from its planned reboot, and Muster restarts on all the others meanwhile.

use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::decide::admission::queue;
use muster_core::decide::heal::Order;
use muster_core::types::{Instant, PlannedOperation, Severity, Why};

use crate::healing::until;
use crate::machine::Crash;
use crate::world::World;

/// How long the servers may take to give the reboot up. It is less than the limit of a stalled operation.
const PATIENCE: Duration = Duration::from_secs(420);
const TURN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The machine that stays off, and when the servers must have given its reboot up.
#[derive(Debug, Clone, Copy)]
pub struct LostReboot {
    number: u8,
    overdue_at: Instant,
}

impl World {
    /// Keeps this machine off for some minutes when it reboots. All machines must need a reboot.
    pub fn lose_in_reboot(&mut self, number: u8) -> Option<()> {
        let index = usize::from(number) - 1;
        let keep_off = |world: &mut World| world.peace(Some(number));
        let has_order = |world: &World| {
            let mut nodes = world.etcds[world.current()].kube.nodes.values();
            nodes.any(|node| node.number == number && node.order == Some(Order::Reboot))
        };
        until(self, TURN_TIMEOUT, keep_off, |world| !world.machines[index].up && has_order(world))?;

        self.expect_lost_reboot(number, PATIENCE);
        until(self, PATIENCE + Duration::from_secs(30), keep_off, |_| false);

        for other in (1..=self.machines.len() as u8).filter(|other| *other != number) {
            self.stop(other, Crash::Agent);
        }
        until(self, Duration::from_secs(60), keep_off, |_| false);
        self.lost_reboot = None;
        Some(())
    }

    pub fn expect_lost_reboot(&mut self, number: u8, patience: Duration) {
        self.say(number, || "does not come back from its reboot".to_owned());
        self.lost_reboot = Some(LostReboot { number, overdue_at: self.now + patience });
    }

    /// Once the reboot is overdue, a server that reads the Nodes must raise an alarm and have a free lock.
    /// [`World::reboot`] checks that no other machine reboots.
    pub fn check_lost_reboot(&mut self, number: u8, seen: &Observed, reasons: &[Why]) {
        let Some(lost) = self.lost_reboot.filter(|lost| self.now >= lost.overdue_at) else { return };
        if seen.heal.nodes.yes().is_none() {
            return;
        }

        let name = self.machine(lost.number).name.clone();
        let is_alarm = |why: &Why| {
            matches!(Severity::of(&why.rule), Severity::Alert | Severity::Urgent)
                && why.detail.contains(&name)
                && why.detail.contains("reboot")
        };
        let holder = queue::list(seen).into_iter().find(|entry| entry.holds_lock());
        if holder.is_some_and(|entry| entry.operation == PlannedOperation::Reboot) {
            self.broken(|| format!("the lost reboot of {name} holds the lock on node{number}"));
        } else if !reasons.iter().any(is_alarm) {
            self.broken(|| format!("node{number} raises no alarm for the lost reboot of {name}"));
        }
    }
}
