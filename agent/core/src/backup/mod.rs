//! Backup types that the rules use.

mod heartbeat;
mod name;
mod restorer;
mod seen;
mod store_check;

pub use heartbeat::{Heartbeat, Roster};
pub use name::{DAY, HOUR, made_at};
pub use restorer::Restorer;
pub use seen::{BackupCauses, BackupsSeen, FailedAttempt, FinalBackupSeen};
pub use store_check::{Ability, Lack, Outcome, StoreCheck};
