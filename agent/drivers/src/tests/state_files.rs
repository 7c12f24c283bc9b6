//! The state files and requests of the engine and of all drivers.

use std::path::Path;

use muster_core::decide::change::SettingsVerdict;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::types::Why;
use muster_daemon::engine::state_files::{list_all, list_damage_warnings};
use muster_k3s::Paths;
use muster_k3s::config::render::config_text;
use muster_k3s::config::spec::K3sSpec;
use muster_k3s::config::started::Started;
use muster_k3s::config::{last_good, permanent, started};
use muster_k3s::data::data_mounts;
use muster_sys::edge::fs;
use serde_json::json;

fn spec(pods: u8) -> K3sSpec {
    let keys = [("kubelet-arg".to_owned(), json!([format!("max-pods={pods}")]))].into();
    K3sSpec { role: K3sRole::Server, keys, secrets: Vec::new() }
}

/// A server on which k3s was started with 100 pods, after 200 had failed.
fn server(root: &Path) -> Paths {
    let paths = Paths::under(root);
    let put = |path: &Path, text: &str| {
        fs::create_directory(fs::directory_of(path), 0o700).unwrap();
        fs::write_atomic(path, text.as_bytes(), 0o600).unwrap();
    };
    put(&paths.binary, "k3s");
    put(&paths.config(), &config_text(&spec(100)));
    put(&root.join("proc/1/mountinfo"), &format!("1 1 8:1 / {} rw - ext4 /dev/sda rw\n", root.display()));
    fs::create_directory(&paths.state_dir, 0o700).unwrap();
    Started::record_start(&paths);
    let mut kept = last_good::LastGood::load(&paths);
    for (pods, verdict) in [(100, SettingsVerdict::Good), (200, SettingsVerdict::Failed("no DNS".into()))] {
        kept.note_written(&spec(pods));
        kept.save(Some(verdict));
    }
    paths
}

#[test]
fn no_state_file_is_left_out() {
    // The type's own test, and the cluster's settings, without which the configuration does not load.
    const ELSEWHERE: [&str; 2] = ["edge/fs/state.rs", "sources/revision.rs"];
    let files = muster_sys::manual::sources();
    let mut declared = Vec::new();
    for file in files.iter().filter(|file| !ELSEWHERE.iter().any(|end| file.ends_with(end))) {
        let text = fs::read_text(file).unwrap().unwrap();
        let declares = |line: &&str| line.contains("const ") && line.contains(concat!(": State", "File<"));
        declared.extend(text.lines().filter(declares).map(|line| format!("{}: {line}", file.display())));
    }
    // It is in the run directory, and is written again.
    declared.retain(|line| !line.contains(" OVERVIEW: "));
    let drivers = crate::list();
    let listed = list_all(&drivers).count();
    assert_eq!(declared.len(), listed, "add the new file to ENGINE_FILES or its driver: {declared:#?}");
}

#[test]
fn each_damaged_file_is_reported_and_kept_and_changes_no_setting() {
    let ca = muster_core::founding::testing::certificate(1).ca_hash.clone();
    let drivers = crate::list();
    for (file, content) in
        list_all(&drivers).flat_map(|file| ["", "{\"half", "\0\0"].map(|content| (file, content)))
    {
        let (root, name) = (tempfile::tempdir().unwrap(), file.name());
        let paths = server(root.path());
        let state = &paths.state_dir;
        assert_eq!(list_damage_warnings(&drivers, state).count(), 0);
        fs::write_atomic(&state.join(name), content.as_bytes(), 0o600).unwrap();
        let before = fs::known_names(state).required("").unwrap();

        let reported: Vec<Why> = list_damage_warnings(&drivers, state).collect();
        assert!(reported.len() == 1 && reported[0].detail.contains(name), "{name}: {reported:?}");
        let mut kept = last_good::LastGood::load(&paths);
        assert_eq!(kept.choose(&spec(200)).unwrap().keys, spec(100).keys, "{name}");
        kept.note_written(&spec(100));
        kept.save(Some(SettingsVerdict::Good));
        permanent::Permanent::read(state, &ca).save(state);
        data_mounts::record(&paths);

        assert_eq!(fs::read_text(&state.join(name)).unwrap().as_deref(), Some(content), "{name}");
        let after = fs::known_names(state).required("").unwrap();
        assert!(before.iter().all(|one| after.contains(one)), "{name}: {after:?}");
    }
}

#[test]
fn a_start_is_recorded_without_a_new_file_and_a_lost_record_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let paths = server(root.path());
    let record = started::FILE.path(&paths.state_dir);
    // The file cannot be replaced, as on a full disk.
    assert!(fs::overwrite_volatile(&record, b"{").unwrap());
    fs::create_directory(&record.with_extension("json.damaged"), 0o700).unwrap();
    fs::write_atomic(&paths.config(), config_text(&spec(250)).as_bytes(), 0o600).unwrap();
    Started::record_start(&paths);
    let mut kept = last_good::LastGood::load(&paths);
    kept.note_written(&spec(250));
    assert!(kept.find_untested_settings().is_some(), "the new settings have their trial");
    assert!(Started::warn_if_missing(&paths).is_none() && !kept.read().is_start_record_lost);

    fs::remove(&record).unwrap();
    assert!(
        kept.find_untested_settings().is_none() && kept.read().is_start_record_lost,
        "k3s may run with other settings"
    );
    assert!(Started::warn_if_missing(&paths).is_some_and(|why| why.detail.contains(started::FILE.name)));
}

#[test]
fn a_changed_drop_in_waits_while_it_cannot_be_judged() {
    let root = tempfile::tempdir().unwrap();
    let paths = server(root.path());
    let bar = || last_good::LastGood::load(&paths).read().unreadable;
    fs::write_atomic(&permanent::FILE.path(&paths.state_dir), b"{", 0o600).unwrap();
    assert_eq!(bar(), None, "certificates are still renewed");
    let drop_ins = paths.config_dir().join("config.yaml.d");
    fs::create_directory(&drop_ins, 0o755).unwrap();
    fs::write_atomic(&drop_ins.join("10.yaml"), b"cluster-cidr: 10.52.0.0/16\n", 0o600).unwrap();
    assert!(bar().is_some());
}

#[test]
fn each_damaged_request_of_a_feature_is_reported_and_kept() {
    let requests = crate::list().requests;
    assert!(!requests.is_empty());
    for request in requests {
        let state = tempfile::tempdir().unwrap();
        let path = state.path().join(request.name);
        fs::write_atomic(&path, b"{\"half", 0o600).unwrap();
        assert!((request.find_fault)(state.path()).unwrap().detail.contains(request.name));
        (request.delete_expired)(state.path(), &Record::new("lab"));
        assert_eq!(fs::read(&path).unwrap().unwrap(), b"{\"half");
    }
}
