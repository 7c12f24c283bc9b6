//! The hazards of the commands that delete something themselves. `muster reset` and `muster uninstall` work without
//! the agent, so their facts come from this machine's disk and from the other servers' own answers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Admitted, Hazard, Operation, Refusal, admit_change, found, recovery, to, watched};
use crate::decide::heal::quorum::majority;
use crate::ledger::{Data, Record};
use crate::types::{KeyState, Known, Rule, Why};

/// How a machine gives up what it has of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wipe {
    /// The data is moved aside, and the token stays.
    Reset,
    /// The machine leaves first, so the agent guards the quorum.
    LeaveAndUninstall,
    /// The data and the token are deleted.
    Uninstall,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WipeFacts {
    pub is_watched: Known<()>,
    /// `None` without a readable ledger. No recovery can continue from such a one.
    pub ledger: Option<Data>,
    /// Whether this machine has a trace of a cluster: its CA, a token that names it, or its certificate.
    pub knows_cluster: bool,
    /// Whether a database of the cluster is on this disk, or may be.
    pub has_data: bool,
    /// Whether the cluster is in an external database.
    pub is_external: bool,
    /// Set if it would create a cluster as soon as it is a new node: the other flags that `muster up` needs to join.
    pub founds_alone: Option<String>,
    /// The state of the keys for Secrets on this disk. Absent if it has none.
    pub keys: Known<KeyState>,
    /// Other servers that present the cluster's CA.
    pub servers: BTreeSet<IpAddr>,
    /// Addresses that gave no complete answer in time. A server there may work.
    pub slow: BTreeSet<IpAddr>,
    /// The lists of etcd's voters that those servers gave.
    pub voters: BTreeSet<BTreeSet<String>>,
    /// The servers that answered as voters.
    pub voting: BTreeSet<IpAddr>,
    /// The servers whose Nodes are being deleted. k3s removes their members next.
    pub leaving: BTreeSet<IpAddr>,
    /// The keys that the Nodes of `servers` show.
    pub their_keys: Known<Vec<KeyState>>,
}

impl WipeFacts {
    pub fn admit(&self, wipe: Wipe, gives_up_cluster: bool) -> Result<Admitted<to::WipeMachine>, Refusal> {
        use Hazard::*;
        let operation = if gives_up_cluster { Operation::GiveUp } else { Operation::Wipe };
        admit_change(to::WipeMachine, operation, |hazard| match hazard {
            Watched => watched(self.is_watched.clone()),
            Recovery => self.ledger.as_ref().map_or(Known::Absent, recovery),
            // There is nobody to differ from. The next hazard protects a last server's data.
            KeysDiffer if self.servers.is_empty() => Known::Absent,
            KeysDiffer => self.has_only_key(),
            Needed => found(self.is_needed(wipe)),
            WouldFound => found(self.would_found()),
            _ => Known::default(),
        })
    }

    fn would_found(&self) -> Option<Why> {
        let (flags, other) = self.founds_alone.as_ref().zip(self.servers.first())?;
        let next = format!("name a server of the cluster first: muster up --founders {other}{flags}");
        Some(Why::new(
            Rule::DataInUse,
            "with founders = 1 this machine would create a cluster of its own",
            next,
        ))
    }

    /// A key that k3s made by itself is on that server only. Every rotated key is in the datastore.
    fn has_only_key(&self) -> Known<Why> {
        let own = match &self.keys {
            Known::Absent => return Known::Absent,
            Known::Yes(own) if own.is_rotated() => return Known::Absent,
            own => own.yes(),
        };
        self.their_keys.as_ref().and_then(|theirs| {
            let is_shared = theirs.iter().any(|keys| Some(keys) == own || keys.is_rotated());
            let detail = "no other server has this server's key, so it may be the only key to some Secrets";
            found((!is_shared).then(|| {
                Why::new(Rule::SecretsKeysDiffer, detail, "run on every server: muster secrets repair")
            }))
        })
    }

    fn is_needed(&self, wipe: Wipe) -> Option<Why> {
        // A new node finds the cluster in its external database, and opens it with the token.
        if !self.knows_cluster && !self.has_data || self.is_external && wipe == Wipe::Reset {
            return None;
        }
        let staying = self.voting.difference(&self.leaving).count();
        let mut detail = match self.voters.first().filter(|_| self.voters.len() == 1) {
            _ if self.servers.is_empty() && self.is_external => {
                "no other server of this machine's cluster answers. This machine may have the only copy of the token, and \
                 nobody can open the cluster's database without it"
                    .to_owned()
            }
            _ if self.servers.is_empty() => {
                "no other server of this machine's cluster answers. This machine may have the only copy of its data, and a \
                 new node that hears of no cluster may create a second one"
                    .to_owned()
            }
            _ if !self.has_data || self.is_external || wipe == Wipe::LeaveAndUninstall => return None,
            None => "the other servers do not report whether they have all of the cluster's data".to_owned(),
            Some(voters) if staying >= majority(voters.len()) => return None,
            Some(voters) => format!(
                "the cluster needs {} of its {} servers, and without this machine too few answer and stay: {staying}",
                majority(voters.len()),
                voters.len(),
            ),
        };
        let mut next = "start the missing servers, or another machine, and try again";
        if !self.slow.is_empty() {
            let slow: Vec<String> = self.slow.iter().map(IpAddr::to_string).collect();
            detail = format!(
                "{} did not answer in time, and may be busy or off. So far, {detail}",
                slow.join(", ")
            );
            next = "try again in a minute. If a server is off, start it first";
        }
        Some(Why::new(Rule::DataInUse, detail, next))
    }
}

/// The check of `muster discarded --remove`: moved data may be the last copy of a cluster that does not serve.
/// `serves` is whether the agent reports this machine as Ready, and a server as a voter.
pub fn admit_deletion(data: &Data, serves: &Known<bool>) -> Result<Admitted<to::DeleteDiscarded>, Refusal> {
    use Hazard::*;
    let not_serving = |serves: bool| {
        let why = || {
            Why::new(
                Rule::DataInUse,
                "this machine does not serve in a cluster",
                "wait until it does: muster why",
            )
        };
        found((!serves || !matches!(data, Data::Member { .. })).then(why))
    };
    admit_change(to::DeleteDiscarded, Operation::DeleteDiscarded, |hazard| match hazard {
        Recovery => recovery(data),
        NotServing => serves.clone().and_then(not_serving),
        _ => Known::default(),
    })
}

/// The check of `muster remove` on the server with this ledger, before it deletes a Node. `may_run` is the reason to
/// think that the Node is still in use.
pub fn admit_removal(record: &Record, may_run: Option<&Why>) -> Result<Admitted<to::DeleteNode>, Refusal> {
    use Hazard::*;
    admit_change(to::DeleteNode, Operation::Remove, |hazard| match hazard {
        Watched => watched(record.adopting().map_or(Known::Absent, |_| Known::Yes(()))),
        Recovery => recovery(&record.data),
        MayRun => found(may_run.cloned()),
        _ => Known::default(),
    })
}
