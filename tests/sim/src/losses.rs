//! One history of a loss in a cloud, with `backup.restore = "latest"` and no operator. One cluster must serve in the
//! end, without the Nodes of terminated machines.

use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{FoundingMode, Settings};
use muster_core::gossip::WantedRole;
use muster_core::types::Phase;

use crate::cloud::Cloud;
use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::Crash;
use crate::scene::Heals;
use crate::world::World;

const PEACE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Longer than every wait before a recovery or a restore.
const LONG: Duration = Duration::from_secs(420);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// A majority is terminated, and the survivors may not reach each other at first.
    Quorum,
    /// All servers are terminated, and the agents survive.
    Servers,
    /// The same, and the group starts no new machine.
    ServersUnreplaced,
    Everything,
    /// The majority serves out of sight, and cannot write to the store.
    Hidden,
    /// A server returns out of sight, after the cluster has replaced it and all the others that it knew.
    Outdated,
    /// All servers but one are terminated, and new machines cannot reach that one.
    SurvivorCutOff,
}

const LOSSES: &[Loss] = &[
    Loss::Quorum,
    Loss::Servers,
    Loss::ServersUnreplaced,
    Loss::Everything,
    Loss::Hidden,
    Loss::Outdated,
    Loss::SurvivorCutOff,
];

pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0xd6e8_feb8_6659_fd93));
    let loss = LOSSES[script.seed as usize % LOSSES.len()];
    let servers = if loss == Loss::Quorum && dice.chance(500) { 5 } else { 3 };
    let agents =
        dice.below(2) as usize + if matches!(loss, Loss::ServersUnreplaced | Loss::Outdated) { 3 } else { 1 };

    let settings = Settings { role: WantedRole::Auto, ..one(0, servers, script, &mut dice) };
    let mut world = World::new(script.seed, vec![settings; servers], script.control, script.tell);
    let mut rested = None;
    if world.form_in_cloud(agents) {
        let crash = if dice.chance(500) { Crash::Power } else { Crash::Agent };
        let heals = world.heals.get_or_insert_default();
        heals.begun = true;
        heals.crash_at = dice.chance(600).then_some((1 + dice.below(60), crash));
        world.outage = Duration::from_secs(5 + 100 * dice.below(2));

        world.say(0, || format!("loss: {loss:?}"));
        world.play_loss(loss, &mut dice);
        rested = until(&mut world, PEACE_TIMEOUT, |world| world.peace(None), World::has_healed);

        let has_survivor =
            matches!(loss, Loss::Quorum | Loss::Hidden | Loss::Outdated | Loss::SurvivorCutOff);
        if has_survivor && world.machines.iter().any(|machine| machine.record.era > 1) {
            world.broken(|| "a backup is restored although a server has the data".to_owned());
        }
    }

    tell_ends(&mut world);
    History {
        seed: script.seed,
        violation: world.violation,
        stuck: rested.is_none(),
        lost_quorum: false,
        too_few: false,
        formed_at: rested.map(|after| after.as_secs_f64()),
        effects: world.effects,
        filled_ms: Vec::new(),
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

impl World {
    /// Forms the cluster, then gives it a store, `founding = "never"` and its agents.
    fn form_in_cloud(&mut self, agents: usize) -> bool {
        self.prompt = None;
        self.hand_out_keys();
        self.heals = Some(Heals::default());
        until(self, FORMATION_TIMEOUT, World::come_back, World::is_whole);
        let Some(certificate) = self.machines[0].record.certificate.clone() else { return false };

        self.open_store();
        self.store.iter_mut().for_each(|store| store.ca = certificate.ca_hash.clone());
        self.cloud = Some(Cloud::default());
        for settings in &mut self.settings {
            Arc::make_mut(settings).founding = FoundingMode::Never;
        }

        self.launch(agents);
        until(self, FORMATION_TIMEOUT, World::come_back, World::is_whole).is_some()
    }

    fn launch(&mut self, machines: usize) {
        for _ in 0..machines {
            self.come(Settings::clone(&self.settings[0]), None);
        }
    }

    fn terminate(&mut self, numbers: &[u8]) {
        numbers.iter().for_each(|number| self.destroy(*number));
    }

    /// Cuts these machines off for a long time, while the store takes no heartbeat.
    fn isolate(&mut self, side: &[u8]) {
        self.cut_off(side);
        self.cloud.get_or_insert_default().unwritable_until = self.now + LONG;
        self.pass(LONG);
    }

    fn play_loss(&mut self, loss: Loss, dice: &mut Dice) {
        let voters = self.shuffled_voters(dice);
        let (minority, majority) = voters.split_at(voters.len() / 2);
        let all: Vec<u8> = self.machines.iter().map(|machine| machine.number).collect();

        match loss {
            Loss::Quorum => {
                self.terminate(majority);
                self.launch(majority.len());
                self.pass(Duration::from_secs(dice.below(120)));
                if dice.chance(500) {
                    self.isolate(&minority[..1]);
                }
            }
            Loss::Servers | Loss::Everything => {
                self.terminate(if loss == Loss::Servers { &voters } else { &all });
                self.launch(voters.len());
            }
            Loss::ServersUnreplaced => self.terminate(&voters),
            Loss::Hidden => {
                self.launch(voters.len());
                self.isolate(majority);
            }
            Loss::Outdated => {
                self.cut_off(minority);
                self.pass(LONG);
                for number in majority {
                    self.destroy(*number);
                    self.pass(LONG);
                }
                self.isolate(minority);
            }
            Loss::SurvivorCutOff => {
                self.terminate(majority);
                self.launch(voters.len());
                self.isolate(minority);
            }
        }
    }

    fn has_healed(&self) -> bool {
        let mut machines = self.machines.iter().filter(|machine| !machine.gone);
        let Some(cluster) = machines.clone().find_map(|machine| self.api(machine.number)) else {
            return false;
        };
        let mut nodes = self.etcds[cluster].kube.nodes.values();

        self.is_whole()
            && machines.all(|machine| machine.phase == Some(Phase::Serving))
            && nodes.all(|node| !self.machines[usize::from(node.number) - 1].gone)
    }
}
