//! The policies of Muster's features: everything that it decides beyond cluster membership. Each folder is one
//! [`muster_core::feature::Feature`], and imports no other. A feature only decides. Its driver, which reads the
//! facts and performs the steps, has the same name in `agent/drivers/src/`.
//!
//! Like the core, this crate touches no file, socket, process or clock.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), forbid(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod add_on_placement;
pub mod add_ons;
pub mod address;
pub mod admin_binding;
pub mod backups;
pub mod consent;
pub mod etcd_space;
pub mod failover;
pub mod host_upkeep;
pub mod k3s_upgrade;
pub mod kubeconfigs;
pub mod leftovers;
pub mod local_volumes;
pub mod manifests;
pub mod muster_upgrade;
pub mod node_pools;
pub mod node_protection;
pub mod other_tools;
pub mod passwords;
pub mod pod_tests;
pub mod pruning;
pub mod reboots;
pub mod removals;
pub mod revisions;
pub mod secrets_key;
pub mod stale_copies;
pub mod stranded_pods;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod token;
pub mod wait_for;

use muster_core::feature::Features;

/// All features, with no facts read yet. If two of them need a restart, the earlier one in this list goes first.
pub fn list() -> Features {
    Features::default()
        .with::<revisions::ClusterSettings>()
        .with::<k3s_upgrade::K3sUpgrade>()
        .with::<secrets_key::SecretsKey>()
        .with::<passwords::Passwords>()
        .with::<etcd_space::EtcdSpace>()
        .with::<muster_upgrade::MusterUpgrade>()
        .with::<reboots::Reboots>()
        .with::<backups::Backups>()
        .with::<address::Address>()
        .with::<host_upkeep::HostUpkeep>()
        .with::<failover::Failover>()
        .with::<token::Token>()
        .with::<admin_binding::AdminBinding>()
        .with::<kubeconfigs::Kubeconfigs>()
        .with::<removals::RemovedMachines>()
        .with::<local_volumes::LocalVolumes>()
        .with::<add_ons::AddOns>()
        .with::<add_on_placement::AddOnPlacement>()
        .with::<stale_copies::StaleCopies>()
        .with::<stranded_pods::StrandedPods>()
        .with::<manifests::Manifests>()
        .with::<pod_tests::PodTests>()
        .with::<pruning::Pruning>()
        .with::<leftovers::Leftovers>()
        .with::<node_protection::NodeProtection>()
        .with::<node_pools::NodePools>()
        .with::<other_tools::OtherTools>()
        .with::<consent::Consents>()
        .with::<wait_for::WaitFor>()
}
