//! Output of a running agent: status, decision log, Events, metrics and the status page.

pub(super) mod decisions;
pub(super) mod events;
pub(crate) mod metrics;
pub(super) mod page;
mod publisher;
pub(super) mod reporter;
pub(super) mod vitals;
