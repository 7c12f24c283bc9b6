//! What Muster knows of the database.

/// The keys of a cluster, which k3s keeps in its database, encrypted with the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// None: no cluster was ever begun here.
    None,
    /// A k3s has begun to create the cluster and has not saved the keys yet.
    Begun,
    /// Those of this token: every k3s with it continues this cluster.
    Saved,
    /// Those of another token.
    Foreign,
}

/// The machine that may create a cluster in this database: the only one whose k3s starts before the keys are
/// saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founder {
    /// Its identity.
    pub node: String,
    /// Its name, for people.
    pub name: String,
}

/// What would fail later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The table sorts names by a language's rules, and k3s finds nothing in it.
    Collation(String),
    /// A pooler switches connections between transactions and loses k3s's prepared statements.
    Pooled,
    /// The server numbers rows in steps of this size, and k3s waits for each number.
    Steps(u64),
    /// The server's isolation of snapshots keeps k3s from deleting old rows.
    Isolation,
    /// The server takes fewer connections than k3s needs.
    Connections {
        /// How many it takes.
        takes: u64,
    },
    /// The server has another database, or this one another table, whose name differs in upper and lower case alone.
    Case(String),
    /// The user may not do this.
    Rights(String),
    /// The database is not there, and the user may not do this to make it.
    Missing(String),
}

/// The result of one inspection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseSeen {
    /// The keys of its cluster.
    pub keys: Keys,
    /// The UID of the namespace `kube-system`: which cluster it is. An emptied database gets another one under the same CA.
    pub cluster: Option<String>,
    /// The machine that may create the cluster here.
    pub founder: Option<Founder>,
    /// When its own tools backed it up last, seconds since 1970, as far as somebody noted it.
    pub backed_up_unix: Option<i64>,
    /// What would fail later.
    pub faults: Vec<Fault>,
    /// The server's release, such as `PostgreSQL 15.8`.
    pub release: String,
    /// kine's revision, until it was compared with the one before.
    pub revision: i64,
    /// The revision to which Muster raised it last, after a restore; 0 where that never was.
    pub raised: i64,
    /// It was put back to an earlier state under the k3s of this machine.
    pub restored: bool,
}
