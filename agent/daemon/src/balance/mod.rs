//! One address in front of several API servers: whether a server is ready ([`Ready`]), which server takes a
//! connection ([`Pool`]), and the connections themselves ([`Proxy`]).

pub mod config;
mod connection;
mod pool;
mod proxy;
mod quiet;
mod ready;
pub mod web_ports;

pub use pool::{CheckResult, Pool};
pub use proxy::Proxy;
pub use quiet::disconnect_when_quiet;
pub use ready::{BY_MUSTER, LOOKS_ONLY, Ready};
