mod runner;
mod state_files;

use muster_sys::manual::sources;

/// Fails if the code of a file below this path has one of the words. Tests may use them.
fn forbid(path: &str, words: &[&str]) {
    let mut files = sources();
    files.retain(|file| {
        let is_test = file.ends_with("tests.rs")
            || file.ends_with("stories.rs")
            || file.parent().is_some_and(|folder| folder.ends_with("tests"));
        file.to_string_lossy().contains(path) && !is_test
    });
    assert!(!files.is_empty(), "nothing is below {path}");

    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        for word in words {
            assert!(!code.contains(word), "{} has `{word}`", file.display());
        }
    }
}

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
fn a_driver_imports_no_other_feature() {
    let list = super::list();
    for name in list.names() {
        let path = format!("agent/drivers/src/{name}");
        for other in list.names().filter(|other| *other != name) {
            forbid(
                &path,
                &[
                    &format!("muster_policies::{other}"),
                    &format!("super::{other}"),
                    &format!("crate::{other}"),
                ],
            );
        }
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
