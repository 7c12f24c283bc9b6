//! A candidate rates itself and reports to the loop. The election itself needs a network interface.

use muster_core::decide::testing::address;
use muster_core::gossip::testing::signer;
use tokio::time::sleep;

use super::*;
use crate::address::server_list::ServerListClient;
use muster_daemon::engine::RealWorld;
use muster_daemon::engine::testing::{Idle, Machine, is_woken, reply, with_engine};

const MAC: MacAddress = [2, 0, 0, 0, 0, 1];

fn build_candidate(real: &mut RealWorld, is_balancer: bool) -> Candidate {
    let context = real.context();
    let server_list = ServerListClient::new(context.settings, context.http, signer(1).into());
    let checker = HealthChecker {
        reader: context.reader(),
        server_list: is_balancer.then_some(server_list),
        gossip_port: 7846,
        gossiped_servers: watch::channel(Default::default()).1,
    };
    Candidate {
        address: [192, 0, 2, 77].into(),
        mailbox: context.mailbox(),
        contacts: watch::channel(Contacts::new()).1,
        checker,
        engine: Engine::Muster,
        program_fault: None,
        run_dir: context.settings.run_dir.clone(),
        reading: watch::Sender::default(),
        api_failures: 0.into(),
    }
}

fn build_inputs(ending: Option<Ending>) -> CandidateInputs {
    let conditions = Conditions { fitness: Some(Fitness::default()), ..Conditions::default() };
    CandidateInputs { conditions, ending, ..CandidateInputs::default() }
}

#[test]
fn the_address_is_renewed_in_time_and_at_once_before_muster_ends() {
    let assigned = Assigned { expires_at: Instant::MAX, renew_at: Instant::from_secs(10), proxy: None };
    for (second, assigned, ending, is_due) in [
        (9, None, None, true),
        (9, Some(&assigned), None, false),
        (10, Some(&assigned), None, true),
        (9, Some(&assigned), Some(Ending::Keep), true),
    ] {
        assert_eq!(is_assignment_due(Instant::from_secs(second), assigned, build_inputs(ending)), is_due);
    }
}

#[test]
fn a_server_is_a_candidate_until_it_releases_the_address() {
    with_engine(async |real, _| {
        let server = build_candidate(real, false);
        let ratings = [None, Some(Ending::Keep), Some(Ending::Release)]
            .map(|end| server.rate_fitness(build_inputs(end)));
        assert_eq!(ratings, [Some(Fitness::default()), Some(Fitness::default()), None]);
    });
}

#[test]
fn a_balancer_works_until_its_api_or_its_programs_have_failed_three_times() {
    let machine =
        Machine::new(Idle(|outside, _| Some(reply(if outside.has("down") { 503 } else { 401 }, ""))));
    machine.call_engine(async |real, _| {
        let fault = Arc::new(Mutex::new(None));
        let balancer = Candidate { program_fault: Some(Arc::clone(&fault)), ..build_candidate(real, true) };
        let check = async |works| {
            balancer.check_api().await;
            let expected = Fitness { is_working_balancer: works, has_api: works, ..Fitness::default() };
            assert_eq!(balancer.rate_fitness(build_inputs(None)), Some(expected));
        };
        *lock(&fault) = Some(Why::new(Rule::BalancerProgramFailed, "", ""));
        for works in [true, true, false] {
            check(works).await;
        }
        *lock(&fault) = None;
        check(true).await;
        machine.with_story(|_, outside| outside.write("down", ""));
        for works in [true, true, false] {
            check(works).await;
        }
    });
}

#[test]
fn an_address_on_the_interface_is_taken_over_unless_keepalived_has_it() {
    with_engine(async |real, seen| {
        let (on_interface, elsewhere) = ([127, 0, 0, 1].into(), [192, 0, 2, 77].into());
        for (address, engine, expires_at, is_held) in [
            (on_interface, Engine::Muster, Some(seen.now + ADDRESS_LIFETIME), true),
            (on_interface, Engine::HaproxyKeepalived, None, true),
            (elsewhere, Engine::Muster, None, false),
            (elsewhere, Engine::HaproxyKeepalived, None, false),
        ] {
            let (candidate, mut assigned) =
                (Candidate { address, engine, ..build_candidate(real, false) }, None);
            candidate.begin_election(seen.now, MAC, &mut assigned);
            assert_eq!(assigned.as_ref().map(|assigned| assigned.expires_at), expires_at);
            assert_eq!(candidate.is_held(&assigned), is_held, "{address}, {engine:?}");
        }
    });
}

#[test]
fn a_holder_keeps_its_time_and_only_a_change_wakes_the_loop() {
    with_engine(async |real, seen| {
        let candidate = build_candidate(real, false);
        let (wake, other) = (&candidate.checker.reader.wake, [2, 0, 0, 0, 0, 2]);
        for (holder, since, wakes) in [
            (Holder::Unadvertised(Some(other)), 0, true),
            (Holder::Peer(other), 0, true),
            (Holder::Peer(other), 0, false),
            (Holder::This, 3, true),
        ] {
            is_woken(wake).await;
            candidate.publish(MAC, Some(holder));
            let holder = Some((holder, seen.now + Duration::from_secs(since)));
            assert_eq!(*candidate.reading.borrow(), Reading { mac: Some(MAC), holder, ..Reading::default() });
            assert_eq!(is_woken(wake).await, wakes);
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn a_machine_without_an_interface_for_the_address_says_so() {
    with_engine(async |real, _| {
        for is_balancer in [false, true] {
            let candidate = Candidate { address: address(100), ..build_candidate(real, is_balancer) };
            let reading = candidate.reading.subscribe();
            candidate.run(watch::channel(build_inputs(Some(Ending::Keep))).1).await;
            assert!(reading.borrow().fault.as_ref().unwrap().detail.contains("cannot take 10.0.0.100"));
        }
    });
}
