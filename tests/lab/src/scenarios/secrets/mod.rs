//! Tokens, keys and certificates.

pub(super) mod encryption;
pub(super) mod expiry;
pub(super) mod leak;
pub(super) mod token;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[token::SCENARIOS, encryption::SCENARIOS, expiry::SCENARIOS];
