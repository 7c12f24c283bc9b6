//! A cluster gets its first key, and a person rotates a later one.

use muster_core::decide::{Act, Observed, Readings};

use super::*;
use crate::tests::fake::Need::{Answers, Configuration, Lease, Members, Nodes, Own, Turn};
use crate::tests::fake::{Expected, Fake, OwnFact, nodes_of, peers_act};

const STAGES: [&str; 4] = ["start-a", "prepare-b", "rotate-c", "reencrypt_finished-d"];

fn keys_at(stage: usize) -> KeyState {
    KeyState(STAGES[stage].to_owned())
}

#[derive(Default)]
pub struct State {
    is_first_key: bool,
    request: Option<KeysRequest>,
    // These are places in `STAGES`.
    on_disk: usize,
    loaded: usize,
    of_others: usize,
}

impl Fake for State {
    type Feature = SecretsKey;
    const STEPS: &[Expected] = &[
        Expected::new("Drive", &[Own("keys"), Members, Nodes, Lease]).also_in_pause(),
        Expected::new("Change", &[Own("keys"), Nodes, Members, Turn, Answers, Configuration]),
        Expected::new("Restart", &[Own("keys"), Nodes, Members, Turn, Answers, Configuration]),
        Expected::new("Finish", &[Own("keys"), Members, Nodes]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "keys",
        make_unknown: |readings| readings.features.get_mut::<SecretsKey>().keys = KeysSeen::default(),
    }];

    fn list_stories() -> Vec<Self> {
        vec![
            Self { is_first_key: true, ..Self::default() },
            Self { request: Some(KeysRequest { from: keys_at(0) }), ..Self::default() },
        ]
    }

    fn read(&mut self, readings: &mut Readings) -> SecretsKey {
        for (node, stage) in nodes_of(readings).iter_mut().zip([self.on_disk, self.of_others, self.of_others])
        {
            node.keys = Some(keys_at(stage));
        }
        let counts = if self.is_first_key { [0, 1, 1, 1] } else { [1, 2, 2, 1] };
        let keys = KeysSeen {
            on_disk: Some(keys_at(self.on_disk)),
            at_start: Some(keys_at(self.loaded)),
            count: Some(counts[self.on_disk]),
            wanted: true,
            obstacle: None,
        };
        SecretsKey { keys, request: self.request.clone(), ..SecretsKey::default() }
    }

    fn perform(&mut self, step: KeysStep, _: &Observed) {
        match step {
            KeysStep::Drive(request) => self.request = Some(request),
            KeysStep::Change(KeyStep::Prepare) => self.on_disk = 1,
            KeysStep::Change(KeyStep::Rotate) => self.on_disk = 2,
            KeysStep::Change(KeyStep::Reencrypt) => self.on_disk = 3,
            KeysStep::Finish => self.request = None,
        }
    }

    fn follow_kernel(&mut self, act: &Act, _: &Observed) {
        if matches!(act, Act::Restart { .. }) {
            self.loaded = self.on_disk;
        }
    }

    fn pass_time(&mut self, claim: &Claim, seen: &Observed) {
        if let Some(KeysClaim { loaded: Some(keys) }) = &claim.restart.keys
            && peers_act(seen)
        {
            self.of_others = STAGES.iter().position(|stage| *stage == keys.0).unwrap();
        }
    }

    fn is_at_goal(&self) -> bool {
        self.request.is_none() && [self.loaded, self.of_others] == [3, 3]
    }

    /// No server is more than one step behind.
    fn is_safe(&self) -> bool {
        [self.loaded, self.of_others].iter().all(|stage| (*stage..=stage + 1).contains(&self.on_disk))
    }
}
