//! The admission table, which says whether an operation (such as an upgrade) may happen while a hazard (such as a
//! split cluster) is present.
//!
//! `running.rs` finds the hazards in what the agent observes, and `queue.rs` has the lock for planned operations.
//! `adoption.rs` and `wipe.rs` find the hazards for commands that gather their own facts.
//! `acts.rs` maps each act to an operation, and `commits.rs` each write of the ledger. `requirements.rs` has the
//! further requirements of single commands. The checks that need the status are in `order/check/`.

mod acts;
pub mod adoption;
mod commits;
pub mod queue;
pub mod requirements;
mod running;
pub mod wipe;

use std::fmt;

pub(in crate::decide) use acts::operation_of_remedy;
pub use acts::{admit_act, leave_operation};
pub use commits::admit_commit;
pub use running::{admit_now, admit_revision, hazard, refused_requests};
pub(in crate::decide) use running::{find_admission_hold, find_wait_before_turn_request};

pub use crate::types::Hazard;
use crate::types::receipt::Blocker;
use crate::types::{Known, PlannedOperation, Rule, Why, described};

described! {
    /// A change of a machine or of the cluster.
    Operation {
        Restart "restarts for settings",
        RenewSoon "early renewals",
        RenewNow "late renewals",
        Reboot "reboots",
        UpgradeK3s "`upgrade k3s`",
        UpgradeMuster "`upgrade muster`",
        ChangeSettings "revisions",
        RotateKey "`secrets rotate`",
        LoadKey "restarts for a new key",
        RotateToken "`token rotate`",
        AddPasswords "new passwords",
        Heal "healing",
        HandOver "replacing a server that is being terminated",
        Rejoin "rejoining",
        TakeOver "`adopt --take-over`",
        Undo "`adopt --undo`",
        Leave "`leave` of a healthy server",
        LeaveAtOnce "other `leave`",
        LeaveUnattended "unattended leaving",
        Remove "`remove`",
        Wipe "`reset`, `uninstall`",
        GiveUp "`--give-up-cluster`",
        DeleteDiscarded "`discarded --remove`",
        Recover "`recover`",
        Drill "`drill`",
        Repair "repairs, rollbacks, `fold`, `founding`, `secrets repair`, `token rotate --leaked`",
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Allow,
    /// A request is accepted, and carried out when the hazard is over.
    Wait,
    Refuse,
}

impl Operation {
    /// Looks up one cell of the table. A new operation or hazard does not compile until all its cells are filled.
    /// Each column is described at [`Hazard`].
    #[rustfmt::skip]
    pub fn verdict_under(self, hazard: Hazard) -> Verdict {
        use Verdict::{Allow as A, Refuse as R, Wait as W};
        #[cfg(test)]
        if let Some(verdict) = tests::cells::changed_verdict(self, hazard) {
            return verdict;
        }
        let row: [Verdict; Hazard::ALL.len()] = match self {
            //                        Watched
            //                        |  Recovery
            //                        |  |  Split
            //                        |  |  |  KeysDiffer
            //                        |  |  |  |  ServerWatched
            //                        |  |  |  |  |  AgentWatched
            //                        |  |  |  |  |  |  Unmanaged
            //                        |  |  |  |  |  |  |  Paused
            //                        |  |  |  |  |  |  |  |  WouldNotStart
            //                        |  |  |  |  |  |  |  |  |  ServerLeaving
            //                        |  |  |  |  |  |  |  |  |  |  Needed
            //                        |  |  |  |  |  |  |  |  |  |  |  WouldFound
            //                        |  |  |  |  |  |  |  |  |  |  |  |  MayRun
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  NotServing
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  |  SettingsUntried
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  K3sOnTrial
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Busy
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Unhealthy
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Budget
            //                        |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  |  Unmet
            Self::Restart         => [R, W, W, W, A, A, A, W, W, W, A, A, A, A, A, A, A, W, A, W],
            Self::RenewSoon       => [R, W, W, W, A, A, A, W, W, W, A, A, A, A, A, A, A, A, A, A],
            Self::RenewNow        => [R, W, W, W, A, A, A, A, W, A, A, A, A, A, A, A, A, A, A, A],
            Self::Reboot          => [R, W, W, W, A, A, A, W, W, W, A, A, A, A, A, A, W, W, A, W],
            Self::UpgradeK3s      => [R, W, W, W, R, A, A, W, W, W, A, A, A, A, W, A, W, W, A, W],
            Self::UpgradeMuster   => [R, W, W, W, R, A, A, W, W, W, A, A, A, A, A, W, W, W, A, A],
            Self::ChangeSettings  => [R, R, R, R, R, A, A, W, A, W, A, A, A, A, A, A, W, A, A, A],
            Self::RotateKey       => [R, W, W, R, R, A, A, W, W, W, A, A, A, A, A, A, W, A, A, A],
            Self::LoadKey         => [R, W, W, W, A, A, A, W, W, W, A, A, A, A, A, A, A, A, A, A],
            Self::RotateToken     => [R, A, A, A, R, R, A, A, A, A, A, A, A, A, A, A, A, A, A, A],
            Self::AddPasswords    => [R, W, W, W, A, A, A, A, A, A, A, A, A, A, A, A, W, A, A, A],
            Self::Heal            => [R, W, W, W, W, A, A, W, A, A, A, A, A, A, A, A, A, A, A, A],
            Self::HandOver        => [R, W, W, W, W, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A],
            Self::Rejoin          => [R, W, W, A, W, A, A, W, W, A, W, A, A, A, W, W, A, A, A, A],
            Self::TakeOver        => [A, W, A, A, A, A, R, W, R, W, A, A, A, A, A, A, A, W, A, A],
            Self::Undo            => [A, R, A, A, A, A, A, A, R, A, A, A, A, A, A, R, A, A, A, A],
            Self::Leave           => [R, W, A, W, A, A, A, A, A, W, W, A, A, A, A, A, A, W, W, W],
            Self::LeaveAtOnce     => [R, W, A, W, A, A, A, A, A, W, W, A, A, A, A, A, A, A, W, W],
            Self::LeaveUnattended => [R, W, A, W, A, A, A, A, A, W, W, A, A, A, A, A, A, A, W, W],
            Self::Remove          => [R, R, A, A, A, A, A, A, A, A, A, A, R, A, A, A, A, A, A, A],
            Self::Wipe            => [R, R, A, R, A, A, A, A, A, A, R, R, A, A, A, A, A, A, A, A],
            Self::GiveUp          => [R, A, A, A, A, A, A, A, A, A, A, R, A, A, A, A, A, A, A, A],
            Self::DeleteDiscarded => [A, R, A, A, A, A, A, A, A, A, A, A, A, R, A, A, A, A, A, A],
            Self::Recover         => [R, A, A, A, R, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A],
            Self::Drill           => [R, R, R, A, A, A, A, A, R, R, A, A, A, A, A, A, R, A, A, A],
            Self::Repair          => [R, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A, A],
        };
        row[hazard as usize]
    }

    /// This operation's entry in the queue of planned operations, so that it does not wait for its own lock.
    fn queued_as(self) -> Option<PlannedOperation> {
        match self {
            Self::AddPasswords => Some(PlannedOperation::RotatePasswords),
            Self::Reboot => Some(PlannedOperation::Reboot),
            Self::ChangeSettings => Some(PlannedOperation::Revision),
            Self::UpgradeK3s => Some(PlannedOperation::UpgradeK3s),
            Self::UpgradeMuster => Some(PlannedOperation::UpgradeMuster),
            Self::RotateKey => Some(PlannedOperation::RotateKey),
            _ => None,
        }
    }
}

/// When the table is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionPoint {
    /// A command is about to leave a request, which Muster's service carries out later.
    Request,
    /// The change is about to be made.
    Act,
}

/// The hazard that stops an operation, with what it waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub hazard: Hazard,
    pub why: Why,
}

impl fmt::Display for Refusal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}. Next: {}", self.why.detail, self.why.next)
    }
}

impl std::error::Error for Refusal {}

impl From<Refusal> for Blocker {
    fn from(refusal: Refusal) -> Self {
        Self::from_hazard(refusal.hazard, &refusal.why)
    }
}

/// The proof that the table has allowed a change at [`AdmissionPoint::Act`]. The functions that make a change take
/// this proof, and only this module can create it. `T` is the change, so a proof fits no other change.
#[derive(Debug, PartialEq, Eq)]
pub struct Admitted<T>(T);

/// The changes that commands make themselves, named to be read as `Admitted<to::WipeMachine>`.
pub mod to {
    /// Give up this machine's data: `muster reset` and `muster uninstall`.
    #[derive(Debug, PartialEq, Eq)]
    pub struct WipeMachine;

    /// Delete data that was moved aside.
    #[derive(Debug, PartialEq, Eq)]
    pub struct DeleteDiscarded;

    /// Delete the Node of another machine.
    #[derive(Debug, PartialEq, Eq)]
    pub struct DeleteNode;

    /// Give an adopted k3s its old files back.
    #[derive(Debug, PartialEq, Eq)]
    pub struct UndoAdoption;

    /// Begin a revision of the cluster's settings.
    #[derive(Debug, PartialEq, Eq)]
    pub struct ChangeSettings;
}

impl<T> Admitted<T> {
    pub fn get(&self) -> &T {
        &self.0
    }

    pub fn into_inner(self) -> T {
        self.0
    }
}

impl Hazard {
    /// The reason to treat this hazard as present, or `None` if it is absent. An unknown hazard counts as present.
    pub fn reason_unless_absent(self, found: Known<Why>) -> Option<Why> {
        match found {
            Known::Yes(why) => Some(why),
            Known::Absent => None,
            Known::Unknown(unread) => {
                let detail = format!("Muster cannot tell whether {}: it {unread}", self.describe());
                let next = format!("waits until Muster can read {}", unread.what);
                Some(Why::new(Rule::RemedyFailed, detail, next))
            }
        }
    }
}

/// Refuses an operation with the first present hazard that would stop it. `find` is asked only about such hazards.
pub fn admit(
    operation: Operation,
    point: AdmissionPoint,
    find: impl Fn(Hazard) -> Known<Why>,
) -> Result<(), Refusal> {
    for &hazard in Hazard::ALL {
        let would_stop = match operation.verdict_under(hazard) {
            Verdict::Allow => false,
            Verdict::Wait => point == AdmissionPoint::Act,
            Verdict::Refuse => true,
        };
        if would_stop && let Some(why) = hazard.reason_unless_absent(find(hazard)) {
            return Err(Refusal { hazard, why });
        }
    }
    Ok(())
}

fn admit_change<T>(
    change: T,
    operation: Operation,
    find: impl Fn(Hazard) -> Known<Why>,
) -> Result<Admitted<T>, Refusal> {
    admit(operation, AdmissionPoint::Act, find).map(|()| Admitted(change))
}

/// Wraps the result of a check that cannot fail: `None` means that the hazard is absent.
pub fn known_hazard(why: Option<Why>) -> Known<Why> {
    why.map_or(Known::Absent, Known::Yes)
}

/// [`Hazard::Watched`] is present if another tool still manages this machine's k3s, and Muster only watches it.
pub(crate) fn find_watched_hazard(is_watched: Known<()>) -> Known<Why> {
    let next = "to let Muster run it, on a server: muster adopt --take-over. To remove Muster here: muster adopt --undo";
    is_watched.map(|()| Why::new(Rule::AdoptionWatching, Hazard::Watched.describe(), next))
}

/// The first check of every command that changes something. It need not read the table, because the row of each such
/// command refuses [`Hazard::Watched`].
pub fn admit_command(is_watched: &Known<()>) -> Result<(), Refusal> {
    let hazard = Hazard::Watched;
    match hazard.reason_unless_absent(find_watched_hazard(is_watched.clone())) {
        Some(why) => Err(Refusal { hazard, why }),
        None => Ok(()),
    }
}

/// [`Hazard::Recovery`] is present while the ledger shows a recovery.
pub(crate) fn find_recovery_hazard(data: &crate::ledger::Data) -> Known<Why> {
    if !matches!(data, crate::ledger::Data::Recovering { .. }) {
        return Known::Absent;
    }
    let detail = "a recovery is under way on this machine";
    Known::Yes(Why::new(Rule::Recovering, detail, "wait for its end: muster why"))
}

#[cfg(test)]
mod tests;
