//! Quorum arithmetic: the effect of a change on etcd's members, and whether the change is allowed.
//!
//! Raft's majority: a cluster of `n` voters needs `n / 2 + 1` of them for every write, including a membership
//! change.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::types::{Datastore, MemberSeen};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange<'a> {
    /// A member whose machine does not serve is removed.
    RemoveDead(&'a str),
    /// A live member is removed, because it is surplus or its machine is leaving.
    RemoveLiving(&'a str),
}

impl MemberChange<'_> {
    fn name(&self) -> &str {
        match self {
            MemberChange::RemoveDead(name) | MemberChange::RemoveLiving(name) => name,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuorumRefusal {
    #[error("it is the last voter")]
    Last,
    #[error("{alive} of {voters} voters are alive, which is not a majority")]
    NoMajorityNow { alive: usize, voters: usize },
    #[error("{alive} of {voters} voters would be alive afterwards, which is not a majority")]
    NoMajorityAfter { alive: usize, voters: usize },
    #[error("{0} is still a learner, and one change is made at a time")]
    Learner(String),
    /// The member should be removed as dead, but counts as live.
    #[error("{0} lives")]
    Alive(String),
}

pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// How many servers must be alive for the API to work: a majority with etcd, or one with an external database.
pub fn servers_needed(members: &[MemberSeen], voters: usize) -> usize {
    match Datastore::of(members) {
        Datastore::Etcd => majority(voters),
        Datastore::Database => voters.min(1),
    }
}

pub fn voters(members: &[MemberSeen]) -> impl Iterator<Item = &MemberSeen> {
    members.iter().filter(|member| !member.learner)
}

/// Whether there is a member of this name, with or without a vote.
pub fn has_member(members: &[MemberSeen], name: &str) -> bool {
    members.iter().any(|member| member.node == name)
}

pub fn has_vote(members: &[MemberSeen], name: &str) -> bool {
    voters(members).any(|member| member.node == name)
}

/// Checks that a majority of voters is live both before and after a change. `alive` names the members that
/// are known to serve; all others count as dead.
pub fn allows(
    members: &[MemberSeen],
    alive: &BTreeSet<String>,
    change: &MemberChange<'_>,
) -> Result<(), QuorumRefusal> {
    let name = change.name();
    let other_learner = members.iter().find(|member| member.learner && member.node != name);
    if let Some(learner) = other_learner {
        // A member has no name until its etcd has started.
        let name = if learner.node.is_empty() { "a new member" } else { &learner.node };
        return Err(QuorumRefusal::Learner(name.to_owned()));
    }
    let voters: BTreeSet<&str> = voters(members).map(|member| member.node.as_str()).collect();
    let alive_now = voters.iter().filter(|voter| alive.contains(**voter)).count();
    if alive_now < servers_needed(members, voters.len()) {
        return Err(QuorumRefusal::NoMajorityNow { alive: alive_now, voters: voters.len() });
    }
    if matches!(change, MemberChange::RemoveDead(_)) && alive.contains(name) {
        return Err(QuorumRefusal::Alive(name.to_owned()));
    }
    if !voters.contains(name) {
        // Removing a learner or a non-member costs no vote.
        return Ok(());
    }
    if voters.len() == 1 {
        return Err(QuorumRefusal::Last);
    }
    let alive_after = alive_now - usize::from(alive.contains(name));
    let voters_after = voters.len() - 1;
    if alive_after < servers_needed(members, voters_after) {
        return Err(QuorumRefusal::NoMajorityAfter { alive: alive_after, voters: voters_after });
    }
    Ok(())
}

/// Whether k3s removes a server's etcd member as soon as its Node is deleted. etcd never removes its last voter,
/// so that removal waits until there is a second voter.
pub fn deletion_removes_member(members: &[MemberSeen], name: &str) -> bool {
    let has_other_voter = voters(members).any(|member| member.node != name);
    has_other_voter && has_member(members, name)
}

/// Whether restarting one server stops the API. With fewer than three servers, the others are no majority.
pub fn restart_stops_api(servers: usize) -> bool {
    servers < 3
}

pub fn is_only_voter(members: &[MemberSeen], name: &str) -> bool {
    voters(members).map(|member| member.node.as_str()).eq([name])
}

/// How long there must have been too few servers before an agent is promoted. The delay is needed because etcd's
/// member list and gossip may be a moment apart.
pub const VACANCY_DELAY: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn members(text: &str) -> Vec<MemberSeen> {
        text.split_whitespace()
            .map(|word| MemberSeen {
                node: word.trim_end_matches('?').to_owned(),
                learner: word.ends_with('?'),
                address: None,
                datastore: Datastore::Etcd,
            })
            .collect()
    }

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_change_needs_a_majority_before_and_after_it() {
        use MemberChange::{RemoveDead as Dead, RemoveLiving as Living};
        use QuorumRefusal::{Alive, Last, Learner, NoMajorityAfter, NoMajorityNow};
        let cases: &[(&str, &str, MemberChange<'_>, Result<(), QuorumRefusal>)] = &[
            ("a b c", "a b", Dead("c"), Ok(())),
            ("a b c", "a", Dead("c"), Err(NoMajorityNow { alive: 1, voters: 3 })),
            // One of two is dead: the quorum is already lost.
            ("a b", "a", Dead("b"), Err(NoMajorityNow { alive: 1, voters: 2 })),
            ("a b c d", "a b c", Dead("d"), Ok(())),
            ("a b c d", "a b", Dead("d"), Err(NoMajorityNow { alive: 2, voters: 4 })),
            ("a b c d e", "a b c", Dead("e"), Ok(())),
            ("a b c", "a b c", Dead("c"), Err(Alive("c".into()))),
            ("a", "a", Living("a"), Err(Last)),
            ("a", "", Dead("a"), Err(NoMajorityNow { alive: 0, voters: 1 })),
            ("a b", "a b", Living("b"), Ok(())),
            ("a b c d", "a b c d", Living("d"), Ok(())),
            // A live surplus member is not removed if another is dead and the rest would not be a majority.
            ("a b c", "a b", Living("b"), Err(NoMajorityAfter { alive: 1, voters: 2 })),
            ("a b c d?", "a b c", Dead("c"), Err(Learner("d".into()))),
            ("a b c ?", "a b c", Dead("c"), Err(Learner("a new member".into()))),
            ("a b c d?", "a b", Dead("d"), Ok(())),
            ("a b c", "a b c", Dead("nobody"), Ok(())),
        ];
        for (list, alive, change, wanted) in cases {
            assert_eq!(
                allows(&members(list), &names(alive), change),
                *wanted,
                "{list} | {alive} | {change:?}"
            );
        }
    }

    proptest! {
        /// Allowed changes always leave a cluster that can write, and never remove more than a minority in a
        /// row.
        #[test]
        fn whatever_is_allowed_leaves_a_cluster_that_writes(
            voters in 1_usize..8, learners in 0_usize..2, alive in any::<u8>(), picks in proptest::collection::vec(0_usize..9, 1..9),
        ) {
            let name = |n: usize| format!("s{n}");
            let mut list: Vec<MemberSeen> = (0..voters + learners)
                .map(|n| MemberSeen { node: name(n), learner: n >= voters, address: None, datastore: Datastore::Etcd })
                .collect();
            let alive: BTreeSet<String> = (0..voters).filter(|n| alive & (1 << n) != 0).map(name).collect();
            let mut removed_dead = 0;
            for pick in picks {
                let target = name(pick);
                let living = alive.contains(&target);
                let change = if living { MemberChange::RemoveLiving(&target) } else { MemberChange::RemoveDead(&target) };
                if allows(&list, &alive, &change).is_ok() {
                    let voted = list.iter().any(|member| member.node == target && !member.learner);
                    list.retain(|member| member.node != target);
                    removed_dead += usize::from(voted && !living);
                    let left: Vec<&MemberSeen> = list.iter().filter(|member| !member.learner).collect();
                    let serving = left.iter().filter(|member| alive.contains(&member.node)).count();
                    prop_assert!(serving >= majority(left.len()));
                    prop_assert!(!left.is_empty());
                }
            }
            prop_assert!(removed_dead <= (voters - 1) / 2);
        }
    }
}
