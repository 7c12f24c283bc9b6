//! Backup types that the rules use.

mod contents;
mod folder_role;
mod heartbeat;
mod name;
mod restorer;
mod store_check;
mod version;

pub use contents::{Ambiguity, StoreContents, folder};
pub use folder_role::{FolderRole, FolderSeen};
pub use heartbeat::{HEARTBEAT_SILENCE, Heartbeat, Rewind, Roster};
pub use name::{DAY, HOUR, describe_time, made_at};
pub use restorer::{RestoreTerms, Restorer};
pub use store_check::{Ability, MissingAbility, Outcome, StoreCheck};
pub use version::{BackupInfo, DataVersion, Rank, next_sequence};
