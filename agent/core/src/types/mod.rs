//! The types that all modules share: identities, facts, phases and reasons.
//!
//! Nothing here touches a socket, file, clock or random source.

mod adoption;
mod causes;
mod columns;
mod datastore;
mod encryption;
mod format;
mod hazard;
mod ids;
mod instance;
mod instant;
mod known;
pub mod labels;
mod lenient;
mod lock;
mod member;
mod names;
mod pause;
mod phase;
mod plain;
mod queue;
pub mod receipt;
pub mod recovery;
mod rule;
mod secret;
mod sha256;
mod supervisor;
mod upgrade;
mod url;
pub mod version;
pub mod web_traffic;
mod why;
pub mod zones;

pub use adoption::{Adoption, AdoptionClaim, AdoptionStep, Switch};
pub use causes::{chain, first_cause};
pub use columns::columns;
pub use datastore::Datastore;
pub use encryption::{KeyState, KeyStep};
pub use format::FormatVersion;
pub use hazard::Hazard;
pub(crate) use hazard::described;
pub use ids::{CaHash, ClusterId, IdError, NodeId, ParametersHash};
pub use instance::{Instance, InstanceStatus, InstancesSeen};
pub use instant::Instant;
pub use known::{Known, Missing, Unread, brief, shorten};
pub(crate) use lenient::or_default;
pub use lock::lock;
pub use member::{MemberSeen, NodeReady};
pub use names::{MAX_NAMED_NODES, counted, format_duration, listed, mebibytes, yes_or_no};
pub use pause::Pause;
pub use phase::Phase;
pub use plain::{plain, plain_with_link_targets};
pub use queue::{PlannedOperation, QueueEntry, QueueState};
pub use recovery::{LogEnd, MemberStatus, Recovery};
pub use rule::{Limit, ResolvedBy, Rule, SECTIONS, Section, Severity};
pub use secret::Secret;
pub use sha256::Sha256;
pub use supervisor::{SUPERVISOR_PORT, server_url};
pub use upgrade::{MusterProgress, MusterRelease, MusterStage, Upgrade};
pub use url::{url_encoded, url_host};
pub use why::Why;

pub use crate::{try_known, try_yes};
