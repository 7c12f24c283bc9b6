//! Deliberate failover. [`DrillClient`] measures the effect on a client of the cluster, and [`DrillRecord`]
//! stores the result. [`DrillRequest`](muster_core::decide::heal::DrillRequest) describes the part that is
//! switched off on a machine.
//!
//! The command writes a request and the agent carries it out, so a drill ends on time even if the command
//! dies.

mod client;
mod plan;
pub(crate) mod record;

pub use client::{ClientReport, DrillClient};
pub use plan::{DrillParticipants, stops_to_lose_quorum};
pub use record::{DrillOutcome, DrillRecord};
