//! The procedures: how an operator begins each, what the operator does meanwhile, and when it has ended. A
//! command that is refused is tried again.

use std::time::Duration;

use muster_core::decide::admission::adoption::{OldFiles, admit_undo};
use muster_core::decide::admission::wipe::Wipe;
use muster_core::decide::recover::RecoverRequest;
use muster_core::types::recovery::recovery_number as number_of;
use muster_core::types::{Instant, Known, MusterRelease, MusterStage, Phase, Rule, Secret};

use crate::machine::{Crash, Data, Machine};
use crate::maintenance::{FIRST_KEY, OWN_KEY};
use crate::settings::Edits;
use crate::world::World;

/// How long an operator waits for a machine's advice before acting without it.
const PATIENCE: Duration = Duration::from_secs(900);
/// How long an operator takes to run `muster secrets repair` on every server.
const REPAIR_TIME: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Procedure {
    UpgradeK3s,
    Settings,
    /// Settings with which k3s exits. The operator takes them back after a machine has.
    BadSettings,
    Reboots,
    Keys,
    /// One server has the only key to some Secrets from the start, until the operator repairs that.
    RepairKeys,
    Token,
    /// A new token with new passwords for k3s.
    Passwords,
    UpgradeMuster,
    /// A server leaves, and joins again later.
    Leave,
    /// An agent is switched off for good, and removed.
    Remove,
    /// A server is destroyed, and a spare is promoted.
    Replace,
    /// Five servers are wanted instead of three, or three again.
    Resize,
    Reset,
    Uninstall,
    /// All servers but one are destroyed.
    Recover,
    /// A living cluster goes back to a backup.
    Restore,
    /// Muster only watches the cluster from the start, until the operator lets it take over.
    Adopt,
    /// Muster is removed from an adopted server, which is adopted again later.
    Undo,
    /// A pause that expires, or that the operator ends.
    Pause,
}

impl Procedure {
    /// Each with about the seconds that it takes alone.
    pub const ALL: &[(Self, u64)] = &[
        (Self::UpgradeK3s, 120),
        (Self::Settings, 360),
        (Self::BadSettings, 600),
        (Self::Reboots, 300),
        (Self::Keys, 300),
        (Self::RepairKeys, 120),
        (Self::Token, 20),
        (Self::Passwords, 150),
        (Self::UpgradeMuster, 120),
        (Self::Leave, 15),
        (Self::Remove, 45),
        (Self::Replace, 100),
        (Self::Resize, 40),
        (Self::Reset, 30),
        (Self::Uninstall, 15),
        (Self::Recover, 100),
        (Self::Restore, 30),
        (Self::Adopt, 90),
        (Self::Undo, 150),
        (Self::Pause, 120),
    ];
}

/// One run of a procedure.
#[derive(Debug)]
pub struct Run {
    pub procedure: Procedure,
    /// When its command was accepted.
    pub began: Option<Instant>,
    pub has_ended: bool,
    /// The machine that it is about, if it is about one.
    target: u8,
    /// The number of the recovery or of the release of Muster that came before it.
    before: u64,
    token: Option<Secret>,
}

impl Run {
    /// Another procedure can rule an undo out for good: by changing the flags, or by replacing the servers.
    pub fn is_over(&self) -> bool {
        self.has_ended || self.procedure == Procedure::Undo && self.began.is_none()
    }

    pub fn new(procedure: Procedure) -> Self {
        Self { procedure, began: None, has_ended: false, target: 0, before: 0, token: None }
    }
}

impl World {
    fn present(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| !machine.gone)
    }

    fn any_of(&mut self, is_fit: impl Fn(&Self, &Machine) -> bool) -> Option<u8> {
        let fit: Vec<u8> = self.present().filter(|one| is_fit(self, one)).map(|one| one.number).collect();
        fit.get(self.dice.below(fit.len() as u64) as usize).copied()
    }

    /// A server that takes commands.
    pub(super) fn any_server(&mut self) -> Option<u8> {
        self.any_of(|world, machine| {
            let serves = machine.phase == Some(Phase::Serving) && world.api(machine.number).is_some();
            serves && machine.record.pending_adoption_step().is_none()
        })
    }

    /// A server in any state. An operator may pick the worst one.
    fn any_holder(&mut self) -> Option<u8> {
        self.any_of(|_, machine| {
            machine.agent
                && machine.record.is_member_server()
                && machine.record.pending_adoption_step().is_none()
        })
    }

    /// Tries to begin a procedure, or continues it.
    pub(super) fn operate(&mut self, run: &mut Run) {
        let Some(began) = run.began else {
            if self.begin_run(run).is_some() {
                run.began = Some(self.now);
                self.follow_procedure(run.procedure, run.target);
                self.say(run.target, || format!("BEGINS: {:?}", run.procedure));
            }
            return;
        };
        if !run.has_ended && self.continue_run(run, self.now - began) {
            run.has_ended = true;
            self.say(run.target, || format!("ENDS: {:?}", run.procedure));
        }
    }

    fn begin_run(&mut self, run: &mut Run) -> Option<()> {
        match run.procedure {
            Procedure::UpgradeK3s => {
                let server = self.any_server()?;
                self.ask_for_next_release(server)?;
            }
            Procedure::Settings => self.edit(|edits| edits.good += 1),
            Procedure::BadSettings => self.edit(|edits| edits.bad = true),
            Procedure::Reboots => {
                self.machines.iter_mut().for_each(|one| one.maintenance.needs_reboot = one.up)
            }
            Procedure::Keys => {
                self.any_server().filter(|_| self.etcds[self.current()].kube.keys != FIRST_KEY)?;
            }
            Procedure::RepairKeys => {}
            Procedure::Token | Procedure::Passwords => {
                run.target = self.any_server()?;
                run.token = Some(self.rotate_token(run.target, run.procedure == Procedure::Passwords)?);
            }
            Procedure::UpgradeMuster => self.ask_for_muster(run)?,
            Procedure::Leave => {
                run.target = self.any_holder()?;
                self.leave(run.target);
            }
            Procedure::Remove => {
                run.target = self.any_of(|_, machine| {
                    matches!(machine.disk.data, Data::Agent { .. }) && machine.installed.is_none()
                })?;
                self.lose(&[run.target]);
            }
            Procedure::Replace => {
                run.target = self.any_holder().filter(|number| self.spares(*number))?;
                self.lose(&[run.target]);
            }
            Procedure::Resize => {
                self.add_spare(1);
                self.resize();
            }
            Procedure::Reset => {
                let number = self.any_holder().filter(|number| self.admits_wipe(*number, Wipe::Reset))?;
                run.target = number;
                self.reset(number);
            }
            Procedure::Uninstall => {
                let wipe = Wipe::LeaveAndUninstall;
                run.target = self.any_holder().filter(|number| self.admits_wipe(*number, wipe))?;
                self.leave(run.target);
            }
            Procedure::Recover => {
                run.target = self.any_server().filter(|_| self.voters().len() > 1)?;
                let others: Vec<u8> = self.voters().into_iter().filter(|one| *one != run.target).collect();
                self.lose(&others);
            }
            Procedure::Restore => self.ask_for_restore(run)?,
            Procedure::Pause => {
                run.target = self.any_holder()?;
                self.order_pause(run.target, false)?;
            }
            Procedure::Adopt => {}
            Procedure::Undo => {
                run.target = self.any_of(|world, machine| {
                    let has_old_flags = machine.maintenance.settings.started == Edits::default();
                    let old = Known::Yes(OldFiles::OfThisRole(Vec::new()));
                    let may = machine.record.adoption.is_some() && admit_undo(&machine.record, &old).is_ok();
                    may && has_old_flags
                        && machine.healer.leave.is_none()
                        && world.api(machine.number).is_some()
                })?;
                self.undo_adoption(run.target);
            }
        }
        Some(())
    }

    /// Returns whether the procedure has ended.
    fn continue_run(&mut self, run: &mut Run, lasts: Duration) -> bool {
        let target = run.target;
        match run.procedure {
            Procedure::UpgradeK3s => self.pursue_release(),
            Procedure::Settings => self.runs_wanted_settings(),
            Procedure::BadSettings => {
                let is_bad = self.present().any(|machine| machine.maintenance.settings.wanted.bad);
                let is_back = |machine: &Machine| {
                    machine.maintenance.settings.has_failed() && machine.phase == Some(Phase::Serving)
                };
                let is_tried = self.present().any(|machine| machine.maintenance.settings.started.bad);
                if is_bad && (lasts > PATIENCE || !is_tried && self.present().any(is_back)) {
                    self.say(0, || "a person takes the setting back".to_owned());
                    self.edit(|edits| edits.bad = false);
                }
                !is_bad && self.runs_wanted_settings()
            }
            Procedure::Reboots => self.present().all(|machine| !machine.maintenance.needs_reboot),
            Procedure::Keys => {
                if self.any_server().is_some() {
                    self.rotate_keys();
                }
                self.has_new_key()
            }
            Procedure::RepairKeys => lasts > REPAIR_TIME && self.repair_keys(),
            Procedure::Token | Procedure::Passwords => {
                let Some(token) = &run.token else { return true };
                // It was lost with its server, or another change has won.
                if !self.present().any(|machine| self.knows_token(machine.number, token)) {
                    run.began = None;
                    return false;
                }
                self.present().all(|machine| self.has_token(machine.number, token))
                    && (run.procedure == Procedure::Token || self.has_new_passwords())
            }
            Procedure::UpgradeMuster => {
                let is_new = |machine: &&Machine| {
                    machine
                        .maintenance
                        .program
                        .progress
                        .as_ref()
                        .is_some_and(|own| own.release.number > run.before)
                };
                let is_at = |machine: &Machine, stage| machine.maintenance.program.is_at(stage);
                let is_offered = self.present().filter(is_new).any(|one| one.record.is_member_server());
                if !is_offered || self.present().filter(is_new).any(|one| is_at(one, MusterStage::Failed)) {
                    run.began = None;
                    return false;
                }
                self.present().all(|machine| is_new(&machine) && is_at(machine, MusterStage::Done))
            }
            Procedure::Leave => self.has_left(target),
            Procedure::Remove => self.any_server().is_some_and(|server| self.remove_silent(server, target)),
            Procedure::Uninstall => {
                let machine = self.machine(target);
                if machine.gone || machine.healer.leave.is_none() {
                    return true;
                }
                let may = self.has_left(target) && self.admits_wipe(target, Wipe::Uninstall);
                if may {
                    self.destroy(target);
                    self.add_spare(target);
                }
                may
            }
            Procedure::Restore => {
                let has_begun =
                    self.present().any(|one| number_of(one.record.recovery.as_ref()) > run.before);
                if !has_begun && lasts > Duration::from_secs(120) {
                    run.began = None;
                }
                has_begun && self.is_whole()
            }
            Procedure::Replace | Procedure::Recover => !self.voters().iter().any(|one| self.is_gone(*one)),
            Procedure::Resize | Procedure::Reset => self.is_whole(),
            Procedure::Pause if lasts < Duration::from_secs(120) => false,
            Procedure::Pause => {
                if target % 2 == 1
                    && let Some(server) = self.any_holder()
                {
                    self.order_pause(server, true);
                    run.target = 0;
                }
                !self.is_paused()
            }
            Procedure::Adopt => self.pursue_take_over(),
            Procedure::Undo => {
                // An invitation has the current token.
                let is_alone = self.machine(target).phase == Some(Phase::Seeking);
                let token = self.any_server().map(|server| self.token_of(server));
                if let Some(token) = token.filter(|token| is_alone && *token != self.token_of(target)) {
                    self.give_token(target, token);
                }
                self.pursue_take_over()
            }
        }
    }

    /// `muster reset`. The token and the operator's files stay.
    pub(super) fn reset(&mut self, number: u8) {
        self.stop(number, Crash::Power);
        self.wipe(number);
        let machine = self.machine(number);
        (machine.installed, machine.maintenance.program) = (None, Default::default());
        self.start(number);
    }

    fn is_gone(&self, number: u8) -> bool {
        self.machines[usize::from(number) - 1].gone
    }

    /// Also true if the machine or its request is gone.
    fn has_left(&self, number: u8) -> bool {
        let machine = &self.machines[usize::from(number) - 1];
        machine.gone || machine.healer.leave.is_none() || machine.rule() == Rule::LeftCluster.name()
    }

    /// Destroys machines. Others come in their place.
    fn lose(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.destroy(*number);
            self.add_spare(*number);
        }
        self.note_fault();
    }

    fn add_spare(&mut self, like: u8) {
        self.come((*self.settings[usize::from(like) - 1]).clone(), None);
        let wanted = self.machine(like).maintenance.settings.wanted;
        self.machine(self.machines.len() as u8).maintenance.settings.wanted = wanted;
    }

    /// Changes k3s's flags in every machine's configuration, and restarts Muster there.
    fn edit(&mut self, change: impl Fn(&mut Edits)) {
        for number in 1..=self.machines.len() as u8 {
            change(&mut self.machine(number).maintenance.settings.wanted);
            if self.machine(number).agent {
                self.stop(number, Crash::Agent);
            }
        }
    }

    fn runs_wanted_settings(&self) -> bool {
        self.present().map(|machine| &machine.maintenance.settings).all(|own| own.started == own.wanted)
    }

    fn ask_for_muster(&mut self, run: &mut Run) -> Option<()> {
        run.target = self.any_server()?;
        let known = self.present().filter_map(|machine| machine.maintenance.program.progress.as_ref());
        run.before = known.map(|own| own.release.number).max().unwrap_or(0);
        let machine = self.machine(run.target);
        if machine.maintenance.program.is_at(MusterStage::Trial) {
            return None;
        }
        let cluster = machine.record.certificate.as_ref()?.cluster_id.clone();
        let (number, version) = (run.before + 1, format!("999.0.{}", run.before));
        self.fetch_muster(
            run.target,
            MusterRelease { number, version, cluster, sums: Default::default() },
            true,
        );
        Some(())
    }

    fn ask_for_restore(&mut self, run: &mut Run) -> Option<()> {
        run.target = self.any_server()?;
        let now = self.now;
        let machine = self.machine(run.target);
        run.before = number_of(machine.record.recovery.as_ref());
        let request = RecoverRequest {
            after: run.before,
            survivor: machine.name.clone(),
            reason: "a mistake".to_owned(),
            destroyed: Default::default(),
            may_return: false,
            restores: Some("backup".to_owned()),
            asked_unix: 0,
        };
        machine.words.recover(now, request);
        Some(())
    }

    /// Gives every server a key that k3s made by itself, and one server a different one.
    pub(super) fn split_keys(&mut self) {
        let (cluster, voters) = (self.current(), self.voters());
        let odd = voters[self.dice.below(voters.len() as u64) as usize];
        self.say(odd, || "has a key of its own".to_owned());
        self.set_keys(cluster, |number| if number == odd { OWN_KEY } else { FIRST_KEY });
    }

    /// Gives every server all keys. Returns false while no server serves.
    fn repair_keys(&mut self) -> bool {
        let serves = self.voters().into_iter().any(|number| self.api(number).is_some());
        if serves && self.etcds[self.current()].kube.keys == FIRST_KEY {
            self.set_keys(self.current(), |_| 0);
        }
        serves
    }
}
