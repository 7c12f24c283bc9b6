//! The token has new passwords, and all three servers run with the old ones.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_core::config::Settings;
use muster_core::config::testing::settings;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::gossip::Claim;
use muster_core::identity::{GroupToken, successor};
use muster_core::k3s::K3sRole;
use muster_k3s::etcd::bootstrap;
use muster_k3s::passwords::PasswordHistory;
use muster_policies::passwords::{Passwords, choose_password_for_files};
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};

use muster_daemon::engine::testing::Need::{Answers, Configuration, Members, Own, Turn};
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, claims_of, peers_act, reply, survives_every_fault,
};

struct World {
    token: GroupToken,
    history: PasswordHistory,
    /// The entries in etcd, in Base64.
    stored: BTreeMap<String, Value>,
    configured: String,
    running: String,
    of_others: String,
    /// Whether a transaction finds no entry for the new password.
    loses_new_entry: bool,
}

fn key_of(id: &str) -> String {
    STANDARD.encode(format!("{}{id}", bootstrap::PREFIX))
}

impl World {
    fn write_files(&self, outside: &Outside) {
        let password = |id| self.history.by_id(id).unwrap().server.expose();
        outside.write(outside.paths.token_file(K3sRole::Server), password(&self.configured));
        outside.write(
            outside.paths.data_dir.join("server/cred/passwd"),
            format!("{},server,", password(&self.running)),
        );
    }

    fn commit(&mut self, transaction: &Value) {
        for condition in transaction["compare"].as_array().unwrap() {
            let key = condition["key"].as_str().unwrap();
            let is_lost = self.loses_new_entry && key == key_of(&self.history.newest().id());
            if (self.stored.contains_key(key) && !is_lost) != (condition["result"] == "GREATER") {
                return;
            }
        }
        for change in transaction["success"].as_array().unwrap() {
            match change["request_put"]["key"].as_str() {
                Some(key) => self.stored.insert(key.to_owned(), change["request_put"].clone()),
                None => self.stored.remove(change["request_delete_range"]["key"].as_str().unwrap()),
            };
        }
    }
}

impl Story for World {
    type Driver = super::PasswordDriver;
    const STEPS: &[Expected] = &[
        Expected::new("AddPassword", &[Own("entries")]).also_in_pause(),
        Expected::new("Restart", &[Own("running"), Members, Turn, Answers, Configuration]),
        Expected::new("RemoveOldPasswords", &[Own("entries"), Own("running"), Members]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "entries",
            make_unknown: |readings| {
                readings.features.get_mut::<Passwords>().ids.as_mut().unwrap().in_etcd = None
            },
        },
        OwnFact {
            name: "running",
            make_unknown: |readings| {
                readings.features.get_mut::<Passwords>().ids.as_mut().unwrap().running = None
            },
        },
    ];

    fn list() -> Vec<Self> {
        let mut ours = settings(&[]);
        let old = PasswordHistory::of(&ours).newest().clone();
        ours.token = GroupToken::Cluster(
            successor::next_with_passwords(ours.token.cluster().unwrap(), [7; 32]).unwrap(),
        );

        let value =
            bootstrap::seal(&old.server, json!({ "PasswdFile": {} }).to_string().into_bytes()).unwrap();
        let entry = json!({ "key": key_of(&old.id()), "value": STANDARD.encode(value) });
        vec![Self {
            history: PasswordHistory::of(&ours),
            token: ours.token,
            stored: [(key_of(&old.id()), entry)].into(),
            configured: old.id(),
            running: old.id(),
            of_others: old.id(),
            loses_new_entry: false,
        }]
    }

    fn is_effect(call: &str) -> bool {
        call != "POST /v3/kv/range"
    }

    fn configure(&mut self, outside: &Outside, settings: &mut Settings) {
        settings.token = self.token.clone();
        self.write_files(outside);
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        for other in claims_of(readings) {
            other.token.password = Some(self.of_others.clone());
        }
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        match request.uri().path() {
            "/v3/kv/range" => Some(reply(200, json!({ "kvs": Vec::from_iter(self.stored.values()) }))),
            "/v3/kv/txn" => {
                self.commit(&serde_json::from_slice(request.body()).unwrap());
                Some(reply(200, "{}"))
            }
            _ => None,
        }
    }

    fn follow_core(&mut self, outside: &mut Outside, act: &Act, seen: &Observed) {
        match act {
            Act::Configure { .. } => {
                self.configured = choose_password_for_files(seen.view_of().unwrap()).unwrap().into()
            }
            Act::Restart { .. } => self.running.clone_from(&self.configured),
            _ => return,
        }
        self.write_files(outside);
    }

    fn pass_time(&mut self, _: &mut Outside, claim: &Claim, seen: &Observed) {
        let new = self.history.newest().id();
        if peers_act(seen) && claim.token.password.as_ref() == Some(&new) {
            self.of_others = new;
        }
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        self.stored.keys().eq([&key_of(&self.history.newest().id())])
    }

    /// Every server could start after a power cut.
    fn is_safe(&self, _: &Outside) -> bool {
        [&self.configured, &self.running, &self.of_others]
            .iter()
            .all(|id| self.stored.contains_key(&key_of(id)))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn the_old_entry_stays_if_the_new_one_has_gone_since_the_decision() {
    let mut machine = Machine::new(World { loses_new_entry: true, ..World::list().remove(0) });
    machine.run_until("it would delete the old entry", |machine| machine.has_tried("RemoveOldPasswords"));
    assert_eq!(machine.with_story(|world, _| world.stored.len()), 2);
}
