//! The losses of a cluster on its owner's machines. No cloud can prove anything, and there may be no store.

use std::sync::Arc;
use std::time::Duration;

use muster_core::config::FoundingMode;
use muster_core::founding::OpenRequest;
use muster_core::types::Rule;

use crate::control::Control;
use crate::dice::Dice;
use crate::machine::{Crash, Machine};
use crate::world::World;

const MINUTE: Duration = Duration::from_secs(60);
const DEFAULT_GRACE: Duration = Duration::from_secs(300);
const DAY: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteLoss {
    /// All servers are destroyed. A person restores a file or a spare's copy, perhaps on two machines at once.
    WithoutStore,
    /// The power returns after an hour, and new machines boot before the servers.
    PowerCut,
    /// The servers are off for long during a pause, while new machines run.
    PausedAndOff,
    /// The same without a pause, so the cluster returns next to its copy.
    OriginalReturns,
    /// A person rewinds etcd without Muster. After its next backup, the cluster is destroyed.
    Rewound,
    /// A person tries a file on a borrowed machine while the servers are off, and the agents stay on. Perhaps twice,
    /// and perhaps that machine boots again later.
    Drill,
    /// The servers return after a person has restored a file, and the restored server reboots.
    ReturnsAfterFile,
    /// A person restores the same file on a second machine, which reaches the first one at once or only afterwards.
    RestoredTwice,
}

impl SiteLoss {
    pub const ALL: &[Self] = &[
        Self::WithoutStore,
        Self::PowerCut,
        Self::PausedAndOff,
        Self::OriginalReturns,
        Self::Rewound,
        Self::Drill,
        Self::ReturnsAfterFile,
        Self::RestoredTwice,
    ];

    pub fn allows_restore(self) -> bool {
        !matches!(self, Self::PowerCut | Self::PausedAndOff)
    }
}

impl World {
    pub fn play_site_loss(&mut self, loss: SiteLoss, dice: &mut Dice) {
        match loss {
            SiteLoss::WithoutStore => self.restore_without_store(dice),
            SiteLoss::PowerCut => {
                let grace =
                    if self.control == Control::SilenceUnwatched { Duration::ZERO } else { DEFAULT_GRACE };
                self.settings.iter_mut().for_each(|settings| Arc::make_mut(settings).healing.grace = grace);
                self.cut_power(Duration::from_secs(100 + dice.below(100)));
                self.pass(4 * MINUTE);
            }
            SiteLoss::PausedAndOff => {
                let server = self.shuffled_voters(dice)[0];
                self.order_pause(server, false);
                self.await_state("the cluster is paused", |world| {
                    world.machines.iter().any(|one| one.record.pause.is_some()) && world.is_whole()
                });
                self.cut_power(10 * MINUTE);
                self.pass(10 * MINUTE);
            }
            SiteLoss::OriginalReturns => self.return_next_to_copy(),
            SiteLoss::Drill => self.drill_with_file(dice),
            SiteLoss::RestoredTwice => self.restore_file_twice(dice),
            SiteLoss::ReturnsAfterFile => self.return_after_file(),
            SiteLoss::Rewound => {
                self.pass(MINUTE);
                self.back_up(Duration::ZERO);
                self.recovers.iter_mut().for_each(|recovers| recovers.rewind_logs());
                self.pass(Duration::from_secs(5));
                self.back_up(Duration::ZERO);
                self.replace_all();
            }
        }
    }

    /// An hour passes without power. Then three new machines boot, and the old ones after this `delay`.
    fn cut_power(&mut self, delay: Duration) -> Vec<u8> {
        for number in self.list_running() {
            self.stop(number, Crash::Power);
            self.machine(number).back = self.now + delay;
        }
        self.bucket().ahead += 60 * MINUTE;
        self.launch(3)
    }

    fn restore_without_store(&mut self, dice: &mut Dice) {
        let Some(backup) = self.back_up(Duration::ZERO).map(|backup| backup.info.id.clone()) else { return };
        let lost = if dice.chance(300) { self.list_running() } else { self.shuffled_voters(dice) };
        self.terminate(&lost);
        let early = usize::from(self.list_running().is_empty()) + dice.below(3) as usize;
        self.launch_without_store(early);
        self.pass(3 * MINUTE);

        let machines = self.list_running();
        let is_alone = self.control != Control::RestoreNeedsStore;
        // A restorer that loses its power cannot be heard by a rival. That is a documented limit.
        let may_crash = self.heals.as_ref().is_some_and(|heals| heals.crash_at.is_some());
        for _ in 0..if may_crash { 1 } else { 2 } {
            let number = machines[dice.below(machines.len() as u64) as usize];
            self.order_file_restore(number, &backup, is_alone);
        }
        let serves =
            |world: &World, one: &Machine| one.record.is_member_server() && world.api(one.number).is_some();
        self.await_state("the backup is restored", |world| {
            world.machines.iter().any(|one| serves(world, one))
        });
        self.launch_without_store(3 - early);
    }

    pub fn order_file_restore(&mut self, number: u8, backup: &str, is_alone: bool) {
        self.say(number, || format!("a person says: muster recover --from {backup}"));
        let machine = self.machine(number);
        let request = OpenRequest {
            era: machine.record.era.max(machine.ears.view.find_last_era().unwrap_or(1)) + 1,
            until_ms: u64::MAX,
            reason: "back to a backup".to_owned(),
            restores: Some(backup.to_owned()),
            replaces: None,
            is_copy: is_alone,
            is_alone,
        };
        self.bucket().orders.insert(number, request);
    }

    pub fn launch_without_store(&mut self, machines: usize) {
        self.launch(machines);
        for settings in self.settings.iter_mut().map(Arc::make_mut) {
            settings.backups.store = None;
            settings.founding = FoundingMode::Never;
        }
    }

    fn return_next_to_copy(&mut self) {
        let original = self.list_running();
        let servers: Vec<u8> =
            original.iter().copied().filter(|one| self.machine(*one).record.is_member_server()).collect();
        let copy = self.cut_power(DAY);
        self.cloud.get_or_insert_default().has_presumed_loss = true;
        self.await_state("the copy serves", |world| copy.iter().all(|one| world.api(*one).is_some()));
        self.pass(MINUTE);

        servers.iter().for_each(|one| self.machine(*one).back = self.now);
        let says = |world: &World, machines: &[u8], rule: Rule| {
            machines
                .iter()
                .all(|one| world.machines[usize::from(*one) - 1].why.iter().any(|why| why.rule == rule))
        };
        self.await_state("both clusters keep their data, and raise the alarm", |world| {
            servers.iter().chain(&copy).all(|one| world.api(*one).is_some())
                && says(world, &servers, Rule::AnnulmentRefused)
                && says(world, &copy, Rule::TwoClusters)
        });
        self.pass(3 * MINUTE);
        if self.is_store_with_original(copy[0]) {
            self.broken(|| "the original takes the store from the cluster in use".to_owned());
        }
        if servers.iter().any(|one| self.address_seen(*one).is_some_and(|address| address.takes_part)) {
            self.broken(|| "the original competes for the address of the cluster in use".to_owned());
        }

        self.terminate(&copy);
        self.pass(3 * MINUTE);
        if !self.is_store_with_original(servers[0]) {
            self.broken(|| "the copy keeps the store".to_owned());
        }
        original.iter().for_each(|one| self.machine(*one).back = self.now);
    }

    fn is_store_with_original(&mut self, reader: u8) -> bool {
        self.list_bucket(reader).roster().is_some_and(|roster| roster.era == 1)
    }

    /// Whether a cluster may run next to the copy that was restored during its silence.
    pub fn has_presumed_loss(&self) -> bool {
        self.cloud.as_ref().is_some_and(|cloud| cloud.has_presumed_loss)
    }
}
