//! etcd has much data, is full, or has a fragmented file.

use muster_backup::snapshot::testing::snapshot;
use muster_core::decide::{Act, Observed};
use muster_core::ledger::Record;
use muster_policies::etcd_space::EtcdSpace;
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};

use muster_daemon::engine::testing::Need::{Answers, Configuration, Members, Own, Turn};
use muster_daemon::engine::testing::{
    Expected, Fault, Machine, Outside, OwnFact, Request, Story, TICK, Target, reply, survives_every_fault,
};

const QUOTA: u64 = 100;

struct World {
    file: u64,
    in_use: u64,
    /// The bytes of the current values.
    live: u64,
    has_alarm: bool,
    is_measured: bool,
}

impl World {
    fn describe(&self) -> Value {
        json!({
            "header": { "revision": "1" },
            "dbSize": self.file.to_string(),
            "dbSizeInUse": self.in_use.to_string(),
            "errors": Vec::from_iter(self.has_alarm.then_some("memberID:1 alarm:NOSPACE ")),
        })
    }
}

impl Story for World {
    type Driver = super::SpaceDriver;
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

    fn list() -> Vec<Self> {
        let story =
            |file, in_use, live| Self { file, in_use, live, has_alarm: file == QUOTA, is_measured: false };
        vec![story(85, 85, 84), story(100, 100, 20), story(85, 20, 20)]
    }

    fn is_effect(call: &str) -> bool {
        !["GET /metrics", "POST /v3/maintenance/status", "POST /v3/cluster/member/list"].contains(&call)
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let database = outside.paths.data_dir.join(super::DATABASE);
        outside.write(&database, "");
        snapshot(&database, &[("/registry/configmaps/shop/large", Some("data"))]);
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        match request.uri().path() {
            "/metrics" => return Some(reply(200, format!("etcd_server_quota_backend_bytes {QUOTA}\n"))),
            "/v3/maintenance/status" => return Some(reply(200, self.describe())),
            "/v3/cluster/member/list" => {
                return Some(reply(200, json!({ "members": [{ "ID": "1", "name": "node1" }] })));
            }
            "/v3/kv/compaction" => self.in_use = self.live,
            "/v3/maintenance/defragment" => self.file = self.in_use,
            "/v3/maintenance/alarm" => self.has_alarm = false,
            _ => return None,
        }
        Some(reply(200, "{}"))
    }

    fn follow_core(&mut self, _: &mut Outside, act: &Act, _: &Observed) {
        if matches!(act, Act::Restart { .. }) {
            self.file = self.in_use;
        }
    }

    fn read_status(&mut self, status: &muster_core::status::Status) {
        self.is_measured =
            status.vitals.etcd.iter().flat_map(|etcd| &etcd.largest).any(|one| one.kind == "configmaps");
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        !self.has_alarm && (self.file == self.live || self.is_measured)
    }

    /// The alarm stays while the file is full.
    fn is_safe(&self, _: &Outside) -> bool {
        self.has_alarm || self.file < QUOTA
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn etcd_is_asked_more_often_under_its_alarm() {
    let count_readings = |file, has_alarm| {
        let mut machine =
            Machine::new(World { file, in_use: file, live: file, has_alarm, is_measured: false });
        for _ in 0..12 {
            machine.tick();
        }
        machine.with_story(|_, outside| outside.requests.clear());
        for _ in 0..60 / TICK.as_secs() {
            machine.tick();
        }
        let is_reading = |request: &&String| *request == "POST /v3/maintenance/status";
        machine.with_story(|_, outside| outside.requests.iter().filter(is_reading).count())
    };

    let in_a_minute = [count_readings(20, false), count_readings(85, false), count_readings(QUOTA, true)];
    assert!(matches!(in_a_minute, [5..=7, 5..=12, 20..=40]), "{in_a_minute:?}");
}

#[test]
fn a_step_that_keeps_failing_is_repeated_with_pauses() {
    const COMPACT: &str = "POST /v3/kv/compaction";
    let mut machine = Machine::new(World::list().remove(0));
    machine.set_fault(Some(Fault::Fail(Target::Effect { call: COMPACT.to_owned(), earlier: 0 })));
    for _ in 0..120 {
        machine.tick();
    }

    let attempts = machine.effects().iter().filter(|call| *call == COMPACT).count();
    assert!((20..=60).contains(&attempts), "{attempts} attempts in ten minutes");
}
