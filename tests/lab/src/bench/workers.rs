//! Workers, which poll and do not gossip. They all run in this process; the members are complete agents.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use muster_core::founding::{Certificate, Parameters};
use muster_core::gossip::{Claim, Role, Signer, WantedRole};
use muster_core::identity::keys::ClusterKeys;
use muster_core::types::{Phase, Secret};
use muster_gossip::{DirectoryKeys, Gossip, GossipConfig, GossipKeys, UdpNetwork};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::member;
use crate::net::{self, Net};
use crate::wire::{GOSSIP, on_switch};

/// Their network, behind the switch.
const NETWORK: &str = "10.78.0.0/16";
/// Open files that this process needs in addition to one socket per worker.
const FILES: u64 = 512;
/// IP and UDP headers of a datagram.
const HEADERS: u64 = 28;
/// How often their counters are read.
const EVERY: Duration = Duration::from_millis(500);

/// Bytes that they have sent and received, with headers, and how many know a member.
#[derive(Default)]
struct Seen {
    sent: AtomicU64,
    received: AtomicU64,
    know: AtomicU64,
    end: AtomicBool,
}

/// The workers. Dropping them ends them.
pub(super) struct Workers {
    seen: Arc<Seen>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Workers {
    /// Starts `count` workers at once. Each knows the addresses of the first members. Without a `certificate`, there
    /// is no cluster yet.
    pub(super) fn start(
        net: &Net,
        cluster: &str,
        token: &str,
        count: u16,
        members: u8,
        certificate: Option<Certificate>,
    ) -> Result<Self> {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("read the limit of open files")?;
        let wanted = FILES + u64::from(count);
        ensure!(wanted <= hard, "{count} workers need {wanted} open files, and {hard} are allowed");
        if soft < wanted {
            setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).context("raise the limit of open files")?;
        }
        // Make every address of the network local to the switch.
        let routed = net.on_switch("ip").args(["route", "add", "local", NETWORK, "dev", "lo"]).ok();
        routed.context("give the workers addresses")?;
        let keys = ClusterKeys::derive(cluster, &Secret::new(token.to_owned()));
        let seen = Arc::new(Seen::default());
        let (cluster, told, net) = (cluster.to_owned(), Arc::clone(&seen), net.clone());
        let members: Vec<SocketAddr> = (1..=members.min(3))
            .map(|index| Ok(SocketAddr::new(net::address(index).parse()?, GOSSIP)))
            .collect::<Result<_>>()?;
        let run = move || {
            on_switch(&net, move || ask(&cluster, &keys, certificate.as_ref(), count, &members, &told))
        };
        Ok(Self { seen, thread: Some(std::thread::spawn(run)) })
    }

    /// Bytes sent and received by all so far.
    pub(super) fn bytes(&self) -> (u64, u64) {
        (self.seen.sent.load(Ordering::Relaxed), self.seen.received.load(Ordering::Relaxed))
    }

    /// The number of workers that know a member.
    pub(super) fn know(&self) -> u64 {
        self.seen.know.load(Ordering::Relaxed)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.seen.end.store(true, Ordering::Relaxed);
        if let Some(Ok(Err(error))) = self.thread.take().map(JoinHandle::join) {
            eprintln!("==> the workers: {error:#}");
        }
    }
}

fn address(n: u16) -> IpAddr {
    let [high, low] = (n + 256).to_be_bytes();
    Ipv4Addr::new(10, 78, high, low).into()
}

fn claim(gossip: &Gossip, certificate: Option<&Certificate>, n: u16) -> Claim {
    Claim {
        name: format!("worker{n}"),
        wants: WantedRole::Agent,
        eligible: false,
        role: Role::Agent,
        phase: Phase::Serving,
        voter: None,
        api: None,
        ..member::claim(gossip.node_id(), address(n), 1, Parameters::default().hash(), certificate.cloned())
    }
}

async fn start(
    cluster: &str,
    keys: &ClusterKeys,
    certificate: Option<&Certificate>,
    n: u16,
) -> Result<Gossip> {
    let at = SocketAddr::new(address(n), GOSSIP);
    let worker_keys = GossipKeys::single(*keys.worker_gossip.expose());
    let gossip = Gossip::start(GossipConfig {
        cluster: cluster.to_owned(),
        generation: 1,
        next_generation: Arc::new(|| Err("a worker's gossip is not started again".into())),
        listen: at,
        advertise: at,
        directory: DirectoryKeys::of_member(worker_keys, keys.directory.expose()),
        gossips: false,
        keys: GossipKeys::single(*keys.gossip.expose()),
        signer: Signer::new(member::key()?),
        interval: Duration::from_secs(1),
        network: Arc::new(UdpNetwork),
    });
    let gossip = gossip.await.with_context(|| format!("start worker {n}"))?;
    gossip
        .publish(&claim(&gossip, certificate, n), &Parameters::default())
        .context("publish a worker's claim")?;
    Ok(gossip)
}

fn ask(
    cluster: &str,
    keys: &ClusterKeys,
    certificate: Option<&Certificate>,
    count: u16,
    members: &[SocketAddr],
    seen: &Seen,
) -> Result<()> {
    // One thread: sockets belong to the namespace of the thread that opens them.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .context("start a runtime")?
        .block_on(async {
            let mut workers = Vec::new();
            for n in 0..count {
                let worker = start(cluster, keys, certificate, n).await?;
                members.iter().for_each(|member| worker.meet(*member));
                workers.push(worker);
            }
            while !seen.end.load(Ordering::Relaxed) {
                tokio::time::sleep(EVERY).await;
                let counters: Vec<_> = workers.iter().map(Gossip::counters).collect();
                let sum = |of: fn(&muster_core::gossip::GossipCounters) -> u64| counters.iter().map(of).sum();
                seen.sent.store(sum(|one| one.sent_bytes + HEADERS * one.sent_datagrams), Ordering::Relaxed);
                let received = sum(|one| one.received_bytes + HEADERS * one.received_datagrams);
                seen.received.store(received, Ordering::Relaxed);
                let know = |worker: &&Gossip| worker.view().borrow().peers.values().any(|peer| peer.live);
                seen.know.store(workers.iter().filter(know).count() as u64, Ordering::Relaxed);
            }
            Ok::<_, anyhow::Error>(())
        })
        .map_err(|error| anyhow!("{error:#}"))
}
