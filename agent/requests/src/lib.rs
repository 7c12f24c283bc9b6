//! The features' requests to the Kubernetes API. Each module turns objects into the facts of a policy, and that
//! policy's steps into writes. A function that takes a `KubeReader` changes nothing.

pub mod add_ons;
pub mod failover;
pub mod leftovers;
pub mod local_volumes;
pub mod network_targets;
pub mod other_tools;
pub mod test_pod;
pub mod wait_for;
