//! Tests of liveness in large groups and over a long time.

use super::*;

#[tokio::test(start_paused = true)]
async fn claims_of_forty_nodes_are_split_and_arrive() {
    let network = MemoryNetwork::default();
    let largest = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&largest);
    network.set_delivery(move |_, _, bytes| {
        seen.fetch_max(bytes.len() as u64, Ordering::SeqCst);
        vec![Duration::from_millis(1)]
    });
    let _nodes = live_group(&network, 40).await;
    assert_eq!(largest.load(Ordering::SeqCst), 1_200, "full fragments, and nothing larger");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_dies_stays_known_and_returns_with_a_later_generation() {
    let network = MemoryNetwork::default();
    let mut nodes = in_memory(&network, 1..=5).await;
    for node in &nodes {
        until(node, "all peers are live", |view| sees(view, 4)).await;
    }
    // Idle: the failure detector has seen the initial burst and many intervals after it.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let last = nodes.pop().unwrap();
    let id = last.node_id().clone();
    last.shutdown().await;
    let took = until(&nodes[0], "the stopped node is not live", |view| !view.peers[&id].live).await;
    println!("a stopped node of 5 is noticed after {took:?}");
    assert!(took <= Duration::from_secs(7), "{took:?}");
    assert_eq!(nodes[0].view().borrow().peers.values().filter(|peer| peer.live).count(), 3);
    tokio::time::sleep(Duration::from_secs(20 * 60)).await;
    assert!(!nodes[0].view().borrow().peers[&id].live, "known, although chitchat has forgotten it");
    let returned = GossipConfig { generation: 2, ..config(5, Arc::new(network.clone()), memory_address(5)) };
    let returned = start(returned).await;
    returned.meet(nodes[2].address());
    until(&nodes[0], "it is back", |view| {
        view.peers[&id].live && view.peers[&id].claim.generation == 2 && sees(view, 4)
    })
    .await;
    until(&returned, "it sees everybody", |view| sees(view, 4)).await;
    let echo = returned.view().borrow().echo.map(|echo| (echo.generation, echo.counter));
    assert!([None, Some((1, 1))].contains(&echo), "its earlier run at most");
}

/// Starts node 3 again, and returns it before it has published a claim.
async fn restart_without_claim(network: &MemoryNetwork, peer: &Gossip) -> Gossip {
    let config = GossipConfig { generation: 2, ..config(3, Arc::new(network.clone()), memory_address(3)) };
    let restarted = Gossip::start(config).await.unwrap();
    restarted.meet(peer.address());
    restarted
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_is_not_live_with_the_claim_from_before_its_silence() {
    let network = MemoryNetwork::default();
    let mut nodes = live_group(&network, 3).await;
    let last = nodes.pop().unwrap();
    let id = last.node_id().clone();
    last.shutdown().await;
    until(&nodes[0], "the stopped node is not live", |view| !view.peers[&id].live).await;

    let returned = restart_without_claim(&network, &nodes[0]).await;
    until(&returned, "it sees everybody", |view| sees(view, 2)).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!nodes[0].view().borrow().peers[&id].live);

    returned.publish(&claim(&id, 2, 1), &parameters()).unwrap();
    let took = until(&nodes[0], "it is back", |view| view.peers[&id].live).await;
    assert_eq!(nodes[0].view().borrow().peers[&id].claim.generation, 2);
    assert!(took < INTERVAL, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_at_once_stays_live_until_its_first_claim() {
    let network = MemoryNetwork::default();
    let mut nodes = live_group(&network, 3).await;
    let last = nodes.pop().unwrap();
    let silence = notices(nodes[0].view(), last.node_id().clone());
    last.shutdown().await;

    let _restarted = restart_without_claim(&network, &nodes[0]).await;

    assert!(tokio::time::timeout(Duration::from_secs(60), silence).await.is_err());
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn a_quiet_network_kills_nobody() {
    for (count, loss, seconds) in [(5, 0_u64, 300), (3, 10, 300), (5, 10, 300), (40, 10, 30), (5, 30, 300)] {
        let network = MemoryNetwork::default();
        let nodes = live_group(&network, count).await;
        let mut dice = Dice(loss + 1);
        network.set_delivery(
            move |_, _, _| {
                if dice.roll() % 100 < loss { vec![] } else { vec![Duration::from_millis(1)] }
            },
        );
        // A burst of news, which the failure detector must not mistake for the usual rhythm.
        for counter in 2..40 {
            nodes[0].publish(&claim(nodes[0].node_id(), 1, counter), &parameters()).unwrap();
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
        let mut deaths = 0;
        let mut views: Vec<_> = nodes.iter().map(Gossip::view).collect();
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(seconds) {
            tokio::time::sleep(Duration::from_millis(100)).await;
            for view in &mut views {
                if view.has_changed().unwrap() {
                    deaths += view.borrow_and_update().peers.values().filter(|peer| !peer.live).count();
                }
            }
        }
        println!("{count} nodes, {loss}% loss, {seconds} s: {deaths} false deaths");
        assert!(loss > 10 || deaths == 0, "{count} nodes, {loss}% loss: {deaths} false deaths");
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_heals_by_itself_even_after_chitchat_has_forgotten() {
    let network = MemoryNetwork::default();
    let nodes = live_group(&network, 5).await;
    let side = |address: SocketAddr| address < memory_address(3);
    network
        .set_delivery(move |from, to, _| if side(from) == side(to) { vec![Duration::ZERO] } else { vec![] });
    let live = |view: &PeerView| view.peers.values().filter(|peer| peer.live).count();
    until(&nodes[0], "the other side is gone", |view| live(view) == 1).await;
    until(&nodes[4], "the other side is gone", |view| live(view) == 2).await;
    tokio::time::sleep(Duration::from_secs(30 * 60)).await;
    network.set_delivery(|_, _, _| vec![Duration::ZERO]);
    for node in &nodes {
        until(node, "everybody is back", |view| sees(view, 4)).await;
    }
}

/// Checks how soon the others notice a stopped node at 10% loss, and that no other node is considered dead
/// meanwhile.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn the_dead_are_noticed_soon_and_only_the_dead() {
    for (count, deaths) in [(3_u8, 1), (5, 2), (10, 4), (40, 4)] {
        let network = MemoryNetwork::default();
        let mut dice = Dice(count.into());
        let mut nodes = Vec::new();
        for seed in 1..=count {
            // Stagger the starts: machines do not boot on the same millisecond.
            tokio::time::sleep(Duration::from_millis(dice.roll() % 1_000)).await;
            nodes.push(start(config(seed, Arc::new(network.clone()), memory_address(seed))).await);
            nodes[usize::from(seed) - 1].meet(nodes[0].address());
        }
        for node in &nodes {
            until(node, "all peers are live", |view| sees(view, usize::from(count) - 1)).await;
        }
        let mut loss = Dice(count.into());
        network.set_delivery(
            move |_, _, _| {
                if loss.roll() % 100 < 10 { vec![] } else { vec![Duration::from_millis(1)] }
            },
        );
        let mut times = Vec::new();
        for _ in 0..deaths {
            // Idle: the activity after the previous death is over.
            tokio::time::sleep(Duration::from_millis(10_000 + dice.roll() % 1_000)).await;
            let dead = nodes.pop().unwrap();
            let id = dead.node_id().clone();
            let died = Instant::now();
            dead.shutdown().await;
            // Watch all nodes at once, so that each reports its own time.
            let notices: Vec<_> =
                nodes.iter().map(|node| tokio::spawn(notices(node.view(), id.clone()))).collect();
            for notice in notices {
                times.push(notice.await.unwrap().duration_since(died));
            }
            for node in &nodes {
                let others = node.view().borrow().peers.values().filter(|peer| peer.live).count();
                assert_eq!(others, nodes.len() - 1, "{count} nodes: a living node was taken for dead");
            }
        }
        times.sort_unstable();
        let (half, last) = (times[times.len() / 2], times[times.len() - 1]);
        println!(
            "{count} nodes, 10% loss: noticed after {half:?} (median), {last:?} (the last of {})",
            times.len()
        );
        assert!(last < Duration::from_secs(7), "{last:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn agents_that_know_no_light_question_are_not_taken_for_dead() {
    const QUESTION: usize = 86;
    let network = MemoryNetwork::default();
    network.set_delivery(|_, _, _| vec![Duration::from_millis(1)]);
    let nodes = live_group(&network, 40).await;
    let (questions, counted) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let asked = Arc::clone(&questions);
    network.set_delivery(move |_, _, datagram| {
        // Such an agent treats a ping as noise.
        if datagram.len() == QUESTION {
            asked.fetch_add(1, Ordering::Relaxed);
            return vec![];
        }
        vec![Duration::from_millis(1)]
    });
    tokio::time::sleep(Duration::from_secs(5)).await;
    let watched = nodes.iter().map(|node| {
        let (mut view, counted) = (node.view(), Arc::clone(&counted));
        tokio::spawn(async move {
            while view.changed().await.is_ok() {
                if view.borrow_and_update().peers.values().any(|peer| !peer.live) {
                    counted.fetch_add(1, Ordering::Relaxed);
                }
            }
        })
    });
    let watched: Vec<_> = watched.collect();
    tokio::time::sleep(Duration::from_secs(30)).await;
    watched.iter().for_each(tokio::task::JoinHandle::abort);
    assert!(questions.load(Ordering::Relaxed) > 0, "nobody was asked: the test shows nothing");
    assert_eq!(counted.load(Ordering::Relaxed), 0, "a living node was taken for dead");
}

/// This test also prints the figures for the documentation. Run it with `--nocapture`.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn idle_traffic_is_small() {
    for (count, bound) in [(3, 2_000), (5, 3_000), (10, 5_000), (40, 28_000)] {
        let network = MemoryNetwork::default();
        network.set_delivery(|_, _, _| vec![Duration::from_millis(1)]);
        let nodes = live_group(&network, count).await;
        let formed: u64 = nodes.iter().map(|node| node.counters().sent_bytes).sum();
        tokio::time::sleep(Duration::from_secs(10)).await;
        let sent = |nodes: &[Gossip]| nodes.iter().map(|node| node.counters().sent_bytes).sum::<u64>();
        let (before, seconds) = (sent(&nodes), 20);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let rate = (sent(&nodes) - before) / u64::from(count) / seconds;
        println!(
            "{count} nodes: {rate} bytes per node per second idle; {} bytes per node to form",
            formed / u64::from(count)
        );
        assert!(rate < bound, "{count} nodes: {rate} bytes per node per second");
        let ids: BTreeSet<_> = nodes.iter().map(|node| node.node_id().clone()).collect();
        assert_eq!(ids.len(), usize::from(count));
    }
}
