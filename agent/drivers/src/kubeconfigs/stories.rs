//! A kubeconfig was issued here while the API was down. The ConfigMap is missing, or has two other kubeconfigs.

use muster_core::identity::issued::IssuedKubeconfig;
use muster_core::ledger::Record;
use muster_daemon::engine::testing::{Expected, Outside, Story, survives_every_fault};
use serde_json::json;

const CONFIG_MAP: &str = "/api/v1/namespaces/kube-system/configmaps/muster-kubeconfigs";
const COPY: &str = "var/lib/muster/kubeconfigs.json";
const YEAR_2100: i64 = 4_102_444_800;

enum World {
    WithoutConfigMap,
    WithConfigMap,
}

fn issue(user: &str, expires_unix: i64) -> IssuedKubeconfig {
    IssuedKubeconfig { user: user.into(), group: None, issued_unix: 0, expires_unix, issued_on: None }
}

fn pending_file() -> String {
    format!("var/lib/muster/new-kubeconfigs/{}-0.json", issue("jane", YEAR_2100).key())
}

fn is_on_disk(outside: &Outside, user: &str) -> bool {
    outside.read(COPY).is_some_and(|text| text.contains(user))
}

fn is_in_api(outside: &Outside, user: &str) -> bool {
    outside.api.has(CONFIG_MAP) && outside.api.get(CONFIG_MAP)["data"].to_string().contains(user)
}

impl Story for World {
    type Driver = super::RecordDriver;
    const STEPS: &[Expected] = &[
        Expected::new("Save", &[]).also_in_pause(),
        Expected::new("Publish", &[]).also_in_pause(),
        Expected::new("Forget", &[]).also_in_pause(),
    ];

    fn list() -> Vec<Self> {
        vec![Self::WithoutConfigMap, Self::WithConfigMap]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(pending_file(), json!(issue("jane", YEAR_2100)).to_string());
        if let Self::WithConfigMap = self {
            let others = [issue("bob", YEAR_2100), issue("gone", 1)];
            let data =
                serde_json::Map::from_iter(others.map(|one| (one.key(), json!(one).to_string().into())));
            outside.api.put(CONFIG_MAP, json!({ "data": data }));
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        let has_others = matches!(self, Self::WithoutConfigMap) || is_on_disk(outside, "bob");
        has_others
            && is_in_api(outside, "jane")
            && !is_in_api(outside, "gone")
            && !outside.has(pending_file())
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        let keeps_others = matches!(self, Self::WithoutConfigMap) || is_in_api(outside, "bob");
        keeps_others && (outside.has(pending_file()) || is_on_disk(outside, "jane"))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
