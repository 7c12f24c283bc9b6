//! A store that every machine reaches despite any partition, with a backup of a lost cluster. The cluster
//! must be restored exactly once, for any group size and any number of partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::{BackupInfo, DataVersion, Heartbeat, RestoreTerms, Restorer, StoreContents};
use muster_core::config::{Settings, testing};
use muster_core::control_loop::Outcome;
use muster_core::decide::recover::ResetSeen;
use muster_core::decide::recover::RestoreSeen;
use muster_core::decide::requests::{Expires, ReadAt};
use muster_core::founding::{OpenRequest, PermissionSeen};
use muster_core::ledger::Data as Kept;
use muster_core::types::{CaHash, ClusterId, Known};

use crate::control::Control;
use crate::machine::Data;
use crate::outage::Outage;
use crate::world::World;

pub struct Store {
    /// The CA of the lost cluster. Every restore has the same CA.
    pub ca: CaHash,
    /// The machine that has the right to restore each cluster, by its folder.
    pub marks: BTreeMap<String, Restorer>,
    /// The content outside a cloud, where only the marker changes.
    fixed: StoreContents,
    /// The machine on which an operator requested the restore, the restorer that it replaces, and the era.
    word: Option<(u8, String, u64)>,
}

/// A machine's progress with the restore. It is lost with the machine's memory or disk.
#[derive(Debug, Default, Clone)]
pub struct Restoring {
    /// The ballot under which the backup was restored.
    pub ballot: Option<u64>,
    /// Whether other machines are now barred from restoring.
    pub sealed: bool,
    /// Whether another machine has the right to restore.
    pub elsewhere: bool,
    pub damaged: BTreeSet<String>,
}

/// Has the effect of `backup.restore = "latest"`.
pub fn allow(settings: &mut Settings) {
    settings.backups.store.get_or_insert_with(testing::restoring_store);
}

impl World {
    /// Puts the backup in the store, and lets every machine restore it automatically.
    pub fn open_store(&mut self) {
        let ca = CaHash::from_digest(&self.dice.bytes());
        let backup = BackupInfo {
            id: "backup".to_owned(),
            cluster: ClusterId::from_digest(&[0; 32]),
            ca: ca.clone(),
            version: DataVersion::default(),
            taken_unix: 0,
            sequence: 0,
        };
        let heartbeat = Heartbeat { age: Duration::from_secs(3_600), written_unix: 0, roster: None };
        let fixed = StoreContents::new(vec![backup], Some(heartbeat), None);
        self.store = Some(Store { ca, marks: BTreeMap::new(), fixed, word: None });
        for settings in &mut self.settings {
            allow(Arc::make_mut(settings));
        }
    }

    /// Adds the state of the store to a machine's permission to create a cluster.
    pub fn store_seen(&self, number: u8, mut seen: PermissionSeen) -> PermissionSeen {
        let Some(store) = &self.store else { return seen };
        let restorer = store.marks.values().next().cloned();
        seen.store = Known::Yes(StoreContents { restorer, ..store.fixed.clone() }.into());
        if let Some((_, replaces, era)) = store.word.as_ref().filter(|(on, ..)| *on == number) {
            seen.open_request = Some(OpenRequest {
                era: self.machines[usize::from(number) - 1].record.era.max(*era),
                until_ms: u64::MAX,
                reason: "its restorer is gone".to_owned(),
                restores: Some("backup".to_owned()),
                replaces: Some(replaces.clone()),
                is_copy: false,
                is_alone: false,
            });
        }

        let at = ReadAt { monotonic: self.clock(number), unix: 0, written_unix: None };
        let order = self.cloud.as_ref().and_then(|cloud| cloud.bucket.orders.get(&number));
        if let Some(request) = order
            && request.is_still_valid(&self.machines[usize::from(number) - 1].record, at)
        {
            seen.open_request = Some(request.clone());
        }
        seen
    }

    /// Reads how far a restore or a reset of etcd is.
    pub fn restore_seen(&self, number: u8) -> RestoreSeen {
        let machine = &self.machines[usize::from(number) - 1];
        let reset = |succeeded| if succeeded { ResetSeen::Succeeded } else { ResetSeen::default() };
        match &machine.record.data {
            Kept::Provisional { ballot, restores: Some(_) } => RestoreSeen {
                reset: reset(machine.restoring.ballot == Some(ballot.counter)),
                sealed: machine.restoring.sealed,
                restorer: machine.restoring.elsewhere.then(|| "another machine".to_owned()),
                damaged_backups: machine.restoring.damaged.clone(),
            },
            Kept::Recovering { number, attempt, .. } => RestoreSeen {
                reset: reset(machine.words.reset == Some((*number, *attempt))),
                ..RestoreSeen::default()
            },
            _ => RestoreSeen::default(),
        }
    }

    /// Acquires the right to restore, and creates a cluster from the backup.
    pub fn restore(&mut self, number: u8, backup: &str, ballot: u64, terms: RestoreTerms) -> Outcome {
        let careless = self.control == Control::CarelessStore;
        // As in the agent, a background task detects every failure.
        let reaches_store = self.reaches_store(number);
        let Some(store) = self.store.as_mut().filter(|_| reaches_store) else { return Outcome::Begun };

        let me = &terms.restorer;
        let mut ours = true;
        if let Some(folder) = &terms.folder {
            let mark = store.marks.entry(folder.clone()).or_insert_with(|| me.clone());
            ours = mark.node == me.node
                || careless
                || mark.yields_to(me, &terms.heard, terms.replaces.as_deref());
            if ours && !mark.covers(me) {
                *mark = me.clone();
            }
            self.check_writer(number);
        }
        let restoring = &mut self.machine(number).restoring;
        (restoring.elsewhere, restoring.sealed) = (!ours, false);
        if !ours {
            return Outcome::Begun;
        }

        if self.cloud.is_some() && !self.lay_out(number, backup, &terms) {
            return Outcome::Begun;
        }
        let machine = self.machine(number);
        machine.restoring.ballot = Some(ballot);
        machine.disk.data = Data::Empty;
        self.say(number, || "brings the cluster back from the backup".to_owned());
        Outcome::Done
    }

    /// Makes the right to restore permanent.
    pub fn seal(&mut self, number: u8, folder: Option<&str>) -> Outcome {
        let is_reply_lost = self.suffers(number, Outage::StoreLate);
        let me = self.identities[usize::from(self.machines[usize::from(number) - 1].disk.identity)].clone();
        let careless = self.control == Control::CarelessStore;
        let reaches_store = self.reaches_store(number);
        let Some(store) = self.store.as_mut().filter(|_| reaches_store) else {
            return Outcome::Failed("the store does not answer".to_owned());
        };
        let ours = match folder.map(|folder| store.marks.get_mut(folder)) {
            None => true,
            Some(Some(mark)) if mark.node == me.as_str() => {
                mark.sealed = true;
                if self.control == Control::CopyKeepsFolder {
                    mark.presumes_lost = None;
                }
                true
            }
            _ => careless,
        };
        if is_reply_lost {
            return Outcome::Failed("the store does not answer".to_owned());
        }
        let restoring = &mut self.machine(number).restoring;
        (restoring.sealed, restoring.elsewhere) = (ours, !ours);
        if ours {
            Outcome::Done
        } else {
            Outcome::Failed("another machine brings this cluster back".to_owned())
        }
    }

    /// Whether a machine has the right to restore; `sealed` asks for a permanent one.
    pub fn has_restorer(&self, sealed: bool) -> bool {
        self.store.iter().flat_map(|store| store.marks.values()).any(|mark| mark.sealed || !sealed)
    }

    /// If the restorer's disk is gone, an operator declares that on one of the waiting machines.
    pub fn say_restorer_is_gone(&mut self) {
        let Some(mark) = self.store.as_ref().and_then(|store| store.marks.values().next()) else { return };
        let has = |machine: &&crate::machine::Machine| {
            !machine.gone && self.identities[usize::from(machine.disk.identity)].as_str() == mark.node
        };
        if self.machines.iter().any(|machine| has(&machine)) {
            return;
        }
        let (gone, era) = (mark.node.clone(), mark.era + u64::from(mark.sealed));
        let waits = self.machines.iter().find(|machine| machine.up && machine.rule() == "restored-elsewhere");
        let Some(number) = waits.map(|machine| machine.number) else { return };
        if self.store.as_ref().is_some_and(|store| store.word.as_ref() == Some(&(number, gone.clone(), era)))
        {
            return;
        }
        self.coverage.fault("obeyed: recover --from");
        self.say(number, || "a person obeys: muster recover --from latest".to_owned());
        if let Some(store) = &mut self.store {
            store.word = Some((number, gone, era));
        }
    }
}
