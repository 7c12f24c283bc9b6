//! A change of the cluster's settings: each machine's files, and the command that follows the change.

use std::sync::Arc;
use std::time::Duration;

use muster_core::config::revisions::{Progress, Revision, Revisions, Stage};
use muster_core::decide::shared_settings::members;
use muster_core::decide::{Observed, Readings, Report};
use muster_core::gossip::Role;
use muster_core::order::{Cause, Receipt, State};
use muster_core::types::Instant;
use muster_policies::revisions::receipt::{self, Overview, Snapshot};
use muster_policies::revisions::{Applied, ClusterSettings, RevisionKeeper, RevisionStore, rollout};

use crate::control::Control;
use crate::machine::{Crash, Machine};
use crate::maintenance::Maintenance;
use crate::one::One;
use crate::settings::Edits;
use crate::world::World;

/// How long a receipt may stay the same without naming a blocker. A trial of k3s takes up to five minutes.
const STEP_LIMIT: Duration = Duration::from_secs(420);

const READ_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Disk {
    stored: Option<Revisions>,
    applied: Applied,
    /// The revision whose files are in place.
    placed: u64,
    /// The moments before and after its writes so far.
    points: usize,
    crashes_at: Option<(usize, Crash)>,
}

impl Disk {
    fn write(&mut self, write: impl FnOnce(&mut Self)) -> Result<(), Crash> {
        self.point()?;
        write(self);
        self.point()
    }

    fn point(&mut self) -> Result<(), Crash> {
        self.points += 1;
        self.crashes_at.filter(|(at, _)| *at == self.points).map_or(Ok(()), |(_, crash)| Err(crash))
    }
}

impl RevisionStore for Disk {
    type Error = Crash;

    fn save(&mut self, copy: Option<&Revisions>) -> Result<(), Crash> {
        self.write(|disk| disk.stored = copy.cloned())
    }

    fn is_saved(&self) -> bool {
        self.stored.is_some()
    }

    fn save_applied(&mut self, applied: &Applied) -> Result<(), Crash> {
        self.write(|disk| disk.applied = applied.clone())
    }

    fn place_files(&mut self, revision: &Revision) -> Result<(), Crash> {
        if self.placed == revision.number { Ok(()) } else { self.write(|disk| disk.placed = revision.number) }
    }

    fn objection(&self, _: &Revision, _: bool) -> Option<String> {
        None
    }
}

#[derive(Default)]
pub struct Files {
    disk: Disk,
    request: Option<Revisions>,
    keeper: RevisionKeeper,
    command: Option<Command>,
}

/// `muster config`, while it follows its change.
struct Command {
    submitted: Revisions,
    receipt: Option<Receipt>,
    changed_at: Instant,
    next_read: Instant,
}

impl std::fmt::Debug for Files {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.keeper.claim.fmt(out)
    }
}

impl Maintenance {
    /// The start of the agent.
    pub fn load_revision(&mut self) {
        let Some(Files { disk, keeper, .. }) = &mut self.revisions else { return };
        *keeper = RevisionKeeper::new(disk.stored.clone(), disk.applied.clone(), false);
        keeper.running_values =
            disk.stored.as_ref().map(|stored| stored.in_force().values.clone()).unwrap_or_default();
        let has = |key| keeper.running_values.contains_key(key);
        self.settings.wanted = Edits { good: has("good").into(), bad: has("bad") };
    }
}

impl One<'_> {
    pub fn keep_revisions(&mut self, seen: &Observed) {
        let broken = (self.world.control == Control::SilenceUndoes).then(|| take_silent_for_voters(seen));
        let Some(own) = &self.world.machines[usize::from(self.number) - 1].maintenance.revisions else {
            return;
        };
        let sources = Vec::from_iter(own.keeper.sources(seen.view()).into_iter().map(|(address, _)| address));
        let source =
            self.world.machines.iter().find(|other| other.agent && sources.contains(&other.address()));
        let fetched = source.and_then(|source| files(source).disk.stored.clone());
        let Files { disk, request, keeper, .. } = self.world.revisions(self.number);
        let taken = request.clone().map_or(Ok(()), |copy| keeper.take_request(seen.view(), disk, copy));
        let stepped = taken.and_then(|()| {
            // After a refusal, the person runs the command again.
            if keeper.refused.is_none() {
                *request = None;
            }
            fetched.map_or(Ok(()), |copy| keeper.save_if_newer(seen.view(), disk, copy))?;
            keeper.advance(broken.as_ref().unwrap_or(seen).view(), disk)
        });
        if let Some(crash) = stepped.err().or(keeper.must_reload(seen.now).then_some(Crash::Agent)) {
            self.world.stop(self.number, crash);
            self.crashed = true;
        }
    }
}

/// A deliberate defect: the silence of any machine fails a change, as that of a server does.
fn take_silent_for_voters(seen: &Observed) -> Observed {
    let mut seen = seen.clone();
    let claims = seen.peers.peers.values().filter(|peer| !peer.live).map(|peer| &peer.claim);
    Arc::make_mut(&mut seen.record).voters.extend(claims.map(|claim| (claim.name.clone(), claim.address)));
    seen
}

fn build_overview(seen: &Observed, keeper: &RevisionKeeper) -> Overview {
    let describe = |name: &str, role, revision| receipt::Machine {
        name: name.to_owned(),
        role,
        revision,
        differs: Vec::new(),
        lacks: Vec::new(),
    };
    let own = describe(&seen.node.name, Role::Server, Some(keeper.claim.clone()));
    let others = members(seen.view())
        .map(|claim| describe(&claim.name, claim.role, claim.restart.revision.as_deref().cloned()));
    let awaited = keeper.stored().into_iter().flat_map(|copy| rollout::list_awaited(seen.view(), copy));

    Overview {
        // The simulated person repeats a refused command.
        refused: None,
        awaited: awaited.map(str::to_owned).collect(),
        machines: [own].into_iter().chain(others).collect(),
    }
}

fn files(machine: &Machine) -> &Files {
    machine.maintenance.revisions.as_ref().unwrap()
}

impl World {
    fn revisions(&mut self, number: u8) -> &mut Files {
        self.machine(number).maintenance.revisions.as_mut().unwrap()
    }

    pub fn observe_revisions(&mut self, number: u8, seen: &mut Readings) {
        if self.machine(number).maintenance.revisions.is_none() {
            return;
        }
        self.observe_settings(number, seen);
        let keeper = &self.revisions(number).keeper;
        seen.features.get_mut::<ClusterSettings>().revision = keeper.seen(None);
    }

    /// Asks a server to propose a first change, which sets `key`.
    pub fn propose_revision(&mut self, server: u8, key: &str) -> Revisions {
        let ca = self.machine(server).record.certificate.as_ref().unwrap().ca_hash.clone();
        let after = Revision { values: [(key.to_owned(), true.into())].into(), ..Revision::default() };
        let proposal = Revisions::propose(None, &ca, "a server", after, 0).unwrap();
        self.revisions(server).request = Some(proposal.clone());
        proposal
    }

    /// Begins the change that this server has proposed.
    pub fn begin_proposed_revision(&mut self, server: u8) {
        let proposal = self.revisions(server).disk.stored.clone().expect("it has saved its proposal");
        self.submit_revision(server, proposal.begin(Vec::new(), 0));
    }

    fn submit_revision(&mut self, server: u8, copy: Revisions) {
        let command =
            Command { submitted: copy.clone(), receipt: None, changed_at: self.now, next_read: self.now };
        self.revisions(server).command = Some(command);
        self.revisions(server).request = Some(copy);
    }

    pub fn find_final_state(&self, server: u8) -> Option<&State> {
        let receipt = files(&self.machines[usize::from(server) - 1]).command.as_ref()?.receipt.as_ref()?;
        receipt.state.is_final().then_some(&receipt.state)
    }

    /// Reads the receipt as the command on this machine would.
    pub fn follow_revision(&mut self, number: u8, seen: &Observed, report: &Report) {
        let now = self.now;
        let command =
            self.machine(number).maintenance.revisions.as_ref().and_then(|own| own.command.as_ref());
        if command.is_none_or(|command| now < command.next_read) || self.find_final_state(number).is_some() {
            return;
        }

        let status = &self.build_status(number, seen, report);
        let Files { disk, keeper, command: Some(command), .. } = self.revisions(number) else { return };
        command.next_read = now + READ_INTERVAL;
        let overview = build_overview(seen, keeper);
        let snapshot =
            Snapshot { submitted: &command.submitted, saved: disk.stored.clone(), overview, status };
        let receipt = snapshot.derive_receipt(false);

        if command.receipt.replace(receipt.clone()).as_ref() != Some(&receipt) {
            command.changed_at = now;
        }
        let names_blocker =
            receipt.state.blocker().is_some_and(|blocker| blocker.cause != Cause::Undelivered);
        let stands_still = !names_blocker && now > command.changed_at + STEP_LIMIT;
        let wanted = command.submitted.after.number;
        if stands_still {
            self.broken(|| format!("the command stands still: {receipt:?}"));
        }

        // A worker that was off fetches the change when it returns.
        let mut members = self.machines.iter().filter(|machine| !machine.maintenance.is_worker);
        let all_have_it = members.all(|machine| files(machine).disk.placed == wanted);
        if !all_have_it && receipt.state == State::Done {
            self.broken(|| format!("the change is done too early: {receipt:?}"));
        }
    }

    /// Whether every machine has applied a copy at this stage, and the cluster is whole.
    pub fn have_all_applied(&self, number: u64, stage: Stage) -> bool {
        let has_it = |machine: &Machine| {
            let claim = &files(machine).keeper.claim;
            machine.agent
                && claim.progress == Progress::Applied
                && claim.stamp.as_ref().is_some_and(|stamp| stamp.number == number && stamp.stage == stage)
        };
        self.machines.iter().all(has_it) && self.is_whole()
    }
}

#[cfg(test)]
mod tests;
