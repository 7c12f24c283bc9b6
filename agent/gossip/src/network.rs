//! The network under gossip's encrypted transport: real UDP, or an in-memory network for tests and the simulator.

mod udp;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::mpsc;

pub use self::udp::{GroupNetwork, UdpNetwork};
use crate::system::spawn;
use muster_core::types::lock;

/// Sends and receives datagrams.
#[async_trait]
pub trait Wire: Send + Sync + 'static {
    fn local_addr(&self) -> io::Result<SocketAddr>;
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()>;
    /// Receives one datagram, truncated to the buffer. Cancel-safe.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;
}

#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Binds an address; port 0 takes a free port.
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Wire>>;
}

/// Decides the fate of a datagram by returning the delay of each copy. An empty list drops it.
pub type DeliveryPolicy = dyn FnMut(SocketAddr, SocketAddr, &[u8]) -> Vec<Duration> + Send;

#[derive(Default)]
struct Switch {
    ports: HashMap<SocketAddr, mpsc::UnboundedSender<(SocketAddr, Vec<u8>)>>,
    policy: Option<Box<DeliveryPolicy>>,
    next_port: u16,
}

/// An in-memory network on tokio's clock. It is exact in virtual time, and a function decides loss, delay,
/// duplication and partitions.
#[derive(Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<Switch>>);

impl MemoryNetwork {
    /// Sets the function that decides the fate of each later datagram (from, to, bytes).
    pub fn set_delivery(
        &self,
        policy: impl FnMut(SocketAddr, SocketAddr, &[u8]) -> Vec<Duration> + Send + 'static,
    ) {
        self.switch().policy = Some(Box::new(policy));
    }

    fn switch(&self) -> std::sync::MutexGuard<'_, Switch> {
        lock(&self.0)
    }
}

struct MemoryWire {
    network: MemoryNetwork,
    address: SocketAddr,
    inbox: tokio::sync::Mutex<mpsc::UnboundedReceiver<(SocketAddr, Vec<u8>)>>,
}

#[async_trait]
impl Network for MemoryNetwork {
    async fn bind(&self, mut address: SocketAddr) -> io::Result<Arc<dyn Wire>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut switch = self.switch();
        if address.port() == 0 {
            switch.next_port += 1;
            address.set_port(10_000 + switch.next_port);
        }
        if switch.ports.get(&address).is_some_and(|port| !port.is_closed()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        switch.ports.insert(address, sender);
        drop(switch);
        let inbox = tokio::sync::Mutex::new(receiver);
        Ok(Arc::new(MemoryWire { network: self.clone(), address, inbox }))
    }
}

#[async_trait]
impl Wire for MemoryWire {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let mut switch = self.network.switch();
        let delays = match &mut switch.policy {
            Some(policy) => policy(self.address, to, bytes),
            None => vec![Duration::ZERO],
        };
        let Some(port) = switch.ports.get(&to).cloned() else { return Ok(()) };
        drop(switch);
        for delay in delays {
            let (port, from, copy) = (port.clone(), self.address, bytes.to_vec());
            if delay.is_zero() {
                let _ = port.send((from, copy));
            } else {
                spawn(async move {
                    tokio::time::sleep(delay).await;
                    let _ = port.send((from, copy));
                });
            }
        }
        Ok(())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let mut inbox = self.inbox.lock().await;
        let (from, bytes) = inbox.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
        let length = bytes.len().min(buffer.len());
        buffer[..length].copy_from_slice(&bytes[..length]);
        Ok((length, from))
    }
}
