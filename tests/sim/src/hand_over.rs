//! A group ends several servers at once, and enough spares are ready.

use std::time::Duration;

use muster_core::ledger::Data;

use crate::healing::{FORMATION_TIMEOUT, until};
use crate::machine::Crash;
use crate::world::World;

/// How long the group waits for its machines to leave.
const HOOK_TIMEOUT: Duration = Duration::from_secs(1_200);

impl World {
    /// Adds machines until there are so many spares. Their joins have no crash points.
    pub fn launch_spares(&mut self, count: usize) {
        while self.machines.len() < self.voters().len() + count {
            self.come((*self.settings[0]).clone(), None);
        }

        self.heals.get_or_insert_default().begun = false;
        until(self, FORMATION_TIMEOUT, World::come_back, World::is_whole);
        self.heals.get_or_insert_default().begun = true;
    }

    /// Gives servers a notice, and destroys each one when it has left. The cluster must keep all of its voters
    /// meanwhile, unless a machine loses its power.
    pub fn end_servers(&mut self, count: usize) {
        let ending: Vec<u8> = self.voters().into_iter().take(count).collect();
        self.launch_spares(ending.len());
        for number in &ending {
            self.machine(*number).healer.has_notice = true;
        }

        let crash = self.heals.as_ref().and_then(|heals| heals.crash_at);
        let fewest = if matches!(crash, Some((_, Crash::Power))) { 1 } else { self.voters().len() };

        let play_group = |world: &mut World| {
            world.come_back();
            for number in &ending {
                let machine = world.machine(*number);
                if !machine.gone && machine.record.data == Data::None {
                    world.destroy(*number);
                }
            }

            let voters = world.voters().len();
            if voters < fewest {
                world.broken(|| {
                    format!("a server left before its successor voted: {voters} of {fewest} vote")
                });
            }
        };
        let all_are_gone =
            |world: &World| ending.iter().all(|number| world.machines[usize::from(*number) - 1].gone);

        if until(self, HOOK_TIMEOUT, play_group, all_are_gone).is_none() || self.lost_quorum() {
            self.broken(|| "the ending servers did not hand the cluster over".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::history::{Kind, Script, run};
    use crate::scene::Scene;

    #[test]
    fn any_number_of_servers_hands_over_at_once() {
        for scene in [Scene::ScaledIn, Scene::Refreshed] {
            for seed in 1..=6 {
                let history =
                    run(Script { kind: Kind::Healing, scene: Some(scene), tell: true, ..Script::of(seed) });

                let is_whole = history.violation.is_none() && !history.stuck && !history.lost_quorum;
                assert!(is_whole, "{scene:?} {seed}: {:#?}", history.story);
            }
        }
    }
}
