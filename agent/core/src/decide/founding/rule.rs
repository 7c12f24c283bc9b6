//! The founding algorithm, which elects the one machine that creates the cluster. It is a pure function from this
//! node's disk state and its peers' claims to the next moves. It follows Paxos: a nominee (the
//! proposer) collects promises for a ballot (a numbered attempt), starts a provisional cluster, and proposes a
//! birth certificate for it. A register holds one node's promise and vote. A certificate is chosen once it has
//! `votes_needed` votes. A "voter" here is a founder, not a member of etcd. A move is durable if it writes the ledger.
//!
//! The same function runs in the agent, in the tests of every interleaving, and in the simulator. It returns
//! at most one durable move at a time. The caller writes the move, confirms the write, publishes it, and
//! calls again.

use std::cmp::Reverse;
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
    inputs: &ElectionInputs,
    ca_probe: &dyn LiveCheck,
) -> Judgement {
    let same_era = |other: &&PeerNode| other.era == own.era;
    let registers: Registers = others
        .iter()
        .filter(same_era)
        .filter_map(|other| Some((&other.id, other.register.as_ref()?)))
        .chain([(&own.id, &own.register)])
        .collect();

    // Count only votes for certificates with this node's parameters, because `votes_needed` is itself a parameter:
    // another certificate may need more votes.
    let mut comparable = registers.clone();
    comparable.retain(|_, register| has_compatible_vote(register, own, inputs));
    if let Some(certificate) = quorum::find_chosen_certificate(&comparable, inputs.votes_needed) {
        let detail =
            format!("{} approved {}", counted(inputs.votes_needed, "machine"), certificate.founder_name);
        let step = Move::Store(Arc::clone(certificate));
        return Judgement::with_move(
            Phase::Electing,
            step,
            Rule::CertificateChosen,
            detail,
            "the certificate is stored",
        );
    }

    // Entering the election needs permission, which is refused if the token has expired, for example. A node that
    // has already promised goes on without it, and shows the refusal only if the election then lacks voters.
    let Some(refusal) = inputs.permission.why() else {
        return take_part(own, others, &registers, inputs, ca_probe);
    };
    if own.register.promised.is_none() {
        return Judgement { moves: Vec::new(), phase: Phase::Seeking, why: vec![refusal] };
    }
    let mut judgement = take_part(own, others, &registers, inputs, ca_probe);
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
    inputs: &ElectionInputs,
    ca_probe: &dyn LiveCheck,
) -> Judgement {
    // With too many voters, two separate groups could each reach `votes_needed`. So before it promises, this node
    // saves every possible voter, and stops if they exceed the limit.
    let new_voters = find_new_voters(own, others, registers, inputs);
    if !new_voters.is_empty() {
        let voter_count = new_voters.len() + own.seen_voters.len();
        let detail = format!("{} can choose who creates the cluster", counted(voter_count, "machine"));
        return Judgement::with_move(
            Phase::Seeking,
            Move::RecordVoters(new_voters),
            Rule::VotersHeard,
            detail,
            "Muster saves their names, and continues",
        );
    }
    let max_voters = quorum::voter_limit_for(inputs.votes_needed);
    if own.seen_voters.len() > max_voters && !inputs.is_voter_limit_lifted {
        return Judgement::wait(
            Phase::Parked,
            Rule::TooManyFounders,
            format!(
                "{} machines could create the cluster, and founders = {} is safe for at most {max_voters}",
                own.seen_voters.len(),
                inputs.votes_needed
            ),
            "set founders to more than half of all machines, on every machine, or give machines role = \"agent\"",
        );
    }

    let voters: Vec<&PeerNode> = others
        .iter()
        .filter(|other| other.era == own.era)
        .filter(|other| other.live && other.eligible && other.parameters == inputs.parameters)
        .collect();
    match vote(own, &voters, registers, inputs, ca_probe) {
        // This node cannot vote for the proposal, perhaps because its founder has not shown the CA. That must not
        // block the election, so this node may still act as a proposer: withdraw, or nominate itself.
        Some(no_vote) if !no_vote.is_durable() => {
            let as_proposer = propose(own, &voters, registers, inputs, ca_probe);
            if as_proposer.is_durable() { as_proposer } else { no_vote }
        }
        Some(judgement) => judgement,
        None => propose(own, &voters, registers, inputs, ca_probe),
    }
}

/// The possible voters that this node has not saved yet.
fn find_new_voters(
    own: &LocalNode,
    others: &[PeerNode],
    registers: &Registers,
    inputs: &ElectionInputs,
) -> BTreeSet<NodeId> {
    let eligible = others
        .iter()
        .filter(|other| other.era == own.era && (other.eligible || other.is_over_voter_limit))
        .map(|other| &other.id);
    // Whoever has promised counts even if it is no longer eligible. So does a nominee known only by its ballot.
    let participants = registers.iter().flat_map(|(owner, register)| {
        let promiser_and_nominee = register.promised.iter().flat_map(|promised| [*owner, &promised.node]);
        promiser_and_nominee.chain(register.accepted.iter().map(|accepted| &accepted.ballot.node))
    });
    let possible_voters = eligible.chain([&own.id]).chain(participants);

    // A machine that the settings do not list as a founder counts only if it has voted all the same.
    let has_voted =
        |other: &PeerNode| other.register.iter().any(|register| has_compatible_vote(register, own, inputs));
    let not_counted: BTreeSet<&NodeId> = others
        .iter()
        .filter(|other| other.is_not_in_founders && !has_voted(other))
        .map(|other| &other.id)
        .collect();

    let is_new_voter = |id: &&NodeId| !own.seen_voters.contains(*id) && !not_counted.contains(*id);
    possible_voters.filter(is_new_voter).cloned().collect()
}

fn is_compatible(certificate: &Certificate, own: &LocalNode, inputs: &ElectionInputs) -> bool {
    certificate.era == own.era && certificate.parameters_hash == inputs.parameters
}

fn has_compatible_vote(register: &Register, own: &LocalNode, inputs: &ElectionInputs) -> bool {
    register.voted_certificate().is_some_and(|certificate| is_compatible(certificate, own, inputs))
}

/// The acceptor's part: answers the highest visible proposal, including this node's own.
fn vote(
    own: &LocalNode,
    voters: &[&PeerNode],
    registers: &Registers,
    inputs: &ElectionInputs,
    ca_probe: &dyn LiveCheck,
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
        return Some(Judgement::with_move(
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
    if !is_compatible(certificate, own, inputs) {
        return Some(Judgement::wait(
            Phase::Electing,
            Rule::CertificateRefused,
            format!("{proposer} proposes a cluster of another era or with other parameters"),
            "this machine does not approve it",
        ));
    }
    // The certificate's founder votes last. Later ballots may have to adopt a certificate that has a vote, so an
    // early vote could bind them to a cluster that no peer can reach.
    if certificate.founder == own.id && count_votes(registers, ballot) + 1 < inputs.votes_needed {
        return None;
    }
    Some(accept_if_ca_is_served(ballot, certificate, ca_probe))
}

/// Votes for a certificate once its founder's address has shown the proposed CA. Until then, asks that address.
fn accept_if_ca_is_served(
    ballot: &Ballot,
    certificate: &Arc<Certificate>,
    ca_probe: &dyn LiveCheck,
) -> Judgement {
    let address = certificate.founder_address;
    let ask_again = |detail, next| {
        Judgement::with_move(Phase::Electing, Move::FetchCa(address), Rule::FounderUnproven, detail, next)
    };
    match ca_probe.served_ca(address) {
        Known::Yes(served) if served == certificate.ca_hash => {
            let accepted = Accepted { ballot: ballot.clone(), certificate: Arc::clone(certificate) };
            let detail = format!("{} at {address} serves the proposed CA", certificate.founder_name);
            let next = "this machine approves the cluster";
            Judgement::with_move(Phase::Electing, Move::Accept(accepted), Rule::Voting, detail, next)
        }
        Known::Yes(served) => {
            let (shown, proposed) = (served.short(), certificate.ca_hash.short());
            let detail = format!("{address} shows CA {shown}, and the proposed one is {proposed}");
            ask_again(detail, "this machine does not approve it, and asks again")
        }
        Known::Absent | Known::Unknown(_) => {
            let detail = format!("{} at {address} has not shown its CA yet", certificate.founder_name);
            ask_again(detail, "the address is asked again")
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
    inputs: &ElectionInputs,
    ca_probe: &dyn LiveCheck,
) -> Judgement {
    if let Some(judgement) = give_way_to_restorer(own, voters, inputs) {
        return judgement;
    }

    match &own.proposal {
        Some(proposal) => advance_own_ballot(own, proposal, voters, registers, inputs, ca_probe),
        None => find_reason_not_to_nominate(own, voters, inputs)
            .unwrap_or_else(|| nominate(own, voters, registers)),
    }
}

/// When the cluster is restored from a backup, only one machine, the restorer, may create it. This node yields to
/// the restorer, because another ballot would only cause delay.
fn give_way_to_restorer(own: &LocalNode, voters: &[&PeerNode], inputs: &ElectionInputs) -> Option<Judgement> {
    let restorer = voters.iter().find(|other| inputs.restorer.as_ref() == Some(&other.id))?;
    let detail = format!("{} has restored the backup, and creates the cluster", restorer.name);
    let next = "this machine approves that cluster when it has seen its CA";

    match &own.proposal {
        None => Some(Judgement::wait(Phase::Electing, Rule::FoundingElsewhere, detail, next)),
        Some(Proposal { certificate: None, .. }) => {
            Some(Judgement::with_move(Phase::Electing, Move::Withdraw, Rule::Overtaken, detail, next))
        }
        Some(_) => None,
    }
}

fn advance_own_ballot(
    own: &LocalNode,
    proposal: &Proposal,
    voters: &[&PeerNode],
    registers: &Registers,
    inputs: &ElectionInputs,
    ca_probe: &dyn LiveCheck,
) -> Judgement {
    let ballot = &proposal.ballot;
    let needed = inputs.votes_needed;
    // Only a live voter's promise blocks the ballot. The register of a machine that is gone is not needed.
    let overtaken = voters
        .iter()
        .filter_map(|other| other.register.as_ref())
        .chain([&own.register])
        .any(|register| register.promised.as_ref() > Some(ballot));
    if overtaken {
        let detail = format!("another machine has asked for a turn after attempt {}", ballot.counter);
        let next = "the other machine goes first";
        return Judgement::with_move(Phase::Electing, Move::Withdraw, Rule::Overtaken, detail, next);
    }
    if proposal.certificate.is_some() {
        let voted = count_votes(registers, ballot);
        let detail =
            format!("{voted} of {needed} machines have approved the cluster (attempt {})", ballot.counter);
        let next = "each machine checks the CA and approves it, the founder last";
        return Judgement::wait(Phase::Founding, Rule::WaitingForVotes, detail, next);
    }
    match quorum::find_proposal_options(registers, ballot, needed) {
        ProposalOptions::TooFewPromises(count) => Judgement::wait(
            Phase::Electing,
            if voters.len() + 1 < needed { Rule::WaitingForFounders } else { Rule::WaitingForPromises },
            format!("{count} of {needed} machines have agreed to this turn (attempt {})", ballot.counter),
            "continues when enough machines answer",
        ),
        ProposalOptions::Enough { own: may_propose_own, adopt: adoptable } => {
            choose_proposal(own, voters, inputs, ca_probe, may_propose_own, &adoptable)
        }
    }
}

/// Why this node does not nominate itself now: too few machines, or another one's turn.
fn find_reason_not_to_nominate(
    own: &LocalNode,
    voters: &[&PeerNode],
    inputs: &ElectionInputs,
) -> Option<Judgement> {
    let live_count = voters.len() + 1;
    if live_count < inputs.votes_needed {
        return Some(Judgement::wait(
            Phase::Seeking,
            Rule::WaitingForFounders,
            format!("{live_count} of {} machines that create the cluster are up", inputs.votes_needed),
            "continues when they are up together. Machines with role = \"agent\" or with other settings do \
             not count",
        ));
    }
    if inputs.settled_for < inputs.settle_period {
        let detail = format!(
            "{} seen; their number must be stable for {} ms",
            counted(live_count, "node"),
            inputs.settle_period.as_millis()
        );
        let next = "then the best machine begins to create the cluster";
        return Some(Judgement::wait(Phase::Seeking, Rule::ViewSettling, detail, next));
    }
    if inputs.restorer.as_ref() == Some(&own.id) {
        return back_off_after_lost_ballot(inputs);
    }
    let is_not_overtaken = |proposal: &Proposal| Some(&proposal.ballot) >= own.register.promised.as_ref();
    let nominee = voters
        .iter()
        .filter(|other| other.proposal.as_ref().is_some_and(is_not_overtaken))
        .max_by_key(|other| other.proposal.as_ref().map(|proposal| &proposal.ballot));
    if let Some(nominee) = nominee
        && inputs.nominee_watched_for < inputs.nominee_timeout
    {
        let detail = format!("{} creates the cluster, and starts k3s", nominee.name);
        let next = "this machine approves that cluster when it has seen its CA";
        return Some(Judgement::wait(Phase::Electing, Rule::FoundingElsewhere, detail, next));
    }
    wait_for_voters_ahead(own, voters, inputs, nominee.copied())
        .or_else(|| back_off_after_lost_ballot(inputs))
}

/// How well a machine suits as the founder; the greatest is best. Fitness decides, and then the lower id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    fitness: u8,
    id: Reverse<NodeId>,
}

/// A voter's place in the order of nominations; the greatest goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    is_below_timed_out_nominee: bool,
    rank: Rank,
}

/// Voters nominate themselves in the order of their rank. Any of them may be stuck, so this node waits only one
/// `nominee_timeout` for each voter ahead of it. After a `nominee` has timed out, the order continues below that
/// nominee and wraps around, so that two machines that cannot start k3s do not trade the turn forever.
fn wait_for_voters_ahead(
    own: &LocalNode,
    voters: &[&PeerNode],
    inputs: &ElectionInputs,
    nominee: Option<&PeerNode>,
) -> Option<Judgement> {
    let rank_of = |fitness: u8, id: &NodeId| Rank { fitness, id: Reverse(id.clone()) };
    let timed_out_rank = nominee.map(|other| rank_of(other.fitness, &other.id));
    let priority = |fitness: u8, id: &NodeId| {
        let rank = rank_of(fitness, id);
        let is_below_timed_out_nominee = timed_out_rank.as_ref().is_some_and(|timed_out| rank < *timed_out);
        Priority { is_below_timed_out_nominee, rank }
    };
    let own_priority = priority(inputs.fitness, &own.id);
    let voters_ahead = voters.iter().filter(|other| priority(other.fitness, &other.id) > own_priority);
    let best = voters_ahead.clone().max_by_key(|other| priority(other.fitness, &other.id))?;

    let own_delay =
        inputs.nominee_timeout.saturating_mul(u32::try_from(voters_ahead.count()).unwrap_or(u32::MAX));
    let waited = match nominee {
        Some(_) => inputs.nominee_watched_for.saturating_sub(inputs.nominee_timeout),
        None => inputs.settled_for.saturating_sub(inputs.settle_period),
    };
    if waited < own_delay {
        let detail = format!("it is the turn of {} among {}", best.name, voters.len() + 1);
        let next = "it begins to create the cluster. If it does not, the next one does";
        return Some(Judgement::wait(Phase::Electing, Rule::FoundingElsewhere, detail, next));
    }
    None
}

fn back_off_after_lost_ballot(inputs: &ElectionInputs) -> Option<Judgement> {
    if inputs.may_retry {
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
    Judgement::with_move(
        Phase::Electing,
        Move::Nominate(ballot),
        Rule::Nominating,
        detail,
        "it asks the others for a turn to create the cluster",
    )
}

/// Chooses what to propose once a quorum has promised. `adoptable` are the certificates that already have votes, and
/// so may be chosen already. `may_propose_own` says that a quorum of the promises carries no vote.
fn choose_proposal(
    own: &LocalNode,
    voters: &[&PeerNode],
    inputs: &ElectionInputs,
    ca_probe: &dyn LiveCheck,
    may_propose_own: bool,
    adoptable: &[&Arc<Certificate>],
) -> Judgement {
    // Prefer a certificate whose founder still serves its CA, because it is closest to a quorum.
    let adoptable: Vec<&Arc<Certificate>> =
        adoptable.iter().copied().filter(|voted| is_compatible(voted, own, inputs)).collect();
    let proven = adoptable
        .iter()
        .find(|voted| ca_probe.served_ca(voted.founder_address) == Known::Yes(voted.ca_hash.clone()));
    if let Some(certificate) = proven {
        let detail =
            format!("machines have approved the cluster of {}, and it answers", certificate.founder_name);
        let step = Move::Propose(Arc::clone(certificate));
        return Judgement::with_move(
            Phase::Electing,
            step,
            Rule::CarryingOn,
            detail,
            "each machine checks the CA and approves it",
        );
    }
    let unprobed =
        adoptable.iter().find(|certificate| ca_probe.served_ca(certificate.founder_address).is_unknown());
    if let Some(certificate) = unprobed {
        let detail = format!("machines have approved the cluster of {}", certificate.founder_name);
        let step = Move::FetchCa(certificate.founder_address);
        return Judgement::with_move(
            Phase::Electing,
            step,
            Rule::CarryingOn,
            detail,
            "its address is asked first",
        );
    }
    if !may_propose_own {
        return wait_for_voted_cluster(own, &adoptable);
    }
    propose_own_cluster(own, voters, inputs)
}

/// Waits, because a cluster that has votes may be chosen already, but cannot be proposed now: either its settings
/// differ from this machine's, so that `adoptable` is empty, or its founder does not serve its CA.
fn wait_for_voted_cluster(own: &LocalNode, adoptable: &[&Arc<Certificate>]) -> Judgement {
    let Some(first) = adoptable.first() else {
        return Judgement::wait(
            Phase::Electing,
            Rule::VotedParametersDiffer,
            "a cluster that may already exist has other settings than this machine has now".to_owned(),
            "give every machine the settings with which it approved that cluster. If that is impossible: muster founding annul",
        );
    };
    let (detail, next) = explain_silent_founder(own, first);
    let moves = adoptable.iter().map(|certificate| Move::FetchCa(certificate.founder_address)).collect();
    Judgement { moves, ..Judgement::wait(Phase::Electing, Rule::VotedFounderSilent, detail, next) }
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
fn propose_own_cluster(own: &LocalNode, voters: &[&PeerNode], inputs: &ElectionInputs) -> Judgement {
    match &own.provisional_ca {
        Known::Yes(ca_hash) => {
            let certificate = Certificate {
                cluster_id: inputs.fresh_cluster_id.clone(),
                era: own.era,
                ca_hash: ca_hash.clone(),
                founder: own.id.clone(),
                founder_name: own.name.clone(),
                founder_address: own.address,
                first_servers: first_servers(own, voters, inputs),
                parameters_hash: inputs.parameters.clone(),
            };
            let detail = format!("the provisional cluster is up with CA {}", ca_hash.short());
            Judgement::with_move(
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
                counted(inputs.votes_needed, "machine")
            );
            let step = Move::StartProvisional;
            Judgement::with_move(
                Phase::Founding,
                step,
                Rule::StartingProvisional,
                detail,
                "k3s starts with cluster-init; nobody joins it yet",
            )
        }
        Known::Unknown(unread) => Judgement::with_move(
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
fn first_servers(own: &LocalNode, voters: &[&PeerNode], inputs: &ElectionInputs) -> Vec<NodeId> {
    let mut candidates: Vec<&PeerNode> = voters.to_vec();
    let mut zones = Zones::of([inputs.zone.as_str()]);
    let mut chosen = vec![own.id.clone()];
    while chosen.len() < inputs.servers {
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
