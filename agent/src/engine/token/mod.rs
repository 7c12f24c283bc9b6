//! Changes of the cluster token.

pub(super) mod handover;
pub(super) mod old_tokens;
pub(super) mod rotation;
