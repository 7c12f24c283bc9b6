//! The binding is missing, is that of an earlier token, or was changed by hand.

use muster_core::config::testing::settings;
use muster_core::decide::Readings;
use muster_core::identity::access::admin_group;
use muster_core::ledger::Record;
use muster_policies::admin_binding::{AdminBinding, BoundSubject};
use serde_json::{Value, json};

use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{Expected, Outside, OwnFact, Story, claims_of, survives_every_fault};

const BINDING: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/muster-admins";
const USERS_BINDING: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/jane";

struct World(Option<Value>);

fn token_id() -> String {
    settings(&[]).token_id()
}

fn build_binding(role: &str, token: &str) -> Value {
    json!({ "roleRef": { "name": role }, "subjects": [{ "kind": "Group", "name": admin_group(token) }] })
}

impl Story for World {
    type Driver = super::BindingDriver;
    const STEPS: &[Expected] = &[
        Expected::new("Create", &[Own("bound")]).also_in_pause(),
        Expected::new("Replace", &[Own("bound")]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "bound",
        make_unknown: |readings| readings.features.get_mut::<AdminBinding>().bound = BoundSubject::Unknown,
    }];

    fn list() -> Vec<Self> {
        [None, Some(build_binding("cluster-admin", "old")), Some(build_binding("view", &token_id()))]
            .map(Self)
            .into()
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.api.put(USERS_BINDING, build_binding("view", "old"));
        if let Some(binding) = self.0.clone() {
            outside.api.put(BINDING, binding);
        }
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        let certificate = readings.record.certificate.clone();
        for other in claims_of(readings) {
            other.certificate = certificate.clone();
            other.token.uses = Some(token_id());
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        let binding = outside.api.get(BINDING);
        binding["roleRef"]["name"] == "cluster-admin"
            && binding["subjects"][0]["name"] == admin_group(&token_id())
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        outside.api.has(USERS_BINDING)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
