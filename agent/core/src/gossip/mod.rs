//! The data of gossip: claims, their signatures, and the view of the peers. `muster-gossip` sends them.

mod claim;
mod departure;
pub mod recovery_signature;
mod removed;
mod role;
mod service;
mod shared_files;
pub mod signed;
#[doc(hidden)]
pub mod testing;
mod view;

pub use claim::{
    AgentsWait, Ask, BackupClaim, BackupData, Claim, Defragmentation, Departure, FailoverClaim, Fitness,
    KeysClaim, NoVote, PodNetworkClaim, PodTestClaim, RestartClaim, SharedFinding, TokenClaim, TrafficClaim,
    Unhealthy, Unusable, WaitForClaim,
};
pub use role::{Role, WantedRole, role_or_unknown};
pub use service::ServiceSigns;
pub use shared_files::{ReleaseFile, SharedFiles};
pub use signed::Signer;
pub use view::{GossipCounters, MAX_GOSSIP_MEMBERS, MAX_GOSSIPING_SPARES, OwnClaimEcho, Peer, PeerView};
