//! Failover on purpose: what a client of the cluster sees meanwhile ([`DrillClient`]), and what is kept of it ([`DrillRecord`]). What is off on a
//! machine is [`Hold`](crate::decide::heal::Hold).
//!
//! The command asks, and the agent carries it out: so a drill ends at its time whatever becomes of the command.

mod client;
mod plan;
mod record;

pub use client::{ClientReport, DrillClient};
pub use plan::{Gathering, shortfall};
pub use record::{DrillOutcome, DrillRecord};
