//! The loop starts and ends the task of the election. A task that waits forever takes its place here.

use muster_core::decide::testing::address;
use muster_core::gossip::testing::signer;
use muster_policies::address::election::{Conditions, Fitness, MacAddress};
use muster_sys::edge::clock;

use super::*;
use muster_daemon::engine::RealWorld;
use muster_daemon::engine::testing::with_engine;

const MAC: MacAddress = [2, 0, 0, 0, 0, 2];

pub(in crate::address) fn build_floating(real: &mut RealWorld, holder: Holder) -> Floating {
    let context = real.context();
    let settings = Settings { floating_address: Some(address(100)), ..context.settings.clone() };
    let endpoint = Arc::new(ServerListEndpoint::new(&settings));
    let server_list = ServerListClient::new(&settings, context.http, signer(1).into());
    let mut floating =
        Floating::new(&settings, &context.k3s().init, endpoint, server_list, context.mailbox());
    floating.task = Some(spawn(std::future::pending()));
    floating.reading.send_replace(Reading {
        mac: Some(MAC),
        holder: Some((holder, clock::now())),
        ..Reading::default()
    });
    floating
}

fn build_inputs(fitness: Fitness, is_alone: bool) -> CandidateInputs {
    let conditions = Conditions { fitness: Some(fitness), ..Conditions::default() };
    CandidateInputs { conditions, is_alone, ..CandidateInputs::default() }
}

#[test]
fn the_facts_of_a_task_count_only_while_it_runs_and_new_inputs_do_not_undo_its_end() {
    with_engine(async |real, _| {
        let mut floating = build_floating(real, Holder::Peer(MAC));
        assert_eq!(
            floating.read_facts(),
            AddressSeen { takes_part: true, mac: Some(MAC), holder: Some(MAC) }
        );

        floating.set_running(false, &real.context().reader(), false);
        let updates = floating.inputs.subscribe();
        for (is_alone, has_changed) in [(false, false), (true, true)] {
            floating.set_inputs(CandidateInputs { is_alone, ..CandidateInputs::default() });
            assert_eq!((updates.has_changed().unwrap(), floating.is_active()), (has_changed, false));
        }
        floating.task = None;
        assert_eq!(floating.read_facts(), AddressSeen::default());
    });
}

#[test]
fn an_empty_list_of_servers_keeps_the_last_one() {
    with_engine(async |real, _| {
        let floating = build_floating(real, Holder::This);
        floating.set_servers([address(2)].into());
        floating.set_servers(BTreeSet::new());
        assert_eq!(floating.servers(), [address(2)].into());
    });
}

#[test]
fn only_a_holder_that_can_have_a_successor_waits_for_one() {
    with_engine(async |real, _| {
        for (holder, is_alone, waited) in [
            (Holder::This, false, SUCCESSOR_TIMEOUT),
            (Holder::This, true, Duration::ZERO),
            (Holder::Peer(MAC), false, Duration::ZERO),
        ] {
            let (floating, began) = (build_floating(real, holder), clock::now());
            floating.set_inputs(build_inputs(Fitness { is_staying: true, ..Fitness::default() }, is_alone));
            floating.prepare_for_k3s_stop().await;
            assert_eq!(clock::now() - began, waited);
            assert_eq!(*floating.inputs.borrow(), build_inputs(Fitness::default(), is_alone));
        }
    });
}

#[test]
fn k3s_does_not_stop_while_the_holder_drains_its_clients() {
    with_engine(async |real, _| {
        let floating = build_floating(real, Holder::This);
        let began = clock::now();
        let hand_over = async {
            floating.reading.send_modify(|reading| reading.is_draining = true);
            tokio::time::sleep(DRAIN_TIMEOUT).await;
            floating
                .reading
                .send_replace(Reading { holder: Some((Holder::Peer(MAC), began)), ..Reading::default() });
        };
        let stop = async {
            floating.prepare_for_k3s_stop().await;
            clock::now() - began
        };
        assert_eq!(tokio::join!(hand_over, stop).1, DRAIN_TIMEOUT);
    });
}

#[test]
fn the_address_outlasts_muster_only_if_something_answers_there_and_no_reboot_follows() {
    with_engine(async |real, _| {
        for (runs_k3s, is_web_open, is_rebooting, ending) in [
            (true, Some(false), false, Ending::Keep),
            (false, Some(true), false, Ending::Keep),
            (false, Some(false), false, Ending::Release),
            (true, Some(true), true, Ending::Release),
        ] {
            let mut floating = build_floating(real, Holder::This);
            floating.set_inputs(build_inputs(Fitness { runs_k3s, is_web_open, ..Fitness::default() }, true));
            floating.shut_down(is_rebooting).await;
            assert_eq!(floating.inputs.borrow().ending, Some(ending), "{runs_k3s}, {is_web_open:?}");
        }
    });
}

#[test]
fn a_balancer_keeps_the_address_without_muster_only_with_keepalived() {
    with_engine(async |real, _| {
        let reader = real.context().reader();
        for (engine, ending) in
            [(Engine::Haproxy, Ending::Release), (Engine::HaproxyKeepalived, Ending::Keep)]
        {
            let mut floating = Floating { engine, ..build_floating(real, Holder::This) };
            floating.set_running(true, &reader, true);
            floating.shut_down(false).await;
            assert_eq!(floating.inputs.borrow().ending, Some(ending));
        }
    });
}

#[test]
fn a_balancer_without_a_floating_address_runs_haproxy_and_reports_its_failure() {
    with_engine(async |real, _| {
        let reader = real.context().reader();
        let mut floating = Floating {
            engine: Engine::Haproxy,
            address: None,
            task: None,
            ..build_floating(real, Holder::This)
        };
        floating.set_servers([address(2)].into());
        for (should_run, is_balancer, is_active) in
            [(true, false, false), (true, true, true), (false, true, false)]
        {
            floating.set_running(should_run, &reader, is_balancer);
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert_eq!(floating.is_active(), is_active);
            let fault = floating.find_fault().map(|why| why.rule == Rule::BalancerProgramFailed);
            assert_eq!(fault, is_active.then_some(true), "HAProxy is not installed");
        }
    });
}
