//! The models: the number of identities, the possible faults, the control, and the expected result.

use muster_core::founding::quorum::{majority_of, votes_for_listed_founders};

/// One deliberate defect, outside the shipped code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Control {
    /// No defect.
    None,
    /// A restart forgets the promise.
    PromiseForgotten,
    /// A restart keeps the ballot, forgets its proposal, and creates another provisional cluster.
    BallotReused,
    /// A proposer proposes its own cluster regardless of earlier votes.
    VotesIgnored,
    /// A move is published before it is synced.
    PublishedFirst,
    /// The lowest identity in a large enough view creates the cluster.
    LowestIdentity,
    /// A node that sees no leader makes itself the leader. Of two leaders, the later write wins.
    LeaderKey,
    /// A vote is cast without checking the founder's address.
    NoLiveCheck,
    /// The token's permission to create a cluster never expires.
    NoDoor,
    /// Machines that are not listed as founders vote like those that are.
    UnlistedVote,
    /// Machines that are cut off from each other have different lists of founders.
    OtherLists,
}

/// The result of exploring a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Result {
    /// Fully explored: there are never two clusters, and everything that must be possible is.
    Holds,
    /// Two clusters were found.
    Violated,
    /// The time limit was reached, and no violation was found.
    Unfinished,
    /// No violation was found, but only because something that must be possible is not.
    Idle,
}

/// A model of the vote.
#[derive(Debug, Clone)]
pub struct Founding {
    pub name: &'static str,
    /// Its purpose, in one line.
    pub what: &'static str,
    /// Votes a certificate needs.
    pub founders: usize,
    /// Identities that ever exist.
    pub identities: u8,
    /// How many of them, counted from the first, may nominate themselves.
    pub candidates: u8,
    /// Highest ballot counter.
    pub counters: u8,
    /// How many nodes may be destroyed permanently.
    pub deaths: usize,
    /// How many identities, the last ones, exist only after as many others were destroyed.
    pub replacements: u8,
    /// How many machines, counted from the first, the configuration lists as founders; `None` if every
    /// machine votes. Replacements have the addresses of listed machines.
    pub listed: Option<u8>,
    /// How many identities, the last ones, exist only after the token's last day.
    pub late: u8,
    /// Whether that day may end for each of the others at any moment, by its own clock.
    pub strikes: bool,
    /// Whether the data of provisional clusters may be lost, once each.
    pub remakes: bool,
    /// Whether the set of seen identities is part of the state. Otherwise every node has seen all others.
    pub hearing: bool,
    /// Whether storing is part of the state.
    pub storing: bool,
    /// Whether the network is split from the start, into even and odd identities.
    pub halves: bool,
    /// Whether to explore every view instead of only those that matter.
    pub all_views: bool,
    /// The deliberate defect.
    pub control: Control,
    pub expected: Result,
    /// Whether it is in the quick set.
    pub quick: bool,
    /// The deadline of the search.
    pub until: Option<std::time::Instant>,
}

/// A property that holds in every state after the deadline. stateright's own limit has no effect with one
/// thread: it closes a job market that is only checked with several threads.
pub const OVER: &str = "the time given is over";

/// Whether a deadline has passed.
pub fn is_over(until: Option<std::time::Instant>) -> bool {
    until.is_some_and(|until| std::time::Instant::now() >= until)
}

/// The base model: no defect, and two votes of three.
const BASE: Founding = Founding {
    name: "",
    what: "",
    founders: 2,
    identities: 3,
    candidates: 3,
    counters: 2,
    deaths: 0,
    replacements: 0,
    listed: None,
    late: 0,
    strikes: false,
    remakes: false,
    hearing: false,
    storing: false,
    halves: false,
    all_views: false,
    control: Control::None,
    expected: Result::Holds,
    quick: true,
    until: None,
};

const CONTROL: Founding = Founding { expected: Result::Violated, candidates: 2, counters: 1, ..BASE };

/// Every model, in the order in which they are printed.
pub const MODELS: &[Founding] = &[
    Founding {
        name: "2-of-3",
        what: "three machines, two of them nominate themselves, twice each",
        candidates: 2,
        ..BASE
    },
    Founding {
        name: "2-of-3-any",
        what: "three machines, all of them nominate themselves, once each",
        counters: 1,
        ..BASE
    },
    Founding {
        name: "2-of-3-storing",
        what: "the same, with the nodes that store the certificate and fall silent",
        candidates: 2,
        storing: true,
        ..BASE
    },
    Founding {
        name: "2-of-3-deaths",
        what: "one machine is destroyed for good, at any point",
        candidates: 2,
        deaths: 1,
        ..BASE
    },
    Founding {
        name: "2-of-3-remade",
        what: "provisional clusters lose their data and come back with another CA",
        candidates: 2,
        remakes: true,
        ..BASE
    },
    Founding {
        name: "2-of-3-replaced",
        what: "two machines, one of which is destroyed and replaced by a new identity",
        deaths: 1,
        replacements: 1,
        ..BASE
    },
    Founding {
        name: "2-of-3-hearing",
        what: "identities become known one by one",
        candidates: 2,
        hearing: true,
        ..BASE
    },
    Founding {
        name: "3-of-4",
        what: "one more machine than votes, two nominate themselves once",
        founders: 3,
        identities: 4,
        candidates: 2,
        counters: 1,
        ..BASE
    },
    Founding {
        name: "3-of-4-twice",
        what: "the same, twice each",
        founders: 3,
        identities: 4,
        candidates: 2,
        quick: false,
        ..BASE
    },
    Founding {
        name: "3-of-5",
        what: "the bound itself: five identities, three votes, two nominate themselves once",
        founders: 3,
        identities: 5,
        candidates: 2,
        counters: 1,
        ..BASE
    },
    Founding {
        name: "2-of-3-struck",
        what: "the token's last day ends for each machine at any moment: what was begun ends, nobody begins",
        counters: 1,
        strikes: true,
        ..BASE
    },
    Founding {
        name: "2-of-4-late",
        what: "three machines, and later a fourth, one more than the bound allows: the closed door keeps it out",
        identities: 4,
        candidates: 2,
        counters: 1,
        late: 1,
        strikes: true,
        hearing: true,
        ..BASE
    },
    Founding {
        name: "2-of-4",
        what: "one identity above the bound: two clusters must be found",
        identities: 4,
        hearing: true,
        ..CONTROL
    },
    Founding {
        name: "3-of-6",
        what: "one identity above the bound, the network cut in two from the start: two clusters must be found",
        founders: 3,
        identities: 6,
        hearing: true,
        halves: true,
        ..CONTROL
    },
    Founding {
        name: "listed-3",
        what: "three founders are listed and a fourth machine is not; one founder is wiped and votes again as a new identity",
        founders: votes_for_listed_founders(3),
        identities: 5,
        candidates: 2,
        counters: 1,
        deaths: 1,
        replacements: 1,
        listed: Some(3),
        hearing: true,
        ..BASE
    },
    Founding {
        name: "listed-2-halves",
        what: "two founders are listed, two more machines are not, and the network is cut in two from the start",
        founders: votes_for_listed_founders(2),
        identities: 4,
        candidates: 2,
        counters: 1,
        listed: Some(2),
        hearing: true,
        ..BASE
    },
    Founding {
        name: "listed-2-wiped-twice",
        what: "two founders are listed, and both are wiped, one more than the bound allows: two clusters must be found",
        founders: votes_for_listed_founders(2),
        identities: 4,
        candidates: 4,
        deaths: 2,
        replacements: 2,
        listed: Some(2),
        hearing: true,
        ..CONTROL
    },
    Founding {
        name: "machines-3-grown",
        what: "machines = 3, and a fourth boots while they vote: two clusters must be found",
        founders: majority_of(3),
        identities: 4,
        hearing: true,
        ..CONTROL
    },
    Founding {
        name: "control-unlisted-vote",
        what: "two founders are listed, and two more machines vote all the same",
        founders: votes_for_listed_founders(2),
        identities: 4,
        listed: Some(2),
        hearing: true,
        control: Control::UnlistedVote,
        ..CONTROL
    },
    Founding {
        name: "control-other-lists",
        what: "two machines list themselves, and two others that are cut off from them list themselves",
        founders: votes_for_listed_founders(2),
        identities: 4,
        listed: Some(2),
        hearing: true,
        halves: true,
        control: Control::OtherLists,
        ..CONTROL
    },
    Founding {
        name: "control-promise-forgotten",
        what: "a restart forgets the promise",
        control: Control::PromiseForgotten,
        ..CONTROL
    },
    Founding {
        name: "control-ballot-reused",
        what: "a restart proposes another certificate under the same ballot",
        control: Control::BallotReused,
        counters: 2,
        ..CONTROL
    },
    Founding {
        name: "control-votes-ignored",
        what: "a proposer ignores what others voted for",
        control: Control::VotesIgnored,
        ..CONTROL
    },
    Founding {
        name: "control-published-first",
        what: "moves are published before they are synced",
        control: Control::PublishedFirst,
        ..CONTROL
    },
    Founding {
        name: "control-lowest-identity",
        what: "the lowest identity in a large enough view founds",
        control: Control::LowestIdentity,
        ..CONTROL
    },
    Founding {
        name: "control-leader-key",
        what: "whoever sees no leader writes itself, and the last writer wins",
        control: Control::LeaderKey,
        ..CONTROL
    },
    Founding {
        name: "control-no-door",
        what: "three machines, and later a fourth, with a token that founds for ever: two clusters must be found",
        identities: 4,
        late: 1,
        hearing: true,
        control: Control::NoDoor,
        ..CONTROL
    },
    Founding {
        name: "control-no-live-check",
        what: "votes are cast for a CA that its voter did not see served",
        control: Control::NoLiveCheck,
        remakes: true,
        ..CONTROL
    },
];
