//! The clients of the floating address. The switch sends them to the machine that announced it last.
//!
//! The invariant: while a machine in the election can send and receive, clients reach a live holder within
//! [`LIMIT`] of the last fault or repair. Three kinds of network have a longer limit.

use std::time::Duration;

use muster_core::types::Instant;
use muster_policies::address::election::ADVERT_INTERVAL;

use crate::address::Switch;
use crate::machine::Machine;
use crate::world::World;

const LIMIT: Duration = Duration::from_secs(3);
/// A holder that sends but does not receive must first notice that, and say so.
const ONE_WAY_LIMIT: Duration = Duration::from_secs(4);
/// The other machines' checks must fail for five seconds before the address leaves a filtered port.
const FILTER_LIMIT: Duration = Duration::from_secs(10);
/// For a lone machine behind an ARP cache, and for a holder that fails where no candidate can see it.
const HIDDEN_LIMIT: Duration = Duration::from_secs(45);
/// After this time without an answer, a client asks by ARP again.
const CLIENT_CACHE_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Clients {
    /// The machine to which the switch forwards the address.
    pub target: Option<u8>,
    outage: Option<Outage>,
    /// Until when a second holder with a working link may know nothing of that machine.
    unseen_until: Instant,
}

#[derive(Debug)]
struct Outage {
    began: Instant,
    faults: Faults,
    /// The last fault or repair.
    changed: Instant,
    /// The longest limit that has applied since it began.
    limit: Duration,
}

/// Any change of these is a fault or a repair.
#[derive(Debug, PartialEq, Eq)]
struct Faults {
    cuts: Vec<u32>,
    running: Vec<u8>,
    in_election: Vec<u8>,
}

impl World {
    pub fn check_clients(&mut self) {
        if self.settings[0].floating_address.is_none() {
            return;
        }
        self.renew_clients_cache();
        let now = self.now;
        if let Some(target) = self.clients.target.filter(|target| self.answers_clients(*target)) {
            if let Some(outage) = self.clients.outage.take() {
                self.say(target, || format!("answers the clients after {:.1?}", now - outage.began));
            }
            if self.machines.iter().any(|one| {
                one.number != target && self.answers_clients(one.number) && self.is_cut(target, one.number)
            }) {
                self.clients.unseen_until = now + 2 * ADVERT_INTERVAL;
            }
            return;
        }

        let faults = Faults {
            cuts: self.cut.clone(),
            running: self.list_machines(|machine| machine.up && machine.paused.is_none()),
            in_election: self.list_machines(Machine::is_in_election),
        };
        let candidates = self.list_machines(|one| one.is_in_election() && self.reaches_clients(one.number));
        let mut outage = match self.clients.outage.take() {
            Some(outage) if outage.faults == faults => outage,
            Some(outage) => Outage { faults, changed: now, ..outage },
            None if now < self.clients.unseen_until => {
                Outage { began: now, faults, changed: now, limit: HIDDEN_LIMIT }
            }
            None => Outage { began: now, faults, changed: now, limit: LIMIT },
        };

        if let Some(candidate) = candidates.first() {
            outage.limit = outage.limit.max(self.choose_limit(&candidates));
            if now - outage.changed > outage.limit {
                let limit = outage.limit.as_secs();
                self.broken(|| {
                    format!("clients of the floating address get no answer for {limit} s, and node{candidate} could serve them")
                });
            }
        }
        self.clients.outage = Some(outage);
    }

    /// A switch that suppresses ARP gives the same answer again.
    fn renew_clients_cache(&mut self) {
        let Some(outage) = &self.clients.outage else { return };
        if self.switch != Switch::Suppresses && self.now >= outage.began + CLIENT_CACHE_LIFETIME {
            let holders = self.list_machines(|machine| self.answers_clients(machine.number));
            self.clients.target = holders.first().copied().or(self.clients.target);
        }
    }

    fn choose_limit(&self, candidates: &[u8]) -> Duration {
        let is_lone = self.switch == Switch::Suppresses && candidates.len() == 1;
        let is_hidden = |target: u8| {
            let is_apart =
                |other: &u8| *other != target && (self.is_cut(target, *other) || self.is_cut(*other, target));
            self.reaches_clients(target) && candidates.iter().all(is_apart)
        };
        if is_lone || self.clients.target.is_some_and(is_hidden) {
            return HIDDEN_LIMIT;
        }
        if let Switch::Filters(port) = self.switch
            && self.has_address(&self.machines[usize::from(port) - 1])
        {
            return FILTER_LIMIT;
        }
        let only_sends = |target: u8| self.is_deaf(target) && !self.is_mute(target);
        if self.clients.target.is_some_and(only_sends) { ONE_WAY_LIMIT } else { LIMIT }
    }

    fn answers_clients(&self, number: u8) -> bool {
        self.has_address(&self.machines[usize::from(number) - 1]) && self.reaches_clients(number)
    }

    fn reaches_clients(&self, number: u8) -> bool {
        !self.is_deaf(number) && !self.is_mute(number) && self.switch != Switch::Filters(number)
    }

    fn list_machines(&self, is_wanted: impl Fn(&Machine) -> bool) -> Vec<u8> {
        self.machines.iter().filter(|machine| is_wanted(machine)).map(|machine| machine.number).collect()
    }

    /// Behind a switch's cache, one server loses contact with the others and gives way to their holder. Then they die.
    pub fn hide_and_destroy_holder(&mut self) {
        let mut others = self.voters();
        let Some(at) = others.iter().position(|number| Some(*number) != self.clients.target) else { return };
        let lone = others.remove(at);
        self.switch = Switch::Suppresses;
        for other in &others {
            self.cut[usize::from(lone) - 1] |= 1 << other;
            self.cut[usize::from(*other) - 1] |= 1 << lone;
        }

        crate::healing::until(self, Duration::from_secs(25), |_| {}, |_| false);
        for other in others {
            self.destroy(other);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::control::Control;
    use crate::history::{Kind, Script, run};
    use crate::scene::Scene;

    #[test]
    fn a_lone_machine_does_not_wait_ten_minutes_for_a_dead_member() {
        for seed in [3, 7, 11] {
            let script =
                Script { kind: Kind::Healing, scene: Some(Scene::HiddenHolderDies), ..Script::of(seed) };
            assert_eq!(run(script).violation, None, "seed {seed}");

            let violation = run(Script { control: Control::MemberIsStranger, ..script }).violation;
            assert!(violation.is_some_and(|text| text.contains("get no answer for 45 s")), "seed {seed}");
        }
    }
}
