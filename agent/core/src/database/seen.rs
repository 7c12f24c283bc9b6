//! The observed state of the external database (PostgreSQL or MySQL) that k3s uses instead of etcd.

/// The state of a cluster's CAs and keys, which k3s keeps in the database, encrypted with the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// No cluster was ever started in this database.
    None,
    /// A k3s has begun to create the cluster and has not saved the keys yet.
    Begun,
    /// The keys belong to this token: every k3s with the token continues this cluster.
    Saved,
    /// The keys belong to another token.
    Foreign,
}

/// The machine that may create a cluster in this database: the only one whose k3s starts before the keys are
/// saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founder {
    /// Node ID.
    pub node: String,
    /// Display name.
    pub name: String,
}

/// A problem that would make k3s fail later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The table sorts names by a language's rules, and k3s finds nothing in it.
    Collation(String),
    /// A pooler switches connections between transactions and loses k3s's prepared statements.
    Pooled,
    /// The server's auto-increment has this step instead of 1, so k3s waits for row IDs that never come.
    AutoIncrementStep(u64),
    /// The server's snapshot isolation keeps k3s from deleting old rows.
    Isolation,
    /// The server accepts fewer connections than k3s needs.
    Connections {
        /// The server's connection limit.
        takes: u64,
    },
    /// The server has another database, or this database has another table, whose name differs only in case.
    NameDiffersInCase(String),
    /// The database user lacks the privilege for the named action.
    Rights(String),
    /// The database does not exist, and the user lacks the privilege for the named action that would create it.
    Missing(String),
}

/// The result of one inspection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseSeen {
    pub keys: Keys,
    /// The UID of the namespace `kube-system`, which identifies the cluster. An emptied database gets another
    /// UID under the same CA.
    pub cluster: Option<String>,
    /// Whether its Secrets are encrypted. `None` while it has none.
    pub encrypts_secrets: Option<bool>,
    pub founder: Option<Founder>,
    /// Time of the last recorded backup by the database's own tools, in seconds since 1970.
    pub backed_up_unix: Option<i64>,
    pub faults: Vec<Fault>,
    /// The server's release, such as `PostgreSQL 15.8`.
    pub release: String,
    /// The change counter of kine, k3s's SQL backend. It falls only if the database is restored.
    pub revision: i64,
    /// The value to which Muster last raised kine's revision after a restore; 0 if it never did.
    pub raised_revision: i64,
    /// Whether the database was restored to a state before the one that this machine's k3s has seen.
    pub was_restored: bool,
}
