//! Derives the receipt of `muster config`: whether the change is waiting, running, done or refused. The inputs are
//! this server's saved copy of the cluster's settings (`Revisions`), and the progress that each machine gossips
//! (`RevisionClaim`). A `Stamp` identifies a copy by the change's number and its stage. Stamps are ordered, and
//! the stages are `Proposed`, `Rolling`, and then `Done` or `Undone` (rolled back).

use muster_core::config::revisions::{Failure, Progress, RevisionClaim, Revisions, Stage, Stamp};
use muster_core::decide::admission::Operation;
use muster_core::decide::admission::Verdict;
use muster_core::gossip::Role;
use muster_core::order::{
    Blocker, Cause, OrderId, OrderKind, Receipt, State, Step, find_cluster_blocker, find_parked_blocker,
};
use muster_core::status::Status;
use muster_core::types::{Phase, Rule};
use serde::{Deserialize, Serialize};

use super::rollout::{Vote, describe_objection};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RefusedChange {
    pub stamp: Stamp,
    pub blocker: Blocker,
}

/// What a server knows about the live machines, for the commands.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    pub refused: Option<RefusedChange>,
    /// The machines that do not answer, and for which the change waits.
    #[serde(default)]
    pub awaited: Vec<String>,
    /// This server comes first.
    pub machines: Vec<Machine>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    pub role: Role,
    /// `None` until it has reported its settings.
    pub revision: Option<RevisionClaim>,
    /// The settings in which it differs from this server.
    pub differs: Vec<String>,
    /// The files that this server uses, and that it does not have.
    #[serde(default)]
    pub lacks: Vec<String>,
}

/// What a server knows about a submitted copy at one moment.
pub struct Snapshot<'a> {
    pub submitted: &'a Revisions,
    pub saved: Option<Revisions>,
    pub overview: Overview,
    pub status: &'a Status,
}

/// Why a machine has not applied `copy` yet, as text that follows its name. `None` once it has.
pub fn describe_progress(machine: &Machine, copy: &Stamp) -> Option<String> {
    let Some(claim) = &machine.revision else { return Some("has not reported its settings".to_owned()) };
    // A machine that still has the change as `Rolling` has the same settings as a copy that is `Done`.
    let is_same_change_rolling =
        |stamp: &Stamp| stamp.stage == Stage::Rolling && stamp.at(Stage::Done) == *copy;
    let has_copy = claim.stamp.as_ref().is_some_and(|stamp| stamp >= copy || is_same_change_rolling(stamp));
    let subject = if copy.stage == Stage::Undone { "the rollback" } else { "the change" };

    let rejects_newer_copy = claim.refuses > claim.stamp;
    Some(match claim.progress {
        _ if rejects_newer_copy => format!("rejects {subject}: {}", claim.cause),
        _ if !has_copy => format!("has not fetched {subject}"),
        Progress::Applied => return None,
        Progress::Receiving | Progress::Unknown => format!("is applying {subject}"),
        Progress::Waiting => "is waiting to restart k3s".to_owned(),
        Progress::Trying => "is running health checks".to_owned(),
        Progress::Failed => format!("has failed its health checks: {}", claim.cause),
    })
}

impl Snapshot<'_> {
    /// Whether admission refused the change only until a hazard is over. Muster does not keep a refused request, so
    /// the command must submit it again.
    pub fn is_postponed(&self) -> bool {
        let hazard = self.find_refusal().and_then(|blocker| blocker.hazard);
        hazard.is_some_and(|hazard| Operation::ChangeSettings.verdict_under(hazard) == Verdict::Wait)
    }

    fn find_refusal(&self) -> Option<&Blocker> {
        let refused = self.overview.refused.as_ref()?;
        (refused.stamp == self.submitted.stamp).then_some(&refused.blocker)
    }

    /// With `until_begun`, the order is done as soon as this server has saved the change.
    pub fn derive_receipt(&self, until_begun: bool) -> Receipt {
        match self.find_saved() {
            None => self.answer(self.explain_unsaved(), Vec::new()),
            Some(_) if until_begun => self.answer(State::Done, Vec::new()),
            Some(saved) => self.derive_rollout_receipt(saved),
        }
    }

    fn answer(&self, state: State, steps: Vec<Step>) -> Receipt {
        Receipt { id: OrderId::new(OrderKind::Revision, self.submitted.stamp.number), state, steps }
    }

    /// The saved copy, if it is the submitted one at the same or a later stage.
    fn find_saved(&self) -> Option<&Revisions> {
        let Revisions { stamp, after, .. } = self.submitted;
        let saved = self.saved.as_ref().filter(|saved| saved.stamp >= *stamp)?;

        let differs_only_in_stage = saved.stamp.at(stamp.stage) == *stamp;
        // Once a change has ended, an import of settings can alter its stamp at once. Then only the number matches.
        let has_ended = saved.stamp.number == stamp.number && saved.stamp.stage > Stage::Rolling;
        let is_submitted_change = differs_only_in_stage || (has_ended && stamp.stage == Stage::Rolling);
        // Compare the new settings (`after`) too, because two commands on one server may have the same stamp.
        (is_submitted_change && saved.after == *after).then_some(saved)
    }

    /// The state of the order if the submitted copy is not the saved one.
    fn explain_unsaved(&self) -> State {
        let stamp = &self.submitted.stamp;
        if let Some(saved) = &self.saved
            && saved.stamp >= *stamp
        {
            let detail = format!("another change was made on {}, and that one counts", saved.stamp.by);
            let blocker = Blocker::new(Cause::Cancelled, detail).with_advice("see muster config history");
            return State::Refused(blocker);
        }

        if let Some(blocker) = self.find_refusal().cloned() {
            return if self.is_postponed() {
                State::Waiting(blocker.with_advice("it begins when that is over. Keep this command running"))
            } else {
                State::Refused(blocker)
            };
        }

        if let Some(this_server) = self.overview.machines.first()
            && let Some(claim) = &this_server.revision
            && claim.refuses.as_ref() == Some(stamp)
        {
            return State::Refused(describe_objection(&self.status.node.name, claim));
        }

        let undelivered = Blocker::new(Cause::Undelivered, "Muster has not read the request");
        State::Waiting(find_parked_blocker(self.status).unwrap_or(undelivered))
    }

    /// The receipt of a proposal, which is done when every machine has checked and accepted the change.
    pub fn derive_vote_receipt(&self) -> Receipt {
        if self.find_saved().is_none() {
            return self.answer(self.explain_unsaved(), Vec::new());
        }

        // The receipt names one of the machines whose vote is missing.
        let mut pending = self.overview.awaited.first();
        // An overview without machines means that even this server has not answered yet.
        if pending.is_none() && self.overview.machines.is_empty() {
            pending = Some(&self.status.node.name);
        }
        for Machine { name, revision, .. } in &self.overview.machines {
            let Some(claim) = revision else { continue };
            match Vote::of(claim, &self.submitted.stamp) {
                Vote::Objects => {
                    return self.answer(State::Refused(describe_objection(name, claim)), Vec::new());
                }
                Vote::Pending => pending = Some(name),
                Vote::Accepts => {}
            }
        }

        let state = match pending {
            Some(name) => {
                State::Waiting(blame_machine(Cause::Undelivered, name, "has not checked the change"))
            }
            None => State::Done,
        };
        self.answer(state, Vec::new())
    }

    fn derive_rollout_receipt(&self, saved: &Revisions) -> Receipt {
        let mut steps = Vec::new();
        for machine in self.overview.machines.iter().filter(|machine| machine.revision.is_some()) {
            let progress = describe_progress(machine, &saved.stamp);
            let is_done = progress.is_none();
            steps.push(Step::new(is_done, &machine.name, progress.unwrap_or_else(|| "done".to_owned())));
        }
        steps.extend(self.overview.awaited.iter().map(|name| Step::new(false, name, "has not reported yet")));
        let have_all_finished =
            !steps.is_empty() && steps.iter().all(|step| step.stage == muster_core::order::Stage::Done);

        let number = saved.stamp.number;
        let is_rollback_requested = self.submitted.stamp.stage == Stage::Undone;
        let state = match (saved.stamp.stage, saved.failure()) {
            (Stage::Done, _) => {
                // Another server may have ended the change before this server heard every machine finish.
                steps.iter_mut().for_each(|step| *step = Step::new(true, &step.name, "done"));
                steps.retain(|step| !self.overview.awaited.contains(&step.name));
                State::Done
            }
            (Stage::Undone, Some(Failure { machine, cause })) if !is_rollback_requested => {
                let blame = |detail: String| Blocker::new(Cause::Failed, detail).on_machine(machine);
                if have_all_finished {
                    State::Refused(blame(format!("Revision {number} was taken back. {machine}: {cause}")))
                } else {
                    State::Waiting(blame(format!(
                        "Revision {number} is being rolled back. {machine}: {cause}"
                    )))
                }
            }
            (Stage::Undone, _) if have_all_finished => State::Done,
            _ => self.find_blocker().map_or(State::Running, State::Waiting),
        };
        self.answer(state, steps)
    }

    /// What the rollout waits for. `None` while a machine is at work on the change.
    fn find_blocker(&self) -> Option<Blocker> {
        if self.status.phase == Phase::Parked {
            return find_parked_blocker(self.status);
        }

        let find_machine_at = |progress| {
            let mut machines = self.overview.machines.iter();
            machines.find(|machine| machine.revision.as_ref().is_some_and(|claim| claim.progress == progress))
        };
        let busy_machine = find_machine_at(Progress::Receiving).or(find_machine_at(Progress::Trying));
        if busy_machine.is_some() {
            return None;
        }

        let Some(waiting) = find_machine_at(Progress::Waiting) else {
            let silent_machine = self.overview.awaited.first()?;
            return Some(blame_machine(Cause::Silent, silent_machine, "has not reported yet"));
        };
        if let Some(blocker) = find_cluster_blocker(self.status) {
            return Some(blocker);
        }
        // If this server is among those that wait for their turn, its status has the reason.
        Some(match self.status.why.iter().find(|why| why.rule == Rule::K3sSettingsChanged) {
            Some(own_wait) => Blocker::from_reason(Cause::Turn, own_wait),
            None => blame_machine(Cause::Turn, &waiting.name, "waits for its turn"),
        })
    }
}

fn blame_machine(cause: Cause, name: &str, state: &str) -> Blocker {
    Blocker::new(cause, format!("{name} {state}"))
        .on_machine(name)
        .with_advice(format!("if this lasts, run muster why on {name}"))
}

#[cfg(test)]
mod tests;
