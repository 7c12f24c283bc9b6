//! The claim shop/data moves from node2 to node3, against an API that stops answering at any request.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::types::{Secret, lock};
use muster_sys::edge::http::ClientCertificate;
use muster_sys::edge::seam::{self, Seam};
use serde_json::{Value, json};

use super::*;
use muster_daemon::engine::testing::{Api, Request};

const CLAIM: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/data";
const VOLUME: &str = "/api/v1/persistentvolumes/pv";
const POD: &str = "/api/v1/namespaces/shop/pods/db-0";
const POLICY: &str = "persistentVolumeReclaimPolicy";

#[derive(Default)]
struct State {
    api: Api,
    /// How many more requests arrive. `None` for all.
    budget: Option<usize>,
    /// Something that happens once the old volume is gone.
    meanwhile: Option<fn(&mut Api)>,
}

struct Cluster {
    state: Mutex<State>,
    directory: tempfile::TempDir,
}

impl Seam for Cluster {
    fn since_boot(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_milliseconds(&self) -> i64 {
        1_800_000_000_000
    }

    fn root(&self) -> PathBuf {
        self.directory.path().to_owned()
    }

    fn admit_change(&self, verb: &str, path: &Path) -> io::Result<()> {
        panic!("the command must not {verb} {path:?}")
    }

    fn run_command(&self, line: &str) -> io::Result<String> {
        panic!("the command must not run {line}")
    }

    fn answer(&self, request: &Request) -> io::Result<hyper::Response<Vec<u8>>> {
        let state = &mut *lock(&self.state);
        if let Some(budget) = &mut state.budget {
            *budget = budget.checked_sub(1).ok_or(io::ErrorKind::ConnectionRefused)?;
        }
        let answer = state.api.answer(request);
        run_controllers(state);
        Ok(hyper::Response::builder().status(answer.status).body(answer.body).unwrap())
    }
}

/// What Kubernetes does about a change, and the invariant that keeps a provisioner from deleting the data.
fn run_controllers(State { api, meanwhile, .. }: &mut State) {
    let volume = api.get(VOLUME).clone();
    let is_deleted = !volume["metadata"]["deletionTimestamp"].is_null();
    if is_deleted || (api.has(VOLUME) && !api.has(CLAIM)) {
        assert_eq!(volume["spec"][POLICY], "Retain");
    }

    if is_deleted && volume["metadata"]["finalizers"].is_null() {
        api.remove(VOLUME);
        if let Some(happen) = meanwhile.take() {
            happen(api);
        }
    }
    if api.has(CLAIM) {
        let is_bound = api.get(VOLUME)["spec"]["claimRef"]["uid"] == "c1";
        api.merge(CLAIM, &json!({ "status": { "phase": if is_bound { "Bound" } else { "Lost" } } }));
    }
}

fn pin_to(node: &str) -> Value {
    let pin = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
    json!({ "required": { "nodeSelectorTerms": [{ "matchExpressions": [pin] }] } })
}

fn start_pod(api: &mut Api) {
    let owner = json!({ "kind": "StatefulSet", "name": "db", "controller": true });
    let spec =
        json!({ "nodeName": "node2", "volumes": [{ "persistentVolumeClaim": { "claimName": "data" } }] });
    api.put(POD, json!({ "metadata": { "uid": "p1", "ownerReferences": [owner] }, "spec": spec }));
}

impl Cluster {
    fn new() -> Arc<Self> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("rows"), "1").unwrap();

        let mut api = Api::default();
        for node in ["node2", "node3"] {
            let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
            api.put(&format!("/api/v1/nodes/{node}"), json!({ "status": status }));
        }
        api.put(CLAIM, json!({ "metadata": { "uid": "c1" }, "spec": { "volumeName": "pv" } }));
        let spec = json!({
            "claimRef": { "namespace": "shop", "name": "data", "uid": "c1" },
            "hostPath": { "path": directory.path(), "type": "DirectoryOrCreate" },
            "nodeAffinity": pin_to("node2"),
            POLICY: "Delete",
        });
        api.put(
            VOLUME,
            json!({ "metadata": { "finalizers": ["kubernetes.io/pv-protection"] }, "spec": spec }),
        );

        let cluster = Arc::new(Self { state: Mutex::new(State { api, ..State::default() }), directory });
        seam::install(Some(cluster.clone()));
        cluster
    }

    fn get(&self, path: &str) -> Value {
        lock(&self.state).api.get(path).clone()
    }

    fn assert_bound_to(&self, node: &str) {
        let spec = &self.get(VOLUME)["spec"];
        assert_eq!((&spec["nodeAffinity"], &spec[POLICY]), (&pin_to(node), &json!("Delete")));
        assert_eq!(spec["hostPath"], json!({ "path": self.directory.path(), "type": "Directory" }));
        assert_eq!(self.get(CLAIM)["status"]["phase"], "Bound");
        assert!(lock(&self.state).api.list("/api/v1/configmaps").is_empty());
    }
}

async fn rebind_on(node: &str) -> anyhow::Result<()> {
    let http = Http::new();
    let certificate = ClientCertificate::new("", &Secret::new(String::new()));
    let api = KubeApi::new(&http, ([127, 0, 0, 1], 6443).into(), Vec::new(), certificate);

    let (plan, target) = check(&api, &parse_claim("shop/data").unwrap(), node, &[]).await?;
    move_claim(&api, &plan, &target, &[]).await
}

async fn expect_refusal(words: &str) {
    let refusal = format!("{:#}", rebind_on("node3").await.unwrap_err());
    assert!(refusal.contains(words), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_at_any_request_the_same_command_finishes_or_goes_back() {
    for second_node in ["node3", "node2"] {
        for budget in 0.. {
            let cluster = Cluster::new();
            lock(&cluster.state).budget = Some(budget);
            if rebind_on("node3").await.is_ok() {
                assert!(budget > 10, "the requests were not counted");
                cluster.assert_bound_to("node3");
                break;
            }

            lock(&cluster.state).budget = None;
            rebind_on(second_node).await.unwrap();
            cluster.assert_bound_to(second_node);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_data_stays_if_the_claim_is_deleted_meanwhile() {
    let cluster = Cluster::new();
    lock(&cluster.state).meanwhile = Some(|api| api.remove(CLAIM));

    expect_refusal("deleted meanwhile").await;
    assert_eq!(cluster.get(VOLUME)["spec"][POLICY], "Retain");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_starts_on_the_old_node_after_the_check_stops_the_move() {
    let cluster = Cluster::new();
    lock(&cluster.state).meanwhile = Some(start_pod);

    expect_refusal("shop/db-0 may still write").await;
    assert!(cluster.get(VOLUME).is_null() && !cluster.get(POD).is_null());
}

#[tokio::test(start_paused = true)]
async fn a_pod_on_the_old_node_holds_the_claim_unless_it_waits_for_the_directory() {
    let cluster = Cluster::new();
    start_pod(&mut lock(&cluster.state).api);
    let before = cluster.get(VOLUME);
    expect_refusal("shop/db-0 may still write").await;
    assert_eq!(cluster.get(VOLUME), before);

    let message =
        r#"MountVolume.NewMounter initialization failed for volume "pv" : path "/a" does not exist"#;
    let event = json!({ "reason": "FailedMount", "message": message, "involvedObject": { "uid": "p1" } });
    lock(&cluster.state).api.put("/api/v1/namespaces/shop/events/e", event);
    rebind_on("node3").await.unwrap();
    cluster.assert_bound_to("node3");
    assert!(cluster.get(POD).is_null(), "it would wait on node2 for ever");
}

#[tokio::test(start_paused = true)]
async fn a_missing_or_empty_directory_is_refused() {
    let cluster = Cluster::new();
    std::fs::remove_file(cluster.directory.path().join("rows")).unwrap();
    expect_refusal("is empty").await;

    std::fs::remove_dir(cluster.directory.path()).unwrap();
    expect_refusal("is missing").await;
}

#[test]
fn a_claim_has_a_namespace_and_a_name() {
    assert!(parse_claim("shop/data-db-0").is_ok());
    for text in ["data", "shop/", "/data", "shop/..", "shop/a/b", "shop/a?b", "Shop/data"] {
        assert!(parse_claim(text).is_err(), "{text}");
    }
}

/// Deletes a Node, after local-path or an operator has created the volume.
async fn delete_node(cluster: &Cluster, node: &str, provisioner: Option<&str>) -> bool {
    let annotations = json!({ "pv.kubernetes.io/provisioned-by": provisioner, "holder": "node2" });
    let bound = json!({ "metadata": { "annotations": annotations }, "status": { "phase": "Bound" } });
    lock(&cluster.state).api.merge(VOLUME, &bound);

    let http = Http::new();
    let certificate = ClientCertificate::new("", &Secret::new(String::new()));
    let api = KubeApi::new(&http, ([127, 0, 0, 1], 6443).into(), Vec::new(), certificate);
    let uid = cluster.get(&format!("/api/v1/nodes/{node}"))["metadata"]["uid"].clone();
    api.delete_node(node, uid.as_str().unwrap()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn the_next_machine_of_a_name_does_not_create_the_directory_of_a_provisioned_volume() {
    const LOCAL_PATH: Option<&str> = Some("rancher.io/local-path");
    let cluster = Cluster::new();
    assert!(delete_node(&cluster, "node2", LOCAL_PATH).await);
    cluster.assert_bound_to("node2");
    assert_eq!(cluster.get(VOLUME)["metadata"]["annotations"]["holder"], "node2");

    for (node, provisioner) in [("node3", LOCAL_PATH), ("node2", None)] {
        let cluster = Cluster::new();
        assert!(delete_node(&cluster, node, provisioner).await);
        assert_eq!(cluster.get(VOLUME)["spec"]["hostPath"]["type"], "DirectoryOrCreate");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rebind_follows_a_deletion_of_the_node_that_has_crashed_at_any_request() {
    for budget in 0.. {
        let cluster = Cluster::new();
        lock(&cluster.state).budget = Some(budget);
        if delete_node(&cluster, "node2", Some("rancher.io/local-path")).await {
            assert!(budget > 10, "the requests were not counted");
            break;
        }

        lock(&cluster.state).budget = None;
        rebind_on("node3").await.unwrap();
        cluster.assert_bound_to("node3");
    }
}
