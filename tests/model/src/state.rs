//! The explored state: every disk, and everything that was ever published.

/// A ballot: counter and proposer.
pub type Ballot = (u8, u8);

/// A certificate, in canonical form: two proposals of one founder differ by the counter of the ballot that
/// first carried them, two provisional clusters of one founder by their incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value {
    pub founder: u8,
    /// The index of the founder's provisional cluster.
    pub incarnation: u8,
    /// Counter of the ballot under which it was proposed first.
    pub origin: u8,
}

/// The state that a node has on disk and publishes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    /// The promise.
    pub promised: Option<Ballot>,
    /// The vote.
    pub accepted: Option<(Ballot, Value)>,
    /// The proposal, and its certificate.
    pub proposal: Option<(Ballot, Option<Value>)>,
}

/// One identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Node {
    /// Its disk.
    pub disk: Claim,
    /// Highest ballot counter it used, on disk.
    pub counter: u8,
    /// The identities that it recorded on disk, one bit each. All are set from the start unless the model
    /// checks the bound.
    pub heard: u8,
    /// Its provisional cluster, by incarnation.
    pub k3s: Option<u8>,
    /// The certificate it stored, where storing is part of the state.
    pub stored: Option<Value>,
    /// Permanently destroyed.
    pub gone: bool,
    /// The token's last day has passed on this node.
    pub struck: bool,
    /// It voted after that day.
    pub voted_late: bool,
    /// All claims that it ever published, except its initial empty one, sorted. Readers see any of them in
    /// any order.
    pub published: Vec<Claim>,
}

impl Node {
    /// Makes the disk state readable by all nodes, forever.
    pub fn publish(&mut self, claim: Claim) {
        if let Err(place) = self.published.binary_search(&claim)
            && claim != Claim::default()
        {
            self.published.insert(place, claim);
        }
    }
}

/// A violation that shows in one step rather than in a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Flaw {
    /// A certificate was stored that is not chosen.
    StoredUnchosen,
    /// A node saw the votes of a quorum and decided on something other than storing.
    ActedAfterChosen,
    /// A promise or a vote below the promise on disk.
    BelowPromise,
    /// One ballot carried two certificates.
    BallotTwice,
    /// A vote for a CA that its founder does not serve.
    Unserved,
    /// A node that had not taken part began to after the token's last day.
    BeganLate,
    /// No action is possible, ballots are left, and a node has no certificate.
    Stuck,
}

/// The complete state of the model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// By identity.
    pub nodes: Vec<Node>,
    /// The violation in a step, if any.
    pub flaw: Option<Flaw>,
}

impl State {
    /// The part that a node can know: its own disk, the others' published claims, and the CAs that their k3s
    /// serves.
    pub fn visible_to(&self, who: u8) -> Self {
        let visible = |(n, node): (u8, &Node)| match n == who {
            true => Node { published: Vec::new(), ..*node },
            false => Node { published: node.published.clone(), k3s: node.k3s, ..Node::default() },
        };
        Self { nodes: (0..).zip(&self.nodes).map(visible).collect(), flaw: None }
    }

    /// Every value that has `founders` votes under one ballot, over all votes ever published, and every value
    /// stored.
    pub fn clusters(&self, founders: usize) -> Vec<Value> {
        let mut clusters = self.chosen(founders);
        clusters.extend(self.nodes.iter().filter_map(|node| node.stored));
        clusters.sort_unstable();
        clusters.dedup();
        clusters
    }

    /// Every value that has `founders` votes under one ballot.
    pub fn chosen(&self, founders: usize) -> Vec<Value> {
        let mut votes: Vec<(Ballot, Value)> = Vec::new();
        for node in &self.nodes {
            let from = votes.len();
            for vote in node.published.iter().filter_map(|claim| claim.accepted) {
                if !votes[from..].contains(&vote) {
                    votes.push(vote);
                }
            }
        }
        votes.sort_unstable();
        let mut chosen: Vec<Value> = votes
            .chunk_by(|a, b| a == b)
            .filter(|same| same.len() >= founders)
            .map(|same| same[0].1)
            .collect();
        chosen.dedup();
        chosen.sort_unstable();
        chosen.dedup();
        chosen
    }
}

/// One durable move of one node, in canonical form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// Record identities.
    Hear(u8),
    /// Store a certificate.
    Store(Value),
    Promise(Ballot),
    /// Vote.
    Accept(Ballot, Value),
    Nominate(Ballot),
    Propose(Value),
    /// Give the ballot up.
    Withdraw,
    /// Start the provisional cluster.
    Start,
}

/// A transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// A node makes the move that it judged right in some view.
    Move(u8, Step),
    /// The move is published, and a crash loses it from the disk: only under the control that publishes
    /// first.
    Lost(u8, Step),
    /// A node is destroyed permanently.
    Destroy(u8),
    /// The data of a provisional cluster is lost: its next start makes another CA.
    Remake(u8),
    /// The token's last day ends, by the clock of this node.
    Strike(u8),
    /// A restart, where a control makes one matter.
    Restart(u8),
    /// A step that must never happen.
    Broken(Flaw),
}
