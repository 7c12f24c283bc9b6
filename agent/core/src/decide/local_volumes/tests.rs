//! Node 1 is a server in a cloud's group that holds the Lease, next to the servers 2 and 3.

use super::*;
use crate::decide::group::may_go;
use crate::decide::heal::tests::healer;
use crate::decide::heal::{LeaveRequest, instances_to_look_up};
use crate::decide::plan::discards;
use crate::decide::tests::{decide, heal_of, hears, pause, record, server, settings, view};
use crate::ledger::Data;
use crate::types::Fate;

const CLAIM: &str = "shop/data";

fn with_claim(node: &str, has_node: bool, is_expendable: bool) -> Observed {
    let claim = LocalClaim {
        name: CLAIM.into(),
        volume: "pv".into(),
        node: node.into(),
        has_node,
        is_expendable,
        ..LocalClaim::default()
    };

    let (mut seen, _) = healer(&settings(&[]));
    seen.discovery.group.has_lifecycle = true;
    let heal = heal_of(&mut seen);
    heal.instances.own = Some("aws i-1".into());
    heal.volumes.list = Some(Arc::new(ClaimList { claims: vec![claim], ..ClaimList::default() }));
    seen
}

fn name_on(seen: &mut Observed, node: &str) {
    let list = Arc::make_mut(heal_of(seen).volumes.list.as_mut().unwrap());
    list.named.insert(node.into(), vec![CLAIM.into()]);
}

fn plan_step(seen: &Observed) -> Option<VolumeStep> {
    let step_of = |act| if let Act::LocalVolume { step } = act { Some(step) } else { None };
    decide(seen, &settings(&[])).acts.into_iter().find_map(step_of)
}

fn list_rules(seen: &Observed) -> Vec<String> {
    list_warnings(seen).into_iter().map(|why| why.rule.into_owned()).collect()
}

#[test]
fn a_node_names_a_claim_until_that_is_expendable() {
    let mut seen = with_claim("node2", true, false);
    assert_eq!(
        plan_step(&seen),
        Some(VolumeStep::Name { node: "node2".into(), claims: Some(vec![CLAIM.into()]) })
    );
    assert_eq!(list_rules(&seen), ["volume-local"]);

    name_on(&mut seen, "node2");
    assert_eq!(plan_step(&seen), None);

    let mut seen = with_claim("node2", true, true);
    name_on(&mut seen, "node2");
    assert_eq!(plan_step(&seen), Some(VolumeStep::Name { node: "node2".into(), claims: None }));
    assert!(list_rules(&seen).is_empty());
}

#[test]
fn only_an_expendable_claim_of_a_machine_that_is_gone_is_freed() {
    let mut gone = with_claim("node9", false, true);
    assert!(matches!(plan_step(&gone), Some(VolumeStep::Free { claim, .. }) if claim == CLAIM));

    heal_of(&mut gone).pause = pause();
    assert_eq!(plan_step(&gone), None);
    assert_eq!(plan_step(&with_claim("node9", true, true)), None, "it has its Node");
    assert_eq!(plan_step(&with_claim("node2", false, true)), None, "it registers its Node again");

    let precious = with_claim("node9", false, false);
    assert_eq!(plan_step(&precious), None);
    assert_eq!(list_rules(&precious), ["volume-stranded"]);
}

/// The instance i-2 has the Node of server 2.
fn with_holder(holder: Option<&str>, is_expendable: bool) -> Observed {
    let mut seen = with_claim("node2", true, is_expendable);
    let claim = &mut Arc::make_mut(heal_of(&mut seen).volumes.list.as_mut().unwrap()).claims[0];
    (claim.holder, claim.instance_of_node) = (holder.map(Instance::from), Some("aws i-2".into()));
    seen
}

#[test]
fn a_volume_is_tied_to_its_instance_once() {
    let tie = VolumeStep::Tie { volume: "pv".into(), instance: "aws i-2".into() };

    assert_eq!(plan_step(&with_holder(None, true)), Some(tie));
    assert_eq!(plan_step(&with_holder(Some("aws i-2"), true)), None);
    assert!(list_rules(&with_holder(Some("aws i-2"), true)).is_empty());
}

#[test]
fn a_new_instance_under_an_old_name_has_lost_the_claims() {
    let mut precious = with_holder(Some("aws i-0"), false);
    heal_of(&mut precious).instances.fates.insert("aws i-0".into(), Fate::Terminated);
    assert_eq!(list_rules(&precious), ["volume-stranded"]);
    assert_eq!(plan_step(&precious), None, "the claim does not hold the new machine");

    let mut expendable = with_holder(Some("aws i-0"), true);
    assert!(instances_to_look_up(&expendable).contains(&"aws i-0".into()));
    assert_eq!(plan_step(&expendable), None, "the old instance may still run");
    assert_eq!(list_rules(&expendable), ["volume-stranded"]);

    heal_of(&mut expendable).instances.fates.insert("aws i-0".into(), Fate::Terminated);
    assert!(matches!(plan_step(&expendable), Some(VolumeStep::Free { .. })));
    assert!(list_rules(&expendable).is_empty());
}

/// No cloud names node2. Its volume was tied to machine 2 under the Node `u1`.
fn without_cloud(live: &[u8], node_uid: &str, is_expendable: bool) -> Observed {
    let ours = settings(&[]);
    let born = healer(&ours).1;
    let machine = |n: &u8| Claim { name: "node2".into(), ..server(*n, &born, &ours) };
    let live: Vec<Claim> = live.iter().map(machine).collect();

    let mut seen = with_claim("node2", true, is_expendable);
    seen.discovery.group.has_lifecycle = false;
    heal_of(&mut seen).instances.own = None;
    let list = Arc::make_mut(heal_of(&mut seen).volumes.list.as_mut().unwrap());
    list.claims[0].holder = Some(Instance::without_cloud(machine(&2).owner.short(), "u1"));
    list.claims[0].node_uid = Some(node_uid.into());
    *list = list.clone().with_machines(&Vec::from_iter(&live));
    seen
}

#[test]
fn without_a_cloud_only_another_identity_under_another_node_has_lost_the_claims() {
    let rows: [(&str, &[u8], &str, bool); 6] = [
        ("an empty disk", &[7], "u2", true),
        ("no change", &[2], "u1", false),
        ("its Node was deleted", &[2], "u2", false),
        ("Muster was installed again", &[7], "u1", false),
        ("the first machine still answers", &[7, 2], "u2", false),
        ("nobody answers", &[], "u2", false),
    ];

    for (what, live, node_uid, is_lost) in rows {
        let precious = without_cloud(live, node_uid, false);
        assert_eq!(list_rules(&precious) == ["volume-stranded"], is_lost, "{what}");
        assert_eq!(plan_step(&precious), None, "{what}");

        let expendable = without_cloud(live, node_uid, true);
        assert_eq!(matches!(plan_step(&expendable), Some(VolumeStep::Free { .. })), is_lost, "{what}");
        assert!(instances_to_look_up(&expendable).is_empty(), "{what}");
    }
}

#[test]
fn a_machine_that_gets_cloud_discovery_keeps_its_claims() {
    let tie = VolumeStep::Tie { volume: "pv".into(), instance: "aws i-2".into() };

    assert_eq!(plan_step(&with_holder(Some("machine a/u1"), true)), Some(tie));
}

#[test]
fn a_machine_with_a_claim_waits_and_never_says_that_it_may_go() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    let heal = heal_of(&mut seen);
    heal.requests.notice = Some("it ends".into());
    heal.requests.leave = Some(LeaveRequest::unattended("it ends"));
    heal.volumes.own = Known::Yes(vec![CLAIM.into()]);
    let objects =
        |plan: &Plan| plan.why.iter().any(|why| why.rule == Rule::LeaveRefused && why.detail.contains(CLAIM));

    let plan = decide(&seen, &ours);
    assert!(objects(&plan) && plan.asks.is_none(), "{plan:?}");

    // Its time was over, and it has left.
    *record(&mut seen) = plan.commit.unwrap().with_data(Data::None);
    heal_of(&mut seen).volumes.own = Known::unknown("its Node", "k3s is stopped");
    assert!(!may_go(&seen));
    assert!(objects(&decide(&seen, &ours)));

    record(&mut seen).local_claims.clear();
    assert!(may_go(&seen));
}

#[test]
fn without_an_api_the_advice_about_a_claim_needs_no_kubectl() {
    let (mut seen, _) = healer(&settings(&[]));
    record(&mut seen).local_claims = vec![CLAIM.into()];
    assert!(object_to_end(&seen, "").unwrap().next.contains("kubectl annotate"));

    view(&mut seen).peers.clear();
    seen.k3s.api = Known::Yes(false);
    assert!(object_to_end(&seen, "").unwrap().next.ends_with("terminate the machine in your cloud"));
}

#[test]
fn a_person_who_takes_a_machine_out_has_accepted_its_volumes() {
    let (mut seen, _) = healer(&settings(&[]));
    record(&mut seen).local_claims = vec![CLAIM.into()];
    let keeps_claims = |seen: &mut Observed, request| {
        heal_of(seen).requests.leave = Some(request);
        let mut plan = discards(&seen.record, Rule::Leaving, String::new(), "");
        save(seen, &mut plan);
        !plan.commit.unwrap().local_claims.is_empty()
    };

    assert!(keeps_claims(&mut seen, LeaveRequest::unattended("it ends")));
    assert!(!keeps_claims(&mut seen, LeaveRequest::new("workshop")));
}

#[test]
fn any_server_confirms_from_a_recent_list_that_an_ending_machine_has_no_claim() {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    heal_of(&mut seen).lease = Known::Absent;
    let mut step = |ending: bool, is_recent: bool, named: &[&str]| {
        let instance = Some("aws i-2".into());
        hears(&mut seen, Claim { ending, instance, ..server(2, &born, &ours) }, &ours);

        let named = named.iter().map(|node| ((*node).to_owned(), Vec::new())).collect();
        heal_of(&mut seen).volumes.list = Some(Arc::new(ClaimList { claims: Vec::new(), named, is_recent }));
        plan_step(&seen)
    };
    let name = |claims| Some(VolumeStep::Name { node: "node2".into(), claims });

    assert_eq!(step(true, false, &[]), None);
    assert_eq!(step(true, true, &[]), name(Some(Vec::new())));
    assert_eq!(step(true, true, &["node2"]), None);
    assert_eq!(step(false, false, &["node2"]), name(None), "it must not count for a later notice");
}

#[test]
fn a_machine_whose_claims_nobody_confirms_waits_and_never_says_that_it_may_go() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    let heal = heal_of(&mut seen);
    heal.instances.own = Some("aws i-1".into());
    heal.requests.notice = Some("it ends".into());
    heal.requests.leave = Some(LeaveRequest::unattended("it ends"));
    heal.volumes = VolumesSeen { list: None, own: Known::Yes(Vec::new()), is_unconfirmed: true };

    assert!(pods::find_hold(&seen).is_some());
    *record(&mut seen) = *decide(&seen, &ours).commit.unwrap();

    let holds_after = |change: fn(&mut crate::decide::heal::HealSeen)| {
        let mut later = seen.clone();
        change(heal_of(&mut later));
        pods::find_hold(&later).is_some()
    };
    assert!(holds_after(|heal| heal.volumes = VolumesSeen::default()), "its Node cannot be read");
    assert!(!holds_after(|heal| heal.volumes.is_unconfirmed = false));
    assert!(!holds_after(|heal| heal.requests.leave.as_mut().unwrap().ignores_budgets = true));

    // Its time is over, and it leaves.
    heal_of(&mut seen).since.departure.deadline = Some(seen.now);
    assert!(pods::find_hold(&seen).is_none() && are_claims_unknown(&seen));
    record(&mut seen).data = Data::None;
    assert!(!may_go(&seen));
    assert!(decide(&seen, &ours).why.iter().any(|why| why.rule == Rule::LeaveRefused));
}
