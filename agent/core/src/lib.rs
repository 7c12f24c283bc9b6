//! The decisions of Muster: types, identities, the founding protocol, the rules, and the loop that applies
//! them.
//!
//! One tick of the loop:
//!
//! ```text
//! probe the world --> Observed --> decide (pure) --> Plan --> perform --> Report --> status, log
//!       ^                                                       |
//!       +------------------- world changed, or a deadline ------+
//! ```
//!
//! Deciding touches no socket, file, clock or random source. The authoritative state is on disk and in other
//! nodes; memory is a cache. Unknown is never treated as absent. A crash between any two lines is an ordinary
//! event.
//!
//! This crate may use only libraries without side effects. Its `clippy.toml` forbids files, sockets,
//! processes and clocks. The binary, the simulator and the model checker each supply those by implementing
//! [`control_loop::World`].

#![forbid(unsafe_code)]
#![cfg_attr(not(test), forbid(clippy::disallowed_methods, clippy::disallowed_types))]
// tests/run lints this crate only when it compiles the tests.
#![cfg_attr(test, deny(clippy::disallowed_types))]

pub mod backup;
pub mod config;
pub mod control_loop;
pub mod database;
pub mod decide;
pub mod discovery;
pub mod feature;
pub mod footprint;
pub mod founding;
pub mod gossip;
pub mod identity;
pub mod k3s;
pub mod ledger;
pub mod order;
pub mod profile;
pub mod status;
pub mod types;
