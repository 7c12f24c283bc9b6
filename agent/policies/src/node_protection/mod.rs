//! Muster takes some orders, such as to leave or to reboot, from labels and annotations on Nodes. This feature
//! keeps a ValidatingAdmissionPolicy in force that lets only administrators set them.
//!
//! Every server maintains the policy, so that it does not depend on the healer's Lease.

mod step;

use muster_core::config::Settings;
use muster_core::feature::{Condition, Feature, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::types::{Rule, Why};

pub use step::Protect;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeProtection {
    /// Whether this server has looked for the policy, and has not found it in force.
    pub is_policy_unconfirmed: bool,
    /// Whether this machine's Node has an order that is ignored because the policy is not in force.
    pub ignores_orders: bool,
}

impl Feature for NodeProtection {
    const NAME: &str = "node_protection";
    const WRITES: &[Write] = step::WRITES;
    type Step = Protect;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<Protect> {
        let is_due = keeps_policy(seen) && seen.own.is_policy_unconfirmed;
        Work::of(is_due.then_some(Protect)).with_reasons(report_ignored_orders(seen))
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.are_orders_ignored = self.is_policy_unconfirmed;
    }
}

/// Whether this server maintains the policy. It does not in a cluster that Muster has not taken over yet.
pub fn keeps_policy(seen: View<'_, NodeProtection>) -> bool {
    seen.core.serves() && seen.record.pending_adoption_step().is_none()
}

fn report_ignored_orders(seen: View<'_, NodeProtection>) -> Option<Why> {
    if !seen.own.ignores_orders {
        return None;
    }
    let detail = format!(
        "{} ignores an order on its Node, because the admission policy muster-node-protection is not in force",
        seen.node.name
    );
    let next = "a server writes the policy and removes the order. Then give it again";
    Some(Why::new(Rule::OrdersUnprotected, detail, next))
}
