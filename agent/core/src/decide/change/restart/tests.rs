//! Tests of the conditions that reboots, new keys for Secrets and Muster upgrades wait for.

use std::time::Duration;

use crate::decide::change::passwords::PasswordsSeen;
use crate::decide::change::{KeysRequest, KeysSeen, RebootHeld, RebootOrder, keys_are_rotated};
use crate::decide::heal::tests::{healer, node};
use crate::decide::heal::{HealSeen, Holder, NodeSeen, Order, PastReboots, Remedy};
use crate::decide::tests::{decide, heal_of, hears, pause, record, server, settings, view};
use crate::decide::{Act, Observed, UnitSeen};
use crate::founding::testing::id;
use crate::gossip::{Claim, KeysClaim, Role};
use crate::ledger::Data;
use crate::types::{KeyState, KeyStep, Known, MusterProgress, MusterRelease, MusterStage, Phase, Rule};

pub(in crate::decide) type Obstacle = (&'static str, fn(&mut Observed));

/// Node 1 holds both Leases, next to two healthy servers.
pub(in crate::decide) fn in_its_turn() -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    for number in [2, 3] {
        hears(&mut seen, server(number, &born, &ours), &ours);
    }
    let until = Some(seen.now + Duration::from_secs(5));
    heal_of(&mut seen).turn = Known::Yes(Holder { id: id(1).as_str().into(), until });
    seen
}

pub(in crate::decide) fn acts(seen: &Observed) -> Vec<Act> {
    decide(seen, &settings(&[])).acts
}

pub(in crate::decide) fn peer(seen: &mut Observed, number: u8) -> &mut Claim {
    view(seen).peers.get_mut(&id(number)).unwrap().claim_mut()
}

fn node3(seen: &mut Observed) -> &mut NodeSeen {
    let Known::Yes(nodes) = &mut heal_of(seen).nodes else { panic!("the Nodes are listed") };
    &mut nodes[2]
}

#[track_caller]
pub(in crate::decide) fn happens_unless(
    seen: &Observed,
    is_it: impl Fn(&Act) -> bool,
    obstacles: &[Obstacle],
) {
    assert!(acts(seen).iter().any(&is_it), "{:?}", decide(seen, &settings(&[])));
    for (what, change) in obstacles {
        let mut seen = seen.clone();
        change(&mut seen);
        assert!(!acts(&seen).iter().any(&is_it), "although {what}");
    }
}

pub(in crate::decide) const PAUSED: Obstacle =
    ("the cluster is paused", |seen| heal_of(seen).pause = pause());
pub(in crate::decide) const SILENT: Obstacle =
    ("a server is silent", |seen| view(seen).peers.get_mut(&id(3)).unwrap().live = false);
pub(in crate::decide) const NO_TURN: Obstacle =
    ("it is not its turn", |seen| heal_of(seen).turn = Known::Absent);

#[test]
fn the_healer_orders_one_reboot_at_a_time() {
    let mut seen = in_its_turn();
    peer(&mut seen, 2).restart.reboot = true;
    let orders =
        |act: &Act| matches!(act, Act::Heal { remedy: Remedy::Reboot { name, .. }, .. } if name == "node2");
    let taken: Obstacle = ("another machine has the turn", |seen| {
        node3(seen).order = Some(Order::Reboot);
        peer(seen, 3).restart.reboot = true;
    });
    let unseen: Obstacle =
        ("its list may lack its own last order", |seen| heal_of(seen).predates_remedy = true);
    happens_unless(&seen, orders, &[SILENT, PAUSED, taken, unseen]);

    node3(&mut seen).order = Some(Order::Reboot);
    let lifts = |act: &Act| matches!(act, Act::Heal { remedy: Remedy::Settle { .. }, .. });
    happens_unless(
        &seen,
        lifts,
        &[SILENT, taken, ("it does not serve", |seen| peer(seen, 3).phase = Phase::Degraded)],
    );
}

#[test]
fn a_server_reboots_only_if_it_asked_and_the_others_are_healthy() {
    let mut seen = in_its_turn();
    heal_of(&mut seen).restart.reboot = true;
    heal_of(&mut seen).since.reboot = RebootOrder::Since(seen.now);
    happens_unless(
        &seen,
        |act| matches!(act, Act::Reboot { .. }),
        &[
            SILENT,
            NO_TURN,
            PAUSED,
            ("it has no order", |seen| heal_of(seen).since.reboot = RebootOrder::Absent),
            ("it did not ask", |seen| heal_of(seen).restart.reboot = false),
            ("a package manager runs", |seen| heal_of(seen).restart.inhibitor = Some("dpkg runs".into())),
            ("another k3s would start", |seen| heal_of(seen).restart.release.replaced = true),
        ],
    );
}

#[test]
fn a_pause_holds_restarts_until_certificates_are_about_to_expire() {
    let restarts = |act: &Act| matches!(act, Act::Restart { .. });
    let (mut changed, mut expiring) = (in_its_turn(), in_its_turn());
    heal_of(&mut changed).restart.changed = vec!["tls-san".to_owned()];
    heal_of(&mut expiring).restart.leaf_ends = Known::Yes(3 * 86_400);
    for seen in [&mut changed, &mut expiring] {
        happens_unless(seen, restarts, &[PAUSED]);
        heal_of(seen).pause = pause();
        assert!(!super::wants_turn(seen));
    }
    heal_of(&mut expiring).restart.leaf_ends = Known::Yes(86_400);
    assert!(acts(&expiring).iter().any(restarts));
}

#[test]
fn a_machine_that_was_drained_for_a_reboot_gets_its_pods_back_in_a_pause() {
    let mut seen = in_its_turn();
    let Known::Yes(nodes) = &mut heal_of(&mut seen).nodes else { panic!("the Nodes are listed") };
    nodes[0].order = Some(Order::Reboot);
    heal_of(&mut seen).restart.reboot = true;
    heal_of(&mut seen).since.reboot = RebootOrder::Since(seen.now);
    heal_of(&mut seen).pause = pause();
    assert!(acts(&seen).iter().any(|act| matches!(act, Act::Heal { remedy: Remedy::Settle { .. }, .. })));
}

/// The advice for a reboot that is ordered at this wall time; `None` if it begins.
fn reboot_waits(times: Known<Vec<i64>>, now_unix: i64) -> Option<String> {
    let mut seen = in_its_turn();
    heal_of(&mut seen).restart.reboot = true;
    heal_of(&mut seen).since.reboot = RebootOrder::Since(seen.now);
    let past = PastReboots { times, now_unix };
    heal_of(&mut seen).restart.past_reboots = Some(past);
    let plan = decide(&seen, &settings(&[]));
    let next = plan.why.iter().find(|why| why.rule == Rule::RebootDue).unwrap().next.to_string();
    (!plan.acts.contains(&Act::Reboot { role: Role::Server })).then_some(next)
}

#[test]
fn the_sixth_reboot_of_a_day_waits_for_the_next_day() {
    let times = |count: i64| Known::Yes((0..count).map(|minute| minute * 60).collect());
    assert_eq!(reboot_waits(Known::Absent, 600), None);
    assert_eq!(reboot_waits(times(4), 600), None);
    assert!(reboot_waits(times(5), 600).unwrap().contains("5 reboots"));
    assert_eq!(reboot_waits(times(5), 86_400), None);
}

#[test]
fn an_unreadable_list_of_reboots_holds_the_reboot_and_is_named() {
    let next = reboot_waits(Known::unknown("reboots.json", "it is damaged"), 600).unwrap();
    assert!(next.contains("it is damaged") && next.ends_with("muster retry"), "{next}");
}

fn next_to_reboot(seen: &Observed) -> Option<(String, bool)> {
    acts(seen).into_iter().find_map(|act| match act {
        Act::Heal { remedy: Remedy::Reboot { name, forced }, .. } => Some((name, forced)),
        _ => None,
    })
}

/// Node 2 asks for a reboot, and its pods have just blocked it.
fn held(earlier: u32) -> Observed {
    let mut seen = in_its_turn();
    peer(&mut seen, 2).restart.reboot = true;
    let held = RebootHeld { cause: "a budget holds db-0".into(), at: seen.now, earlier };
    heal_of(&mut seen).held.insert("node2".into(), held);
    seen
}

#[test]
fn a_held_reboot_is_reported_and_the_next_machine_goes() {
    let mut seen = held(0);
    assert_eq!(next_to_reboot(&seen), None);
    peer(&mut seen, 3).restart.reboot = true;
    assert_eq!(next_to_reboot(&seen), Some(("node3".into(), false)));
    let why = decide(&seen, &settings(&[])).why;
    assert!(why.iter().any(|why| why.rule == Rule::RebootHeld && why.detail.contains("db-0")), "{why:?}");
}

#[test]
fn a_held_reboot_is_published_for_the_command_that_waits() {
    let report = crate::decide::Report { plan: decide(&held(0), &settings(&[])), done: Vec::new() };
    let receipts = crate::decide::issue_receipts(&held(0), &settings(&[]), &report, &[]);
    let refusal = crate::order::refusal::write_refusal("node1", &receipts).unwrap();
    assert_eq!((&*refusal.rule, &*refusal.about), ("reboot-held", "node2"));
    assert!(refusal.detail.contains("db-0"), "{refusal:?}");
}

#[test]
fn a_held_reboot_is_retried_less_and_less_often() {
    for (earlier, seconds) in [(0, 300), (1, 600), (40, 3_600)] {
        let mut seen = held(earlier);
        seen.now += Duration::from_secs(seconds - 1);
        let until = Some(seen.now + Duration::from_secs(5));
        heal_of(&mut seen).lease = Known::Yes(Holder { id: id(1).as_str().into(), until });
        assert_eq!(next_to_reboot(&seen), None);
        seen.now += Duration::from_secs(1);
        assert_eq!(next_to_reboot(&seen), Some(("node2".into(), false)));
    }
}

#[test]
fn a_machine_that_forces_its_reboot_is_not_held() {
    let mut seen = held(0);
    peer(&mut seen, 2).restart.forced = true;
    assert_eq!(next_to_reboot(&seen), Some(("node2".into(), true)));
}

#[test]
fn nobody_is_told_to_restart_a_server_while_another_one_is_missing() {
    let by_hand = |seen: &Observed| {
        let why = decide(seen, &settings(&[])).why;
        why.iter().filter(|why| why.next.contains("yourself") || why.next.contains("restart k3s")).count()
    };
    let mut seen = in_its_turn();
    seen.k3s.members = seen.k3s.members.clone().map(|members| members[..2].to_vec());
    view(&mut seen).peers.remove(&id(3));
    let restart = &mut heal_of(&mut seen).restart;
    (restart.reboot, restart.changed, restart.servers) = (true, vec!["tls-san".into()], 3);
    assert_eq!(by_hand(&seen), 0, "the third server is being replaced");
    heal_of(&mut seen).restart.servers = 2;
    assert_eq!(by_hand(&seen), 2, "the cluster is meant to have two");
    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    assert_eq!(by_hand(&seen), 0, "the other one of two is silent");
}

#[test]
fn an_order_from_before_the_boot_is_not_obeyed_and_a_new_one_expires() {
    let at = Duration::from_secs;
    let mut state = RebootOrder::default().next(&HealSeen::default(), at(0));
    for (second, ordered, expected) in [
        (1, true, RebootOrder::MayBeOld),
        (2, false, RebootOrder::Absent),
        (3, true, RebootOrder::Since(at(3))),
        (603, true, RebootOrder::Expired(at(603))),
        (604, false, RebootOrder::Expired(at(603))),
        (4_203, false, RebootOrder::Absent),
    ] {
        let mut heal = HealSeen::default();
        (heal.own.node, heal.own.order) = (Known::Yes(()), ordered.then_some(Order::Reboot));
        state = state.next(&heal, at(second));
        assert_eq!(state, expected, "at {second} s");
    }
}

#[test]
fn a_harmful_drop_in_is_neither_applied_nor_advised() {
    let mut seen = in_its_turn();
    heal_of(&mut seen).restart.changed = vec!["10.yaml".into()];
    let now = seen.now;
    heal_of(&mut seen).restart.ready_since = Some(now);
    let hazard =
        crate::k3s::StartHazard::FileContradicts { path: "10.yaml".into(), key: "cluster-cidr".into() };
    heal_of(&mut seen).restart.hazards.push(hazard);
    let plan = decide(&seen, &settings(&[]));
    let why = plan.why.iter().find(|why| why.rule == "k3s-settings-changed").unwrap();
    assert!(why.next.starts_with("waits until k3s-file-contradicts is settled"), "{why:?}");
    assert!(!plan.acts.iter().any(|act| matches!(act, Act::Restart { .. })));
}

fn keys(text: &str) -> Option<KeyState> {
    Some(KeyState(text.to_owned()))
}

fn all_have(state: &str) -> Observed {
    let mut seen = in_its_turn();
    let heal = heal_of(&mut seen);
    heal.requests.keys = keys("start-a").map(|from| KeysRequest { from });
    heal.restart.keys = KeysSeen { on_disk: keys(state), at_start: keys(state), ..KeysSeen::default() };
    heal.nodes = Known::Yes((1..=3).map(|number| NodeSeen { keys: keys(state), ..node(number) }).collect());
    seen
}

#[test]
fn the_old_key_is_deleted_only_when_every_server_writes_with_the_new_one() {
    happens_unless(
        &all_have("rotate-c"),
        |act| *act == Act::ChangeKeys { step: KeyStep::Reencrypt },
        &[
            SILENT,
            NO_TURN,
            ("nobody asked", |seen| heal_of(seen).requests.keys = None),
            ("this server has not restarted", |seen| heal_of(seen).restart.keys.at_start = keys("prepare-b")),
            ("its start is not on record", |seen| heal_of(seen).restart.keys.at_start = None),
            ("another one has not restarted", |seen| node3(seen).keys = keys("prepare-b")),
            ("a Node shows no keys", |seen| node3(seen).keys = None),
            ("it has begun already", |seen| node3(seen).keys = keys("reencrypt_active-c")),
            ("another driver has not restarted", |seen| {
                peer(seen, 3).restart.keys = Some(KeysClaim { loaded: None })
            }),
            ("the Nodes are unknown", |seen| heal_of(seen).nodes = Known::default()),
        ],
    );
    assert!(!keys_are_rotated(&all_have("start-a")) && keys_are_rotated(&all_have("reencrypt_finished-d")));
}

fn muster(seen: &Observed, stage: MusterStage) -> MusterProgress {
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    let sums = [("amd64".to_owned(), "a".repeat(64))].into();
    MusterRelease { number: 1, version: "9.0.0".into(), cluster, sums }.at(stage, "")
}

fn reaches(seen: &mut Observed, number: u8, stage: MusterStage) {
    peer(seen, number).restart.muster = Some(Box::new(muster(seen, stage)));
}

#[test]
fn a_new_muster_is_tried_on_one_server_at_a_time_until_it_fails() {
    let mut seen = in_its_turn();
    heal_of(&mut seen).restart.muster = Some(muster(&seen, MusterStage::Ready));
    reaches(&mut seen, 2, MusterStage::Skipped);
    reaches(&mut seen, 3, MusterStage::Ready);
    happens_unless(
        &seen,
        |act| *act == Act::TryMuster,
        &[
            SILENT,
            NO_TURN,
            ("another server tries it", |seen| reaches(seen, 3, MusterStage::Trial)),
            ("it failed there", |seen| reaches(seen, 3, MusterStage::Failed)),
            ("a server does not know it", |seen| peer(seen, 3).restart.muster = None),
        ],
    );
}

#[test]
fn an_invented_server_installs_no_program() {
    let fetches = |act: &Act| matches!(act, Act::FetchMuster { .. });
    let mut seen = in_its_turn();
    reaches(&mut seen, 3, MusterStage::Done);
    happens_unless(
        &seen,
        fetches,
        &[
            ("the cluster does not know that machine", |seen| node3(seen).identity = None),
            ("it was tried here", |seen| {
                heal_of(seen).restart.muster = Some(muster(seen, MusterStage::Failed))
            }),
        ],
    );

    let cluster = muster(&seen, MusterStage::Done).release.cluster;
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster };
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    reaches(&mut seen, 2, MusterStage::Done);
    happens_unless(
        &seen,
        fetches,
        &[
            ("only one server offers it", |seen| peer(seen, 2).restart.muster = None),
            ("a server has not finished", |seen| reaches(seen, 2, MusterStage::Trial)),
            ("a server restarts for its trial", |seen| {
                reaches(seen, 3, MusterStage::Ready);
                SILENT.1(seen);
            }),
            ("the checksums differ", |seen| {
                peer(seen, 2).restart.muster.as_mut().unwrap().release.sums.clear()
            }),
        ],
    );
}

#[test]
fn an_agent_says_that_it_waits_for_a_server_that_fell_silent_in_an_upgrade_of_muster() {
    let mut seen = in_its_turn();
    let cluster = muster(&seen, MusterStage::Done).release.cluster;
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster };
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    reaches(&mut seen, 2, MusterStage::Done);
    SILENT.1(&mut seen);
    let why = decide(&seen, &settings(&[])).why;
    assert!(why.iter().any(|why| why.rule == Rule::MusterUpgrade && why.next.contains("node3")), "{why:?}");
}

/// Node 1 of two servers must restart for its new password. Node 3 is a spare.
fn lacks_a_server() -> Observed {
    let mut seen = in_its_turn();
    seen.k3s.members = seen.k3s.members.clone().map(|members| members[..2].to_vec());
    let spare = peer(&mut seen, 3);
    (spare.role, spare.voter, spare.eligible) = (Role::Agent, None, true);
    let (old, new) = (Some("old".to_owned()), Some("new".to_owned()));
    heal_of(&mut seen).passwords =
        Some(PasswordsSeen { configured: new, running: old, ..Default::default() });
    heal_of(&mut seen).restart.servers = 3;
    heal_of(&mut seen).since.uneven = Some(seen.now);
    seen
}

#[test]
fn one_of_two_servers_restarts_only_if_no_third_one_is_coming() {
    let restarts = |seen: &Observed| acts(seen).contains(&Act::Restart { role: Role::Server, next: false });
    assert!(!restarts(&lacks_a_server()));
    let reasons: [Obstacle; 3] = [
        ("there is no spare", |seen| peer(seen, 3).eligible = false),
        ("no third one is wanted", |seen| heal_of(seen).restart.servers = 2),
        ("the spare was not promoted in time", |seen| {
            seen.now += Duration::from_secs(600);
            let until = Some(seen.now + Duration::from_secs(5));
            heal_of(seen).turn = Known::Yes(Holder { id: id(1).as_str().into(), until });
        }),
    ];
    for (what, change) in reasons {
        let mut seen = lacks_a_server();
        change(&mut seen);
        assert!(restarts(&seen), "although {what}");
    }
}

#[test]
fn a_take_over_that_waits_for_a_lost_server_names_the_way_out() {
    let mut seen = in_its_turn();
    let step = crate::types::AdoptionStep::Watching;
    record(&mut seen).adoption = Some(crate::types::Adoption { step, sqlite: false, order: 1, failed: None });
    heal_of(&mut seen).adoption.obstacle = Known::Absent;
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
fn no_server_restarts_for_settings_while_another_one_leaves_or_its_own_muster_is_on_trial() {
    let mut seen = in_its_turn();
    heal_of(&mut seen).restart.changed = vec!["tls-san".to_owned()];
    let leaves: Obstacle = ("a server leaves", |seen| peer(seen, 3).asks = Some(crate::gossip::Ask::Leaving));
    let tries: Obstacle = ("it tries a new Muster", |seen| {
        heal_of(seen).restart.muster = Some(muster(seen, MusterStage::Trial))
    });
    happens_unless(&seen, |act| matches!(act, Act::Restart { .. }), &[leaves, tries]);
}

#[test]
fn a_new_server_takes_the_release_of_servers_that_are_still_on_trial() {
    use crate::decide::release::{Aim, OwnRelease, choose};
    let (old, new) = ("v1.36.4+k3s1", "v1.37.1+k3s1");
    let mut seen = in_its_turn();
    for number in [2, 3] {
        let server = peer(&mut seen, number);
        server.k3s_version = Some(new.to_owned());
        server.restart.unwell = Some(crate::gossip::Unwell { cause: "just started".into(), lasts: false });
    }
    let installed = Some(old);
    let here = OwnRelease {
        of_backup: None,
        node: "node1",
        version: old,
        named: false,
        installed,
        runs: None,
        listed: &[],
        servers: 2,
    };
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    for (role, takes_it) in [(Role::Server, true), (Role::Agent, false)] {
        record(&mut seen).data = Data::Joining { role, cluster: cluster.clone() };
        assert_eq!(choose(&here, &seen.record, &seen.peers) == Aim::Have(new.to_owned()), takes_it);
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

const NEXT: &str = "v1.37.1+k3s1";

/// A person has ordered an upgrade, and every server has the release.
fn upgrading() -> Observed {
    let mut seen = in_its_turn();
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    record(&mut seen).upgrade = Some(crate::types::Upgrade::new(1, NEXT, cluster));
    let release = &mut heal_of(&mut seen).restart.release;
    (release.runs, release.next) = (Some("v1.36.3+k3s1".into()), Some(NEXT.into()));
    [2, 3].into_iter().for_each(|number| peer(&mut seen, number).restart.next = Some(NEXT.into()));
    seen
}

fn upgrades(act: &Act) -> bool {
    matches!(act, Act::Restart { next: true, .. })
}

#[test]
fn no_server_restarts_while_another_one_leaves() {
    happens_unless(
        &upgrading(),
        upgrades,
        &[
            ("it asks to leave", |seen| peer(seen, 3).asks = Some(crate::gossip::Ask::Leaving)),
            ("its Node is being deleted", |seen| node3(seen).deleting = true),
        ],
    );
}

#[test]
fn changed_settings_pass_their_trial_before_a_release_is_started() {
    let changed: Obstacle =
        ("settings have changed", |seen| heal_of(seen).restart.changed = vec!["tls-san".into()]);
    let tried: Obstacle = ("they are on trial", |seen| heal_of(seen).restart.settings.tried = Some(seen.now));
    let mut seen = upgrading();
    happens_unless(&seen, upgrades, &[changed, tried]);

    changed.1(&mut seen);
    heal_of(&mut seen).restart.ready_since = Some(seen.now);
    let applies = |seen: &Observed| acts(seen).contains(&Act::Restart { role: Role::Server, next: false });
    assert!(applies(&seen), "the order for the upgrade ends the operator's time");
    seen.k3s.members = Known::Yes(seen.own_members()[..2].to_vec());
    view(&mut seen).peers.remove(&id(3));
    assert!(!applies(&seen));
    record(&mut seen).upgrade.as_mut().unwrap().outage = true;
    assert!(applies(&seen), "the accepted outage counts for the settings");
}

#[test]
fn unknown_settings_are_recorded_by_a_restart_before_a_release_is_started() {
    let lost: Obstacle = ("the record is lost", |seen| heal_of(seen).restart.settings.unrecorded = true);
    let mut seen = upgrading();
    happens_unless(&seen, upgrades, &[lost]);
    lost.1(&mut seen);
    happens_unless(
        &seen,
        |act| *act == Act::Restart { role: Role::Server, next: false },
        &[
            ("no release waits", |seen| heal_of(seen).restart.release.next = None),
            ("a restart has not helped", |seen| {
                heal_of(seen).restart.restarted = Some(seen.now - Duration::from_secs(90));
            }),
        ],
    );
}

#[test]
fn k3s_and_muster_are_never_on_trial_together() {
    happens_unless(
        &upgrading(),
        upgrades,
        &[
            ("Muster is on trial here", |seen| {
                heal_of(seen).restart.muster = Some(muster(seen, MusterStage::Trial))
            }),
            ("it is on another server", |seen| {
                peer(seen, 3).restart.muster = Some(Box::new(muster(seen, MusterStage::Trial)))
            }),
        ],
    );
    let mut seen = in_its_turn();
    let ready = muster(&seen, MusterStage::Ready);
    [2, 3]
        .into_iter()
        .for_each(|number| peer(&mut seen, number).restart.muster = Some(Box::new(ready.clone())));
    heal_of(&mut seen).restart.muster = Some(ready);
    happens_unless(
        &seen,
        |act| *act == Act::TryMuster,
        &[
            ("k3s has just restarted", |seen| heal_of(seen).restart.restarted = Some(seen.now)),
            ("its release is on trial", |seen| heal_of(seen).since.tried = Some(seen.now)),
        ],
    );
}
