//! A server enters the election, and one that has become an agent leaves it.

use muster_core::decide::{Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::ledger::Record;

use super::*;
use crate::tests::fake::{Expected, Fake, OwnFact};

#[derive(Default)]
pub struct State {
    is_agent: bool,
    takes_part: bool,
    has_entered: bool,
    has_fallback: bool,
}

impl Fake for State {
    type Feature = Address;
    const STEPS: &[Expected] = &[
        Expected::new("ArrangeFallback", &[]).also_in_pause(),
        Expected::new("may: true", &[]).also_in_pause(),
        Expected::new("may: false", &[]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "web ports",
        make_unknown: |readings| readings.features.get_mut::<Address>().traffic.is_web_open = None,
    }];

    fn list_stories() -> Vec<Self> {
        vec![Self::default(), Self { is_agent: true, takes_part: true, ..Self::default() }]
    }

    fn prepare(&self, record: &mut Record, settings: &mut Settings) {
        settings.floating_address = Some([10, 0, 0, 100].into());
        if self.is_agent {
            record.data = Data::member(Role::Agent, &certificate(2));
        }
    }

    fn read(&mut self, readings: &mut Readings) -> Address {
        if self.is_agent {
            readings.k3s.agent_unit = Known::Yes(UnitSeen::Active);
        }
        Address {
            open_duties: Vec::from_iter((!self.has_fallback).then_some(Duty::KeepAddress)),
            floating: Some(AddressSeen { works: self.takes_part, card: None }),
            traffic: TrafficSeen { is_web_open: Some(true), ..TrafficSeen::default() },
        }
    }

    fn perform(&mut self, step: AddressStep, _: &Observed) {
        match step {
            AddressStep::Hold { may } => {
                self.takes_part = may;
                self.has_entered |= may;
            }
            AddressStep::ArrangeFallback(_) => self.has_fallback = true,
        }
    }

    fn crash(&mut self) {
        self.takes_part = false;
    }

    fn is_at_goal(&self) -> bool {
        [self.takes_part, self.has_fallback] == [!self.is_agent; 2]
    }

    /// An agent never enters the election.
    fn is_safe(&self) -> bool {
        !(self.is_agent && self.has_entered)
    }
}
