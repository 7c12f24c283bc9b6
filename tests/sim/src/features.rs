//! Performs the steps of features in the simulated world.

use muster_core::decide::{Act, Observed, Outcome};
use muster_core::feature::{Feature, FeatureStep, View};
use muster_policies::address::AddressStep;
use muster_policies::backups::BackupStep;
use muster_policies::muster_upgrade::MusterStep;
use muster_policies::passwords::PasswordStep;
use muster_policies::reboots::Reboot;
use muster_policies::secrets_key::KeysStep;
use muster_policies::token::TokenStep;

use crate::one::One;

pub fn view_of<F: Feature>(seen: &Observed) -> View<'_, F> {
    seen.view_of().expect("every simulated machine has all features")
}

pub fn is_reboot(act: &Act) -> bool {
    matches!(act, Act::Feature(step) if step.get::<Reboot>().is_some())
}

/// Whether it takes the place of a planned restart.
pub fn needs_turn(step: &FeatureStep) -> bool {
    step.get::<Reboot>().is_some()
        || step.get() == Some(&MusterStep::Try)
        || matches!(step.get(), Some(KeysStep::Change(_)))
}

/// Whether histories of maintenance crash before and after it.
pub fn has_crash_points(step: &FeatureStep) -> bool {
    step.get::<Reboot>().is_some()
        || step.get::<KeysStep>().is_some()
        || step.get::<TokenStep>().is_some()
        || step.get::<PasswordStep>().is_some()
}

impl One<'_> {
    pub fn perform_for_feature(&mut self, step: &FeatureStep, seen: &Observed) -> Outcome {
        let number = self.number;
        if step.get::<muster_policies::revisions::RevisionStep>().is_some() {
            self.keep_revisions(seen);
            return Outcome::AlreadySo;
        }

        if let Some(step) = step.get::<BackupStep>() {
            let BackupStep::Final(step) = step else { return Outcome::Begun };
            self.world.continue_final_backup(number, *step)
        } else if let Some(AddressStep::Hold { may }) = step.get() {
            self.world.hold_address(number, *may);
            Outcome::Done
        } else if let Some(Reboot { .. }) = step.get() {
            self.world.reboot(number);
            self.crashed = true;
            Outcome::Done
        } else if let Some(step) = step.get() {
            self.perform_keys_step(step)
        } else if let Some(step) = step.get() {
            self.world.change_passwords(number, step)
        } else if let Some(step) = step.get::<TokenStep>() {
            self.world.change_token(number, step.clone());
            if matches!(step, TokenStep::Ask(_) | TokenStep::MarkNodes(_)) {
                Outcome::Done
            } else {
                Outcome::Begun
            }
        } else if let Some(step) = step.get() {
            self.perform_muster_step(step)
        } else {
            unreachable!("no simulated fact asks for {step:?}")
        }
    }

    fn perform_keys_step(&mut self, step: &KeysStep) -> Outcome {
        self.world.machine(self.number).maintenance.keys_request = match step {
            KeysStep::Change(step) => return self.world.change_keys(self.number, *step),
            KeysStep::Drive(request) => Some(request.clone()),
            KeysStep::Finish => None,
        };
        Outcome::Done
    }

    fn perform_muster_step(&mut self, step: &MusterStep) -> Outcome {
        match step {
            MusterStep::Fetch { release, from } => {
                self.world.fetch_muster(self.number, (**release).clone(), !from.is_empty());
                Outcome::Begun
            }
            MusterStep::Try => {
                self.world.try_muster(self.number);
                self.crashed = true;
                Outcome::Done
            }
        }
    }
}
