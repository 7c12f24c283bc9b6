//! One history of a loss in a cloud, with `backup.restore = "latest"` and no operator, unless `restore_orders.rs`
//! brings one. `site.rs` has the losses without a cloud.
//! One cluster must serve in the end, without the Nodes of terminated machines.

use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{FoundingMode, Settings, testing};
use muster_core::gossip::{Role, WantedRole};
use muster_core::ledger::Data;
use muster_core::types::{CaHash, ClusterId, Phase};

use crate::cloud::Cloud;
use crate::control::Control;
use crate::dice::Dice;
use crate::healing::{FLOATING_ADDRESS, FORMATION_TIMEOUT, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::Crash;
use crate::outage::Outage;
use crate::restore_orders::Deed;
use crate::scene::Heals;
use crate::site::SiteLoss;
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
    /// All servers are stopped for a while, and one of them did not know its own instance.
    Stopped,
    /// The quorum is away for a while, and a standby in another region has the same store.
    Standby,
    /// A second stack with the same token and store starts out of sight, before the first backup.
    SecondStack,
    /// A young agent is cut off, and the cloud's API does not know it yet.
    YoungAgentCutOff,
    /// An agent is switched off for longer than `healing.forget-agents-s`.
    AgentStopped,
    /// The only remaining server has missed a backup.
    StaleSurvivor,
    /// The group returns with more machines than `founders` is safe for.
    Grown,
    /// The machines of a restore are terminated before they have made a backup.
    RestorersEnd,
    /// The group replaces all servers during a pause.
    RefreshInPause,
    /// All machines shut down, perhaps while one server is down, and the group returns the next day.
    ScaledToZero,
    /// A server is switched off in order and on again, perhaps during a pause, or just after another one has died.
    PoweredOff,
    /// Everything is lost after a person has acted.
    After(Deed),
    AtSite(SiteLoss),
}

const LOSSES: &[Loss] = &[
    Loss::Quorum,
    Loss::Servers,
    Loss::ServersUnreplaced,
    Loss::Everything,
    Loss::Hidden,
    Loss::Outdated,
    Loss::SurvivorCutOff,
    Loss::Stopped,
    Loss::Standby,
    Loss::SecondStack,
    Loss::Grown,
    Loss::AgentStopped,
    Loss::StaleSurvivor,
    Loss::YoungAgentCutOff,
    Loss::RestorersEnd,
    Loss::RefreshInPause,
    Loss::ScaledToZero,
    Loss::PoweredOff,
];

impl Loss {
    /// A control that shows in only one kind of loss gets that one.
    fn of(script: Script) -> Self {
        match script.control {
            Control::CopiesOverlooked => Loss::Servers,
            Control::PauseHoldsSuccessor => Loss::RefreshInPause,
            Control::OnlyLastServerStores => Loss::ScaledToZero,
            Control::PowerOffIsEnd => Loss::PoweredOff,
            Control::RewindUnrecorded => {
                Loss::After([Deed::GoesBack, Deed::ChoosesOlder][script.seed as usize % 2])
            }
            Control::CopyTakesFolder => Loss::After(Deed::Rehearses),
            Control::MoveUnrecorded => Loss::After(Deed::MovesStore),
            Control::KeptServerStops => Loss::After(Deed::KeepsMachines),
            Control::RestoreNeedsStore => Loss::AtSite(SiteLoss::WithoutStore),
            Control::SilenceUnwatched => Loss::AtSite(SiteLoss::PowerCut),
            Control::PauseUnrecorded => Loss::AtSite(SiteLoss::PausedAndOff),
            Control::CopyKeepsFolder => Loss::AtSite(SiteLoss::OriginalReturns),
            Control::RevisionRanks => Loss::AtSite(SiteLoss::Rewound),
            Control::RivalOverlooked | Control::RivalForgotten => {
                Loss::AtSite([SiteLoss::ReturnsAfterFile, SiteLoss::RestoredTwice][script.seed as usize % 2])
            }
            Control::AgentStaysWithCopy | Control::UseUnrecorded => Loss::AtSite(SiteLoss::Drill),
            Control::RestorerIsDeaf => Loss::AtSite(SiteLoss::RestoredTwice),
            // No seed that once failed has this remainder.
            Control::None if script.seed % 5 == 2 => {
                Loss::After(Deed::ALL[script.seed as usize / 5 % Deed::ALL.len()])
            }
            Control::None if script.seed % 7 == 3 => {
                Loss::AtSite(SiteLoss::ALL[script.seed as usize / 35 % SiteLoss::ALL.len()])
            }
            _ => LOSSES[script.seed as usize % LOSSES.len()],
        }
    }

    fn ends_all_servers(self) -> bool {
        if let Loss::AtSite(loss) = self {
            return loss.allows_restore();
        }
        matches!(
            self,
            Loss::Servers
                | Loss::ServersUnreplaced
                | Loss::Everything
                | Loss::Grown
                | Loss::RestorersEnd
                | Loss::ScaledToZero
                | Loss::After(_)
        )
    }
}

/// The seed's remainders choose the loss, so they cannot choose the address, too: some losses would never have one.
fn draws_address(seed: u64) -> bool {
    Dice::new(!seed).chance(250)
}

pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0xd6e8_feb8_6659_fd93));
    let loss = Loss::of(script);
    let servers = if loss == Loss::Quorum && dice.chance(500) { 5 } else { 3 };
    let agents =
        dice.below(2) as usize + if matches!(loss, Loss::ServersUnreplaced | Loss::Outdated) { 3 } else { 1 };

    let mut settings = Settings { role: WantedRole::Auto, ..one(0, servers, script, &mut dice) };
    if draws_address(script.seed) {
        settings.floating_address = Some(FLOATING_ADDRESS);
    }
    let mut world = World::new(script.seed, vec![settings; servers], script.control, script.tell);
    world.longest_doze = Duration::from_secs(if dice.chance(50) { 0 } else { 2 + dice.below(3) });

    let mut rested = None;
    if world.form_in_cloud(agents, loss, &mut dice) {
        world.fill_bucket(loss, &mut dice);
        // A power cut would end a shutdown, which the other losses play.
        let shuts_down =
            matches!(loss, Loss::ScaledToZero | Loss::PoweredOff | Loss::After(Deed::KeepsMachines));
        let crash = if dice.chance(500) && !shuts_down { Crash::Power } else { Crash::Agent };
        let heals = world.heals.get_or_insert_default();
        heals.begun = true;
        heals.crash_at = dice.chance(600).then_some((1 + dice.below(60), crash));
        world.outage = Duration::from_secs(5 + 100 * dice.below(2));

        world.say(0, || format!("loss: {loss:?}"));
        world.play_loss(loss, &mut dice);
        let ends_well = match loss {
            Loss::StaleSurvivor => World::names_a_backup,
            _ if loss.ends_all_servers() && world.has_two_histories() => World::names_two_histories,
            _ => World::has_healed,
        };
        rested = until(&mut world, PEACE_TIMEOUT, |world| world.peace(None), ends_well);

        let has_restored = world.machines.iter().any(|machine| machine.record.era > 1);
        if has_restored && !loss.ends_all_servers() {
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
    /// Forms the cluster, then gives it a cloud, a store and its agents.
    fn form_in_cloud(&mut self, agents: usize, loss: Loss, dice: &mut Dice) -> bool {
        self.prompt = None;
        self.hand_out_keys();
        self.heals = Some(Heals::default());
        until(self, FORMATION_TIMEOUT, World::come_back, World::is_whole);
        let Some(certificate) = self.machines[0].record.certificate.clone() else { return false };

        self.open_store();
        self.store.iter_mut().for_each(|store| store.ca = certificate.ca_hash.clone());
        self.cloud = Some(Cloud::default());
        let is_at_site = matches!(loss, Loss::AtSite(_));
        self.cloud.get_or_insert_default().is_absent = is_at_site;
        let may_found = dice.chance(500) || loss == Loss::SecondStack || is_at_site;
        for settings in self.settings.iter_mut().map(Arc::make_mut) {
            settings.founding = if may_found { FoundingMode::Auto } else { FoundingMode::Never };
            settings.discovery.clouds = if is_at_site { Vec::new() } else { vec![testing::cloud()] };
            settings.healing.forget_agents_after = (loss == Loss::AgentStopped).then_some(LONG / 4);
        }

        self.launch(agents);
        until(self, FORMATION_TIMEOUT, World::come_back, World::is_whole).is_some()
    }

    /// Makes the backups that exist at the loss. The newest data is not always in the last one of the store.
    fn fill_bucket(&mut self, loss: Loss, dice: &mut Dice) {
        if loss == Loss::SecondStack {
            return;
        }
        let twist = if self.control == Control::CopiesOverlooked { 2 } else { dice.below(8) };
        self.back_up(Duration::from_secs(if twist == 0 { 600 } else { 0 }));
        self.pass(Duration::from_secs(3));

        let agent = self.machines.iter().find(|machine| machine.record.role() == Some(Role::Agent));
        let agent = agent.map(|machine| machine.number);
        let Some(last) = self.back_up(Duration::ZERO) else { return };
        match twist {
            1 => last.is_damaged = true,
            2 if loss != Loss::RestorersEnd => (last.is_stored, last.copy_on) = (false, agent),
            // After `RestorersEnd`, there would be no restorer to end.
            3 if !matches!(loss, Loss::RestorersEnd | Loss::AtSite(_)) => {
                let other = dice.bytes();
                (last.info.ca, last.info.cluster) =
                    (CaHash::from_digest(&other), ClusterId::from_digest(&other));
            }
            _ => {}
        }
        self.pass(Duration::from_secs(3));
    }

    pub fn launch(&mut self, machines: usize) -> Vec<u8> {
        let first = self.machines.len() + 1;
        for _ in 0..machines {
            self.come(Settings::clone(&self.settings[0]), None);
        }

        let numbers: Vec<u8> = (first as u8..=self.machines.len() as u8).collect();
        let launched = numbers.iter().map(|number| (*number, self.now));
        self.cloud.get_or_insert_default().launched.extend(launched);
        numbers
    }

    fn switch_off(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.stop(*number, Crash::Power);
            self.machine(*number).back = self.now + LONG;
        }
    }

    /// Lets a night pass, after which the cloud no longer lists the terminated machines.
    fn pass_night(&mut self) {
        self.bucket().ahead += Duration::from_secs(36_000);
        let gone = self.machines.iter().filter(|machine| machine.gone).map(|machine| machine.number);
        self.cloud.get_or_insert_default().unlisted.extend(gone);
    }

    pub fn terminate(&mut self, numbers: &[u8]) {
        numbers.iter().for_each(|number| self.destroy(*number));
    }

    /// Cuts these machines off for a long time, while the store takes no heartbeat.
    fn isolate(&mut self, side: &[u8]) {
        self.cut_off(side);
        let is_server = |number: &u8| self.api(*number).is_some();
        let servers: Vec<u8> = (1..=self.machines.len() as u8).filter(is_server).collect();
        if !servers.is_empty() {
            self.begin_outage(Outage::StoreFails, &servers, LONG);
        }
        self.pass(LONG);
    }

    fn play_loss(&mut self, loss: Loss, dice: &mut Dice) {
        let voters = self.shuffled_voters(dice);
        let (minority, majority) = voters.split_at(voters.len() / 2);
        let all: Vec<u8> = self.machines.iter().map(|machine| machine.number).collect();
        let agent = all.iter().copied().find(|number| !voters.contains(number));

        // A roster that misses a change of the servers is a known limit, and a final backup needs the store.
        // So does the record of a person's deed.
        if !matches!(loss, Loss::Outdated | Loss::ScaledToZero | Loss::After(_) | Loss::AtSite(_)) {
            self.scatter_outages(dice);
        }
        match loss {
            Loss::Quorum => {
                self.terminate(majority);
                self.launch(majority.len());
                self.pass(Duration::from_secs(dice.below(120)));
                if dice.chance(500) {
                    self.isolate(&minority[..1]);
                }
            }
            Loss::Servers => {
                self.terminate(&voters);
                self.launch(voters.len());
                if dice.chance(500) {
                    self.cut_off(agent.as_slice());
                    self.pass(LONG);
                }
            }
            Loss::Everything | Loss::Grown => {
                self.terminate(&all);
                if dice.chance(500) {
                    self.pass_night();
                }
                if dice.chance(300) {
                    self.begin_outage(Outage::StoreDenied, &[], LONG / 3);
                }

                let new = self.launch(if loss == Loss::Grown { 6 + dice.below(2) as usize } else { 3 });
                if loss == Loss::Grown && dice.chance(500) {
                    self.cut_off(&new[..3]);
                    self.pass(LONG);
                }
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
            Loss::Stopped => {
                let outage = if dice.chance(500) { Outage::CloudFails } else { Outage::MetadataFails };
                self.begin_outage(outage, minority, LONG / 4);
                self.stop(minority[0], Crash::Agent);
                self.pass(LONG / 5);

                self.switch_off(&all);
                self.launch(voters.len());
                self.pass(LONG);
            }
            Loss::Standby | Loss::SecondStack => {
                let stack = self.launch(voters.len());
                self.cut_off(&stack);
                if loss == Loss::Standby {
                    self.cloud.get_or_insert_default().abroad.extend(stack);
                    self.switch_off(majority);
                }
                self.pass(LONG);
            }
            Loss::YoungAgentCutOff => {
                let young = self.launch(1);
                self.pass(LONG / 5);
                self.begin_outage(Outage::CloudInconsistent, &[], LONG);
                self.cut_off(&young);
                self.pass(LONG / 2);
            }
            Loss::AgentStopped => {
                self.switch_off(agent.as_slice());
                self.pass(LONG / 2);
            }
            Loss::StaleSurvivor => {
                self.stop_by_hand(minority[0]);
                self.pass(Duration::from_secs(10));
                self.back_up(Duration::ZERO);
                self.terminate(majority);
                self.launch(majority.len());
            }
            Loss::RestorersEnd => self.end_restorers(&all, dice),
            Loss::RefreshInPause => {
                self.launch_spares(voters.len());
                self.pause(voters[0]);
                self.end_servers(voters.len());
            }
            Loss::ScaledToZero => {
                let ending = if dice.chance(500) { majority } else { &voters[..] };
                let down: Vec<u8> = all.iter().copied().filter(|number| !ending.contains(number)).collect();
                self.terminate(&down);
                self.pass(Duration::from_secs(20));

                self.scale_to_zero(ending);
                self.pass_night();
                self.scatter_outages(dice);
                self.launch(voters.len());
            }
            Loss::After(deed) => {
                self.play_deed(deed, dice);
                self.scatter_outages(dice);
            }
            Loss::AtSite(loss) => self.play_site_loss(loss, dice),
            Loss::PoweredOff => {
                if dice.chance(500) {
                    self.pause(majority[0]);
                }
                if dice.chance(400) {
                    self.destroy(majority[1]);
                    self.launch(1);
                    self.pass(Duration::from_secs(dice.below(40)));
                }
                self.shut_down(minority);
            }
        }
    }

    fn pause(&mut self, server: u8) {
        self.order_pause(server, false);
        self.pass(Duration::from_secs(10));
    }

    /// Terminates the restorer, or all machines of the restore, at some point after it has begun.
    fn end_restorers(&mut self, old: &[u8], dice: &mut Dice) {
        self.terminate(old);
        let mut restorers = self.launch(3);

        let (sealed, end) = (dice.chance(700), self.now + PEACE_TIMEOUT);
        while !self.has_restorer(sealed) && self.now < end && self.violation.is_none() {
            self.pass(Duration::from_millis(200));
        }
        let most_ms = [1, 3_000, 60_000][dice.below(3) as usize];
        self.pass(Duration::from_millis(dice.below(most_ms)));

        let is_provisional = |number: &u8| {
            matches!(self.machines[usize::from(*number) - 1].record.data, Data::Provisional { .. })
        };
        if dice.chance(500) && restorers.iter().any(is_provisional) {
            restorers.retain(is_provisional);
        }
        self.terminate(&restorers);
        self.launch(restorers.len());
    }

    fn names_a_backup(&self) -> bool {
        let survivors =
            self.machines.iter().filter(|machine| !machine.gone && machine.record.is_member_server());
        survivors
            .flat_map(|machine| &machine.why)
            .any(|why| why.next.contains("newer than this server's data"))
    }

    fn names_two_histories(&self) -> bool {
        let running = self.machines.iter().filter(|machine| !machine.gone);
        running.flat_map(|machine| &machine.why).any(|why| why.next.contains("two histories"))
    }

    fn has_healed(&self) -> bool {
        let mut machines = self.machines.iter().filter(|machine| !machine.gone);
        let Some(cluster) = machines.clone().find_map(|machine| self.api(machine.number)) else {
            return false;
        };
        let mut nodes = self.etcds[cluster].kube.nodes.values();
        // Without a cloud, only a person can say that an agent is gone.
        let is_unproven = |node: &crate::kube::Node| {
            node.member.is_none() && self.cloud.as_ref().is_some_and(|cloud| cloud.is_absent)
        };

        self.is_whole()
            && machines.all(|machine| machine.phase == Some(Phase::Serving))
            && nodes.all(|node| !self.machines[usize::from(node.number) - 1].gone || is_unproven(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Kind;

    /// Plays two histories of this loss that draw a floating address, and two that do not.
    fn assert_clean(loss: Loss) {
        for floats in [false, true] {
            let seeds = (0..5_000).filter(|seed| draws_address(*seed) == floats);
            let scripts = seeds.map(|seed| Script { kind: Kind::Losses, ..Script::of(seed) });
            let chosen = Vec::from_iter(scripts.filter(|script| Loss::of(*script) == loss).take(2));
            assert_eq!(chosen.len(), 2, "too few seeds play {loss:?}");
            for script in chosen {
                let history = run(script);
                assert!(history.violation.is_none() && !history.stuck, "{loss:?}: {}", history.verdict());
            }
        }
    }

    #[test]
    fn one_cluster_counts_after_a_restore_from_a_file() {
        for loss in [SiteLoss::Drill, SiteLoss::ReturnsAfterFile, SiteLoss::RestoredTwice] {
            assert_clean(Loss::AtSite(loss));
        }
    }

    #[test]
    fn a_rebooted_server_does_not_yield_to_the_last_claims_of_a_destroyed_cluster() {
        let history = run(Script { kind: Kind::Losses, ..Script::of(535) });
        assert!(history.violation.is_none() && !history.stuck, "{}", history.verdict());
    }

    #[test]
    fn an_automatic_restore_does_not_wait_for_the_copy_of_a_drill() {
        assert_clean(Loss::After(Deed::Drills));
    }

    #[test]
    fn each_promise_of_a_restore_from_a_file_catches_a_broken_product() {
        for (control, text) in [
            (Control::RivalOverlooked, "does not report the second cluster"),
            (Control::AgentStaysWithCopy, "until one cluster is whole"),
            (Control::RivalForgotten, "competes for the floating address"),
            (Control::UseUnrecorded, "displaces the serving cluster"),
            (Control::RestorerIsDeaf, "two certificates"),
        ] {
            let mut scripts = (0..40).map(|seed| Script { kind: Kind::Losses, control, ..Script::of(seed) });
            let is_caught =
                scripts.any(|script| run(script).violation.is_some_and(|found| found.contains(text)));
            assert!(is_caught, "{control:?}: {text}");
        }
    }
}
