//! Backup types that the rules use.

mod name;
mod restorer;

pub use name::{DAY, HOUR, made_at};
pub use restorer::Restorer;
