//! Tests that ordinary events on a running cluster lose no data and do not repeat endlessly.

use super::*;
use crate::gossip::WantedRole;
use crate::types::Instant;

/// Node 1, a server that has served, with its data. Its k3s does not run, and node 2 serves.
fn stopped_server(ours: &Settings) -> Observed {
    let (mut seen, born) = certified(ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    (seen.k3s.server_data, seen.k3s.disk_ca) = (Known::Yes(()), Known::Yes(born.ca_hash.clone()));
    std::sync::Arc::make_mut(&mut seen.heal).own.wal = Known::Yes(());
    seen
}

fn discards(plan: &Plan) -> bool {
    plan.commit.as_ref().is_some_and(|next| matches!(next.data, Data::Discarding { .. }))
}

fn starts(plan: &Plan) -> bool {
    plan.acts.iter().any(|act| matches!(act, Act::Start { .. }))
}

/// The same server, after the cluster removed it a minute ago.
fn removed_server(ours: &Settings) -> Observed {
    let mut seen = stopped_server(ours);
    seen.k3s.server_unit = Known::Yes(UnitSeen::Failed);
    seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(
        Rule::K3sRemoved,
        "This node has been removed from the cluster".into(),
    )];
    seen.watch.removal_reported_since = Some(Instant::from_secs(40));
    let (node, datastore) = ("node2".to_owned(), Datastore::Etcd);
    seen.members =
        Known::Yes(vec![MemberSeen { node, learner: false, address: Some(address(2)), datastore }]);
    seen
}

#[test]
fn a_removed_server_moves_its_data_aside() {
    let ours = settings(&[]);
    assert!(discards(&decide(&removed_server(&ours), &ours)));
}

#[test]
fn the_removal_of_earlier_data_does_not_keep_an_empty_machine_from_joining() {
    let ours = settings(&[]);
    let mut seen = removed_server(&ours);
    let born = seen.record.certificate.clone().unwrap();
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    (seen.k3s.server_data, seen.k3s.disk_ca) = (Known::Absent, Known::Absent);
    seen.ca_checks.insert(address(2), Known::Yes(born.ca_hash.clone()));
    let plan = decide(&seen, &ours);
    assert!(starts(&plan) && !discards(&plan), "{plan:?}");
}

#[test]
fn joining_pauses_longer_after_each_failure_and_never_for_good() {
    let ours = settings(&[]);
    let (mut seen, _) = certified(&ours);
    for (failed_joins, seconds_since, pauses) in
        [(2, 0, false), (3, 14, true), (3, 15, false), (5, 59, true), (900, 599, true), (900, 600, false)]
    {
        seen.now = Instant::from_secs(1_000 + seconds_since);
        seen.watch = Watch { failed_joins, discarded_at: Instant::from_secs(1_000), ..seen.watch };
        let plan = decide(&seen, &ours);
        let paused = rule(&plan) == "no-progress" && plan.commit.is_none() && plan.acts.is_empty();
        assert_eq!(paused, pauses, "{failed_joins} {seconds_since}: {plan:?}");
    }
}

#[test]
fn a_start_that_never_ends_asks_for_a_person_and_keeps_trying() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    seen.watch.stalled_since = Some(seen.now);
    seen.now += Duration::from_secs(599);
    assert_eq!(rule(&decide(&seen, &ours)), "k3s-starting");
    seen.now += Duration::from_secs(1);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "no-progress");
    assert!(plan.why[0].detail.contains("k3s is not running") && starts(&plan), "{plan:?}");
}

#[test]
fn a_member_that_moves_its_data_aside_saves_its_node_name() {
    let ours = settings(&[]);
    let plan = decide(&removed_server(&ours), &ours);
    assert_eq!(plan.commit.unwrap().node_name.as_deref(), Some("node1"));
}

#[test]
fn a_saved_node_name_is_released_when_another_machine_uses_it() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).node_name = Some("node1".to_owned());
    hears(&mut seen, crate::gossip::Claim { name: "node1".to_owned(), ..server(3, &born, &ours) }, &ours);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "duplicate-name");
    assert_eq!(plan.commit.unwrap().node_name, None);
}

#[test]
fn k3s_that_was_stopped_by_hand_is_left_alone_even_while_its_data_is_away() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    assert!(starts(&decide(&seen, &ours)));
    seen.k3s.stopped_by_hand = true;
    for data in [Known::Yes(()), Known::Absent] {
        seen.k3s.server_data = data;
        let plan = decide(&seen, &ours);
        assert_eq!((plan.phase, rule(&plan)), (Phase::Degraded, "k3s-stopped"));
        assert!(plan.acts.is_empty() && !discards(&plan), "{plan:?}");
    }
}

#[test]
fn every_machine_reports_where_k3s_was_stopped_by_hand() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    let stopped = crate::gossip::Claim { why: Rule::K3sStopped.into(), ..server(3, &born, &ours) };
    hears(&mut seen, stopped, &ours);
    let plan = decide(&seen, &ours);
    assert!(plan.why.iter().any(|why| why.detail == "k3s was stopped by hand on node3"), "{plan:?}");
}

#[test]
fn a_server_that_writes_to_deleted_files_is_not_called_well() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    assert_eq!(decide(&seen, &ours).phase, Phase::Serving);
    seen.k3s.data_replaced = true;
    let plan = decide(&seen, &ours);
    assert_eq!((plan.phase, rule(&plan), plan.acts.len()), (Phase::Degraded, "data-replaced", 0));
}

fn unmounted(held_data: bool) -> Option<crate::k3s::facts::MissingMount> {
    let recorded_in = held_data.then(|| "/var/lib/muster/data-mounts.json".into());
    Some(crate::k3s::facts::MissingMount { path: "/mnt/ssd".into(), recorded_in, unread: None })
}

#[test]
fn a_server_waits_for_its_disk_however_long_it_takes() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    seen.now += Duration::from_secs(86_400);
    seen.k3s.server_data = Known::Absent;
    assert!(discards(&decide(&seen, &ours)), "on a mounted disk the data is lost");
    for held_data in [true, false] {
        seen.k3s.missing_mount = unmounted(held_data);
        let plan = decide(&seen, &ours);
        assert!(plan.commit.is_none() && plan.acts.is_empty(), "{plan:?}");
        assert!(rule(&plan) == "mount-missing" && plan.why[0].detail.contains("/mnt/ssd"), "{plan:?}");
    }
}

#[test]
fn data_below_a_missing_mount_is_used_only_if_it_was_never_on_that_mount() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    for held_data in [true, false] {
        seen.k3s.missing_mount = unmounted(held_data);
        assert_eq!(starts(&decide(&seen, &ours)), !held_data);
    }
}

#[test]
fn a_new_machine_waits_two_minutes_for_a_configured_disk() {
    let ours = settings(&[]);
    let (mut seen, _) = certified(&ours);
    seen.k3s.missing_mount = unmounted(false);
    for (seconds, waits) in [(119, true), (120, false)] {
        seen.now = seen.watch.muster_started_at + Duration::from_secs(seconds);
        assert_eq!(rule(&decide(&seen, &ours)) == "mount-missing", waits);
    }
}

#[test]
fn returning_data_is_moved_aside_only_if_it_is_of_this_cluster_and_a_server_serves() {
    let ours = settings(&[]);
    let mut returned = stopped_server(&ours);
    (record(&mut returned).data, record(&mut returned).discarded) = (Data::None, 1);
    assert!(discards(&decide(&returned, &ours)));
    let (mut foreign, mut alone) = (returned.clone(), returned);
    foreign.k3s.disk_ca = Known::Yes(crate::types::CaHash::from_digest(&[77; 32]));
    alone.peers = Default::default();
    for seen in [foreign, alone] {
        assert_eq!(rule(&decide(&seen, &ours)), "foreign-data");
    }
}

#[test]
fn a_node_that_is_not_ready_is_reported_with_the_kubelets_reason() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(true));
    seen.k3s.not_ready = Some("container runtime is down".to_owned());
    let plan = decide(&seen, &ours);
    assert!(plan.why[0].detail.contains("container runtime is down"), "{plan:?}");
}

#[test]
fn nothing_continues_by_itself_next_to_a_fatal_error() {
    let ours = settings(&[]);
    let mut seen = stopped_server(&ours);
    seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(Rule::K3sContainerdTemplate, "".into())];
    let plan = decide(&seen, &ours);
    assert!(plan.why.iter().all(|why| !why.next.contains("continues by itself")), "{plan:?}");
}

#[test]
fn the_only_spare_counts_itself_and_leaves_the_forecast_to_the_servers() {
    use crate::status::{Timeline, headline::headline, status};
    let on_agent = |role| {
        let ours = Settings { role, ..settings(&[]) };
        let (mut seen, born) = certified(&ours);
        (3..=4).for_each(|n| hears(&mut seen, server(n, &born, &ours), &ours));
        view(&mut seen).peers.get_mut(&id(4)).unwrap().live = false;
        Arc::make_mut(&mut seen.heal).since.silent.insert(id(4), seen.now);
        seen.now += Duration::from_secs(20);
        record(&mut seen).data = Data::member(Role::Agent, &born);
        record(&mut seen).served = true;
        (seen.k3s.agent_unit, seen.k3s.ready) = (Known::Yes(UnitSeen::Active), Known::Yes(true));
        let plan = decide(&seen, &ours);
        let own = record(&mut seen).clone();
        headline(&status(&seen, &plan, &own, &Timeline::default(), &ours, String::new()))
    };
    assert_eq!(on_agent(WantedRole::Auto), "node4 has not answered for 20 s");
    assert!(on_agent(WantedRole::Agent).contains("no machine can take over"));
}
