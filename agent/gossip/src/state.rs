//! The state that the `Gossip` handle, its supervisor task and the current run share. A run is one period of
//! either gossiping or polling the members. Gossiping is done by the `chitchat` crate.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use muster_core::gossip::signed::Signer;
use muster_core::gossip::{Claim, PeerView, Role};
use muster_core::types::{NodeId, Phase, lock};
use tokio::sync::{Notify, mpsc, watch};

use crate::chitchat::transport::{PollMessage, TransportState};
use crate::knowledge::Knowledge;
use crate::quiet::DirectoryKeys;
use crate::quiet::clients::Clients;
use crate::quiet::invited::Invitations;

/// What this node has published. `values` has the signed claim and the signed parameters, each with its key.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Published {
    /// The claim's generation, which grows with every start, and its counter within that generation.
    pub(super) version: (u64, u64),
    pub(super) claim: Arc<Claim>,
    pub(super) values: [(&'static str, String); 2],
}

impl Published {
    /// Whether no change is expected soon, because the node is ready and its claim requests nothing.
    pub(super) fn is_idle(&self) -> bool {
        self.claim.phase == Phase::Serving && self.claim.asks().is_none()
    }
}

pub(super) enum GossipCommand {
    /// Contact the machine at this address.
    Meet(SocketAddr),
    Shutdown,
}

/// Everything that outlives a single run.
pub(super) struct GossipState {
    pub(super) cluster: String,
    pub(super) node: NodeId,
    pub(super) interval: Duration,
    pub(super) signer: Signer,
    pub(super) transport: Arc<TransportState>,
    pub(super) view: watch::Sender<Arc<PeerView>>,
    pub(super) republished: Notify,
    /// The keys for polls and their replies, which form a directory of the members.
    pub(super) directory_keys: Option<DirectoryKeys>,
    pub(super) address: SocketAddr,
    /// Whether this node gossips. Otherwise it polls members.
    pub(super) gossips: watch::Sender<bool>,
    pub(super) poll_queue: tokio::sync::Mutex<mpsc::Receiver<PollMessage>>,
    /// The machines that poll this node.
    pub(super) clients: Mutex<Clients>,
    /// The polling machines that this node has invited to gossip instead.
    pub(super) invited: Mutex<Invitations>,
    /// Whether members invite this node to gossip, or do not answer its polls.
    pub(super) poll_results: Mutex<PollResults>,
    /// The verified claims of the members.
    pub(super) knowledge: Mutex<Knowledge>,
    pub(super) published: Mutex<Option<Published>>,
}

impl GossipState {
    pub(super) fn knowledge(&self) -> MutexGuard<'_, Knowledge> {
        lock(&self.knowledge)
    }

    pub(super) fn published(&self) -> Option<Published> {
        lock(&self.published).clone()
    }

    pub(super) fn clients(&self) -> MutexGuard<'_, Clients> {
        lock(&self.clients)
    }

    pub(super) fn invited(&self) -> MutexGuard<'_, Invitations> {
        lock(&self.invited)
    }

    /// Records whether members invite this node, and returns whether that changed.
    pub(super) fn set_invited(&self, invited: bool) -> bool {
        std::mem::replace(&mut lock(&self.poll_results).invited, invited) != invited
    }

    /// Records whether polls go unanswered. Returns whether that changed.
    pub(super) fn set_unanswered(&self, unanswered: bool) -> bool {
        std::mem::replace(&mut lock(&self.poll_results).unanswered, unanswered) != unanswered
    }

    /// Rebuilds the view of the peers, and notifies readers if more than the traffic counters has changed.
    pub(super) fn refresh_view(&self) {
        // Take one lock at a time, because `publish` takes them in the other order.
        let own_claim = self.published().map(|published| published.claim);
        let (mut view, members) = {
            let knowledge = self.knowledge();
            (knowledge.view(), knowledge.members())
        };
        let is_no_server = own_claim.as_ref().is_some_and(|own| own.role != Role::Server);
        let members: Vec<Arc<Claim>> =
            members.into_iter().map(|member| member.claim).chain(own_claim).collect();
        self.clients().add_to_view(&mut view, &self.node, &members);
        let poll_results = *lock(&self.poll_results);
        view.is_invited = poll_results.invited;
        view.are_polls_unanswered = poll_results.unanswered;
        view.is_polling = !*self.gossips.borrow();
        (view.is_token_retired, view.orphaned_reporter) = self.transport.read_refusals();
        // An orphan is an agent that knows no live server. It says so when it refuses a peer's retired token.
        self.transport.sealer().is_orphan =
            is_no_server && view.live().all(|claim| claim.role != Role::Server);
        self.view.send_if_modified(|shown| {
            // Equal counters keep them out of the comparison.
            view.counters = shown.counters;
            let same = **shown == view;
            if !same {
                view.counters = *self.transport.counters();
                *shown = Arc::new(std::mem::take(&mut view));
            }
            !same
        });
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct PollResults {
    invited: bool,
    unanswered: bool,
}

pub(crate) struct Run {
    pub(crate) shared: Arc<GossipState>,
    pub(crate) listen: SocketAddr,
    pub(crate) generation: u64,
    pub(crate) seed: u64,
}

/// Why a run ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ended {
    #[error("chitchat did not start: {0:#}")]
    NotStarted(anyhow::Error),
    #[error("chitchat ended: {0:#}")]
    Chitchat(anyhow::Error),
    #[error("chitchat ended")]
    WithoutError,
    #[error("it was asked to end")]
    ShutdownRequested,
    #[error("it switches between gossiping and polling")]
    ModeSwitched,
    #[error("a member has exhausted this node's version counter")]
    VersionsExhausted,
}
