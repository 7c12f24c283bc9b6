//! Runs a real driver behind the real loop, in virtual time and without root.
//!
//! A feature's `stories.rs` scripts what lies outside Muster. [`survives_every_fault`] does the rest.

mod api;
mod bystander;
mod checks;
mod engine;
mod hooks;
mod idle;
mod machine;
mod outside;
mod process;
mod script;
mod story;

pub use api::{Api, BINDINGS, POLICIES, Request, relay, reply};
pub use bystander::Bystander;
pub use checks::survives_every_fault;
pub use engine::{build_ca, build_database, build_rotated_cas, is_woken, put_file, with_engine};
#[cfg(test)]
pub(super) use hooks::Hooks;
pub use idle::Idle;
pub use machine::Machine;
#[cfg(test)]
pub(super) use machine::{build_runtime, place_of};
pub use outside::Outside;
pub use process::TICK;
#[cfg(test)]
pub(super) use process::load_settings;
#[cfg(test)]
pub(super) use script::Script;
pub use script::{CAUSE, Fault, Target};
pub use story::{Expected, Need, OwnFact, Story, claims_of, nodes_of, peers_act};
