//! Tests of machines that poll members instead of gossiping, over an in-memory network in virtual time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_core::founding::testing::certificate;
use muster_core::gossip::testing::{claim, parameters, signer};
use muster_core::gossip::{Claim, MAX_GOSSIPING_SPARES, PeerView, Role};
use muster_core::types::Phase;
use tokio::time::Instant;

use super::super::{Gossip, GossipConfig, GossipKeys, MemoryNetwork};
use super::DirectoryKeys;

fn at(seed: u8) -> SocketAddr {
    ([10, 0, 0, seed], 7846).into()
}

fn said(gossip: &Gossip, seed: u8, role: Role, counter: u64) -> Claim {
    Claim {
        address: at(seed).ip(),
        role,
        phase: Phase::Serving,
        certificate: Some(certificate(1)),
        ..claim(gossip.node_id(), 1, counter)
    }
}

async fn node(network: &MemoryNetwork, seed: u8, role: Role, directory: DirectoryKeys) -> Gossip {
    let key = if directory.signer.is_some() { 7 } else { 8 };
    let generations = AtomicU64::new(1);
    let config = GossipConfig {
        cluster: "lab".into(),
        generation: 1,
        next_generation: Arc::new(move || Ok(generations.fetch_add(1, Ordering::SeqCst) + 1)),
        listen: at(seed),
        advertise: at(seed),
        keys: GossipKeys::single([key; 32]),
        directory: Some(directory),
        gossips: role == Role::Server,
        signer: signer(seed),
        interval: Duration::from_secs(1),
        network: Arc::new(network.clone()),
    };
    let gossip = Gossip::start(config).await.unwrap();
    gossip.publish(&said(&gossip, seed, role, 1), &parameters()).unwrap();
    gossip
}

fn keys() -> DirectoryKeys {
    DirectoryKeys::of_member(GossipKeys::single([8; 32]), &[9; 32]).unwrap()
}

async fn until(gossip: &Gossip, what: &str, wanted: impl Fn(&PeerView) -> bool) -> Duration {
    let start = Instant::now();
    let mut view = gossip.view();
    let found = tokio::time::timeout(Duration::from_secs(900), view.wait_for(|view| wanted(view)));
    assert!(found.await.is_ok(), "never {what}: {:?}", gossip.view().borrow());
    start.elapsed()
}

/// Three servers, and workers that know one address.
async fn group(network: &MemoryNetwork, workers: u8) -> (Vec<Gossip>, Vec<Gossip>) {
    let (mut servers, mut quiet) = (Vec::new(), Vec::new());
    for seed in 1..=3 {
        servers.push(node(network, seed, Role::Server, keys()).await);
        servers[0].meet(at(seed));
    }
    for seed in 10..10 + workers {
        quiet.push(node(network, seed, Role::Agent, keys()).await);
        quiet.last().unwrap().meet(at(1));
    }
    (servers, quiet)
}

fn live(view: &PeerView, quiet: bool) -> usize {
    view.peers.values().filter(|peer| peer.live && peer.is_polling == quiet).count()
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_knows_one_address_knows_the_servers_and_all_of_them_know_it() {
    let network = MemoryNetwork::default();
    network.set_delivery(|_, _, _| vec![Duration::from_millis(1)]);
    let (servers, workers) = group(&network, 5).await;
    for worker in &workers {
        let took = until(worker, "it knows the servers", |view| live(view, false) == 3).await;
        assert!(took < Duration::from_secs(10), "{took:?}");
        assert!(worker.view().borrow().peers.values().all(|peer| peer.claim.certificate.is_some()));
        assert!(worker.view().borrow().peers.values().any(|peer| peer.parameters.is_some()));
    }
    for server in &servers {
        until(server, "it knows the workers", |view| live(view, true) == 5 && live(view, false) == 2).await;
    }
    // A worker's claim reaches every server at once.
    let news = said(&workers[0], 10, Role::Agent, 2);
    workers[0].publish(&news, &parameters()).unwrap();
    for server in &servers {
        let id = workers[0].node_id();
        let took = until(server, "the news is there", |view| view.peers[id].claim.counter == 2).await;
        assert!(took <= Duration::from_secs(2), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn news_that_one_server_has_missed_reaches_it_within_seconds() {
    for deaf in 1..=3 {
        let network = MemoryNetwork::default();
        let (servers, workers) = group(&network, 1).await;
        tokio::time::sleep(Duration::from_secs(30)).await;

        let back = Instant::now() + Duration::from_secs(2);
        network.set_delivery(move |from, to, _| {
            let is_lost = from == at(10) && to == at(deaf) && Instant::now() < back;
            if is_lost { Vec::new() } else { vec![Duration::from_millis(1)] }
        });
        workers[0].publish(&said(&workers[0], 10, Role::Agent, 2), &parameters()).unwrap();

        let has_news = |view: &PeerView| view.peers[workers[0].node_id()].claim.counter == 2;
        let took = until(&servers[usize::from(deaf) - 1], "the news is there", has_news).await;
        assert!(took < Duration::from_secs(10), "server {deaf}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_order_of_a_server_reaches_every_idle_worker_at_once_even_if_a_prompt_is_lost() {
    for (loss, limit) in [(Duration::ZERO, 100), (Duration::from_millis(500), 2_100)] {
        let network = MemoryNetwork::default();
        let (servers, mut workers) = group(&network, 4).await;
        workers.push(node(&network, 20, Role::Agent, DirectoryKeys::of_worker(keys().id)).await);
        workers[4].meet(at(1));
        tokio::time::sleep(Duration::from_secs(600)).await;

        let began = Instant::now();
        network.set_delivery(move |from, _, _| {
            let is_lost = from == at(2) && began.elapsed() < loss;
            if is_lost { Vec::new() } else { vec![Duration::from_millis(1)] }
        });
        let mut order = said(&servers[1], 2, Role::Server, 2);
        order.restart.next = Some("v1.37.1+k3s1".to_owned());
        servers[1].publish(&order, &parameters()).unwrap();

        let has_order = |view: &PeerView| view.peers[servers[1].node_id()].claim.counter == 2;
        for worker in &workers {
            until(worker, "it has the order", has_order).await;
        }
        assert!(began.elapsed() <= Duration::from_millis(limit), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_costs_next_to_nothing_and_nobody_takes_it_for_dead() {
    let network = MemoryNetwork::default();
    let (servers, workers) = group(&network, 2).await;
    for server in &servers {
        until(server, "it knows the workers", |view| live(view, true) == 2).await;
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let before = workers[0].counters();
    let lasts = 1_800;
    for _ in 0..lasts {
        tokio::time::sleep(Duration::from_secs(1)).await;
        for server in &servers {
            assert_eq!(live(&server.view().borrow(), true), 2);
        }
    }
    let after = workers[0].counters();
    let bytes = after.sent_bytes + after.received_bytes - before.sent_bytes - before.received_bytes;
    let datagrams =
        after.sent_datagrams + after.received_datagrams - before.sent_datagrams - before.received_datagrams;
    // Each has 28 bytes of headers.
    let rate = (bytes + 28 * datagrams) / lasts;
    assert!(rate <= 50, "{rate} bytes per second");
}

#[tokio::test(start_paused = true)]
async fn when_all_members_are_gone_a_worker_knows_it_and_finds_them_again() {
    let network = MemoryNetwork::default();
    let (servers, workers) = group(&network, 1).await;
    until(&workers[0], "it knows the servers", |view| live(view, false) == 3).await;
    for server in servers {
        server.shutdown().await;
    }
    until(&workers[0], "it knows that they are gone", |view| live(view, false) == 0).await;
    assert_eq!(workers[0].view().borrow().peers.len(), 3, "they are not forgotten");
    let took = until(&workers[0], "it is to gossip, so that new machines hear of its cluster", |view| {
        view.are_polls_unanswered
    })
    .await;
    assert!(took < Duration::from_secs(180), "{took:?}");
    let back = node(&network, 2, Role::Server, keys()).await;
    let took = until(&workers[0], "it has found one", |view| live(view, false) == 1).await;
    assert!(took < Duration::from_secs(60), "{took:?}");
    drop(back);
}

#[tokio::test(start_paused = true)]
async fn a_machine_becomes_a_member_and_is_quiet_again() {
    let network = MemoryNetwork::default();
    let (servers, workers) = group(&network, 1).await;
    let id = workers[0].node_id().clone();
    let is = |quiet: bool| {
        let id = id.clone();
        move |view: &PeerView| view.peers.get(&id).is_some_and(|peer| peer.live && peer.is_polling == quiet)
    };
    until(&workers[0], "it is invited", |view| view.is_invited).await;
    until(&servers[2], "it is quiet", is(true)).await;
    for (gossips, generation) in [(true, 2), (false, 2), (true, 3)] {
        workers[0].set_gossiping(gossips);
        let next = Claim { generation, ..said(&workers[0], 10, Role::Agent, 5 + generation) };
        // The gossip takes the new generation by itself.
        workers[0].publish(&next, &parameters()).unwrap();
        workers[0].meet(at(1));
        for server in &servers {
            until(server, "it has turned", is(!gossips)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_more_spares_are_invited_than_are_needed() {
    let network = MemoryNetwork::default();
    let (_servers, workers) = group(&network, 20).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let invited = workers.iter().filter(|worker| worker.view().borrow().is_invited).count();
    assert!((1..=3 * MAX_GOSSIPING_SPARES).contains(&invited), "{invited}");
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_answers_as_a_member_is_not_believed() {
    let network = MemoryNetwork::default();
    // It has the workers' key, and a forged directory key.
    let forger = DirectoryKeys::of_member(GossipKeys::single([8; 32]), &[66; 32]).unwrap();
    let liar = node(&network, 66, Role::Server, forger).await;
    let trusted = keys().id;
    let worker = node(&network, 10, Role::Agent, DirectoryKeys::of_worker(trusted)).await;
    worker.meet(at(66));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(worker.view().borrow().peers.is_empty());
    drop(liar);
    let honest = node(&network, 1, Role::Server, keys()).await;
    worker.meet(at(1));
    until(&worker, "it knows the server", |view| live(view, false) == 1).await;
    until(&honest, "it knows the worker", |view| live(view, true) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_changes_to_the_worker_token_is_not_silent_meanwhile() {
    let network = MemoryNetwork::default();
    let (servers, mut workers) = group(&network, 1).await;
    let id = workers[0].node_id().clone();
    for server in &servers {
        until(server, "it knows the machine", |view| live(view, true) == 1).await;
    }
    workers.remove(0).shutdown().await;
    let worker = node(&network, 10, Role::Agent, DirectoryKeys::of_worker(keys().id)).await;
    let anew = Claim { generation: 2, ..said(&worker, 10, Role::Agent, 1) };
    worker.publish(&anew, &parameters()).unwrap();
    worker.meet(at(1));
    for server in &servers {
        let took = until(server, "it hears it again", |view| view.peers[&id].claim.generation == 2).await;
        assert!(took < Duration::from_secs(5), "{took:?}");
    }
    for _ in 0..600 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(servers.iter().all(|server| server.view().borrow().peers[&id].live));
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_knows_only_workers_finds_the_others_through_them() {
    let network = MemoryNetwork::default();
    let (_servers, workers) = group(&network, 1).await;
    until(&workers[0], "it knows the servers", |view| live(view, false) == 3).await;
    let newcomer = node(&network, 4, Role::Server, keys()).await;
    newcomer.meet(at(10));
    until(&newcomer, "it has found the members", |view| live(view, false) == 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_server_hears_of_a_quiet_machine_as_soon_as_that_hears_of_it() {
    let network = MemoryNetwork::default();
    let (_servers, workers) = group(&network, 1).await;
    until(&workers[0], "it knows the servers", |view| live(view, false) == 3).await;
    let fourth = node(&network, 4, Role::Server, keys()).await;
    fourth.meet(at(1));
    until(&workers[0], "it knows the fourth", |view| live(view, false) == 4).await;
    let took = until(&fourth, "it knows the quiet machine", |view| live(view, true) == 1).await;
    assert!(took < Duration::from_secs(3), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_worker_whose_only_member_stops_gossiping_finds_the_servers() {
    let network = MemoryNetwork::default();
    let former = node(&network, 10, Role::Agent, keys()).await;
    former.set_gossiping(true);
    let worker = node(&network, 11, Role::Agent, keys()).await;
    let joining = Claim { phase: Phase::Joining, ..said(&worker, 11, Role::Agent, 2) };
    worker.publish(&joining, &parameters()).unwrap();
    worker.meet(at(10));
    until(&worker, "it knows the member", |view| live(view, false) == 1).await;

    former.set_gossiping(false);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let _servers = group(&network, 0).await;
    worker.meet(at(1));

    let took = until(&worker, "it knows the servers", |view| live(view, false) == 3).await;
    assert!(took < Duration::from_secs(20), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn machines_that_have_polled_each_other_meet_when_they_begin_to_gossip() {
    let network = MemoryNetwork::default();
    let first = node(&network, 10, Role::Agent, keys()).await;
    let second = node(&network, 11, Role::Agent, keys()).await;
    first.meet(at(11));
    second.meet(at(10));
    tokio::time::sleep(Duration::from_secs(3)).await;

    first.set_gossiping(true);
    second.set_gossiping(true);

    let took = until(&first, "they gossip", |view| live(view, false) == 1).await;
    assert!(took < Duration::from_secs(3), "{took:?}");
}
