//! Node 1 is a server, node 2 a spare and node 3 a worker. Each story begins with one thing out of place.

use muster_core::decide::{Observed, Readings};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Record;
use muster_core::types::labels::CLUSTER_TOKEN;
use muster_kube::CONTROL_PLANE;
use muster_kube::protection::confinement::NAME;
use muster_policies::add_on_placement::{AddOnPlacement, MOVED_FROM};
use muster_sys::edge::clock;
use serde_json::{Value, json};

use muster_daemon::engine::testing::Need::{Answers, Lease, Own};
use muster_daemon::engine::testing::{Expected, Outside, OwnFact, Story, claims_of, survives_every_fault};

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicybindings";
const SERVER: &str = "/api/v1/nodes/node1";
const SPARE: &str = "/api/v1/nodes/node2";
const WORKER: &str = "/api/v1/nodes/node3";
const POD: &str = "/api/v1/namespaces/kube-system/pods/old";
const TRAEFIK: &str = "/apis/apps/v1/namespaces/kube-system/deployments/traefik";

#[derive(Clone, Copy, PartialEq, Eq)]
enum World {
    UnlabelledSpare,
    TraefikOnWorker,
    EndedJobOnWorker,
    OverdueJobOnWorker,
    /// The servers have got a taint that a confined pod does not tolerate.
    NewTaint,
}

fn build_pod(account: &str, owner_kind: &str, owner: &str) -> Value {
    let created = clock::utc(clock::wall_seconds() - 3_600) + "Z";
    json!({
        "metadata": { "creationTimestamp": created, "ownerReferences": [{ "kind": owner_kind, "name": owner }] },
        "spec": { "serviceAccountName": account, "nodeName": "node3" },
    })
}

fn has_policy(outside: &Outside) -> bool {
    [POLICIES, BINDINGS].iter().all(|kind| outside.api.has(&format!("{kind}/{NAME}")))
}

fn is_labelled(outside: &Outside, node: &str) -> bool {
    outside.api.get(node)["metadata"]["labels"][CLUSTER_TOKEN].is_string()
}

impl Story for World {
    type Driver = super::PlacementDriver;
    const STEPS: &[Expected] = &[
        Expected::new("WritePolicy", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("LabelNodes", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("DeleteIdlePods", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("AddTolerations", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("RestartDeployment", &[Own("cluster"), Lease, Answers]),
        Expected::new("StopJob", &[Own("cluster"), Lease, Answers]),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "cluster",
        make_unknown: |readings| readings.features.get_mut::<AddOnPlacement>().cluster = None,
    }];

    fn list() -> Vec<Self> {
        use World::{EndedJobOnWorker, NewTaint, OverdueJobOnWorker, TraefikOnWorker, UnlabelledSpare};
        vec![UnlabelledSpare, TraefikOnWorker, EndedJobOnWorker, OverdueJobOnWorker, NewTaint]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let api = &mut outside.api;
        api.merge(SERVER, &json!({ "metadata": { "labels": { CONTROL_PLANE: "true" } } }));
        if *self == Self::UnlabelledSpare {
            return;
        }
        api.merge(SPARE, &json!({ "metadata": { "labels": { CLUSTER_TOKEN: "true" } } }));

        let mut pod = build_pod("helm-traefik", "Job", "helm-install-traefik");
        pod["metadata"]["labels"] = json!({ "helmcharts.helm.cattle.io/chart": "traefik" });
        match self {
            Self::TraefikOnWorker => {
                api.put(TRAEFIK, json!({}));
                pod = build_pod("traefik", "ReplicaSet", "traefik-1");
            }
            Self::EndedJobOnWorker => pod["status"]["phase"] = json!("Succeeded"),
            Self::NewTaint => {
                api.merge(
                    SERVER,
                    &json!({ "spec": { "taints": [{ "key": "own", "effect": "NoSchedule" }] } }),
                );
                let terms = json!([{ "matchExpressions": [{ "key": CLUSTER_TOKEN, "operator": "Exists" }] }]);
                pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                    json!({ "nodeSelectorTerms": terms });
                pod["spec"]["nodeName"] = json!("node1");
                pod["spec"]["tolerations"] = json!([{ "key": "earlier", "operator": "Exists" }]);
            }
            Self::UnlabelledSpare | Self::OverdueJobOnWorker => {}
        }
        api.put(POD, pod);
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        for claim in claims_of(readings) {
            (claim.role, claim.ready) = (Role::Agent, Some(true));
            claim.token.worker = claim.name == "node3";
        }
    }

    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, _: &Observed) {
        if outside.api.get(TRAEFIK)["spec"]["template"]["metadata"]["annotations"][MOVED_FROM] == "traefik-1"
        {
            outside.api.remove(POD);
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        let tolerations = &outside.api.get(POD)["spec"]["tolerations"];
        let is_in_place = match self {
            Self::UnlabelledSpare => is_labelled(outside, SPARE),
            Self::NewTaint => tolerations[0]["key"] == "earlier" && tolerations[1]["key"] == "own",
            _ => !outside.api.has(POD),
        };
        is_in_place && has_policy(outside)
    }

    /// A running pod is replaced only once its successor will be confined.
    fn is_safe(&self, outside: &Outside) -> bool {
        let is_running = matches!(self, Self::TraefikOnWorker | Self::OverdueJobOnWorker);
        !is_labelled(outside, WORKER) && (!is_running || outside.api.has(POD) || has_policy(outside))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
