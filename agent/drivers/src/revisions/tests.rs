//! The driver places a revision's files, and compares this machine's files with those of its peers.

use muster_core::decide::testing::peer;
use muster_core::feature::Features;
use muster_core::founding::testing::certificate;

use super::*;
use muster_daemon::engine::testing::{put_file, with_engine};

const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: proxy\n";

fn add_feature(seen: &muster_core::decide::Observed) -> muster_core::decide::Observed {
    let mut seen = seen.clone();
    seen.features = Features::default().with::<ClusterSettings>().into();
    seen
}

#[test]
fn only_a_setting_that_needs_no_restart_is_taken_at_once_and_an_invalid_one_is_refused() {
    with_engine(async |real, seen| {
        let (mut driver, seen) = (real.start_driver::<RevisionDriver>().await, add_feature(seen));
        let paths = &real.context().k3s().paths.clone();
        let seen = seen.view_of::<ClusterSettings>().unwrap().shared();
        let mut disk =
            Disk { paths, env: &driver.env, flags: &driver.flags, loaded: &mut driver.loaded, seen };
        let set = |key: &str, value: &str| Revision {
            values: [(key.to_owned(), serde_json::from_str(value).unwrap())].into(),
            ..Revision::default()
        };

        let imported = Imported { values: Default::default(), at_unix: 0 };
        let invalid = set("healing.mode", r#""sometimes""#);
        assert!(disk.objection(&invalid, false).unwrap().contains("sometimes"));
        assert!(disk.object_to_import(&invalid, &imported).unwrap().contains("sometimes"));
        assert!(!disk.switch_to(&invalid) && !disk.switch_to(&set("k3s.tls-san", r#"["api.example.org"]"#)));

        let valid = set("healing.grace-s", "600");
        assert_eq!(disk.object_to_import(&valid, &imported), None);
        assert!(disk.switch_to(&valid));
        assert_eq!(disk.loaded.revision, valid);
    });
}

#[test]
fn a_server_reports_the_peer_that_lacks_one_of_its_files() {
    with_engine(async |real, seen| {
        let (mut driver, mut seen) = (real.start_driver::<RevisionDriver>().await, add_feature(seen));
        let context = real.context();
        let paths = &context.k3s().paths;
        put_file(paths.config_dir().join(REGISTRIES), "mirrors: {}\n");
        driver.refresh_from_files(paths, seen.view_of::<ClusterSettings>().unwrap().shared());

        let own = driver.keeper.claim.clone();
        let lacking = RevisionClaim { files: Some(local_files::encode_names(&[])), ..own.clone() };
        let other_copy =
            Revisions::propose(None, &certificate(2).ca_hash, "node2", build_revision(), 0).unwrap();
        for (theirs, is_reported) in [
            (own, false),
            (lacking.clone(), true),
            (RevisionClaim { stamp: Some(other_copy.stamp), ..lacking }, false),
        ] {
            peer(&mut seen, 2).restart.revision = Some(Box::new(theirs));
            let seen = seen.view_of::<ClusterSettings>().unwrap().shared();
            driver.write_overview(seen, &context.settings.run_dir);
            let found = driver.find_first_warning(seen).filter(|why| why.rule == Rule::FilesDiffer);
            assert_eq!(found.is_some_and(|why| why.detail.starts_with("node2 lacks")), is_reported);
        }
    });
}

fn build_revision() -> Revision {
    Revision { files: [("manifests/proxy.yaml".into(), POD.into())].into(), ..Revision::default() }
}
