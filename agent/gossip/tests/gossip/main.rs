//! Tests of whole groups that gossip. They are outside the library, so the stage `sim` of `tests/run` can run
//! the long ones with its optimised code.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod liveness;
mod rest;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::gossip::testing::{claim, parameters, signer};
use muster_core::gossip::{Claim, PeerView, Role};
use muster_core::types::{NodeId, lock};
use muster_gossip::network::Wire;
use muster_gossip::seal::{Datagram, Opened, Sealer};
use muster_gossip::testing::{Dice, MAX_VALUE};
use muster_gossip::{
    DirectoryKeys, Gossip, GossipConfig, GossipKeys, MemoryNetwork, Network, PublishError, UdpNetwork,
};
use tokio::sync::watch;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);

fn config(seed: u8, network: Arc<dyn Network>, listen: SocketAddr) -> GossipConfig {
    let generations = AtomicU64::new(1);
    GossipConfig {
        cluster: "lab".into(),
        generation: 1,
        next_generation: Arc::new(move || Ok(generations.fetch_add(1, Ordering::SeqCst) + 1)),
        listen,
        advertise: listen,
        keys: GossipKeys::single([7; 32]),
        directory: DirectoryKeys::of_member(GossipKeys::single([18; 32]), &[9; 32]),
        gossips: true,
        signer: signer(seed),
        interval: INTERVAL,
        network,
    }
}

fn memory_address(seed: u8) -> SocketAddr {
    ([10, 0, 0, seed], 7846).into()
}

async fn start(config: GossipConfig) -> Gossip {
    let generation = config.generation;
    let gossip = Gossip::start(config).await.unwrap();
    gossip.publish(&claim(gossip.node_id(), generation, 1), &parameters()).unwrap();
    gossip
}

async fn in_memory(network: &MemoryNetwork, seeds: impl IntoIterator<Item = u8>) -> Vec<Gossip> {
    let mut nodes = Vec::new();
    for seed in seeds {
        nodes.push(start(config(seed, Arc::new(network.clone()), memory_address(seed))).await);
    }
    for node in &nodes[1..] {
        node.meet(nodes[0].address());
    }
    nodes
}

/// Nodes 1 to `count`, once each sees all the others.
async fn live_group(network: &MemoryNetwork, count: u8) -> Vec<Gossip> {
    let nodes = in_memory(network, 1..=count).await;
    for node in &nodes {
        until(node, "all peers are live", |view| sees(view, usize::from(count) - 1)).await;
    }
    nodes
}

/// Waits until a view is as wanted; the time it took.
async fn until(gossip: &Gossip, what: &str, wanted: impl Fn(&PeerView) -> bool) -> Duration {
    let start = Instant::now();
    let mut view = gossip.view();
    let found = tokio::time::timeout(Duration::from_secs(120), view.wait_for(|view| wanted(view)));
    assert!(found.await.is_ok(), "never {what}: {:?}", gossip.view().borrow());
    start.elapsed()
}

/// Returns when a node is seen to be no longer live.
async fn notices(mut view: watch::Receiver<Arc<PeerView>>, id: NodeId) -> Instant {
    view.wait_for(|view| !view.peers[&id].live).await.unwrap();
    Instant::now()
}

fn sees(view: &PeerView, peers: usize) -> bool {
    view.peers.len() == peers && view.peers.values().all(|peer| peer.live && peer.parameters.is_some())
}

/// The suite for every network: nodes that know one address find each other, and news spreads. Measures how
/// long that takes.
async fn converges(network: Arc<dyn Network>, addresses: &[SocketAddr]) -> Duration {
    let mut nodes = Vec::new();
    for (seed, address) in (1..).zip(addresses) {
        nodes.push(start(config(seed, Arc::clone(&network), *address)).await);
    }
    for node in &nodes[1..] {
        node.meet(nodes[0].address());
    }
    for node in &nodes {
        until(node, "all peers are live", |view| sees(view, nodes.len() - 1)).await;
    }
    let said = claim(nodes[0].node_id(), 1, 2);
    nodes[0].publish(&said, &parameters()).unwrap();
    let mut slowest = Duration::ZERO;
    for node in &nodes[1..] {
        let id = nodes[0].node_id();
        slowest = slowest
            .max(until(node, "the news is everywhere", |view| view.peers[id].claim.as_ref() == &said).await);
    }
    for node in nodes {
        assert_eq!(node.view().borrow().echo, None);
        assert!(!node.view().borrow().has_twin);
        let address = node.address();
        node.shutdown().await;
        assert!(network.bind(address).await.is_ok(), "its socket is closed");
    }
    slowest
}

#[tokio::test]
async fn nodes_converge_over_udp_on_ipv4() {
    converges(Arc::new(UdpNetwork), &["127.0.0.1:0".parse().unwrap(); 4]).await;
}

#[tokio::test]
async fn nodes_converge_over_udp_on_ipv6() {
    converges(Arc::new(UdpNetwork), &["[::1]:0".parse().unwrap(); 4]).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_converge_in_memory() {
    let addresses: Vec<_> = (1..=12).map(memory_address).collect();
    let slowest = converges(Arc::new(MemoryNetwork::default()), &addresses).await;
    assert!(slowest < INTERVAL / 4, "news waits for no interval: {slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_fragment_costs_milliseconds_and_not_the_message() {
    let network = MemoryNetwork::default();
    let nodes = live_group(&network, 2).await;
    let large = AtomicU64::new(0);
    network.set_delivery(move |_, _, bytes| match bytes.len() {
        // Drop every third fragment, including resent ones, but never a message's last.
        1_000.. if large.fetch_add(1, Ordering::SeqCst).is_multiple_of(3) => vec![],
        _ => vec![Duration::from_millis(1)],
    });
    let mut dice = Dice(1);
    let why = (0..800).map(|_| format!("{:016x}", dice.roll())).collect();
    let said = Claim { why, ..claim(nodes[0].node_id(), 1, 2) };
    nodes[0].publish(&said, &parameters()).unwrap();
    let id = nodes[0].node_id();
    let took = until(&nodes[1], "the news has come", |view| view.peers[id].claim.as_ref() == &said).await;
    assert!(took < INTERVAL / 4, "{took:?}");
    assert!(nodes[0].counters().said_again > 0, "nothing was lost: the case shows nothing");
}

#[tokio::test(start_paused = true)]
async fn five_nodes_meet_in_milliseconds() {
    let network = MemoryNetwork::default();
    network.set_delivery(|_, _, _| vec![Duration::from_millis(1)]);
    let start = Instant::now();
    let _nodes = live_group(&network, 5).await;
    let took = start.elapsed();
    println!("five nodes met after {took:?}");
    assert!(took < INTERVAL / 2, "{took:?}");
}

#[tokio::test]
async fn another_token_stays_outside_and_is_counted() {
    let any = "127.0.0.1:0".parse().unwrap();
    let insider = start(config(1, Arc::new(UdpNetwork), any)).await;
    let friend = start(config(2, Arc::new(UdpNetwork), any)).await;
    let keys = GossipKeys::single([8; 32]);
    let stranger = start(GossipConfig { keys, ..config(3, Arc::new(UdpNetwork), any) }).await;
    for _ in 0..20 {
        stranger.meet(insider.address());
        insider.meet(stranger.address());
    }
    friend.meet(insider.address());
    until(&insider, "the friend is live", |view| sees(view, 1)).await;
    tokio::time::timeout(Duration::from_secs(20), async {
        while insider.counters().dropped_unopened < 20 || stranger.counters().dropped_unopened < 20 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
    assert_eq!(insider.view().borrow().peers.len(), 1);
    assert!(stranger.view().borrow().peers.is_empty());
    assert_eq!(stranger.counters().challenged, 0);
}

#[tokio::test(start_paused = true)]
async fn a_bad_network_only_takes_longer() {
    let network = MemoryNetwork::default();
    let mut n = 0_u64;
    network.set_delivery(move |_, _, _| {
        n += 1;
        match n % 10 {
            0 | 3 | 7 => vec![],
            1 | 5 => vec![Duration::from_millis(80), Duration::from_millis(3)],
            _ => vec![Duration::from_millis(n % 17)],
        }
    });
    let nodes = in_memory(&network, 1..=7).await;
    let (first, others) = (nodes[0].address(), &nodes[1..]);
    let discovery = async {
        loop {
            others.iter().for_each(|node| node.meet(first));
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    };
    let everybody = async {
        for node in &nodes {
            until(node, "all peers are live", |view| sees(view, 6)).await;
        }
    };
    tokio::select! {
        () = discovery => {}
        () = everybody => {}
    }
}

#[tokio::test(start_paused = true)]
async fn cloned_nodes_notice_each_other() {
    let network = MemoryNetwork::default();
    let witness = start(config(1, Arc::new(network.clone()), memory_address(1))).await;
    let first = start(config(2, Arc::new(network.clone()), memory_address(2))).await;
    let second = Gossip::start(config(2, Arc::new(network.clone()), memory_address(3))).await.unwrap();
    let mut other = claim(second.node_id(), 1, 1);
    other.address = [10, 0, 0, 3].into();
    second.publish(&other, &parameters()).unwrap();
    first.meet(witness.address());
    second.meet(witness.address());
    until(&first, "the twin is heard", |view| view.has_twin).await;
    until(&second, "the twin is heard", |view| view.has_twin).await;
    assert!(!witness.view().borrow().has_twin);
}

#[tokio::test(start_paused = true)]
async fn keys_rotate_while_running() {
    let network = MemoryNetwork::default();
    let nodes = in_memory(&network, 1..=3).await;
    let ring = |seal: u8, open: &[u8]| GossipKeys {
        seal: [seal; 32],
        open: open.iter().map(|k| [*k; 32]).collect(),
        retired: Vec::new(),
    };
    let mut counter = 1;
    for step in [ring(7, &[9]), ring(9, &[7]), ring(9, &[])] {
        for node in &nodes {
            node.rotate(&step);
            counter += 1;
            let said = claim(node.node_id(), 1, counter);
            node.publish(&said, &parameters()).unwrap();
            for other in nodes.iter().filter(|other| other.node_id() != node.node_id()) {
                until(other, "the news arrives under any mix of keys", |view| {
                    sees(view, 2) && view.peers[node.node_id()].claim.as_ref() == &said
                })
                .await;
            }
        }
    }
    assert!(nodes.iter().all(|node| node.counters().dropped_unopened == 0));
}

#[tokio::test(start_paused = true)]
async fn a_retired_token_learns_from_an_agent_whether_a_server_is_live() {
    let network = MemoryNetwork::default();
    let mut members = live_group(&network, 2).await;
    for (member, role) in members.iter().zip([Role::Agent, Role::Server]) {
        member.rotate(&GossipKeys { seal: [7; 32], open: Vec::new(), retired: vec![[6; 32]] });
        member.publish(&Claim { role, ..claim(member.node_id(), 1, 2) }, &parameters()).unwrap();
    }
    let (server, agent) = (members.pop().unwrap(), members.pop().unwrap());
    until(&agent, "the server is known", |view| view.live().any(|claim| claim.role == Role::Server)).await;

    let mut outsiders = Vec::new();
    for (seed, member) in [(3, &agent), (4, &server)] {
        let usual = config(seed, Arc::new(network.clone()), memory_address(seed));
        let old = start(GossipConfig { keys: GossipKeys::single([6; 32]), ..usual }).await;
        old.meet(member.address());
        until(&old, "it is refused", |view| view.is_token_retired).await;
        assert_eq!(old.view().borrow().orphaned_reporter, None);
        outsiders.push(old);
    }

    server.shutdown().await;
    until(&agent, "the server is missed", |view| view.live().next().is_none()).await;
    outsiders.iter().for_each(|old| old.meet(agent.address()));
    until(&outsiders[0], "no server is live", |view| view.orphaned_reporter == Some(agent.address().ip()))
        .await;
    tokio::time::sleep(10 * INTERVAL).await;
    assert_eq!(
        outsiders[1].view().borrow().orphaned_reporter,
        None,
        "an orphan may only be cut off from the server"
    );
}

#[tokio::test]
async fn what_others_would_ignore_is_refused() {
    let any = "127.0.0.1:0".parse().unwrap();
    let node = start(config(1, Arc::new(UdpNetwork), any)).await;
    let mine = |counter| claim(node.node_id(), 1, counter);
    let other = signer(2).node_id().clone();
    assert_eq!(node.publish(&claim(&other, 1, 5), &parameters()), Err(PublishError::WrongOwner(other)));
    node.publish(&mine(5), &parameters()).unwrap();
    node.publish(&mine(5), &parameters()).unwrap();
    let refused = Err(PublishError::NotLater { generation: 1, counter: 4 });
    assert_eq!(node.publish(&mine(4), &parameters()), refused);
    let changed = Claim { name: "x".into(), ..mine(5) };
    assert!(node.publish(&changed, &parameters()).is_err());
    let huge = Claim { why: "x".repeat(MAX_VALUE).into(), ..mine(6) };
    assert!(matches!(node.publish(&huge, &parameters()), Err(PublishError::TooLarge { .. })));
    let taken = Gossip::start(config(2, Arc::new(UdpNetwork), node.address())).await;
    let text = taken.err().unwrap().to_string();
    assert_eq!(text, format!("cannot listen for gossip on UDP {}", node.address()));
}

/// A hostile member with the key, which builds chitchat's messages byte by byte.
struct Rogue {
    wire: Arc<dyn Wire>,
    sealer: Sealer,
    started: Instant,
}

impl Rogue {
    async fn new(network: &dyn Network, address: SocketAddr) -> Self {
        let wire = network.bind(address).await.unwrap();
        let sealer = Sealer::new(&GossipKeys::single([7; 32]), "lab", [9; 16], [9; 32]);
        Self { wire, sealer, started: Instant::now() }
    }

    fn now(&self) -> muster_core::types::Instant {
        muster_core::types::Instant::from_origin(self.started.elapsed())
    }

    async fn send(&mut self, to: SocketAddr, message: &[u8]) {
        let mut out = Vec::new();
        self.sealer.seal(self.now(), to, message, &mut out).unwrap();
        self.put(out).await;
    }

    async fn put(&self, out: Vec<Datagram>) {
        for datagram in out {
            self.wire.send_to(&datagram.bytes, datagram.to).await.unwrap();
        }
    }

    /// Returns the next message, and answers challenges while waiting.
    async fn message(&mut self) -> Vec<u8> {
        loop {
            let mut buffer = [0; 2_000];
            let (length, from) = self.wire.recv_from(&mut buffer).await.unwrap();
            let mut out = Vec::new();
            let opened = self.sealer.open(self.now(), from, &buffer[..length], &mut out);
            self.put(out).await;
            if let Opened::Message(message) = opened {
                return message;
            }
        }
    }

    /// A SYN whose digest names these non-existent members.
    fn syn(members: std::ops::Range<u32>) -> Vec<u8> {
        let mut bytes = 45_139_u16.to_le_bytes().to_vec();
        bytes.extend_from_slice(&[0, 0]);
        bytes.extend_from_slice(&u16::try_from(members.len()).unwrap().to_le_bytes());
        let text = |bytes: &mut Vec<u8>, text: &str| {
            bytes.extend_from_slice(&u16::try_from(text.len()).unwrap().to_le_bytes());
            bytes.extend_from_slice(text.as_bytes());
        };
        for member in members {
            text(&mut bytes, &format!("{member:032x}"));
            bytes.extend_from_slice(&1_u64.to_le_bytes());
            bytes.extend_from_slice(&[4, 10, 9, 9, 9, 0x10, 0x20]);
            for number in [5_u64, 0, 0] {
                bytes.extend_from_slice(&number.to_le_bytes());
            }
        }
        text(&mut bytes, "muster");
        bytes
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_chitchat_restarts_it_under_a_new_generation() {
    let network = MemoryNetwork::default();
    let nodes = live_group(&network, 3).await;
    // Others must not learn of the invented members, or they would end the same way.
    let victim = nodes[0].address();
    let rogue_address = memory_address(99);
    network.set_delivery(move |from, to, _| {
        let rogue_speaks = from == rogue_address || to == rogue_address;
        if rogue_speaks || (from != victim && to != victim) { vec![Duration::ZERO] } else { vec![] }
    });
    let mut rogue = Rogue::new(&network, rogue_address).await;
    rogue.send(victim, &Rogue::syn(0..500)).await;
    rogue.message().await;
    rogue.send(victim, &Rogue::syn(500..1_000)).await;
    let restarted = async {
        while nodes[0].counters().restarts == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = restarted => {}
        _ = async { loop { rogue.message().await; } } => {}
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("it never ended"),
    }
    network.set_delivery(|_, _, _| vec![Duration::ZERO]);
    nodes[0].publish(&claim(nodes[0].node_id(), 1, 2), &parameters()).unwrap();
    let id = nodes[0].node_id();
    for node in &nodes[1..] {
        until(node, "the restarted one is heard again", |view| {
            view.peers[id].live && view.peers[id].claim.counter == 2
        })
        .await;
    }
    until(&nodes[0], "it has found the others again by itself", |view| sees(view, 2)).await;
    assert_eq!(nodes[0].counters().restarts, 1);
}

#[tokio::test]
async fn junk_and_replays_are_never_answered() {
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let network = MemoryNetwork::default();
    let captured = Arc::new(Mutex::new(Vec::new()));
    let tap = Arc::clone(&captured);
    network.set_delivery(move |_, to, bytes| {
        lock(&tap).push((to, bytes.to_vec()));
        vec![Duration::ZERO]
    });
    let _nodes = live_group(&network, 3).await;
    // The same member again over real UDP: what was captured from the others is sent to it from a foreign socket.
    let victim = start(config(4, Arc::new(UdpNetwork), any)).await;
    let attacker = tokio::net::UdpSocket::bind(any).await.unwrap();
    let mut junk = Vec::new();
    for n in 0..400_usize {
        junk.push((0..n * 3).map(|at| ((at * 31) ^ n) as u8).collect::<Vec<_>>());
    }
    let before = victim.counters();
    for bytes in &junk {
        attacker.send_to(bytes, victim.address()).await.unwrap();
        tokio::task::yield_now().await;
    }
    drain(&victim, before.received_datagrams + junk.len() as u64).await;
    let after = victim.counters();
    assert_eq!(after.sent_bytes, before.sent_bytes, "no byte out for junk");
    assert_eq!(after.dropped_unopened - before.dropped_unopened, junk.len() as u64);

    let captured: Vec<_> = lock(&captured).iter().map(|(_, bytes)| bytes.clone()).collect();
    assert!(captured.len() > 10);
    let mut received = 0;
    for bytes in &captured {
        attacker.send_to(bytes, victim.address()).await.unwrap();
        received += 1;
        drain(&victim, after.received_datagrams + received).await;
    }
    let end = victim.counters();
    let (out, of) = (end.sent_bytes - after.sent_bytes, captured.iter().map(Vec::len).sum::<usize>() as u64);
    assert!(end.challenged > after.challenged && out == 86 * (end.challenged - after.challenged));
    assert!(out <= 3 * of, "{out} bytes out for {of} in");
    assert!(victim.view().borrow().peers.is_empty(), "nothing of it was believed");
}

async fn drain(gossip: &Gossip, received: u64) {
    let wait = async {
        while gossip.counters().received_datagrams < received {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait).await.expect("all datagrams arrive");
}

#[tokio::test(start_paused = true)]
async fn replays_to_the_very_receiver_change_nothing_from_any_port() {
    let network = MemoryNetwork::default();
    let captured = Arc::new(Mutex::new(Vec::new()));
    let tap = Arc::clone(&captured);
    network.set_delivery(move |from, to, bytes| {
        lock(&tap).push((from, to, bytes.to_vec()));
        vec![Duration::ZERO]
    });
    let nodes = live_group(&network, 3).await;
    let victim = &nodes[0];
    let attacker = network.bind(memory_address(66)).await.unwrap();
    let (of_attacker, to_attacker) = (attacker.local_addr().unwrap(), Arc::new(AtomicU64::new(0)));
    let count = Arc::clone(&to_attacker);
    network.set_delivery(move |_, to, bytes| {
        if to == of_attacker {
            count.fetch_add(bytes.len() as u64, Ordering::SeqCst);
        }
        vec![Duration::ZERO]
    });
    let captured: Vec<_> = std::mem::take(&mut *lock(&captured));
    let before = victim.counters();
    let to_victim: Vec<_> = captured.iter().filter(|(_, to, _)| *to == victim.address()).collect();
    for (_, _, bytes) in &to_victim {
        attacker.send_to(bytes, victim.address()).await.unwrap();
    }
    drain(victim, before.received_datagrams + to_victim.len() as u64).await;
    // Each peer's first message was only challenged, never delivered. Its replay is challenged again, and
    // nothing more.
    assert!(to_attacker.load(Ordering::SeqCst) <= 2 * 86, "{to_attacker:?}");
    assert!(victim.counters().dropped_replayed >= before.dropped_replayed + to_victim.len() as u64 - 2);
}
