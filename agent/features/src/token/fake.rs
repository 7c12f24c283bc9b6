//! The token was rotated on this server, or on another one.

use muster_core::decide::{Observed, Readings};

use super::tests::{NEW, change_to, said, speaks_new, understands};
use super::*;
use crate::tests::fake::Need::Own;
use crate::tests::fake::{Expected, Fake, OwnFact, claims_of, peers_act};

#[derive(Default)]
pub struct State {
    on_disk: Option<TokenChange>,
    of_others: Option<Stage>,
    has_received: bool,
    is_restarting: bool,
    began_with_new: bool,
}

impl State {
    fn stage(&self) -> Option<Stage> {
        self.on_disk.as_ref().map(|next| next.stage)
    }
}

impl Fake for State {
    type Feature = Token;
    const STEPS: &[Expected] = &[
        Expected::new("Ask", &[Own("tokens")]).also_in_pause(),
        Expected::new("Accept", &[Own("tokens")]).also_in_pause(),
        Expected::new("List", &[Own("tokens")]).also_in_pause(),
        Expected::new("Reach(Used)", &[Own("tokens")]).also_in_pause(),
        Expected::new("Reach(Done)", &[Own("tokens")]).also_in_pause(),
        Expected::new("RestartAfter", &[Own("tokens")]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "tokens",
        make_unknown: |readings| readings.features.get_mut::<Token>().tokens = None,
    }];

    fn list_stories() -> Vec<Self> {
        let unlisted = TokenChange { members: BTreeSet::new(), ..change_to(NEW, Stage::Known) };
        vec![
            Self { on_disk: Some(unlisted), ..Self::default() },
            Self { of_others: Some(Stage::Known), ..Self::default() },
        ]
    }

    fn read(&mut self, readings: &mut Readings) -> Token {
        for other in claims_of(readings) {
            other.token = said(self.of_others).token;
        }
        let tokens = TokenSeen {
            began: if self.began_with_new { NEW } else { "old" }.into(),
            next: self.on_disk.clone(),
            received: self.has_received.then(|| (change_to(NEW, Stage::Known), false)),
            may_ask: true,
            restarts: self.is_restarting,
        };
        Token { tokens: Some(tokens), claim: said(self.stage()).token }
    }

    fn perform(&mut self, step: TokenStep, _: &Observed) {
        match step {
            TokenStep::Ask(_) => self.has_received = true,
            TokenStep::Accept => self.on_disk = Some(change_to(NEW, Stage::Known)),
            TokenStep::List(members) => self.on_disk.as_mut().unwrap().members = members,
            TokenStep::Reach(stage) => self.on_disk.as_mut().unwrap().stage = stage,
            TokenStep::RestartAfter(_) => self.is_restarting = true,
        }
    }

    fn pass_time(&mut self, claim: &Claim, seen: &Observed) {
        if peers_act(seen) && claim.token == said(self.stage()).token {
            self.of_others = self.of_others.max(self.stage());
        }
        if self.is_restarting {
            self.crash();
        }
    }

    fn crash(&mut self) {
        self.has_received = false;
        self.is_restarting = false;
        self.began_with_new = self.stage() == Some(Stage::Done);
    }

    fn is_at_goal(&self) -> bool {
        self.began_with_new
    }

    /// Each machine understands the others.
    fn is_safe(&self) -> bool {
        understands(self.of_others, speaks_new(self.stage()))
            && understands(self.stage(), speaks_new(self.of_others))
    }
}
