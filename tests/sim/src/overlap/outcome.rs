//! What no pair of procedures may cost. A machine that is destroyed, a recovery and a restore may cost the quorum,
//! writes and keys, so the checks begin again from what each leaves.

use std::time::Duration;

use muster_core::ledger::Data as Kept;
use muster_core::types::{Instant, Rule};

use crate::machine::{Data, Machine};
use crate::maintenance::OWN_KEY;
use crate::world::World;

/// How long a step that was decided before a fault may still take effect.
const IN_FLIGHT: Duration = Duration::from_secs(10);
/// How long a procedure may last while no machine gives a reason for it.
const SILENCE_LIMIT: Duration = Duration::from_secs(240);

#[derive(Debug, Default)]
pub struct Outcome {
    had_quorum: bool,
    /// The end of the newest log.
    acknowledged: u64,
    had_only_key: bool,
    /// When the last fault, recovery or restore was seen.
    upset: Option<Instant>,
    /// When a machine last said what it does or waits for.
    explained: Instant,
}

impl World {
    pub fn note_fault(&mut self) {
        let now = self.now;
        self.overlap.iter_mut().for_each(|overlap| overlap.outcome.upset = Some(now));
    }

    /// Checks the promises after an event.
    pub fn check_outcome(&mut self) {
        let Some(last) = self.overlap.as_ref().map(|overlap| &overlap.outcome) else { return };
        let holds = |machine: &&Machine| !machine.gone && matches!(machine.disk.data, Data::Server { .. });
        let holders = || self.machines.iter().filter(holds);
        let mut serving = holders().filter_map(|machine| self.api(machine.number));
        let cluster = serving.next();
        let recovers = holders().any(|machine| matches!(machine.record.data, Kept::Recovering { .. }));
        let next = Outcome {
            had_quorum: cluster.is_some(),
            acknowledged: holders()
                .filter_map(|one| Some(self.log_end(one.number)?.index))
                .max()
                .unwrap_or(0),
            had_only_key: holders().any(|machine| machine.maintenance.keys_on_disk == OWN_KEY),
            upset: if recovers { Some(self.now) } else { last.upset },
            explained: last.explained,
        };
        let is_repaired = || self.etcds[self.current()].kube.keys == 0;
        let broken = if serving.any(|other| Some(other) != cluster) {
            Some("two clusters serve")
        } else if next.upset.is_some_and(|at| self.now < at + IN_FLIGHT) {
            None
        } else if last.had_quorum && !next.had_quorum {
            Some("a planned act has cost the quorum")
        } else if next.acknowledged < last.acknowledged {
            Some("a planned act has lost acknowledged writes")
        } else if last.had_only_key && !next.had_only_key && !is_repaired() {
            Some("a planned act has lost the only key to some Secrets")
        } else {
            None
        };
        self.overlap.iter_mut().for_each(|overlap| overlap.outcome = Outcome { ..next });
        if let Some(broken) = broken {
            self.broken(|| broken.to_owned());
        }
    }

    /// Checks that some machine says what an unfinished procedure waits for.
    pub(super) fn check_silence(&mut self, is_under_way: bool) {
        let explains =
            |machine: &Machine| machine.agent && machine.why.iter().any(|why| why.rule != Rule::Serving);
        // A deletion that hangs is a fault of Kubernetes, which shows it. Every status shows a pause.
        let hangs = self.etcds[self.current()].kube.nodes.values().any(|node| node.deleting.is_some());
        let (now, is_explained) =
            (self.now, !is_under_way || hangs || self.is_paused() || self.machines.iter().any(explains));
        let Some(overlap) = &mut self.overlap else { return };
        if is_explained {
            overlap.outcome.explained = now;
        } else if now > overlap.outcome.explained + SILENCE_LIMIT {
            self.broken(|| "a procedure waits, and no machine says for what".to_owned());
        }
    }

    /// A machine gives up something that works. That is right only if a fault spoiled its trial.
    pub fn blames(&mut self, number: u8, what: &str) {
        if self.overlap.as_ref().is_some_and(|overlap| overlap.outcome.upset.is_none()) {
            self.broken(|| format!("node{number} blames its new {what} for another procedure"));
        }
    }
}
