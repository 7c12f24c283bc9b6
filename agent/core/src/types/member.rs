//! A server of the cluster, as it appears in the member list.

use std::borrow::Cow;
use std::net::IpAddr;

use super::{Datastore, Known};

/// A member of etcd, or a server on an external database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSeen {
    /// Its node's name: the member name without the suffix that k3s adds.
    pub node: String,
    pub learner: bool,
    /// The address of its peer URL.
    pub address: Option<IpAddr>,
    /// The cluster's datastore, which is the same for all members.
    pub datastore: Datastore,
}

impl Datastore {
    /// The datastore of the cluster with these servers.
    pub fn of(members: &[MemberSeen]) -> Self {
        members.first().map_or(Datastore::Etcd, |member| member.datastore)
    }
}

/// A Node's Ready condition, as Kubernetes has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeReady {
    /// `True`.
    Ready,
    /// `False`, as reported by its kubelet.
    NotReady,
    /// `Unknown`: Kubernetes has lost contact with its kubelet. Holds the reason that Kubernetes gives.
    Unheard(Cow<'static, str>),
}

impl NodeReady {
    /// Whether the node is Ready, as far as that is known.
    pub fn known(self) -> Known<bool> {
        match self {
            NodeReady::Ready => Known::Yes(true),
            NodeReady::NotReady => Known::Yes(false),
            NodeReady::Unheard(reason) => Known::unknown("the Ready condition", reason),
        }
    }
}
