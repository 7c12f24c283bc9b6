//! k3s's service: its start permit, its last run, its log, its proxy, its leftovers, and services of other installers.

pub mod end_pods;
pub mod exits;
pub mod foreign_service;
pub mod host_ports;
pub mod last_run;
pub mod leftovers;
pub mod logtext;
pub mod network_probe;
pub mod other_kubernetes;
pub mod permit;
mod pod_mounts;
pub mod pod_network;
pub mod pod_processes;
pub mod proxy;
pub mod repeated_error;
pub mod stranded_pods;
