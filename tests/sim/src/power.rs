//! Starts, stops and wipes machines and agents.

use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::Memory;
use muster_core::decide::standstill::{ledger_damaged, ledger_unwritable};
use muster_core::types::Phase;

use crate::advice::Words;
use crate::control::Control;
use crate::machine::{Crash, Writes};
use crate::world::World;

impl World {
    /// Powers a machine on: k3s and the agent start from the state on disk.
    pub fn start(&mut self, number: u8) {
        let machine = self.machine(number);
        if machine.up || machine.gone {
            return;
        }
        machine.up = true;
        machine.leap = Duration::ZERO;
        let enabled = machine.disk.enabled;
        self.say(number, || "is switched on".to_owned());
        if enabled {
            self.start_k3s(number);
        }
        self.start_agent(number);
    }

    /// Starts the agent with a new generation.
    pub fn start_agent(&mut self, number: u8) {
        let (now, forgets) = (self.now, self.control == Control::PromiseForgotten);
        let clock = self.clock(number);
        let machine = self.machine(number);
        if machine.agent || !machine.up || machine.paused.is_some() {
            return;
        }
        let standstill = if machine.disk.damaged {
            Some(ledger_damaged(""))
        } else {
            (machine.writes != Writes::Succeed).then(|| ledger_unwritable(""))
        };
        if let Some(standstill) = standstill {
            // The agent cannot run without its ledger. It retries automatically.
            machine.agent_again = Some(now + Duration::from_secs(2));
            machine.phase = Some(Phase::Parked);
            machine.why = vec![standstill];
            return;
        }
        machine.agent_again = None;
        machine.agent = true;
        let record = Arc::make_mut(&mut machine.disk.record);
        record.generation += 1;
        if forgets {
            record.register.promised = None;
        }
        machine.record = Arc::clone(&machine.disk.record);
        machine.in_doubt = false;
        machine.ears.begin(now);
        machine.counter = 0;
        machine.checks.clear();
        machine.members = None;
        machine.memory = Memory::new(clock);
        machine.healer.restart();
        machine.next = now;
        machine.crash_in = None;
        machine.maintenance.settings.restart_agent();
        machine.maintenance.health = Default::default();
        machine.maintenance.load_revision();
        if self.plays_tokens() {
            self.load_token(number);
        }
        self.durable(number);
    }

    /// Ends the agent, or cuts the power.
    pub fn stop(&mut self, number: u8, crash: Crash) {
        let now = self.now;
        if crash == Crash::Power
            && let Some((until, before)) = self.machine(number).unsynced.take()
            && now < until
        {
            self.machine(number).disk.record = before;
        }
        let again = self.now + Duration::from_secs(2);
        let back = self.now + self.outage;
        let machine = self.machine(number);
        machine.back = back;
        machine.agent = false;
        machine.phase = None;
        machine.crash_in = None;
        if crash == Crash::Power {
            machine.up = false;
            machine.maintenance.needs_reboot = false;
            machine.paused = None;
            machine.agent_again = None;
            machine.k3s = None;
            machine.k3s_again = None;
            machine.k3s_dies = None;
            machine.routine.stopped_until = None;
            machine.routine.stale_removal = false;
            machine.healer.floating = Default::default();
            self.say(number, || "loses power".to_owned());
        } else {
            machine.agent_again = Some(again);
            self.say(number, || "its agent dies".to_owned());
        }
    }

    /// Crashes the machine if a crash is planned after the latest effect. Returns whether it did.
    pub fn crash_is_due(&mut self, number: u8) -> bool {
        self.effects += 1;
        self.coverage.effects += 1;
        let planned = self.crash_at.filter(|(at, _)| *at == self.effects).map(|(_, crash)| crash);
        let sampled = match &mut self.machine(number).crash_in {
            Some((0, crash)) => Some(*crash),
            Some((left, _)) => {
                *left -= 1;
                None
            }
            None => None,
        };
        let crash = planned.or(sampled);
        if let Some(crash) = crash {
            self.stop(number, crash);
        }
        crash.is_some()
    }

    /// Gives a machine that is off a bare disk, and so a new identity.
    pub fn wipe(&mut self, number: u8) {
        let disk = self.bare(number);
        let voter = self.truth.new_voter(None);
        let machine = self.machine(number);
        machine.disk = disk;
        machine.voter = voter;
        machine.copy = false;
        machine.record = Arc::clone(&machine.disk.record);
        machine.words = Words::default();
        machine.routine = Default::default();
        machine.restoring = Default::default();
        machine.healer.leave = None;
        machine.maintenance.pause = None;
        self.releases.iter_mut().for_each(|releases| releases.delete_request(number));
        self.say(number, || "is reimaged".to_owned());
    }
}
