//! The handle on a running gossip, and the supervisor task that restarts it. A node either gossips (it is then a
//! "member"), or only polls the members for their view. A claim's version is a pair: the generation, which grows
//! with every start of the gossip, and a counter.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::founding::Parameters;
use muster_core::gossip::signed::Signer;
use muster_core::gossip::{Claim, GossipCounters, PeerView};
use muster_core::types::{NodeId, lock};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::chitchat::run;
use super::chitchat::transport::{StartError, TransportState, new_sealer};
use super::keys::GossipKeys;
use super::knowledge::{CLAIM, Knowledge, MAX_VALUE, PARAMETERS};
use super::mailbox::Mailbox;
use super::network::{Network, Wire};
use super::prober::Prober;
use super::quiet::{DirectoryKeys, poller, responder};
use super::seal::Sealer;
use super::state::{Ended, GossipCommand, GossipState, PollResults, Published, Run};
use crate::system;
use crate::system::spawn;

const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// A run longer than this counts as healthy, and resets the back-off.
const HEALTHY_RUN_TIME: Duration = Duration::from_secs(60);

/// Maximum number of queued polls and replies. More are dropped, as on a network.
const POLL_QUEUE: usize = 1_024;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the next generation from the durable counter, after incrementing and syncing it. Called from a
/// thread that may block.
pub type NextGeneration = dyn Fn() -> Result<u64, Box<dyn std::error::Error + Send + Sync>> + Send + Sync;

pub struct GossipConfig {
    /// Name of the cluster: part of every key and every signature.
    pub cluster: String,
    /// Generation of this start, from the durable counter.
    pub generation: u64,
    /// Provides the generation for each restart of the gossip within this process.
    pub next_generation: Arc<NextGeneration>,
    /// The listen address; port 0 picks a free port.
    pub listen: SocketAddr,
    /// The address at which others reach this node; port 0 means the port that was bound.
    pub advertise: SocketAddr,
    pub keys: GossipKeys,
    /// The keys for polls and their replies.
    pub directory: Option<DirectoryKeys>,
    /// Whether the node starts by gossiping. Otherwise it polls the members.
    pub gossips: bool,
    /// The key that signs claims. Its node ID is this node's.
    pub signer: Signer,
    /// Time between rounds when nothing happens.
    pub interval: Duration,
    /// The host's UDP, or a network in memory.
    pub network: Arc<dyn Network>,
}

/// Why a claim was not published. The previous claim stays published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The claim belongs to another node, so peers would ignore it.
    #[error("the claim's owner {0} is not this node")]
    WrongOwner(NodeId),
    /// The claim differs from the last one but has no later version, so peers would ignore it.
    #[error("claim {generation}.{counter} is not later than the published one")]
    NotLater { generation: u64, counter: u64 },
    #[error("{what} of {bytes} bytes exceeds the limit of {MAX_VALUE}")]
    TooLarge {
        /// Which value: the claim or the parameters.
        what: &'static str,
        /// Its size, signed.
        bytes: usize,
    },
    #[error("{0} cannot be written as JSON")]
    NotSerialisable(&'static str),
}

/// A running gossip, which stops when this handle is dropped.
pub struct Gossip {
    shared: Arc<GossipState>,
    commands: mpsc::UnboundedSender<GossipCommand>,
    supervisor: JoinHandle<()>,
}

impl Gossip {
    /// Binds the socket and starts gossiping. No peer is contacted before [`Gossip::meet`].
    pub async fn start(config: GossipConfig) -> Result<Self, StartError> {
        let address = config.listen;
        let bound = config.network.bind(address).await;
        let bound = bound.and_then(|wire| wire.local_addr().map(|local| (wire, local)));
        let (wire, local) = bound.map_err(|source| StartError::Bind { address, source })?;
        let mut advertise = config.advertise;
        if advertise.port() == 0 {
            advertise.set_port(local.port());
        }

        // A sealer encrypts and decrypts datagrams. Workers have their own token, and so need a second one.
        let make_sealer = |keys: &GossipKeys| {
            let mut sealer = new_sealer(keys, &config.cluster)?;
            sealer.set_address(advertise);
            Ok::<_, StartError>(sealer)
        };
        let group_sealer = make_sealer(&config.keys)?;
        let seed = u64::from_be_bytes(system::random().map_err(StartError::Random)?);
        let workers_keys = config.directory.as_ref().and_then(|directory| directory.workers_keys.as_ref());
        let workers_sealer = workers_keys.map(make_sealer).transpose()?;

        let network = Arc::clone(&config.network);
        let next_generation = Arc::clone(&config.next_generation);
        let generation = config.generation;
        let shared = Arc::new(initial_state(config, advertise, group_sealer, workers_sealer));
        let (commands, receiver) = mpsc::unbounded_channel();
        let supervisor = Supervisor {
            shared: Arc::clone(&shared),
            commands: Arc::new(tokio::sync::Mutex::new(receiver)),
            network,
            listen: SocketAddr::new(address.ip(), local.port()),
            next_generation,
            seed,
        };
        let supervisor = spawn(supervisor.keep_running(generation, wire));
        Ok(Self { shared, commands, supervisor })
    }

    /// The address at which others reach this node.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    pub fn node_id(&self) -> &NodeId {
        &self.shared.node
    }

    /// Signs and publishes this node's claim. A changed claim is sent at once, and an unchanged one does
    /// nothing. Everything in the claim must already be on disk, so that a crash cannot take it back.
    ///
    /// # Errors
    /// Fails if others would ignore the claim, or if it is too large. Nothing is published then.
    pub fn publish(&self, claim: &Claim, parameters: &Parameters) -> Result<(), PublishError> {
        let shared = &self.shared;
        if claim.owner != shared.node {
            return Err(PublishError::WrongOwner(claim.owner.clone()));
        }
        let claim_json =
            serde_json::to_string(claim).map_err(|_| PublishError::NotSerialisable("the claim"))?;
        let parameters_json =
            serde_json::to_string(parameters).map_err(|_| PublishError::NotSerialisable("the parameters"))?;
        let version = (claim.generation, claim.counter);
        let values = [
            (CLAIM, shared.signer.sign(&shared.cluster, CLAIM, &claim_json)),
            (PARAMETERS, shared.signer.sign(&shared.cluster, PARAMETERS, &parameters_json)),
        ];
        for (what, (_, value)) in ["the claim", "the parameters"].into_iter().zip(&values) {
            if value.len() > MAX_VALUE {
                return Err(PublishError::TooLarge { what, bytes: value.len() });
            }
        }
        let next = Published { version, claim: Arc::new(claim.clone()), values };
        let mut published = lock(&shared.published);
        if published.as_ref() == Some(&next) {
            return Ok(());
        }
        // Only the claim, `values[0]`, needs a later version. The parameters may change without one.
        let claim_differs = |last: &Published| last.values[0] != next.values[0];
        if published.as_ref().is_some_and(|last| version <= last.version && claim_differs(last)) {
            let (generation, counter) = version;
            return Err(PublishError::NotLater { generation, counter });
        }
        shared.knowledge().record_own_claim(claim, &claim_json);
        let last = published.replace(next);
        drop(published);
        // Prompt the nodes that poll this one to poll again early, if the change matters to them.
        if last.is_some_and(|last| responder::has_news_for_agents(&last.claim, claim)) {
            shared.clients().schedule_prompts();
        }
        shared.republished.notify_one();
        Ok(())
    }

    /// Switches between gossiping (`true`) and polling. A switch to gossiping starts a new generation.
    pub fn set_gossiping(&self, gossips: bool) {
        let has_switched =
            self.shared.gossips.send_if_modified(|current| std::mem::replace(current, gossips) != gossips);
        if has_switched {
            *lock(&self.shared.poll_results) = PollResults::default();
            self.shared.refresh_view();
        }
    }

    /// The view of the other nodes. It changes with a claim, liveness or an address, not with every datagram.
    pub fn view(&self) -> watch::Receiver<Arc<PeerView>> {
        self.shared.view.subscribe()
    }

    pub fn counters(&self) -> GossipCounters {
        *self.shared.transport.counters()
    }

    /// The machines that have asked to join with a retired token in the last minute.
    pub fn list_refused(&self) -> Vec<IpAddr> {
        self.shared.transport.list_refused()
    }

    /// The members that have refused this machine's token.
    pub fn list_refusers(&self) -> Vec<IpAddr> {
        self.shared.transport.list_refusers()
    }

    /// Addresses from which members have sent in the last half minute. Each has completed a handshake there.
    pub fn recent_senders(&self) -> BTreeSet<IpAddr> {
        self.shared.transport.recent_senders()
    }

    /// Contacts an address now, unless it is this node's own.
    pub fn meet(&self, address: SocketAddr) {
        // The send cannot fail, because the supervisor lives as long as this handle.
        let _ = self.commands.send(GossipCommand::Meet(address));
    }

    /// [`Gossip::meet`] as a closure for another task.
    pub fn greeter(&self) -> impl Fn(SocketAddr) + Send + Sync + 'static {
        let commands = self.commands.clone();
        move |address| {
            let _ = commands.send(GossipCommand::Meet(address));
        }
    }

    pub fn prober(&self) -> Prober {
        Prober::on_gossip_socket(Arc::clone(&self.shared.transport))
    }

    pub fn mailbox(&self) -> Mailbox {
        Mailbox(Arc::clone(&self.shared.transport))
    }

    /// Switches to other encryption keys without a restart.
    pub fn rotate(&self, keys: &GossipKeys) {
        self.shared.transport.rotate(keys);
    }

    /// Stops the gossip and waits until its socket is closed. It is aborted after `SHUTDOWN_TIMEOUT`.
    pub async fn shutdown(mut self) {
        let _ = self.commands.send(GossipCommand::Shutdown);
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut self.supervisor).await;
    }
}

/// The shared state of a gossip that has published nothing, and knows no peer.
fn initial_state(
    config: GossipConfig,
    advertise: SocketAddr,
    group_sealer: Sealer,
    workers_sealer: Option<Sealer>,
) -> GossipState {
    let (poll_sender, poll_receiver) = mpsc::channel(POLL_QUEUE);
    let node = config.signer.node_id().clone();
    GossipState {
        knowledge: Mutex::new(Knowledge::new(&config.cluster, node.clone())),
        cluster: config.cluster,
        node,
        interval: config.interval,
        signer: config.signer,
        transport: Arc::new(TransportState::new(group_sealer, workers_sealer, poll_sender, config.interval)),
        directory_keys: config.directory,
        address: advertise,
        gossips: watch::Sender::new(config.gossips),
        poll_queue: tokio::sync::Mutex::new(poll_receiver),
        clients: Mutex::default(),
        invited: Mutex::default(),
        poll_results: Mutex::default(),
        view: watch::Sender::new(Arc::new(PeerView::default())),
        republished: Notify::new(),
        published: Mutex::new(None),
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.supervisor.abort();
    }
}

struct Supervisor {
    shared: Arc<GossipState>,
    commands: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<GossipCommand>>>,
    network: Arc<dyn Network>,
    listen: SocketAddr,
    next_generation: Arc<NextGeneration>,
    seed: u64,
}

impl Supervisor {
    /// Runs the gossip, and restarts it under a new generation whenever it ends or panics.
    async fn keep_running(mut self, mut generation: u64, wire: Arc<dyn Wire>) {
        let mut wire = Some(wire);
        let mut backoff = FIRST_BACKOFF;
        loop {
            let started = Instant::now();
            let bound = match wire.take() {
                Some(wire) => Ok(wire),
                None => self.network.bind(self.listen).await,
            };
            let failure = match bound {
                Ok(wire) => match self.run_once(generation, wire).await {
                    Some(Ended::ShutdownRequested) => return,
                    Some(Ended::ModeSwitched) => None,
                    Some(ended) => Some(ended.to_string()),
                    None => Some("it panicked".to_owned()),
                },
                Err(error) => Some(format!("cannot listen on UDP {}: {error}", self.listen)),
            };
            if started.elapsed() > HEALTHY_RUN_TIME {
                backoff = FIRST_BACKOFF;
            }

            let has_switched_to_polling = failure.is_none() && !*self.shared.gossips.borrow();
            if let Some(cause) = failure {
                tracing::warn!(cause, generation, wait = ?backoff, "gossip ended and starts again");
                self.shared.transport.counters().restarts += 1;
                back_off(&mut backoff).await;
            }
            // Polling needs no new generation.
            if !has_switched_to_polling {
                generation = self.take_later_generation(generation, &mut backoff).await;
            }
        }
    }

    /// Advances the durable counter, and retries until that gives a later generation.
    async fn take_later_generation(&self, generation: u64, backoff: &mut Duration) -> u64 {
        loop {
            let next = Arc::clone(&self.next_generation);
            match tokio::task::spawn_blocking(move || next()).await {
                Ok(Ok(next)) if next > generation => return next,
                Ok(Ok(next)) => tracing::warn!(next, generation, "no later generation: gossip waits"),
                Ok(Err(error)) => tracing::warn!(error, "no generation: gossip waits"),
                Err(error) => tracing::warn!(%error, "no generation: gossip waits"),
            }
            back_off(backoff).await;
        }
    }

    /// One run in its own task, so that a panic ends it like any other cause. Returns why it ended; `None` if
    /// it panicked.
    async fn run_once(&mut self, generation: u64, wire: Arc<dyn Wire>) -> Option<Ended> {
        self.seed = self.seed.wrapping_add(generation).rotate_left(17);
        let run = Run { shared: Arc::clone(&self.shared), listen: self.listen, generation, seed: self.seed };
        let mut tasks = JoinSet::new();
        let commands = Arc::clone(&self.commands);
        if *self.shared.gossips.borrow() {
            tasks.spawn(run::run(run, wire, commands));
        } else {
            tasks.spawn(poller::run(run, wire, commands));
        }
        let ended = tasks.join_next().await;
        self.shared.transport.forget_requested_greetings();
        ended.and_then(Result::ok)
    }
}

/// Sleeps for `backoff`, and doubles it for the next time.
async fn back_off(backoff: &mut Duration) {
    tokio::time::sleep(*backoff).await;
    *backoff = (*backoff * 2).min(MAX_BACKOFF);
}
