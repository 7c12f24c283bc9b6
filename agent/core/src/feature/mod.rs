//! The contract between the core and its features. The features are in `muster-policies`, which this crate cannot
//! import.

mod claim_part;
mod contract;
mod influence;
mod list;
mod step;
mod view;
mod work;

pub use claim_part::{K3sUpgradePart, PasswordsPart, PodTestsPart, RebootsPart, RemovalsPart, TokenPart};
pub use contract::Feature;
pub use influence::{
    CATCH_UP_TIMEOUT, Checkpoint, Condition, HealerPhase, HealerSeen, Hold, Objection, OutsideRestart,
    OutsideRestarts, PodResult, RevisionSeen,
};
pub use list::Features;
pub use step::{Declaration, Event, FeatureStep, Guard, LogEntry, NoStep, Retry, Step};
pub use view::{Core, View};
pub use work::{Saved, Situation, Work};

pub use crate::decide::change::due::{Due, RequiredServers};
pub use crate::decide::plan::{FAST_TICK, WAITING_TICK};
