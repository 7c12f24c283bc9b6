//! Checks the founders: the machines that create the cluster, and the votes that they need.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Checker;
use crate::config::check::names;
use crate::config::keys::{Key, Value};
use crate::config::merge::Merged;
use crate::founding::quorum::{votes_among, votes_of_list};

/// The most founders that may be listed. More make a founding slower and no safer.
const MOST_LISTED: usize = 15;
/// The largest `machines`. Gossip cannot collect more votes in reasonable time.
const MOST_MACHINES: u64 = 500;
/// An example line that fits a group of any size.
const LIST: &str = "founders = [\"10.0.0.11\", \"10.0.0.12\", \"10.0.0.13\"]";

pub(in crate::config) struct Founders {
    /// Votes that a certificate needs.
    pub(super) votes: usize,
    /// The machines that vote, if they are listed.
    pub(super) listed: BTreeSet<IpAddr>,
}

/// The votes that are needed if the configuration does not set founders, and the setting that they follow
/// from.
pub(in crate::config) fn by_default(merged: &Merged) -> (Option<u64>, &'static str) {
    let servers = merged.whole(Key::Servers);
    match merged.whole(Key::Machines).map(|machines| machines / 2 + 1) {
        Some(votes) if Some(votes) > servers => (Some(votes), "more than half of machines"),
        _ => (servers, "as many as servers"),
    }
}

impl Checker<'_> {
    /// The founders, if they and the number of servers are valid.
    pub(super) fn founders(&mut self, servers: Option<usize>) -> Option<Founders> {
        if let Some(Value::List(_)) = self.merged.get(Key::Founders).map(|set| &set.value) {
            return self.listed(servers);
        }
        let least = self.whole(Key::Machines, |machines| match machines {
            0 => Err("at least 1 machine boots".into()),
            n if n > MOST_MACHINES => {
                Err(format!("use 1 to {MOST_MACHINES}. For a larger group write {LIST} instead"))
            }
            n => usize::try_from(n).map(votes_among).map_err(|_| "too large".into()),
        });
        let votes = match self.merged.get(Key::Founders) {
            None => servers?.max(least.unwrap_or_default()),
            Some(_) => self.whole(Key::Founders, |founders| match founders {
                0 => Err("at least 1 vote is needed for a birth certificate".into()),
                1 if servers.is_some_and(|servers| servers != 1) => Err(
                    "1 is allowed only with servers = 1: with one vote, every machine that sees no other one would create a cluster of its own"
                        .into(),
                ),
                n => match (usize::try_from(n), least) {
                    (Ok(n), Some(least)) if n < least => Err(format!(
                        "too small for machines = {}, which needs {least}. Remove founders: it follows from machines",
                        self.merged.whole(Key::Machines).unwrap_or_default()
                    )),
                    (n, _) => n.map_err(|_| "too large".into()),
                },
            })?,
        };
        Some(Founders { votes, listed: BTreeSet::new() })
    }

    fn listed(&mut self, servers: Option<usize>) -> Option<Founders> {
        if let Some(machines) = self.merged.whole(Key::Machines) {
            let reason = "the list of founders is enough for a group of any size. Remove machines";
            self.refuse(Key::Machines, &machines.to_string(), reason.into());
        }
        let (given, before) = (self.merged.list(Key::Founders).join(", "), self.problems.len());
        let listed: BTreeSet<IpAddr> = self.list(Key::Founders, names::founder).into_iter().collect();
        if self.problems.len() > before {
            return None;
        }
        let refused = if listed.is_empty() {
            Some(format!("the list is empty. Name the machines that create the cluster: {LIST}"))
        } else if listed.len() > MOST_LISTED {
            Some(format!(
                "{} machines are listed, and the limit is {MOST_LISTED}. Three are enough for a group of any size",
                listed.len()
            ))
        } else if listed.len() == 1 && servers.is_some_and(|servers| servers != 1) {
            // If it loses its disk later, it would create another cluster next to the others.
            Some(
                "one machine is allowed only with servers = 1: if it lost its disk, it would create a second \
                 cluster next to the other servers. Name three machines"
                    .to_owned(),
            )
        } else {
            None
        };
        if let Some(reason) = refused {
            self.refuse(Key::Founders, if given.is_empty() { "[]" } else { &given }, reason);
            return None;
        }
        Some(Founders { votes: votes_of_list(listed.len()), listed })
    }
}
