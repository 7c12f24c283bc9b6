//! A cluster gets its first key, and a person rotates a later one.

use muster_core::config::Settings;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::gossip::{Claim, KeysClaim};
use muster_core::ledger::Record;
use muster_core::types::KeyState;
use muster_k3s::config::started::Started;
use muster_k3s::secrets::key_file;
use muster_policies::secrets_key::{KeysRequest, KeysSeen, SecretsKey};
use muster_sys::edge::http::HttpResponse;
use muster_sys::edge::http::testing::Authority;
use serde_json::{Value, json};

use muster_daemon::engine::requests;
use muster_daemon::engine::testing::Need::{Answers, Configuration, Lease, Members, Nodes, Own, Turn};
use muster_daemon::engine::testing::{
    Expected, Outside, OwnFact, Request, Story, nodes_of, peers_act, reply, survives_every_fault,
};

const STAGES: [&str; 4] = ["start-a", "prepare-b", "rotate-c", "reencrypt_finished-d"];

fn keys_at(stage: usize) -> KeyState {
    KeyState(STAGES[stage].to_owned())
}

#[derive(Default)]
struct World {
    is_first_key: bool,
    // These are places in `STAGES`.
    on_disk: usize,
    loaded: usize,
    of_others: usize,
}

impl World {
    fn write_keys(&self, outside: &Outside) {
        let counts = if self.is_first_key { [0, 1, 1, 1] } else { [1, 2, 2, 1] };
        let provider = json!({ "aescbc": { "keys": vec![json!({}); counts[self.on_disk]] } });
        let file = key_file::path(&outside.paths);
        outside.write(&file, json!({ "resources": [{ "providers": [provider] }] }).to_string());
        outside.write(file.with_file_name("encryption-state.json"), STAGES[self.on_disk]);
    }
}

impl Story for World {
    type Driver = super::KeysDriver;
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

    fn list() -> Vec<Self> {
        vec![Self { is_first_key: true, ..Self::default() }, Self::default()]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let paths = &outside.paths;
        outside.write(paths.config(), "secrets-encryption: true\n");
        outside.write(&paths.binary, "k3s");
        outside.write(paths.data_dir.join("server/tls/server-ca.crt"), Authority::new("k3s").pem());
        self.write_keys(outside);
        Started::record_start(paths);
        if !self.is_first_key {
            requests::submit(&paths.state_dir, &KeysRequest { from: keys_at(0) }).unwrap();
        }
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        settings.k3s.server_config.insert(key_file::FLAG.to_owned(), json!(true));
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        for (node, stage) in nodes_of(readings).iter_mut().zip([self.on_disk, self.of_others, self.of_others])
        {
            node.keys = Some(keys_at(stage));
        }
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        match request.uri().path() {
            "/v3/kv/range" => {}
            "/v1-k3s/encrypt/config" => {
                let body: Value = serde_json::from_slice(request.body()).unwrap();
                if let Some(step) = body["stage"].as_str() {
                    self.on_disk = STAGES.iter().position(|stage| stage.starts_with(&step[..6])).unwrap();
                    self.write_keys(outside);
                }
            }
            _ => return None,
        }
        Some(reply(200, "{}"))
    }

    fn follow_core(&mut self, outside: &mut Outside, act: &Act, _: &Observed) {
        if matches!(act, Act::Restart { .. }) {
            self.loaded = self.on_disk;
            Started::record_start(&outside.paths);
        }
    }

    fn pass_time(&mut self, _: &mut Outside, claim: &Claim, seen: &Observed) {
        if let Some(KeysClaim { loaded: Some(keys) }) = &claim.restart.keys
            && peers_act(seen)
        {
            self.of_others = STAGES.iter().position(|stage| *stage == keys.0).unwrap();
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        [self.loaded, self.of_others] == [3, 3]
            && requests::read::<KeysRequest>(&outside.paths.state_dir).is_absent()
    }

    /// No server is more than one step behind.
    fn is_safe(&self, _: &Outside) -> bool {
        [self.loaded, self.of_others].iter().all(|stage| (*stage..=stage + 1).contains(&self.on_disk))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
