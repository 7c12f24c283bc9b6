//! The hazards (conditions that block an operation) of `muster adopt --take-over`, which lets Muster run a k3s
//! that another tool installed, and of `muster adopt --undo`, which gives that k3s its old files back.
//!
//! Admission asks about each hazard in turn, and gets the reason if that hazard is present.

use super::{
    AdmissionPoint, Admitted, Hazard, Operation, Refusal, admit, admit_change, find_recovery_hazard,
    known_hazard, to,
};
use crate::gossip::Role;
use crate::ledger::Record;
use crate::status::UpgradePlans;
use crate::types::{AdoptionStep, Known, Rule, Why, brief};

#[derive(Debug, Clone, Default)]
pub struct TakeOverFacts<'a> {
    /// Why k3s would not run as before on some machine.
    pub obstacle: Option<&'a str>,
    /// The servers on which Muster does not answer.
    pub without_muster: Vec<&'a str>,
    /// Set if system-upgrade-controller has Plans, with which it could restart a server out of turn.
    pub upgrade_plans: Option<UpgradePlans>,
}

impl TakeOverFacts<'_> {
    pub fn admit(&self) -> Result<(), Refusal> {
        use Hazard::*;
        let blocked = |cause| {
            Why::new(Rule::AdoptionBlocked, brief(cause), "see docs/adopt.md#if-a-machine-is-not-taken-over")
        };
        admit(Operation::TakeOver, AdmissionPoint::Request, |hazard| match hazard {
            Unmanaged => known_hazard(self.explain_unmanaged()),
            WouldNotStart => known_hazard(self.obstacle.map(blocked)),
            _ => Known::default(),
        })
    }

    fn explain_unmanaged(&self) -> Option<Why> {
        if !self.without_muster.is_empty() {
            let detail =
                format!("Muster does not answer on these servers: {}", self.without_muster.join(", "));
            let next = "for each: muster invite | ssh root@ADDRESS sh";
            return Some(Why::new(Rule::AdoptionBlocked, detail, next));
        }
        self.upgrade_plans.map(|plans| plans.why(Rule::AdoptionBlocked))
    }
}

/// The files that k3s had before Muster took it over. After an undo, k3s starts from them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OldFiles {
    /// The files are an agent's while this machine is now a server, or the reverse.
    OfOtherRole,
    /// Lists the flags in which the old files differ from those that k3s runs with.
    OfThisRole(Vec<String>),
}

pub fn admit_undo(
    record: &Record,
    old_files: &Known<OldFiles>,
) -> Result<Admitted<to::UndoAdoption>, Refusal> {
    use Hazard::*;
    let adoption_step = record.adoption.as_ref().map(|adoption| adoption.step);
    let is_switching =
        adoption_step.is_some_and(|step| !matches!(step, AdoptionStep::Watching | AdoptionStep::Done));
    let refused = |detail: String| {
        Why::new(Rule::AdoptionRefused, detail, "keep Muster here, or remove it with k3s: muster uninstall")
    };
    // An undo is refused after a recovery from a lost quorum. If this server were adopted again, it would mistake its
    // data for data from before that recovery, and discard it.
    let is_adopted_server = adoption_step == Some(AdoptionStep::Done) && record.role() == Some(Role::Server);
    let was_recovered = is_adopted_server && record.recovery.is_some();
    admit_change(to::UndoAdoption, Operation::Undo, |hazard| match hazard {
        Recovery if was_recovered => Known::Yes(refused(
            "the cluster was recovered or restored since this server's adoption".to_owned(),
        )),
        Recovery => find_recovery_hazard(&record.data),
        K3sOnTrial if is_switching => {
            let next = "wait until muster why no longer says adopting";
            Known::Yes(Why::new(Rule::Adopting, "k3s is being switched over on this machine", next))
        }
        K3sOnTrial => Known::Absent,
        WouldNotStart => find_obstacle_to_undo(record, adoption_step, old_files).map(refused),
        _ => Known::default(),
    })
}

/// Why k3s, if it got its old files back, would not run as it does now.
fn find_obstacle_to_undo(
    record: &Record,
    adoption_step: Option<AdoptionStep>,
    old_files: &Known<OldFiles>,
) -> Known<String> {
    let obstacle = |text: &str| Known::Yes(text.to_owned());
    let is_member = record.role().is_some();
    match adoption_step {
        // A member without a record of its adoption has given up the adopted data since.
        None if is_member => obstacle("this machine has joined again since its adoption"),
        Some(AdoptionStep::Done) if !is_member => obstacle("this machine is no member now"),
        Some(AdoptionStep::Done) => match old_files {
            Known::Unknown(unread) => Known::Unknown(unread.clone()),
            Known::Absent => obstacle("the copies of k3s's old files are gone"),
            Known::Yes(OldFiles::OfOtherRole) => obstacle("k3s's old files are for the other role"),
            Known::Yes(OldFiles::OfThisRole(changed)) if changed.is_empty() => Known::Absent,
            Known::Yes(OldFiles::OfThisRole(changed)) => {
                let flags = changed.join(", ");
                Known::Yes(format!("k3s's old files would take back later changes of these flags: {flags}"))
            }
        },
        // k3s still has its own files, or is being switched.
        None | Some(_) => Known::Absent,
    }
}
