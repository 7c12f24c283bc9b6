use std::sync::Arc;

use super::*;
use crate::backup::{BackupInfo, DataVersion, RestoreTerms, Restorer};
use crate::config::StoreSettings;
use crate::config::testing::{cloud, restoring_store};
use crate::decide::recover::ResetSeen;
use crate::decide::tests::{address, alone, claim, heal_of, hears, record, rule, server, settings, view};
use crate::decide::{Act, UnitSeen, decide, should_gossip};
use crate::founding::testing::{ballot, certificate, id};
use crate::founding::{Annulment, Certificate, PermissionClaim, RestoreKind};
use crate::gossip::{BackupClaim, BackupData};
use crate::ledger::Data;
use crate::types::{InstanceStatus, Instant, Known, LogEnd};

fn instance(n: u8) -> Instance {
    Instance::new("aws", &format!("i-{n}"))
}

fn restoring() -> Settings {
    let mut ours = settings(&[("MUSTER_FOUNDING", "never")]);
    ours.backups.store = Some(restoring_store());
    ours
}

/// A backup of the lost cluster, named after its revision.
fn backup(revision: u64) -> BackupInfo {
    BackupInfo {
        id: format!("b{revision}"),
        cluster: certificate(2).cluster_id.clone(),
        ca: certificate(2).ca_hash.clone(),
        version: DataVersion { era: 1, recovery: 0, revision },
        taken_unix: 0,
        sequence: 0,
    }
}

fn store_of(seen: &mut Observed) -> &mut StoreContents {
    let Known::Yes(contents) = &mut seen.permission.store else { panic!("there is no bucket") };
    Arc::make_mut(contents)
}

/// The cloud has given this answer for 20 seconds.
fn answer(seen: &mut Observed, n: u8, fate: InstanceStatus) {
    for seconds in [0, 20] {
        heal_of(seen).instances.record(instance(n), fate, Instant::from_secs(seconds));
    }
}

/// Machine 1 reads a heartbeat of these servers, which is so many seconds old.
fn after_a_loss(servers: [u8; 3], fate: InstanceStatus, seconds: u64) -> Observed {
    let mut seen = alone(&restoring());
    let age = Duration::from_secs(seconds);
    let roster = Roster {
        servers: servers.map(|n| (instance(n), format!("node{n}"))).into(),
        ..Roster::of(&certificate(2))
    };
    let heartbeat = Heartbeat { age, written_unix: 0, roster: Some(roster) };
    seen.permission.store =
        Known::Yes(StoreContents::new(vec![backup(4), backup(5)], Some(heartbeat), None).into());

    heal_of(&mut seen).instances.own = Some(instance(1));
    servers.into_iter().for_each(|n| answer(&mut seen, n, fate));
    seen
}

/// The backup that machine 1 begins the next era with.
fn restores(seen: &Observed, settings: &Settings) -> Option<String> {
    decide(seen, settings).commit?.restores
}

/// Machine 1 has begun the next era, and is its nominee.
fn nominate(seen: &mut Observed) {
    seen.record = decide(seen, &restoring()).commit.unwrap().into();
    let (restores, era) = (seen.record.restores.clone(), seen.record.era);
    record(seen).data = Data::Provisional { ballot: ballot(1, 1), restores };
    hears(seen, Claim { era, ..claim(2, &restoring()) }, &restoring());
}

fn find_terms(seen: &Observed) -> Option<RestoreTerms> {
    let mut seen = seen.clone();
    while let Some(next) = decide(&seen, &restoring()).commit {
        seen.record = next.into();
    }
    let terms_of = |act| if let Act::Restore { terms, .. } = act { Some(*terms) } else { None };
    decide(&seen, &restoring()).acts.into_iter().find_map(terms_of)
}

/// Server 1, whose two peers are terminated.
fn survivor() -> Observed {
    let ours = restoring();
    let born = certificate(2);
    let mut seen = after_a_loss([1, 2, 3], InstanceStatus::Terminated, 90);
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
    heal_of(&mut seen).own.revision = Some(5);
    seen
}

#[test]
fn new_machines_restore_only_on_the_clouds_proof() {
    for (fate, seconds, restores) in [
        (InstanceStatus::Terminated, 90, true),
        (InstanceStatus::Terminated, 89, false),
        (InstanceStatus::Exists, 86_400, false),
        (InstanceStatus::Unlisted, 899, false),
        (InstanceStatus::Unlisted, 900, true),
    ] {
        let plan = decide(&after_a_loss([4, 5, 6], fate, seconds), &restoring());
        assert_eq!(plan.commit.is_some_and(|next| next.restores.is_some()), restores, "{fate:?} {seconds}");
    }
}

#[test]
fn a_cluster_is_not_lost_while_a_live_machine_may_hold_its_data() {
    let ours = restoring();
    for (role, no_vote, may_hold_data) in [
        (Role::Server, None, true),
        (Role::Unknown, None, true),
        (Role::Server, Some(NoVote::Joining), false),
        (Role::Agent, None, false),
    ] {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        let other = Claim { role, no_vote, instance: Some(instance(2)), ..server(2, &certificate(2), &ours) };
        hears(&mut seen, other, &ours);

        let doubt = may_hold_data.then(|| Doubt::Survivor("node2".to_owned()));
        assert_eq!(check_loss(&seen, &ours).err(), doubt, "{role:?} {no_vote:?}");
    }
}

#[test]
fn only_the_proof_overrules_founding_never_and_a_silent_balancer() {
    let ours = restoring();
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    record(&mut seen).era = 2;
    hears(&mut seen, Claim { era: 2, ..claim(2, &ours) }, &ours);
    seen.api.insert("https://balancer:6443".into(), Known::unknown("the balancer", "timeout"));
    assert_eq!(rule(&decide(&seen, &ours)), "waiting-for-founders");

    store_of(&mut seen).heartbeat = None;
    assert_eq!(rule(&decide(&seen, &ours)), "founding-never");
}

#[test]
fn a_machine_that_never_founds_names_the_store_that_holds_its_restore() {
    let ours = restoring();
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    hears(&mut seen, claim(2, &ours), &ours);
    seen.permission.store = StoreContents::when_access_denied(true, "AccessDenied".into());

    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "founding-never");
    assert!(plan.why[0].next.contains("AccessDenied"), "{:?}", plan.why);
}

#[test]
fn a_machine_that_never_founds_gossips_for_a_restore() {
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 90);
    view(&mut seen).is_polling = true;
    assert!(!should_gossip(&seen, &restoring()));

    seen.record = decide(&seen, &restoring()).commit.unwrap().into();
    assert!(should_gossip(&seen, &restoring()));
}

#[test]
fn a_survivor_recovers_by_itself_unless_it_is_paused() {
    let mut seen = survivor();
    assert_eq!(rule(&decide(&seen, &restoring())), "recovering");

    seen.pause = crate::decide::tests::pause();
    assert_eq!(rule(&decide(&seen, &restoring())), "quorum-lost");
}

#[test]
fn an_empty_answer_of_the_cloud_recovers_no_quorum() {
    let mut seen = survivor();
    store_of(&mut seen).heartbeat.as_mut().unwrap().age = Duration::from_secs(86_400);
    answer(&mut seen, 3, InstanceStatus::Unlisted);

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
    heal_of(&mut seen).own.revision = Some(4);
    let plan = decide(&seen, &restoring());
    assert!(plan.commit.is_none() && plan.why[0].next.ends_with("--from b5"), "{plan:?}");

    heal_of(&mut seen).own.revision = None;
    assert!(decide(&seen, &restoring()).commit.is_none());
}

#[test]
fn a_server_without_an_instance_is_never_proven_gone() {
    let mut seen = after_a_loss([1, 2, 3], InstanceStatus::Terminated, 86_400);
    let roster = store_of(&mut seen).heartbeat.as_mut().unwrap().roster.as_mut().unwrap();
    roster.servers.insert(Instance::unidentified("node4"), "node4".into());
    assert_eq!(check_loss(&seen, &restoring()), Err(Doubt::Unidentified("node4".into())));
}

#[test]
fn silence_restores_only_where_neither_side_has_a_cloud() {
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Exists, 86_400);
    heal_of(&mut seen).instances = Default::default();
    assert_eq!(restores(&seen, &restoring()), None, "the cluster has a cloud");

    heal_of(&mut seen).instances.own = Some(Instance::new("another-region", "i-1"));
    assert_eq!(check_loss(&seen, &restoring()), Err(Doubt::Elsewhere("node4".into())));

    heal_of(&mut seen).instances.own = None;
    store_of(&mut seen).heartbeat.as_mut().unwrap().roster = None;
    let mut in_cloud = restoring();
    in_cloud.discovery.clouds = vec![cloud()];
    assert_eq!(restores(&seen, &in_cloud), None, "this machine has a cloud");

    seen.watch.store_read_since = Some(seen.now);
    assert_eq!(restores(&seen, &restoring()), None, "nobody has watched the silence");
    seen.now += restoring().healing.grace;
    assert_eq!(restores(&seen, &restoring()).as_deref(), Some("b5"));
}

#[test]
fn a_paused_cluster_is_not_restored_even_on_proof() {
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 86_400);
    assert_eq!(check_loss(&seen, &restoring()), Ok(()));

    store_of(&mut seen).heartbeat.as_mut().unwrap().roster.as_mut().unwrap().is_paused = true;
    assert_eq!(check_loss(&seen, &restoring()), Err(Doubt::Paused));
}

#[test]
fn a_denial_or_a_heartbeat_forbids_an_empty_cluster() {
    let mut ours = settings(&[]);
    ours.backups.store = Some(restoring_store());
    let find_rule = |fate, seconds, is_denied: bool| {
        let mut seen = after_a_loss([4, 5, 6], fate, seconds);
        hears(&mut seen, claim(2, &ours), &ours);
        store_of(&mut seen).lineage.clear();
        if is_denied {
            seen.permission.store = StoreContents::when_access_denied(true, "AccessDenied".into());
        }
        rule(&decide(&seen, &ours)).to_string()
    };

    assert_eq!(find_rule(InstanceStatus::Terminated, 600, true), "backups-unknown");
    assert_eq!(find_rule(InstanceStatus::Terminated, 30, false), "cluster-in-store");
    assert_eq!(find_rule(InstanceStatus::Exists, 86_400, false), "cluster-in-store");
    assert_eq!(find_rule(InstanceStatus::Terminated, 600, false), "waiting-for-founders");
}

#[test]
fn a_nominee_changes_to_a_newer_copy_and_passes_over_damaged_backups() {
    let ours = restoring();
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    nominate(&mut seen);
    let changes_to = |seen: &mut Observed, wanted: &str| {
        let plan = decide(seen, &ours);
        seen.record = plan.commit.unwrap().into();
        assert!(matches!(&seen.record.data, Data::Provisional { restores: Some(id), .. } if id == wanted));
        plan.why.iter().find(|why| why.rule == "restoring-backup").unwrap().detail.to_string()
    };

    let BackupInfo { id, cluster, version, .. } = backup(6);
    let held = BackupClaim {
        newest: id,
        data: Some(BackupData { cluster, version, sequence: Some(0) }.into()),
        ..Default::default()
    };
    hears(&mut seen, Claim { era: 2, backup: Some(held), ..claim(3, &ours) }, &ours);
    changes_to(&mut seen, "b6");

    seen.restore.reset = ResetSeen::Failed("it is damaged".into(), None);
    seen.restore.damaged_backups = ["b5".to_owned(), "b6".to_owned()].into();
    assert!(changes_to(&mut seen, "b4").ends_with("damaged ones: b5, b6"));
}

#[test]
fn a_late_upload_replaces_an_automatic_choice_and_never_a_persons() {
    let ours = restoring();
    let find_restored = |mut seen: Observed| {
        nominate(&mut seen);
        store_of(&mut seen).lineage.insert(0, backup(6));
        let changed = decide(&seen, &ours).commit.map_or_else(|| seen.record.data.clone(), |next| next.data);
        let Data::Provisional { restores, .. } = changed else { panic!("{changed:?}") };
        restores.unwrap()
    };
    let next_to_peer = |deliberate| {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        let permission = PermissionClaim { deliberate, ..PermissionClaim::default() };
        hears(&mut seen, Claim { era: 2, restores: Some("b5".into()), permission, ..claim(2, &ours) }, &ours);
        seen
    };

    assert_eq!(find_restored(after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600)), "b6");
    assert_eq!(find_restored(next_to_peer(false)), "b6");
    assert_eq!(find_restored(next_to_peer(true)), "b5");
}

#[test]
fn the_choice_of_an_older_muster_is_a_persons_only_with_a_request() {
    let ours = restoring();
    for (permission, wanted) in [("{}", "b5"), (r#"{"opened":true}"#, "b4")] {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        let peer = Claim {
            era: 2,
            restores: Some("b4".into()),
            permission: serde_json::from_str(permission).unwrap(),
            ..claim(2, &ours)
        };
        hears(&mut seen, peer, &ours);

        nominate(&mut seen);
        let changed = decide(&seen, &ours).commit.map_or_else(|| seen.record.data.clone(), |next| next.data);
        assert!(
            matches!(&changed, Data::Provisional { restores: Some(id), .. } if id == wanted),
            "{changed:?}"
        );
    }
}

#[test]
fn a_restore_forgets_only_gone_servers_and_stops_for_a_new_heartbeat() {
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    nominate(&mut seen);
    let terms = find_terms(&seen).unwrap();
    assert_eq!(Vec::from_iter(&terms.gone_nodes), ["node1", "node2", "node4", "node5", "node6"]);
    assert!(!terms.forgets_members);

    store_of(&mut seen).heartbeat.as_mut().unwrap().age = Duration::from_secs(5);
    assert_eq!(find_terms(&seen), None);
}

#[test]
fn a_restore_skips_the_era_of_a_drills_copy_once_no_live_machine_belongs_to_that() {
    let ours = restoring();
    let copy = Arc::new(Certificate {
        era: 2,
        ca_hash: certificate(2).ca_hash.clone(),
        ..(*certificate(7)).clone()
    });
    let end = |restore| Annulment { era: 1, cluster_id: None, by: id(7), reason: "a drill".into(), restore };

    for (kind, is_live, lost_era) in
        [(Some(RestoreKind::Alone), false, 2), (Some(RestoreKind::Alone), true, 1), (None, false, 1)]
    {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        hears(&mut seen, Claim { era: 2, annulment: Some(end(kind)), ..server(7, &copy, &ours) }, &ours);
        view(&mut seen).peers.values_mut().for_each(|peer| peer.live = is_live);
        assert_eq!(find_lost_era(&seen), Some(lost_era), "{kind:?} {is_live}");
    }
}

#[test]
fn a_terminated_restorer_is_replaced_unless_its_cluster_may_serve() {
    for (sealed, restorer, voter, era, is_replaced) in [
        (false, InstanceStatus::Exists, InstanceStatus::Exists, 2, false),
        (false, InstanceStatus::Terminated, InstanceStatus::Exists, 2, true),
        (true, InstanceStatus::Terminated, InstanceStatus::Exists, 2, false),
        (true, InstanceStatus::Terminated, InstanceStatus::Terminated, 3, true),
    ] {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        let voters = [(instance(8), "node8".to_owned())].into();
        let marker = Restorer {
            node: "r".into(),
            sealed,
            era: 2,
            instance: Some(instance(7)),
            voters,
            ..Default::default()
        };
        store_of(&mut seen).restorer = Some(marker.clone());
        answer(&mut seen, 7, restorer);
        answer(&mut seen, 8, voter);

        nominate(&mut seen);
        let terms = find_terms(&seen).unwrap();
        let yields = marker.yields_to(&terms.restorer, &terms.heard, terms.replaces.as_deref());
        assert_eq!((seen.record.era, yields), (era, is_replaced), "{sealed} {restorer:?} {voter:?}");
    }
}

#[test]
fn a_sign_of_another_cluster_leaves_the_restore_to_a_person() {
    let find_doubt = |change: fn(&mut StoreContents)| {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        change(store_of(&mut seen));
        check_loss(&seen, &restoring()).err()
    };

    assert_eq!(find_doubt(|_| {}), None);
    assert_eq!(find_doubt(|store| store.lineage[1].taken_unix = 3_600), Some(Doubt::OutdatedHeartbeat));

    let add_copy = |store: &mut StoreContents| {
        let version = DataVersion { era: 2, recovery: 0, revision: 6 };
        store.foreign.push(BackupInfo { cluster: certificate(3).cluster_id.clone(), version, ..backup(6) });
    };
    let add_second = |store: &mut StoreContents| {
        store.foreign.push(BackupInfo { ca: certificate(3).ca_hash.clone(), taken_unix: 1, ..backup(6) });
    };
    let two = Some(Doubt::Ambiguous(Ambiguity::TwoHistories { own: "b5".into(), other: "b6".into() }));
    assert_eq!(find_doubt(add_copy), two);
    assert_eq!(find_doubt(add_second), two);

    let mut seen = survivor();
    add_copy(store_of(&mut seen));
    assert_eq!(account_for_servers(&seen), Err(Doubt::RestoredCopy("b6".into())));
}

#[test]
fn new_machines_name_the_place_to_which_the_backups_have_moved() {
    for restores_by_itself in [true, false] {
        let mut ours = settings(&[]);
        ours.backups.store =
            Some(StoreSettings { restores_automatically: restores_by_itself, ..restoring_store() });
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 86_400);
        hears(&mut seen, claim(2, &ours), &ours);
        store_of(&mut seen).heartbeat.as_mut().unwrap().roster =
            Some(Roster::moved(&certificate(2), "b/new"));

        let plan = decide(&seen, &ours);
        assert!(plan.commit.is_none() && plan.why[0].next.contains("b/new"), "{plan:?}");
    }
}

#[test]
fn a_copy_next_to_a_living_cluster_takes_no_marker() {
    for (copy, has_marker) in [(false, true), (true, false)] {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        nominate(&mut seen);
        let permission = PermissionClaim { opened: true, copy, ..PermissionClaim::default() };
        let peer = Claim { era: 2, restores: Some("b5".into()), permission, ..claim(2, &restoring()) };
        hears(&mut seen, peer, &restoring());

        let terms = find_terms(&seen).unwrap();
        assert_eq!((terms.folder.is_some(), terms.restorer.chosen.as_deref()), (has_marker, Some("b5")));
    }
}

#[test]
fn a_nominee_needs_the_proof_again_if_the_cluster_has_returned_meanwhile() {
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    nominate(&mut seen);

    let last = store_of(&mut seen).heartbeat.as_mut().unwrap();
    last.age = Duration::from_secs(100);
    last.roster.as_mut().unwrap().servers.insert(instance(7), "node7".to_owned());
    answer(&mut seen, 7, InstanceStatus::Exists);
    assert_eq!(find_terms(&seen), None);

    let plan = decide(&seen, &restoring());
    assert!(
        plan.why.iter().any(|why| why.rule == "cluster-in-store" && why.detail.contains("node7")),
        "{plan:?}"
    );

    answer(&mut seen, 7, InstanceStatus::Terminated);
    assert!(find_terms(&seen).is_some());
}

#[test]
fn a_silent_server_that_the_roster_lacks_holds_a_restore_even_without_an_instance() {
    let ours = restoring();
    let find_doubt = |n: u8, claimed: Option<Instance>| {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
        hears(&mut seen, Claim { instance: claimed, ..server(n, &certificate(2), &ours) }, &ours);
        view(&mut seen).peers.values_mut().for_each(|peer| peer.live = false);
        check_loss(&seen, &ours).err()
    };

    assert_eq!(find_doubt(7, Some(instance(7))), Some(Doubt::MayExist("node7".into())));
    assert_eq!(find_doubt(7, None), Some(Doubt::Unidentified("node7".into())));
    assert_eq!(find_doubt(4, None), None, "the roster has its instance");
}

#[test]
fn a_restore_keeps_the_node_of_an_agent_that_has_a_gone_servers_name() {
    let ours = restoring();
    let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    nominate(&mut seen);

    let agent = Claim {
        name: "node4".into(),
        role: Role::Agent,
        instance: Some(instance(9)),
        voter: None,
        api: None,
        ..server(9, &certificate(2), &ours)
    };
    hears(&mut seen, agent, &ours);

    let terms = find_terms(&seen).unwrap();
    assert_eq!(Vec::from_iter(&terms.gone_nodes), ["node1", "node2", "node5", "node6"]);
}

#[test]
fn no_empty_cluster_replaces_a_line_whose_backups_are_all_damaged() {
    let mut ours = settings(&[]);
    ours.backups.store = Some(restoring_store());
    let damage_all = |seen: &mut Observed| {
        seen.restore.damaged_backups = ["b4".to_owned(), "b5".to_owned()].into();
    };

    let mut newcomer = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    hears(&mut newcomer, claim(2, &ours), &ours);
    damage_all(&mut newcomer);
    assert_eq!(rule(&decide(&newcomer, &ours)), "backups-found");

    let mut nominee = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 600);
    nominate(&mut nominee);
    damage_all(&mut nominee);
    nominee.restore.reset = ResetSeen::Failed("it is damaged".into(), None);

    let plan = decide(&nominee, &restoring());
    assert!(plan.why.iter().any(|why| why.rule == "restore-failed"), "{plan:?}");
    assert!(!plan.acts.iter().any(|act| matches!(act, Act::Start { .. })), "{plan:?}");
}

#[test]
fn a_survivor_that_may_not_recover_by_itself_names_the_command() {
    let (mut paused, mut unread) = (survivor(), survivor());
    paused.pause = crate::decide::tests::pause();
    heal_of(&mut unread).own.revision = None;

    for seen in [paused, unread] {
        let plan = decide(&seen, &restoring());
        let command = "muster recover --destroyed node2,node3 --survivor node1";
        assert!(plan.why[0].next.contains(command), "{plan:?}");
    }
}

#[test]
fn a_sealed_marker_stays_while_one_of_its_machines_has_no_instance() {
    for (restorer, voter) in [(None, instance(8)), (Some(instance(7)), Instance::unidentified("node8"))] {
        let mut seen = after_a_loss([4, 5, 6], InstanceStatus::Terminated, 86_400);
        store_of(&mut seen).restorer = Some(Restorer {
            node: "r".into(),
            sealed: true,
            instance: restorer,
            voters: [(voter, "node8".to_owned())].into(),
            ..Default::default()
        });
        answer(&mut seen, 7, InstanceStatus::Terminated);
        answer(&mut seen, 8, InstanceStatus::Terminated);

        assert_eq!((find_replaced_restorer(&seen), find_lost_era(&seen)), (None, Some(1)));
    }
}
