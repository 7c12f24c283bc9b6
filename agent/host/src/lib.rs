//! Prepares the host for k3s, and undoes that: reads its state, compares it with the wanted one, and makes
//! the changes.
//!
//! ```text
//! probe(tree) --> HostFacts --> plan(facts, wanted) --> HostPlan { rows, steps, findings }
//!                                  ^ pure                  |
//!                                  |                       v
//!                         profile::ROWS (data)    apply: journal, change, journal
//!                                                 revert: the journal backwards
//! ```
//!
//! [`muster_core::profile::ROWS`] lists the requirements for a host. Each row says why it is needed, how it is
//! probed, changed and undone, and which roles depend on it. The same plan serves a running machine and
//! a mounted image. An image has no running kernel, so only its files are checked and changed.
//!
//! `facts`, `profile`, `plan` and `render` are pure. `tree`, `machine`, `probe`, `measure`, `examine` and
//! `clock` touch the machine. Every change is synced to a write-ahead journal before it is made.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod apply;
mod cgroup_version;
mod change_state;
mod clock;
mod content;
mod doctor;
mod error;
mod examine;
mod facts;
#[cfg(any(test, feature = "testing", fuzzing))]
mod fuzz;
pub mod image;
mod journal;
mod journal_file;
mod k3s_options;
mod machine;
mod measure;
mod plan;
mod ports;
mod probe;
mod release;
mod render;
mod revert;
mod space;
mod table;
mod tree;
mod upkeep;

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "it is for tests")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use apply::{PreparationResult, StepOutcome, StepReport, apply, prepare};
pub use cgroup_version::has_cgroup_v1;
pub use clock::read_clock_sync;
pub use content::{Content, FileState};
pub use doctor::{Diagnosis, Identity, SuitableRole, diagnose, render_diagnosis};
pub use error::HostError;
pub use examine::{
    Obstacles, ProbeTarget, certificates, check_ports, disk_free, examine, find_start_obstacles, paths,
};
pub use facts::examined::{fitness, list_violated_limits};
pub use facts::{
    ActiveSwap, CertificateValidity, Cgroups, FileFacts, HostFacts, HostUnit, InitLimits, Link, Listener,
    LiveFacts, OsRelease, PeerAnswer, PeerPathMtu, PortAnswer, Scope, SlowCheckResults, SysctlFile,
    ZramConfig,
};
#[cfg(any(test, feature = "testing", fuzzing))]
pub use fuzz::host_journal as fuzz;
pub use journal::{Change, Journal, JournalEntry, JournalError, JournalRecord, Reload};
pub use k3s_options::K3sOptions;
pub use machine::{LocalMachine, Machine};
pub use measure::{MachineMeasurements, class, measure};
pub use plan::{
    HostAct, HostFinding, HostPlan, HostRequirements, HostStep, HostVerdict, RowState, plan,
    refuses_cgroup_v1, warn_of_small_mtu,
};
pub use ports::{OpenPorts, PEER_PORTS, PORTS, Port, document_ports};
pub use probe::{container, find_socket_owners, k3s_process, probe_as, probe_with, upstream_name_servers};
pub use release::release_to_install;
pub use revert::revert;
pub use space::measure_space;
pub use table::{document_table, render_reports, render_table};
pub use tree::Tree;
pub use upkeep::{UPKEEP_INTERVAL, Upkeep, UpkeepCheck, list_drifted_rows, repair};

/// Muster's firewalld policies: for traffic to the host, and through it.
pub const FIREWALLD_FILES: [&str; 2] =
    ["/etc/firewalld/policies/muster-host.xml", "/etc/firewalld/policies/muster-pods.xml"];
pub const FSTAB: &str = "/etc/fstab";
/// Name of the journal in the state directory.
pub const JOURNAL_NAME: &str = "host-journal.jsonl";
