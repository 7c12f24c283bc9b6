mod runner;
mod state_files;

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
