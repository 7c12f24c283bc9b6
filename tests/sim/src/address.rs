//! The floating address: the task that competes for its Lease, and the interface that holds it. Mirrors
//! `engine/address/floating.rs`.

use std::time::Duration;

use muster_core::decide::{AddressSeen, address};
use muster_core::k3s::lease::{FLOATS, LeaseTracker};
use muster_core::types::Known;

use crate::control::Control;
use crate::machine::Machine;
use crate::world::World;

const LEASE_INTERVAL: Duration = Duration::from_millis(500);

/// The state of the floating address on one machine.
#[derive(Debug, Default)]
pub struct Floating {
    /// The Lease as the agent last read it, while the agent competes for the address.
    works: Option<LeaseTracker>,
    /// The time of the next Lease check.
    pub next: Option<Duration>,
    /// When the address really expires on the interface. The kernel keeps it there even if the agent dies.
    held: Duration,
    /// The cluster whose Lease granted the address.
    cluster: Option<usize>,
    /// When the local API last answered.
    reached: Duration,
}

impl Floating {
    /// Returns the state after a restart of the agent.
    pub fn restart(self) -> Self {
        Self { works: None, next: None, ..self }
    }
}

impl World {
    /// The address as a machine's agent sees it; `None` without a floating address.
    pub fn address_seen(&self, number: u8) -> Option<AddressSeen> {
        let at = usize::from(number) - 1;
        self.settings[at].floating_address?;
        Some(AddressSeen { works: self.machines[at].healer.floating.works.is_some(), balancers: false })
    }

    /// Competes for the address, or releases it: first on the interface, then the Lease.
    pub fn hold_address(&mut self, number: u8, may: bool) {
        let (now, me) = (self.now, self.identity_of(number));
        let floating = &mut self.machine(number).healer.floating;
        if may {
            (floating.works, floating.next) = (Some(LeaseTracker::of(FLOATS)), Some(now));
            return;
        }
        if floating.works.take().is_none() {
            return;
        }
        (floating.next, floating.held) = (None, Duration::ZERO);
        if let Some(cluster) = self.api(number)
            && let Some(lease) = self.etcds[cluster].kube.address.as_mut().filter(|lease| lease.holder == me)
        {
            lease.holder.clear();
        }
    }

    /// Checks the Lease once and updates the interface.
    pub fn observe_address(&mut self, number: u8) {
        let (now, clock, me) = (self.now, self.clock(number), self.identity_of(number));
        let Some(mut memory) = self.machine(number).healer.floating.works.take() else { return };
        let cluster = self.api(number);
        let (lease, _) = self.look_at_lease(number, &mut memory, |kube| &mut kube.address);
        let until = match address::until(&lease, &me) {
            // The broken agent keeps the address while it cannot read the Lease.
            Known::Unknown(_) if self.control == Control::AddressKept => Some(FLOATS.acts),
            Known::Unknown(_) => None,
            Known::Yes(until) => Some(Duration::from_secs(until.saturating_sub(clock).as_secs())),
            Known::Absent => Some(Duration::ZERO),
        };
        let floating = &mut self.machine(number).healer.floating;
        if cluster.is_some() {
            (floating.reached, floating.cluster) = (now, cluster);
        }
        let had = floating.held > now;
        (floating.works, floating.next) = (Some(memory), Some(now + LEASE_INTERVAL));
        if let Some(until) = until {
            floating.held = now + until;
        }
        let has = floating.held > now;
        if has && !had {
            self.coverage.remedy("address-taken");
            self.say(number, || "has the floating address".to_owned());
        }
    }

    fn has_address(&self, machine: &Machine) -> bool {
        machine.up && machine.paused.is_none() && machine.healer.floating.held > self.now
    }

    /// Whether a machine holds the floating address, if one is configured.
    pub fn is_address_held(&self) -> bool {
        self.settings[0].floating_address.is_none() || self.machines.iter().any(|one| self.has_address(one))
    }

    /// Reports two machines that hold the address, or one that holds it long after its API last served.
    pub fn wrong_holder(&self) -> Option<String> {
        let mut having = self.machines.iter().filter(|machine| self.has_address(machine));
        let late = |machine: &&Machine| self.now - machine.healer.floating.reached > FLOATS.duration;
        if let Some(late) = having.clone().find(late) {
            return Some(format!("node{} has the floating address, and its API is away", late.number));
        }
        let first = having.next()?;
        // Two clusters have a Lease each, and an address outlives its cluster until its lifetime ends.
        let second = having.find(|second| first.healer.floating.cluster == second.healer.floating.cluster)?;
        Some(format!("node{} and node{} both have the floating address", first.number, second.number))
    }
}
