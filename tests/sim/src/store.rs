//! A store that every machine reaches despite any partition, with a backup of a lost cluster. The cluster
//! must be restored exactly once, for any group size and any number of partitions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::Restorer;
use muster_core::config::{Settings, testing};
use muster_core::decide::heal::RestoreSeen;
use muster_core::decide::recover::ResetSeen;
use muster_core::engine::Outcome;
use muster_core::founding::{NewestBackup, OpenRequest, PermissionSeen};
use muster_core::ledger::Data as Kept;
use muster_core::types::{CaHash, Known};

use crate::control::Control;
use crate::machine::Data;
use crate::world::World;

pub struct Store {
    /// The CA of the lost cluster. Every restore has the same CA.
    pub ca: CaHash,
    /// The machine that has the right to restore.
    mark: Option<Restorer>,
    /// The machine on which an operator requested the restore, and the restorer that it replaces.
    word: Option<(u8, String)>,
}

/// A machine's progress with the restore. It is lost with the machine's memory or disk.
#[derive(Debug, Default, Clone, Copy)]
pub struct Restoring {
    /// The ballot under which the backup was restored.
    pub ballot: Option<u64>,
    /// Whether other machines are now barred from restoring.
    pub sealed: bool,
    /// Whether another machine has the right to restore.
    pub elsewhere: bool,
}

/// Has the effect of `backup.restore = "latest"`.
pub fn allow(settings: &mut Settings) {
    settings.backups.store = Some(testing::restoring_store());
}

impl World {
    /// Puts the backup in the store, and lets every machine restore it automatically.
    pub fn open_store(&mut self) {
        let ca = CaHash::from_digest(&self.dice.bytes());
        self.store = Some(Store { ca, mark: None, word: None });
        for settings in &mut self.settings {
            allow(Arc::make_mut(settings));
        }
    }

    /// Adds the state of the store to a machine's permission to create a cluster.
    pub fn store_seen(&self, number: u8, mut seen: PermissionSeen) -> PermissionSeen {
        let Some(store) = &self.store else { return seen };
        seen.backups = Known::Yes(NewestBackup {
            id: "backup".to_owned(),
            era: 0,
            silent_for: Known::Yes(Duration::from_secs(3_600)),
        });
        if let Some((_, replaces)) = store.word.as_ref().filter(|(on, _)| *on == number) {
            seen.opened = Some(OpenRequest {
                era: self.machines[usize::from(number) - 1].record.era,
                until_ms: u64::MAX,
                reason: "its restorer is gone".to_owned(),
                restores: Some("backup".to_owned()),
                replaces: Some(replaces.clone()),
            });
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
                release: None,
            },
            Kept::Recovering { number, attempt, .. } => RestoreSeen {
                reset: reset(machine.words.reset == Some((*number, *attempt))),
                ..RestoreSeen::default()
            },
            _ => RestoreSeen::default(),
        }
    }

    fn nominee(&self, number: u8) -> Restorer {
        let machine = &self.machines[usize::from(number) - 1];
        let node = self.identities[usize::from(machine.disk.identity)].as_str().to_owned();
        Restorer { node, name: machine.name.clone(), ballot: machine.record.ballot_counter, sealed: false }
    }

    /// Acquires the right to restore, and creates a cluster from the backup.
    pub fn restore(&mut self, number: u8, ballot: u64) -> Outcome {
        let me = self.nominee(number);
        let record = &self.machines[usize::from(number) - 1].record;
        let heard: BTreeSet<String> = record.heard.iter().map(|id| id.as_str().to_owned()).collect();
        let careless = self.control == Control::CarelessStore;
        let Some(store) = &mut self.store else { return Outcome::Refused("there is no store".to_owned()) };
        let replaces =
            store.word.as_ref().filter(|(on, _)| *on == number).map(|(_, replaces)| replaces.as_str());
        let ours = match &store.mark {
            None => true,
            Some(other) if other.node == me.node => true,
            Some(other) => careless || other.yields_to(&me, &heard, replaces),
        };
        self.machine(number).restoring.elsewhere = !ours;
        if !ours {
            // As in the agent, where a background task detects this.
            return Outcome::Begun;
        }
        if let Some(store) = &mut self.store
            && store.mark.as_ref().is_none_or(|mark| mark.node != me.node)
        {
            store.mark = Some(me);
        }
        let machine = self.machine(number);
        machine.restoring.ballot = Some(ballot);
        machine.disk.data = Data::Empty;
        self.say(number, || "brings the cluster back from the backup".to_owned());
        Outcome::Done
    }

    /// Makes the right to restore permanent.
    pub fn seal(&mut self, number: u8) -> Outcome {
        let me = self.nominee(number);
        let careless = self.control == Control::CarelessStore;
        let Some(store) = &mut self.store else { return Outcome::Refused("there is no store".to_owned()) };
        let ours = match &mut store.mark {
            Some(mark) if mark.node == me.node => {
                mark.sealed = true;
                true
            }
            _ => careless,
        };
        let restoring = &mut self.machine(number).restoring;
        (restoring.sealed, restoring.elsewhere) = (ours, !ours);
        if ours {
            Outcome::Done
        } else {
            Outcome::Failed("another machine brings this cluster back".to_owned())
        }
    }

    /// Whether the restorer counts more voters than is safe. An operator must then give it the real number.
    pub fn is_restorer_parked(&self) -> bool {
        let mark = self.store.as_ref().and_then(|store| store.mark.as_ref());
        let has = |machine: &crate::machine::Machine| {
            mark.is_some_and(|mark| self.identities[usize::from(machine.disk.identity)].as_str() == mark.node)
        };
        self.machines.iter().any(|machine| machine.rule() == "too-many-founders" && has(machine))
    }

    /// If the restorer's disk is gone, an operator declares that on one of the waiting machines.
    pub fn say_restorer_is_gone(&mut self) {
        let Some(mark) = self.store.as_ref().and_then(|store| store.mark.as_ref()) else { return };
        let has = |machine: &&crate::machine::Machine| {
            !machine.gone && self.identities[usize::from(machine.disk.identity)].as_str() == mark.node
        };
        if self.machines.iter().any(|machine| has(&machine)) {
            return;
        }
        let gone = mark.node.clone();
        let waits = self.machines.iter().find(|machine| machine.up && machine.rule() == "restored-elsewhere");
        let Some(number) = waits.map(|machine| machine.number) else { return };
        if self.store.as_ref().is_some_and(|store| store.word.as_ref() == Some(&(number, gone.clone()))) {
            return;
        }
        self.coverage.fault("obeyed: recover --from");
        self.say(number, || "a person obeys: muster recover --from latest".to_owned());
        if let Some(store) = &mut self.store {
            store.word = Some((number, gone));
        }
    }
}
