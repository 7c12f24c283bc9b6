//! Tests of idle groups.

use super::*;

/// An idle group whose machines did not boot on the same millisecond.
async fn resting(network: &MemoryNetwork, count: u8) -> Vec<Gossip> {
    let mut dice = Dice(count.into());
    let mut nodes: Vec<Gossip> = Vec::new();
    for seed in 1..=count {
        tokio::time::sleep(Duration::from_millis(dice.roll() % 1_000)).await;
        let config = config(seed, Arc::new(network.clone()), memory_address(seed));
        let gossip = Gossip::start(config).await.unwrap();
        gossip.publish(&claim(gossip.node_id(), 1, 1), &parameters()).unwrap();
        nodes.push(gossip);
        nodes[usize::from(seed) - 1].meet(nodes[0].address());
    }
    for node in &nodes {
        until(node, "all peers are live", |view| sees(view, usize::from(count) - 1)).await;
    }
    tokio::time::sleep(Duration::from_secs(20)).await;
    nodes
}

fn lose(network: &MemoryNetwork, percent: u64) {
    let mut dice = Dice(percent);
    network.set_delivery(
        move |_, _, _| {
            if dice.roll() % 100 < percent { vec![] } else { vec![Duration::from_millis(1)] }
        },
    );
}

fn live(view: &PeerView) -> usize {
    view.peers.values().filter(|peer| peer.live).count()
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn a_group_that_rests_says_little_and_misses_nobody() {
    for (count, bound) in [(2, 400), (3, 600), (10, 700), (17, 900)] {
        let network = MemoryNetwork::default();
        lose(&network, 0);
        let nodes = resting(&network, count).await;
        let sent = || {
            let counters = nodes.iter().map(Gossip::counters);
            counters.map(|one| one.sent_bytes + 28 * one.sent_datagrams).sum::<u64>()
        };
        let (before, seconds) = (sent(), 300);
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert!(nodes.iter().all(|node| live(&node.view().borrow()) == usize::from(count) - 1));
        }
        let rate = (sent() - before) / u64::from(count) / seconds;
        println!("{count} nodes at rest: {rate} bytes per node per second, with headers");
        assert!(rate < bound, "{count} nodes: {rate} bytes per node per second");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn a_death_is_noticed_as_soon_as_in_a_busy_group() {
    for (count, loss) in [(3, 0), (5, 0), (10, 0), (10, 10), (17, 0), (17, 10)] {
        let network = MemoryNetwork::default();
        lose(&network, 0);
        let mut nodes = resting(&network, count).await;
        lose(&network, loss);
        let (mut times, mut dice) = (Vec::new(), Dice(loss));
        for _ in 0..(count / 3).min(4) {
            tokio::time::sleep(Duration::from_millis(20_000 + dice.roll() % 2_000)).await;
            let dead = nodes.pop().unwrap();
            let (id, died) = (dead.node_id().clone(), Instant::now());
            dead.shutdown().await;
            let notices: Vec<_> =
                nodes.iter().map(|node| tokio::spawn(notices(node.view(), id.clone()))).collect();
            for notice in notices {
                times.push(notice.await.unwrap().duration_since(died));
            }
            for _ in 0..100 {
                for view in nodes.iter().map(Gossip::view) {
                    let (view, since) = (view.borrow(), died.elapsed());
                    assert!(!view.peers[&id].live, "{count} nodes: the dead one is back after {since:?}");
                    assert_eq!(live(&view), nodes.len() - 1, "{count} nodes: a false death after {since:?}");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        times.sort_unstable();
        let (half, last) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{count} nodes at rest, {loss}% loss: noticed after {half:?} (median), {last:?} (the last)");
        assert!(last < Duration::from_secs(5), "{count} nodes, {loss}% loss: {last:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn a_death_makes_no_storm_on_a_slow_and_uneven_way() {
    for (delay, within) in [(0, 1), (20, 5), (150, 20)] {
        let network = MemoryNetwork::default();
        let mut dice = Dice(delay);
        network.set_delivery(move |_, _, _| vec![Duration::from_millis(delay + dice.roll() % within)]);
        let mut nodes = resting(&network, 17).await;
        let sent = |nodes: &[Gossip]| nodes.iter().map(|node| node.counters().sent_datagrams).sum::<u64>();
        let dead = nodes.pop().unwrap();
        dead.shutdown().await;
        let before = sent(&nodes);
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(nodes.iter().all(|node| live(&node.view().borrow()) >= 15));
        }
        assert!(nodes.iter().all(|node| live(&node.view().borrow()) == 15));
        let each = (sent(&nodes) - before) / 16;
        println!("{delay} ms each way: {each} datagrams of each member in 10 s after a death");
        assert!(each < 1_000, "{delay} ms: {each}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_is_noticed_by_all_on_both_sides_and_heals() {
    let network = MemoryNetwork::default();
    lose(&network, 0);
    let nodes = resting(&network, 10).await;
    let left = |address: SocketAddr| address < memory_address(4);
    let cut = Instant::now();
    network.set_delivery(
        move |from, to, _| {
            if left(from) == left(to) { vec![Duration::from_millis(1)] } else { vec![] }
        },
    );
    for node in &nodes {
        let rest = if left(node.address()) { 2 } else { 6 };
        until(node, "the other side is gone", |view| live(view) == rest).await;
    }
    assert!(cut.elapsed() < Duration::from_secs(6), "{:?}", cut.elapsed());
    tokio::time::sleep(Duration::from_secs(60)).await;
    lose(&network, 0);
    for node in &nodes {
        until(node, "everybody is back", |view| sees(view, 9)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimised build: tests/run --only sim"]
async fn a_group_that_rests_takes_in_a_crowd_and_nobody_is_taken_for_dead() {
    let network = MemoryNetwork::default();
    lose(&network, 0);
    let mut nodes = resting(&network, 10).await;
    for seed in 11..=80 {
        let config = config(seed, Arc::new(network.clone()), memory_address(seed));
        let gossip = Gossip::start(config).await.unwrap();
        gossip.publish(&claim(gossip.node_id(), 1, 1), &parameters()).unwrap();
        gossip.meet(nodes[0].address());
        nodes.push(gossip);
    }
    for node in &nodes {
        until(node, "all peers are live", |view| sees(view, 79)).await;
    }
    for _ in 0..300 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(nodes.iter().all(|node| live(&node.view().borrow()) == 79));
    }
}

#[tokio::test(start_paused = true)]
async fn news_wakes_a_group_and_comes_to_all_where_much_is_lost() {
    let network = MemoryNetwork::default();
    lose(&network, 0);
    let nodes = resting(&network, 10).await;
    lose(&network, 20);
    for counter in 2..12 {
        tokio::time::sleep(Duration::from_secs(15)).await;
        let news = claim(nodes[3].node_id(), 1, counter);
        nodes[3].publish(&news, &parameters()).unwrap();
        let start = Instant::now();
        for node in nodes.iter().filter(|node| node.node_id() != nodes[3].node_id()) {
            let id = nodes[3].node_id();
            until(node, "the news is there", |view| view.peers[id].claim.counter >= counter).await;
        }
        assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    }
}
