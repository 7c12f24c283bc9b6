use muster_core::decide::Observed;

use super::*;
use crate::pod_tests::balancers::remark_on_floating_address;
use crate::testing::{healer, hears, peer, server, settings};

const STEP: Duration = Duration::from_secs(10);

fn machine(n: u8) -> Target {
    Target::Machine(format!("node{n}"))
}

fn ingress() -> Target {
    Target::Ingress("node2".into())
}

fn search_domain() -> Target {
    Target::SearchDomain("home.test".into())
}

fn portless() -> Target {
    Target::PortlessService("default/shop".into())
}

fn failing(targets: &[Target]) -> Round {
    let result = |target: Target| ProbeResult {
        error: targets.contains(&target).then(|| "no answer".to_owned()),
        address: ([10, 42, 0, 2], 9).into(),
        target,
    };
    let mut all = vec![Target::Service, Target::Dns, Target::OutsideNames, machine(2), machine(3)];
    all.extend([Target::HostDns, Target::OwnIngress, ingress(), Target::FloatingIngress, search_domain()]);
    all.push(portless());
    let results = all.into_iter().map(result).collect();
    Round { source: Some("svclb".into()), results, ..Round::default() }
}

/// Plays this round so many times, one step apart.
fn play(test: &mut NetworkTest, seen: &mut Observed, round: &Round, times: usize) -> NetworkSeen {
    let mut verdict = NetworkSeen::default();
    for _ in 0..times {
        seen.now += STEP;
        verdict = test.observe(seen.view(), "vxlan", Some(&Round { began_at: seen.now, ..round.clone() }));
    }
    verdict
}

fn judge_lasting(round: &Round) -> NetworkSeen {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = NetworkTest::default();
    play(&mut test, &mut seen, &failing(&[]), 1);
    play(&mut test, &mut seen, round, 7)
}

#[test]
fn an_ingress_that_has_never_answered_gets_a_remark_and_is_no_fault() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = NetworkTest::default();
    let closed = failing(&[ingress(), Target::FloatingIngress]);

    let verdict = play(&mut test, &mut seen, &closed, 7);
    assert_eq!(verdict.fault, None);
    assert!(remark_on_visitors(seen.view(), &closed, &verdict).unwrap().detail.contains("never answered"));

    play(&mut test, &mut seen, &failing(&[]), 1);
    test.suspend();
    let verdict = play(&mut test, &mut seen, &closed, 7);
    assert!(verdict.fault.is_some() && verdict.closed_ingress.is_none(), "{verdict:?}");
}

#[test]
fn a_search_domain_is_not_blamed_within_a_minute() {
    let (mut seen, _) = healer(&settings(&[]));
    assert_eq!(play(&mut NetworkTest::default(), &mut seen, &failing(&[search_domain()]), 6).fault, None);
}

#[test]
fn each_part_has_its_own_advice_and_only_a_fault_of_this_machine_cuts_it_off() {
    for (targets, reach, goal, check) in [
        (vec![Target::Service, Target::Dns], Reach::CutOff, "Service", "kube-proxy"),
        (vec![Target::Dns, machine(2), machine(3)], Reach::CutOff, "a pod on node2", "8472"),
        (vec![machine(3)], Reach::Enough, "a pod on node3", "8472"),
        (vec![Target::Dns, Target::OutsideNames], Reach::Enough, "DNS", "CoreDNS's log"),
        (vec![Target::OutsideNames], Reach::Enough, "outside names", "rollout restart"),
        (vec![search_domain(), Target::OutsideNames], Reach::Enough, "a name server", "rollout restart"),
        (vec![search_domain()], Reach::Enough, "home.test", "resolv-conf"),
        (vec![ingress(), Target::OwnIngress], Reach::Enough, "the ingress", "check that the ingress has"),
        (vec![ingress(), Target::FloatingIngress], Reach::Enough, "443 of node2", "firewall"),
        (vec![Target::HostDns], Reach::Enough, "hostNetwork", "ethtool"),
        (vec![Target::HostDns, Target::Dns], Reach::Enough, "DNS", "CoreDNS's log"),
        (vec![Target::FloatingIngress], Reach::Enough, "floating address", "ServiceLB"),
        (vec![portless()], Reach::Enough, "default/shop", "another port"),
        (vec![portless(), Target::Dns], Reach::Enough, "DNS", "CoreDNS's log"),
    ] {
        let verdict = judge_lasting(&failing(&targets));
        let fault = verdict.fault.unwrap();
        assert_eq!(verdict.reach, reach, "{targets:?}");
        assert!(fault.claim.failure.contains(goal) && fault.advice.contains(check), "{fault:?}");
    }
}

#[test]
fn a_failure_counts_only_when_it_lasts_and_ends_with_the_first_good_round() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = NetworkTest::default();
    let broken = failing(&[Target::Service]);
    let well = NetworkSeen { is_probed: true, ..NetworkSeen::default() };

    assert_eq!(
        play(&mut test, &mut seen, &broken, 6),
        NetworkSeen { reach: Reach::Unproven, ..well.clone() }
    );
    assert_eq!(play(&mut test, &mut seen, &failing(&[]), 1), well);
    assert_eq!(play(&mut test, &mut seen, &broken, 6), well);
    assert_eq!(play(&mut test, &mut seen, &broken, 1).reach, Reach::CutOff);
    assert_eq!(play(&mut test, &mut seen, &failing(&[]), 1), well);

    play(&mut test, &mut seen, &broken, 1);
    seen.now += 10 * FAILURE_DELAY;
    assert_eq!(play(&mut test, &mut seen, &broken, 1), well, "nothing is known of the time between");
}

#[test]
fn a_network_policy_is_no_failure() {
    let has_fault = |targets: &[Target], ingress, egress| {
        judge_lasting(&Round { policies: Policies { ingress, egress }, ..failing(targets) }).fault.is_some()
    };

    assert!(!has_fault(&[Target::Dns, machine(2), machine(3)], true, false));
    assert!(!has_fault(&[Target::Service, Target::Dns, machine(2)], false, true));
    assert!(!has_fault(&[ingress(), Target::FloatingIngress, search_domain()], false, true));
    assert!(has_fault(&[Target::Service], true, false), "the API is no pod");
}

#[test]
fn probes_that_cannot_run_hold_nothing_back() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = NetworkTest::default();
    assert_eq!(test.observe(seen.view(), "vxlan", None).reach, Reach::Unproven);

    seen.now += ROUND_TIMEOUT;
    assert_eq!(test.observe(seen.view(), "vxlan", None).reach, Reach::Enough);
    assert_eq!(judge_lasting(&Round::default()), NetworkSeen { is_probed: true, ..NetworkSeen::default() });
}

#[test]
fn a_new_machine_may_replace_machines_that_reach_nobody() {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    for n in [2, 3] {
        let mut claim = server(n, &born, &ours);
        claim.restart.pod_network =
            Some(Box::new(PodNetworkClaim { is_isolated: true, ..Default::default() }));
        hears(&mut seen, claim, &ours);
    }

    let verdict = play(&mut NetworkTest::default(), &mut seen, &failing(&[machine(2), machine(3)]), 7);

    assert!(verdict.reach == Reach::Enough && verdict.fault.is_some(), "{verdict:?}");
}

#[test]
fn a_machine_probes_only_the_next_three_that_are_ready() {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    seen.node.name = "node7".into();
    for n in [2, 3, 4, 5, 8] {
        hears(&mut seen, server(n, &born, &ours), &ours);
    }
    hears(&mut seen, Claim { ready: Some(false), ..server(9, &born, &ours) }, &ours);

    assert_eq!(list_peers(seen.view()), ["node8", "node2", "node3"]);
}

#[test]
fn only_a_single_machine_with_an_ingress_says_what_it_cannot_check() {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    muster_core::decide::testing::view(&mut seen).peers.clear();
    assert!(remark_on_visitors(seen.view(), &failing(&[]), &NetworkSeen::default()).is_some());
    assert_eq!(remark_on_visitors(seen.view(), &Round::default(), &NetworkSeen::default()), None);

    hears(&mut seen, server(2, &born, &ours), &ours);
    assert_eq!(remark_on_visitors(seen.view(), &failing(&[]), &NetworkSeen::default()), None);
}

fn behind_metallb(error: Option<&str>) -> Round {
    let address = ([10, 0, 0, 200], 80).into();
    let connection = ProbeResult { target: Target::Balancer("web/proxy".into()), address, error: None };
    let arp = ProbeResult {
        target: Target::Announcement("web/proxy".into()),
        address,
        error: error.map(Into::into),
    };
    Round { results: vec![connection, arp], ..Round::default() }
}

#[test]
fn an_announcement_is_missing_only_if_a_second_machine_misses_it() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = NetworkTest::default();
    let silent = behind_metallb(Some("no answer"));
    let alone = play(&mut test, &mut seen, &silent, 8);
    assert_eq!((&alone.fault, alone.unannounced.len()), (&None, 1));

    peer(&mut seen, 2).restart.unannounced = alone.unannounced;
    let together = play(&mut test, &mut seen, &silent, 1);
    assert!(together.fault.unwrap().claim.failure.starts_with("nobody announces 10.0.0.200"));
    assert_eq!(together.reach, Reach::Enough);

    let announced = play(&mut test, &mut seen, &behind_metallb(None), 1);
    assert_eq!((announced.fault, announced.unannounced), (None, Vec::new()));
}

#[test]
fn the_address_of_the_ingress_is_named_unless_the_floating_address_leads_there() {
    let floating = IpAddr::from([10, 0, 0, 100]);
    let mut round = behind_metallb(None);
    assert!(remark_on_floating_address(floating, &round).unwrap().next.ends_with("10.0.0.200"));

    round.results.push(ProbeResult {
        target: Target::FloatingIngress,
        address: (floating, 80).into(),
        error: None,
    });
    assert_eq!(remark_on_floating_address(floating, &round), None);
    assert_eq!(remark_on_floating_address(floating, &failing(&[])), None);
}

#[test]
fn with_another_plugin_a_failure_is_reported_and_fails_no_pod_test() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = NetworkTest::default();
    let mut verdict = NetworkSeen::default();
    for _ in 0..8 {
        seen.now += STEP;
        verdict = test.observe(
            seen.view(),
            "none",
            Some(&Round { began_at: seen.now, ..failing(&[Target::Service]) }),
        );
        assert_eq!(verdict.reach, Reach::Enough);
    }
    assert!(verdict.fault.unwrap().advice.contains("your CNI plugin"));
}
