//! Longhorn rebuilds one of two volumes.

use muster_core::config::Settings;
use muster_core::decide::Observed;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::{
    Expected, Machine, Outside, Request, Story, TICK, peers_act, reply, survives_every_fault,
};

const VOLUMES: &str = "/apis/longhorn.io/v1beta2/namespaces/longhorn-system/volumes";

struct World {
    entry: &'static str,
    rebuilds: bool,
    is_rebuilt: bool,
    is_claimed_met: bool,
}

fn waiting_for(entry: &'static str) -> World {
    World { entry, rebuilds: true, is_rebuilt: false, is_claimed_met: false }
}

fn longhorn() -> World {
    waiting_for("volumes.longhorn.io .status.robustness!=degraded")
}

fn set_robustness(outside: &mut Outside, name: &str, robustness: &str) {
    outside.api.put(&format!("{VOLUMES}/{name}"), json!({ "status": { "robustness": robustness } }));
}

impl Story for World {
    type Driver = super::WaitDriver;
    const STEPS: &[Expected] = &[];
    const BEST_EFFORT: &[&str] = &["GET"];

    fn list() -> Vec<Self> {
        vec![
            longhorn(),
            waiting_for("volumes.longhorn.io/data -n longhorn-system .status.robustness=healthy"),
        ]
    }

    fn is_effect(call: &str) -> bool {
        call.contains("longhorn.io")
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        set_robustness(outside, "detached", "unknown");
        set_robustness(outside, "data", "degraded");
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        settings.wait_for.requirements = vec![self.entry.parse().unwrap()];
    }

    /// The group's preferred version lacks the resource.
    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        let path = request.uri().path();
        if path == "/apis/longhorn.io" {
            let describe =
                |name: &str| json!({ "version": name, "groupVersion": format!("longhorn.io/{name}") });
            let group = json!({ "name": "longhorn.io", "versions": [describe("v1"), describe("v1beta2")] });
            return Some(reply(200, group));
        }
        let is_unknown = path.starts_with("/apis/longhorn.io/v1/") || path == "/apis/longhorn.com";
        is_unknown.then(|| reply(404, "404 page not found"))
    }

    fn pass_time(&mut self, outside: &mut Outside, claim: &Claim, seen: &Observed) {
        self.is_claimed_met = claim.restart.wait_for.as_ref().is_some_and(|verdict| verdict.unmet.is_none());
        if self.rebuilds && !self.is_claimed_met && peers_act(seen) {
            set_robustness(outside, "data", "healthy");
            self.is_rebuilt = true;
        }
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        self.is_claimed_met
    }

    fn is_safe(&self, _: &Outside) -> bool {
        self.is_rebuilt || !self.is_claimed_met
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn the_alarm_comes_at_the_limit_and_names_the_cause() {
    for (world, cause) in [
        (World { rebuilds: false, ..longhorn() }, "longhorn-system/data has .status.robustness=degraded"),
        (waiting_for("volumes.longhorn.com .status.robustness!=degraded"), "no such resource"),
        (waiting_for("volumes.longhorn.io/other -n longhorn-system condition=Ready"), "no such object"),
    ] {
        let mut machine = Machine::new(world);
        let mut seconds = 0;
        while !machine.shows("has been unmet") {
            machine.tick();
            seconds += TICK.as_secs();
            assert!(seconds < 1_860 && !machine.is_at_goal(), "{cause}");
        }
        assert!(seconds >= 1_800 && machine.shows(cause), "{cause}");
    }
}
