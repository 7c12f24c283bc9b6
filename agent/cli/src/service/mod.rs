//! The commands that units run: the agent itself, and k3s's gate.

pub(super) mod boot;
pub(super) mod gate;
pub(super) mod parked;
mod restart;
pub(super) mod run;
