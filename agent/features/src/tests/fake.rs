//! What each feature supplies in its `fake.rs`, so that `every_feature.rs` can run it.

use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::heal::NodeSeen;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::feature::Feature;
use muster_core::gossip::{Claim, Peer};
use muster_core::ledger::Record;
use muster_core::types::Known;

/// A feature's driver, and the part of the world that it changes. Node 1 holds both Leases, next to two servers.
pub trait Fake: Sized {
    type Feature: Feature;
    /// Every step of its stories, with the restarts and remedies that it asks of the kernel.
    const STEPS: &[Expected];
    const FACTS: &[OwnFact];

    /// The states from which it must reach its goal.
    fn list_stories() -> Vec<Self>;
    fn prepare(&self, _record: &mut Record, _settings: &mut Settings) {}

    /// Returns its facts, and adds its part to the kernel's.
    fn read(&mut self, readings: &mut Readings) -> Self::Feature;
    fn perform(&mut self, step: <Self::Feature as Feature>::Step, seen: &Observed);
    fn follow_kernel(&mut self, _act: &Act, _seen: &Observed) {}
    /// Plays background work and the other machines, which have heard this claim.
    fn pass_time(&mut self, _claim: &Claim, _seen: &Observed) {}
    /// Drops what a driver keeps in memory.
    fn crash(&mut self) {}

    fn is_at_goal(&self) -> bool;
    /// Its invariant. It is checked after every step and every tick.
    fn is_safe(&self) -> bool;
}

pub struct OwnFact {
    pub name: &'static str,
    pub make_unknown: fn(&mut Readings),
}

/// What the test can take away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Members,
    Nodes,
    /// The healer's Lease.
    Lease,
    /// The Lease for restarts.
    Turn,
    /// The answers that a guard gets just before the step.
    Answers,
    /// The success of the kernel's first step, which configures k3s.
    Configuration,
    Own(&'static str),
}

#[derive(Debug, PartialEq, Eq)]
pub struct Expected {
    /// A part of the step's `Debug` text.
    pub name: &'static str,
    /// It waits while one of these is missing, and for nothing else.
    pub needs: &'static [Need],
    pub runs_in_pause: bool,
}

impl Expected {
    pub const fn new(name: &'static str, needs: &'static [Need]) -> Self {
        Self { name, needs, runs_in_pause: false }
    }

    pub const fn also_in_pause(self) -> Self {
        Self { runs_in_pause: true, ..self }
    }
}

/// The other machines are slow, so that a step that does not wait for them comes too early.
pub fn peers_act(seen: &Observed) -> bool {
    seen.now.as_secs() % 30 == 20
}

pub fn claims_of(readings: &mut Readings) -> impl Iterator<Item = &mut Claim> {
    Arc::make_mut(&mut readings.peers).peers.values_mut().map(Peer::claim_mut)
}

pub fn nodes_of(readings: &mut Readings) -> &mut [NodeSeen] {
    let Known::Yes(nodes) = &mut readings.heal.survey.nodes else { panic!("the Nodes are listed") };
    nodes
}
