//! The other servers have a new Muster, or still try it.

use muster_core::config::Settings;
use muster_core::decide::{Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::gossip::Claim;
use muster_core::types::{MusterProgress, MusterRelease, MusterStage};
use muster_k3s::release::Arch;
use muster_sys::edge::http::HttpResponse;

use muster_daemon::engine::requests;
use muster_daemon::engine::testing::Need::{Configuration, Members, Nodes, Turn};
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, Request, Story, claims_of, peers_act, reply, survives_every_fault,
};

const PROGRAM: &str = "the new program";

pub(crate) struct World {
    others: MusterStage,
    trials: u32,
}

fn release() -> MusterRelease {
    let sums = [(Arch::here().unwrap().to_string(), super::sum_of(PROGRAM.as_bytes()))].into();
    MusterRelease { number: 1, version: "9.0.0".into(), cluster: certificate(2).cluster_id.clone(), sums }
}

fn read_stage(outside: &Outside) -> Option<MusterStage> {
    requests::read::<MusterProgress>(&outside.paths.state_dir).yes().map(|own| own.stage)
}

impl Story for World {
    type Driver = super::MusterDriver;
    const STEPS: &[Expected] = &[
        Expected::new("Fetch", &[Members, Nodes]).also_in_pause(),
        Expected::new("Try", &[Members, Turn, Configuration]),
    ];

    fn list() -> Vec<Self> {
        [MusterStage::Done, MusterStage::Trial].map(|others| Self { others, trials: 0 }).into()
    }

    fn is_effect(_: &str) -> bool {
        true
    }

    fn configure(&mut self, outside: &Outside, _: &mut Settings) {
        if read_stage(outside) == Some(MusterStage::Trial) {
            assert_eq!(
                super::read_stored_program(&outside.paths.state_dir, &release()),
                Some(PROGRAM.into())
            );
            self.trials += 1;
        }
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        for other in claims_of(readings) {
            other.restart.muster = Some(Box::new(release().into_progress(self.others, "")));
        }
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        request.uri().path().starts_with("/programs/").then(|| reply(200, PROGRAM))
    }

    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, seen: &Observed) {
        if !peers_act(seen) {
            return;
        }
        self.others = MusterStage::Done;
        if self.trials > 0 {
            requests::save(&outside.paths.state_dir, &release().into_progress(MusterStage::Done, ""))
                .unwrap();
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        read_stage(outside) == Some(MusterStage::Done)
    }

    /// It is tried once, and not during the trial of another server.
    fn is_safe(&self, _: &Outside) -> bool {
        self.trials <= u32::from(self.others == MusterStage::Done)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn only_programs_of_other_releases_are_deleted() {
    let mut machine = Machine::new(World::list().remove(0));
    let old = machine.with_story(|_, outside| {
        super::save_program(&outside.paths.state_dir, PROGRAM.as_bytes()).unwrap();
        super::save_program(&outside.paths.state_dir, b"an older program").unwrap()
    });

    machine.run_until("it is installed", Machine::is_at_goal);
    assert!(
        machine.effects().iter().all(|call| !call.starts_with("GET ")),
        "it has downloaded the binary again"
    );
    assert!(!machine.with_story(|_, outside| outside.has(format!("var/lib/muster/programs/{old}"))));
}
