//! What each feature supplies in its `stories.rs`.

use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::heal::NodeSeen;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::gossip::{Claim, Peer};
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::types::Known;
use muster_sys::edge::http::HttpResponse;

use super::api::Request;
use super::outside::Outside;
use crate::engine::driver::Driver;

/// The world around one driver. Node 1 holds both Leases, next to two servers.
///
/// A call has a name such as `write etc/a.conf`, `run systemctl reboot` or `PATCH /api/v1/nodes/node2`.
pub trait Story: Sized + Send + 'static {
    type Driver: Driver;
    /// Every step of its stories, with the restarts and remedies that it asks of the core.
    const STEPS: &[Expected];
    const FACTS: &[OwnFact] = &[];
    /// The beginnings of the effects whose failure need be neither reported nor retried. The goal is still checked.
    /// With ` #2` at its end, a name means only the second such call.
    const BEST_EFFORT: &[&str] = &[];

    /// The states from which it must reach its goal.
    fn list() -> Vec<Self>;
    /// Whether the test fails and crashes this call.
    fn is_effect(call: &str) -> bool {
        !call.starts_with("GET ")
    }

    /// Puts its files and objects in place, once.
    fn prepare(&mut self, _outside: &mut Outside, _record: &mut Record) {}
    /// Comes at each start of Muster.
    fn configure(&mut self, _outside: &Outside, _settings: &mut Settings) {}
    /// Changes what the core reads in a tick.
    fn edit_readings(&mut self, _outside: &Outside, _readings: &mut Readings) {}

    /// Whether a connection for this request is accepted at all.
    fn is_listening(&self, _request: &Request) -> bool {
        true
    }
    /// `None` leaves the request to the API's objects. At any other port, nothing then listens.
    fn answer(&mut self, _outside: &mut Outside, _request: &Request) -> Option<HttpResponse> {
        None
    }
    /// Returns the standard output, or `None` if there is no such command.
    fn run_command(&mut self, _outside: &mut Outside, _line: &str) -> Option<String> {
        None
    }
    /// Changes the world after Muster has decided on one of the driver's steps, and before it takes that step.
    fn precede_step(&mut self, _outside: &mut Outside, _step: &Act) {}
    fn follow_core(&mut self, _outside: &mut Outside, _act: &Act, _seen: &Observed) {}
    /// Plays Kubernetes and the other machines, which have heard this claim.
    fn pass_time(&mut self, _outside: &mut Outside, _claim: &Claim, _seen: &Observed) {}
    /// For a goal that only a person sees.
    fn read_status(&mut self, _status: &Status) {}

    fn is_at_goal(&self, outside: &Outside) -> bool;
    /// Its invariant. It is checked before every effect, and after every tick.
    fn is_safe(&self, outside: &Outside) -> bool;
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
    /// The success of the core's first step, which configures k3s.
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
    seen.now.since_origin().as_secs() % 30 == 20
}

pub fn claims_of(readings: &mut Readings) -> impl Iterator<Item = &mut Claim> {
    Arc::make_mut(&mut readings.peers).peers.values_mut().map(Peer::claim_mut)
}

pub fn nodes_of(readings: &mut Readings) -> &mut [NodeSeen] {
    let Known::Yes(nodes) = &mut readings.heal.survey.nodes else { panic!("the Nodes are listed") };
    nodes
}
