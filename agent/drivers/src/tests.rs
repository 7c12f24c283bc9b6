mod runner;
mod state_files;

use muster_sys::manual::sources;

#[test]
fn every_feature_has_one_driver() {
    assert_eq!(Vec::from_iter(super::list().names()), Vec::from_iter(muster_policies::list().names()));
}

#[test]
fn every_driver_has_stories() {
    for name in super::list().names() {
        let file = format!("{}/src/{name}/stories.rs", env!("CARGO_MANIFEST_DIR"));
        assert!(std::fs::read_to_string(&file).expect(&file).contains("survives_every_fault::<"), "{file}");
    }
}

#[test]
fn only_the_requests_of_a_feature_import_it_into_a_client() {
    const REQUESTS: [&str; 7] = [
        "kube/src/add_ons",
        "kube/src/failover",
        "kube/src/leftovers",
        "kube/src/local_volumes",
        "kube/src/network_targets",
        "kube/src/test_pod",
        "k3s/src/etcd/space",
    ];
    for file in sources() {
        let path = file.to_string_lossy();
        let is_client = path.contains("agent/kube/") || path.contains("agent/k3s/");
        if is_client && !REQUESTS.iter().any(|name| path.contains(name)) {
            assert!(!std::fs::read_to_string(&file).unwrap().contains("muster_policies"), "{path}");
        }
    }
}
