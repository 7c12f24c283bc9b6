//! A gossip member that holds the token and publishes arbitrary claims. It has to sign with its own identity.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use muster_core::founding::{Certificate, Parameters};
use muster_core::gossip::{Claim, Fitness, Role, Signer, WantedRole};
use muster_core::identity::keys::ClusterKeys;
use muster_core::types::{NodeId, ParametersHash, Phase, Secret};
use muster_gossip::{DirectoryKeys, Gossip, GossipConfig, GossipKeys, UdpNetwork};
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;

use crate::net::{GATEWAY, Net};
use crate::wire::{GOSSIP, on_switch};

/// How often the member checks for a claim to publish.
const EVERY: Duration = Duration::from_millis(50);

/// A member at the switch's address. Dropping it ends it.
#[derive(Debug)]
pub struct Member {
    pub id: NodeId,
    pub address: IpAddr,
    say: Option<Sender<Claim>>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Member {
    /// Joins the gossip of a cluster with its token, and greets these addresses.
    ///
    /// # Errors
    /// No identity can be created, or the switch's namespace cannot be entered.
    pub fn join(net: &Net, cluster: &str, token: &str, peers: Vec<SocketAddr>) -> Result<Self> {
        let keys = ClusterKeys::derive(cluster, &Secret::new(token.to_owned()));
        Self::start(net, cluster, GossipKeys::single(*keys.gossip.expose()), None, peers)
    }

    /// Answers machines that do not gossip, as a member does. With only a worker token, it signs with its own
    /// key.
    ///
    /// # Errors
    /// As [`Member::join`].
    pub fn answering(net: &Net, cluster: &str, token: &str, knows_token: bool) -> Result<Self> {
        let keys = ClusterKeys::derive(cluster, &Secret::new(token.to_owned()));
        let seal = GossipKeys::single(*keys.worker_gossip.expose());
        let real = DirectoryKeys::of_member(seal, keys.directory.expose()).context("the directory key")?;
        let signer = if knows_token { real.signer } else { Some(Signer::new(key()?)) };
        let gossip = if knows_token { *keys.gossip.expose() } else { [7; 32] };
        let directory = DirectoryKeys { signer, ..real };
        Self::start(net, cluster, GossipKeys::single(gossip), Some(directory), Vec::new())
    }

    fn start(
        net: &Net,
        cluster: &str,
        keys: GossipKeys,
        directory: Option<DirectoryKeys>,
        peers: Vec<SocketAddr>,
    ) -> Result<Self> {
        let address: IpAddr = GATEWAY.parse().context("the switch's address")?;
        let signer = Signer::new(key()?);
        let id = signer.node_id().clone();
        let config = GossipConfig {
            cluster: cluster.to_owned(),
            generation: 1,
            next_generation: Arc::new(|| Err("a liar's gossip is not started again".into())),
            listen: SocketAddr::new(address, GOSSIP),
            advertise: SocketAddr::new(address, GOSSIP),
            directory,
            gossips: true,
            keys,
            signer,
            interval: Duration::from_secs(1),
            network: Arc::new(UdpNetwork),
        };
        let (say, said) = channel();
        let (started, start) = channel();
        let net = net.clone();
        let run = move || on_switch(&net, move || speak(config, &peers, &said, &started));
        let mut member = Self { id, address, say: Some(say), thread: None };
        member.thread = Some(std::thread::spawn(run));
        if start.recv().is_err() {
            return Err(member.end().err().unwrap_or_else(|| anyhow!("the member's gossip did not start")));
        }
        Ok(member)
    }

    /// Publishes a claim.
    ///
    /// # Errors
    /// The gossip has ended.
    pub fn say(&self, claim: Claim) -> Result<()> {
        let say = self.say.as_ref().context("the member has ended")?;
        say.send(claim).map_err(|_| anyhow!("the member's gossip has ended"))
    }

    /// The claim of a voting server, for the caller to modify.
    pub fn claim(
        &self,
        counter: u64,
        parameters: ParametersHash,
        certificate: impl Into<Option<Certificate>>,
    ) -> Claim {
        claim(&self.id, self.address, counter, parameters, certificate.into())
    }

    /// Ends the gossip.
    ///
    /// # Errors
    /// The error with which the gossip failed.
    pub fn end(&mut self) -> Result<()> {
        self.say = None;
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("the member's thread failed"))?
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        drop(self.end());
    }
}

/// A claim of a server that votes.
pub(crate) fn claim(
    id: &NodeId,
    address: IpAddr,
    counter: u64,
    parameters: ParametersHash,
    certificate: Option<Certificate>,
) -> Claim {
    Claim {
        counter,
        wants: WantedRole::Server,
        fitness: Fitness { class: 3 },
        era: certificate.as_ref().map_or(1, |certificate| certificate.era),
        certificate: certificate.map(Arc::new),
        phase: Phase::Serving,
        role: Role::Server,
        voter: Some(true),
        api: Some(true),
        ready: Some(true),
        ..Claim::new(id.clone(), "liar".to_owned(), address, parameters)
    }
}

/// A new identity.
pub(crate) fn key() -> Result<Ed25519KeyPair> {
    let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new());
    let document = document.map_err(|_| anyhow!("the kernel gave no random bytes for an identity"))?;
    Ed25519KeyPair::from_pkcs8(document.as_ref()).map_err(|_| anyhow!("the member's key is damaged"))
}

/// Gossips until the channel of claims is closed.
fn speak(
    config: GossipConfig,
    peers: &[SocketAddr],
    said: &Receiver<Claim>,
    started: &Sender<()>,
) -> Result<()> {
    // One thread: sockets belong to the namespace of the thread that opens them.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("start a runtime")?.block_on(async {
        let gossip = Gossip::start(config).await.context("start the member's gossip")?;
        for peer in peers {
            gossip.meet(*peer);
        }
        if started.send(()).is_err() {
            return Ok(());
        }
        loop {
            match said.try_recv() {
                Ok(claim) => gossip.publish(&claim, &Parameters::default()).context("publish a claim")?,
                Err(TryRecvError::Empty) => tokio::time::sleep(EVERY).await,
                Err(TryRecvError::Disconnected) => break,
            }
        }
        gossip.shutdown().await;
        Ok(())
    })
}
