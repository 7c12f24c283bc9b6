//! A server of the cluster, as the list of its members has it.

use std::borrow::Cow;
use std::net::IpAddr;

use super::{Datastore, Known};

/// A member of etcd; where an external database keeps the cluster, a server on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSeen {
    /// Its node's name: the member name without the suffix that k3s adds.
    pub node: String,
    /// Whether it is still a learner.
    pub learner: bool,
    /// The address of its peer URL.
    pub address: Option<IpAddr>,
    /// Where its cluster is: the same for all members.
    pub datastore: Datastore,
}

/// A Node's Ready condition, as Kubernetes has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeReady {
    /// `True`.
    Ready,
    /// `False`: its kubelet says so.
    NotReady,
    /// `Unknown`: Kubernetes does not hear its kubelet any more. With the reason it gives.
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
