//! The handle through which a sweep (a scan of the network for peers) sends probes and receives their answers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use chitchat::transport::Transport;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;

use super::chitchat::transport::{SealedTransport, StartError, TransportState, new_sealer};
use super::keys::GossipKeys;
use super::network::{Network, UdpNetwork};

/// Probes unknown addresses. Only machines that have the gossip key answer.
#[derive(Clone)]
pub struct Prober {
    state: Arc<TransportState>,
    /// Keeps the receiving task alive. `None` if a running gossip reads the socket instead.
    _receiver_task: Option<Arc<JoinSet<()>>>,
}

impl Prober {
    pub(super) fn on_gossip_socket(state: Arc<TransportState>) -> Self {
        Self { state, _receiver_task: None }
    }

    /// A prober on its own free port, for a command, because Muster's service has the gossip port.
    pub async fn on_own_socket(
        keys: &GossipKeys,
        cluster: &str,
        listen: SocketAddr,
    ) -> Result<Self, StartError> {
        let bound = UdpNetwork.bind(listen).await;
        let wire = bound.map_err(|source| StartError::Bind { address: listen, source })?;
        let sealer = new_sealer(keys, cluster)?;
        // A prober neither gossips nor answers polls, so these values only fill the arguments.
        let workers_sealer = None;
        let (poll_queue, _) = mpsc::channel(1);
        let gossip_interval = Duration::from_secs(1);
        let state = Arc::new(TransportState::new(sealer, workers_sealer, poll_queue, gossip_interval));
        let transport = SealedTransport { state: Arc::clone(&state), wire };
        let opened = transport.open(listen).await;
        let to_io_error = |error: anyhow::Error| io::Error::other(error.to_string());
        let mut socket =
            opened.map_err(|error| StartError::Bind { address: listen, source: to_io_error(error) })?;
        let mut tasks = JoinSet::new();
        // Reading the socket is what passes the answers to their subscribers.
        tasks.spawn(async move { while socket.recv().await.is_ok() {} });
        Ok(Self { state, _receiver_task: Some(Arc::new(tasks)) })
    }

    /// Sends one probe. `source` is the address that it is sent from, and to which the answer goes.
    pub async fn probe(&self, source: IpAddr, to: SocketAddr) -> io::Result<()> {
        self.state.probe(source, to).await
    }

    /// Subscribes to the addresses that answer from now on.
    pub fn subscribe_to_answers(&self) -> broadcast::Receiver<SocketAddr> {
        self.state.subscribe_to_probe_answers()
    }
}
