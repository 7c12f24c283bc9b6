use std::cell::{Cell, RefCell};

use super::*;
use crate::objects::testing::stored;

#[test]
fn pods_of_daemon_sets_files_and_the_past_stay() {
    let pod = |name: &str, more: Value| {
        let mut pod = json!({"metadata": {"name": name, "namespace": "n"}, "status": {"phase": "Running"}});
        for (key, value) in more.as_object().into_iter().flatten() {
            pod["metadata"][key] = value.clone();
        }
        pod
    };
    let mut done = pod("done", json!({}));
    done["status"]["phase"] = json!("Succeeded");
    let list = [
        pod("web", json!({"ownerReferences": [{"kind": "ReplicaSet", "name": "a", "controller": true}]})),
        pod("bare", json!({})),
        pod("daemon", json!({"ownerReferences": [{"kind": "DaemonSet", "name": "a"}]})),
        pod("file", json!({"annotations": {"kubernetes.io/config.mirror": "x"}})),
        done,
    ]
    .map(stored);
    let names: Vec<String> = movable(&list).into_iter().map(|pod| pod.name).collect();
    assert_eq!(names, ["web", "bare"]);
    let stays = |pod: &Pod| !pod.controlled;
    let list = movable(&list);
    assert_eq!(list.iter().filter(|pod| stays(pod)).count(), 1, "an eviction would delete it for good");
}

#[test]
fn an_evicted_pod_counts_until_its_kubelet_lets_go_of_it() {
    let count = |grace: u32| {
        let meta =
            json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace });
        let list = [stored(json!({ "metadata": meta, "status": { "phase": "Failed" } }))];
        movable(&list).len()
    };
    assert_eq!((count(30), count(0)), (1, 0));
}

#[test]
fn an_evicted_pod_is_awaited_for_its_grace_period_and_no_longer() {
    let meta = json!({ "namespace": "n", "name": "db", "deletionTimestamp": "1970-01-01T00:10:00Z" });
    let remaining = movable(&[stored(json!({ "metadata": meta }))]);

    assert_eq!(stopping_pods(&remaining, 620).unwrap(), "the grace period of the pod n/db is not over");
    assert_eq!(stopping_pods(&remaining, 640), None);
}

const TIMEOUT: Duration = Duration::from_secs(60);
const SWITCHOVER: Duration = Duration::from_secs(20);
const DETACHING: Duration = Duration::from_secs(40);

fn pod(name: &str) -> Pod {
    let labels = match name {
        "manager" => json!({ "longhorn.io/component": "instance-manager" }),
        "primary" | "replica" => json!({ "cnpg.io/cluster": "shop", "cnpg.io/podRole": "instance" }),
        "pooler" => json!({ "cnpg.io/cluster": "shop", "cnpg.io/podRole": "pooler" }),
        "other-replica" => json!({ "cnpg.io/cluster": "wiki", "cnpg.io/podRole": "instance" }),
        _ if name.starts_with("twin") => json!({ "app": "twins" }),
        _ => json!({}),
    };
    let owners = json!([{ "kind": "Any", "name": "any", "controller": name != "bare" }]);
    let metadata =
        json!({ "name": name, "namespace": "n", "uid": name, "labels": labels, "ownerReferences": owners });
    let volumes = json!([{ "persistentVolumeClaim": { "claimName": name } }]);
    movable(&[stored(json!({ "metadata": metadata, "spec": { "volumes": volumes } }))]).remove(0)
}

/// A machine whose pods behave according to their names:
///
/// - `pinned` returns at once under its name, `slow` never stops, and `writer` takes 30 s to stop.
/// - A budget always protects `db-*`, and the dry runs for `unlucky` time out.
/// - CloudNativePG protects `primary` until the Node is cordoned and `replica` has left.
/// - Longhorn protects `manager` until the Node is cordoned and the volume of `writer` is detached.
/// - A budget lets one `twin-*` go, and the next one when its replacement is ready.
/// - An operator refuses the eviction of `vm`, and migrates it instead.
#[derive(Default)]
struct Machine {
    /// Each pod, and when it is gone.
    pods: RefCell<Vec<(Pod, Option<Instant>)>>,
    cordoned_at: Cell<Option<Instant>>,
    evicted: RefCell<Vec<String>>,
    has_last_replica: bool,
    /// How long the replacement of a twin needs to become ready. `None` if it fits on no other Node.
    twin_starts_in: Option<Duration>,
}

impl Machine {
    fn with(names: &[&str]) -> Self {
        Self { pods: RefCell::new(names.iter().map(|name| (pod(name), None)).collect()), ..Self::default() }
    }

    /// Whether the Node has been cordoned and without this pod for so long.
    fn is_rid_of(&self, name: &str, time: Duration) -> bool {
        let has_passed = |at: Option<Instant>| at.is_some_and(|at| Instant::now() >= at + time);
        has_passed(self.cordoned_at.get())
            && self.pods.borrow().iter().all(|(pod, gone_at)| pod.name != name || has_passed(*gone_at))
    }

    fn is_twin_missing(&self) -> bool {
        let is_replaced = |gone_at| self.twin_starts_in.is_some_and(|time| Instant::now() >= gone_at + time);
        let is_missing = |(pod, gone_at): &(Pod, Option<Instant>)| {
            pod.name.starts_with("twin") && gone_at.is_some_and(|at| !is_replaced(at))
        };
        self.pods.borrow().iter().any(is_missing)
    }

    fn end(&self, name: &str, after: Duration) {
        for (_, gone_at) in self.pods.borrow_mut().iter_mut().filter(|(pod, _)| pod.name == name) {
            gone_at.get_or_insert(Instant::now() + after);
        }
    }

    /// Why the pods that remain would block a reboot, and the evicted pods.
    async fn drain_for(&self, kind: Drain) -> (Option<String>, String) {
        let remaining = drain(self, &kind, TIMEOUT).await.unwrap();
        (find_reboot_blocker(&remaining), self.evicted.borrow().join(" "))
    }
}

impl DrainedNode for Machine {
    async fn cordon(&self) -> Result<(), KubeError> {
        self.cordoned_at.set(Some(Instant::now()));
        Ok(())
    }

    async fn movable_pods(&self) -> Result<Vec<Pod>, KubeError> {
        let pods = self.pods.borrow();
        let present = pods.iter().filter(|(_, gone_at)| gone_at.is_none_or(|at| Instant::now() < at));
        Ok(present.map(|(pod, gone_at)| Pod { terminating: gone_at.is_some(), ..pod.clone() }).collect())
    }

    async fn evict(&self, pod: &Pod, mode: EvictionMode) -> Result<(), String> {
        let name = pod.name.as_str();
        if name == "vm" && mode == EvictionMode::Real {
            self.end(name, SWITCHOVER);
        }
        let is_protected = match name {
            "primary" => !self.is_rid_of("replica", SWITCHOVER),
            "manager" => !self.is_rid_of("writer", DETACHING) || self.has_last_replica,
            _ if name.starts_with("twin") => self.is_twin_missing(),
            _ => name == "vm" || name.starts_with("db"),
        };
        if is_protected {
            return Err("The disruption budget needs it".to_owned());
        }
        if mode == EvictionMode::DryRun {
            return if name == "unlucky" { Err("the API did not answer".to_owned()) } else { Ok(()) };
        }

        self.evicted.borrow_mut().push(pod.uid.clone());
        let seconds_to_stop = match name {
            "slow" => 86_400,
            "writer" => 30,
            _ => 0,
        };
        self.end(name, Duration::from_secs(seconds_to_stop));
        if name.contains("pinned") {
            self.pods.borrow_mut().push((Pod { uid: format!("{name} again"), ..pod.clone() }, None));
        }
        Ok(())
    }

    async fn list_budgets(&self) -> Result<Vec<Budget>, KubeError> {
        let selector = json!({ "matchLabels": { "app": "twins" } });
        let budget = json!({ "metadata": { "namespace": "n" }, "spec": { "selector": selector } });
        Ok(Vec::from_iter(Budget::of(stored(budget))))
    }

    async fn find_last_longhorn_replica(&self, _: &str) -> Result<Option<String>, KubeError> {
        Ok(self.has_last_replica.then(|| "pvc-1".to_owned()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_returns_or_is_slow_is_evicted_once_and_holds_no_reboot() {
    let began = Instant::now();
    let drained = Machine::with(&["web", "pinned", "slow"]).drain_for(Drain::Reboot).await;
    assert_eq!(drained, (None, "web pinned slow".to_owned()));
    assert_eq!(began.elapsed(), TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_reboot_that_cannot_happen_evicts_no_pod() {
    let machine =
        Machine::with(&["web", "primary", "replica", "db-0", "db-1", "manager", "writer", "unlucky"]);
    let held = "Kubernetes refuses to evict the pod n/db-0 and 3 more (The disruption budget needs it)";
    assert_eq!(machine.drain_for(Drain::Reboot).await, (Some(held.to_owned()), String::new()));
    assert_eq!(machine.cordoned_at.get().unwrap().elapsed(), TIMEOUT);

    let machine = Machine::with(&["web", "bare"]);
    let held = "no controller would start the pod n/bare again";
    assert_eq!(machine.drain_for(Drain::Reboot).await, (Some(held.to_owned()), String::new()));
    assert_eq!(machine.cordoned_at.get(), None);
}

#[tokio::test(start_paused = true)]
async fn other_pods_move_only_once_a_shared_budget_has_let_its_pods_go() {
    const NAMES: [&str; 5] = ["web", "twin-0", "twin-1", "twin-2", "twin-3"];
    let (held, evicted) = Machine::with(&NAMES).drain_for(Drain::Reboot).await;
    assert!(held.unwrap().contains("n/twin-1"));
    assert_eq!(evicted, "twin-0");

    let machine = Machine { twin_starts_in: Some(TIMEOUT * 3 / 4), ..Machine::with(&NAMES) };
    let drained = machine.drain_for(Drain::Reboot).await;
    assert_eq!(drained, (None, "twin-0 twin-1 twin-2 web twin-3".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn pods_of_one_budget_that_return_to_the_node_hold_no_reboot() {
    let machine =
        Machine { twin_starts_in: Some(SWITCHOVER), ..Machine::with(&["twin-pinned-0", "twin-pinned-1"]) };
    let (held, evicted) = machine.drain_for(Drain::Reboot).await;
    assert_eq!(held, None);
    assert!(evicted.matches("twin").count() <= 3, "{evicted}");
}

#[tokio::test(start_paused = true)]
async fn the_last_replica_of_a_longhorn_volume_holds_a_reboot_before_any_eviction() {
    let machine = Machine { has_last_replica: true, ..Machine::with(&["writer", "manager"]) };
    let (held, evicted) = machine.drain_for(Drain::Reboot).await;
    assert!(held.unwrap().contains("last healthy replica of the Longhorn volume pvc-1"));
    assert_eq!(evicted, "");
}

#[tokio::test(start_paused = true)]
async fn operators_give_way_to_every_drain_that_respects_them() {
    let cases: [&[&str]; 5] = [
        &["web", "primary"],
        &["primary", "replica"],
        &["manager", "writer"],
        &["manager", "writer", "primary", "replica"],
        &["vm", "web"],
    ];
    for names in cases {
        for kind in [Drain::Reboot, Drain::Leave] {
            let remaining = drain(&Machine::with(names), &kind, TIMEOUT).await.unwrap();
            assert_eq!(remaining, [], "{kind:?} of {names:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_its_own_replica_leaves_before_a_primary_gives_way() {
    let machine = Machine::with(&["web", "primary", "replica", "pooler", "other-replica"]);
    let pods = prepare_reboot(&machine, SWITCHOVER / 2).await.unwrap();
    assert!(find_reboot_blocker(&pods).unwrap().contains("n/primary"));
    assert_eq!(machine.evicted.into_inner(), ["replica"]);
}

#[tokio::test(start_paused = true)]
async fn only_a_drain_that_stops_at_budgets_gets_more_time_for_its_progress() {
    let forced_leave = Drain::ForcedLeave { protected_claims: Vec::new() };
    for (kind, time) in [(Drain::ForcedReboot, TIMEOUT), (forced_leave, TIMEOUT), (Drain::Leave, TIMEOUT * 2)]
    {
        let machine = Machine::with(&["web", "db-0"]);
        assert_eq!(machine.drain_for(kind).await.1, "web");
        assert_eq!(machine.cordoned_at.get().unwrap().elapsed(), time);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_whose_volume_is_kept_is_not_evicted() {
    let kind = Drain::ForcedLeave { protected_claims: vec!["n/wiki".to_owned()] };
    let (held, evicted) = Machine::with(&["web", "wiki"]).drain_for(kind).await;
    assert!(held.unwrap().contains("n/wiki"));
    assert_eq!(evicted, "web");
}

#[test]
fn a_cordon_belongs_to_whoever_made_it_first() {
    for (is_cordoned, labels, author) in [
        (false, json!({}), "muster"),
        (false, json!({ CORDONED: "operator" }), "muster"),
        (true, json!({ CORDONED: "muster" }), "muster"),
        (true, json!({}), "operator"),
        (true, json!({ CORDONED: "operator" }), "operator"),
    ] {
        let node =
            stored(json!({ "metadata": { "labels": labels }, "spec": { "unschedulable": is_cordoned } }));
        assert_eq!(build_cordon_patch(&node)["metadata"]["labels"][CORDONED], author, "{labels}");
    }
}
