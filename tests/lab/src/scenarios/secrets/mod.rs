//! Tokens, keys and certificates.

mod add_on_placement;
mod api_client;
mod boundaries;
pub(super) mod encryption;
pub(super) mod expiry;
mod forged_orders;
mod kubeconfigs;
pub(super) mod leak;
pub(super) mod lockout;
mod node_watch;
mod removed;
pub(super) mod token;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    token::SCENARIOS,
    encryption::SCENARIOS,
    expiry::SCENARIOS,
    forged_orders::SCENARIOS,
    add_on_placement::SCENARIOS,
    boundaries::SCENARIOS,
    kubeconfigs::SCENARIOS,
    node_watch::SCENARIOS,
];
