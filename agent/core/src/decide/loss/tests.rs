use super::*;
use crate::backup::{BackupsSeen, Heartbeat, made_at};
use crate::config::testing::restoring_store;
use crate::decide::tests::{
    address, alone, claim, etcd_voter, heal_of, hears, record, rule, server, settings, view,
};
use crate::decide::{UnitSeen, decide, should_gossip};
use crate::founding::NewestBackup;
use crate::founding::testing::{certificate, id};
use crate::ledger::Data;
use crate::types::{Known, LogEnd};

fn instance(n: u8) -> Instance {
    Instance::new("aws", &format!("i-{n}"))
}

fn restoring() -> Settings {
    let mut ours = settings(&[("MUSTER_FOUNDING", "never")]);
    ours.backups.store = Some(restoring_store());
    ours
}

/// Machine 1 reads a heartbeat of these servers, which is so many seconds old.
fn after_a_loss(servers: [u8; 3], fate: Fate, seconds: u64) -> Observed {
    let mut seen = alone(&restoring());
    let age = Duration::from_secs(seconds);
    let roster = Roster {
        cluster: certificate(2).cluster_id.clone(),
        recovery: 0,
        servers: servers.map(|n| (instance(n), format!("node{n}"))).into(),
        behind: BTreeSet::new(),
    };
    seen.permission.heartbeat = Some(Heartbeat { age, written_unix: 0, roster: Some(roster) });
    seen.permission.backups =
        Known::Yes(NewestBackup { id: "b".into(), era: 1, silent_for: Known::Yes(age) });

    let instances = &mut heal_of(&mut seen).instances;
    instances.own = Some(instance(1));
    instances.fates = servers.map(|n| (instance(n), fate)).into();
    seen
}

/// Server 1, whose two peers are terminated.
fn survivor() -> Observed {
    let ours = restoring();
    let born = certificate(2);
    let mut seen = after_a_loss([1, 2, 3], Fate::Terminated, 90);
    for n in [2, 3] {
        hears(&mut seen, Claim { instance: Some(instance(n)), ..server(n, &born, &ours) }, &ours);
    }
    view(&mut seen).peers.values_mut().for_each(|peer| peer.live = false);

    let ledger = record(&mut seen);
    ledger.data = Data::member(Role::Server, &born);
    ledger.certificate = Some(born);
    ledger.voters = [1, 2, 3].map(|n| (format!("node{n}"), address(n))).into();

    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    seen.k3s.server_data = Known::Yes(());
    heal_of(&mut seen).own.log = Some(LogEnd { term: 1, index: 1 });
    seen
}

#[test]
fn new_machines_restore_only_on_the_clouds_proof() {
    for (fate, seconds, restores) in [
        (Fate::Terminated, 90, true),
        (Fate::Terminated, 89, false),
        (Fate::Exists, 86_400, false),
        (Fate::Unlisted, 899, false),
        (Fate::Unlisted, 900, true),
    ] {
        let plan = decide(&after_a_loss([4, 5, 6], fate, seconds), &restoring());
        assert_eq!(plan.commit.is_some_and(|next| next.restores.is_some()), restores, "{fate:?} {seconds}");
    }
}

#[test]
fn only_the_proof_overrules_founding_never_and_a_silent_balancer() {
    let ours = restoring();
    let mut seen = after_a_loss([4, 5, 6], Fate::Terminated, 600);
    record(&mut seen).era = 2;
    hears(&mut seen, Claim { era: 2, ..claim(2, &ours) }, &ours);
    seen.api.insert("https://balancer:6443".into(), Known::unknown("the balancer", "timeout"));
    assert_eq!(rule(&decide(&seen, &ours)), "waiting-for-founders");

    seen.permission.heartbeat = None;
    assert_eq!(rule(&decide(&seen, &ours)), "founding-never");
}

#[test]
fn a_machine_that_never_founds_gossips_for_a_restore() {
    let mut seen = after_a_loss([4, 5, 6], Fate::Terminated, 90);
    view(&mut seen).asks = true;
    assert!(!should_gossip(&seen, &restoring()));

    seen.record = decide(&seen, &restoring()).commit.unwrap().into();
    assert!(should_gossip(&seen, &restoring()));
}

#[test]
fn a_survivor_recovers_by_itself_unless_it_is_paused() {
    let mut seen = survivor();
    assert_eq!(rule(&decide(&seen, &restoring())), "recovering");

    heal_of(&mut seen).pause = crate::decide::tests::pause();
    assert_eq!(rule(&decide(&seen, &restoring())), "quorum-lost");
}

#[test]
fn an_empty_answer_of_the_cloud_recovers_no_quorum() {
    let mut seen = survivor();
    seen.permission.heartbeat.as_mut().unwrap().age = Duration::from_secs(86_400);
    heal_of(&mut seen).instances.fates.insert(instance(3), Fate::Unlisted);

    assert_eq!(rule(&decide(&seen, &restoring())), "quorum-lost");
}

#[test]
fn without_the_setting_the_advice_names_the_terminated_servers() {
    let mut seen = survivor();
    seen.permission = Default::default();

    let next = &decide(&seen, &settings(&[])).why[0].next;
    assert!(next.ends_with("muster recover --destroyed node2,node3 --survivor node1 --yes"), "{next}");
}

#[test]
fn a_server_that_has_missed_a_backup_does_not_recover_by_itself() {
    let mut seen = survivor();
    let mut backups = BackupsSeen::default();
    backups.own.newest = "20261219T210000Z-1a2b3c".to_owned();
    backups.now_unix = made_at(&backups.own.newest).unwrap() + 30;
    seen.backups = Some(backups);

    let now = seen.now;
    heal_of(&mut seen).since.silent = [(id(2), now - Duration::from_secs(31)), (id(3), now)].into();
    let mut roster = build_roster(&seen).unwrap();
    assert_eq!(roster.behind, ["node2".to_owned()].into());

    roster.behind.insert("node1".to_owned());
    seen.permission.heartbeat.as_mut().unwrap().roster = Some(roster);
    let plan = decide(&seen, &restoring());
    assert!(plan.commit.is_none() && plan.why[0].next.ends_with("--from latest"), "{plan:?}");
}

#[test]
fn there_is_no_roster_while_a_member_has_no_instance() {
    let mut seen = survivor();
    assert_eq!(build_roster(&seen).unwrap().servers.len(), 3);

    seen.k3s.members = Known::Yes([1, 2, 3, 4].map(etcd_voter).into());
    assert_eq!(build_roster(&seen), None);
}
