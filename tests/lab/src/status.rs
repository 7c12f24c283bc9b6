//! A node's status: `/run/muster/status.json`, read from outside the host.
//!
//! Every field has a default, so a status with missing fields is still shown.

use muster_core::gossip::GossipCounters;
use muster_core::status::StatusK3s;
use serde::{Deserialize, Serialize};

/// The whole file.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Version of `muster`.
    pub version: String,
    /// Name of the cluster.
    pub cluster: String,
    /// Wall clock when the file was written, seconds since 1970.
    pub written_unix: i64,
    /// The node itself.
    pub node: Node,
    /// The phase: `preparing`, `seeking`, `electing`, `founding`, `joining`, `serving`, `degraded`, `parked`.
    pub phase: String,
    /// Seconds in that phase.
    pub since_seconds: f64,
    /// The reasons for the phase, most important first.
    pub why: Vec<Why>,
    /// Problems of its machine that block nothing.
    pub host: Vec<Why>,
    /// The birth certificate, when the node knows one.
    pub certificate: Option<Certificate>,
    /// The other nodes it knows.
    pub peers: Vec<Peer>,
    /// Its k3s.
    pub k3s: StatusK3s,
    /// The phases it went through.
    pub timeline: Vec<Stretch>,
    /// Counters of the gossip.
    pub gossip: GossipCounters,
}

/// A node's own details.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Node {
    /// Identity: the hash of its public key.
    pub id: String,
    /// Host name.
    pub name: String,
    /// The address at which others reach it; `None` while it is unknown.
    pub address: Option<String>,
    /// `server`, `agent` or `undecided`.
    pub role: String,
    /// Whether it only balances connections and runs no k3s.
    #[serde(default)]
    pub balances: bool,
    /// Its current era.
    pub era: u64,
    /// Generation of its gossip session.
    pub generation: u64,
}

/// One reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Why {
    pub rule: String,
    /// The observation behind the rule.
    pub detail: String,
    /// The next automatic step, or advice for the operator.
    pub next: String,
}

/// The birth certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// Identity of the cluster.
    pub cluster_id: String,
    /// Era, counted from 1.
    pub era: u64,
    /// Hash of the cluster's CA, 64 hex digits.
    pub ca_hash: String,
    /// Identity of the founder.
    pub founder: String,
    /// Name of the founder.
    pub founder_name: String,
    /// Address of the founder.
    pub founder_address: String,
    /// Identities of the first servers.
    pub first_servers: Vec<String>,
    /// Hash of the parameters that every node shares.
    pub parameters_hash: String,
}

/// Another node, as this one sees it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// Identity.
    pub id: String,
    /// Host name.
    pub name: String,
    /// Phase, by its own claim.
    pub phase: String,
    /// Whether it answers.
    pub live: bool,
    /// Whether it polls members now and then instead of gossiping.
    pub quiet: bool,
    /// Its most important rule, or nothing.
    pub why: String,
}

/// A stay in one phase.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stretch {
    pub phase: String,
    /// When it began, seconds after the agent's start.
    pub at_seconds: f64,
    /// How long it lasted so far, seconds.
    pub seconds: f64,
}

impl Certificate {
    /// The fields that distinguish one certificate from another.
    pub fn identity(&self) -> (&str, u64, &str, &str, &str) {
        (&self.cluster_id, self.era, &self.ca_hash, &self.founder, &self.parameters_hash)
    }
}

impl Status {
    /// Seconds in the present phase, up to now: the file is written when something changes, not every second.
    pub fn since(&self) -> f64 {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        #[expect(clippy::cast_precision_loss, reason = "seconds of this century")]
        let written = self.written_unix as f64;
        self.since_seconds + if self.written_unix > 0 { (now.as_secs_f64() - written).max(0.0) } else { 0.0 }
    }

    /// Whether some reason has this rule name.
    pub fn says(&self, rule: &str) -> bool {
        self.why.iter().any(|why| why.rule == rule)
    }

    /// The most important reason, on one line.
    pub fn headline(&self) -> String {
        self.why.first().map(|why| format!("{}: {}", why.rule, why.detail)).unwrap_or_default()
    }

    /// Seconds spent in each phase, in the order in which they were first entered.
    pub fn phases(&self) -> Vec<(String, f64)> {
        let mut sums: Vec<(String, f64)> = Vec::new();
        for stretch in &self.timeline {
            match sums.iter_mut().find(|(phase, _)| *phase == stretch.phase) {
                Some((_, seconds)) => *seconds += stretch.seconds,
                None => sums.push((stretch.phase.clone(), stretch.seconds)),
            }
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_file_is_read_and_unknown_keys_are_passed_over() {
        let status: Status = serde_json::from_str(
            r#"{"phase":"seeking","new":1,"why":[{"rule":"no-peer-answers","detail":"3 seeds"}],
                "timeline":[{"phase":"seeking","seconds":1.5},{"phase":"electing","seconds":1},{"phase":"seeking","seconds":2}]}"#,
        )
        .unwrap();
        assert!(status.says("no-peer-answers"));
        assert_eq!(status.headline(), "no-peer-answers: 3 seeds");
        assert_eq!(status.certificate, None);
        assert_eq!(status.phases(), [("seeking".to_owned(), 3.5), ("electing".to_owned(), 1.0)]);
    }
}
