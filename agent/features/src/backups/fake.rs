//! A server makes a backup, copies one, or ends as the last one.

use std::sync::Arc;

use muster_core::backup::made_at;
use muster_core::config::HealingMode;
use muster_core::config::testing::restoring_store;
use muster_core::decide::group::may_go;
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::{Act, K3sSeen, Observed, Readings};
use muster_core::gossip::BackupClaim;
use muster_core::ledger::Record;
use muster_core::types::Known;

use super::BackupStep::{Final, Routine};
use super::*;
use crate::testing::{etcd_voter, node};
use crate::tests::fake::Need::{Answers, Members, Own};
use crate::tests::fake::{Expected, Fake, OwnFact, claims_of};

const BACKUP: &str = "20261219T210000Z-1a2b3c";

#[derive(Default, PartialEq)]
enum Story {
    #[default]
    Makes,
    Copies,
    Ends,
}

#[derive(Default)]
pub struct State {
    story: Story,
    on_disk: BackupClaim,
    is_pruned: bool,
    is_uploaded: bool,
    is_stopped: bool,
    /// etcd's revision. It grows while k3s runs.
    written: u32,
    stored: u32,
    has_agreed_to_go: bool,
    memory: FinalBackupSeen,
}

impl Fake for State {
    type Feature = Backups;
    const STEPS: &[Expected] = &[
        Expected::new("Make", &[Own("backups")]).also_in_pause(),
        Expected::new("Copy", &[Own("backups")]).also_in_pause(),
        Expected::new("Prune", &[Own("backups")]).also_in_pause(),
        Expected::new("Test", &[Own("backups")]).also_in_pause(),
        Expected::new("Upload", &[Own("backups")]).also_in_pause(),
        Expected::new("StoreSnapshot", &[Own("backups")]).also_in_pause(),
        Expected::new("StopK3s", &[Own("backups"), Members, Answers]).also_in_pause(),
        Expected::new("StoreDatabase", &[Own("backups"), Answers]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "backups",
        make_unknown: |readings| readings.features.get_mut::<Backups>().here = None,
    }];

    fn list_stories() -> Vec<Self> {
        [Story::Makes, Story::Copies, Story::Ends].map(|story| Self { story, ..Self::default() }).into()
    }

    fn prepare(&self, record: &mut Record, settings: &mut Settings) {
        settings.backups.store = Some(restoring_store());
        if self.story == Story::Ends {
            // No successor is awaited.
            settings.healing.mode = HealingMode::Off;
            record.voters.retain(|name, _| name == "node1");
        }
    }

    fn read(&mut self, readings: &mut Readings) -> Backups {
        match self.story {
            Story::Makes => {}
            Story::Copies => {
                claims_of(readings).next().unwrap().backup =
                    Some(BackupClaim { newest: BACKUP.into(), ..BackupClaim::default() })
            }
            Story::Ends => {
                readings.peers = Arc::default();
                readings.k3s.members = Known::Yes(vec![etcd_voter(1)]);
                readings.heal.survey.nodes = Known::Yes(vec![node(1)]);
                readings.heal.requests.leave = Some(LeaveRequest::unattended("powered off"));
            }
        }
        if self.is_stopped {
            readings.k3s = K3sSeen { server_data: Known::Yes(()), ..muster_core::decide::testing::quiet() };
        }

        let has_backup = !self.on_disk.newest.is_empty();
        let here = BackupsSeen {
            now_unix: made_at(BACKUP).unwrap(),
            own: self.on_disk.clone(),
            changed: has_backup && !self.is_pruned,
            unstored: (has_backup && self.story == Story::Makes && !self.is_uploaded).then(|| BACKUP.into()),
            final_backup: Some(self.memory.clone()),
            ..BackupsSeen::default()
        };
        Backups { here: Some(here) }
    }

    fn perform(&mut self, step: BackupStep, _: &Observed) {
        match step {
            Routine(RoutineStep::Make) => self.on_disk.newest = BACKUP.into(),
            Routine(RoutineStep::Copy { id, .. }) => self.on_disk.newest = id,
            Routine(RoutineStep::Prune { .. }) => self.is_pruned = true,
            Routine(RoutineStep::Test { id, .. }) => self.on_disk.drilled = made_at(&id),
            Routine(RoutineStep::Upload { .. }) => self.is_uploaded = true,
            Final(FinalStep::StoreSnapshot) => {
                self.stored = self.written;
                self.memory.has_snapshot = true;
            }
            Final(FinalStep::StopK3s) => self.is_stopped = true,
            Final(FinalStep::StoreDatabase) => {
                self.stored = self.written;
                self.memory.has_database = true;
            }
        }
    }

    fn follow_kernel(&mut self, act: &Act, _: &Observed) {
        self.is_stopped &= !matches!(act, Act::Start { .. });
    }

    fn pass_time(&mut self, _: &Claim, seen: &Observed) {
        self.written += u32::from(!self.is_stopped);
        self.has_agreed_to_go |= may_go(seen);
    }

    fn crash(&mut self) {
        self.memory = FinalBackupSeen::default();
    }

    fn is_at_goal(&self) -> bool {
        let is_kept = self.is_pruned && self.on_disk.drilled.is_some();
        match self.story {
            Story::Makes => is_kept && self.is_uploaded,
            Story::Copies => is_kept,
            Story::Ends => self.has_agreed_to_go,
        }
    }

    /// Once the last server may go, the store has every write.
    fn is_safe(&self) -> bool {
        !self.has_agreed_to_go || self.stored == self.written
    }
}
