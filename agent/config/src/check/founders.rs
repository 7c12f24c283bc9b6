//! Validates the settings for creating a cluster. Machines vote on which of them creates it. `founders` is either
//! the number of votes needed or the list of machines that vote, and `machines` is the size of the group.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use muster_core::founding::quorum::{majority_of, votes_for_listed_founders};

use super::Checker;
use crate::check::names;
use crate::keys::{Key, Value};

/// The most founders that may be listed. More make the vote slower and no safer.
const MAX_LISTED_FOUNDERS: usize = 15;
/// The largest `machines`. Gossip cannot collect more votes in reasonable time.
const MAX_MACHINES: u64 = 500;
/// An example line that fits a group of any size.
const EXAMPLE_LIST: &str = "founders = [\"10.0.0.11\", \"10.0.0.12\", \"10.0.0.13\"]";

pub(super) struct Founders {
    /// The votes that are needed to create the cluster.
    pub(super) votes_needed: usize,
    /// The machines that vote, if they are listed.
    pub(super) listed: BTreeSet<IpAddr>,
}

impl Checker<'_> {
    /// The founders, if they are valid. `servers` is the configured number of servers, or `None` if that is invalid.
    pub(super) fn founders(&mut self, servers: Option<usize>) -> Option<Founders> {
        if let Some(Value::List(_)) = self.merged.get(Key::Founders).map(|set| &set.value) {
            return self.check_founder_list(servers);
        }
        let min_votes = self.integer(Key::Machines, |machines| match machines {
            0 => bail!("at least 1 machine boots"),
            n if n > MAX_MACHINES => {
                bail!("use 1 to {MAX_MACHINES}. For more machines write {EXAMPLE_LIST} instead")
            }
            n => Ok(majority_of(usize::try_from(n)?)),
        });
        let votes_needed = match self.merged.get(Key::Founders) {
            // By default, as many votes as there are servers, and at least a majority of `machines`.
            None => servers?.max(min_votes.unwrap_or_default()),
            Some(_) => self.check_founder_count(servers, min_votes)?,
        };
        Some(Founders { votes_needed, listed: BTreeSet::new() })
    }

    /// Validates `founders` where it is a number. `min_votes` is the majority of `machines`, if that is set.
    fn check_founder_count(&mut self, servers: Option<usize>, min_votes: Option<usize>) -> Option<usize> {
        let machines = self.merged.whole_number(Key::Machines).unwrap_or_default();
        self.integer(Key::Founders, |founders| {
            ensure!(founders > 0, "at least 1 machine is needed to create the cluster");
            ensure!(
                founders > 1 || servers.is_none_or(|servers| servers == 1),
                "1 is allowed only with servers = 1: with one founder, every machine that sees no other one would create a cluster of its own"
            );
            let founders = usize::try_from(founders).ok().context("too large")?;
            let min_votes = min_votes.unwrap_or_default();
            ensure!(
                founders >= min_votes,
                "too small for machines = {machines}, which needs {min_votes}. Remove founders: it follows from machines"
            );
            Ok(founders)
        })
    }

    /// Validates `founders` where it is a list of addresses.
    fn check_founder_list(&mut self, servers: Option<usize>) -> Option<Founders> {
        if let Some(machines) = self.merged.whole_number(Key::Machines) {
            let reason = "the list of founders is enough for a cluster of any size. Remove machines";
            self.refuse(Key::Machines, &machines.to_string(), reason);
        }
        let list_as_written = self.merged.list(Key::Founders).join(", ");
        let problems_before = self.problems.len();
        let listed: BTreeSet<IpAddr> = self.list(Key::Founders, names::founder).into_iter().collect();
        if self.problems.len() > problems_before {
            return None;
        }
        let reason = match listed.len() {
            0 => format!("the list is empty. Name the machines that create the cluster: {EXAMPLE_LIST}"),
            1 if servers.is_some_and(|servers| servers != 1) => {
                "one machine is allowed only with servers = 1: if it lost its disk, it would create a second \
                 cluster next to the other servers. Name three machines"
                    .to_owned()
            }
            count @ 1..=MAX_LISTED_FOUNDERS => {
                return Some(Founders { votes_needed: votes_for_listed_founders(count), listed });
            }
            count => format!(
                "{count} machines are listed, and the limit is {MAX_LISTED_FOUNDERS}. Three are enough for a cluster of any size"
            ),
        };
        self.refuse(Key::Founders, if list_as_written.is_empty() { "[]" } else { &list_as_written }, reason);
        None
    }
}
