use super::*;
use crate::config::revisions::RevisionClaim;
use crate::decide::hand_over::DepartureTimer;
use crate::decide::heal::LeaveRequest;
use crate::decide::new_settings::CheckResult;
use crate::decide::tests::{
    address, alone, certified, claim, heal_of, hears, record, rule, server, settings, view,
};
use crate::decide::{Act, Binary, SourceSeen, UnitSeen, decide};
use crate::feature::PodResult;
use crate::founding::testing::id;
use crate::types::Known;

/// A Ready agent of a cluster with three servers.
fn serving_agent(ours: &Settings) -> Observed {
    let (mut seen, born) = certified(ours);
    for number in [3, 4] {
        hears(&mut seen, server(number, &born, ours), ours);
    }
    record(&mut seen).data = Data::member(Role::Agent, &born);
    record(&mut seen).served = true;
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    seen.k3s.agent_data = Known::Yes(());
    seen.k3s.ready = Known::Yes(true);
    seen.discovery.group.is_held_by_launch_hook = true;
    seen
}

fn ask(seen: &Observed, ours: &Settings) -> Answers {
    answer(seen, ours, &decide(seen, ours))
}

fn give_notice(seen: &mut Observed) {
    heal_of(seen).requests.notice = Some("it ends".to_owned());
    heal_of(seen).requests.leave = Some(LeaveRequest::unattended("it ends"));
}

#[test]
fn a_spare_has_not_arrived_while_its_vote_is_needed() {
    let ours = settings(&[]);
    let mut seen = serving_agent(&ours);
    assert!(ask(&seen, &ours).has_arrived);

    view(&mut seen).peers.get_mut(&id(3)).unwrap().claim_mut().ending = true;
    assert_eq!(ask(&seen, &ours), Answers { needs_time: true, ..Answers::default() });
    assert!(decide(&seen, &ours).why.iter().any(|why| why.rule == Rule::GroupWaits));

    let worker = Settings { role: WantedRole::Agent, ..ours };
    assert!(ask(&seen, &worker).has_arrived);
}

#[test]
fn only_a_worker_arrives_on_a_host_that_cannot_run_a_server() {
    let ours = settings(&[]);
    let mut seen = serving_agent(&ours);
    seen.host.blocks_server.push(crate::types::Why::new(crate::types::Rule::PodsOfOtherFamily, "", ""));

    assert_eq!(ask(&seen, &ours), Answers::default());
    assert!(ask(&seen, &Settings { role: WantedRole::Agent, ..ours }).has_arrived);
}

#[test]
fn a_late_server_asks_for_more_time_only_during_an_outage() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::member(Role::Server, &born);
    seen.k3s.server_data = Known::Yes(());
    assert!(ask(&seen, &ours).needs_time);

    seen.now += ARRIVAL_TIMEOUT;
    assert_eq!(ask(&seen, &ours), Answers::default());

    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    assert_eq!(ask(&seen, &ours), Answers { needs_time: true, ..Answers::default() });
}

#[test]
fn a_machine_may_go_only_after_it_has_left() {
    let ours = settings(&[]);
    assert!(!may_go(&certified(&ours).0), "it could still join");

    let mut seen = serving_agent(&ours);
    give_notice(&mut seen);
    assert!(!may_go(&seen));

    record(&mut seen).data = Data::None;
    assert!(may_go(&seen));
}

#[test]
fn a_machine_in_a_warm_pool_fetches_k3s_and_stays_out() {
    let ours = settings(&[]);
    let (mut seen, _) = certified(&ours);
    seen.discovery.group.in_warm_pool = true;
    give_notice(&mut seen);
    assert!(ask(&seen, &ours).has_arrived);

    seen.k3s.binary = Binary::Wanted;
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "warm-pool");
    assert_eq!(plan.acts, [Act::FetchK3s]);
    assert!(!plan.eligible && plan.commit.is_none());
    assert!(!ask(&seen, &ours).has_arrived);
}

#[test]
fn a_silent_metadata_service_delays_only_a_newcomer_and_not_for_long() {
    let ours = settings(&[]);
    let phase_after = |mut seen: Observed, time: Duration| {
        seen.discovery.group.awaits_metadata = true;
        seen.now = seen.watch.muster_started_at + time;
        decide(&seen, &ours).phase
    };

    assert_eq!(phase_after(certified(&ours).0, Duration::ZERO), Phase::Preparing);
    assert_eq!(phase_after(certified(&ours).0, METADATA_TIMEOUT), Phase::Joining);
    assert_eq!(phase_after(serving_agent(&ours), Duration::ZERO), Phase::Serving);
}

#[test]
fn a_ready_machine_has_not_arrived_before_it_has_run_a_pod() {
    let ours = settings(&[]);
    let mut seen = serving_agent(&ours);
    seen.restart.health.pods = PodResult::Pending;

    assert_eq!(ask(&seen, &ours), Answers { needs_time: true, ..Answers::default() });
}

#[test]
fn a_hook_lifts_the_deadline_of_a_notice_but_not_of_a_shutdown() {
    let mut seen = serving_agent(&settings(&[]));
    let mut timer = DepartureTimer::default();
    let mut read_time_left = |seen: &Observed| {
        timer.update(seen, &seen.heal.requests);
        timer.deadline.map(|at| (at - seen.now).as_secs())
    };

    heal_of(&mut seen).requests.notice = Some("it ends".to_owned());
    seen.discovery.group.notice_period = Some(Duration::from_secs(120));
    assert_eq!(read_time_left(&seen), Some(110));

    seen.discovery.group.is_held_by_termination_hook = true;
    assert_eq!(read_time_left(&seen), None);

    heal_of(&mut seen).requests.leave = Some(LeaveRequest::unattended("powered off"));
    seen.discovery.group.shutdown_period = Some(Duration::from_secs(90));
    assert_eq!(read_time_left(&seen), Some(90));
}

/// A machine with the settings `new` that has just joined servers with the settings `old`.
fn new_agent(new: &Settings, old: &Settings) -> Observed {
    let mut seen = serving_agent(new);
    let born = seen.record.certificate.clone().unwrap();
    for number in [2, 3, 4] {
        let claim = Claim { k3s_version: Some(old.k3s.version.clone()), ..server(number, &born, old) };
        hears(&mut seen, claim, old);
    }
    seen.discovery.group.is_new = true;
    seen
}

fn find_unusable(seen: &Observed, ours: &Settings) -> Option<String> {
    let why = decide(seen, ours).why.into_iter().find(|why| why.rule == Rule::SettingsUnusable)?;
    Some(why.detail.into_owned())
}

#[test]
fn a_machine_with_unchanged_settings_arrives_without_a_check() {
    let ours = settings(&[]);
    let seen = new_agent(&ours, &ours);

    assert_eq!(new_settings::list_due_checks(&seen, &ours), None);
    assert!(ask(&seen, &ours).has_arrived);
}

#[test]
fn a_machine_that_k3s_would_refuse_as_a_server_does_not_arrive_and_asks_for_no_more_servers() {
    let old = settings(&[]);
    let mut new = settings(&[("MUSTER_SERVERS", "5")]);
    new.k3s.server_config.insert("embedded-registry".into(), true.into());
    let seen = new_agent(&new, &old);

    assert_eq!(ask(&seen, &new), Answers::default());
    assert!(find_unusable(&seen, &new).unwrap().contains("embedded-registry is true"));
    assert_eq!(count_wanted_servers(&seen, &new), 3);
    assert!(ask(&seen, &Settings { role: WantedRole::Agent, ..new }).has_arrived);
}

#[test]
fn new_flags_are_rehearsed_unless_a_server_has_them() {
    let ours = settings(&[]);
    let with_digests = |digests: &str| RevisionClaim { digests: digests.into(), ..RevisionClaim::default() };
    let mut seen = new_agent(&ours, &ours);
    seen.condition.revision.claim = Some(with_digests("bbb"));
    for peer in view(&mut seen).peers.values_mut() {
        peer.claim_mut().restart.revision = Some(Box::new(with_digests("aaa")));
    }
    assert_eq!(ask(&seen, &ours), Answers { needs_time: true, ..Answers::default() });

    let mut second = seen.clone();
    view(&mut second).peers.get_mut(&id(3)).unwrap().claim_mut().restart.revision =
        Some(Box::new(with_digests("bbb")));
    assert!(ask(&second, &ours).has_arrived);

    seen.discovery.group.settings_check = CheckResult::Passed;
    assert!(ask(&seen, &ours).has_arrived);

    seen.discovery.group.settings_check = CheckResult::FlagsFail("unknown flag: --typo".into());
    assert_eq!(ask(&seen, &ours), Answers::default());
    assert!(find_unusable(&seen, &ours).unwrap().contains("--typo"));
    assert!(!decide(&seen, &ours).eligible);
}

#[test]
fn a_newer_release_must_be_one_step_away_and_an_older_one_stops_nothing() {
    let with_release = |release: &str| {
        let mut ours = settings(&[]);
        ours.k3s.version = release.to_owned();
        ours.k3s.is_version_explicit = true;
        ours
    };
    let old = with_release("v1.36.3+k3s1");

    let far = with_release("v1.38.0+k3s1");
    assert!(find_unusable(&new_agent(&far, &old), &far).unwrap().contains("k3s.version"));

    let next = with_release("v1.36.4+k3s1");
    assert!(new_settings::list_due_checks(&new_agent(&next, &old), &next).unwrap().release);

    let older = with_release("v1.33.1+k3s1");
    assert!(ask(&new_agent(&older, &old), &older).has_arrived);
}

#[test]
fn no_cluster_is_created_next_to_a_server_that_the_cloud_lists() {
    let ours = settings(&[]);
    let mut seen = alone(&ours);
    for number in [2, 3] {
        hears(&mut seen, claim(number, &ours), &ours);
    }
    let mut plan_beside = |number: u8| {
        let ca = crate::founding::testing::certificate(9).ca_hash.clone();
        seen.discovery.group.neighbours = Neighbours::Server { address: address(number), ca };
        decide(&seen, &ours)
    };

    let plan = plan_beside(9);
    assert_eq!((rule(&plan), plan.commit.is_none()), ("group-has-cluster", true));
    assert_ne!(rule(&plan_beside(2)), "group-has-cluster", "that is a nominee");
}

#[test]
fn a_neighbour_without_an_answer_may_be_a_server() {
    let ca = crate::founding::testing::certificate(9).ca_hash.clone();
    let found = Neighbours::Server { address: address(9), ca: ca.clone() };
    let after = |before: &Neighbours, answer| {
        before.clone().update(vec![(address(8), Known::Absent), (address(9), answer)])
    };
    let timeout = || Known::unknown("its CA", "no answer");

    assert_eq!(after(&Neighbours::Unknown, timeout()), Neighbours::Silent([address(9)].into()));
    assert_eq!(after(&Neighbours::Unknown, Known::Yes(ca)), found);
    assert_eq!(after(&found, timeout()), found);
    assert_eq!(after(&found, Known::Absent), Neighbours::NoServer);
}

#[test]
fn silent_neighbours_delay_a_founding_and_stop_it_if_they_could_be_a_quorum() {
    let ours = settings(&[]);
    let find_wait = |silent: &[u8], seconds: u64, is_opened: bool| {
        let mut seen = alone(&ours);
        seen.now = seen.watch.muster_started_at + Duration::from_secs(seconds);
        for number in [2, 3] {
            let mut peer = claim(number, &ours);
            peer.permission.opened = is_opened;
            hears(&mut seen, peer, &ours);
        }
        seen.discovery.group.neighbours = Neighbours::Silent(silent.iter().copied().map(address).collect());

        let plan = decide(&seen, &ours);
        let why = plan.why.iter().find(|why| why.detail.contains("TCP port 6443"))?;
        assert!(plan.commit.is_none());
        Some(why.rule.to_string())
    };

    assert_eq!(find_wait(&[9], 60, false).as_deref(), Some("preparing-host"));
    assert_eq!(find_wait(&[9], 130, false), None);
    assert_eq!(find_wait(&[8, 9], 3_600, false).as_deref(), Some("group-has-cluster"));
    assert_eq!(find_wait(&[8, 9], 60, true), None);
    assert_eq!(find_wait(&[2, 3], 60, false), None, "they answer in gossip");
}

#[test]
fn a_check_without_a_result_is_no_pass_and_the_machine_says_why() {
    let old = settings(&[]);
    let mut new = old.clone();
    new.k3s.token = Some(crate::types::Secret::new("0123456789abcdef".into()));
    let mut seen = new_agent(&new, &old);
    seen.discovery.group.is_held_by_launch_hook = false;
    seen.discovery.group.settings_check = CheckResult::Unknown("no answer within 3000 ms".into());

    assert_eq!(ask(&seen, &new), Answers { needs_time: true, ..Answers::default() });
    assert!(decide(&seen, &new).why.iter().any(|why| why.detail.ends_with("no answer within 3000 ms")));
}

#[test]
fn a_starved_machine_repeats_its_rehearsal_but_not_without_end() {
    let gives_up = |tries, seconds| new_settings::gives_up_rehearsal(tries, Duration::from_secs(seconds));

    assert!(!gives_up(1, 900), "one slow try");
    assert!(!gives_up(4, 180));
    assert!(gives_up(2, 540));
}

#[test]
fn a_worker_does_not_arrive_in_a_group_whose_servers_would_get_no_successors() {
    let old = settings(&[]);
    let worker = Settings { role: WantedRole::Agent, ..old.clone() };
    let mut seen = new_agent(&worker, &old);
    for peer in view(&mut seen).peers.values_mut() {
        peer.claim_mut().group = Some(identify_group("servers"));
    }

    seen.discovery.group.id = Some(identify_group("workers"));
    assert!(ask(&seen, &worker).has_arrived);

    seen.discovery.group.id = Some(identify_group("servers"));
    assert_eq!(ask(&seen, &worker), Answers::default());
    assert!(find_unusable(&seen, &worker).unwrap().contains("role is agent"));

    let born = seen.record.certificate.clone().unwrap();
    for number in [5, 6, 7] {
        assert!(!ask(&seen, &worker).has_arrived);
        hears(&mut seen, Claim { role: Role::Agent, ready: Some(true), ..server(number, &born, &old) }, &old);
    }
    assert!(ask(&seen, &worker).has_arrived, "the servers move to another group");
}

#[test]
fn a_worker_waits_for_a_throttled_cloud_to_name_its_group_but_not_without_end() {
    let old = settings(&[]);
    let worker = Settings { role: WantedRole::Agent, ..old.clone() };
    let mut seen = new_agent(&worker, &old);
    view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().group = Some(identify_group("servers"));
    seen.discovery.group.failure = Some(GroupFailure::Request("Throttling".into()));

    seen.now = seen.watch.muster_started_at + Duration::from_secs(200);
    assert_eq!(ask(&seen, &worker), Answers { needs_time: true, ..Answers::default() });

    seen.now = seen.watch.muster_started_at + Duration::from_secs(300);
    assert!(ask(&seen, &worker).has_arrived);
}

#[test]
fn a_group_creates_no_cluster_before_its_cloud_has_listed_the_machines() {
    let mut ours = settings(&[]);
    ours.discovery.clouds = vec![crate::config::testing::cloud()];
    let find_wait = |is_in_group: bool, found: Option<usize>, seconds: u64| {
        let mut seen = alone(&ours);
        seen.now = seen.watch.muster_started_at + Duration::from_secs(seconds);
        for number in [2, 3] {
            hears(&mut seen, claim(number, &ours), &ours);
        }
        seen.discovery.group.has_lifecycle = is_in_group;
        let source = ours.discovery.clouds[0].kind.config_name().to_owned();
        seen.discovery.sources = vec![SourceSeen { source, found, ..SourceSeen::default() }];

        let plan = decide(&seen, &ours);
        let why = plan.why.iter().find(|why| why.detail.contains("has not listed"))?;
        assert!(plan.commit.is_none());
        Some(why.rule.to_string())
    };

    assert_eq!(find_wait(true, None, 60).as_deref(), Some("preparing-host"));
    assert_eq!(find_wait(true, None, 3_600).as_deref(), Some("group-has-cluster"));
    assert_eq!(find_wait(true, Some(0), 60), None);
    assert_eq!(find_wait(false, None, 60), None);
}
