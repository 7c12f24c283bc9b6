//! The arithmetic of the single-decree Paxos that chooses a cluster's birth certificate. Acceptors send no
//! replies: each publishes its state, a register, which the others read. A register holds the highest ballot that
//! its owner has promised, and its latest vote: the certificate that it accepted, with the ballot.
//!
//! Agreement rests on three facts, and for each a test shows that agreement breaks without it: a register is
//! synced before it is published; a ballot is never used twice; two sets of `quorum` voters out of fewer than
//! `2 x quorum` identities share a member. Reading stale registers costs time, never safety: a register only
//! moves forward, and an old acceptance still counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Accepted, Ballot, Certificate, Register};
use crate::types::NodeId;

/// Registers by owner: this node's own from its disk, the others' as their owners signed them.
pub type Registers<'a> = BTreeMap<&'a NodeId, &'a Register>;

/// The maximum number of distinct identities that may ever vote in one era. Any two sets of `quorum` among
/// that many overlap.
pub fn voter_limit_for(quorum: usize) -> usize {
    (2 * quorum).saturating_sub(1)
}

/// Votes that a certificate needs if this many identities may vote, so that any two quorums overlap.
pub const fn majority_of(identities: usize) -> usize {
    identities / 2 + 1
}

/// How many machines may be wiped or replaced before the cluster exists, if three or more founders are
/// listed.
const REPLACEABLE_FOUNDERS: usize = 2;

/// Votes that a certificate needs if the settings list the founders. A wiped machine votes again as a new
/// identity, so the majority allows for extra identities. It never exceeds the number of listed machines.
pub const fn votes_for_listed_founders(listed: usize) -> usize {
    let votes = majority_of(listed + REPLACEABLE_FOUNDERS);
    if votes < listed { votes } else { listed }
}

/// The certificate that `quorum` registers accepted under one and the same ballot, if there is one.
pub fn find_chosen_certificate<'a>(registers: &Registers<'a>, quorum: usize) -> Option<&'a Arc<Certificate>> {
    let mut votes: BTreeMap<&Accepted, usize> = BTreeMap::new();
    for register in registers.values() {
        if let Some(accepted) = &register.accepted {
            *votes.entry(accepted).or_default() += 1;
        }
    }
    votes.into_iter().find(|(_, count)| *count >= quorum.max(1)).map(|(accepted, _)| &accepted.certificate)
}

/// The values that a proposer may propose under its ballot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposalOptions<'a> {
    /// Too few promises so far, with their count.
    TooFewPromises(usize),
    Enough {
        /// Whether a quorum of the promises carries no vote, so that the proposer's own certificate may be
        /// proposed.
        own: bool,
        /// Certificates already voted for that a quorum of the promises allows, the latest ballot first.
        adopt: Vec<&'a Arc<Certificate>>,
    },
}

/// Finds what may be proposed under `ballot`, from the registers that have promised exactly that ballot. Paxos lets
/// the proposer pick any quorum of these promises, and makes it adopt that quorum's vote with the highest ballot.
/// So a certificate is allowed if its vote is the highest in some quorum.
pub fn find_proposal_options<'a>(
    registers: &Registers<'a>,
    ballot: &Ballot,
    quorum: usize,
) -> ProposalOptions<'a> {
    let quorum = quorum.max(1);
    let promised: Vec<&'a Register> =
        registers.values().filter(|register| register.promised.as_ref() == Some(ballot)).copied().collect();
    if promised.len() < quorum {
        return ProposalOptions::TooFewPromises(promised.len());
    }

    let mut votes: Vec<&'a Accepted> =
        promised.iter().filter_map(|register| register.accepted.as_ref()).collect();
    votes.sort(); // By ballot, the lowest first.
    let without_vote = promised.len() - votes.len();

    let mut adopt: Vec<&'a Arc<Certificate>> = Vec::new();
    for &vote in &votes {
        // This vote is the highest in a quorum if enough promises have no vote, an earlier one, or the same one.
        let earlier_votes = votes.iter().filter(|other| other.ballot < vote.ballot).count();
        let same_ballot = votes.iter().filter(|other| other.ballot == vote.ballot).count();
        let is_allowed = without_vote + earlier_votes + same_ballot >= quorum;
        if is_allowed && !adopt.contains(&&vote.certificate) {
            adopt.push(&vote.certificate);
        }
    }
    adopt.reverse();
    ProposalOptions::Enough { own: without_vote >= quorum, adopt }
}

pub fn highest_promise<'a>(registers: &Registers<'a>) -> Option<&'a Ballot> {
    registers.values().filter_map(|register| register.promised.as_ref()).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::{ballot, certificate, id};

    fn register(promised: Option<Ballot>, accepted: Option<(Ballot, &Arc<Certificate>)>) -> Register {
        Register {
            promised,
            accepted: accepted
                .map(|(ballot, certificate)| Accepted { ballot, certificate: Arc::clone(certificate) }),
        }
    }

    fn with_registers<T>(list: &[Register], test: impl FnOnce(&Registers) -> T) -> T {
        let ids: Vec<NodeId> = (0..list.len()).map(|n| id(u8::try_from(n).unwrap())).collect();
        test(&ids.iter().zip(list).collect())
    }

    #[test]
    fn five_voters_meet_when_three_found() {
        assert_eq!(voter_limit_for(3), 5);
        assert_eq!(voter_limit_for(1), 1);
        assert_eq!(voter_limit_for(0), 0);
    }

    #[test]
    fn of_three_listed_founders_or_more_two_may_be_replaced() {
        let votes = |listed| votes_for_listed_founders(listed);
        assert_eq!([1, 2, 3, 4, 5, 6, 7, 15].map(votes), [1, 2, 3, 4, 4, 5, 5, 9]);
        for listed in 3..=100 {
            assert!(
                listed + REPLACEABLE_FOUNDERS <= voter_limit_for(votes(listed)) && votes(listed) <= listed,
                "{listed}"
            );
        }
        for machines in 1..=500 {
            assert!(machines <= voter_limit_for(majority_of(machines)), "{machines}");
        }
    }

    #[test]
    fn chosen_needs_the_same_ballot_in_enough_registers() {
        let value = certificate(1);
        let one = |n| register(Some(ballot(n, 0)), Some((ballot(n, 0), &value)));
        with_registers(&[one(1), one(1), one(2)], |r| assert_eq!(find_chosen_certificate(r, 3), None));
        with_registers(&[one(1), one(1), one(1), one(2)], |r| {
            assert_eq!(find_chosen_certificate(r, 3), Some(&value))
        });
        with_registers(&[Register::default()], |r| assert_eq!(find_chosen_certificate(r, 0), None));
    }

    #[test]
    fn a_promise_for_more_does_not_count() {
        let b = ballot(2, 0);
        let higher = register(Some(ballot(3, 1)), None);
        let mine = register(Some(b.clone()), None);
        with_registers(&[mine.clone(), mine.clone(), higher], |r| {
            assert_eq!(find_proposal_options(r, &b, 3), ProposalOptions::TooFewPromises(2));
        });
        with_registers(&[mine.clone(), mine.clone(), mine], |r| {
            assert_eq!(find_proposal_options(r, &b, 3), ProposalOptions::Enough { own: true, adopt: vec![] });
        });
    }

    #[test]
    fn a_vote_in_every_quorum_must_be_adopted() {
        let b = ballot(5, 0);
        let old = certificate(1);
        let voted = register(Some(b.clone()), Some((ballot(1, 1), &old)));
        let empty = register(Some(b.clone()), None);
        with_registers(&[voted.clone(), empty.clone(), empty.clone()], |r| {
            assert_eq!(
                find_proposal_options(r, &b, 3),
                ProposalOptions::Enough { own: false, adopt: vec![&old] }
            );
        });
        // A quorum without the vote exists: the vote cannot have been chosen without it.
        with_registers(&[voted, empty.clone(), empty.clone(), empty], |r| {
            assert_eq!(
                find_proposal_options(r, &b, 3),
                ProposalOptions::Enough { own: true, adopt: vec![&old] }
            );
        });
    }

    #[test]
    fn an_older_vote_may_be_adopted_only_where_a_quorum_has_nothing_newer() {
        let b = ballot(9, 0);
        let (old, new) = (certificate(1), certificate(2));
        let at = |n, value| register(Some(b.clone()), Some((ballot(n, 1), value)));
        let empty = register(Some(b.clone()), None);
        with_registers(&[at(1, &old), at(2, &new), empty.clone()], |r| {
            assert_eq!(
                find_proposal_options(r, &b, 3),
                ProposalOptions::Enough { own: false, adopt: vec![&new] }
            );
        });
        with_registers(&[at(1, &old), at(2, &new), empty.clone(), empty], |r| {
            assert_eq!(
                find_proposal_options(r, &b, 3),
                ProposalOptions::Enough { own: false, adopt: vec![&new, &old] }
            );
        });
    }
}
