//! Tests of when servers restart with another release.

use muster_core::config::Settings;
use muster_core::decide::testing::upgrade::{self, NEW, OLD, no_dns, other, restarts, wanted};
use muster_core::decide::{Act, Observed};
use muster_core::founding::testing::id;
use muster_core::types::Known;

use super::*;
use crate::testing::{
    Obstacle, acts, add_features, decide, facts_of, happens_unless, heal_of, healer, in_its_turn, node3,
    peer, record, settings, view, view_of,
};

fn all_ready(ours: &Settings) -> Observed {
    let mut seen = upgrade::all_ready(ours);
    add_features(&mut seen);
    seen
}

#[test]
fn a_release_begins_when_every_server_has_it_and_the_others_are_well() {
    let ours = settings(&[]);
    let seen = all_ready(&ours);
    let plan = decide(&seen, &ours);
    assert!(restarts(&seen, &ours), "{:?}", plan.why);
    type Change = fn(&mut Observed);
    let cases: [(&str, Change, bool); 15] = [
        ("one is ready and not well", |seen| other(seen).restart.unhealthy = Some(no_dns()), false),
        ("one lacks the images", |seen| other(seen).restart.images = Some(OLD.into()), false),
        ("one has the images", |seen| other(seen).restart.images = Some(NEW.into()), true),
        ("it lacks the images", |seen| facts_of::<K3sUpgrade>(seen).images_release = Some(OLD.into()), false),
        (
            "its host cannot run it",
            |seen| facts_of::<K3sUpgrade>(seen).unfit_reason = Some("cgroup v1".into()),
            false,
        ),
        ("DNS has just stopped", |seen| seen.restart.health.stopped_workload = Some("coredns".into()), false),
        ("one has another release", |seen| other(seen).restart.next = Some("v1.38.0+k3s1".into()), false),
        ("one has the old one alone", |seen| other(seen).restart.next = None, false),
        (
            "one runs it already",
            |seen| {
                (other(seen).restart.next, other(seen).k3s_version) = (None, Some(NEW.into()));
            },
            true,
        ),
        (
            "one does not say",
            |seen| (other(seen).restart.next, other(seen).k3s_version) = (None, None),
            false,
        ),
        ("one is not ready", |seen| other(seen).ready = Some(false), false),
        (
            "it failed on one",
            |seen| {
                let failed = wanted(seen, 0, false);
                other(seen).restart.halted = Some(failed);
            },
            false,
        ),
        (
            "it failed before the last word",
            |seen| {
                let (failed, word) = (wanted(seen, 1, false), wanted(seen, 2, false));
                other(seen).restart.halted = Some(failed);
                record(seen).upgrade = Some(word);
            },
            true,
        ),
        (
            "it leads etcd, and another one is due",
            |seen| {
                seen.restart.is_etcd_leader = true;
                other(seen).restart.due = true;
            },
            false,
        ),
        ("it leads etcd, and is the last", |seen| seen.restart.is_etcd_leader = true, true),
    ];
    for (what, change, may) in cases {
        let mut seen = seen.clone();
        change(&mut seen);
        assert_eq!(restarts(&seen, &ours), may, "{what}: {:?}", decide(&seen, &ours).why);
    }
}

#[test]
fn a_restart_for_other_certificates_starts_no_release_that_waits() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    seen.restart.certificate_secs_left = Known::Yes(20 * 86_400);
    assert!(restarts(&seen, &ours), "both at once");
    other(&mut seen).restart.next = None;
    let acts = decide(&seen, &ours).acts;
    assert!(acts.contains(&Act::Restart { role: Role::Server, next: false }), "{acts:?}");
}

#[test]
fn with_one_server_a_person_accepts_the_outage() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    view(&mut seen).peers.clear();
    let own = |members: &Vec<muster_core::types::MemberSeen>| members[..1].to_vec();
    seen.k3s.members = Known::Yes(own(seen.k3s.members.yes().unwrap()));
    assert!(!restarts(&seen, &ours));
    record(&mut seen).upgrade = Some(wanted(&seen, 1, true));
    assert!(restarts(&seen, &ours));
}

#[test]
fn the_word_of_a_machine_that_the_cluster_does_not_name_is_nobodys() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    let word = wanted(&seen, 3, false);
    other(&mut seen).restart.wanted = Some(word.clone());
    let learned = |seen: &Observed| decide(seen, &ours).commit.and_then(|record| record.upgrade);
    assert_eq!(learned(&seen), Some(word));
    record(&mut seen).upgrade = Some(wanted(&seen, 4, false));
    assert_eq!(learned(&seen).map(|word| word.number), Some(4), "an older word changes nothing");
    record(&mut seen).upgrade = None;
    let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes else { panic!("no Nodes") };
    nodes.iter_mut().for_each(|node| node.identity = None);
    assert_eq!(learned(&seen), None);
}

/// A person has ordered an upgrade, and every server has the release.
pub fn upgrading() -> Observed {
    let mut seen = in_its_turn();
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    record(&mut seen).upgrade = Some(muster_core::types::Upgrade::new(1, NEW, cluster));
    let release = &mut seen.restart.release;
    (release.running, release.staged) = (Some("v1.36.3+k3s1".into()), Some(NEW.into()));
    [2, 3].into_iter().for_each(|number| peer(&mut seen, number).restart.next = Some(NEW.into()));
    seen
}

pub fn upgrades(act: &Act) -> bool {
    matches!(act, Act::Restart { next: true, .. })
}

#[test]
fn no_server_restarts_while_another_one_leaves() {
    happens_unless(
        &upgrading(),
        upgrades,
        &[
            ("it asks to leave", |seen| peer(seen, 3).asks = Some(muster_core::gossip::Ask::Leaving)),
            ("its Node is being deleted", |seen| node3(seen).deleting = true),
        ],
    );
}

#[test]
fn changed_settings_pass_their_trial_before_a_release_is_started() {
    let changed: Obstacle =
        ("settings have changed", |seen| seen.restart.changed_settings = vec!["tls-san".into()]);
    let tried: Obstacle =
        ("they are on trial", |seen| seen.restart.settings.trial_started_at = Some(seen.now));
    let mut seen = upgrading();
    happens_unless(&seen, upgrades, &[changed, tried]);

    changed.1(&mut seen);
    seen.restart.files_changed_at = Some(seen.now);
    let applies = |seen: &Observed| acts(seen).contains(&Act::Restart { role: Role::Server, next: false });
    assert!(applies(&seen), "the order for the upgrade ends the operator's time");
    seen.k3s.members = Known::Yes(seen.view().core.members()[..2].to_vec());
    view(&mut seen).peers.remove(&id(3));
    assert!(!applies(&seen));
    record(&mut seen).upgrade.as_mut().unwrap().outage = true;
    assert!(applies(&seen), "the accepted outage counts for the settings");
}

#[test]
fn unknown_settings_are_recorded_by_a_restart_before_a_release_is_started() {
    let lost: Obstacle = ("the record is lost", |seen| seen.restart.settings.is_start_record_lost = true);
    let mut seen = upgrading();
    happens_unless(&seen, upgrades, &[lost]);
    lost.1(&mut seen);
    happens_unless(
        &seen,
        |act| *act == Act::Restart { role: Role::Server, next: false },
        &[
            ("no release waits", |seen| seen.restart.release.staged = None),
            ("a restart has not helped", |seen| {
                seen.restart.restarted_at = Some(seen.now - Duration::from_secs(90));
            }),
        ],
    );
}

#[test]
fn a_restored_cluster_requests_the_release_of_its_backup_and_no_downgrade() {
    let (mut seen, born) = healer(&settings(&[]));
    facts_of::<K3sUpgrade>(&mut seen).restored_release = Some("v1.37.1+k3s1".into());
    let mut request_while_running = |release: &str| {
        seen.restart.release.running = Some(release.into());
        find_newer_request(view_of(&seen), &born).map(|request| request.release)
    };

    assert_eq!(request_while_running("v1.37.1+k3s1").as_deref(), Some("v1.37.1+k3s1"));
    assert_eq!(request_while_running("v1.37.2+k3s1"), None);
}
