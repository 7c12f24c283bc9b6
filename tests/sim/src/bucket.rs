//! The backups and the heartbeat of a cluster in a cloud, and the check that the newest data wins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::{
    BackupInfo, DataVersion, FolderRole, FolderSeen, Heartbeat, RestoreTerms, Roster, StoreContents, made_at,
    next_sequence,
};
use muster_core::config::StoreSettings;
use muster_core::decide::{Observed, Readings, precedence, tasks};
use muster_core::founding::{Certificate, OpenRequest};
use muster_core::gossip::BackupData;
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::recovery::recovery_number;
use muster_core::types::{Instant, Known};
use muster_policies::backups::{Backups, BackupsSeen, build_roster, writes_heartbeat};

use crate::control::Control;
use crate::features::view_of;
use crate::kube::Kube;
use crate::machine::Data;
use crate::outage::Outage;
use crate::world::World;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);
/// How much longer a late reading takes. The agent drops a reading after a minute.
const LATENESS: Duration = Duration::from_secs(35);

#[derive(Default)]
pub struct Bucket {
    /// In the order in which they were made.
    pub backups: Vec<Backup>,
    /// By how much the store's clock has been advanced.
    pub ahead: Duration,
    /// By folder. All machines' files name the one without a name.
    heartbeats: BTreeMap<String, Written>,
    /// A person's `muster recover --from`, by the machine on which it was given.
    pub orders: BTreeMap<u8, OpenRequest>,
    /// The machines of a rehearsal.
    pub rehearsing: BTreeSet<u8>,
    /// The backup that each machine has restored.
    restored: BTreeMap<u8, Backup>,
    tasks: BTreeMap<u8, Tasks>,
}

#[derive(Clone)]
pub struct Backup {
    pub info: BackupInfo,
    pub is_stored: bool,
    pub is_damaged: bool,
    /// Whether a person has gone back to an earlier one.
    pub is_given_up: bool,
    folder: String,
    /// The machine that has a copy.
    pub copy_on: Option<u8>,
    kube: Kube,
}

#[derive(Clone)]
struct Written {
    at: Instant,
    roster: Option<Roster>,
}

type Reading = Known<Arc<StoreContents>>;

/// The background tasks of one agent.
#[derive(Default)]
struct Tasks {
    generation: u64,
    written: Option<Written>,
    read: Option<Reading>,
    /// The reading that arrives at the next search.
    late: Option<Reading>,
    next_search: Instant,
}

/// The name of a backup that is made at this time of the simulated day.
fn name_backup(time: Instant, serial: usize) -> String {
    let seconds = time.since_origin().as_secs();
    format!("20270301T{:02}{:02}{:02}Z-{serial:06x}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

fn to_unix(time: Instant) -> i64 {
    made_at(&name_backup(Instant::ZERO, 0)).unwrap_or_default() + time.since_origin().as_secs() as i64
}

impl World {
    pub fn bucket(&mut self) -> &mut Bucket {
        &mut self.cloud.get_or_insert_default().bucket
    }

    /// Stores a backup of the serving cluster. Its maker's clock is fast by `lead`.
    pub fn back_up(&mut self, lead: Duration) -> Option<&mut Backup> {
        let is_maker = |number: &u8| self.machines[usize::from(*number) - 1].record.is_member_server();
        let mut makers = (1..=self.machines.len() as u8).filter(is_maker);
        let number = makers.find(|number| self.api(*number).is_some())?;
        self.back_up_on(number, lead)
    }

    /// Stores a backup of the data on this server's disk.
    pub fn back_up_on(&mut self, number: u8, lead: Duration) -> Option<&mut Backup> {
        let Data::Server { cluster, .. } = self.machine(number).disk.data else { return None };
        let record = self.machine(number).record.clone();
        let folder = self.store_of(number)?.folder;
        let recovery = recovery_number(record.recovery.as_ref());
        if let FolderRole::Copy { .. } =
            self.read_folder(&folder).find_role(record.certificate.as_ref()?, recovery)
        {
            return None;
        }
        self.check_writer(number);

        let revision = self.log_end(number)?.index;
        let now_unix = to_unix(self.now + lead);
        let sequence = match self.control {
            Control::RevisionRanks => revision as i64,
            _ => {
                let known = self.bucket().backups.iter().filter(|one| one.is_stored || one.copy_on.is_some());
                next_sequence(now_unix, known.map(|one| one.info.sequence))
            }
        };
        let info = BackupInfo {
            id: name_backup(self.now + lead, self.bucket().backups.len()),
            cluster: record.certificate.as_ref()?.cluster_id.clone(),
            ca: self.etcds[cluster].ca.clone(),
            version: DataVersion { era: record.era, recovery, revision },
            taken_unix: now_unix,
            sequence,
        };
        self.say(number, || format!("makes backup {}: {:?}", info.id, info.version));

        let backup = Backup {
            info,
            is_stored: true,
            is_damaged: false,
            is_given_up: false,
            folder,
            copy_on: None,
            kube: self.etcds[cluster].kube.clone(),
        };
        self.bucket().backups.push(backup);
        self.bucket().backups.last_mut()
    }

    pub fn read_bucket(&self, number: u8, readings: &mut Readings) {
        let Some(bucket) = self.cloud.as_ref().map(|cloud| &cloud.bucket) else { return };
        let tasks = bucket.tasks.get(&number).filter(|own| own.generation == readings.record.generation);
        let read = tasks.and_then(|own| own.read.clone());
        readings.permission.store = read.unwrap_or_else(|| Known::unknown("the store", "it is being asked"));
        if self.store_of(number).is_none() {
            readings.permission.store = Known::Absent;
        }

        // The history decides when backups are made, so the agent is always busy.
        let mut backups =
            BackupsSeen { is_busy: true, now_unix: to_unix(self.now), ..BackupsSeen::default() };
        let copy = bucket.backups.iter().rfind(|backup| backup.copy_on == Some(number));
        if let Some(copy) = copy
            && self.control != Control::CopiesOverlooked
        {
            let BackupInfo { id, cluster, version, sequence, .. } = copy.info.clone();
            (backups.local_backups.newest, backups.local_backups.data) =
                (id, Some(BackupData { cluster, version, sequence: Some(sequence) }.into()));
        }
        readings.features.get_mut::<Backups>().local = Some(backups);
    }

    fn find_store_failure(&self, number: u8) -> Option<Outage> {
        [Outage::StoreFails, Outage::StoreDenied].into_iter().find(|outage| self.suffers(number, *outage))
    }

    pub fn reaches_store(&self, number: u8) -> bool {
        self.find_store_failure(number).is_none()
    }

    pub fn run_bucket_tasks(&mut self, number: u8, seen: &Observed) {
        let generation = seen.record.generation;
        let running = self.bucket().tasks.remove(&number).filter(|own| own.generation == generation);
        let mut own = running.unwrap_or_else(|| Tasks { generation, ..Tasks::default() });
        let store_time = self.now + self.bucket().ahead;

        if writes_heartbeat(view_of(seen)) && self.reaches_store(number) {
            let roster = build_roster(seen.view(), &self.settings[usize::from(number) - 1]);
            let is_due = |last: &Written| last.roster != roster || store_time >= last.at + HEARTBEAT_INTERVAL;
            if own.written.as_ref().is_none_or(is_due) {
                if let Some((roster, certificate)) = roster.as_ref().zip(seen.record.certificate.as_ref()) {
                    self.write_heartbeats(number, roster, certificate);
                }
                own.written = Some(Written { at: store_time, roster });
            }
        }

        if !tasks::searches_store(seen, &self.settings[usize::from(number) - 1]) {
            (own.read, own.late) = (None, None);
        } else if self.now >= own.next_search {
            let reading = own.late.take();
            if reading.is_none() && self.suffers(number, Outage::StoreLate) {
                own.late = Some(self.search(number));
                own.next_search = self.now + LATENESS;
            } else {
                own.read = Some(reading.unwrap_or_else(|| self.search(number)));
                own.next_search = self.now + SEARCH_INTERVAL;
            }
        }
        self.bucket().tasks.insert(number, own);
    }

    fn store_of(&self, number: u8) -> Option<StoreSettings> {
        self.settings[usize::from(number) - 1].backups.store.clone()
    }

    pub fn rehearses(&self, number: u8) -> bool {
        self.cloud.as_ref().is_some_and(|cloud| cloud.bucket.rehearsing.contains(&number))
    }

    /// Called for every write to the store.
    pub fn check_writer(&mut self, number: u8) {
        if self.rehearses(number) {
            self.broken(|| format!("node{number} of a rehearsal writes into the folder of the original"));
        }
    }

    fn write_heartbeats(&mut self, number: u8, roster: &Roster, own: &Certificate) {
        let Some(store) = self.store_of(number) else { return };
        if !store.folder.is_empty() && self.control != Control::MoveUnrecorded {
            self.put_heartbeat(number, "", Roster::moved(own, &store.describe()));
        }

        let folder = self.read_folder(&store.folder);
        let machine = self.machine(number);
        let rivalry = precedence::find_rivalry(&machine.record, &machine.ears.view);
        if folder.find_role_for_heartbeat(own, roster.recovery, rivalry.as_ref()) == FolderRole::Owner {
            let mut roster = folder.complete_roster(roster, own);
            roster.rewind.take_if(|_| self.control == Control::RewindUnrecorded);
            roster.is_paused &= self.control != Control::PauseUnrecorded;
            self.put_heartbeat(number, &store.folder, roster);
        } else if !self.rehearses(number) && !self.has_presumed_loss() {
            self.broken(|| format!("node{number} takes its cluster for a second one"));
        }
    }

    fn put_heartbeat(&mut self, number: u8, folder: &str, roster: Roster) {
        self.check_writer(number);
        let at = self.now + self.bucket().ahead;
        self.bucket().heartbeats.insert(folder.to_owned(), Written { at, roster: Some(roster) });
    }

    fn search(&mut self, number: u8) -> Reading {
        match self.find_store_failure(number) {
            Some(Outage::StoreDenied) => StoreContents::when_access_denied(true, "denied".to_owned()),
            Some(_) => Known::unknown("the store", "no answer"),
            None => Known::Yes(self.list_bucket(number)),
        }
    }

    fn read_folder(&mut self, folder: &str) -> FolderSeen {
        let markers = self.store.iter().flat_map(|store| store.marks.values()).cloned().collect();
        let store_time = self.now + self.bucket().ahead;
        let bucket = self.bucket();

        let heartbeat = bucket.heartbeats.get(folder).cloned().map(|last| Heartbeat {
            age: store_time - last.at,
            written_unix: to_unix(last.at),
            roster: last.roster,
        });
        let stored = bucket.backups.iter().filter(|one| one.is_stored && one.folder == folder);
        FolderSeen { heartbeat, backups: stored.map(|one| one.info.clone()).collect(), markers }
    }

    pub fn list_bucket(&mut self, number: u8) -> Arc<StoreContents> {
        let folder = self.store_of(number).map(|store| store.folder).unwrap_or_default();
        let FolderSeen { heartbeat, backups, .. } = self.read_folder(&folder);
        let mut contents = StoreContents::new(backups, heartbeat, None);

        let marked = contents.find_marker_folder(u64::MAX, None).zip(self.store.as_ref());
        contents.restorer = marked.and_then(|(folder, store)| store.marks.get(&folder).cloned());
        contents.into()
    }

    /// Whether an unrelated cluster has stored the last backup.
    pub fn has_two_histories(&mut self) -> bool {
        let last = self.bucket().backups.last().map(|one| one.info.ca.clone());
        last.zip(self.store.as_ref()).is_some_and(|(last, store)| last != store.ca)
    }

    /// The intact backups of the first cluster's lineage that a machine can get, the newest first.
    fn list_usable_backups(&self, number: u8) -> impl Iterator<Item = &Backup> {
        let lineage = self.store.as_ref().map(|store| &store.ca);
        let has_copy = move |holder: u8| {
            let is_crash_planned = self.heals.as_ref().is_some_and(|heals| heals.crash_at.is_some());
            self.linked(number, holder) && !is_crash_planned
        };
        let all = self.cloud.iter().flat_map(|cloud| cloud.bucket.backups.iter().rev());
        all.filter(move |one| {
            Some(&one.info.ca) == lineage
                && !one.is_damaged
                && !one.is_given_up
                && (one.is_stored || one.copy_on.is_some_and(has_copy))
        })
    }

    /// By the true order, whatever the backups say of themselves.
    fn is_made_after(&self, one: &str, other: &str) -> bool {
        let place = |id| self.cloud.as_ref()?.bucket.backups.iter().position(|backup| backup.info.id == id);
        place(one) > place(other)
    }

    /// Prepares a backup for k3s. Returns whether that has worked.
    pub fn lay_out(&mut self, number: u8, id: &str, terms: &RestoreTerms) -> bool {
        let Some(mut backup) = self.bucket().backups.iter().find(|one| one.info.id == id).cloned() else {
            return false;
        };
        if backup.is_damaged {
            self.machine(number).restoring.damaged.insert(id.to_owned());
            return false;
        }

        let before = backup.kube.nodes.clone();
        backup.kube.nodes.retain(|name, node| {
            !(terms.gone_nodes.contains(name) || terms.forgets_members && node.member.is_some())
        });
        let runs = |node: &crate::kube::Node| {
            let machine = &self.machines[usize::from(node.number) - 1];
            !machine.gone
                && machine.record.is_member()
                && !self.rehearses(number)
                && !self.has_presumed_loss()
        };
        if let Some((name, _)) =
            before.iter().find(|(name, node)| runs(node) && !backup.kube.nodes.contains_key(*name))
        {
            self.broken(|| format!("a restore forgets the Node of {name}, whose pods may run"));
        }

        let newest = self.list_usable_backups(number).next().map(|one| one.info.clone());
        if self.store.as_ref().is_some_and(|store| store.ca != backup.info.ca) {
            self.broken(|| "another cluster's backup is restored".to_owned());
        } else if backup.is_given_up {
            self.broken(|| format!("backup {id} is restored, although a person has gone back from it"));
        } else if let Some(newest) = newest.filter(|newest| self.is_made_after(&newest.id, id)) {
            self.broken(|| format!("an older backup is restored, although {} is within reach", newest.id));
        }
        self.bucket().restored.insert(number, backup);
        true
    }

    /// Gives a new provisional cluster the content of the backup that its machine has restored.
    pub fn load_backup(&mut self, number: u8) {
        let Data::Server { cluster, member } = self.machine(number).disk.data else { return };
        let restores =
            matches!(self.machine(number).record.data, Kept::Provisional { restores: Some(_), .. });
        let Some(backup) = self.bucket().restored.get(&number).filter(|_| restores).cloned() else {
            return self.broken(|| "an empty cluster is created where there was one".to_owned());
        };

        let Kube { nodes, version, .. } = backup.kube;
        let kube = &mut self.etcds[cluster].kube;
        (kube.nodes, kube.version) = (nodes, version);
        self.recovers
            .iter_mut()
            .for_each(|recovers| recovers.begin_log(member, backup.info.version.revision));
    }

    /// Checks a recovery that this machine begins without a person.
    pub fn check_survivor(&mut self, number: u8, next: &Record) {
        let machine = &self.machines[usize::from(number) - 1];
        let restored = next.recovery.as_ref().and_then(|recovery| recovery.restores.as_deref());
        if restored.is_some() && restored == machine.words.ordered_backup() {
            return;
        }

        let record = &machine.record;
        let writes = self.log_end(number).map_or(0, |end| end.index);
        let newest = self.list_usable_backups(number).next().map(|one| one.info.clone());

        if let Some(newer) =
            newest.filter(|one| record.recovery != next.recovery && one.version.revision > writes)
        {
            self.broken(|| format!("node{number} recovers with older data than backup {}", newer.id));
        }
    }
}
