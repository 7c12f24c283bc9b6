//! Ten years of whole agents, without the idle time. Every month the token changes and machines are replaced
//! from the first day's image. Every fourth month k3s and Muster are upgraded.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use muster_core::types::MusterStage;

use super::procedure::{Procedure, Run};
use super::{MACHINES, TIMEOUT, start_group};
use crate::dice::Dice;
use crate::healing::until;
use crate::history::{Kind, Script};
use crate::machine::Crash;
use crate::world::World;

const MAX_LEDGER_BYTES: usize = 4_096;
const MAX_CLAIM_BYTES: usize = 2_048;
/// Three servers survey 20 times a minute: a Lease, three lists and three Nodes. One renews the Lease. That makes
/// 440, and the rest is for a lost write.
const MAX_API_LOAD: usize = 480;
/// The simulator sometimes takes k3s's label from a server's Node. The servers then survey every second, and read
/// that Node by its name.
const MAX_ALERT_API_LOAD: usize = 4 * MAX_API_LOAD;
const IDLE_PERIOD: Duration = Duration::from_secs(60);

/// The largest sizes that occurred.
#[derive(Debug, Default)]
pub struct Sizes {
    pub ledger_bytes: usize,
    pub claim_bytes: usize,
    /// The requests to the API in an idle minute, and the Nodes in the answers.
    pub api_load: usize,
}

pub fn play(seed: u64, months: usize, machines_a_month: usize) -> Result<Sizes> {
    let script = Script { kind: Kind::Overlapping, ..Script::of(seed) };
    let mut world = start_group(script, &mut Dice::new(seed));
    world.settle(|_| true)?;

    let mut sizes = Sizes::default();
    for month in 1..=months {
        world.play_month(month, machines_a_month).with_context(|| format!("month {month}"))?;

        for machine in &world.machines {
            let claim = &machine.ears.said.last().context("a machine has no claim")?.claim;
            sizes.claim_bytes = sizes.claim_bytes.max(serde_json::to_vec(claim)?.len());
            sizes.ledger_bytes = sizes.ledger_bytes.max(serde_json::to_vec(&machine.record)?.len());
        }

        let load = world.measure_api_load();
        let mut nodes = world.etcds[world.current()].kube.nodes.values();
        if nodes.any(|node| node.member.is_some() && node.unlabelled) {
            ensure!(load <= MAX_ALERT_API_LOAD, "month {month}: the API's load is {load}");
        } else {
            sizes.api_load = sizes.api_load.max(load);
        }

        let is_bounded = sizes.api_load <= MAX_API_LOAD
            && sizes.ledger_bytes <= MAX_LEDGER_BYTES
            && sizes.claim_bytes <= MAX_CLAIM_BYTES;
        ensure!(is_bounded, "month {month}: {sizes:?}");
    }
    ensure!(world.violation.is_none(), "{:?}", world.violation);
    Ok(sizes)
}

impl World {
    fn measure_api_load(&mut self) -> usize {
        self.machines.iter_mut().for_each(|machine| machine.healer.api_load = 0);
        until(self, IDLE_PERIOD, World::check_outcome, |_| false);

        self.machines.iter().map(|machine| machine.healer.api_load).sum()
    }

    fn play_month(&mut self, month: usize, machines: usize) -> Result<()> {
        self.complete(Procedure::Token)?;
        if month.is_multiple_of(4) {
            self.complete(Procedure::UpgradeK3s)?;
            self.complete(Procedure::UpgradeMuster)?;
        }

        // One server a month. The others are agents, all at once.
        let voters = self.voters();
        self.replace_machines(&[voters[month % voters.len()]])?;
        let voters = self.voters();
        let agents: Vec<u8> = (1..=MACHINES).filter(|number| !voters.contains(number)).collect();
        for replaced in (1..machines).step_by(agents.len()) {
            self.replace_machines(&agents[..agents.len().min(machines - replaced)])?;
        }
        Ok(())
    }

    fn complete(&mut self, procedure: Procedure) -> Result<()> {
        let mut run = Run::new(procedure);
        let ended = self.settle(|world| {
            world.operate(&mut run);
            run.has_ended
        });
        ended.with_context(|| format!("{procedure:?}"))
    }

    fn replace_machines(&mut self, numbers: &[u8]) -> Result<()> {
        let release = self.releases.as_mut().map(|releases| releases.said(numbers[0]));
        let was_upgraded = self.machine(numbers[0]).maintenance.program.is_at(MusterStage::Done);
        for &number in numbers {
            self.boot_first_image(number);
        }

        let has_caught_up = |world: &mut World, number: u8| {
            let has_muster =
                world.machine(number).maintenance.program.is_at(MusterStage::Done) == was_upgraded;
            has_muster && world.releases.as_mut().map(|releases| releases.said(number)) == release
        };
        let joined = self.settle(|world| numbers.iter().all(|number| has_caught_up(world, *number)));
        joined.with_context(|| format!("new machines {numbers:?}"))
    }

    /// A world has 255 places for identities, so the new one takes that of the old. The old one stays in every
    /// view, as a silent machine.
    fn boot_first_image(&mut self, number: u8) {
        let place = self.machine(number).disk.identity;
        self.note_fault();
        self.stop(number, Crash::Power);
        self.wipe(number);

        let old = self.identities.swap_remove(place.into());
        if let Some(recovers) = &mut self.recovers {
            recovers.signers.swap_remove(place.into());
        }
        self.forget_packets(place);
        for ears in self.machines.iter_mut().map(|machine| &mut machine.ears) {
            if let Some(heard) = ears.heard.get_mut(usize::from(place)) {
                *heard = None;
            }
            if let Some(peer) = std::sync::Arc::make_mut(&mut ears.view).peers.get_mut(&old) {
                peer.live = false;
            }
        }

        self.releases.iter_mut().for_each(|releases| releases.reimage(number));
        let machine = self.machine(number);
        machine.disk.identity = place;
        machine.maintenance = Default::default();
        self.start(number);
    }

    /// Runs until `advance` reports the end and the cluster is whole. Nobody follows any advice.
    fn settle(&mut self, mut advance: impl FnMut(&mut World) -> bool) -> Result<()> {
        let has_ended = Cell::new(false);
        let each = |world: &mut World| {
            for number in 1..=MACHINES {
                world.restart_for_token(number);
                world.judge_muster(number);
            }
            world.check_outcome();
            has_ended.set(advance(world));
        };
        let took = until(self, TIMEOUT, each, |world| has_ended.get() && world.is_settled());

        let reasons: Vec<_> = self.machines.iter().map(|machine| &machine.why).collect();
        ensure!(took.is_some(), "{}: {reasons:?}", self.violation.as_deref().unwrap_or("stuck"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn machines_from_the_first_image_join_after_two_upgrades() {
        super::play(1, 8, 3).unwrap();
    }
}
