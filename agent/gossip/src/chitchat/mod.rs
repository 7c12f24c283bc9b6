//! Adapts the `chitchat` crate: runs it over sealed datagrams, and replaces its failure detector.

mod failure_detector;
mod idle;
pub(super) mod run;
pub(super) mod transport;
