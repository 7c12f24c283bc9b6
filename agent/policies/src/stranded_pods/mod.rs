//! Restarts the pods whose IP address is from an earlier pod CIDR of this Node, because no other machine can reach
//! them.

mod step;

use std::net::IpAddr;

use muster_core::feature::{Feature, View, Work};
use muster_core::gossip::Role;
use muster_core::types::{Rule, Unread, Why};

pub use step::RestartPods;

/// The running pods whose address lies outside this Node's pod CIDR.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StrandedPods {
    pub addresses: Vec<IpAddr>,
    /// How many restarts have begun since `addresses` was last empty.
    pub restarts: u32,
    /// Why the last restart has failed.
    pub failure: Option<String>,
    /// Why the addresses are unknown.
    pub unread: Option<Unread>,
}

impl Feature for StrandedPods {
    const NAME: &str = "stranded_pods";
    type Step = RestartPods;
    type Claim = ();

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<RestartPods> {
        let is_due = !seen.own.addresses.is_empty();
        let may_repair = !seen.k3s.damage.is_healing_off && !seen.core.is_paused();
        Work::of((is_due && may_repair).then_some(RestartPods)).with_reasons(report(seen))
    }
}

/// Reports the stranded pods that Muster may not restart, or could not.
fn report(seen: View<'_, StrandedPods>) -> Option<Why> {
    let pods = seen.own;
    let name = &seen.node.name;
    if let Some(unread) = &pods.unread {
        let detail = format!("the addresses of the pods on {name} are not checked: Muster {unread}");
        return Some(Why::new(
            Rule::PodNetwork,
            detail,
            "check that path and its disk: new pods need it, too",
        ));
    }

    let example = pods.addresses.first()?;
    let obstacle = if seen.k3s.damage.is_healing_off {
        "healing.mode is \"off\"".to_owned()
    } else if seen.core.is_paused() {
        "repairs are paused".to_owned()
    } else if let Some(failure) = &pods.failure {
        format!("their restart has failed: {failure}")
    } else if pods.restarts > 1 {
        "a restart has not helped".to_owned()
    } else {
        return None;
    };

    let detail = format!(
        "pods on {name} have unreachable addresses from its earlier range, such as {example}, and {obstacle}"
    );
    let next = format!(
        "delete these pods. To find them: kubectl get pods -A -o wide --field-selector spec.nodeName={name}"
    );
    Some(Why::new(Rule::PodNetwork, detail, next))
}

#[cfg(test)]
mod tests;
