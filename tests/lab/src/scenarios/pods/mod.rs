//! Pods, their network and their volumes.

pub(super) mod emptied_disk;
mod ingress;
mod load_balancer;
mod moved_volume;
mod other_cni;
mod pod_network;
pub(super) mod pod_test;
mod spread_add_ons;
mod volume_recipe;
pub(super) mod volumes;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    pod_test::SCENARIOS,
    pod_network::SCENARIOS,
    ingress::SCENARIOS,
    load_balancer::SCENARIOS,
    other_cni::SCENARIOS,
    spread_add_ons::SCENARIOS,
    volumes::SCENARIOS,
    emptied_disk::SCENARIOS,
    volume_recipe::SCENARIOS,
    moved_volume::SCENARIOS,
];
