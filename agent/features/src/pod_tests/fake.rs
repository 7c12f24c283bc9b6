//! k3s has just started on this server.

use muster_core::decide::{Observed, Readings};

use super::*;
use crate::testing::view_of;
use crate::tests::fake::Need::Own;
use crate::tests::fake::{Expected, Fake, OwnFact, peers_act};

#[derive(Default)]
pub struct State {
    running: Vec<Assignment>,
    answer: Option<PodAnswer>,
    has_passed: bool,
}

impl Fake for State {
    type Feature = PodTests;
    const STEPS: &[Expected] = &[Expected::new("Assignment", &[Own("runtime")]).also_in_pause()];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "runtime",
            make_unknown: |readings| readings.features.get_mut::<PodTests>().reading.runtime = None,
        },
        OwnFact {
            name: "answer",
            make_unknown: |readings| readings.features.get_mut::<PodTests>().reading.answer = None,
        },
    ];

    fn list_stories() -> Vec<Self> {
        vec![Self::default()]
    }

    fn read(&mut self, readings: &mut Readings) -> PodTests {
        let reading = PodReading {
            runtime: Some(Runtime { start: 1, pause_image: "pause".into() }),
            answer: self.answer.clone(),
            now_unix: readings.now.as_secs().try_into().unwrap(),
            ..PodReading::default()
        };
        PodTests::new(reading, self.running.iter().cloned().collect())
    }

    fn perform(&mut self, step: Assignment, _: &Observed) {
        self.running.push(step);
    }

    fn pass_time(&mut self, _: &Claim, seen: &Observed) {
        self.has_passed = seen.condition.pods == PodResult::Passed;
        self.running.retain(|test| list_assignments(view_of(seen)).contains(test));
        if let Some(test) = self.running.first().filter(|_| peers_act(seen)) {
            self.answer = Some(PodAnswer { since: test.since, result: PodResult::Passed, part: Part::Start });
        }
    }

    fn crash(&mut self) {
        *self = Self::default();
    }

    fn is_at_goal(&self) -> bool {
        self.has_passed && self.running.is_empty()
    }

    /// A machine has one test pod at most, and passes only if that has run.
    fn is_safe(&self) -> bool {
        self.running.len() <= 1 && (!self.has_passed || self.answer.is_some())
    }
}
