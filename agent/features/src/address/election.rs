//! Chooses the holder of the floating address on the LAN itself, without the API and without gossip.
//!
//! - The holder sends its rank once a second.
//! - If it falls silent, the others ask who has the address. A kernel answers that even if Muster is stopped.
//! - If nobody answers, the best machine takes the address.
//! - A machine with a higher rank bids. The holder removes the address, and then reports that it is free. Worse
//!   machines leave it to the bidder, or two of them could pass it back and forth without end.
//!
//! **Two machines hold the address only while frames between them are lost.** When they hear each other again, the
//! one with the lower rank removes it.

use std::time::Duration;

/// How often the holder sends its rank.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel removes the address this long after the last heartbeat, so that a Muster that hangs loses it.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(4);
/// After this silence a machine asks who has the address.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_100);
const QUESTION_INTERVAL: Duration = Duration::from_millis(200);
/// The address is free when so many questions in a row have no answer.
const QUESTION_COUNT: u32 = 5;
/// How long a holder keeps the rank of a working API. This outlasts most elections of etcd.
const API_GRACE: Duration = Duration::from_secs(8);
/// A machine that has released the address takes it back if it is still free after this time.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// A holder first lets its clients finish, and a bidder that has become worse then waits for better machines.
const BID_LIFETIME: Duration = Duration::from_millis(1_600);
/// How long a holder tolerates a second one that does not give way. If both count, one has to count longer.
const RIVAL_TIMEOUTS: [Duration; 2] = [Duration::from_secs(4), Duration::from_secs(6)];
/// How many heartbeats of a new holder tell the neighbours where the address is.
const ANNOUNCEMENT_COUNT: u32 = 3;
/// Machines of one rank take a free address this far apart, so that the first one stops the others.
const POSITION_DELAY: Duration = Duration::from_millis(60);
const LAST_POSITION: u32 = 4;

/// The address of a network card.
pub type Hardware = [u8; 6];

/// What a machine offers to the clients of the address, the most important fact first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fitness {
    /// Whether it is a balancer that reaches an API.
    pub balances: bool,
    /// Whether its web ports work. `None` while that is changing.
    pub is_web_open: Option<bool>,
    /// False if it is about to stop or to leave.
    pub stays: bool,
    /// Whether its k3s runs, and so its kube-proxy.
    pub runs_k3s: bool,
    pub has_api: bool,
    /// Its position among the machines of its kind, by address.
    pub position: u32,
}

impl Fitness {
    /// The rank that is proven.
    fn rank(self) -> Rank {
        let facts = [self.balances, self.is_web_open == Some(true), self.stays, self.runs_k3s, self.has_api];
        Rank(facts.into_iter().fold(0, |bits, fact| bits << 1 | u8::from(fact)))
    }

    /// How long this machine leaves a free address to better ones.
    fn delay(self) -> Duration {
        let lacks_web = !self.balances && self.is_web_open != Some(true);
        let is_impaired = !(self.stays && self.has_api);
        let flaws = u32::from(lacks_web) + u32::from(is_impaired);

        POSITION_DELAY * (flaws * (LAST_POSITION + 1) + self.position.min(LAST_POSITION))
    }
}

/// A [`Fitness`] as one number. It is sent to other versions, so its bits keep their meaning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(u8);

/// Every message is also a question for the address, which the kernel of any holder answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    Asks,
    Holds(Rank),
    Bids(Rank),
    Released,
}

impl Message {
    pub fn encode(self) -> [u8; 2] {
        match self {
            Self::Asks => [0, 0],
            Self::Holds(Rank(rank)) => [1, rank],
            Self::Bids(Rank(rank)) => [2, rank],
            Self::Released => [3, 0],
        }
    }

    pub fn decode([kind, rank]: [u8; 2]) -> Self {
        match kind {
            1 => Self::Holds(Rank(rank)),
            2 => Self::Bids(Rank(rank)),
            3 => Self::Released,
            _ => Self::Asks,
        }
    }
}

/// A frame from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// A message from a Muster of this cluster.
    Message(Hardware, Message),
    /// Any other frame which shows that its sender has the address.
    InUse(Hardware),
}

/// Who has the address, as far as one machine knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    This,
    /// A machine that takes part in the election.
    Peer(Hardware),
    /// A machine that only answers at the address: its Muster is stopped or older, or it is a stranger.
    Mute(Hardware),
}

/// What a machine sends now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Output {
    pub message: Option<Message>,
    /// Whether it then tells the neighbours that the address is here.
    pub announces: bool,
}

#[derive(Debug, Clone, Copy)]
struct OtherHolder {
    hardware: Hardware,
    is_peer: bool,
    /// Since when some other machine has had the address without a break.
    since: Duration,
    heard_at: Duration,
}

/// One machine's part in the election. Each round calls [`Self::decide`], changes the card, and calls
/// [`Self::speak`].
#[derive(Debug)]
pub struct Election {
    own: Hardware,
    /// Whether Keepalived changes the card. That takes seconds, so this machine takes the address before its holder
    /// removes it.
    is_delegated: bool,
    /// `None` while this machine only watches.
    fitness: Option<Fitness>,
    had_api_at: Option<Duration>,
    wants: bool,
    /// Whether the address was on the card at the end of the last round.
    is_held: bool,
    is_handing_over: bool,
    other: Option<OtherHolder>,
    /// By when a holder that has hung since its last heartbeat has lost the address.
    expires_by: Duration,
    free_at: Option<Duration>,
    unanswered: u32,
    /// When the next heartbeat or question is due.
    speaks_at: Duration,
    owes_bid: bool,
    /// Until when a holder may release the address because of this machine's last bid.
    bid_ends_at: Duration,
    /// Until when a release may be meant for a better machine that has bid.
    outbid_until: Duration,
    sent_rank: Rank,
    announcements_left: u32,
}

impl Election {
    /// A machine that has the address from an earlier run keeps it.
    pub fn new(now: Duration, own: Hardware, is_delegated: bool, is_held: bool) -> Self {
        Self {
            own,
            is_delegated,
            fitness: None,
            had_api_at: is_held.then_some(now),
            wants: is_held,
            is_held,
            is_handing_over: false,
            other: None,
            expires_by: Duration::ZERO,
            free_at: None,
            unanswered: 0,
            speaks_at: now,
            owes_bid: false,
            bid_ends_at: Duration::ZERO,
            outbid_until: Duration::ZERO,
            sent_rank: Rank::default(),
            announcements_left: 0,
        }
    }

    /// Whether the address belongs on this machine's card.
    pub fn decide(
        &mut self,
        now: Duration,
        fitness: Option<Fitness>,
        is_held: bool,
        heard: &[Heard],
    ) -> bool {
        if [self.fitness, fitness].iter().flatten().any(|fitness| fitness.has_api) {
            self.had_api_at = Some(now);
        }
        self.fitness = fitness;

        // The kernel or Keepalived has removed it, and another machine may have it by now.
        if self.wants && self.is_held && !is_held {
            (self.wants, self.is_held) = (false, false);
        }
        for frame in heard {
            self.hear(now, *frame);
        }

        self.wants = fitness.is_some() && (self.wants || self.takes_at().is_some_and(|at| now >= at));
        if self.wants {
            (self.free_at, self.is_handing_over) = (None, false);
        }
        self.wants
    }

    pub fn speak(&mut self, now: Duration, is_held: bool) -> Output {
        let was_held = std::mem::replace(&mut self.is_held, is_held);
        if self.wants && is_held {
            if !was_held {
                (self.other, self.speaks_at, self.announcements_left) = (None, now, ANNOUNCEMENT_COUNT);
            }
            return self.heartbeat(now);
        }

        let message = if was_held && !is_held && !self.has_rival(now) {
            (self.other, self.free_at, self.is_handing_over) = (None, Some(now + HANDOVER_TIMEOUT), true);
            Some(Message::Released)
        } else if std::mem::take(&mut self.owes_bid) {
            self.bid_ends_at = now + BID_LIFETIME;
            self.fitness.map(|fitness| Message::Bids(fitness.rank()))
        } else {
            self.ask(now)
        };
        Output { message, announces: false }
    }

    /// When the next round is due, unless a frame arrives or the fitness changes.
    pub fn next_round(&self) -> Duration {
        self.takes_at().map_or(self.speaks_at, |at| at.min(self.speaks_at))
    }

    pub fn holder(&self) -> Option<Holder> {
        if self.is_held {
            return Some(Holder::This);
        }
        self.other.map(|other| if other.is_peer { Holder::Peer } else { Holder::Mute }(other.hardware))
    }

    /// Whether another machine has just shown that it has the address.
    pub fn has_rival(&self, now: Duration) -> bool {
        self.other.is_some_and(|other| now < other.heard_at + 2 * HEARTBEAT_INTERVAL)
    }

    /// Whether the address may be left without a holder if this machine stopped now: it has released it, or bid for it.
    pub fn is_handing_over(&self, now: Duration) -> bool {
        let has_bid = !self.is_held && now < self.bid_ends_at;
        (self.is_handing_over || has_bid) && self.fitness.is_some()
    }

    fn takes_at(&self) -> Option<Duration> {
        if self.wants {
            return None;
        }
        Some(self.free_at? + self.fitness?.delay())
    }

    /// A holder gets the benefit of the doubt, and a bidder does not. So the address does not follow whichever
    /// machine notices a change first.
    fn holder_rank(&self, now: Duration) -> Rank {
        let Some(fitness) = self.fitness else { return Rank::default() };
        let is_web_open = Some(fitness.is_web_open != Some(false));

        Fitness { is_web_open, has_api: self.had_api_lately(now), ..fitness }.rank()
    }

    fn had_api_lately(&self, now: Duration) -> bool {
        self.had_api_at.is_some_and(|at| now < at + API_GRACE)
    }

    fn hear(&mut self, now: Duration, frame: Heard) {
        match frame {
            Heard::Message(_, Message::Asks) => {}
            Heard::Message(from, Message::Holds(rank)) => self.hear_holder(now, from, Some(rank)),
            Heard::Message(_, Message::Bids(rank)) => {
                self.wants &= rank <= self.holder_rank(now);
                if self.fitness.is_some_and(|own| own.rank() < rank) {
                    self.outbid_until = now + BID_LIFETIME;
                }
            }
            Heard::Message(_, Message::Released) if self.wants => self.speaks_at = now,
            Heard::Message(_, Message::Released) => {
                let free_at = if now < self.outbid_until { now + HANDOVER_TIMEOUT } else { now };
                (self.other, self.free_at) = (None, Some(free_at));
            }
            Heard::InUse(from) => {
                let follows_heartbeat =
                    |other: OtherHolder| other.is_peer && now < other.heard_at + HEARTBEAT_INTERVAL / 2;
                if !self.other.is_some_and(follows_heartbeat) {
                    self.hear_holder(now, from, None);
                }
            }
        }
    }

    fn hear_holder(&mut self, now: Duration, from: Hardware, rank: Option<Rank>) {
        let known = if self.has_rival(now) { self.other } else { None };
        let since = known.map_or(now, |other| other.since);
        // A machine with two cards in one network answers on both.
        let hardware = match known {
            Some(other) if rank.is_none() => other.hardware,
            _ => from,
        };
        self.other = Some(OtherHolder { hardware, is_peer: rank.is_some(), since, heard_at: now });
        (self.free_at, self.unanswered, self.is_handing_over) = (None, 0, false);

        if self.wants && self.is_held {
            // Keepalived breaks a tie itself. If this election chose the other machine, both would give way.
            let own = (self.holder_rank(now), self.is_delegated || self.own < from);
            let is_outranked = rank.is_some_and(|rank| (rank, true) > own);
            let is_outlasted = now >= since + RIVAL_TIMEOUTS[usize::from(self.own < from)];
            if !is_outranked && !is_outlasted {
                // The rival may have drawn the neighbours to itself.
                self.announcements_left = ANNOUNCEMENT_COUNT;
                if known.is_none() {
                    self.speaks_at = now;
                }
                return;
            }
        }

        let is_better = rank.zip(self.fitness).is_some_and(|(rank, fitness)| fitness.rank() > rank);
        self.wants = is_better && self.is_delegated;
        self.owes_bid = is_better && !self.is_delegated;

        if rank.is_some() {
            self.expires_by = now + ADDRESS_LIFETIME + HEARTBEAT_INTERVAL;
        }
        let may_expire = rank.is_none() && now < self.expires_by;
        self.speaks_at = now + if may_expire { QUESTION_INTERVAL } else { HEARTBEAT_TIMEOUT };
    }

    fn heartbeat(&mut self, now: Duration) -> Output {
        let rank = self.holder_rank(now);
        if now < self.speaks_at && rank == self.sent_rank {
            return Output::default();
        }
        (self.speaks_at, self.sent_rank, self.unanswered) = (now + HEARTBEAT_INTERVAL, rank, 0);

        // A holder without an API may be cut off from a better one, and must not draw that one's clients away.
        let announces = self.announcements_left > 0 || self.had_api_lately(now);
        self.announcements_left = self.announcements_left.saturating_sub(1);
        Output { message: Some(Message::Holds(rank)), announces }
    }

    fn ask(&mut self, now: Duration) -> Option<Message> {
        if now < self.speaks_at {
            return None;
        }

        self.unanswered = self.unanswered.saturating_add(1);
        if self.unanswered < QUESTION_COUNT {
            self.speaks_at = now + QUESTION_INTERVAL;
        } else {
            self.speaks_at = now + HEARTBEAT_INTERVAL;
            self.other = None;
            self.free_at.get_or_insert(now + POSITION_DELAY);
        }
        Some(Message::Asks)
    }
}

#[cfg(test)]
mod tests;
