//! Backup types that the rules use.

mod contents;
mod heartbeat;
mod name;
mod restorer;
mod standing;
mod store_check;
mod version;

pub use contents::{Ambiguity, StoreContents, folder};
pub use heartbeat::{HEARTBEAT_SILENCE, Heartbeat, Rewind, Roster};
pub use name::{DAY, HOUR, describe_time, made_at};
pub use restorer::{RestoreTerms, Restorer};
pub use standing::{FolderSeen, Standing};
pub use store_check::{Ability, Lack, Outcome, StoreCheck};
pub use version::{BackupInfo, DataVersion, Rank, next_sequence};
