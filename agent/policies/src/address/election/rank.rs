//! Computes a machine's rank (its priority) in the election for the floating address, from what it offers clients.

use std::time::Duration;

use muster_core::types::Instant;
use serde::{Deserialize, Serialize};

/// How long a holder keeps its rank after its API has failed. This outlasts most leader elections of etcd.
const API_GRACE: Duration = Duration::from_secs(8);
/// How long a machine ranks last after others could not reach the address on it. Each further failure doubles that.
const FIRST_DEMOTION: Duration = Duration::from_secs(60);
const MAX_DEMOTION: Duration = Duration::from_secs(16 * 60);

/// A machine's fitness to hold the address, with the most important fact first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fitness {
    /// Whether the machine is a load balancer that reaches an API server.
    pub is_working_balancer: bool,
    /// Whether its ingress ports work. `None` while that is changing.
    pub is_web_open: Option<bool>,
    /// False if it is about to stop or to leave.
    pub is_staying: bool,
    /// Whether its k3s runs, and so its kube-proxy.
    pub runs_k3s: bool,
    pub has_api: bool,
}

/// VRRP's priority: one bit for each fact of a [`Fitness`]. Other versions read it, so the bits keep their meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank(pub u8);

impl Rank {
    /// The highest bit, above the five of `Fitness`. It is set unless the machine is demoted, and so ranks last.
    pub const REACHABLE: u8 = 1 << 5;

    pub(super) fn is_demoted(self) -> bool {
        self.0 & Self::REACHABLE == 0
    }
}

#[derive(Debug, Default)]
pub(super) struct Ranking {
    fitness: Option<Fitness>,
    had_api_at: Option<Instant>,
    demotion: Duration,
    demoted_until: Instant,
}

impl Ranking {
    pub(super) fn new(now: Instant, holds_address: bool) -> Self {
        Self { had_api_at: holds_address.then_some(now), ..Self::default() }
    }

    pub(super) fn update(&mut self, now: Instant, fitness: Option<Fitness>) {
        let had_api_until_now = self.fitness.is_some_and(|previous| previous.has_api);
        if had_api_until_now || fitness.is_some_and(|current| current.has_api) {
            self.had_api_at = Some(now);
        }
        self.fitness = fitness;
    }

    /// Records whether the others reach the address on this machine. If not, the machine is demoted, with backoff.
    pub(super) fn record_reachability(&mut self, now: Instant, is_reached: Option<bool>) {
        let Some(is_reached) = is_reached else { return };
        let is_demoted = now < self.demoted_until;
        if is_reached {
            self.demotion = Duration::ZERO;
        } else if !is_demoted {
            self.demotion = (2 * self.demotion).clamp(FIRST_DEMOTION, MAX_DEMOTION);
        }
        // A success ends the demotion now. A failure during a demotion restarts it, with the same length.
        self.demoted_until = now + self.demotion;
    }

    /// This machine's rank as a candidate, which counts only the facts that are certain now.
    pub(super) fn as_candidate(&self, now: Instant) -> Option<Rank> {
        Some(self.rank(now, self.fitness?))
    }

    /// This machine's rank as the holder, which gets the benefit of the doubt about its web ports and its API.
    /// Otherwise the address would move just because the holder noticed a change before the others.
    pub(super) fn as_holder(&self, now: Instant) -> Option<Rank> {
        let fitness = self.fitness?;
        let is_web_open = Some(fitness.is_web_open != Some(false));
        let has_api = self.had_api_at.is_some_and(|at| now < at + API_GRACE);

        Some(self.rank(now, Fitness { is_web_open, has_api, ..fitness }))
    }

    fn rank(&self, now: Instant, fitness: Fitness) -> Rank {
        let Fitness { is_working_balancer, is_web_open, is_staying, runs_k3s, has_api } = fitness;
        let is_reachable = now >= self.demoted_until;
        // From the highest bit to the lowest.
        let facts =
            [is_reachable, is_working_balancer, is_web_open == Some(true), is_staying, runs_k3s, has_api];

        Rank(facts.into_iter().fold(0, |bits, fact| bits << 1 | u8::from(fact)))
    }
}
