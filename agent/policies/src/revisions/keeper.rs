//! Applies the cluster's settings on one machine. The writes are ordered so that a crash after any of them is safe.
//!
//! Each machine saves a "copy" (`Revisions`) of the revisions before and after the latest change. Its `Stamp` orders
//! copies, and gives the stage: proposed, rolling, done or undone. The machine gossips its stamp and its progress.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_core::config::revisions::{Imported, Progress, Revision, RevisionClaim, Revisions, Stage, Stamp};
use muster_core::decide::{shared_settings, track_since};
use muster_core::feature::{RevisionSeen, View};
use muster_core::ledger::Data;
use muster_core::status::StatusRevision;
use muster_core::types::{Instant, Why};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::progress::{self, RevisionTrial};
use super::receipt::RefusedChange;
use super::rollout::{self, Rollout};
use super::urgent_restart::{self, UrgentRestart};

/// How often a refusal is checked again, and the files are compared with the revision.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A change that takes longer is reported as stalled. Even seven servers and their agents restart within this time.
const STALLED_AFTER: Duration = Duration::from_secs(1_800);

/// This machine's progress with the last change, which is saved across restarts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Applied {
    /// The stamp with which that change began. `Revisions::since` has the same meaning.
    since: Option<Stamp>,
    /// Whether this machine was healthy before the change, so that a fault may be blamed on the change.
    worked_before: bool,
    /// Whether k3s had already failed with other settings before the change, so that this failure is not blamed on it.
    failed_before: bool,
    /// Whether k3s had to restart with settings that may crash it late. The trial is then longer, also after a restart of Muster.
    restarts: bool,
    done: bool,
    /// The last proposal that this machine saw while it was healthy. When that change begins, this sets `worked_before`
    /// even if the machine is just booting.
    worked_at: Option<Stamp>,
}

pub trait RevisionStore {
    type Error;

    /// Replaces this machine's saved copy of the cluster's settings; `None` deletes it.
    fn save(&mut self, copy: Option<&Revisions>) -> Result<(), Self::Error>;
    /// Whether the saved copy is there and can be read.
    fn is_saved(&self) -> bool;
    /// Saves this machine's progress with the last change, so that it survives a restart.
    fn save_applied(&mut self, applied: &Applied) -> Result<(), Self::Error>;
    /// Writes to disk those files of the revision that apply to this machine.
    fn place_files(&mut self, revision: &Revision) -> Result<(), Self::Error>;
    /// Why this machine cannot use these settings. A proposal is also refused if it would add a warning.
    fn objection(&self, revision: &Revision, is_proposal: bool) -> Option<String>;
    /// Why this machine cannot use a revision on top of other imported values.
    fn object_to_import(&self, _: &Revision, _: &Imported) -> Option<String> {
        None
    }
    /// Switches the running Muster to these settings, if that needs no restart. Returns whether it did.
    fn switch_to(&mut self, _revision: &Revision) -> bool {
        false
    }
}

#[derive(Default)]
pub struct RevisionKeeper {
    /// The values with which this Muster process runs.
    pub running_values: BTreeMap<String, Value>,
    /// The values that this process has imported from the servers' configuration files. `running_values` win.
    pub running_import: Option<Imported>,
    pub claim: RevisionClaim,
    /// Whether k3s is unhealthy, and so restarts without waiting for its turn, for settings that may cure it.
    pub must_restart_now: bool,
    /// The last request of a command, if this server has refused it.
    pub refused: Option<RefusedChange>,
    /// Since when this machine has waited for a newer copy, or for the end of a change.
    pending_since: Option<Instant>,
    rollout: Rollout,
    urgent_restart: UrgentRestart,
    stored: Option<Revisions>,
    pub(super) applied: Applied,
    trial: RevisionTrial,
    /// Whether the current change has neither altered a file nor restarted Muster here. If so, it needs no trial.
    is_untouched: bool,
    refused_at: Option<Instant>,
    files_placed_at: Option<Instant>,
    reloads_at: Option<Instant>,
}

impl RevisionKeeper {
    pub fn new(stored: Option<Revisions>, applied: Applied, is_worker: bool) -> Self {
        let mut keeper = Self { applied, ..Self::default() };
        if stored.is_some() {
            keeper.set_current(stored);
        }
        // A former worker has only a partial copy. That stays in force, but the machine claims no stamp, so that
        // it cannot be promoted to a server until it has fetched the whole.
        if !is_worker && keeper.stored.as_ref().is_some_and(|copy| copy.is_partial) {
            keeper.claim.stamp = None;
        }
        keeper
    }

    /// Makes `copy` the current one. Progress returns to `Receiving`, because with any other progress the
    /// servers would count the new stamp as accepting a proposal that this machine has not checked yet.
    fn set_current(&mut self, copy: Option<Revisions>) {
        self.claim.stamp = copy.as_ref().map(|copy| copy.stamp.clone());
        self.claim.refuses = None;
        self.claim.progress = Progress::Receiving;
        self.stored = copy;
        self.refused_at = None;
        self.files_placed_at = None;
    }

    pub fn stored(&self) -> Option<&Revisions> {
        self.stored.as_ref()
    }

    pub fn find_warning(&self, seen: View<'_>) -> Option<Why> {
        let warning = progress::warning(seen)?;
        let is_stalled = self.pending_since.is_some_and(|since| seen.now >= since + STALLED_AFTER);
        Some(if is_stalled { progress::describe_stall(&warning) } else { warning })
    }

    pub fn last_change(&self) -> Option<StatusRevision> {
        self.stored.as_ref()?.history.last().map(StatusRevision::of)
    }

    /// This machine's state for the other decisions. `requested` is the stamp of a copy that `take_request` has yet to
    /// save. It is gossiped early, so that machines that join just after a restore wait for the backup's settings. A
    /// rolling stamp is not, because its change may still be refused.
    pub fn seen(&self, requested: Option<&Stamp>) -> RevisionSeen {
        let mut claim = self.claim.clone();
        let may_gossip_early = requested.is_some_and(|stamp| stamp.stage != Stage::Rolling);
        let newest_known = claim.stamp.as_ref().max(claim.refuses.as_ref());
        if may_gossip_early && requested > newest_known {
            claim.stamp = requested.cloned();
            claim.progress = Progress::Receiving;
        }
        RevisionSeen {
            claim: Some(claim),
            is_restart_ordered: self.is_applying_change(),
            must_restart_now: self.must_restart_now,
        }
    }

    /// Whether there is a change that this machine has not finished applying.
    fn is_applying_change(&self) -> bool {
        self.applied.since.is_some() && !self.applied.done
    }

    /// Whether Muster must restart to read changed settings.
    pub fn must_reload(&self, now: Instant) -> bool {
        self.reloads_at.is_some_and(|at| now >= at)
    }

    /// The machines to ask for a newer copy.
    pub fn sources(&self, seen: View<'_>) -> Vec<(IpAddr, Stamp)> {
        progress::list_sources(seen, self.newest_checked_stamp(seen))
    }

    /// The newest copy that this machine has, or has just refused.
    fn newest_checked_stamp(&self, seen: View<'_>) -> Option<&Stamp> {
        let is_refused = self.refused_at.is_some_and(|at| seen.now < at + RECHECK_INTERVAL);
        if is_refused { self.claim.refuses.as_ref() } else { self.claim.stamp.as_ref() }
    }

    /// Takes the copy from a command or a restored backup. A new change begins here, and only if it is safe now
    /// and the machines have accepted it. An undo needs neither.
    pub fn take_request<S: RevisionStore>(
        &mut self,
        seen: View<'_>,
        store: &mut S,
        mut copy: Revisions,
    ) -> Result<(), S::Error> {
        self.refused = None;

        if copy.is_trying_new_settings() && Some(&copy.stamp) > self.claim.stamp.as_ref() {
            let votes = rollout::admit_change(seen, std::mem::take(&mut copy.overrides_pause))
                .and_then(|admitted| rollout::collect_votes(admitted, seen, &self.claim, &copy.stamp));
            match votes {
                Ok(names) => copy.checked_by = names,
                Err(blocker) => {
                    self.refused = Some(RefusedChange { stamp: copy.stamp, blocker });
                    return Ok(());
                }
            }
        } else if copy.is_undo {
            // The rollout waits for the machines in `checked_by`. An undo has no vote, so all live ones are listed.
            copy.checked_by.extend(shared_settings::members(seen).map(|claim| claim.name.clone()));
        }

        self.save_if_newer(seen, store, copy)
    }

    /// Saves a copy if it is newer, and if this machine can use the settings that it puts in force.
    pub fn save_if_newer<S: RevisionStore>(
        &mut self,
        seen: View<'_>,
        store: &mut S,
        copy: Revisions,
    ) -> Result<(), S::Error> {
        let is_of_this_cluster = seen
            .record
            .certificate
            .as_ref()
            .is_some_and(|own_certificate| own_certificate.ca_hash == copy.ca);
        if !is_of_this_cluster || Some(&copy.stamp) <= self.newest_checked_stamp(seen) {
            return Ok(());
        }
        if let Some(cause) = self.find_objection(store, &copy) {
            self.claim.refuses = Some(copy.stamp);
            self.claim.cause = cause;
            self.refused_at = Some(seen.now);
            return Ok(());
        }

        store.save(Some(&copy))?;
        let changes_files = match &self.stored {
            Some(stored) => stored.in_force().files != copy.in_force().files,
            None => !copy.in_force().files.is_empty(),
        };
        if changes_files {
            self.is_untouched = false;
        }
        self.set_current(Some(copy));
        Ok(())
    }

    /// Why this machine cannot use the settings that `copy` puts in force.
    fn find_objection<S: RevisionStore>(&self, store: &S, copy: &Revisions) -> Option<String> {
        let has_same_import = self.stored.as_ref().is_some_and(|stored| stored.imported == copy.imported);
        if let Some(imported) = &copy.imported
            && !has_same_import
            && !copy.is_undo
        {
            return store.object_to_import(copy.in_force(), imported);
        }

        // Settings that this machine has had before are not checked, so that going back is always possible.
        if let Some(stored) = &self.stored {
            let mut known = [stored.in_force(), &stored.before].into_iter().chain(stored.next_undo_target());
            if known.any(|known| known.differences(copy.in_force()).is_empty()) {
                return None;
            }
        }
        store.objection(copy.in_force(), /* is_proposal */ false)
    }

    /// Brings the files, the running Muster and the claim in line with the saved copy. A server also ends a change
    /// whose result is known.
    pub fn advance<S: RevisionStore>(&mut self, seen: View<'_>, store: &mut S) -> Result<(), S::Error> {
        let Some(own_certificate) = &seen.record.certificate else { return Ok(()) };
        // Drop a copy that belongs to another cluster.
        if self.stored.as_ref().is_some_and(|stored| stored.ca != own_certificate.ca_hash) {
            store.save(None)?;
            self.set_current(None);
        }
        track_since(&mut self.pending_since, seen.now, progress::is_change_pending(seen));
        self.record_start_of_change(seen, store)?;
        self.record_health_at_proposal(seen, store)?;

        let is_recheck_due = self.files_placed_at.is_none_or(|at| seen.now >= at + RECHECK_INTERVAL);
        if is_recheck_due && self.stored.is_some() && !store.is_saved() {
            store.save(self.stored.as_ref())?;
        }
        // Also place the files on every tick while joining, because the machine may have just moved them aside.
        let has_files = self.stored.as_ref().is_some_and(|stored| !stored.in_force().files.is_empty());
        let is_joining_with_files = seen.record.data == Data::None && has_files;
        if is_recheck_due || is_joining_with_files {
            self.place_files_in_force(seen.now, store)?;
        }

        // Values that cannot be switched in place are loaded by a restart of Muster.
        let runs_values_in_force = self.switch_values_in_place(store);
        if !runs_values_in_force {
            self.schedule_reload(seen);
            return Ok(());
        }
        self.reloads_at = None;

        if is_recheck_due && self.refused_at.is_none() {
            self.vote_on_proposal(store);
        }
        self.advance_trial(seen, store)?;
        // Between two changes, reset the flag for the next one.
        if !self.is_applying_change() {
            self.is_untouched = true;
        }
        self.end_change_if_decided(seen, store)
    }

    fn place_files_in_force<S: RevisionStore>(
        &mut self,
        now: Instant,
        store: &mut S,
    ) -> Result<(), S::Error> {
        let empty_revision = Revision::default();
        let in_force = self.stored.as_ref().map_or(&empty_revision, Revisions::in_force);
        store.place_files(in_force)?;
        self.files_placed_at = Some(now);
        Ok(())
    }

    /// Tries to switch the running Muster to the values in force, if they differ. Returns whether it now runs them.
    fn switch_values_in_place<S: RevisionStore>(&mut self, store: &mut S) -> bool {
        let empty_revision = Revision::default();
        let in_force = self.stored.as_ref().map_or(&empty_revision, Revisions::in_force);
        let imported = self.stored.as_ref().and_then(|stored| stored.imported.as_ref());
        if in_force.values == self.running_values && imported == self.running_import.as_ref() {
            return true;
        }

        let has_switched = self.reloads_at.is_none() && store.switch_to(in_force);
        if has_switched {
            self.running_values.clone_from(&in_force.values);
            self.running_import = imported.cloned();
        }
        has_switched
    }

    /// Lets the rollout observe the change, and saves the change as ended once its result is known.
    fn end_change_if_decided<S: RevisionStore>(
        &mut self,
        seen: View<'_>,
        store: &mut S,
    ) -> Result<(), S::Error> {
        let Some(stored) = &self.stored else { return Ok(()) };
        let Some(result) = self.rollout.observe(seen, &self.claim, stored) else { return Ok(()) };
        let ended = stored.clone().end(result);
        self.save_if_newer(seen, store, ended)
    }

    /// If a new change has begun, records this machine's health before it, and starts a new trial.
    fn record_start_of_change<S: RevisionStore>(
        &mut self,
        seen: View<'_>,
        store: &mut S,
    ) -> Result<(), S::Error> {
        let since = self.stored.as_ref().and_then(|stored| stored.since.clone());
        if since == self.applied.since {
            return Ok(());
        }

        let was_healthy_at_proposal = since.as_ref().is_some_and(|since| {
            since.stage == Stage::Rolling && Some(since.at(Stage::Proposed)) == self.applied.worked_at
        });
        let worked_before = was_healthy_at_proposal || Self::is_healthy(seen);
        let failed_before = seen.restart.settings.failure_cause.is_some();
        self.save_applied(store, Applied { since, worked_before, failed_before, ..Applied::default() })?;
        self.trial = if self.is_untouched { RevisionTrial::needless() } else { RevisionTrial::default() };
        self.rollout = Rollout::default();
        Ok(())
    }

    fn record_health_at_proposal<S: RevisionStore>(
        &mut self,
        seen: View<'_>,
        store: &mut S,
    ) -> Result<(), S::Error> {
        let proposed = self.claim.stamp.clone().filter(|stamp| stamp.stage == Stage::Proposed);
        if proposed.is_some() && proposed != self.applied.worked_at && Self::is_healthy(seen) {
            self.save_applied(store, Applied { worked_at: proposed, ..self.applied.clone() })?;
        }
        Ok(())
    }

    fn save_applied<S: RevisionStore>(&mut self, store: &mut S, applied: Applied) -> Result<(), S::Error> {
        store.save_applied(&applied)?;
        self.applied = applied;
        Ok(())
    }

    /// Servers restart Muster one after another. The delay is skipped once the earlier ones have finished.
    fn schedule_reload(&mut self, seen: View<'_>) {
        if progress::have_earlier_servers_reloaded(seen, self.claim.stamp.as_ref()) {
            self.reloads_at = Some(seen.now);
        } else if self.reloads_at.is_none() {
            self.reloads_at = Some(seen.now + progress::reload_delay(seen));
        }
    }

    /// If the saved copy is a proposal, checks its settings, and puts any objection into the claim.
    fn vote_on_proposal<S: RevisionStore>(&mut self, store: &S) {
        if let Some(proposal) = &self.stored
            && proposal.stamp.stage == Stage::Proposed
        {
            let objection = store.objection(&proposal.after, /* is_proposal */ true);
            self.claim.refuses = if objection.is_some() { Some(proposal.stamp.clone()) } else { None };
            self.claim.cause = objection.unwrap_or_default();
        }
    }

    /// Whether a fault from now on may be blamed on a change.
    fn is_healthy(seen: View<'_>) -> bool {
        progress::is_working(seen) && !urgent_restart::is_broken(seen)
    }

    /// Whether the settings in force may cure this machine: they are earlier ones, etcd is full, or the machine
    /// was already unhealthy when they were ordered.
    fn may_repair(&self, seen: View<'_>) -> bool {
        let Some(stored) = &self.stored else { return false };
        let goes_back =
            stored.history.last().is_some_and(|last| last.restores.is_some() || last.undone.is_some());
        let was_unhealthy = !self.applied.worked_before && stored.checked_by.contains(&seen.node.name);
        goes_back || seen.condition.is_etcd_full || was_unhealthy
    }

    /// Advances the trial, saves its milestones, puts the progress into the claim, and sets `must_restart_now`.
    fn advance_trial<S: RevisionStore>(&mut self, seen: View<'_>, store: &mut S) -> Result<(), S::Error> {
        let (progress, cause) = if self.is_applying_change() {
            let has_newly_failed =
                seen.restart.settings.failure_cause.is_some() && !self.applied.failed_before;
            let may_blame_change = self.applied.worked_before || has_newly_failed;
            self.trial.may_crash_late |= self.applied.restarts;
            self.trial.observe(seen, may_blame_change)
        } else {
            (Progress::Applied, String::new())
        };
        if self.trial.may_crash_late && !self.applied.restarts {
            self.save_applied(store, Applied { restarts: true, ..self.applied.clone() })?;
        }
        if progress == Progress::Applied && self.is_applying_change() {
            self.save_applied(store, Applied { done: true, ..self.applied.clone() })?;
        }
        self.claim.progress = progress;
        if self.claim.refuses.is_none() {
            self.claim.cause = cause;
        }

        let is_repair = self.urgent_restart.observe(seen) && self.may_repair(seen);
        // After an undo, a broken machine restarts at once: it may have started with the settings that failed, and
        // would never get a turn while it is down.
        let is_undone = self.applied.since.as_ref().is_some_and(|since| since.stage == Stage::Undone);
        let is_down_after_undo = is_undone && !progress::is_working(seen);
        self.must_restart_now = progress == Progress::Waiting && (is_repair || is_down_after_undo);
        Ok(())
    }
}
