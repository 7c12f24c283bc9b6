//! Muster's own upgrade on one machine. The new program behaves like the old one, so it must pass its trial.

use muster_core::types::{MusterProgress, MusterRelease, MusterStage, Phase};
use muster_policies::muster_upgrade::trial::{MusterTrial, TrialStatus};
use muster_policies::muster_upgrade::{Installed, progress_after_fetch};

use crate::machine::Crash;
use crate::world::World;

#[derive(Debug, Default)]
pub struct Program {
    pub progress: Option<MusterProgress>,
    /// The memory of the installed program, while it runs the new one.
    pub trial: Option<MusterTrial>,
}

impl Program {
    pub fn is_at(&self, stage: MusterStage) -> bool {
        self.progress.as_ref().is_some_and(|own| own.stage == stage)
    }

    fn reach(&mut self, stage: MusterStage, cause: &str) {
        self.progress = self.progress.take().map(|own| own.release.into_progress(stage, cause));
    }
}

impl World {
    pub fn fetch_muster(&mut self, number: u8, release: MusterRelease, has_source: bool) {
        let failure = (!has_source).then_some("no server has it");
        self.machine(number).maintenance.program.progress =
            Some(progress_after_fetch(release, Installed::ByUp, failure));
    }

    pub fn try_muster(&mut self, number: u8) {
        self.say(number, || "tries the new Muster".to_owned());
        self.machine(number).maintenance.program.reach(MusterStage::Trial, "");
        self.stop(number, Crash::Agent);
    }

    /// Lets the installed program judge the new one.
    pub fn judge_muster(&mut self, number: u8) {
        let now = self.now;
        let machine = self.machine(number);
        let program = &mut machine.maintenance.program;
        if !machine.up || !program.is_at(MusterStage::Trial) {
            program.trial = None;
            return;
        }
        let status = TrialStatus {
            serves: machine.phase == Some(Phase::Serving),
            is_joining: matches!(machine.phase, Some(Phase::Joining | Phase::Preparing)),
            hears_peers: machine.ears.view.live().next().is_some(),
            written_unix: now.since_origin().as_secs().try_into().ok(),
            rule: machine.why.first().map(|why| &*why.rule),
        };
        let installed = TrialStatus {
            hears_peers: true,
            is_joining: !machine.record.is_member(),
            ..TrialStatus::default()
        };
        let trial = program.trial.get_or_insert_with(|| MusterTrial::new(now, installed));
        let Some(verdict) = trial.observe(now, status) else { return };
        match &verdict {
            Ok(()) => program.reach(MusterStage::Done, ""),
            Err(cause) => program.reach(MusterStage::Failed, cause),
        }
        self.say(number, || format!("the trial of Muster: {verdict:?}"));
        self.stop(number, Crash::Agent);
        if verdict.is_err() {
            self.blames(number, "Muster");
        }
    }
}
