//! Node 1 is a server in a cloud's group that holds the Lease, next to the servers 2 and 3.

use muster_core::decide::admission::hazard;
use muster_core::decide::group::may_go;
use muster_core::decide::heal::{LeaveRequest, instances_to_look_up};
use muster_core::decide::{Act, Observed, Plan};
use muster_core::ledger::Data;
use muster_core::types::{Hazard, InstanceStatus};

use super::*;
use crate::testing::{
    Cluster, add_features, decide, derive_condition, facts_of, find_step, heal_of, healer, hears, pause,
    record, server, serving_situation, settings, step_of, view, view_of,
};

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
    facts_of::<LocalVolumes>(&mut seen).list =
        Some(Arc::new(ClaimList { claims: vec![claim], ..ClaimList::default() }));
    seen
}

fn name_on(seen: &mut Observed, node: &str) {
    let list = Arc::make_mut(facts_of::<LocalVolumes>(seen).list.as_mut().unwrap());
    list.listed_on_nodes.insert(node.into(), vec![CLAIM.into()]);
}

fn plan_step(seen: &Observed) -> Option<VolumeStep> {
    find_step(&decide(seen, &settings(&[])))
}

fn list_rules(seen: &Observed) -> Vec<String> {
    list_warnings(view_of(seen)).into_iter().map(|why| why.rule.into_owned()).collect()
}

#[test]
fn a_node_names_a_claim_until_that_is_expendable() {
    let mut seen = with_claim("node2", true, false);
    assert_eq!(
        plan_step(&seen),
        Some(VolumeStep::RecordClaims { node: "node2".into(), claims: Some(vec![CLAIM.into()]) })
    );
    assert_eq!(list_rules(&seen), ["volume-local"]);

    name_on(&mut seen, "node2");
    assert_eq!(plan_step(&seen), None);

    let mut seen = with_claim("node2", true, true);
    name_on(&mut seen, "node2");
    assert_eq!(plan_step(&seen), Some(VolumeStep::RecordClaims { node: "node2".into(), claims: None }));
    assert!(list_rules(&seen).is_empty());
}

#[test]
fn only_an_expendable_claim_of_a_machine_that_is_gone_is_freed() {
    let mut gone = with_claim("node9", false, true);
    assert!(matches!(plan_step(&gone), Some(VolumeStep::ReplaceClaim { claim, .. }) if claim == CLAIM));

    gone.pause = pause();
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
    let claim = &mut Arc::make_mut(facts_of::<LocalVolumes>(&mut seen).list.as_mut().unwrap()).claims[0];
    (claim.holder, claim.instance_of_node) = (holder.map(Instance::from), Some("aws i-2".into()));
    seen
}

#[test]
fn a_volume_is_tied_to_its_instance_once() {
    let tie = VolumeStep::RecordVolumeInstance { volume: "pv".into(), instance: "aws i-2".into() };

    assert_eq!(plan_step(&with_holder(None, true)), Some(tie));
    assert_eq!(plan_step(&with_holder(Some("aws i-2"), true)), None);
    assert!(list_rules(&with_holder(Some("aws i-2"), true)).is_empty());
}

#[test]
fn a_new_instance_under_an_old_name_has_lost_the_claims() {
    let mut precious = with_holder(Some("aws i-0"), false);
    heal_of(&mut precious).instances.statuses.insert("aws i-0".into(), InstanceStatus::Terminated);
    assert_eq!(list_rules(&precious), ["volume-stranded"]);
    assert_eq!(plan_step(&precious), None, "the claim does not hold the new machine");

    let mut expendable = with_holder(Some("aws i-0"), true);
    derive_condition(&mut expendable);
    assert!(instances_to_look_up(&expendable).contains(&"aws i-0".into()));
    assert_eq!(plan_step(&expendable), None, "the old instance may still run");
    assert_eq!(list_rules(&expendable), ["volume-stranded"]);

    heal_of(&mut expendable).instances.statuses.insert("aws i-0".into(), InstanceStatus::Terminated);
    assert!(matches!(plan_step(&expendable), Some(VolumeStep::ReplaceClaim { .. })));
    assert!(list_rules(&expendable).is_empty());
}

fn first_claim(seen: &mut Observed) -> &mut LocalClaim {
    &mut Arc::make_mut(facts_of::<LocalVolumes>(seen).list.as_mut().unwrap()).claims[0]
}

#[test]
fn a_volume_that_is_older_than_its_node_is_reported_and_never_tied_to_it() {
    let mut seen = with_holder(None, false);
    first_claim(&mut seen).predates_node = true;

    assert_eq!(plan_step(&seen), None);
    assert_eq!(list_rules(&seen), ["volume-stranded"]);
}

#[test]
fn every_claim_without_its_data_is_reported_with_the_command_that_moves_it() {
    let losses: [fn(&mut LocalClaim); 4] = [
        |claim| (claim.node, claim.has_node) = ("node9".into(), false),
        |claim| claim.predates_node = true,
        |claim| claim.lacks_directory = true,
        |claim| claim.is_node_down = true,
    ];
    let mut seen = with_claim("node2", true, false);
    seen.discovery.group.has_lifecycle = false;
    let list = Arc::make_mut(facts_of::<LocalVolumes>(&mut seen).list.as_mut().unwrap());
    for (number, lose) in losses.iter().enumerate() {
        let (name, directory) = (format!("shop/{number}"), Some(format!("/srv/{number}")));
        let mut claim = LocalClaim { name, directory, ..list.claims[0].clone() };
        lose(&mut claim);
        list.claims.push(claim);
    }

    let warnings = list_warnings(view_of(&seen));
    assert_eq!(warnings.len(), losses.len());
    for (number, why) in warnings.iter().enumerate() {
        let advice = format!("/srv/{number} on any node, and run there: muster rebind shop/{number}");
        assert!(why.rule == Rule::VolumeStranded && why.next.contains(&advice), "{why:?}");
    }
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
    let list = Arc::make_mut(facts_of::<LocalVolumes>(&mut seen).list.as_mut().unwrap());
    list.claims[0].holder = Some(Instance::without_cloud(machine(&2).owner.short(), "u1"));
    list.claims[0].node_uid = Some(node_uid.into());
    *list = list.clone().with_substitute_instances(&Vec::from_iter(&live));
    derive_condition(&mut seen);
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
        assert_eq!(
            matches!(plan_step(&expendable), Some(VolumeStep::ReplaceClaim { .. })),
            is_lost,
            "{what}"
        );
        assert!(instances_to_look_up(&expendable).is_empty(), "{what}");
    }
}

#[test]
fn a_machine_that_gets_cloud_discovery_keeps_its_claims() {
    let tie = VolumeStep::RecordVolumeInstance { volume: "pv".into(), instance: "aws i-2".into() };

    assert_eq!(plan_step(&with_holder(Some("machine a/u1"), true)), Some(tie));
}

#[test]
fn a_machine_with_a_claim_waits_and_never_says_that_it_may_go() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    let heal = heal_of(&mut seen);
    heal.requests.notice = Some("it ends".into());
    heal.requests.leave = Some(LeaveRequest::unattended("it ends"));
    facts_of::<LocalVolumes>(&mut seen).claims_on_own_node = Known::Yes(vec![CLAIM.into()]);
    let objects =
        |plan: &Plan| plan.why.iter().any(|why| why.rule == Rule::LeaveRefused && why.detail.contains(CLAIM));

    let plan = decide(&seen, &ours);
    assert!(objects(&plan) && plan.asks.is_none(), "{plan:?}");

    // Its time was over, and it has left.
    *record(&mut seen) = plan.commit.unwrap().with_data(Data::None);
    facts_of::<LocalVolumes>(&mut seen).claims_on_own_node = Known::unknown("its Node", "k3s is stopped");
    assert!(!may_go(&seen));
    assert!(objects(&decide(&seen, &ours)));

    record(&mut seen).local_claims.clear();
    assert!(may_go(&seen));
}

#[test]
fn without_an_api_the_advice_about_a_claim_needs_no_kubectl() {
    let (mut seen, _) = healer(&settings(&[]));
    record(&mut seen).local_claims = vec![CLAIM.into()];
    assert!(object_for_own_claims(view_of(&seen), "").unwrap().next.contains("kubectl annotate"));

    view(&mut seen).peers.clear();
    seen.k3s.api = Known::Yes(false);
    assert!(
        object_for_own_claims(view_of(&seen), "")
            .unwrap()
            .next
            .ends_with("terminate the machine in your cloud")
    );
}

#[test]
fn a_person_who_takes_a_machine_out_has_accepted_its_volumes() {
    let (mut seen, _) = healer(&settings(&[]));
    record(&mut seen).local_claims = vec![CLAIM.into()];
    let keeps_claims = |seen: &mut Observed, request| {
        heal_of(seen).requests.leave = Some(request);
        let situation = Situation { discarded_by: Some(Rule::Leaving), ..serving_situation() };
        match plan_ledger_update(view_of(seen), situation) {
            Some(Saved::LocalClaims { claims, .. }) => !claims.is_empty(),
            _ => true,
        }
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
        facts_of::<LocalVolumes>(&mut seen).list =
            Some(Arc::new(ClaimList { listed_on_nodes: named, is_recent, ..ClaimList::default() }));
        plan_step(&seen)
    };
    let name = |claims| Some(VolumeStep::RecordClaims { node: "node2".into(), claims });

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
    *facts_of(&mut seen) =
        LocalVolumes { list: None, claims_on_own_node: Known::Yes(Vec::new()), is_unconfirmed: true };

    assert!(hazard(&seen, Hazard::Budget).yes().is_some());
    *record(&mut seen) = *decide(&seen, &ours).commit.unwrap();

    let holds_after = |change: fn(&mut Observed)| {
        let mut later = seen.clone();
        change(&mut later);
        hazard(&later, Hazard::Budget).yes().is_some()
    };
    assert!(holds_after(|seen| *facts_of(seen) = LocalVolumes::default()), "its Node cannot be read");
    assert!(!holds_after(|seen| facts_of::<LocalVolumes>(seen).is_unconfirmed = false));
    assert!(!holds_after(|seen| heal_of(seen).requests.leave.as_mut().unwrap().ignores_budgets = true));

    // Its time is over, and it leaves.
    heal_of(&mut seen).since.departure.deadline = Some(seen.now);
    assert!(hazard(&seen, Hazard::Budget).is_absent() && are_claims_unknown(view_of(&seen)));
    record(&mut seen).data = Data::None;
    assert!(!may_go(&seen));
    assert!(decide(&seen, &ours).why.iter().any(|why| why.rule == Rule::LeaveRefused));
}

#[test]
fn a_server_that_waits_for_its_successor_names_its_volume_at_once() {
    let mut cluster = Cluster::under_hook().with_spare();
    add_features(&mut cluster.seen);
    facts_of::<LocalVolumes>(&mut cluster.seen).claims_on_own_node = Known::Yes(vec!["shop/data".into()]);
    cluster.plan_after(1);

    assert!(cluster.find_reason(Rule::LeavingWaits).unwrap().contains("until its replacement"));
    assert!(cluster.find_reason(Rule::LeaveRefused).unwrap().contains("shop/data"));
}

#[test]
fn a_healer_that_ends_names_claims_before_its_remedies_also_while_its_kubelet_shuts_down() {
    for is_ready in [true, false] {
        let mut cluster = Cluster::powering_off().with_spare();
        add_features(&mut cluster.seen);
        cluster.seen.k3s.ready = Known::Yes(is_ready);
        let outdated = ClaimList {
            listed_on_nodes: [("node2".into(), vec!["shop/data".into()])].into(),
            ..ClaimList::default()
        };
        let heal = heal_of(&mut cluster.seen);
        heal.instances.own = Some("aws i-1".into());
        facts_of::<LocalVolumes>(&mut cluster.seen).list = Some(outdated.into());
        cluster.plan_after(20);

        let acts = decide(&cluster.seen, &cluster.settings).acts;
        let first = acts.iter().find(|act| matches!(act, Act::Feature(_) | Act::Heal { .. }));
        assert!(first.and_then(step_of::<VolumeStep>).is_some(), "{acts:?}");
    }
}

#[test]
fn replicas_on_the_machines_of_a_group_get_a_warning() {
    let mut seen = with_claim("node2", true, false);
    let list = ClaimList { replicated: vec![CLAIM.into()], ..ClaimList::default() };
    facts_of::<LocalVolumes>(&mut seen).list = Some(Arc::new(list));
    assert_eq!(list_rules(&seen), ["volume-local"]);

    seen.discovery.group.has_lifecycle = false;
    assert!(list_rules(&seen).is_empty());
}
