//! Other versions of k3s and of Muster, and reboots.

pub(super) mod ageing;
mod maintenance;
pub(super) mod mixed;
mod reboots;
mod removed_flag;
mod rollback;
pub(super) mod upgrade;
mod uplink;
mod wait_for;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    upgrade::SCENARIOS,
    removed_flag::SCENARIOS,
    rollback::SCENARIOS,
    uplink::SCENARIOS,
    mixed::SCENARIOS,
    ageing::SCENARIOS,
    maintenance::SCENARIOS,
    reboots::SCENARIOS,
    wait_for::SCENARIOS,
];
