//! The output for people and programs: the status file, its table, the reasons, the log, the decisions, the
//! metrics and the page.

pub mod decisions;
pub mod discarded;
pub mod events;
pub mod file;
pub mod history;
pub mod log;
pub mod metrics;
pub mod page;
mod summary;
mod table;

pub use crate::types::{counted, listed, mebibytes, span, yes_or_no};
pub use muster_core::status::headline::{self, awaited_founders, headline};
#[doc(hidden)]
pub use muster_core::status::testing;
pub use muster_core::status::{
    self, Discarded, PhaseTime, Status, StatusBackup, StatusDatastore, StatusDecisions, StatusEtcd,
    StatusEvent, StatusFloating, StatusK3s, StatusLacking, StatusNode, StatusOutOfMemory, StatusPeer,
    StatusVitals, StatusWanted, Timeline, findings, pause,
};
pub use muster_sys::wrap::{fit, wrap};
pub use summary::summary;
pub use table::{status_table, why_text};
