//! Encrypted messages from one machine straight to another, for news that cannot wait for gossip.
//!
//! They travel under the workers' key, which every machine has. Like any datagram, they may be lost.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::broadcast;

use super::chitchat::transport::{MAIL_PREFIX, TransportState};

#[derive(Clone)]
pub struct Mailbox(pub(crate) Arc<TransportState>);

impl Mailbox {
    pub async fn send(&self, to: SocketAddr, message: &[u8]) -> io::Result<()> {
        self.0.send_message(to, &[MAIL_PREFIX, message].concat(), self.0.common_key_scope()).await
    }

    /// Subscribes to the messages that arrive from now on.
    pub fn subscribe(&self) -> broadcast::Receiver<Vec<u8>> {
        self.0.mail.subscribe()
    }
}
