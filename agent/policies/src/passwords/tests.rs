use std::sync::Arc;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::heal::LeaseHolder;
use muster_core::decide::{Act, Observed, decide};
use muster_core::founding::testing::id;
use muster_core::types::Known;

use super::*;
use crate::testing::{
    Obstacle, acts, certified, derive_condition, etcd_voter, facts_of, find_step, heal_of, hears,
    in_its_turn, peer, record, server, settings, view, view_of,
};

/// Node 1 of three servers. `running` has the password of each.
fn cluster(ours: &Settings, running: [&str; 3], stored: &[&str]) -> Observed {
    let (mut seen, born) = certified(ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    seen.k3s.members = Known::Yes((1..=3).map(etcd_voter).collect());
    seen.k3s.server_data = Known::Yes(());
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    for n in [2, 3] {
        let mut claim = server(n, &born, ours);
        claim.token.password = Some(running[usize::from(n) - 1].to_owned());
        hears(&mut seen, claim, ours);
    }
    facts_of::<Passwords>(&mut seen).ids = Some(PasswordsSeen {
        in_token: vec!["new".to_owned(), "old".to_owned()],
        configured: Some(running[0].to_owned()),
        running: Some(running[0].to_owned()),
        in_etcd: Some(stored.iter().map(|id| (*id).to_owned()).collect()),
    });
    derive_condition(&mut seen);
    seen
}

fn step(seen: &Observed, ours: &Settings) -> Option<PasswordStep> {
    find_step(&decide(seen, ours))
}

#[test]
fn a_server_switches_only_when_its_own_etcd_has_the_new_entry() {
    let ours = settings(&[]);
    let before = cluster(&ours, ["old", "new", "new"], &["old"]);
    assert_eq!(
        (choose_password_for_files(view_of(&before)), step(&before, &ours)),
        (Some("old"), Some(PasswordStep::AddPassword))
    );
    assert_eq!(choose_password_for_files(view_of(&cluster(&ours, ["old"; 3], &["old", "new"]))), Some("new"));
}

#[test]
fn a_server_that_has_switched_does_not_go_back_while_its_etcd_is_down() {
    let mut seen = cluster(&settings(&[]), ["old"; 3], &[]);
    let own = facts_of::<Passwords>(&mut seen).ids.as_mut().unwrap();
    (own.configured, own.in_etcd) = (Some("new".to_owned()), None);
    assert_eq!(choose_password_for_files(view_of(&seen)), Some("new"));
}

#[test]
fn the_old_entry_stays_until_every_server_runs_with_the_new_password() {
    let ours = settings(&[]);
    let both = |running| cluster(&ours, running, &["old", "new"]);
    assert_eq!(step(&both(["new"; 3]), &ours), Some(PasswordStep::RemoveOldPasswords));
    let mut silent = both(["new"; 3]);
    view(&mut silent).peers.get_mut(&id(3)).unwrap().live = false;
    for seen in [both(["old", "new", "new"]), both(["new", "new", "old"]), silent] {
        assert_eq!(step(&seen, &ours), None);
        assert!(decide(&seen, &ours).why.iter().any(|why| why.rule == Rule::K3sPasswordsChanging));
    }
}

#[test]
fn a_finished_change_is_not_reported() {
    let ours = settings(&[]);
    let plan = decide(&cluster(&ours, ["new"; 3], &["new"]), &ours);
    assert!(plan.why.iter().all(|why| why.rule != Rule::K3sPasswordsChanging), "{plan:?}");
}

#[test]
fn the_new_entry_waits_for_a_change_of_the_key_for_secrets() {
    let ours = settings(&[]);
    let mut seen = cluster(&ours, ["old"; 3], &["old"]);
    view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().restart.keys =
        Some(muster_core::gossip::KeysClaim { loaded: None });
    assert_eq!(step(&seen, &ours), None);

    seen.condition.has_token_leaked = true;
    let loaded = Some(muster_core::types::KeyState("prepare-a".into()));
    peer(&mut seen, 2).restart.keys = Some(muster_core::gossip::KeysClaim { loaded });
    assert_eq!(step(&seen, &ours), None, "the driver's next step may have begun");
}

#[test]
fn a_newcomer_uses_the_newest_password_that_a_server_accepts() {
    let ours = settings(&[]);
    for (running, wanted) in [(["old", "old", "old"], "old"), (["old", "old", "new"], "new")] {
        let mut seen = cluster(&ours, running, &[]);
        let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
        Arc::make_mut(&mut seen.record).data = Data::Joining { role: Role::Server, cluster };
        let own = facts_of::<Passwords>(&mut seen).ids.as_mut().unwrap();
        (own.configured, own.running, own.in_etcd) = (None, None, None);
        assert_eq!(choose_password_for_files(view_of(&seen)), Some(wanted));
    }
}

#[test]
fn a_step_towards_a_new_key_waits_unless_etcd_shows_one_entry() {
    let is_held = |stored: Option<&[&str]>| {
        let mut seen = cluster(&settings(&[]), ["new"; 3], stored.unwrap_or_default());
        facts_of::<Passwords>(&mut seen).ids.as_mut().unwrap().in_etcd.take_if(|_| stored.is_none());
        seen.view().core.waits(Operation::RotateKey).is_some()
    };
    assert_eq!([Some(&["new"][..]), Some(&["old", "new"]), None].map(is_held), [false, true, true]);
}

/// Node 1 of two servers must restart for its new password. Node 3 is a spare.
fn lacks_a_server() -> Observed {
    let mut seen = in_its_turn();
    seen.k3s.members = seen.k3s.members.clone().map(|members| members[..2].to_vec());
    let spare = peer(&mut seen, 3);
    (spare.role, spare.voter, spare.eligible) = (Role::Agent, None, true);
    let (old, new) = (Some("old".to_owned()), Some("new".to_owned()));
    facts_of::<Passwords>(&mut seen).ids =
        Some(PasswordsSeen { configured: new, running: old, ..Default::default() });
    seen.restart.wanted_servers = 3;
    heal_of(&mut seen).since.wrong_server_count = Some(seen.now);
    seen
}

#[test]
fn one_of_two_servers_restarts_only_if_no_third_one_is_coming() {
    let restarts = |seen: &Observed| acts(seen).contains(&Act::Restart { role: Role::Server, next: false });
    assert!(!restarts(&lacks_a_server()));
    let reasons: [Obstacle; 3] = [
        ("there is no spare", |seen| peer(seen, 3).eligible = false),
        ("no third one is wanted", |seen| seen.restart.wanted_servers = 2),
        ("the spare was not promoted in time", |seen| {
            seen.now += Duration::from_secs(600);
            let until = Some(seen.now + Duration::from_secs(5));
            heal_of(seen).turn = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until });
        }),
    ];
    for (what, change) in reasons {
        let mut seen = lacks_a_server();
        change(&mut seen);
        assert!(restarts(&seen), "although {what}");
    }
}
