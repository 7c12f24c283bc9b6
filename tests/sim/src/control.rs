//! Agents broken on purpose: each must be caught, or the checks prove nothing.

use crate::history::Kind;
use crate::polling::Operation;

/// What is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Control {
    /// Nothing: the agents that ship.
    None,
    /// Whoever has the lowest identity in a view that is large enough founds.
    LowestIdentity,
    /// A leader key in gossip: whoever sees none writes itself, and the later writing wins.
    LeaderKey,
    /// What is written is spoken of before the disk has it: a power cut takes the last write back.
    PublishedFirst,
    /// Votes without having seen the founder's CA.
    NoLiveCheck,
    /// A restart forgets the promise.
    PromiseForgotten,
    /// A founder whose certificate was chosen keeps its configuration to found.
    NoDisarm,
    /// A provisional cluster that was not chosen is kept.
    NoDiscard,
    /// k3s starts whatever the gate says.
    NoGate,
    /// More identities than the bound allows, and nobody counts them.
    BeyondBound,
    /// Machines that are not listed as founders vote like those that are.
    UnlistedVote,
    /// A learner asks for its vote before its k3s has started.
    EagerPromotion,
    /// Restoring: a store that gives everybody the right to bring the cluster back.
    CarelessStore,
    /// Healing: a server is removed as soon as it is called dead.
    NoGrace,
    /// Healing: nobody counts the living voters before a member is removed.
    NoQuorumCheck,
    /// Healing: an agent that may not be a server counts as a dead server's replacement.
    NoReplacement,
    /// Healing: every server acts, whoever holds the Lease.
    WithoutLease,
    /// Healing: a member is removed while another one is still a learner.
    LearnerPending,
    /// Healing: the door to founding never closes, so that new machines found beside a cluster that is away.
    NoDoor,
    /// Healing: what could not be learnt about a server is taken for its death.
    UnknownIsDead,
    /// Healing: the volumes of an agent are freed as soon as it is silent.
    FreesSilent,
    /// Healing: the Node of a silent server is deleted although it has volumes.
    VolumesOverlooked,
    /// Healing: the holder of the floating address does not listen to the others.
    AddressKept,
    /// Healing: the floating address moves, and the switch is not told.
    MoveUnannounced,
    /// Healing: a machine leaves the floating address to a silent member for as long as to a stranger.
    MemberIsStranger,
    /// Healing: a damaged server takes every other one for healthy.
    DamageAlike,
    /// Upgrades: the next release takes its place at once, and whatever starts k3s starts it.
    EarlyRelease,
    /// Upgrades: the healer overlooks an agent that reboots.
    RebootsTogether,
    /// Upgrades: the server that changed the keys for Secrets does not restart.
    KeysNotLoaded,
    /// Recovery: nobody looks at the survivor's signature.
    NoSignature,
    /// Recovery: the survivor waits for nobody, and nobody gives its data up.
    NoFence,
    /// Recovery: no server notices that the other half of a split serves.
    SplitOverlooked,
    /// Losses: a silent machine counts as terminated.
    SilenceIsProof,
    /// Losses: a restore overlooks the copies of backups on machines.
    CopiesOverlooked,
    /// Losses: in a pause, a server that ends leaves without a successor.
    PauseHoldsSuccessor,
    /// Losses: a server that ends stores a backup only if it is the last one.
    OnlyLastServerStores,
    /// Losses: a machine that powers off takes that for its end.
    PowerOffIsEnd,
    /// Losses: the heartbeat does not say that a person has gone back to a backup.
    RewindUnrecorded,
    /// Losses: a restore next to a living cluster takes the marker like any other.
    CopyTakesFolder,
    /// Losses: a folder that the cluster has left is not told so.
    MoveUnrecorded,
    /// Losses: the last server stops k3s although its group keeps it.
    KeptServerStops,
    /// Losses: without a store, no backup can be restored.
    RestoreNeedsStore,
    /// Losses: the age of the heartbeat counts, although no machine has watched it.
    SilenceUnwatched,
    /// Losses: the heartbeat does not say that the cluster is paused.
    PauseUnrecorded,
    /// Losses: the marker does not say that the loss is only presumed.
    CopyKeepsFolder,
    /// Losses: the backup with the highest revision counts as the latest.
    RevisionRanks,
    /// Losses: no server notices that another cluster with the same CA serves.
    RivalOverlooked,
    /// Losses: a server forgets the cluster that counts as soon as that reboots.
    RivalForgotten,
    /// Losses: no server records that its cluster is in use.
    UseUnrecorded,
    /// Losses: a machine that restores a file ignores all others.
    RestorerIsDeaf,
    /// Losses: an agent that has followed a copy never returns to the original.
    AgentStaysWithCopy,
    /// Overlaps: a server restarts without waiting for a vacancy to be filled.
    HastyRestart,
    /// Overlaps: reset, uninstall and remove do not ask for admission.
    NoAdmission,
    /// Overlaps: machines do not answer their orders.
    NoReceipts,
    /// Overlaps: a machine says that it has left as soon as it begins to leave.
    EarlyReceipt,
    /// Workers: the servers read no worker's Node, and know workers only from their polls.
    WorkersFromMemory,
    /// Workers: the silence of a worker rolls a change back.
    SilenceUndoes,
    /// Workers: a machine that does not come back from its reboot keeps the lock, and raises no alarm.
    RebootNeverOverdue,
    /// Workers: health is judged from gossip alone, without the Nodes.
    NodesOverlooked,
}

impl Control {
    /// Every control.
    pub const ALL: &[Control] = &[
        Control::LowestIdentity,
        Control::LeaderKey,
        Control::PublishedFirst,
        Control::NoLiveCheck,
        Control::PromiseForgotten,
        Control::NoDisarm,
        Control::NoDiscard,
        Control::NoGate,
        Control::BeyondBound,
        Control::UnlistedVote,
        Control::EagerPromotion,
    ];

    /// Every control of restoring.
    pub const RESTORING: &[Control] = &[Control::CarelessStore];

    /// Every control of healing.
    pub const HEALING: &[Control] = &[
        Control::NoGrace,
        Control::NoQuorumCheck,
        Control::NoReplacement,
        Control::WithoutLease,
        Control::LearnerPending,
        Control::UnknownIsDead,
        Control::NoDoor,
        Control::FreesSilent,
        Control::VolumesOverlooked,
        Control::AddressKept,
        Control::MoveUnannounced,
        Control::MemberIsStranger,
        Control::DamageAlike,
    ];

    /// Every control of recoveries.
    pub const RECOVERY: &[Control] = &[Control::NoSignature, Control::NoFence, Control::SplitOverlooked];

    /// Every control of losses.
    pub const LOSSES: &[Control] = &[
        Control::SilenceIsProof,
        Control::CopiesOverlooked,
        Control::PauseHoldsSuccessor,
        Control::OnlyLastServerStores,
        Control::PowerOffIsEnd,
        Control::RewindUnrecorded,
        Control::CopyTakesFolder,
        Control::MoveUnrecorded,
        Control::KeptServerStops,
        Control::RestoreNeedsStore,
        Control::SilenceUnwatched,
        Control::PauseUnrecorded,
        Control::CopyKeepsFolder,
        Control::RevisionRanks,
        Control::RivalOverlooked,
        Control::RivalForgotten,
        Control::UseUnrecorded,
        Control::RestorerIsDeaf,
        Control::AgentStaysWithCopy,
    ];

    /// The kind of history that exposes this control.
    pub fn kind(self) -> Kind {
        if Self::HEALING.contains(&self) {
            Kind::Healing
        } else if Self::RECOVERY.contains(&self) {
            Kind::Recovery
        } else if Self::LOSSES.contains(&self) {
            Kind::Losses
        } else if Self::RESTORING.contains(&self) {
            Kind::Restoring
        } else if matches!(self, Control::EarlyRelease | Control::RebootsTogether | Control::KeysNotLoaded) {
            Kind::Upgrading
        } else if matches!(
            self,
            Control::HastyRestart | Control::NoAdmission | Control::NoReceipts | Control::EarlyReceipt
        ) {
            Kind::Overlapping
        } else if matches!(self, Control::WorkersFromMemory | Control::NodesOverlooked) {
            Kind::Polling(Operation::Rotation)
        } else if self == Control::SilenceUndoes {
            Kind::Polling(Operation::Rollout)
        } else if self == Control::RebootNeverOverdue {
            Kind::Polling(Operation::Reboot)
        } else {
            Kind::Founding
        }
    }

    /// Whether certificates are made without votes here, so that only two of them are a violation.
    pub fn without_votes(self) -> bool {
        matches!(self, Control::LowestIdentity | Control::LeaderKey)
    }
}
