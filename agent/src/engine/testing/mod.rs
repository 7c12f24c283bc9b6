//! Runs a real driver behind the real loop, in virtual time and without root.
//!
//! A feature's `stories.rs` scripts what lies outside Muster. [`survives_every_fault`] does the rest.

mod api;
mod bystander;
mod checks;
mod engine;
mod idle;
mod machine;
mod outside;
mod process;
mod script;
mod story;

pub(crate) use api::{Api, Request, relay, reply};
pub(crate) use bystander::Bystander;
pub(crate) use checks::survives_every_fault;
pub(crate) use engine::{build_ca, build_database, build_rotated_cas, is_woken, put_file, with_engine};
pub(crate) use idle::Idle;
pub(crate) use machine::Machine;
pub(super) use machine::{build_runtime, place_of};
pub(crate) use outside::Outside;
pub(crate) use process::TICK;
pub(super) use process::load_settings;
pub(super) use script::Script;
pub(crate) use script::{CAUSE, Fault, Target};
pub(crate) use story::{Expected, Need, OwnFact, Story, claims_of, nodes_of, peers_act};
