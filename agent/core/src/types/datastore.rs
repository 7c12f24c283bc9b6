//! Where k3s keeps its cluster.

use super::MemberSeen;

/// Where k3s keeps its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Datastore {
    /// In the etcd that its servers form: they vote, and a majority is needed.
    #[default]
    Etcd,
    /// In an external database, PostgreSQL or MySQL. Nobody votes, every server that reaches it serves, and
    /// one is enough.
    Database,
}

impl Datastore {
    /// That of the cluster with these servers.
    pub fn of(members: &[MemberSeen]) -> Self {
        members.first().map_or(Datastore::Etcd, |member| member.datastore)
    }
}
