//! The datastore of k3s.

/// Where k3s keeps its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Datastore {
    /// The etcd that the servers form. They vote, and a majority is needed.
    #[default]
    Etcd,
    /// An external database, PostgreSQL or MySQL. There is no voting: every server that reaches it serves,
    /// and one is enough.
    Database,
}
