#![expect(clippy::disallowed_methods, reason = "the tests damage files on purpose")]

use muster_core::founding::testing::certificate;
use muster_core::identity::Fingerprint;
use muster_core::ledger::Record;

use super::*;

fn machine(id: &str) -> Fingerprint {
    Fingerprint { machine_id: Some(id.into()), product_uuid: None }
}

#[test]
fn a_ledger_comes_back_whole_with_its_identity() {
    let state = tempfile::tempdir().unwrap();
    let mut ledger = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    let id = ledger.key().id().clone();
    let mut record = ledger.record().clone();
    record.certificate = Some(certificate(1));
    ledger.commit(record.clone()).unwrap();
    assert_eq!(ledger.next_generation().unwrap(), 1);
    drop(ledger);

    let again = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    assert_eq!(again.key().id(), &id);
    assert_eq!(again.record().certificate, record.certificate);
    assert_eq!(again.record().generation, 1);
    assert_eq!(peek(state.path()).unwrap().as_ref(), Some(again.record()));
}

#[test]
fn a_write_that_failed_leaves_the_disk_in_doubt_until_the_next_one() {
    let state = tempfile::tempdir().unwrap();
    let directory = state.path().join("muster");
    let mut ledger = Ledger::open(&directory, "lab", &machine("a")).unwrap();
    assert!(!ledger.is_in_doubt());
    std::fs::remove_dir_all(&directory).unwrap();
    let record = ledger.record().clone();
    assert!(ledger.commit(record.clone()).is_err() && ledger.is_in_doubt());
    std::fs::create_dir(&directory).unwrap();
    assert!(ledger.commit(record).is_ok() && !ledger.is_in_doubt());
}

#[test]
fn a_damaged_ledger_is_an_error_and_never_a_new_one() {
    let state = tempfile::tempdir().unwrap();
    drop(Ledger::open(state.path(), "lab", &machine("a")).unwrap());
    let path = state.path().join("ledger.json");
    let whole = std::fs::read_to_string(&path).unwrap();
    let key: serde_json::Value = serde_json::from_str(&whole).unwrap();
    let inner: serde_json::Value = serde_json::from_str(key["ledger"].as_str().unwrap()).unwrap();
    let key = inner["key"].as_str().unwrap();
    // Every truncation and every flipped byte must be seen.
    for cut in 0..whole.len() {
        std::fs::write(&path, &whole[..cut]).unwrap();
        let error = Ledger::open(state.path(), "lab", &machine("a")).unwrap_err();
        assert!(matches!(error, LedgerError::Damaged { .. }), "cut at {cut}: {error}");
        assert!(!error.to_string().contains(key));
    }
    for at in 0..whole.len() {
        let mut bytes = whole.clone().into_bytes();
        bytes[at] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        match Ledger::open(state.path(), "lab", &machine("a")) {
            Err(LedgerError::Damaged { .. } | LedgerError::Io(_)) => {}
            other => panic!("flip at {at} went unnoticed: {other:?}"),
        }
    }
}

#[test]
fn a_cloned_disk_makes_a_new_identity_and_keeps_the_old_file() {
    let state = tempfile::tempdir().unwrap();
    let first = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    let id = first.key().id().clone();
    drop(first);
    let clone = Ledger::open(state.path(), "lab", &machine("b")).unwrap();
    assert_ne!(clone.key().id(), &id);
    assert_eq!(clone.cloned_from, Some("machine-id"));
    assert!(state.path().join("ledger-of-another-machine-0.json").exists());
}

#[test]
fn two_agents_cannot_hold_one_ledger() {
    let state = tempfile::tempdir().unwrap();
    let _first = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    assert!(matches!(Ledger::open(state.path(), "lab", &machine("a")), Err(LedgerError::Held { .. })));
}

#[test]
fn the_file_is_private() {
    use std::os::unix::fs::PermissionsExt;
    let state = tempfile::tempdir().unwrap();
    let _ledger = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    let mode = std::fs::metadata(state.path().join("ledger.json")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_new_era_keeps_nothing_that_was_voted() {
    let mut record = Record::new("lab");
    record.certificate = Some(certificate(1));
    record.heard.insert(muster_core::founding::testing::id(1));
    let annulment = muster_core::founding::Annulment {
        era: 1,
        cluster_id: None,
        by: muster_core::founding::testing::id(2),
        reason: "the founder burnt".into(),
        restore: None,
    };
    record.open_next_era(annulment.clone());
    let expected = Record { cluster: "lab".into(), era: 2, annulment: Some(annulment), ..Record::default() };
    assert_eq!(record, expected);
}

/// Changes the inner text of a ledger and gives it its right checksum, as another version of the program
/// would.
fn rewrite(state: &std::path::Path, change: impl FnOnce(&mut serde_json::Value)) {
    let path = state.join("ledger.json");
    let outer: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
    let mut inner = serde_json::from_str(outer["ledger"].as_str().unwrap()).unwrap();
    change(&mut inner);
    let text = inner.to_string();
    let sha256 = hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()));
    std::fs::write(&path, serde_json::json!({ "sha256": sha256, "ledger": text }).to_string()).unwrap();
}

fn inner(state: &std::path::Path) -> serde_json::Value {
    let outer: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(state.join("ledger.json")).unwrap()).unwrap();
    serde_json::from_str(outer["ledger"].as_str().unwrap()).unwrap()
}

#[test]
fn what_a_newer_program_added_is_written_back_and_stops_nothing() {
    let state = tempfile::tempdir().unwrap();
    let id = Ledger::open(state.path(), "lab", &machine("a")).unwrap().key().id().clone();
    rewrite(state.path(), |inner| {
        inner["worker"] = true.into();
        inner["record"]["door"] = serde_json::json!({ "era": 1, "shut": 17 });
    });
    let mut ledger = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    assert_eq!(ledger.next_generation().unwrap(), 1);
    assert_eq!(ledger.key().id(), &id);
    let mut record = ledger.record().clone();
    record.certificate = Some(certificate(1));
    ledger.commit(record).unwrap();
    drop(ledger);
    let kept = inner(state.path());
    assert_eq!((&kept["worker"], &kept["record"]["door"]["shut"]), (&true.into(), &17.into()));
    assert_eq!(peek(state.path()).unwrap().unwrap().generation, 1);
}

#[test]
fn a_ledger_that_only_a_newer_program_may_go_on_with_is_named_so_and_can_be_looked_at() {
    let state = tempfile::tempdir().unwrap();
    let mut ledger = Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    let record = Record { certificate: Some(certificate(1)), ..ledger.record().clone() };
    ledger.commit(record.clone()).unwrap();
    drop(ledger);
    let whole = std::fs::read(state.path().join("ledger.json")).unwrap();
    let refusal = || match Ledger::open(state.path(), "lab", &machine("a")) {
        Err(LedgerError::Damaged { cause, newer: true, .. }) => cause,
        other => panic!("{other:?}"),
    };

    // The content may be anything, because the version is checked first.
    rewrite(state.path(), |inner| {
        inner["version"] = 3.into();
        inner["record"]["heard"] = "later".into();
    });
    assert_eq!(refusal(), "it has format 3, and this version of Muster reads format 2");

    std::fs::write(state.path().join("ledger.json"), &whole).unwrap();
    rewrite(state.path(), |inner| inner["version"] = 3.into());
    refusal();
    assert_eq!(peek(state.path()).unwrap(), Some(record), "what this program knows means the same");

    std::fs::write(state.path().join("ledger.json"), &whole).unwrap();
    rewrite(state.path(), |inner| inner["record"]["data"] = serde_json::json!({ "is": "restoring" }));
    let cause = refusal();
    assert!(
        cause.starts_with("format 1 holds something that this version of Muster does not know"),
        "{cause}"
    );
    assert!(matches!(peek(state.path()), Err(LedgerError::Damaged { newer: true, .. })));
}

#[test]
fn older_programs_are_kept_from_a_ledger_only_while_its_k3s_is_watched() {
    use muster_core::types::{Adoption, AdoptionStep};
    let state = tempfile::tempdir().unwrap();
    let open = || Ledger::open(state.path(), "lab", &machine("a")).unwrap();
    for (step, version) in [(AdoptionStep::Watching, 2), (AdoptionStep::Done, 1)] {
        let adoption = Some(Adoption { step, sqlite: false, order: 0, failed: None });
        open().commit(Record { adoption: adoption.clone(), ..Record::new("lab") }).unwrap();
        assert_eq!(open().record().adoption, adoption);
        rewrite(state.path(), |inner| assert_eq!(inner["version"], version));
    }
}
