//! The losses with a person in them, who goes back to a backup, rehearses a disaster, moves the store, or changes
//! `backup.restore`. Then all machines are lost, and the next ones must bring back what clients last used.

use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::HEARTBEAT_SILENCE;
use muster_core::config::StoreSettings;
use muster_core::decide::recover::RecoverRequest;
use muster_core::founding::OpenRequest;
use muster_core::types::Phase;

use crate::control::Control;
use crate::dice::Dice;
use crate::healing::until;
use crate::machine::{Crash, Machine};
use crate::world::World;

const STEP_TIMEOUT: Duration = Duration::from_secs(1_800);
const NEW_FOLDER: &str = "new";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deed {
    /// The living cluster goes back to a backup, and is lost before it makes another one.
    GoesBack,
    /// With `restore = "ask"`, a lost cluster is restored from an older backup. The next machines have `"latest"`.
    ChoosesOlder,
    /// A copy is restored out of sight of the living cluster, and outlives it or not.
    Rehearses,
    /// A command moves the store, and new machines still get the old folder.
    MovesStore,
    /// The group scales to zero, and keeps the servers that have a local volume.
    KeepsMachines,
    /// A person tries a file while the servers are off. The agents survive the loss, and still know of that copy.
    Drills,
}

impl Deed {
    pub const ALL: &[Deed] = &[
        Deed::GoesBack,
        Deed::ChoosesOlder,
        Deed::Rehearses,
        Deed::MovesStore,
        Deed::KeepsMachines,
        Deed::Drills,
    ];
}

impl World {
    pub fn play_deed(&mut self, deed: Deed, dice: &mut Dice) {
        match deed {
            Deed::GoesBack => self.go_back(dice),
            Deed::ChoosesOlder => self.choose_older(),
            Deed::Rehearses => self.rehearse(dice),
            Deed::MovesStore => return self.move_store(),
            Deed::KeepsMachines => self.keep_machines(dice),
            Deed::Drills => return self.lose_servers_after_drill(dice),
        }
        self.change_store(|store| store.restores_automatically = true);
        self.replace_all();
    }

    pub fn list_running(&self) -> Vec<u8> {
        self.machines.iter().filter(|machine| !machine.gone).map(|machine| machine.number).collect()
    }

    pub fn replace_all(&mut self) -> Vec<u8> {
        self.terminate(&self.list_running());
        // A copy has used the era that the next restore begins.
        self.truth.forget_clusters();
        self.launch(3)
    }

    pub fn await_state(&mut self, what: &str, is_so: impl Fn(&World) -> bool) {
        if until(self, STEP_TIMEOUT, World::come_back, is_so).is_none() {
            self.broken(|| format!("a person waits in vain until {what}"));
        }
    }

    /// Changes the settings of all machines, and of those that come later.
    fn change_store(&mut self, change: impl Fn(&mut StoreSettings)) {
        let all = self.settings.iter_mut().map(Arc::make_mut);
        all.filter_map(|settings| settings.backups.store.as_mut()).for_each(change);
    }

    fn restart_agents(&mut self) {
        for number in self.list_running() {
            if self.machine(number).agent {
                self.stop(number, Crash::Agent);
            }
        }
    }

    /// Makes two backups, and returns the first.
    fn back_up_twice(&mut self) -> Option<String> {
        let first = self.back_up(Duration::ZERO)?.info.id.clone();
        self.pass(Duration::from_secs(5));
        self.back_up(Duration::ZERO)?;
        Some(first)
    }

    fn give_up_backups_after(&mut self, id: &str) {
        let later = self.bucket().backups.iter_mut().skip_while(|one| one.info.id != id).skip(1);
        later.for_each(|one| one.is_given_up = true);
    }

    fn go_back(&mut self, dice: &mut Dice) {
        let restores = dice.chance(500);
        self.change_store(|store| store.restores_automatically = restores);
        let Some((backup, server)) = self.back_up_twice().zip(self.shuffled_voters(dice).pop()) else {
            return;
        };
        self.order_going_back(server, &backup);
        if dice.chance(300) {
            self.lose_power_unheard(server);
        }

        let has_recovered = |machine: &Machine| machine.record.recovery.is_some();
        let has_gone_back = |world: &World| world.is_whole() && world.machines.iter().any(has_recovered);
        if until(self, STEP_TIMEOUT, World::come_back, has_gone_back).is_none() {
            self.repeat_as_advised(server, &backup);
            self.await_state("the cluster has gone back", has_gone_back);
        }
        self.give_up_backups_after(&backup);
    }

    fn order_going_back(&mut self, server: u8, backup: &str) {
        self.say(server, || format!("a person says: muster recover --from {backup}"));
        let now = self.now;
        let machine = self.machine(server);
        let request = RecoverRequest {
            after: muster_core::types::recovery::recovery_number(machine.record.recovery.as_ref()),
            survivor: machine.name.clone(),
            reason: "back to a backup".to_owned(),
            destroyed: Default::default(),
            may_return: true,
            restores: Some(backup.to_owned()),
            asked_unix: 0,
        };
        machine.words.recover(now, request);
    }

    /// The server writes its decision, and is off for long before any other machine has heard of it.
    fn lose_power_unheard(&mut self, server: u8) {
        self.cut_off(&[server]);
        let end = self.now + Duration::from_secs(5);
        while self.machine(server).record.recovery.is_none() && self.now < end && self.violation.is_none() {
            self.pass(Duration::from_millis(10));
        }
        if self.machine(server).record.recovery.is_some() {
            self.stop(server, Crash::Power);
            self.machine(server).back = self.now + STEP_TIMEOUT / 6;
        }
        self.cut.fill(0);
    }

    /// A server that loses power right after the command may be replaced before the others hear of it. It then names
    /// another server for the command. A careful person switches no healthy machine off.
    fn repeat_as_advised(&mut self, server: u8, backup: &str) {
        let reasons = self.machine(server).why.clone();
        let is_named = |machine: &&Machine| {
            let advice = format!("on {}: muster recover --from {backup}", machine.name);
            reasons.iter().any(|why| why.next.ends_with(&advice))
        };
        if let Some(other) = self.machines.iter().find(is_named).map(|machine| machine.number) {
            self.coverage.fault("obeyed: recover --from");
            self.order_going_back(other, backup);
        }
    }

    fn choose_older(&mut self) {
        let Some(backup) = self.back_up_twice() else { return };
        self.change_store(|store| store.restores_automatically = false);
        let new = self.replace_all();
        self.pass(2 * HEARTBEAT_SILENCE);

        self.give_up_backups_after(&backup);
        self.order_restore(&new, Some(backup));
    }

    fn rehearse(&mut self, dice: &mut Dice) {
        let production = self.list_running();
        self.back_up(Duration::ZERO);
        // Machines with `"latest"` would restore for real once the original is lost.
        self.change_store(|store| store.restores_automatically = false);
        let copy = self.launch(3);
        self.bucket().rehearsing.extend(&copy);
        self.cut_off(&copy);
        self.order_restore(&copy, None);

        self.back_up_on(copy[0], Duration::ZERO);
        self.back_up(Duration::ZERO);
        if dice.chance(500) {
            self.terminate(&production);
            self.pass(3 * HEARTBEAT_SILENCE);
            self.back_up_on(copy[0], Duration::ZERO);
        }
    }

    /// Runs `muster recover --from` on the first of these machines, and waits until all of them serve.
    fn order_restore(&mut self, machines: &[u8], named: Option<String>) {
        let number = machines[0];
        let contents = self.list_bucket(number);
        let latest = contents.find_latest().ok().flatten().map(|backup| backup.id.clone());
        let is_living = contents.heartbeat.as_ref().is_some_and(|last| last.age < HEARTBEAT_SILENCE);

        let request = OpenRequest {
            era: contents.next_era(),
            until_ms: u64::MAX,
            reason: "back to a backup".to_owned(),
            restores: named.or(latest),
            replaces: None,
            is_copy: is_living && self.control != Control::CopyTakesFolder,
            is_alone: false,
        };
        self.say(number, || format!("a person says: muster recover --from: {request:?}"));
        self.bucket().orders.insert(number, request);

        let serves = |world: &World, number: &u8| {
            world.machines[usize::from(*number) - 1].phase == Some(Phase::Serving)
        };
        self.await_state("the backup is restored", |world| machines.iter().all(|one| serves(world, one)));
        self.bucket().orders.clear();
    }

    fn lose_servers_after_drill(&mut self, dice: &mut Dice) {
        let (servers, before) = (self.shuffled_voters(dice), Arc::clone(&self.settings[0]));
        self.drill_with_file(dice);
        for settings in self.settings.iter_mut().map(Arc::make_mut) {
            settings.backups = before.backups.clone();
            settings.founding = before.founding;
        }
        self.pass(HEARTBEAT_SILENCE);

        self.cloud.get_or_insert_default().has_presumed_loss = false;
        self.terminate(&servers);
        self.launch(servers.len());
    }

    fn move_store(&mut self) {
        self.change_store(|store| store.folder = NEW_FOLDER.to_owned());
        self.restart_agents();
        self.pass(HEARTBEAT_SILENCE);
        self.await_state("the cluster has its new store", World::is_whole);
        self.back_up(Duration::ZERO);

        self.terminate(&self.list_running());
        self.change_store(|store| store.folder.clear());
        self.launch(3);
        self.pass(4 * HEARTBEAT_SILENCE);
        let names_folder = |machine: &Machine| machine.why.iter().any(|why| why.next.contains("backups/new"));
        self.await_state("a machine names the new folder", |world| world.machines.iter().any(names_folder));

        self.change_store(|store| store.folder = NEW_FOLDER.to_owned());
        self.restart_agents();
    }

    fn keep_machines(&mut self, dice: &mut Dice) {
        let voters = self.shuffled_voters(dice);
        let agents: Vec<u8> = self.list_running().into_iter().filter(|one| !voters.contains(one)).collect();
        self.terminate(&agents);
        self.pass(Duration::from_secs(20));

        let kept = &voters[..1 + dice.below(voters.len() as u64) as usize];
        self.cloud.get_or_insert_default().with_volume.extend(kept);
        voters.iter().for_each(|number| self.machine(*number).healer.has_notice = true);
        self.pass(Duration::from_secs(900));

        if voters.iter().all(|number| self.api(*number).is_none()) {
            self.broken(|| "the cluster has stopped, and its machines will not agree to go".to_owned());
        }
        self.back_up(Duration::ZERO);
    }
}
