//! Tests of when servers restart with another release, and what happens if one does not become ready.

use super::*;
use crate::config::Settings;
use crate::decide::change::trial_limits::READY_WITHIN;
use crate::decide::heal::tests::healer;
use crate::decide::heal::{Holder, ReleaseSeen};
use crate::decide::tests::{decide, heal_of, hears, record, rule, server, settings, view};
use crate::founding::testing::id;
use crate::gossip::{Claim, Unwell};
use crate::types::Known;

const OLD: &str = "v1.36.4+k3s1";
const NEW: &str = "v1.37.1+k3s1";

fn release(runs: &str, next: Option<&str>) -> ReleaseSeen {
    ReleaseSeen { runs: Some(runs.into()), next: next.map(str::to_owned), replaced: next.is_some() }
}

/// Node 1 has its turn, and all three servers have the new release ready.
fn all_ready(ours: &Settings) -> Observed {
    let (mut seen, born) = healer(ours);
    for n in [2, 3] {
        let mut claim = server(n, &born, ours);
        (claim.k3s_version, claim.restart.next) = (Some(OLD.into()), Some(NEW.into()));
        hears(&mut seen, claim, ours);
    }
    let until = Some(seen.now + Duration::from_secs(5));
    heal_of(&mut seen).turn = Known::Yes(Holder { id: id(1).as_str().into(), until });
    heal_of(&mut seen).restart.release = release(OLD, Some(NEW));
    seen
}

fn restarts(seen: &Observed, ours: &Settings) -> bool {
    decide(seen, ours).acts.contains(&Act::Restart { role: Role::Server, next: true })
}

fn wanted(seen: &Observed, number: u64, outage: bool) -> Upgrade {
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    Upgrade { outage, ..Upgrade::new(number, NEW, cluster) }
}

#[test]
fn a_release_begins_when_every_server_has_it_and_the_others_are_well() {
    let ours = settings(&[]);
    let seen = all_ready(&ours);
    let plan = decide(&seen, &ours);
    assert!(restarts(&seen, &ours), "{:?}", plan.why);
    type Change = fn(&mut Observed);
    let cases: [(&str, Change, bool); 15] = [
        ("one is ready and not well", |seen| other(seen).restart.unwell = Some(no_dns()), false),
        ("one lacks the images", |seen| other(seen).restart.images = Some(OLD.into()), false),
        ("one has the images", |seen| other(seen).restart.images = Some(NEW.into()), true),
        ("it lacks the images", |seen| heal_of(seen).restart.images = Some(OLD.into()), false),
        ("its host cannot run it", |seen| heal_of(seen).restart.unfit = Some("cgroup v1".into()), false),
        (
            "DNS has just stopped",
            |seen| heal_of(seen).restart.wellness.stopped = Some("coredns".into()),
            false,
        ),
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
                heal_of(seen).restart.leads = true;
                other(seen).restart.due = true;
            },
            false,
        ),
        ("it leads etcd, and is the last", |seen| heal_of(seen).restart.leads = true, true),
    ];
    for (what, change, may) in cases {
        let mut seen = seen.clone();
        change(&mut seen);
        assert_eq!(restarts(&seen, &ours), may, "{what}: {:?}", decide(&seen, &ours).why);
    }
}

fn other(seen: &mut Observed) -> &mut Claim {
    view(seen).peers.get_mut(&id(3)).unwrap().claim_mut()
}

#[test]
fn a_restart_for_other_certificates_starts_no_release_that_waits() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    heal_of(&mut seen).restart.leaf_ends = Known::Yes(20 * 86_400);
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
    let own = |members: &Vec<crate::types::MemberSeen>| members[..1].to_vec();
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

#[test]
fn a_server_that_does_not_get_ready_gives_the_release_up() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    record(&mut seen).ran = Some(OLD.into());
    heal_of(&mut seen).restart.release = release(NEW, None);
    let ran = decide(&seen, &ours).commit.and_then(|record| record.ran);
    assert_eq!(ran.as_deref(), Some(NEW), "ready: it is the one to go back to from now on");
    assert!(!is_tried(&seen, &seen.heal.restart));
    for fact in [&mut seen.k3s.voter, &mut seen.k3s.api, &mut seen.k3s.ready] {
        *fact = Known::Yes(false);
    }
    assert!(is_tried(&seen, &seen.heal.restart));
    let failed = |seen: &Observed| {
        let record = decide(seen, &ours).commit;
        record.and_then(|record| record.halted).map(|halted| halted.release)
    };
    let began = seen.now;
    heal_of(&mut seen).since.tried = Some(began);
    assert!(is_on_trial(&seen), "its data would be moved aside before it goes back");
    let mut refused = seen.clone();
    refused
        .k3s
        .trouble
        .push(crate::k3s::Trouble::Logged(crate::types::Rule::K3sComponentArgument, "unknown flag".into()));
    refused.now = began + Duration::from_secs(30);
    assert!(decide(&refused, &ours).commit.unwrap().halted.unwrap().cause.contains("unknown flag"));
    seen.now = began + Duration::from_secs(299);
    assert_eq!(failed(&seen), None);
    seen.now = began + Duration::from_secs(300);
    assert_eq!(failed(&seen).as_deref(), Some(NEW));
    assert_eq!(rule(&decide(&seen, &ours)), "k3s-upgrade-halted");
    let mut alone = seen.clone();
    view(&mut alone).peers.clear();
    assert!(!is_tried(&alone, &alone.heal.restart), "without the others no release gets ready");
    record(&mut seen).halted = Some(wanted(&seen, 0, false));
    assert!(!restarts(&seen, &ours), "the old binary is not in place yet");
    heal_of(&mut seen).restart.release.replaced = true;
    assert!(restarts(&seen, &ours));
}

fn no_dns() -> Unwell {
    Unwell { cause: "deployment/coredns does not run".into(), lasts: true }
}

#[test]
fn a_server_that_is_ready_and_not_well_goes_back_without_a_turn() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    record(&mut seen).ran = Some(OLD.into());
    heal_of(&mut seen).restart.release = release(NEW, None);
    heal_of(&mut seen).restart.wellness.unwell = Some(no_dns());
    assert!(is_tried(&seen, &seen.heal.restart));
    assert!(decide(&seen, &ours).commit.is_none_or(|record| record.ran.as_deref() == Some(OLD)));

    heal_of(&mut seen).since.tried = Some(seen.now);
    seen.now += READY_WITHIN;
    let plan = decide(&seen, &ours);
    assert!(plan.why[0].detail.contains("coredns"), "{:?}", plan.why);
    *record(&mut seen) = *plan.commit.unwrap();
    heal_of(&mut seen).restart.release = release(NEW, Some(OLD));
    assert!(restarts(&seen, &ours));
}

#[test]
fn a_server_that_is_not_well_is_reported_on_the_others() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    let reports = |seen: &Observed| decide(seen, &ours).why.iter().any(|why| why.rule == Rule::MachineUnwell);
    other(&mut seen).restart.unwell = Some(Unwell { lasts: false, ..no_dns() });
    assert!(!reports(&seen));
    other(&mut seen).restart.unwell = Some(no_dns());
    assert!(reports(&seen));
}

#[test]
fn a_release_is_not_blamed_while_changed_settings_may_be_the_cause() {
    let mut seen = all_ready(&settings(&[]));
    (record(&mut seen).served, record(&mut seen).ran) = (true, Some(OLD.into()));
    let mut restart = RestartSeen { release: release(NEW, None), ..RestartSeen::default() };
    restart.wellness.unwell = Some(no_dns());
    assert!(is_tried(&seen, &restart));
    restart.settings.tried = Some(seen.now);
    assert!(!is_tried(&seen, &restart));
    (restart.settings.tried, restart.settings.runs_failed) = (None, true);
    assert!(!is_tried(&seen, &restart));
}
