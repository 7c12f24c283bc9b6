//! A person adds a file for the whole cluster, and a machine that was reset still has one.

use std::sync::Arc;

use muster_core::config::revisions::{Progress, Revision, RevisionClaim, Revisions, Stage};
use muster_core::decide::{Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::ledger::Record;

use super::*;
use crate::tests::fake::Need::Own;
use crate::tests::fake::{Expected, Fake, OwnFact, claims_of, peers_act};

fn propose() -> Revisions {
    let after =
        Revision { files: [("manifests/app.yaml".into(), String::new())].into(), ..Revision::default() };
    Revisions::propose(None, &certificate(2).ca_hash, "node1", after, 0).unwrap()
}

#[derive(Default)]
struct Disk {
    copy: Option<Revisions>,
    applied: Applied,
    has_file: bool,
}

impl Disk {
    fn stage(&self) -> Option<Stage> {
        self.copy.as_ref().map(|copy| copy.stamp.stage)
    }
}

impl RevisionStore for Disk {
    type Error = ();

    fn save(&mut self, copy: Option<&Revisions>) -> Result<(), ()> {
        self.copy = copy.cloned();
        Ok(())
    }

    fn is_saved(&self) -> bool {
        self.copy.is_some()
    }

    fn save_applied(&mut self, applied: &Applied) -> Result<(), ()> {
        self.applied = applied.clone();
        Ok(())
    }

    fn place_files(&mut self, revision: &Revision) -> Result<(), ()> {
        self.has_file = !revision.files.is_empty();
        Ok(())
    }

    fn objection(&self, _: &Revision, _: bool) -> Option<String> {
        None
    }
}

#[derive(Default)]
pub struct State {
    was_reset: bool,
    disk: Disk,
    keeper: RevisionKeeper,
    of_others: RevisionClaim,
    has_begun_in_pause: bool,
}

impl Fake for State {
    type Feature = ClusterSettings;
    const STEPS: &[Expected] = &[
        Expected::new("Follow", &[Own("copy")]).also_in_pause(),
        Expected::new("RemoveFiles", &[Own("copy")]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "copy",
        make_unknown: |readings| readings.features.get_mut::<ClusterSettings>().revision.claim = None,
    }];

    fn list_stories() -> Vec<Self> {
        vec![
            Self::default(),
            Self { was_reset: true, disk: Disk { has_file: true, ..Disk::default() }, ..Self::default() },
        ]
    }

    fn prepare(&self, record: &mut Record, settings: &mut Settings) {
        if self.was_reset {
            *record = Record::new(&settings.cluster);
        }
    }

    fn read(&mut self, readings: &mut Readings) -> ClusterSettings {
        if self.was_reset {
            readings.peers = Arc::default();
            readings.k3s = muster_core::decide::testing::quiet();
        }
        for other in claims_of(readings) {
            other.restart.revision = Some(Box::new(self.of_others.clone()));
        }
        ClusterSettings { revision: self.keeper.seen() }
    }

    fn perform(&mut self, step: RevisionStep, seen: &Observed) {
        if step == RevisionStep::RemoveFiles {
            self.disk.has_file = false;
            return;
        }

        // The command repeats each request until it is saved.
        if self.disk.stage() < Some(Stage::Rolling) {
            let request =
                if self.of_others.stamp.is_some() { propose().begin(Vec::new(), 0) } else { propose() };
            self.keeper.take_request(seen.view(), &mut self.disk, request).unwrap();
            self.has_begun_in_pause = seen.is_paused() && self.disk.stage() == Some(Stage::Rolling);
        }
        self.keeper.advance(seen.view(), &mut self.disk).unwrap();
    }

    fn pass_time(&mut self, claim: &Claim, seen: &Observed) {
        if let Some(own) = claim.restart.revision.as_ref().filter(|_| peers_act(seen)) {
            self.of_others.stamp.clone_from(&own.stamp);
        }
    }

    fn crash(&mut self) {
        self.keeper = RevisionKeeper::new(self.disk.copy.clone(), self.disk.applied.clone(), false);
    }

    fn is_at_goal(&self) -> bool {
        if self.was_reset { !self.disk.has_file } else { self.disk.stage() == Some(Stage::Done) }
    }

    /// A change has no effect before it is admitted, and is done only when all machines have it.
    fn is_safe(&self) -> bool {
        let others_have_it =
            self.of_others.progress == Progress::Applied && self.of_others.stamp > Some(propose().stamp);
        match self.disk.stage() {
            None => self.was_reset || !self.disk.has_file,
            Some(Stage::Proposed) => !self.disk.has_file,
            Some(Stage::Rolling) => !self.has_begun_in_pause,
            Some(Stage::Done) => self.disk.has_file && others_have_it,
            Some(Stage::Undone) => false,
        }
    }
}
