//! The token has new passwords, and all three servers run with the old ones.

use muster_core::decide::{Act, Observed, Readings};

use super::*;
use crate::testing::view_of;
use crate::tests::fake::Need::{Answers, Configuration, Members, Own, Turn};
use crate::tests::fake::{Expected, Fake, OwnFact, claims_of, peers_act};

pub struct State {
    stored: BTreeSet<String>,
    configured: String,
    running: String,
    of_others: String,
}

impl Fake for State {
    type Feature = Passwords;
    const STEPS: &[Expected] = &[
        Expected::new("AddPassword", &[Own("entries")]).also_in_pause(),
        Expected::new("Restart", &[Own("running"), Members, Turn, Answers, Configuration]),
        Expected::new("RemoveOldPasswords", &[Own("entries"), Own("running"), Members]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "entries",
            make_unknown: |readings| {
                readings.features.get_mut::<Passwords>().ids.as_mut().unwrap().stored = None
            },
        },
        OwnFact {
            name: "running",
            make_unknown: |readings| {
                readings.features.get_mut::<Passwords>().ids.as_mut().unwrap().running = None
            },
        },
    ];

    fn list_stories() -> Vec<Self> {
        let old = || "old".to_owned();
        vec![Self { stored: [old()].into(), configured: old(), running: old(), of_others: old() }]
    }

    fn read(&mut self, readings: &mut Readings) -> Passwords {
        for other in claims_of(readings) {
            other.token.password = Some(self.of_others.clone());
        }
        let ids = PasswordsSeen {
            known: vec!["new".into(), "old".into()],
            configured: Some(self.configured.clone()),
            running: Some(self.running.clone()),
            stored: Some(self.stored.clone()),
        };
        Passwords { ids: Some(ids) }
    }

    fn perform(&mut self, step: PasswordStep, _: &Observed) {
        match step {
            PasswordStep::AddPassword => self.stored.insert("new".into()),
            PasswordStep::RemoveOldPasswords => self.stored.remove("old"),
        };
    }

    fn follow_kernel(&mut self, act: &Act, seen: &Observed) {
        match act {
            Act::Configure { .. } => self.configured = to_configure(view_of(seen)).unwrap().into(),
            Act::Restart { .. } => self.running.clone_from(&self.configured),
            _ => {}
        }
    }

    fn pass_time(&mut self, claim: &Claim, seen: &Observed) {
        if peers_act(seen) && claim.token.password.as_deref() == Some("new") {
            self.of_others = "new".into();
        }
    }

    fn is_at_goal(&self) -> bool {
        !self.stored.contains("old")
    }

    /// Every server could start after a power cut.
    fn is_safe(&self) -> bool {
        [&self.configured, &self.running, &self.of_others].iter().all(|id| self.stored.contains(*id))
    }
}
