//! Holds back the remedies that need the admission policy for Nodes.

use muster_core::decide::heal::Remedy;

use super::survey::Surveyor;

/// Without the policy, a machine would be drained for an order that it ignores. And any agent could have written
/// the silence, the instance or the address by which a Node is judged gone.
pub(in crate::engine) async fn check(
    surveyor: &Surveyor,
    own_name: &str,
    remedy: &Remedy,
) -> anyhow::Result<()> {
    let gives_order = matches!(remedy, Remedy::Promote { .. } | Remedy::Reboot { .. });
    let trusts_node =
        matches!(remedy, Remedy::MarkSilent { .. } | Remedy::Free { .. } | Remedy::Forget { .. });
    if !gives_order && !trusts_node {
        return Ok(());
    }

    let api = surveyor.reader().required("this server has no admin certificate yet")?;
    api.require_protection(own_name).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    #[test]
    fn only_the_remedies_that_give_orders_or_trust_a_node_wait_for_the_policy() {
        let name = || "node2".to_owned();
        let remedies = [
            (Remedy::Reboot { name: name(), forced: false }, true),
            (Remedy::Forget { name: name(), uid: "uid".to_owned() }, true),
            (Remedy::Settle { name: name() }, false),
        ];
        for has_policy in [true, false] {
            // Without the policy, the API accepts the probe.
            let api = if has_policy { Idle(|_, _| None) } else { Idle(|_, _| Some(reply(200, "{}"))) };
            Machine::new(api).call_engine(async |real, _| {
                for (remedy, needs_policy) in &remedies {
                    let is_allowed = check(&real.surveyor(), &real.node.name, remedy).await.is_ok();
                    assert_eq!(is_allowed, has_policy || !needs_policy, "{remedy:?}");
                }
            });
        }
    }
}
