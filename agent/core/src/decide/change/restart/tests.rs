//! Tests of the conditions that a planned restart waits for.

use std::time::Duration;

use crate::decide::adoption::Readiness;
use crate::decide::testing::{NO_TURN, PAUSED, SILENT, acts, happens_unless, in_its_turn, peer};
use crate::decide::tests::{decide, heal_of, pause, record, settings};
use crate::decide::{Act, Observed};
use crate::founding::testing::id;
use crate::gossip::Role;
use crate::ledger::Data;
use crate::types::Known;

#[test]
fn a_pause_holds_restarts_until_certificates_are_about_to_expire() {
    let restarts = |act: &Act| matches!(act, Act::Restart { .. });
    let (mut changed, mut expiring) = (in_its_turn(), in_its_turn());
    changed.restart.changed_settings = vec!["tls-san".to_owned()];
    expiring.restart.certificate_secs_left = Known::Yes(3 * 86_400);
    for seen in [&mut changed, &mut expiring] {
        happens_unless(seen, restarts, &[PAUSED]);
        seen.pause = pause();
        assert!(!super::wants_turn(seen));
    }
    expiring.restart.certificate_secs_left = Known::Yes(86_400);
    assert!(acts(&expiring).iter().any(restarts));
}

#[test]
fn a_harmful_drop_in_is_neither_applied_nor_advised() {
    let mut seen = in_its_turn();
    seen.restart.changed_settings = vec!["10.yaml".into()];
    let now = seen.now;
    seen.restart.files_changed_at = Some(now);
    let hazard =
        crate::k3s::StartHazard::FileContradicts { path: "10.yaml".into(), key: "cluster-cidr".into() };
    seen.restart.hazards.push(hazard);
    let plan = decide(&seen, &settings(&[]));
    let why = plan.why.iter().find(|why| why.rule == "k3s-settings-changed").unwrap();
    assert!(why.next.starts_with("waits until k3s-file-contradicts is settled"), "{why:?}");
    assert!(!plan.acts.iter().any(|act| matches!(act, Act::Restart { .. })));
}

#[test]
fn a_take_over_that_waits_for_a_lost_server_names_the_way_out() {
    let mut seen = in_its_turn();
    let step = crate::types::AdoptionStep::Watching;
    record(&mut seen).adoption = Some(crate::types::Adoption { step, sqlite: false, order: 1, failed: None });
    seen.adoption.readiness = Readiness::Ready;
    let advises = |seen: &Observed| {
        decide(seen, &settings(&[])).why.iter().any(|why| why.next.ends_with("kubectl delete node node3"))
    };
    NO_TURN.1(&mut seen);
    assert!(!advises(&seen));
    SILENT.1(&mut seen);
    assert!(advises(&seen));
}

#[test]
fn a_watched_server_that_missed_a_restore_says_so() {
    let mut seen = in_its_turn();
    let step = crate::types::AdoptionStep::Watching;
    record(&mut seen).adoption = Some(crate::types::Adoption { step, sqlite: false, order: 1, failed: None });
    (seen.k3s.ready, seen.k3s.voter, seen.k3s.api) = Default::default();
    seen.watch.stalled_since = Some(seen.now);
    seen.now += Duration::from_secs(120);
    let is_outdated =
        |seen: &Observed| decide(seen, &settings(&[])).why[0].next.contains("its data is out of date");
    assert!(!is_outdated(&seen), "there was no restore");
    let restore = recovery_of(&seen, 2);
    peer(&mut seen, 2).recovery = Some(crate::types::Recovery { restores: Some("backup".into()), ..restore });
    assert!(is_outdated(&seen));
    seen.watch.stalled_since = Some(seen.now);
    assert!(!is_outdated(&seen), "it may only be restarting");
}

fn recovery_of(seen: &Observed, survivor: u8) -> crate::types::Recovery {
    crate::types::Recovery {
        number: 1,
        cluster: seen.record.certificate.as_ref().unwrap().cluster_id.clone(),
        survivor: id(survivor),
        name: format!("node{survivor}"),
        reason: String::new(),
        keeps: false,
        restores: None,
        signature: String::new(),
    }
}

#[test]
fn a_new_server_takes_the_release_of_servers_that_are_still_on_trial() {
    use crate::decide::release::{BinaryGoal, OwnRelease, choose};
    let (old, new) = ("v1.36.4+k3s1", "v1.37.1+k3s1");
    let mut seen = in_its_turn();
    for number in [2, 3] {
        let server = peer(&mut seen, number);
        server.k3s_version = Some(new.to_owned());
        server.restart.unhealthy =
            Some(crate::gossip::Unhealthy { cause: "just started".into(), is_persistent: false });
    }
    let installed = Some(old);
    let here = OwnRelease {
        backup_release: None,
        etcd_data_minor: crate::types::Known::unknown("etcd's data", "it was not read"),
        node: "node1",
        version: old,
        is_version_configured: false,
        installed,
        running: None,
        known_servers: &[],
        wanted_servers: 2,
    };
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    for (role, takes_it) in [(Role::Server, true), (Role::Agent, false)] {
        record(&mut seen).data = Data::Joining { role, cluster: cluster.clone() };
        assert_eq!(choose(&here, &seen.record, &seen.peers) == BinaryGoal::Install(new.to_owned()), takes_it);
    }
}

#[test]
fn the_survivor_of_a_recovery_keeps_its_ledger() {
    use crate::decide::admission::adoption::{OldFiles, admit_undo};
    use crate::types::{Adoption, AdoptionStep};
    let mut seen = in_its_turn();
    let may_undo = |ledger: &_| admit_undo(ledger, &Known::Yes(OldFiles::OfThisRole(Vec::new())));
    let recovery = recovery_of(&seen, 1);
    let ledger = record(&mut seen);
    assert!(may_undo(ledger).is_err(), "it was never adopted");
    ledger.adoption = Some(Adoption { step: AdoptionStep::Done, sqlite: false, order: 1, failed: None });
    assert_eq!(may_undo(ledger).err(), None);
    ledger.recovery = Some(recovery);
    assert!(may_undo(ledger).is_err());
    let cluster = ledger.certificate.as_ref().unwrap().cluster_id.clone();
    let step = crate::ledger::RecoveryStep::Starting;
    ledger.data = Data::Recovering { cluster, number: 1, attempt: 1, step };
    assert!(may_undo(ledger).is_err(), "the recovery is under way");
}

#[test]
fn no_restart_rests_on_the_claim_of_a_server_that_only_answers() {
    let mut seen = in_its_turn();
    seen.restart.changed_settings = vec!["tls-san".to_owned()];
    let restarts = |seen: &Observed| acts(seen).iter().any(|act| matches!(act, Act::Restart { .. }));
    assert!(restarts(&seen));

    let address = seen.peers.peers[&id(3)].claim.address;
    heal_of(&mut seen).reach.insert(address, super::Reach::Answers);
    assert!(!restarts(&seen));
}
