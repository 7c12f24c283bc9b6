//! Histories of upgrades: a serving cluster is given another release of k3s while machines fail. The
//! invariants are checked at every start of k3s.

use std::sync::LazyLock;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::Readings;
use muster_core::decide::change::MachineHealth;
use muster_core::decide::change::ReleaseSeen;
use muster_core::decide::release::{BinaryGoal, OwnRelease, choose};
use muster_core::gossip::Unhealthy;
use muster_core::types::{Instant, Upgrade};
use muster_policies::k3s_upgrade::K3sUpgrade;

use crate::control::Control;
use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::Data;
use crate::scene::{Heals, Scene};
use crate::world::World;

/// The releases in order. The second has a different etcd from the first, and the third has a [`Flaw`].
/// The rest are those of ten more years.
static RELEASES: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let later = (38..68).map(|minor| &*format!("v1.{minor}.1+k3s1").leak());
    [OLD, NEW, BAD].into_iter().chain(later).collect()
});
const OLD: &str = "v1.36.4+k3s1";
const NEW: &str = "v1.37.1+k3s1";
const BAD: &str = "v1.37.2+k3s1";
/// The ready time of a release that never becomes ready.
const NEVER: Instant = Instant::from_secs(1 << 40);
/// How long an upgrade may take after all faults are fixed.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The defect of the third release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Flaw {
    #[default]
    NeverReady,
    /// Its Node is Ready, but the workloads do not start again.
    StopsWorkloads,
    /// The same defect, on agents only.
    StopsAgents,
    /// An operator has removed the cause.
    Repaired,
}

/// The k3s of one machine.
#[derive(Debug, Clone)]
pub struct K3s {
    /// The release in its configuration.
    named: Option<&'static str>,
    /// The installed release.
    installed: &'static str,
    /// When it was installed, by the machine's own clock.
    placed: Instant,
    /// The release that is staged until this server's turn.
    beside: Option<&'static str>,
    /// The release that k3s runs, or ran last.
    runs: &'static str,
    /// k3s had a planned restart and has not served since.
    away: bool,
    /// An operator's upgrade request on this machine.
    word: Option<Upgrade>,
}

/// The world's state for releases.
#[derive(Debug, Default)]
pub struct Releases {
    machines: Vec<K3s>,
    /// By cluster: the newest etcd that all its members have run. An older etcd cannot open its data.
    etcd: Vec<usize>,
    flaw: Flaw,
    /// The place of the newest release that an operator has asked for, in an overlap.
    asked: usize,
}

impl Releases {
    pub fn without_flaw() -> Self {
        Self { flaw: Flaw::Repaired, ..Self::default() }
    }

    fn of(&mut self, number: u8) -> &mut K3s {
        let new = K3s {
            named: None,
            installed: OLD,
            placed: Instant::ZERO,
            beside: None,
            runs: OLD,
            away: false,
            word: None,
        };
        let at = usize::from(number) - 1;
        if self.machines.len() <= at {
            self.machines.resize(at + 1, new);
        }
        &mut self.machines[at]
    }

    /// Gives a machine the k3s of the first day's image.
    pub fn reimage(&mut self, number: u8) {
        *self.of(number) = Self::default().of(1).clone();
    }

    pub fn delete_request(&mut self, number: u8) {
        self.of(number).word = None;
    }

    /// The release that a machine reports as running.
    pub fn said(&mut self, number: u8) -> String {
        self.of(number).runs.to_owned()
    }
}

fn place(release: &str) -> usize {
    RELEASES.iter().position(|one| *one == release).expect("a release of these histories")
}

/// The etcd version of a release.
fn etcd(release: &str) -> usize {
    usize::from(place(release) > 0)
}

impl World {
    /// Looks at the releases on a machine, which gets at once what it is to have.
    pub fn look_at_release(&mut self, number: u8, seen: &mut Readings) {
        if self.releases.is_none() {
            return;
        }
        self.observe_maintenance(number, seen);
        self.observe_passwords(number, seen);
        let machine = &self.machines[usize::from(number) - 1];
        // A k3s that exits for its settings still runs its release.
        let running =
            machine.k3s.is_some() || machine.k3s_again.is_some() && machine.maintenance.settings.started.bad;
        let leads = self.voters().into_iter().find(|voter| self.api(*voter).is_some()) == Some(number);
        let listed: Vec<_> = match machine.disk.data {
            Data::Agent { cluster } => {
                self.etcds[cluster].members.iter().map(|member| crate::machine::address(member.at)).collect()
            }
            _ => Vec::new(),
        };
        let early = self.control == Control::EarlyRelease;
        let is_agent = matches!(machine.disk.data, Data::Agent { .. });
        let Some(releases) = &mut self.releases else { return };
        let is_harmed =
            releases.flaw == Flaw::StopsWorkloads || releases.flaw == Flaw::StopsAgents && is_agent;
        let k3s = releases.of(number);
        let here = OwnRelease {
            backup_release: None,
            etcd_data_minor: muster_core::types::Known::unknown("etcd's data", "it has no version here"),
            node: &seen.node.name,
            version: k3s.named.unwrap_or(OLD),
            is_version_configured: k3s.named.is_some(),
            installed: Some(k3s.installed),
            running: running.then_some(k3s.runs),
            known_servers: &listed,
            wanted_servers: self.settings[usize::from(number) - 1].servers,
        };
        k3s.beside = None;
        let before = k3s.installed;
        match choose(&here, &seen.record, &seen.peers) {
            BinaryGoal::Install(release) | BinaryGoal::First(release) => {
                k3s.installed = RELEASES[place(&release)]
            }
            BinaryGoal::Prepare(release) if early => k3s.installed = RELEASES[place(&release)],
            BinaryGoal::Prepare(release) => k3s.beside = Some(RELEASES[place(&release)]),
            BinaryGoal::Keep(_) => {}
        }
        if k3s.installed != before || k3s.placed > seen.now {
            k3s.placed = seen.now;
        }
        seen.restart.files_changed_at = is_agent.then_some(k3s.placed);
        let other = running && k3s.installed != k3s.runs;
        let next = k3s.beside.filter(|next| running && *next != k3s.runs);
        seen.restart.is_etcd_leader = leads;
        if is_harmed && k3s.runs == BAD {
            let unhealthy = Some(Unhealthy { cause: "DNS does not run".to_owned(), is_persistent: true });
            seen.restart.health =
                MachineHealth { unhealthy, is_trial_after_turn: true, ..MachineHealth::default() };
        }
        seen.restart.release = ReleaseSeen {
            running: running.then(|| k3s.runs.to_owned()),
            staged: next.or(other.then_some(k3s.installed)).map(str::to_owned),
            is_binary_replaced: other,
        };
        seen.features.get_mut::<K3sUpgrade>().request =
            k3s.word.clone().filter(|word| Some(word) > seen.record.wanted_upgrade());
    }

    /// Starts k3s with the release on disk. Returns when it becomes ready, which may be never.
    pub fn starts_release(&mut self, number: u8, ready: Instant) -> Instant {
        let Some(mut releases) = self.releases.take() else { return ready };
        self.load_keys(number);
        self.start_with_password(number);
        let record = &self.machines[usize::from(number) - 1].record;
        let served = record.served && (self.overlap.is_none() || record.is_member_server());
        let k3s = releases.of(number);
        let early = place(k3s.installed) > place(k3s.runs) && !k3s.away && k3s.named.is_none();
        let server = matches!(self.machines[usize::from(number) - 1].disk.data, Data::Server { .. });
        k3s.runs = k3s.installed;
        let runs = k3s.runs;
        if early && served && server {
            self.broken(|| format!("node{number} starts {runs}, and it is not its turn"));
        }
        match self.machines[usize::from(number) - 1].disk.data {
            Data::Server { cluster, .. } => {
                if releases.etcd.get(cluster).is_some_and(|opened| etcd(runs) < *opened) {
                    self.broken(|| format!("node{number} starts an etcd that is older than its cluster"));
                }
            }
            Data::Agent { cluster } => {
                let servers = self.voters().into_iter().filter(|other| self.api(*other) == Some(cluster));
                let servers: Vec<u8> = servers.collect();
                let older = servers.iter().find(|other| place(releases.of(**other).runs) < place(runs));
                if let Some(server) = older {
                    self.broken(|| {
                        format!("the kubelet of node{number} is newer than the API server of node{server}")
                    });
                }
            }
            Data::Empty => {}
        }
        let flaw = releases.flaw;
        self.releases = Some(releases);
        self.say(number, || format!("k3s {runs}"));
        if self.machine(number).maintenance.settings.started.bad {
            self.machine(number).k3s_dies = None;
        }
        if !self.machine(number).maintenance.settings.start_k3s() {
            self.machine(number).k3s_dies = Some(self.now + Duration::from_secs(10));
            return NEVER;
        }
        if runs == BAD && flaw == Flaw::NeverReady { NEVER } else { ready }
    }

    /// Checks a planned restart of a voter: no other machine may be down for a planned reason.
    pub fn restarts_by_plan(&mut self, number: u8, next: bool) {
        let serves = self.api(number).is_some();
        let voters = self.voters();
        let gone: Vec<u8> = voters.iter().copied().filter(|other| self.api(*other).is_none()).collect();
        let Some(releases) = &mut self.releases else { return };
        let other = gone.into_iter().find(|other| *other != number && releases.of(*other).away);
        let k3s = releases.of(number);
        k3s.away = voters.contains(&number);
        k3s.installed = k3s.beside.take().filter(|_| next).unwrap_or(k3s.installed);
        let begins_bad = k3s.installed == BAD && k3s.runs != BAD && releases.flaw == Flaw::StopsWorkloads;
        let harmed = voters.iter().copied().find(|other| begins_bad && releases.of(*other).runs == BAD);
        if let Some(harmed) = harmed {
            self.broken(|| format!("node{number} begins a release that does not work on node{harmed}"));
        }
        if let Some(other) = other.filter(|_| serves) {
            self.broken(|| format!("node{number} is restarted by plan while node{other} is away for one"));
        }
    }

    /// Clears `away` on serving machines, and records the etcd version once all members run it.
    pub fn follow_releases(&mut self) {
        let Some(mut releases) = self.releases.take() else { return };
        for number in 1..=self.machines.len() as u8 {
            let serves = self.api(number).is_some();
            let k3s = releases.of(number);
            k3s.away &= !serves;
        }
        releases.etcd.resize(self.etcds.len(), 0);
        for (cluster, kept) in self.etcds.iter().enumerate() {
            let runs = |member: &crate::k3s::Member| {
                self.member_up(member.number, cluster)
                    .then(|| etcd(releases.machines[usize::from(member.number) - 1].runs))
            };
            let lowest = kept
                .members
                .iter()
                .map(runs)
                .collect::<Option<Vec<_>>>()
                .and_then(|all| all.into_iter().min());
            releases.etcd[cluster] = releases.etcd[cluster].max(lowest.unwrap_or(0));
        }
        self.releases = Some(releases);
    }

    /// `muster upgrade k3s` on a server.
    fn say_release(&mut self, release: &'static str, outage: bool) {
        let Some(number) = self.voters().into_iter().find(|number| self.api(*number).is_some()) else {
            return;
        };
        self.ask_for_release(number, release, outage);
    }

    /// Asks for the release after the last one, once this server runs that.
    pub fn ask_for_next_release(&mut self, number: u8) -> Option<()> {
        let releases = self.releases.as_mut()?;
        if place(releases.of(number).runs) != releases.asked {
            return None;
        }
        releases.asked += 1;
        let release = RELEASES[releases.asked];
        self.ask_for_release(number, release, false);
        Some(())
    }

    /// Asks again if the request was lost or the upgrade has stopped. Returns whether every machine has the release.
    pub fn pursue_release(&mut self) -> bool {
        let Some(releases) = &self.releases else { return false };
        let release = RELEASES[releases.asked];
        let all = || self.machines.iter().zip(&releases.machines).filter(|(machine, _)| !machine.gone);
        let asked = all().filter(|(machine, _)| machine.record.is_member_server());
        let newest = asked
            .flat_map(|(machine, k3s)| [machine.record.wanted_upgrade(), k3s.word.as_ref()])
            .flatten()
            .max();
        let is_open = newest.is_some_and(|newest| {
            let has_stopped = |halted: &Upgrade| halted.number >= newest.number;
            newest.release == release
                && !all().any(|(one, _)| one.record.halted.as_ref().is_some_and(has_stopped))
        });
        let has_ended = all().all(|(_, k3s)| k3s.runs == release);
        if !is_open && !has_ended {
            self.say_release(release, false);
        }
        has_ended
    }

    fn ask_for_release(&mut self, number: u8, release: &'static str, outage: bool) {
        let record = self.machine(number).record.clone();
        let Some(certificate) = &record.certificate else { return };
        let next = record.wanted_upgrade().map_or(0, |wanted| wanted.number) + 1;
        let word = Upgrade { outage, ..Upgrade::new(next, release, certificate.cluster_id.clone()) };
        if let Some(releases) = &mut self.releases {
            releases.of(number).word = Some(word);
        }
        self.say(number, || format!("muster upgrade k3s {release}"));
    }

    /// Whether a machine has given up the flawed release, and no machine that it harms runs it.
    fn has_gone_back(&self) -> bool {
        let Some(releases) = &self.releases else { return false };
        let gave_up = self.machines.iter().any(|machine| machine.record.halted.is_some());
        match releases.flaw {
            Flaw::NeverReady | Flaw::Repaired => self.all_run(OLD),
            Flaw::StopsWorkloads => gave_up && self.all_run(OLD),
            Flaw::StopsAgents => {
                let all = self.machines.iter().zip(&releases.machines);
                let mut agents =
                    all.filter(|(machine, _)| machine.up && matches!(machine.disk.data, Data::Agent { .. }));
                gave_up
                    && agents
                        .all(|(machine, k3s)| k3s.runs != BAD || machine.record.ran.as_deref() != Some(OLD))
            }
        }
    }

    /// Whether every machine that is on runs a release.
    fn all_run(&self, release: &str) -> bool {
        let Some(releases) = &self.releases else { return false };
        let all = self.machines.iter().zip(&releases.machines);
        let runs =
            |(machine, k3s): (&crate::machine::Machine, &K3s)| machine.k3s.is_some() && k3s.runs == release;
        all.filter(|(machine, _)| machine.up).all(runs) && self.is_whole()
    }
}

/// How an operator names a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// By a command on one server.
    Command,
    /// In the configuration files of all machines, one after the other.
    Files,
    /// In the file of only one machine, which causes no upgrade.
    OneFile,
    /// By a command: first a flawed release, then a good one.
    BadFirst,
    /// No release: every machine needs a reboot.
    Reboots,
    /// No release: the key for Secrets and k3s's passwords are changed.
    Keys,
    /// A command, reboots and a new key at the same time.
    Everything,
}

const WAYS: [Way; 8] = [
    Way::Command,
    Way::BadFirst,
    Way::Reboots,
    Way::OneFile,
    Way::Keys,
    Way::Everything,
    Way::Files,
    Way::Everything,
];

/// Runs a history of an upgrade. A quarter of these histories have no faults.
pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0x2545_f491_4f6c_dd1d));
    let way = WAYS[(script.seed % 8) as usize];
    let flaw = [Flaw::NeverReady, Flaw::StopsWorkloads, Flaw::StopsAgents][(script.seed / 8 % 3) as usize];
    let group: Vec<Settings> = (0..5).map(|at| one(at, 3, script, &mut dice)).collect();
    let mut world = World::new(script.seed, group, script.control, script.tell);
    (world.heals, world.releases) = (Some(Heals::default()), Some(Releases { flaw, ..Releases::default() }));
    world.say(0, || format!("an upgrade: {way:?}"));
    for number in 1..=5 {
        world.start(number);
    }
    let formed = until(&mut world, FORMATION_TIMEOUT, |_| {}, World::is_whole);
    let reached = formed.and_then(|_| {
        if let Some(heals) = &mut world.heals {
            (heals.begun, heals.crash_at) = (true, script.calm.flatten());
        }
        world.begin(way);
        if way == Way::Reboots && script.seed % 16 >= 8 {
            world.lose_in_reboot(1 + (script.seed / 16 % 5) as u8)?;
        }
        let is_calm = script.seed % 32 >= 24;
        if !is_calm {
            world.upset(&mut dice);
        }
        let ended = world.end(way);
        let harmed = world.machines.iter().filter(|machine| machine.record.halted.is_some()).count();
        if is_calm && script.calm.is_none() && harmed > 1 {
            world.broken(|| format!("{harmed} machines tried a release that had failed on the first"));
        }
        ended
    });
    tell_ends(&mut world);
    History {
        seed: script.seed,
        violation: world.violation,
        stuck: reached.is_none(),
        lost_quorum: false,
        too_few: false,
        formed_at: reached.map(|after| after.as_secs_f64()),
        effects: world.heals.as_ref().map_or(0, |heals| heals.points),
        filled_ms: Vec::new(),
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

impl World {
    fn begin(&mut self, way: Way) {
        let named = match way {
            Way::Command => return self.say_release(NEW, false),
            Way::BadFirst => return self.say_release(BAD, false),
            Way::Reboots => {
                return self.machines.iter_mut().for_each(|machine| machine.maintenance.needs_reboot = true);
            }
            Way::Keys => {
                self.rotate_passwords();
                return self.rotate_keys();
            }
            Way::Everything => {
                return [Way::Command, Way::Reboots, Way::Keys].into_iter().for_each(|way| self.begin(way));
            }
            Way::Files => 1..=5,
            Way::OneFile => 1..=1,
        };
        if let Some(releases) = &mut self.releases {
            named.for_each(|number| releases.of(number).named = Some(NEW));
        }
    }

    /// Injects occasional failures of machines, programs and links for some minutes.
    fn upset(&mut self, dice: &mut Dice) {
        let scenes = [
            Scene::Reboot,
            Scene::K3sDies,
            Scene::AgentOff,
            Scene::Paused,
            Scene::HealerCrashes,
            Scene::Joins,
        ];
        for _ in 0..1 + dice.below(4) {
            let next = self.now + Duration::from_millis(1 + dice.below(60_000));
            while self.now < next && self.violation.is_none() {
                let event = self.next_event(next).max(self.now);
                self.step(event);
                self.come_back();
            }
            self.play(scenes[dice.below(scenes.len() as u64) as usize], false);
        }
    }

    /// Waits without faults until every machine runs the wanted release. Returns how long that took.
    fn end(&mut self, way: Way) -> Option<Duration> {
        let peace = |world: &mut World| world.peace(None);
        match way {
            Way::OneFile => {
                // Time enough for every turn.
                until(self, Duration::from_secs(600), peace, |_| false);
                // Skip the first machine: if its k3s dies, it restarts with the release in its file.
                let others = self.releases.as_ref()?.machines[1..].iter().all(|k3s| k3s.runs == OLD);
                return others.then_some(Duration::ZERO);
            }
            Way::BadFirst => {
                until(self, UPGRADE_TIMEOUT, peace, World::has_gone_back)?;
                // The servers work with it, so the operator repairs the agents and asks again.
                if let Some(releases) =
                    self.releases.as_mut().filter(|releases| releases.flaw == Flaw::StopsAgents)
                {
                    releases.flaw = Flaw::Repaired;
                    self.say_release(BAD, false);
                    return until(self, UPGRADE_TIMEOUT, peace, |world| world.all_run(BAD));
                }
                self.say_release(NEW, false);
            }
            Way::Reboots => {
                let rebooted =
                    |world: &World| world.machines.iter().all(|machine| !machine.maintenance.needs_reboot);
                return until(self, UPGRADE_TIMEOUT, peace, |world| rebooted(world) && world.is_whole());
            }
            Way::Keys => {
                let drive = |world: &mut World| {
                    peace(world);
                    world.rotate_keys();
                };
                return until(self, UPGRADE_TIMEOUT, drive, |world| {
                    world.has_new_key() && world.has_new_passwords() && world.is_whole()
                });
            }
            Way::Everything => {
                self.end(Way::Keys)?;
                self.end(Way::Reboots)?;
            }
            Way::Command | Way::Files => {}
        }
        until(self, UPGRADE_TIMEOUT, peace, |world| world.all_run(NEW))
    }

    /// Follows the advice `muster upgrade k3s RELEASE --yes`. If the release has failed, the operator looks
    /// for the cause.
    pub fn obey_upgrade(&mut self, number: u8) {
        let machine = &self.machines[usize::from(number) - 1];
        let names = |release: &&&str| machine.why.iter().any(|why| why.next.contains(**release));
        if let Some(release) = [&NEW, &OLD].into_iter().find(names) {
            self.coverage.fault("obeyed: upgrade");
            self.say_release(release, true);
        }
    }
}
