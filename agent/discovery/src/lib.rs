//! Finds peers. Each source is queried independently, at its own pace. The answers are merged into a list of
//! candidate addresses, and gossip sends each a greeting (a first message).
//!
//! The sources are the configured seeds, the ledger, DNS, a scan of the network, mDNS, a program, a file and the
//! clouds. A cloud also reports [`Facts`], such as this machine's zone, for decisions and the status.
//!
//! A failed lookup never means "no peers": the last answer of a source stays in use with its age, and the
//! failure is shown with it. No source waits for another. Gossip gets only literal addresses. A greeting is
//! harmless: machines with another token ignore it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod answer_cache;
pub mod cloud;
mod dns;
mod exec;
mod file;
mod fixed;
pub mod lines;
mod mdns;
pub mod merge;
mod run;
mod sources;
pub mod sweep;
mod table;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use async_trait::async_trait;
use muster_core::discovery::pace;
use tokio::sync::{mpsc, watch};

pub use self::run::{Discovery, DiscoveryInputs, GroupSize};
pub use self::sources::{SourceInputs, sources};
pub use self::table::{DiscoveryReport, SourceReport, lookup_once, report_table};

/// The most addresses from one source. A longer list is a mistake or an attack.
pub const MAX_PER_SOURCE: usize = 1_024;

/// The answer of a source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Found {
    /// Possible addresses of peers, not checked yet.
    pub addresses: Vec<SocketAddr>,
    pub facts: Facts,
    /// How long the answer is valid. The source is not queried again before then.
    pub valid_for: Option<Duration>,
    /// A note to show with the answer, such as omitted entries or the progress of the search.
    pub note: Option<String>,
    /// Whether the answer is partial: it adds addresses, and removes none.
    pub is_partial: bool,
}

/// Facts in addition to addresses, such as from a cloud.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// The zone of this machine.
    pub zone: Option<String>,
    /// The maximum size of this machine's autoscaling group.
    pub group_max: Option<u32>,
    /// Addresses in use by existing machines, running or stopped.
    pub addresses_in_use: Vec<IpAddr>,
    /// Addresses of machines that no longer exist, and the source that reported it.
    pub terminated: BTreeMap<IpAddr, String>,
    /// The notice that this machine will be taken away.
    pub termination_notice: Option<String>,
}

/// A failed request. It proves nothing about peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub struct Failure {
    /// The request, and the error. Never a secret.
    pub cause: String,
    /// The pause that the source requested.
    pub retry_after: Option<Duration>,
    /// Facts that are known in spite of the failure. With `None`, the source's earlier facts stay in use.
    pub facts: Option<Box<Facts>>,
}

impl Failure {
    pub fn new(cause: impl std::fmt::Display) -> Self {
        Self { cause: muster_core::types::brief(&format!("{cause:#}")), ..Self::default() }
    }
}

/// The inputs of a lookup.
pub struct LookupContext {
    /// This node's gossip address.
    pub own_address: SocketAddr,
    /// Whether enough peers are known: a long search may then end.
    pub has_enough_peers: watch::Receiver<bool>,
    /// A long search sends each address here as it finds it, so that the greeting need not wait for the answer.
    pub address_sender: mpsc::UnboundedSender<SocketAddr>,
}

/// Where a source gets its addresses, the most trusted first. The order breaks ties between answers of the same age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Origin {
    /// The address answered with this cluster's key.
    Authenticated,
    /// A cloud's list of its own machines.
    Cloud,
    /// A name server, a program or a list that somebody maintains.
    Maintained,
    Configured,
    /// A peer that was met before.
    Remembered,
}

/// The fixed properties of a source.
#[derive(Debug, Clone, Copy)]
pub struct SourceKind {
    /// Its name in the configuration.
    pub name: &'static str,
    pub origin: Origin,
    pub pace: pace::Pace,
}

/// A way to find peers.
#[async_trait]
pub trait Source: Send {
    fn kind(&self) -> SourceKind;
    /// Queries the source once. The future may be dropped at any await, so a later call must be able to start
    /// over.
    async fn lookup(&mut self, context: &LookupContext) -> Result<Found, Failure>;
}
