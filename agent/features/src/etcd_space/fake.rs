//! etcd has much data, is full, or has a fragmented file.

use muster_core::decide::{Act, Observed, Readings};

use super::*;
use crate::tests::fake::Need::{Answers, Configuration, Members, Own, Turn};
use crate::tests::fake::{Expected, Fake, OwnFact};

pub struct State {
    usage: Usage,
    /// The bytes of the current values.
    live: u64,
    has_alarm: bool,
    is_measured: bool,
    memory: EtcdSpace,
}

impl Fake for State {
    type Feature = EtcdSpace;
    const STEPS: &[Expected] = &[
        Expected::new("Compact", &[Own("usage")]).also_in_pause(),
        Expected::new("Measure", &[Own("usage")]).also_in_pause(),
        Expected::new("Defragment", &[Own("usage")]).also_in_pause(),
        Expected::new("Disarm", &[Own("usage")]).also_in_pause(),
        Expected::new("Restart", &[Own("usage"), Members, Turn, Answers, Configuration]),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "usage",
        make_unknown: |readings| readings.features.get_mut::<EtcdSpace>().usage = None,
    }];

    fn list_stories() -> Vec<Self> {
        let story = |file, in_use, live| Self {
            usage: Usage { file, in_use, quota: 100, revision: 1 },
            live,
            has_alarm: file == 100,
            is_measured: false,
            memory: EtcdSpace::default(),
        };
        vec![story(85, 85, 84), story(100, 100, 20), story(85, 20, 20)]
    }

    fn read(&mut self, readings: &mut Readings) -> EtcdSpace {
        let alarm = self.has_alarm.then(|| Alarm { member: 1, node: Some("node1".into()) });
        self.memory.record_reading(readings.now, Some(self.usage), Vec::from_iter(alarm));
        self.memory.clone()
    }

    fn perform(&mut self, step: SpaceStep, seen: &Observed) {
        match step {
            SpaceStep::Compact => self.usage.in_use = self.live,
            SpaceStep::Defragment => self.usage = Usage { file: self.live, in_use: self.live, ..self.usage },
            SpaceStep::Disarm { .. } => self.has_alarm = false,
            SpaceStep::Measure => self.is_measured = true,
        }
        self.memory.running = Some(step);
        self.memory.record_success(seen.now, self.usage);
    }

    fn follow_kernel(&mut self, act: &Act, _: &Observed) {
        if matches!(act, Act::Restart { .. }) {
            self.usage.file = self.usage.in_use;
        }
    }

    fn crash(&mut self) {
        self.memory = EtcdSpace::default();
    }

    fn is_at_goal(&self) -> bool {
        !self.has_alarm && (self.usage.file == self.live || self.is_measured)
    }

    /// The alarm stays while the file is full.
    fn is_safe(&self) -> bool {
        self.has_alarm || self.usage.file < self.usage.quota
    }
}
