use muster_core::config::testing::restoring_store;
use muster_core::config::{HealingMode, Settings};
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::{Observed, UnitSeen, decide};
use muster_core::founding::Certificate;
use muster_core::founding::testing::{certificate, id};
use muster_core::gossip::Claim;
use muster_core::types::Known;

use super::*;
use crate::backups::BackupsSeen;
use crate::local_volumes::LocalVolumes;
use crate::testing::{
    address, claim, derive_condition, etcd_voter, facts_of, heal_of, healer, hears, record, server, settings,
    step_of, view, view_of,
};

/// Without healing, no successor is awaited.
fn with_store() -> Settings {
    let mut ours = settings(&[]);
    ours.backups.store = Some(restoring_store());
    ours.healing.mode = HealingMode::Off;
    ours
}

fn last_server(request: LeaveRequest) -> Observed {
    let (mut seen, _) = healer(&with_store());
    view(&mut seen).peers.clear();
    record(&mut seen).voters = [("node1".to_owned(), address(1))].into();
    heal_of(&mut seen).requests.leave = Some(request);
    seen.k3s.members = Known::Yes(vec![etcd_voter(1)]);
    facts_of::<Backups>(&mut seen).local =
        Some(BackupsSeen { final_backup: Some(Default::default()), ..Default::default() });
    derive_condition(&mut seen);
    seen
}

fn progress(seen: &mut Observed) -> &mut FinalBackupSeen {
    facts_of::<Backups>(seen).local.as_mut().unwrap().final_backup.as_mut().unwrap()
}

fn next_step(seen: &Observed) -> Option<FinalStep> {
    let final_step = |act| if let BackupStep::Final(step) = step_of(&act)? { Some(step) } else { None };
    decide(seen, &with_store()).acts.into_iter().find_map(final_step)
}

#[test]
fn the_machine_may_go_only_with_a_backup_from_after_the_stop() {
    let mut seen = last_server(LeaveRequest::unattended("powered off"));
    assert_eq!(next_step(&seen), Some(FinalStep::StoreSnapshot));

    progress(&mut seen).has_snapshot = true;
    assert_eq!(next_step(&seen), Some(FinalStep::StopK3s));

    seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
    assert_eq!(next_step(&seen), Some(FinalStep::StoreDatabase));
    assert!(!is_stored(view_of(&seen)));

    progress(&mut seen).has_database = true;
    let plan = decide(&seen, &with_store());
    assert!(is_stored(view_of(&seen)) && plan.acts.is_empty() && plan.commit.is_none(), "{plan:?}");

    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    assert!(!is_stored(view_of(&seen)), "k3s takes writes again");
}

#[test]
fn a_server_that_will_not_agree_to_go_keeps_serving_until_it_shuts_down() {
    let mut seen = last_server(LeaveRequest::unattended("its group ends it"));
    seen.discovery.group.has_lifecycle = true;
    heal_of(&mut seen).requests.notice = Some("its group ends it".to_owned());
    facts_of::<LocalVolumes>(&mut seen).claims_on_own_node = Known::Yes(vec!["shop/data".into()]);
    progress(&mut seen).has_snapshot = true;

    let plan = decide(&seen, &with_store());
    assert_eq!((plan.phase, next_step(&seen)), (Phase::Serving, None));
    assert!(plan.why.iter().any(|why| why.next.contains("keeps the cluster running")), "{plan:?}");

    seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
    assert!(!has_stopped(view_of(&seen)), "k3s must start again");

    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    heal_of(&mut seen).since.departure.is_powering_off = true;
    assert_eq!(next_step(&seen), Some(FinalStep::StopK3s));
}

#[test]
fn a_removed_server_may_go_after_the_last_one_has_stopped() {
    let mut seen = last_server(LeaveRequest::unattended("powered off"));
    assert!(!muster_core::decide::group::may_go(&seen));

    heal_of(&mut seen).own.tombstone = Known::Yes(());
    assert!(muster_core::decide::group::may_go(&seen));
}

#[test]
fn k3s_keeps_running_for_a_persons_request_and_next_to_another_voter() {
    assert_eq!(next_step(&last_server(LeaveRequest::new("workshop"))), None);

    let mut seen = last_server(LeaveRequest::unattended("powered off"));
    seen.k3s.members = Known::Yes(vec![etcd_voter(1), etcd_voter(2)]);
    progress(&mut seen).has_snapshot = true;
    assert_eq!(next_step(&seen), None);
}

#[test]
fn a_server_that_cannot_leave_stores_a_snapshot_at_once_and_in_its_last_seconds() {
    let mut seen = last_server(LeaveRequest::unattended("powered off"));
    let (three, _) = healer(&with_store());
    seen.peers = three.peers;
    seen.k3s.members = three.k3s.members;
    record(&mut seen).voters = (1..=3).map(|n| (format!("node{n}"), address(n))).collect();
    view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
    assert_eq!(next_step(&seen), None, "node2 stays");

    view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().ending = true;
    assert_eq!(next_step(&seen), Some(FinalStep::StoreSnapshot));

    progress(&mut seen).has_snapshot = true;
    assert_eq!(next_step(&seen), None);

    let first = Stage::of(view_of(&seen)).unwrap();
    assert!(
        !Stage::of(view_of(&last_server(LeaveRequest::unattended("powered off"))))
            .unwrap()
            .can_reuse_backup_of(first)
    );
    heal_of(&mut seen).since.departure.deadline = Some(seen.now + Duration::from_secs(40));
    assert!(!Stage::of(view_of(&seen)).unwrap().can_reuse_backup_of(first));
}

#[test]
fn only_a_cluster_of_a_later_era_makes_the_final_backup_needless() {
    let ours = with_store();
    let mut seen = last_server(LeaveRequest::unattended("powered off"));
    let era = seen.record.era + 1;

    hears(&mut seen, Claim { era, restores: Some("older".into()), ..claim(4, &ours) }, &ours);
    assert!(is_due(view_of(&seen)));
    assert_eq!(next_step(&seen), Some(FinalStep::StoreSnapshot));

    let restored = std::sync::Arc::new(Certificate { era, ..Certificate::clone(&certificate(4)) });
    hears(&mut seen, Claim { era, ..server(4, &restored, &ours) }, &ours);
    assert!(!is_due(view_of(&seen)) && plan_snapshot(view_of(&seen)).is_none());
}
