//! k3s rejects a manifest in every round.

use muster_core::k3s::facts::digest_of;
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::status::health::Subject;
use muster_core::types::Rule;
use muster_sys::edge::clock;
use serde_json::json;

use muster_daemon::engine::testing::{Expected, Machine, Outside, Story, TICK, survives_every_fault};

const FILE: &str = "var/lib/rancher/k3s/server/manifests/app.yaml";
const ADD_ON: &str = "/apis/k3s.cattle.io/v1/namespaces/kube-system/addons/app";
const INVALID: &str = "LimitRange usual is invalid: spec.limits";
const NO_CRD: &str = "the server could not find the requested resource";

struct World {
    reason: &'static str,
    /// Whether k3s tries again. Otherwise its log has one old failure.
    repeats: bool,
    is_reported: bool,
    is_shown_as_waiting: bool,
    check: Option<Result<(), String>>,
}

fn rejecting(reason: &'static str) -> World {
    World { reason, repeats: true, is_reported: false, is_shown_as_waiting: false, check: None }
}

impl Story for World {
    type Driver = super::ManifestDriver;
    const STEPS: &[Expected] = &[];
    /// Its only call reads the journal. That has a time in its arguments, so its name is hidden.
    const BEST_EFFORT: &[&str] = &["*"];

    fn list() -> Vec<Self> {
        vec![rejecting(INVALID)]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(FILE, "new");
        outside.api.put(ADD_ON, json!({ "spec": { "checksum": digest_of("old") } }));
    }

    fn run_command(&mut self, _: &mut Outside, line: &str) -> Option<String> {
        let round = if self.repeats { clock::since_boot().as_secs() / 15 } else { 0 };
        let failure = format!("Failed to process config: failed to process /{FILE}: {}", self.reason);
        line.starts_with("journalctl").then(|| format!("time={round} level=error msg={failure:?}\n"))
    }

    fn read_status(&mut self, status: &Status) {
        let mut findings = status.notes.iter().filter(|why| why.rule == Rule::ManifestRejected);
        self.is_reported = findings.any(|why| why.detail.contains(self.reason));
        self.is_shown_as_waiting = status.notes.iter().any(|why| why.rule == Rule::ManifestWaits);
        self.check = status.checks.get(&Subject::Manifests).cloned();
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        self.is_reported
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        outside.has(FILE)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_missing_crd_is_reported_after_ten_minutes_and_until_k3s_applies_the_manifest() {
    let mut machine = Machine::new(rejecting(NO_CRD));
    let mut seconds = 0;
    machine.run_until("it is reported", |machine| {
        seconds += TICK.as_secs();
        machine.is_at_goal()
    });
    assert!((600..660).contains(&seconds), "{seconds}");

    let applied = json!({ "spec": { "checksum": digest_of("new") } });
    machine.with_story(|_, outside| outside.api.put(ADD_ON, applied));
    machine.run_until("it is over", |machine| !machine.is_at_goal());
}

#[test]
fn a_missing_crd_is_shown_as_a_wait_within_a_minute() {
    let mut machine = Machine::new(rejecting(NO_CRD));
    let mut seconds = 0;
    machine.run_until("it is shown", |machine| {
        seconds += TICK.as_secs();
        machine.with_story(|world, _| world.is_shown_as_waiting)
    });
    assert!(seconds <= 60 && !machine.is_at_goal(), "{seconds}");
}

#[test]
fn a_check_that_fails_gives_its_cause_to_the_status() {
    let mut machine = Machine::new(rejecting(INVALID));
    let check = |machine: &Machine<World>| machine.with_story(|world, _| world.check.clone());
    machine.run_until("it has worked", |machine| check(machine) == Some(Ok(())));

    machine.with_story(|_, outside| outside.api.put(ADD_ON, json!({ "metadata": { "labels": "no map" } })));
    machine.run_until("it has failed", |machine| matches!(check(machine), Some(Err(_))));
}

#[test]
fn an_old_failure_in_the_log_is_not_reported() {
    let mut machine = Machine::new(World { repeats: false, ..rejecting(INVALID) });
    for _ in 0..30 {
        machine.tick();
        assert!(!machine.is_at_goal());
    }
}

#[test]
fn a_manifest_that_was_never_applied_is_reported_although_the_log_has_no_reason() {
    let mut machine = Machine::new(World { repeats: false, ..rejecting("its log has no reason") });
    machine.with_story(|_, outside| outside.api.put(ADD_ON, json!({ "spec": {} })));
    let mut seconds = 0;
    machine.run_until("it is reported", |machine| {
        seconds += TICK.as_secs();
        machine.is_at_goal()
    });
    assert!((600..660).contains(&seconds), "{seconds}");
}
