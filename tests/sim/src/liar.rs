//! A member that lies. It has the token, so the others accept its gossip. Under its own identity it publishes
//! a different claim every second that could split them: that some proposed cluster was chosen, or that the
//! era is over.
//!
//! A machine that has not promised yet accepts an uncontradicted report (`docs/development/founding.md#limits`),
//! so it receives none of these claims.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use muster_core::founding::{Annulment, Certificate, Register};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Record;
use muster_core::types::{Instant, NodeId, Phase};

use crate::gossip::Said;
use crate::machine::{Machine, address, identity};
use crate::world::World;

/// The liar's node name.
pub const NAME: &str = "liar";

/// The name under which the coverage counts lies that a machine would have believed in its next era.
const WITHDRAWN: &str = "lie-before-promise";

#[derive(Debug)]
pub struct Liar {
    /// Its identity: an index of [`World::identities`].
    pub identity: u8,
    /// When it publishes its next claim.
    pub next: Instant,
    counter: u64,
}

/// Whether a machine knows enough to detect a lie.
pub fn may_hear_lies(record: &Record) -> bool {
    record.register != Register::default() || record.certificate.is_some()
}

fn forget(machine: &mut Machine, owner: usize, id: &NodeId) {
    if let Some(heard) = machine.ears.heard.get_mut(owner) {
        *heard = None;
    }
    Arc::make_mut(&mut machine.ears.view).peers.remove(id);
}

impl World {
    /// Adds the liar to the world.
    pub fn begin_lies(&mut self) {
        let own = identity(&self.dice.bytes());
        self.identities.push(own);
        let identity = u8::try_from(self.identities.len() - 1).unwrap_or(u8::MAX);
        self.liar = Some(Liar { identity, next: self.now, counter: 0 });
    }

    /// Sends a false claim to one machine.
    pub fn lie(&mut self) {
        let Some(mut liar) = self.liar.take() else { return };
        if self.now >= liar.next {
            liar.next = self.now + Duration::from_secs(1);
            let to = self.dice.below(self.machines.len() as u64) as u8 + 1;
            if let Some(claim) = self.invent(&mut liar, to) {
                let said = Rc::new(Said { claim: Arc::new(claim), owner: liar.identity });
                self.liar = Some(liar);
                self.say_to(to, &said);
                return;
            }
        }
        self.liar = Some(liar);
    }

    fn invent(&mut self, liar: &mut Liar, to: u8) -> Option<Claim> {
        let proposed =
            self.machines.iter().filter_map(|m| m.record.proposal.as_ref()?.certificate.as_ref()).cloned();
        let proposed: Vec<Arc<Certificate>> = proposed.collect();
        let like = Claim::clone(&self.machine(to).ears.said.last()?.claim);
        let certificate = match self.dice.below(proposed.len() as u64 + 1) as usize {
            at if at < proposed.len() => Some(Arc::clone(&proposed[at])),
            _ => None,
        };
        let by = self.identities[usize::from(liar.identity)].clone();
        let over = Annulment {
            era: like.era,
            cluster_id: None,
            by: by.clone(),
            reason: "a lie".to_owned(),
            restore: None,
        };
        liar.counter += 1;
        self.coverage.fault(if certificate.is_some() { "lied: chosen" } else { "lied: annulled" });
        self.say(0, || match &certificate {
            Some(certificate) => {
                format!("a liar tells node{to} that {} was chosen", certificate.founder_name)
            }
            None => format!("a liar tells node{to} that era {} is over", over.era),
        });
        Some(Claim {
            owner: by,
            generation: 1,
            counter: liar.counter,
            name: NAME.to_owned(),
            address: address(250),
            // Like a real server. A liar that offered to vote would take part in the founding.
            eligible: certificate.is_some(),
            era: if certificate.is_some() { like.era } else { like.era + 1 },
            register: None,
            proposal: None,
            annulment: certificate.is_none().then_some(over),
            phase: if certificate.is_some() { Phase::Serving } else { Phase::Seeking },
            role: if certificate.is_some() { Role::Server } else { Role::Undecided },
            certificate,
            ..like
        })
    }

    /// A machine that enters an era has not promised in it. It forgets a false certificate of that era, which it
    /// received while it could still detect the lie.
    pub fn withdraw_lie(&mut self, number: u8) {
        let Some(liar) = self.liar.as_ref().map(|liar| usize::from(liar.identity)) else { return };
        let machine = &mut self.machines[usize::from(number) - 1];
        let heard = machine.ears.view.peers.get(&self.identities[liar]);
        let is_about_its_era = heard.is_some_and(|peer| {
            peer.claim.certificate.as_ref().is_some_and(|one| one.era == machine.record.era)
        });
        if is_about_its_era && !may_hear_lies(&machine.record) {
            forget(machine, liar, &self.identities[liar]);
            self.coverage.fault(WITHDRAWN);
        }
    }

    /// Removes the liar from every agent's memory, as if it had been found and all agents had restarted.
    pub fn end_lies(&mut self) {
        let Some(liar) = self.liar.take() else { return };
        let owner = usize::from(liar.identity);
        for machine in &mut self.machines {
            forget(machine, owner, &self.identities[owner]);
            machine.next = machine.next.min(self.now);
        }
        self.forget_packets(liar.identity);
    }
}

#[cfg(test)]
mod tests {
    use crate::history::{Script, run};
    use crate::run::run_all;

    #[test]
    fn a_lie_that_follows_a_new_machine_into_the_next_era_is_counted_as_the_known_limit() {
        let history = run(Script { lies: true, ..Script::of(331_803_607_494) });
        assert!(history.violation.is_none() && !history.stuck, "{}", history.verdict());
        assert!(history.coverage.json().to_string().contains(super::WITHDRAWN));
    }

    #[test]
    fn a_member_that_lies_splits_nobody() {
        let script = |place: usize| Script { lies: true, ..Script::of(1 + place as u64) };
        let totals = run_all(300, 2, &script);
        assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
        let text = totals.coverage.json().to_string();
        assert!(text.contains("lied: chosen") && text.contains("lied: annulled"), "{text}");
        assert!(totals.formed > 200, "only {} formed", totals.formed);
    }
}
