//! k3s's service: why it stopped, what it logged, and what it left running.

pub mod foreign_service;
pub mod last_run;
pub mod leftovers;
pub mod logtext;
pub mod permit;
