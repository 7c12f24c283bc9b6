use muster_core::config::revisions::{RevisionClaim, Stage, Stamp};
use muster_core::decide::Observed;
use muster_core::decide::admission::{Operation, admit_now};
use muster_core::decide::heal::{LeaveRequest, Order};
use muster_core::ledger::Data;

use super::*;
use crate::testing::{acts, decide, facts_of, heal_of, in_its_turn, peer, record, settings, view_of};

const LIMIT: Duration = Duration::from_secs(600);

fn with_verdict(verdict: Verdict) -> Observed {
    let mut seen = in_its_turn();
    *facts_of::<WaitFor>(&mut seen) = WaitFor::new(verdict, LIMIT);
    seen
}

fn degraded() -> Observed {
    with_verdict(Verdict::Unmet("pvc-1 is degraded".into()))
}

#[test]
fn a_restart_begins_only_once_the_objects_are_known_to_pass() {
    for (mut seen, restarts) in
        [(with_verdict(Verdict::Met), true), (with_verdict(Verdict::Unchecked), false), (degraded(), false)]
    {
        seen.restart.changed_settings = vec!["tls-san".to_owned()];
        let is_restart = |act: &_| matches!(act, muster_core::decide::Act::Restart { .. });
        assert_eq!(acts(&seen).iter().any(is_restart), restarts);
    }
}

#[test]
fn healing_rollbacks_and_the_way_out_do_not_wait() {
    use Operation::{ChangeSettings, HandOver, Heal, RenewSoon, Repair};
    for operation in [Heal, HandOver, Repair, RenewSoon, ChangeSettings] {
        assert_eq!(admit_now(&degraded(), operation), Ok(()), "{operation:?}");
    }
}

#[test]
fn the_healer_drains_nobody_for_a_reboot_but_finishes_with_a_drained_machine() {
    let mut seen = degraded();
    peer(&mut seen, 2).restart.reboot = true;
    let orders_reboot = |seen: &Observed| format!("{:?}", acts(seen)).contains("Reboot {");
    assert!(!orders_reboot(&seen));
    assert!(decide(&seen, &settings(&[])).why.iter().any(|why| why.next.ends_with("pvc-1 is degraded")));

    heal_of(&mut seen).drained = Some("node2".into());
    assert!(orders_reboot(&seen));
}

#[test]
fn a_machine_does_not_wait_for_what_it_may_have_broken_itself() {
    let mut leaving = degraded();
    heal_of(&mut leaving).requests.leave = Some(LeaveRequest::new("workshop"));
    assert_eq!(admit_now(&leaving, Operation::Leave).unwrap_err().hazard, Hazard::Unmet);

    let changes: [fn(&mut Observed); 6] = [
        |seen| heal_of(seen).draining = Some("node1".into()),
        |seen| heal_of(seen).own.order = Some(Order::Reboot),
        |seen| heal_of(seen).requests.leave = Some(LeaveRequest::by_person("workshop", true, 0)),
        |seen| heal_of(seen).requests.leave = Some(LeaveRequest::unattended("it powers off")),
        |seen| seen.k3s.ready = Known::Yes(false),
        |seen| seen.condition.is_etcd_full = true,
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut seen = leaving.clone();
        change(&mut seen);
        assert!(muster_core::decide::admission::hazard(&seen, Hazard::Unmet).is_absent(), "{number}");
    }
}

#[test]
fn an_agent_needs_the_word_of_a_server_that_serves() {
    let mut seen = with_verdict(Verdict::Unchecked);
    let Data::Member { role, .. } = &mut record(&mut seen).data else { panic!("it is a member") };
    *role = Role::Agent;
    let waits = |seen: &Observed| !WaitFor::find_hazard(view_of(seen), Hazard::Unmet).is_absent();
    assert!(waits(&seen));

    peer(&mut seen, 2).restart.wait_for = Some(WaitForClaim { unmet: None }.into());
    assert!(!waits(&seen));
    peer(&mut seen, 3).restart.wait_for = Some(WaitForClaim { unmet: Some("degraded".into()) }.into());
    assert!(waits(&seen));
    peer(&mut seen, 3).api = Some(false);
    assert!(!waits(&seen));
}

#[test]
fn a_machine_that_leaves_follows_the_servers_with_newer_settings() {
    let mut seen = degraded();
    let stamp = Some(Stamp { number: 2, stage: Stage::Done, attempt: 0, by: "node2".into() });
    peer(&mut seen, 2).restart.revision = Some(RevisionClaim { stamp, ..RevisionClaim::default() }.into());
    let waits = |seen: &Observed| !WaitFor::find_hazard(view_of(seen), Hazard::Unmet).is_absent();
    assert!(waits(&seen));

    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    assert!(!waits(&seen));
    peer(&mut seen, 2).restart.wait_for = Some(WaitForClaim { unmet: Some("degraded".into()) }.into());
    assert!(waits(&seen));
}
