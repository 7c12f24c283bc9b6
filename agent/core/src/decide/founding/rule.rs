//! The founding algorithm, which elects the one machine that creates the cluster. It is a pure function from this
//! node's disk state and its peers' claims to the next moves. It follows Paxos: a nominee (the
//! proposer) collects promises for a ballot (a numbered attempt), starts a provisional cluster, and proposes a
//! birth certificate for it. A register holds one node's promise and vote. A move is durable if it writes the ledger.
//!
//! The same function runs in the agent, in the tests of every interleaving, and in the simulator. It returns
//! at most one durable move at a time. The caller writes the move, confirms the write, publishes it, and
//! calls again.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ElectionInputs, Judgement, LiveCheck, LocalNode, Move, PeerNode};
use crate::founding::quorum::{self, ProposalOptions, Registers};
use crate::founding::{Accepted, Ballot, Certificate, Proposal, Register};
use crate::types::zones::Zones;
use crate::types::{Known, NodeId, Phase, Rule, Why, counted};

/// Decides the next moves of a node that knows no certificate, and has passed the checks of `fenced.rs`.
pub fn judge(
    own: &LocalNode,
    others: &[PeerNode],
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
) -> Judgement {
    let same_era = |other: &&PeerNode| other.era == own.era;
    let registers: Registers = others
        .iter()
        .filter(same_era)
        .filter_map(|other| Some((&other.id, other.register.as_ref()?)))
        .chain([(&own.id, &own.register)])
        .collect();

    // The number of votes that a certificate needs is a parameter. Votes cast under other parameters are
    // counted only by machines that share them.
    let mut comparable = registers.clone();
    comparable.retain(|_, register| has_compatible_vote(register, own, terms));
    if let Some(certificate) = quorum::find_chosen_certificate(&comparable, terms.votes_needed) {
        let detail =
            format!("{} approved {}", counted(terms.votes_needed, "machine"), certificate.founder_name);
        let step = Move::Store(Arc::clone(certificate));
        return Judgement::go(
            Phase::Electing,
            step,
            Rule::CertificateChosen,
            detail,
            "the certificate is stored",
        );
    }

    // A machine needs permission to begin, which an expired token, for example, does not give. Machines that
    // promised while they had permission may finish together.
    let Some(refusal) = terms.permission.why() else {
        return take_part(own, others, &registers, terms, check);
    };
    if own.register.promised.is_none() {
        return Judgement { moves: Vec::new(), phase: Phase::Seeking, why: vec![refusal] };
    }
    let mut judgement = take_part(own, others, &registers, terms, check);
    let lacks_voters = |why: &Why| why.has_any_rule(&[Rule::WaitingForFounders, Rule::WaitingForPromises]);
    if judgement.why.first().is_some_and(lacks_voters) {
        judgement.why.insert(0, refusal);
    }
    judgement
}

/// The judgement of a node that may take part, when no certificate is chosen in its view.
fn take_part(
    own: &LocalNode,
    others: &[PeerNode],
    registers: &Registers,
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
) -> Judgement {
    let same_era = |other: &&PeerNode| other.era == own.era;
    // The vote is safe only up to a bound on the number of voters, so every identity is saved before any promise.
    // This includes machines that promised or voted and are no longer eligible, and nominees known only by their
    // ballot.
    let eligible = others
        .iter()
        .filter(same_era)
        .filter(|other| other.eligible || other.is_over_voter_limit)
        .map(|other| &other.id);
    let participants = registers.iter().flat_map(|(owner, register)| {
        let promised = register.promised.iter().flat_map(|promised| [*owner, &promised.node]);
        promised.chain(register.accepted.iter().map(|accepted| &accepted.ballot.node))
    });
    let heard = eligible.chain([&own.id]).chain(participants);
    // A machine without a vote under these parameters counts only if it cast one.
    let voted =
        |other: &PeerNode| other.register.iter().any(|register| has_compatible_vote(register, own, terms));
    let voteless: BTreeSet<&NodeId> =
        others.iter().filter(|other| other.unlisted && !voted(other)).map(|other| &other.id).collect();
    let is_new_voter = |id: &&NodeId| !own.seen_voters.contains(*id) && !voteless.contains(*id);
    let new_voters: BTreeSet<NodeId> = heard.filter(is_new_voter).cloned().collect();
    if !new_voters.is_empty() {
        let voter_count = new_voters.len() + own.seen_voters.len();
        let detail = format!("{} can choose who creates the cluster", counted(voter_count, "machine"));
        return Judgement::go(
            Phase::Seeking,
            Move::RecordVoters(new_voters),
            Rule::VotersHeard,
            detail,
            "Muster saves their names, and continues",
        );
    }
    let max_voters = quorum::voter_limit_for(terms.votes_needed);
    if own.seen_voters.len() > max_voters && !terms.is_voter_limit_lifted {
        return Judgement::wait(
            Phase::Parked,
            Rule::TooManyFounders,
            format!(
                "{} machines could create the cluster, and founders = {} is safe for at most {max_voters}",
                own.seen_voters.len(),
                terms.votes_needed
            ),
            "set founders to more than half of all machines, on every machine, or give machines role = \"agent\"",
        );
    }

    let voters: Vec<&PeerNode> = others
        .iter()
        .filter(same_era)
        .filter(|other| other.live && other.eligible && other.parameters == terms.parameters)
        .collect();
    match vote(own, &voters, registers, terms, check) {
        // A certificate that cannot be proven must not hold up the rest: this node may still withdraw, or
        // nominate itself next.
        Some(unproven) if !unproven.is_durable() => {
            let other = propose(own, &voters, registers, terms, check);
            if other.is_durable() { other } else { unproven }
        }
        Some(judgement) => judgement,
        None => propose(own, &voters, registers, terms, check),
    }
}

/// Whether a certificate has this node's era and parameters.
fn is_compatible(certificate: &Certificate, own: &LocalNode, terms: &ElectionInputs) -> bool {
    certificate.era == own.era && certificate.parameters_hash == terms.parameters
}

fn has_compatible_vote(register: &Register, own: &LocalNode, terms: &ElectionInputs) -> bool {
    register.voted().is_some_and(|certificate| is_compatible(certificate, own, terms))
}

/// The acceptor's part: answers the highest visible proposal, including this node's own.
fn vote(
    own: &LocalNode,
    voters: &[&PeerNode],
    registers: &Registers,
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
) -> Option<Judgement> {
    // A ballot is unique because only the node it names proposes under it.
    let peer_proposals = voters.iter().filter_map(|other| {
        let proposal = other.proposal.as_ref().filter(|proposal| proposal.ballot.node == other.id)?;
        Some((proposal, &*other.name))
    });
    let own_proposal = own.proposal.as_ref().map(|proposal| (proposal, "this node"));
    let (proposal, proposer) =
        peer_proposals.chain(own_proposal).max_by_key(|(proposal, _)| &proposal.ballot)?;
    let ballot = &proposal.ballot;
    if own.register.promised.as_ref().is_some_and(|promised| promised > ballot) {
        return None;
    }
    if own.register.promised.as_ref() != Some(ballot) {
        let detail = format!("{proposer} asks for a turn to create the cluster (attempt {})", ballot.counter);
        return Some(Judgement::go(
            Phase::Electing,
            Move::Promise(ballot.clone()),
            Rule::Promising,
            detail,
            "this machine agrees, and ignores earlier attempts",
        ));
    }
    let certificate = proposal.certificate.as_ref()?;
    if own.register.accepted.as_ref().is_some_and(|accepted| accepted.ballot == *ballot) {
        return None;
    }
    if !is_compatible(certificate, own, terms) {
        return Some(Judgement::wait(
            Phase::Electing,
            Rule::CertificateRefused,
            format!("{proposer} proposes a cluster of another era or with other parameters"),
            "this machine does not approve it",
        ));
    }
    // The founder votes last: its own vote for a cluster that no peer can reach would bind every later
    // ballot to it.
    if certificate.founder == own.id && count_votes(registers, ballot) + 1 < terms.votes_needed {
        return None;
    }
    let address = certificate.founder_address;
    let unproven = |detail, next| {
        Some(Judgement::go(Phase::Electing, Move::Check(address), Rule::FounderUnproven, detail, next))
    };
    match check.served_ca(address) {
        Known::Yes(served) if served == certificate.ca_hash => {
            let accepted = Accepted { ballot: ballot.clone(), certificate: Arc::clone(certificate) };
            let detail = format!("{} at {address} serves the proposed CA", certificate.founder_name);
            Some(Judgement::go(
                Phase::Electing,
                Move::Accept(accepted),
                Rule::Voting,
                detail,
                "this machine approves the cluster",
            ))
        }
        Known::Yes(served) => {
            let (shown, proposed) = (served.short(), certificate.ca_hash.short());
            let detail = format!("{address} shows CA {shown}, and the proposed one is {proposed}");
            unproven(detail, "this machine does not approve it, and asks again")
        }
        Known::Absent | Known::Unknown(_) => {
            let detail = format!("{} at {address} has not shown its CA yet", certificate.founder_name);
            unproven(detail, "the address is asked again")
        }
    }
}

fn count_votes(registers: &Registers, ballot: &Ballot) -> usize {
    let votes = registers.values().filter_map(|register| register.accepted.as_ref());
    votes.filter(|vote| vote.ballot == *ballot).count()
}

/// The proposer's part: advances this node's ballot, or nominates this node if it is the best live one.
fn propose(
    own: &LocalNode,
    voters: &[&PeerNode],
    registers: &Registers,
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
) -> Judgement {
    if let Some(judgement) = give_way_to_restorer(own, voters, terms) {
        return judgement;
    }

    match &own.proposal {
        Some(proposal) => advance_own_ballot(own, proposal, voters, registers, terms, check),
        None => waits_for_others(own, voters, terms).unwrap_or_else(|| nominate(own, voters, registers)),
    }
}

/// Yields to the machine that has the sole right to restore a backup, because another ballot would only delay it.
fn give_way_to_restorer(own: &LocalNode, voters: &[&PeerNode], terms: &ElectionInputs) -> Option<Judgement> {
    let restorer = voters.iter().find(|other| terms.restorer.as_ref() == Some(&other.id))?;
    let detail = format!("{} has restored the backup, and creates the cluster", restorer.name);
    let next = "this machine approves that cluster when it has seen its CA";

    match &own.proposal {
        None => Some(Judgement::wait(Phase::Electing, Rule::FoundingElsewhere, detail, next)),
        Some(Proposal { certificate: None, .. }) => {
            Some(Judgement::go(Phase::Electing, Move::Withdraw, Rule::Overtaken, detail, next))
        }
        Some(_) => None,
    }
}

fn advance_own_ballot(
    own: &LocalNode,
    proposal: &Proposal,
    voters: &[&PeerNode],
    registers: &Registers,
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
) -> Judgement {
    let (ballot, founders) = (&proposal.ballot, terms.votes_needed);
    // Only a live voter's promise blocks the ballot. The register of a machine that is gone is not needed.
    let overtaken = voters
        .iter()
        .filter_map(|other| other.register.as_ref())
        .chain([&own.register])
        .any(|register| register.promised.as_ref() > Some(ballot));
    if overtaken {
        let detail = format!("another machine has asked for a turn after attempt {}", ballot.counter);
        let next = "the other machine goes first";
        return Judgement::go(Phase::Electing, Move::Withdraw, Rule::Overtaken, detail, next);
    }
    if proposal.certificate.is_some() {
        let voted = count_votes(registers, ballot);
        let detail =
            format!("{voted} of {founders} machines have approved the cluster (attempt {})", ballot.counter);
        let next = "each machine checks the CA and approves it, the founder last";
        return Judgement::wait(Phase::Founding, Rule::WaitingForVotes, detail, next);
    }
    match quorum::find_proposal_options(registers, ballot, founders) {
        ProposalOptions::TooFewPromises(count) => Judgement::wait(
            Phase::Electing,
            if voters.len() + 1 < founders { Rule::WaitingForFounders } else { Rule::WaitingForPromises },
            format!("{count} of {founders} machines have agreed to this turn (attempt {})", ballot.counter),
            "continues when enough machines answer",
        ),
        ProposalOptions::Enough { own: may_propose_own, adopt } => {
            choose_proposal(own, voters, terms, check, may_propose_own, &adopt)
        }
    }
}

/// Why this node does not nominate itself now: too few machines, or another one's turn.
fn waits_for_others(own: &LocalNode, voters: &[&PeerNode], terms: &ElectionInputs) -> Option<Judgement> {
    let live_count = voters.len() + 1;
    if live_count < terms.votes_needed {
        return Some(Judgement::wait(
            Phase::Seeking,
            Rule::WaitingForFounders,
            format!("{live_count} of {} machines that create the cluster are up", terms.votes_needed),
            "continues when they are up together. Machines with role = \"agent\" or with other settings do \
             not count",
        ));
    }
    if terms.settled_for < terms.settle_period {
        let detail = format!(
            "{} seen; their number must be stable for {} ms",
            counted(live_count, "node"),
            terms.settle_period.as_millis()
        );
        let next = "then the best machine begins to create the cluster";
        return Some(Judgement::wait(Phase::Seeking, Rule::ViewSettling, detail, next));
    }
    if terms.restorer.as_ref() == Some(&own.id) {
        return pause_after_ballot(terms);
    }
    let nominee = voters
        .iter()
        .filter(|other| {
            other
                .proposal
                .as_ref()
                .is_some_and(|proposal| Some(&proposal.ballot) >= own.register.promised.as_ref())
        })
        .max_by_key(|other| other.proposal.as_ref().map(|proposal| &proposal.ballot));
    if let Some(nominee) = nominee
        && terms.nominee_watched_for < terms.nominee_timeout
    {
        let detail = format!("{} creates the cluster, and starts k3s", nominee.name);
        let next = "this machine approves that cluster when it has seen its CA";
        return Some(Judgement::wait(Phase::Electing, Rule::FoundingElsewhere, detail, next));
    }
    // A nominee that timed out passes the turn to the next in rank, cyclically, so two machines that cannot
    // start k3s do not trade it forever. The next one may be stuck too, so each later one waits one more
    // period.
    let rank_of = |fitness: u8, id: &NodeId| (fitness, Reverse(id.clone()));
    let timed_out_rank = nominee.map(|other| rank_of(other.fitness, &other.id));
    let priority = |fitness: u8, id: &NodeId| {
        let rank = rank_of(fitness, id);
        // The highest value goes first: the ranks below the nominee, then those above it, then the nominee.
        let round = timed_out_rank.as_ref().map_or(0, |timed_out| match rank.cmp(timed_out) {
            Ordering::Less => 2,
            Ordering::Greater => 1,
            Ordering::Equal => 0,
        });
        (round, rank)
    };
    let own_priority = priority(terms.fitness, &own.id);
    let ahead = voters.iter().filter(|other| priority(other.fitness, &other.id) > own_priority);
    if let Some(best) = ahead.clone().max_by_key(|other| priority(other.fitness, &other.id)) {
        let own_delay =
            terms.nominee_timeout.saturating_mul(u32::try_from(ahead.count()).unwrap_or(u32::MAX));
        let waited = match nominee {
            Some(_) => terms.nominee_watched_for.saturating_sub(terms.nominee_timeout),
            None => terms.settled_for.saturating_sub(terms.settle_period),
        };
        if waited < own_delay {
            let detail = format!("it is the turn of {} among {live_count}", best.name);
            let next = "it begins to create the cluster. If it does not, the next one does";
            return Some(Judgement::wait(Phase::Electing, Rule::FoundingElsewhere, detail, next));
        }
    }
    pause_after_ballot(terms)
}

fn pause_after_ballot(terms: &ElectionInputs) -> Option<Judgement> {
    if terms.may_retry {
        return None;
    }
    let detail = "another machine took the turn from this one".to_owned();
    let next = "it tries again after a random pause";
    Some(Judgement::wait(Phase::Electing, Rule::BallotPause, detail, next))
}

/// Asks for promises under a ballot above all others.
fn nominate(own: &LocalNode, voters: &[&PeerNode], registers: &Registers) -> Judgement {
    let highest =
        quorum::highest_promise(registers).map_or(0, |ballot| ballot.counter).max(own.ballot_counter);
    // A ballot is never reused, so nothing follows the highest counter. Only a lying member can push counters
    // that far.
    let Some(counter) = highest.checked_add(1) else {
        return Judgement::wait(
            Phase::Parked,
            Rule::BallotsUsedUp,
            format!("a machine has asked for attempt {highest}"),
            "there is no higher one. To begin again: muster founding annul",
        );
    };
    let ballot = Ballot { counter, node: own.id.clone() };
    let detail = format!("this machine is the first of {} (attempt {})", voters.len() + 1, ballot.counter);
    Judgement::go(
        Phase::Electing,
        Move::Nominate(ballot),
        Rule::Nominating,
        detail,
        "it asks the others for a turn to create the cluster",
    )
}

/// Chooses what to propose once a quorum has promised: a certificate that already has votes, or else a new one.
fn choose_proposal(
    own: &LocalNode,
    voters: &[&PeerNode],
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
    may_propose_own: bool,
    adopt: &[&Arc<Certificate>],
) -> Judgement {
    // Adopt a vote for a founder that answers: it may already be chosen, and is closest to a quorum.
    let adopt: Vec<&Arc<Certificate>> =
        adopt.iter().copied().filter(|voted| is_compatible(voted, own, terms)).collect();
    let proven = adopt
        .iter()
        .find(|voted| check.served_ca(voted.founder_address) == Known::Yes(voted.ca_hash.clone()));
    if let Some(certificate) = proven {
        let detail =
            format!("machines have approved the cluster of {}, and it answers", certificate.founder_name);
        let step = Move::Propose(Arc::clone(certificate));
        return Judgement::go(
            Phase::Electing,
            step,
            Rule::CarryingOn,
            detail,
            "each machine checks the CA and approves it",
        );
    }
    let unasked = adopt.iter().find(|certificate| check.served_ca(certificate.founder_address).is_unknown());
    if let Some(certificate) = unasked {
        let detail = format!("machines have approved the cluster of {}", certificate.founder_name);
        let step = Move::Check(certificate.founder_address);
        return Judgement::go(Phase::Electing, step, Rule::CarryingOn, detail, "its address is asked first");
    }
    if !may_propose_own {
        let Some(first) = adopt.first() else {
            return Judgement::wait(
                Phase::Electing,
                Rule::VotedParametersDiffer,
                "a cluster that may already exist has other settings than this machine has now".to_owned(),
                "give every machine the settings with which it approved that cluster. If that is impossible: muster founding annul",
            );
        };
        let (detail, next) = explain_silent_founder(own, first);
        let moves = adopt.iter().map(|certificate| Move::Check(certificate.founder_address)).collect();
        return Judgement {
            moves,
            ..Judgement::wait(Phase::Electing, Rule::VotedFounderSilent, detail, next)
        };
    }
    propose_own_cluster(own, voters, terms)
}

fn explain_silent_founder(own: &LocalNode, approved: &Certificate) -> (String, &'static str) {
    if approved.founder == own.id && own.provisional_ca.is_absent() {
        let detail = "this machine's cluster was approved, and its data is gone from here";
        return (detail.to_owned(), "if no other machine has joined it: muster founding annul");
    }
    let Certificate { founder_name: name, founder_address: address, .. } = approved;
    let detail =
        format!("{name} at {address} was approved and may have created the cluster, but does not answer");
    let next = "waits for it, or for one more machine that has not approved it. Only if that machine is \
                destroyed: muster founding annul";
    (detail, next)
}

/// Starts this machine's provisional cluster, and proposes it when it is up.
fn propose_own_cluster(own: &LocalNode, voters: &[&PeerNode], terms: &ElectionInputs) -> Judgement {
    match &own.provisional_ca {
        Known::Yes(ca_hash) => {
            let certificate = Certificate {
                cluster_id: terms.fresh_cluster.clone(),
                era: own.era,
                ca_hash: ca_hash.clone(),
                founder: own.id.clone(),
                founder_name: own.name.clone(),
                founder_address: own.address,
                first_servers: first_servers(own, voters, terms),
                parameters_hash: terms.parameters.clone(),
            };
            let detail = format!("the provisional cluster is up with CA {}", ca_hash.short());
            Judgement::go(
                Phase::Founding,
                Move::Propose(Arc::new(certificate)),
                Rule::Proposing,
                detail,
                "each machine checks the CA and approves it",
            )
        }
        Known::Absent => {
            let detail = format!(
                "{} agreed that this one creates the cluster",
                counted(terms.votes_needed, "machine")
            );
            let step = Move::StartProvisional;
            Judgement::go(
                Phase::Founding,
                step,
                Rule::StartingProvisional,
                detail,
                "k3s starts with cluster-init; nobody joins it yet",
            )
        }
        Known::Unknown(unread) => Judgement::go(
            Phase::Founding,
            Move::StartProvisional,
            Rule::ProvisionalStarting,
            format!("k3s is starting: {}", unread.cause),
            "this machine proposes the cluster when its API is ready",
        ),
    }
}

/// Picks the first servers: the founder, then the best-ranked live voters up to the wanted number, spread
/// over the zones.
fn first_servers(own: &LocalNode, voters: &[&PeerNode], terms: &ElectionInputs) -> Vec<NodeId> {
    let mut candidates: Vec<&PeerNode> = voters.to_vec();
    let mut zones = Zones::of([terms.zone.as_str()]);
    let mut chosen = vec![own.id.clone()];
    while chosen.len() < terms.servers {
        let best = (0..candidates.len()).max_by_key(|index| {
            let candidate = candidates[*index];
            (zones.rank(&candidate.zone, candidate.fitness), Reverse(&candidate.id))
        });
        let Some(best) = best.map(|index| candidates.swap_remove(index)) else { break };
        zones.add(&best.zone);
        chosen.push(best.id.clone());
    }
    chosen
}
