//! Plans the routing rules that keep pods and local users away from a cloud's metadata service.
//!
//! Every machine gets them, because Muster cannot know what access a pod would gain from the machine's user-data
//! and cloud identity.

use muster_core::types::Known;
use muster_sys::edge::net::metadata_block::MetadataBlock;

use super::{HostAct, RowResult};
use crate::HostFacts;

/// The CNI plugins whose pods send everything through the node's routing, or through a lookup in it.
const ROUTED_PLUGINS: [&str; 4] = ["bridge", "ptp", "cilium-cni", "calico"];

/// `None` for an OS image, because the rules last only until the next boot.
pub(super) fn judge(facts: &HostFacts) -> Option<RowResult> {
    let live = facts.live.as_ref()?;
    Some(match &live.metadata_block {
        Known::Absent => return None,
        Known::Unknown(unread) => RowResult::unknown(unread),
        Known::Yes(MetadataBlock::Complete) => RowResult::ok(describe_reach(&live.cni_plugin)),
        Known::Yes(MetadataBlock::Partial | MetadataBlock::Missing) => {
            RowResult::with_steps("open to pods", vec![HostAct::BlockMetadata(true)])
        }
    })
}

/// Whom a complete block stops.
fn describe_reach(cni_plugin: &Known<String>) -> String {
    let doubt = match cni_plugin {
        Known::Yes(name) if !ROUTED_PLUGINS.contains(&name.as_str()) => format!("the CNI plugin {name}"),
        Known::Unknown(_) => "a CNI plugin whose configuration Muster cannot read".to_owned(),
        Known::Yes(_) | Known::Absent => return "blocked for pods".to_owned(),
    };
    format!("blocked in the node's routing, which pods may bypass with {doubt}")
}

/// Called if `host.skip` turns the block off. Pods then need the service, so the rules are removed at once.
pub(super) fn plan_removal(facts: &HostFacts) -> Vec<HostAct> {
    match facts.live.as_ref().and_then(|live| live.metadata_block.yes()) {
        Some(MetadataBlock::Complete | MetadataBlock::Partial) => vec![HostAct::BlockMetadata(false)],
        Some(MetadataBlock::Missing) | None => Vec::new(),
    }
}

pub(super) fn judge_users(facts: &HostFacts) -> Option<RowResult> {
    Some(match &facts.live.as_ref()?.metadata_users_block {
        Known::Absent => return None,
        Known::Unknown(unread) => RowResult::unknown(unread),
        Known::Yes(MetadataBlock::Complete) => {
            RowResult::ok("blocked for local users, except administrators")
        }
        Known::Yes(MetadataBlock::Partial | MetadataBlock::Missing) => {
            RowResult::with_steps("open to local users", vec![HostAct::CloseMetadataToUsers])
        }
    })
}

pub(super) fn plan_removal_for_users(facts: &HostFacts) -> Vec<HostAct> {
    match facts.live.as_ref().and_then(|live| live.metadata_users_block.yes()) {
        Some(MetadataBlock::Complete | MetadataBlock::Partial) => vec![HostAct::OpenMetadataToUsers],
        Some(MetadataBlock::Missing) | None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use muster_core::profile::METADATA_ROW;

    use super::*;
    use crate::testing::{copy_of, put};
    use crate::{HostPlan, HostRequirements, Scope, Tree, plan, probe_as};

    fn plan_with(block: Known<MetadataBlock>, wanted: &HostRequirements) -> HostPlan {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        let mut facts = probe_as(&Tree::new(tree.path()), Scope::Live);
        facts.live.as_mut().unwrap().metadata_block = block;
        plan(&facts, wanted)
    }

    fn acts(block: MetadataBlock, wanted: &HostRequirements) -> Vec<HostAct> {
        let steps = plan_with(Known::Yes(block), wanted).steps;
        steps.into_iter().filter(|step| step.row == METADATA_ROW).map(|step| step.act).collect()
    }

    fn skipping() -> HostRequirements {
        HostRequirements { skip: [METADATA_ROW.to_owned()].into(), ..HostRequirements::default() }
    }

    #[test]
    fn the_block_is_set_by_default_and_removed_when_its_row_is_skipped() {
        let default = HostRequirements::default();
        assert_eq!(acts(MetadataBlock::Missing, &default), [HostAct::BlockMetadata(true)]);
        assert_eq!(acts(MetadataBlock::Partial, &default), [HostAct::BlockMetadata(true)]);
        assert_eq!(acts(MetadataBlock::Complete, &default), []);

        assert_eq!(acts(MetadataBlock::Missing, &skipping()), []);
        assert_eq!(acts(MetadataBlock::Partial, &skipping()), [HostAct::BlockMetadata(false)]);
        assert_eq!(acts(MetadataBlock::Complete, &skipping()), [HostAct::BlockMetadata(false)]);
    }

    #[test]
    fn the_block_is_claimed_only_for_plugins_that_use_the_nodes_routing() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        for (file, config, expected) in [
            ("10-flannel.conflist", r#"{"plugins":[{"type":"flannel"}]}"#, "blocked for pods"),
            ("05-cilium.conflist", r#"{"plugins":[{"type":"cilium-cni"}]}"#, "blocked for pods"),
            ("00-lan.conf", r#"{"type":"macvlan"}"#, "bypass with the CNI plugin macvlan"),
            ("00-lan.conf", "{", "Muster cannot read"),
        ] {
            put(tree.path(), &format!("/etc/cni/net.d/{file}"), config);
            let live = probe_as(&Tree::new(tree.path()), Scope::Live).live.unwrap();
            let reach = describe_reach(&live.cni_plugin);
            assert!(reach.ends_with(expected), "{file}: {reach}");
        }
    }

    #[test]
    fn a_kernel_without_routing_rules_runs_no_k3s_unless_the_row_is_skipped() {
        let unsupported = || Known::unknown("the routing rules", "Operation not supported");
        assert!(!plan_with(unsupported(), &HostRequirements::default()).may_run());
        assert!(plan_with(unsupported(), &skipping()).may_run());
    }
}
