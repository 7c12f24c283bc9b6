//! The output for people and programs: the status file, its table, the reasons, the log, the decisions, the
//! metrics and the page.

pub mod decisions;
pub mod discarded;
pub mod events;
pub(crate) mod file;
pub mod findings;
mod headline;
pub mod history;
pub mod log;
mod machines;
pub mod metrics;
pub mod page;
pub mod pause;
mod refusal;
pub mod status;
mod summary;
mod table;
#[cfg(test)]
pub(crate) mod testing;
mod vitals;
mod wrap;

pub use crate::types::{counted, listed};
pub use headline::{awaited_founders, headline, span, yes_or_no};
pub use refusal::refusal;
pub use status::{
    PhaseTime, Status, StatusBackup, StatusDecisions, StatusFloating, StatusK3s, StatusNode, StatusPeer,
    StatusWanted, Timeline,
};
pub use summary::summary;
pub use table::{status_table, why_text};
pub use vitals::{StatusDatastore, StatusEtcd, StatusLacking, StatusVitals};
pub use wrap::{fit, wrap};
