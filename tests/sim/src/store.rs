//! A store that every machine reaches, whatever is cut, with a backup of a lost cluster in it: groups of any size may be in any number of
//! parts, and the cluster comes back once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::Restorer;
use muster_core::config::{Settings, StoreSettings};
use muster_core::decide::heal::RestoreSeen;
use muster_core::decide::recover::ResetSeen;
use muster_core::engine::Outcome;
use muster_core::founding::{NewestBackup, OpenRequest, PermissionSeen};
use muster_core::ledger::Data as Kept;
use muster_core::types::{CaHash, Known};

use crate::control::Control;
use crate::machine::Data;
use crate::world::World;

/// The store.
pub struct Store {
    /// The authority of the lost cluster: whoever brings it back has the same.
    pub ca: CaHash,
    /// Who has the right to bring it back.
    mark: Option<Restorer>,
    /// Where a person said that it is to be brought back, and in whose place.
    word: Option<(u8, String)>,
}

/// What a machine has done about it; gone with its memory or its disk.
#[derive(Debug, Default, Clone, Copy)]
pub struct Restoring {
    /// Under which ballot the backup was brought back.
    pub ballot: Option<u64>,
    /// Whether nobody else may do so any more.
    pub sealed: bool,
    /// Whether another one has the right.
    pub elsewhere: bool,
}

/// As `backup.restore = "latest"` does.
pub fn allow(settings: &mut Settings) {
    settings.backups.store = Some(StoreSettings {
        bucket: "backups".to_owned(),
        folder: String::new(),
        endpoint: None,
        region: None,
        credentials: None,
        authority: None,
        restores: true,
    });
}

impl World {
    /// Puts the backup there, and lets every machine use it without being asked.
    pub fn open_store(&mut self) {
        let ca = CaHash::from_digest(&self.dice.bytes());
        self.store = Some(Store { ca, mark: None, word: None });
        for settings in &mut self.settings {
            allow(Arc::make_mut(settings));
        }
    }

    /// What a machine sees of it at the door.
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

    /// Takes the right, and makes a cluster of the backup.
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
            // As in the agent, where it is found out beside the loop.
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

    /// Keeps the right for good.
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

    /// Whether the machine that has the right counts more voters than is safe: a person must tell it how many there are.
    pub fn is_restorer_parked(&self) -> bool {
        let mark = self.store.as_ref().and_then(|store| store.mark.as_ref());
        let has = |machine: &crate::machine::Machine| {
            mark.is_some_and(|mark| self.identities[usize::from(machine.disk.identity)].as_str() == mark.node)
        };
        self.machines.iter().any(|machine| machine.rule() == "too-many-founders" && has(machine))
    }

    /// A person who reads that another machine has the right, and knows that its disk is gone, says so on one that waits.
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
