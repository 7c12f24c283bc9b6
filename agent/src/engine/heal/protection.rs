//! Holds back the remedies that need the admission policy for Nodes.

use muster_core::decide::heal::Remedy;

use crate::engine::RealWorld;

impl RealWorld {
    /// Without the policy, a machine would be drained for an order that it ignores. And any agent could have written
    /// the silence, the instance or the address by which a Node is judged gone.
    pub(in crate::engine) async fn check_protection(&self, remedy: &Remedy) -> anyhow::Result<()> {
        let gives_order = matches!(remedy, Remedy::Promote { .. } | Remedy::Reboot { .. });
        let trusts_node =
            matches!(remedy, Remedy::MarkSilent { .. } | Remedy::Free { .. } | Remedy::Forget { .. });
        if !gives_order && !trusts_node {
            return Ok(());
        }

        let surveyor = self.surveyor();
        let api = surveyor.reader().required("this server has no admin certificate yet")?;
        api.require_protection(&self.node.name).await
    }
}
