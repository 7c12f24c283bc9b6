//! The network I/O of the election for the floating address: it sends an [`Output`], and collects what is [`Heard`].
//! Candidates send each other adverts (their state) over gossip. They also test whether the address is in use, by
//! ARP or neighbour discovery (a "probe"), and by connecting to it (a "check").

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use muster_gossip::Mailbox;
use muster_policies::address::election::{Advert, Answer, Check, Election, Heard, Output};
use muster_sys::edge::address::floating::Interface;
use muster_sys::edge::address::lan::{Frame, Lan};
use muster_sys::edge::address::neighbour;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};

use super::api_proxy::API_PORT;
use super::check::check;

/// The gossip addresses of the other machines of the election, by their nodes' addresses.
pub(super) type Contacts = BTreeMap<IpAddr, SocketAddr>;

pub(super) struct Link {
    /// The floating address, with the gossip port.
    floating: SocketAddr,
    lan: Lan,
    mailbox: Mailbox,
    inbox: broadcast::Receiver<Vec<u8>>,
    contacts: watch::Receiver<Contacts>,
    /// The running connection test to the floating address. It never completes while there is none.
    check: Pin<Box<dyn Future<Output = Answer> + Send>>,
    heard: Vec<Heard>,
}

impl Link {
    pub(super) fn open(
        interface: Interface,
        floating: SocketAddr,
        mailbox: Mailbox,
        contacts: watch::Receiver<Contacts>,
    ) -> io::Result<Self> {
        Ok(Self {
            floating,
            lan: Lan::open(interface, floating.ip())?,
            inbox: mailbox.subscribe(),
            mailbox,
            contacts,
            check: Box::pin(pending()),
            heard: Vec::new(),
        })
    }

    /// Completes when something may have arrived. Cancel-safe.
    pub(super) async fn wait(&mut self) -> io::Result<()> {
        tokio::select! {
            waited = self.lan.wait() => waited?,
            message = self.inbox.recv() => self.record_advert(&message.unwrap_or_default()),
            answer = &mut self.check => {
                self.check = Box::pin(pending());
                self.heard.push(Heard::Checked(answer));
            }
        }
        Ok(())
    }

    /// Takes all that has arrived since the last call, without waiting.
    pub(super) fn take_heard(&mut self) -> io::Result<Vec<Heard>> {
        loop {
            match self.inbox.try_recv() {
                Ok(message) => self.record_advert(&message),
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }

        for frame in self.lan.read()? {
            match frame {
                Frame::InUse(mac) => self.heard.push(Heard::InUse(mac)),
                Frame::Router(mac) => self.heard.push(Heard::Router(mac)),
                Frame::Other(bytes) => {
                    // Any other ARP or neighbour discovery frame shows that this interface still receives.
                    if neighbour::is_between_neighbours(&bytes) {
                        self.heard.push(Heard::Noise);
                    }
                }
            }
        }
        Ok(std::mem::take(&mut self.heard))
    }

    pub(super) async fn send(&mut self, output: Output, election: &Election) -> io::Result<()> {
        if let Some(advert) = output.advert {
            let message = advert.encode(self.floating.ip());
            for to in self.list_receivers(election) {
                // The next advert replaces a lost one.
                let _ = self.mailbox.send(to, &message).await;
            }
        }

        if let Some(holder) = output.announced_mac {
            self.lan.announce(holder)?;
        }
        if output.sends_probe {
            self.lan.probe()?;
        }
        // A fresh check resolves the address's MAC anew, as a new client would.
        if output.check == Some(Check::Fresh) {
            self.lan.interface.forget_neighbour(self.floating.ip());
        }
        if output.check.is_some() {
            // If the floating address is the gateway's by mistake, count it as answering. A router may drop every
            // connection, and the address would then look free and be taken from it.
            self.check = if self.lan.is_gateway() {
                Box::pin(async { Answer::Given })
            } else {
                Box::pin(check(self.floating, API_PORT))
            };
        }
        Ok(())
    }

    fn record_advert(&mut self, message: &[u8]) {
        self.heard.extend(Advert::decode(message, self.floating.ip()).map(Heard::Advert));
    }

    /// The contacts, and the machines that only adverts have revealed. Those are assumed to use the same gossip port.
    fn list_receivers(&self, election: &Election) -> Vec<SocketAddr> {
        let mut peers = self.contacts.borrow().clone();
        for node in election.list_listeners() {
            peers.entry(node).or_insert(SocketAddr::new(node, self.floating.port()));
        }
        peers.into_values().collect()
    }
}
