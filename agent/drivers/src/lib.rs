//! The drivers, which do the I/O of Muster's features. Each module reads the facts for, and performs the steps of,
//! the pure feature with the same name in `muster-policies`. A driver's parts are private to its module, except
//! what the command line needs. Its type `Feature` decides which facts and steps it gets, and it can reach no others.

#![cfg_attr(not(test), deny(clippy::disallowed_types))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod add_on_placement;
mod add_ons;
pub mod address;
mod admin_binding;
mod backups;
mod consent;
mod etcd_space;
mod failover;
mod host_upkeep;
mod k3s_upgrade;
mod kubeconfigs;
mod leftovers;
mod local_volumes;
pub mod manifests;
pub mod muster_upgrade;
mod node_pools;
mod node_protection;
pub mod occupant;
mod other_tools;
mod passwords;
mod pod_tests;
mod pruning;
pub mod reboots;
mod removals;
pub mod revisions;
mod secrets_key;
mod stale_copies;
mod stranded_pods;
mod token;
mod wait_for;

use muster_daemon::engine::DriverList;

pub fn list() -> DriverList {
    DriverList::new(muster_policies::list())
        .with::<revisions::RevisionDriver>()
        .with::<k3s_upgrade::UpgradeDriver>()
        .with::<secrets_key::KeysDriver>()
        .with::<passwords::PasswordDriver>()
        .with::<etcd_space::SpaceDriver>()
        .with::<muster_upgrade::MusterDriver>()
        .with::<reboots::RebootDriver>()
        .with::<backups::BackupDriver>()
        .with::<address::AddressDriver>()
        .with::<host_upkeep::UpkeepDriver>()
        .with::<failover::FailoverDriver>()
        .with::<token::TokenDriver>()
        .with::<admin_binding::BindingDriver>()
        .with::<kubeconfigs::RecordDriver>()
        .with::<removals::RemovalDriver>()
        .with::<local_volumes::VolumeDriver>()
        .with::<add_ons::AddOnDriver>()
        .with::<add_on_placement::PlacementDriver>()
        .with::<stale_copies::StaleCopyDriver>()
        .with::<stranded_pods::StrandedPodDriver>()
        .with::<manifests::ManifestDriver>()
        .with::<pod_tests::PodTestDriver>()
        .with::<pruning::PruningDriver>()
        .with::<leftovers::LeftoverDriver>()
        .with::<node_protection::ProtectionDriver>()
        .with::<node_pools::PoolDriver>()
        .with::<other_tools::ToolDriver>()
        .with::<consent::ConsentDriver>()
        .with::<wait_for::WaitDriver>()
}

#[cfg(test)]
mod tests;
