//! What the rules know about backups.

mod name;
mod restorer;

pub use name::{DAY, HOUR, made_at};
pub use restorer::Restorer;
