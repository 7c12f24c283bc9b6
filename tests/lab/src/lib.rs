//! The lab: hosts with real systemd in network namespaces, and the scenarios that run on them.
//!
//! `cargo lab up` makes hosts out of nothing, gives all of them one configuration and shows a cluster form;
//! `cargo lab scenario` runs the product's acceptance tests on hosts of their own.

pub mod add_ons;
pub mod bench;
pub mod browser;
pub mod bucket;
pub mod cgroup;
pub mod check;
pub mod cli;
pub mod cloud;
pub mod conf;
pub mod damage;
pub mod database;
pub mod disk;
pub mod faults;
pub mod host;
pub mod inside;
mod journal;
pub mod kernel;
pub mod lab;
pub mod load;
pub mod member;
pub mod net;
pub mod other_stores;
pub mod paths;
pub mod picture;
pub mod pods;
pub mod probe;
pub mod process;
pub mod progress;
pub mod prometheus;
pub mod rules;
pub mod run;
pub mod scan;
pub mod scenarios;
pub mod setup;
pub mod shelf;
mod sigv4;
pub mod status;
pub mod sweep;
pub mod view;
pub mod wait;
pub mod wire;
pub mod worker;
pub mod workloads;
pub mod writer;
