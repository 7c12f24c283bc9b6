//! The token was rotated on this server, or on another one.

use std::fs::File;
use std::sync::Arc;
use std::time::SystemTime;

use muster_config::token::next_token_file::FILE;
use muster_core::config::Settings;
use muster_core::config::next_token::{NextToken, Stage};
use muster_core::config::testing::VARIABLES;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::founding::testing::id;
use muster_core::gossip::testing::signer;
use muster_core::gossip::{Claim, TokenClaim};
use muster_core::identity::{GroupToken, successor};
use muster_core::ledger::Record;
use muster_core::types::Secret;
use muster_policies::token::Token;
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;

use super::handover::Handover;
use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, claims_of, peers_act, relay, survives_every_fault,
};

struct World {
    of_others: Option<Stage>,
    /// The endpoint of the other servers.
    handover: Handover,
    began_with_new: bool,
    /// The token that `muster token rotate` writes between the decision on a step and the step.
    rotated_meanwhile: Option<NextToken>,
}

fn old_token() -> Secret {
    Secret::new(VARIABLES[0].1.to_owned())
}

fn new_token(stage: Stage) -> NextToken {
    let token = successor::next(&old_token(), [7; 32]).unwrap();
    NextToken { stage, ..NextToken::new(token, clock::wall_seconds(), false) }
}

fn claim_at(stage: Option<Stage>) -> TokenClaim {
    let name = |token: &Secret| GroupToken::Cluster(token.clone()).id("muster");
    match stage {
        Some(stage) => new_token(stage).claim(name),
        None => TokenClaim { uses: Some(name(&old_token())), ..TokenClaim::default() },
    }
}

fn read_stage(outside: &Outside) -> Option<Stage> {
    FILE.read(&outside.paths.state_dir).yes().map(|next| next.stage)
}

fn understands(listener: Option<Stage>, speaker: Option<Stage>) -> bool {
    if speaker >= Some(Stage::Used) { listener.is_some() } else { listener != Some(Stage::Done) }
}

impl Story for World {
    type Driver = super::TokenDriver;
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

    fn list() -> Vec<Self> {
        let story = |of_others| Self {
            of_others,
            handover: Handover::new("muster", &signer(2).into()),
            began_with_new: false,
            rotated_meanwhile: None,
        };
        vec![story(None), story(Some(Stage::Known))]
    }

    /// The requests for the token count, too. A failed read of the API is no failure of a step.
    fn is_effect(call: &str) -> bool {
        !call.starts_with("GET /api")
    }

    fn prepare(&mut self, outside: &mut Outside, record: &mut Record) {
        if self.of_others.is_none() {
            return FILE.write(&outside.paths.state_dir, &new_token(Stage::Known)).unwrap();
        }
        // The ids of the scene have no keys.
        Arc::make_mut(record.certificate.as_mut().unwrap()).first_servers.push(signer(2).node_id().clone());
        let members = [id(1), id(2), id(3), signer(1).node_id().clone()].into();
        self.handover.offer(NextToken { members, ..new_token(Stage::Known) }, [].into());
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        self.began_with_new = settings.token.cluster() == Some(&new_token(Stage::Done).token);
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        let certificate = readings.record.certificate.clone();
        let token = claim_at(self.of_others);
        for other in claims_of(readings) {
            other.certificate = certificate.clone();
            other.token = token.clone();
        }
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        self.handover.answer(request).map(relay)
    }

    fn precede_step(&mut self, outside: &mut Outside, step: &Act) {
        let is_writing = format!("{step:?}").contains("List");
        let Some(token) = self.rotated_meanwhile.take_if(|_| is_writing) else { return };
        FILE.write(&outside.paths.state_dir, &token).unwrap();
        // Two writes within a few milliseconds can get the same time.
        File::open(FILE.path(&outside.paths.state_dir))
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
    }

    fn pass_time(&mut self, outside: &mut Outside, claim: &Claim, seen: &Observed) {
        if peers_act(seen) && claim.token == claim_at(read_stage(outside)) {
            self.of_others = self.of_others.max(read_stage(outside));
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        self.began_with_new && read_stage(outside) == Some(Stage::Done)
    }

    /// Each machine understands the others.
    fn is_safe(&self, outside: &Outside) -> bool {
        let own = read_stage(outside);
        understands(own, self.of_others) && understands(self.of_others, own)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_token_that_an_operator_writes_after_the_decision_is_not_overwritten() {
    let newer = successor::next(&new_token(Stage::Known).token, [8; 32]).unwrap();
    let rotated_meanwhile = Some(NextToken::new(newer.clone(), clock::wall_seconds(), false));
    let mut machine = Machine::new(World { rotated_meanwhile, ..World::list().remove(0) });

    machine.run_until("it lists the members", |machine| machine.has_tried("List"));
    let saved = machine.with_story(|_, outside| FILE.read(&outside.paths.state_dir));
    assert!(saved.yes().is_some_and(|saved| saved.token == newer));
}
