use muster_core::decide::Observed;
use muster_core::types::Phase;

use super::network::{ProbeResult, Target};
use super::*;
use crate::testing::{decide, derive_condition, facts_of, healer, hears, record, server, settings, view_of};

fn reading(start: i64, now_unix: i64) -> PodReading {
    PodReading {
        runtime: Some(Runtime { start_id: start, pause_image: "pause".into() }),
        now_unix,
        ..Default::default()
    }
}

fn answered(start: i64, since: i64, result: PodResult) -> PodReading {
    PodReading { answer: Some(PodAnswer { since, result, part: Part::Start }), ..reading(start, since + 5) }
}

/// Passes a result on to the core, as a tick does.
fn show(seen: &mut Observed, pods: TestStatus) {
    facts_of::<PodTests>(seen).test = pods;
    derive_condition(seen);
    seen.restart.health.pods = seen.condition.pods.clone();
}

#[test]
fn each_start_needs_its_own_answer() {
    let (seen, _) = healer(&settings(&[]));
    let mut test = TestTracker::default();
    assert_eq!(test.update(seen.view(), reading(1, 100)).result, PodResult::Pending);

    let passed = test.update(seen.view(), answered(1, 100, PodResult::Passed));
    assert_eq!(passed, TestStatus { result: PodResult::Passed, ..TestStatus::default() });

    assert_eq!(test.update(seen.view(), answered(2, 100, PodResult::Passed)).result, PodResult::Pending);
    assert_eq!(test.update(seen.view(), PodReading::default()), TestStatus::default(), "it was switched off");
}

#[test]
fn a_stuck_pod_opens_one_more_test_and_is_no_failure_itself() {
    let (seen, _) = healer(&settings(&[]));
    let mut test = TestTracker::default();
    test.update(seen.view(), reading(1, 100));
    test.update(seen.view(), answered(1, 100, PodResult::Passed));
    let stuck = |reading| PodReading { suspicion: Some("web".into()), ..reading };

    let again = test.update(seen.view(), stuck(reading(1, 200)));
    assert!(again.request.is_some() && again.result == PodResult::Passed);

    test.update(seen.view(), stuck(answered(1, 200, PodResult::Passed)));
    assert_eq!(test.update(seen.view(), stuck(reading(1, 300))).request, None);
}

#[test]
fn silence_holds_nothing_back_and_a_late_failure_is_reported_without_changing_the_plan() {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    let mut test = TestTracker::default();
    test.update(seen.view(), reading(1, 100));
    seen.now += ANSWER_TIMEOUT;
    assert_eq!(test.update(seen.view(), reading(1, 250)).result, PodResult::Skipped);
    let healthy = decide(&seen, &ours);

    let mut failed = answered(1, 100, PodResult::Failed("no sandbox".into()));
    failed.log.repeated_error = Some("failed calling webhook \"nodes.example\"".into());
    let pods = test.update(seen.view(), failed);
    show(&mut seen, pods);
    facts_of::<PodTests>(&mut seen).running_assignments =
        list_assignments(view_of(&seen)).into_iter().collect();

    let plan = decide(&seen, &ours);
    let why = plan.why.iter().find(|why| why.rule == Rule::PodsDoNotStart).unwrap();
    assert!(why.detail.contains("no sandbox") && why.detail.contains("nodes.example"), "{why:?}");
    assert!(why.next.contains("failurePolicy") && !seen.restart.health.runs_pods());
    assert!(plan.phase == Phase::Serving && plan.acts == healthy.acts);
}

#[test]
fn a_server_that_only_watches_is_not_expected_to_test_agents() {
    let ours = settings(&[]);
    for tests in [false, true] {
        let (mut seen, born) = healer(&ours);
        let adoption = muster_core::types::AdoptionClaim {
            order: 0,
            watched: !tests,
            switching: false,
            obstacle: None,
            failed: false,
        };
        let first = Claim { name: "a".into(), adoption: Some(Box::new(adoption)), ..server(2, &born, &ours) };
        let mut agent = Claim { role: Role::Agent, ..server(9, &born, &ours) };
        agent.restart.pod_test = Some(Box::default());
        hears(&mut seen, first, &ours);
        hears(&mut seen, agent, &ours);
        assert_eq!(list_assignments(view_of(&seen)).is_empty(), tests);

        record(&mut seen).data = Data::member(Role::Agent, &born);
        muster_core::decide::testing::view(&mut seen).peers.retain(|_, peer| peer.claim.name == "a");
        let result = TestTracker::default().update(seen.view(), reading(1, 100)).result;
        assert_eq!(result == PodResult::Pending, tests);
    }
}

#[test]
fn a_failed_pull_points_at_mirrors_and_not_at_webhooks() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = TestTracker::default();
    test.update(seen.view(), reading(1, 100));
    let result = PodResult::Failed("failed to pull image \"rancher/mirrored-pause:3.6\"".into());
    let answer = Some(PodAnswer { since: 100, result, part: Part::Start });
    let pods = test.update(seen.view(), PodReading { answer, ..reading(1, 105) });
    show(&mut seen, pods);

    let why = report_tests(view_of(&seen)).remove(0);
    assert!(why.next.contains("mirror") && !why.next.contains("webhook"), "{why:?}");
}

#[test]
fn an_unreachable_kubelet_points_at_the_proxy_and_not_at_webhooks() {
    let (mut seen, _) = healer(&settings(&[]));
    let mut test = TestTracker::default();
    test.update(seen.view(), reading(1, 100));

    for (is_proxied, check) in [(true, "NO_PROXY lacks"), (false, "10250")] {
        let answer =
            PodAnswer { since: 100, result: PodResult::Failed("Forbidden".into()), part: Part::Kubelet };
        let log = LogClues { is_proxied, ..LogClues::default() };
        let pods = test.update(seen.view(), PodReading { answer: Some(answer), log, ..reading(1, 105) });
        show(&mut seen, pods);

        let why = report_tests(view_of(&seen)).remove(0);
        assert!(why.next.contains(check) && !why.next.contains("webhook"), "{why:?}");
    }
}

#[test]
fn a_lasting_fault_of_the_network_is_reported_and_fails_the_test_if_it_is_this_machines() {
    for (target, backend, expected, runs_pods) in [
        (Target::Service, Some("vxlan"), Some(Rule::PodsDoNotStart), false),
        (Target::Dns, Some("vxlan"), Some(Rule::PodNetwork), true),
        (Target::Service, None, None, true),
    ] {
        let (mut seen, _) = healer(&settings(&[]));
        let mut test = TestTracker::default();
        test.update(seen.view(), reading(1, 100));
        let failure =
            ProbeResult { target, address: ([10, 43, 0, 1], 443).into(), error: Some("no answer".into()) };

        for _ in 0..5 {
            seen.now += Duration::from_secs(20);
            let reading = PodReading {
                flannel_backend: backend.map(str::to_owned),
                round: Some(Round { began_at: seen.now, results: vec![failure.clone()], ..Round::default() }),
                ..answered(1, 100, PodResult::Passed)
            };
            let pods = test.update(seen.view(), reading);
            show(&mut seen, pods);
            assert_eq!(seen.restart.health.runs_pods(), runs_pods);
        }

        let rule = report_tests(view_of(&seen)).pop().map(|why| why.rule);
        assert_eq!(rule, expected.map(Into::into));
    }
}

#[test]
fn an_answer_of_another_version_is_read() {
    for text in [r#"{"since":1,"result":"passed"}"#, r#"{"since":1,"result":"passed","part":"newer"}"#] {
        assert_eq!(serde_json::from_str::<PodAnswer>(text).unwrap().part, Part::Start);
    }
}
