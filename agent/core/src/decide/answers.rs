//! Gives features their read-only `View` of what was observed, and implements `Core`, the trait through which they
//! query Muster's core. The methods are documented on that trait.

use std::borrow::Cow;
use std::time::Duration;

use super::admission::{Refusal, to};
use super::hand_over::{self, pods};
use super::observed::Observed;
use super::{admission, features, group};
use crate::config::Settings;
use crate::decide::admission::{Admitted, Operation};
use crate::decide::heal::{HeldDrain, Order};
use crate::feature::{Core, Feature, View};
use crate::founding::HashedParameters;
use crate::gossip::{Claim, Role};
use crate::types::{Datastore, Hazard, Known, MemberSeen, NodeId, Why};

impl Observed {
    /// The part that every feature sees. It lacks a feature's own facts (`own`), which `view_of` adds.
    pub fn view(&self) -> View<'_> {
        View {
            own: &(),
            now: self.now,
            node: &self.node,
            record: &self.record,
            peers: &self.peers,
            k3s: &self.k3s,
            restart: &self.restart,
            condition: &self.condition,
            nodes: &self.heal.nodes,
            requests: &self.heal.requests,
            discovery: &self.discovery,
            instances: &self.heal.instances,
            core: self,
        }
    }

    /// The part that the feature `F` sees. `None` if `F` is not among the observed features.
    pub fn view_of<F: Feature>(&self) -> Option<View<'_, F>> {
        Some(self.view().with(self.features.get()?))
    }
}

impl Core for Observed {
    fn serves(&self) -> bool {
        Observed::serves(self)
    }

    fn is_ready(&self, role: Role) -> bool {
        Observed::is_ready(self, role)
    }

    fn runs(&self, role: Role) -> bool {
        Observed::runs(self, role)
    }

    fn is_stopped(&self, role: Role) -> bool {
        Observed::is_stopped(self, role)
    }

    fn is_healer(&self) -> bool {
        self.heal.holds_healer_lease(self.now)
    }

    fn running_for(&self) -> Duration {
        self.age(self.watch.muster_started_at)
    }

    fn zone<'a>(&'a self, settings: &'a Settings) -> &'a str {
        Observed::zone(self, settings)
    }

    fn order(&self) -> Known<Order> {
        match self.heal.own.node {
            Known::Yes(()) => self.heal.own.order.map_or(Known::Absent, Known::Yes),
            _ => Known::unknown("this machine's Node", "it was not found"),
        }
    }

    fn describe_firewall(&self) -> Option<Why> {
        self.host.firewall.clone()
    }

    fn parameters(&self) -> &HashedParameters {
        &self.shared_parameters
    }

    fn datastore(&self) -> Datastore {
        Observed::datastore(self)
    }

    fn members(&self) -> &[MemberSeen] {
        self.own_members()
    }

    fn is_voter(&self, id: &NodeId) -> Option<bool> {
        Observed::is_voter(self, id)
    }

    fn knows_current_recovery(&self, claim: &Claim) -> bool {
        Observed::knows_current_recovery(self, claim)
    }

    fn silent_for(&self, claim: &Claim) -> Duration {
        self.age(self.silent_since(claim))
    }

    fn find_join_server(&self) -> Option<&Claim> {
        Observed::find_join_server(self, self.record.certificate.as_ref()?)
    }

    fn find_blocked_drain(&self, name: &str) -> Option<&HeldDrain> {
        self.heal.held_drains.get(name)
    }

    fn is_paused(&self) -> bool {
        Observed::is_paused(self)
    }

    fn hazard(&self, hazard: Hazard) -> Known<Why> {
        admission::hazard(self, hazard)
    }

    fn hazard_in_cluster(&self, hazard: Hazard) -> Known<Why> {
        features::find_hazard(self, hazard)
    }

    fn waits(&self, operation: Operation) -> Option<Cow<'static, str>> {
        admission::find_admission_hold(self, operation)
    }

    fn reason_to_delay_turn_request(&self, operation: Operation) -> Option<Cow<'static, str>> {
        admission::find_wait_before_turn_request(self, operation)
    }

    fn admit_revision(&self, overrides_pause: bool) -> Result<Admitted<to::ChangeSettings>, Refusal> {
        admission::admit_revision(self, overrides_pause)
    }

    fn departing_for(&self) -> Duration {
        self.age(self.heal.since.departure.began_at)
    }

    fn is_unattended(&self) -> bool {
        hand_over::is_unattended(self)
    }

    fn is_short_of_time(&self) -> bool {
        hand_over::is_short_of_time(self)
    }

    fn can_wait_for_pods(&self) -> bool {
        pods::can_wait(self)
    }

    fn has_staying_server(&self) -> bool {
        hand_over::list_staying_servers(self).next().is_some()
    }

    fn refuses_termination(&self) -> bool {
        group::find_objection(self).is_some()
    }
}
