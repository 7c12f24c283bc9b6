//! The k3s types that the rules use: roles, releases, tokens, Leases, and the facts for the gate.

pub mod authority;
pub mod balancer;
pub mod damage;
pub mod facts;
pub mod fault;
pub mod gate;
pub mod lease;
mod role;
pub mod step;
pub mod token;

pub use facts::ConfigFile;
pub use fault::{K3sFault, StartHazard};
pub use role::K3sRole;
pub use token::{TokenFile, TokenForm};
