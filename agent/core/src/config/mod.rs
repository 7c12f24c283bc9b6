//! Checked settings, as plain values. The program reads and checks the files that they come from.

mod cidr;
pub mod compared;
pub mod discovery;
pub mod k3s_changes;
pub mod k3s_flags;
pub mod next_token;
mod next_worker_token;
pub mod pools;
pub mod revisions;
pub mod settings;
#[doc(hidden)]
pub mod testing;
pub mod wait_for;

pub use next_token::{NextToken, Stage};
pub use next_worker_token::NextWorkerToken;
pub use settings::*;
