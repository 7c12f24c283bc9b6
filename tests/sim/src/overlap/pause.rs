//! `muster pause` and `muster resume`, and the check that a pause holds what it should.

use std::time::Duration;

use muster_core::decide::heal::Remedy;
use muster_core::decide::{Act, Readings};
use muster_core::types::Pause;

use crate::world::World;

const LENGTH: Duration = Duration::from_secs(240);
/// How long an order may take to reach every machine.
const SPREAD: Duration = Duration::from_secs(10);

impl World {
    /// Pauses or resumes on a server.
    pub fn order_pause(&mut self, number: u8, resumes: bool) -> Option<()> {
        let now = self.now;
        let machine = self.machine(number);
        let known = machine.record.pause.as_ref().map_or(0, |known| known.number);
        let cluster = machine.record.certificate.as_ref()?.cluster_id.clone();
        let seconds = if resumes { 0 } else { LENGTH.as_secs() };
        machine.maintenance.pause = Some(Pause::after(
            known,
            now.since_origin().as_secs() as i64,
            cluster,
            &machine.name,
            "",
            seconds,
        ));
        machine.next = now;
        if let Some(overlap) = &mut self.overlap {
            overlap.paused = if resumes { now..now } else { now + SPREAD..now + LENGTH - SPREAD };
        }
        Some(())
    }

    /// Whether some machine has a pause that is not over.
    pub(super) fn is_paused(&self) -> bool {
        let mut saved =
            self.machines.iter().filter(|one| !one.gone).filter_map(|one| one.record.pause.as_ref());
        saved.any(|order| !order.over)
    }

    pub fn observe_pause(&mut self, number: u8, seen: &mut Readings) {
        let request = &mut self.machine(number).maintenance.pause;
        request.take_if(|order| seen.record.pause.as_ref().is_some_and(|saved| saved.rank() >= order.rank()));
        seen.heal.requests.pause.clone_from(request);
        seen.now_unix = self.now.since_origin().as_secs() as i64;
    }

    /// A machine that does not work may still go back, and an operator's own commands still count.
    pub fn check_pause(&mut self, number: u8, act: &Act) {
        if !self.overlap.as_ref().is_some_and(|overlap| overlap.paused.contains(&self.now))
            || !self.is_paused()
        {
            return;
        }
        let is_held = match act {
            Act::Restart { .. } => self.own_node_ready(number).yes() == Some(&true),
            Act::Feature(step) => crate::features::needs_turn(step),
            Act::Heal { remedy, .. } => {
                matches!(remedy, Remedy::Remove { .. } | Remedy::RemoveMember { .. } | Remedy::Promote { .. })
            }
            _ => false,
        };
        if is_held {
            self.broken(|| format!("node{number} acts in a pause: {act:?}"));
        }
    }
}
