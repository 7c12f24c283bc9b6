//! A machine that competes for the floating address.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::Notify;

use super::lease_relay::RelayClient;
use crate::edge::http::Http;
use crate::engine::heal::survey::Surveyor;

/// The machine that may hold the address.
#[derive(Clone)]
pub(crate) struct AddressCandidate {
    pub(crate) id: String,
    pub(crate) own: IpAddr,
    pub(crate) http: Arc<Http>,
    pub(crate) wake: Arc<Notify>,
    pub(crate) keeper: LeaseAccess,
}

/// How this machine reaches the Lease.
#[derive(Clone)]
pub(crate) enum LeaseAccess {
    /// Through its own API.
    Server(Surveyor),
    /// Through the servers' relay.
    Balancer(RelayClient),
}
