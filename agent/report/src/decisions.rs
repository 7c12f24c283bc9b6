//! The decision log: this node's verdicts, votes, actions and refusals, one line of JSON each, chained by
//! hashes.
//!
//! ```text
//! {"hash":"<of the rest>","previous":"<hash before>","n":7,"unix_ms":…,"boot_seconds":…,"kind":"vote",…}
//! ```
//!
//! `hash` is the SHA-256 of the rest of the line as it is written. That text includes `previous`, so a line
//! that was changed, removed or inserted is found by [`chain::walk`]. Missing lines at the end are not found.
//! There is no signature: anyone who can write the file can rewrite all of it.
//!
//! Repairs and refusals are synced to the disk before the step is taken. Other lines are not, because the votes
//! that they describe are safe in the ledger, which is always synced.

pub mod chain;
pub mod derive;
pub mod files;
mod store;
#[cfg(test)]
mod tests;

use muster_core::types::brief;
use serde::{Deserialize, Serialize};

pub use self::store::{DecisionError, DecisionLog, TORN};

const MAX_EVIDENCE_ITEMS: usize = 16;

/// What sort of decision it was.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Which machines are live or dead.
    Verdict,
    /// Votes about who creates the cluster.
    Vote,
    /// Repairs.
    Remedy,
    /// What was not done, because it was not safe.
    Refusal,
    /// Changes of this machine's phase.
    Phase,
    /// Commands of a person.
    Operator,
    /// What happened to the cluster and its machines, in plain words.
    Cluster,
    /// A kind from a newer version, which this one does not know.
    #[serde(other)]
    #[value(skip)]
    Other,
}

impl Kind {
    /// All kinds that this version writes, in the order of the help.
    pub const ALL: [Kind; 7] =
        [Kind::Verdict, Kind::Vote, Kind::Remedy, Kind::Refusal, Kind::Phase, Kind::Operator, Kind::Cluster];

    pub fn word(self) -> &'static str {
        match self {
            Kind::Verdict => "verdict",
            Kind::Vote => "vote",
            Kind::Remedy => "remedy",
            Kind::Refusal => "refusal",
            Kind::Phase => "phase",
            Kind::Operator => "operator",
            Kind::Cluster => "cluster",
            Kind::Other => "other",
        }
    }

    /// Whether the line must be synced to the disk before Muster acts on the decision.
    pub fn is_synced(self) -> bool {
        matches!(self, Kind::Remedy | Kind::Refusal)
    }
}

/// One decision. It holds no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub kind: Kind,
    /// What the decision is about, such as a node's name.
    #[serde(default)]
    pub subject: String,
    /// The stable name of the rule.
    #[serde(default)]
    pub rule: String,
    /// The description for the operator.
    #[serde(default)]
    pub detail: String,
    /// The evidence: one fact each.
    #[serde(default)]
    pub evidence: Vec<String>,
}

impl Decision {
    pub fn new(
        kind: Kind,
        subject: impl Into<String>,
        rule: impl Into<String>,
        detail: impl Into<String>,
    ) -> Self {
        let (subject, rule, detail) = (subject.into(), rule.into(), detail.into());
        Self { kind, subject, rule, detail, evidence: Vec::new() }
    }

    pub fn with_evidence(mut self, fact: impl Into<String>) -> Self {
        self.evidence.push(fact.into());
        self
    }

    /// The form for the log: texts of other programs are shortened, without control characters.
    fn bounded(&self) -> Self {
        Self {
            kind: self.kind,
            subject: brief(&self.subject),
            rule: brief(&self.rule),
            detail: brief(&self.detail),
            evidence: self.evidence.iter().take(MAX_EVIDENCE_ITEMS).map(|fact| brief(fact)).collect(),
        }
    }
}
