//! Rolling reboots and new keys for Secrets: their effects on the simulated cluster, and their invariants.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::Readings;
use muster_core::decide::heal::Order;
use muster_core::types::{KeyState, KeyStep, Known};
use muster_policies::muster_upgrade::MusterUpgrade;
use muster_policies::reboots::Reboots;
use muster_policies::secrets_key::{KeysRequest, KeysSeen, SecretsKey};

use crate::control::Control;
use crate::kube::Node;
use crate::machine::{Crash, Data};
use crate::world::World;

/// The steps of one change of the key.
pub const STEPS: u32 = 3;
/// Two keys that k3s made by itself: that of most servers, and that of one. Neither is in the datastore.
pub const FIRST_KEY: u32 = 100 * STEPS;
pub const OWN_KEY: u32 = 200 * STEPS;

/// The maintenance state of one machine. A key is identified by the number of steps that produced it.
#[derive(Debug, Default)]
pub struct Maintenance {
    pub needs_reboot: bool,
    /// Whether it has only the worker token, and so polls instead of gossiping.
    pub is_worker: bool,
    pub passwords: crate::passwords::Passwords,
    pub settings: crate::settings::SettingsFiles,
    pub revisions: Option<crate::revisions::Files>,
    pub health: crate::health::HealthWatch,
    pub tokens: crate::token::Tokens,
    pub program: crate::self_upgrade::Program,
    pub pause: Option<muster_core::types::Pause>,
    pub keys_request: Option<KeysRequest>,
    pub keys_on_disk: u32,
    keys_at_start: u32,
    pub keys_loaded: u32,
}

pub fn key_state(steps: u32) -> KeyState {
    let stage = ["reencrypt_finished", "prepare", "rotate"][(steps % STEPS) as usize];
    KeyState(format!("{}-{steps}", if steps >= FIRST_KEY { "start" } else { stage }))
}

impl World {
    pub fn observe_maintenance(&mut self, number: u8, seen: &mut Readings) {
        let servers = self.settings[usize::from(number) - 1].servers;
        let reboots = seen.features.get_mut::<Reboots>();
        reboots.grace = self.settings[usize::from(number) - 1].healing.grace;
        if self.control == Control::RebootNeverOverdue {
            reboots.grace = Duration::MAX;
        }
        reboots.now_unix = self.now.since_origin().as_secs() as i64;
        let hasty = self.control == Control::KeysNotLoaded;
        let machine = self.machine(number);
        let own = &mut machine.maintenance;
        seen.features.get_mut::<MusterUpgrade>().progress.clone_from(&own.program.progress);
        seen.features.get_mut::<Reboots>().is_needed = own.needs_reboot;
        seen.restart.wanted_servers = servers;
        if !matches!(machine.disk.data, Data::Server { .. }) {
            own.keys_request = None;
            own.keys_on_disk = own.keys_on_disk.min(FIRST_KEY);
            return;
        }
        let at_start = if hasty { own.keys_on_disk } else { own.keys_at_start };
        let secrets = seen.features.get_mut::<SecretsKey>();
        secrets.keys = KeysSeen {
            on_disk: Some(key_state(own.keys_on_disk)),
            at_start: Some(key_state(at_start)),
            count: if own.keys_on_disk >= FIRST_KEY { Known::Yes(1) } else { Known::Absent },
            ..KeysSeen::default()
        };
        secrets.request.clone_from(&own.keys_request);
    }

    /// A server that starts takes the keys from the datastore.
    pub fn load_keys(&mut self, number: u8) {
        let Data::Server { cluster, .. } = self.machine(number).disk.data else { return };
        let stored = self.etcds[cluster].kube.keys;
        let own = &mut self.machine(number).maintenance;
        let stored = if own.keys_on_disk == OWN_KEY { OWN_KEY } else { stored };
        (own.keys_at_start, own.keys_on_disk, own.keys_loaded) = (own.keys_on_disk, stored, stored);
    }

    /// Gives each machine its keys at once.
    pub fn set_keys(&mut self, cluster: usize, of: impl Fn(u8) -> u32) {
        for machine in &mut self.machines {
            let (own, keys) = (&mut machine.maintenance, of(machine.number));
            (own.keys_at_start, own.keys_on_disk, own.keys_loaded) = (keys, keys, keys);
        }
        let kube = &mut self.etcds[cluster].kube;
        kube.keys = of(0);
        kube.nodes.values_mut().for_each(|node| node.keys = node.keys.map(|_| of(node.number)));
    }

    /// k3s compares the Nodes. It cannot see which keys a server has loaded.
    pub fn change_keys(&mut self, number: u8, step: KeyStep) -> Outcome {
        let Some(cluster) = self.api(number) else { return Outcome::Failed("no answer".to_owned()) };
        if self.etcds[cluster].kube.entries == crate::passwords::Entries::Both {
            self.broken(|| format!("{step:?} while k3s cannot save it among two bootstrap entries"));
        }
        let own = self.machine(number).maintenance.keys_on_disk;
        let shown: BTreeSet<u32> =
            self.etcds[cluster].kube.nodes.values().filter_map(|node| node.keys).collect();
        if shown != [own].into() || key_state(own).next_step() != Some(step) {
            return Outcome::Failed("hash does not match, or incorrect stage".to_owned());
        }
        let running = self.machines.iter().filter(|machine| self.member_up(machine.number, cluster));
        let behind = running
            .filter(|machine| machine.maintenance.keys_loaded != own)
            .map(|machine| machine.number)
            .next();
        if let Some(behind) = behind {
            self.broken(|| format!("{step:?} while node{behind} runs with older keys"));
        }
        self.machine(number).maintenance.keys_on_disk = own + 1;
        let kube = &mut self.etcds[cluster].kube;
        kube.keys = own + 1;
        kube.nodes
            .values_mut()
            .filter(|node| node.number == number)
            .for_each(|node| node.keys = Some(own + 1));
        self.say(number, || format!("k3s secrets-encrypt: {step:?}"));
        Outcome::Done
    }

    /// Runs `muster secrets rotate`, unless the change is complete or a server is already driving it.
    pub fn rotate_keys(&mut self) {
        if self.machines.iter().any(|machine| !machine.gone && machine.maintenance.keys_request.is_some()) {
            return;
        }
        let Some((number, cluster)) =
            self.voters().into_iter().find_map(|number| Some((number, self.api(number)?)))
        else {
            return;
        };
        let stored = self.etcds[cluster].kube.keys;
        let own = &mut self.machine(number).maintenance;
        if stored < STEPS {
            own.keys_request = Some(KeysRequest { from: key_state(own.keys_on_disk) });
            self.say(number, || "muster secrets rotate".to_owned());
        }
    }

    pub fn has_new_key(&self) -> bool {
        self.machines.iter().all(|machine| machine.gone || machine.maintenance.keys_request.is_none())
            && self.etcds.iter().any(|etcd| etcd.kube.keys == STEPS)
    }

    pub fn reboot(&mut self, number: u8) {
        // A destroyed machine never gives its turn back, so the turn ends when the cluster gives that machine up.
        let is_given_up = |node: &Node| {
            self.machines[usize::from(node.number) - 1].gone && (node.deleting.is_some() || node.freed)
        };
        let mut nodes = self.etcds[self.current()].kube.nodes.values();
        let other = nodes
            .find(|node| node.number != number && node.order == Some(Order::Reboot) && !is_given_up(node));
        if let Some(other) = other.map(|node| node.number) {
            self.broken(|| format!("node{number} reboots in the turn of node{other}"));
        }
        self.restarts_by_plan(number, false);
        self.say(number, || "reboots".to_owned());
        self.stop(number, Crash::Power);
        self.machine(number).back = self.now + Duration::from_secs(5 + self.dice.below(50));
    }
}
