//! Plays the acts of a group. Each begins and ends with three to five machines in service.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use muster_core::types::lock;
use rand::Rng;
use rand::seq::SliceRandom;

use super::Group;
use super::fleet::{Image, Launch, Machine};
use super::schedule::{Kind, Step};
use super::template::Template;
use crate::cloud::Lifecycle;
use crate::scenarios::life::client::WEB_PODS;

pub(super) const SERVERS: usize = super::SERVERS as usize;
const MOST_MACHINES: usize = 5;
/// How many workers run at the same time.
const WORKER_BATCH: usize = 10;
/// How long a machine that must stay out is watched.
pub(super) const WATCH_TIME: Duration = Duration::from_secs(30);
/// How long the last write gets to reach every server.
pub(super) const REPLICATION_TIME: Duration = Duration::from_secs(8);

impl Group<'_> {
    pub(super) fn play(&mut self, step: Step) -> Result<()> {
        self.fleet.cloud.account().has_hooks = step.has_hooks;
        let has_spares_in_time = match step.kind {
            Kind::ScaleOut | Kind::ScaleIn | Kind::LaunchFirst => true,
            Kind::BrokenImage | Kind::WarmPool | Kind::Workers => true,
            Kind::NewSettings | Kind::NewK3s | Kind::NewMuster | Kind::NewToken | Kind::GoBack => true,
            Kind::BadFlag | Kind::Paused | Kind::LocalVolume | Kind::Reboots | Kind::SecondStack => true,
            Kind::TerminateFirst => step.has_hooks,
            Kind::PowerCut | Kind::Stopped | Kind::DamagedBackup => false,
            Kind::NoQuorum | Kind::NoMuster | Kind::Restore | Kind::Leak => false,
            Kind::Spot | Kind::LostZone | Kind::LostQuorum | Kind::Reuse | Kind::Zero => false,
        };
        self.min_voters = if has_spares_in_time { SERVERS } else { 0 };

        // Without a hook, the kubelet ends its pods when the shutdown begins.
        let keeps_budget = has_spares_in_time && step.has_hooks && step.kind != Kind::Workers;
        let min_available = if keeps_budget && self.runs_web_pods() { WEB_PODS - 1 } else { 0 };
        self.shared.min_available.store(min_available, Ordering::Relaxed);

        match step.kind {
            Kind::ScaleOut => self.scale_out(),
            Kind::ScaleIn => self.scale_in(),
            Kind::LaunchFirst => self.refresh_launching_first(),
            Kind::TerminateFirst => self.refresh_terminating_first(),
            Kind::BrokenImage => self.refresh_with_broken_images(),
            Kind::Spot => self.reclaim_spot_server(),
            Kind::LostZone => self.lose_zone(),
            Kind::LostQuorum => {
                let victims = self.pick_servers(SERVERS - 1)?;
                self.lose_machines(&victims)
            }
            Kind::Reuse => self.reuse_name_or_address(),
            Kind::WarmPool => self.use_warm_pool(),
            Kind::Workers => self.cycle_workers(),
            Kind::Zero => {
                self.shrink_to(0)?;
                self.grow_to(SERVERS)
            }
            Kind::NewSettings => self.change_settings(),
            Kind::NewK3s => self.change_k3s(),
            Kind::NewMuster => self.change_muster(),
            Kind::NewToken => self.change_token(),
            Kind::BadFlag => self.try_bad_flag(),
            Kind::GoBack => self.go_back_halfway(),
            Kind::Paused => self.refresh_in_pause(),
            Kind::LocalVolume => self.terminate_owner_of_volume(),
            Kind::Reboots => self.reboot_all(),
            Kind::PowerCut => self.cut_power(),
            Kind::NoQuorum => self.stop_quorum(),
            Kind::NoMuster => self.stop_muster(),
            Kind::Restore => self.restore_backup(),
            Kind::Leak => self.leak_memory(),
            Kind::Stopped => self.stop_instances(),
            Kind::DamagedBackup => self.damage_backups(),
            Kind::SecondStack => self.launch_second_stack(),
        }
    }

    /// Ends the machines that a failed step has left halfway. If one has not arrived, the group goes back to the
    /// earlier template.
    pub(super) fn clean_up(&mut self, earlier: Template) -> Result<()> {
        self.min_voters = 0;
        self.is_writing.store(true, Ordering::Relaxed);
        if self.fleet.machines.iter().any(|machine| self.fleet.is_in(machine, Lifecycle::Pending)) {
            self.fleet.template = earlier;
        }

        let mut halfway = self.fleet.machines.clone();
        halfway.retain(|machine| !self.fleet.is_in(machine, Lifecycle::InService));
        self.terminate(&halfway)?;
        self.grow_to(SERVERS)?;
        self.await_health()
    }

    fn scale_out(&mut self) -> Result<()> {
        self.shrink_to(MOST_MACHINES - 1)?;
        self.grow_to(MOST_MACHINES)
    }

    fn scale_in(&mut self) -> Result<()> {
        self.grow_to(MOST_MACHINES)?;
        let victims = self.pick_servers(MOST_MACHINES - SERVERS)?;
        self.terminate(&victims)
    }

    fn refresh_launching_first(&mut self) -> Result<()> {
        self.shrink_to(SERVERS)?;
        self.grow_to(2 * SERVERS)?;
        self.shrink_to(SERVERS)
    }

    fn refresh_terminating_first(&mut self) -> Result<()> {
        for old in self.fleet.machines.clone() {
            self.begin_termination(&old);
            let new = self.launch(Launch::default())?;
            self.await_arrival(&[new])?;
            self.await_termination(&[old])?;
        }
        Ok(())
    }

    fn refresh_with_broken_images(&mut self) -> Result<()> {
        let mut broken = Vec::new();
        for image in [Image::WrongToken, Image::WithoutK3s, Image::TooSmall] {
            broken.push(self.launch(Launch { image, ..Launch::default() })?);
        }

        self.watch(self.ctx.limit(WATCH_TIME.as_secs()), |group| {
            for machine in &broken {
                ensure!(!group.fleet.has_arrived(machine), "the broken {} has arrived", machine.host.name);
            }
            Ok(())
        })?;
        self.terminate(&broken)
    }

    fn reclaim_spot_server(&mut self) -> Result<()> {
        let victim = self.pick_servers(1)?.remove(0);
        self.say(&format!("  {} gets a spot notice", victim.host.name));
        self.fleet.give_spot_notice(&victim);

        let new = self.launch(Launch::default())?;
        self.await_termination(std::slice::from_ref(&victim))?;
        // An outage can keep the successor away for longer than the notice.
        let may_vote = self.options.has_outages;
        ensure!(
            may_vote || !self.is_server(&victim),
            "{} still voted when its notice ran out",
            victim.host.name
        );
        self.await_arrival(&[new])
    }

    fn lose_zone(&mut self) -> Result<()> {
        let servers = self.pick_servers(SERVERS)?;
        let zone = self.fleet.instance(&servers[0]).zone;
        let mut victims = self.fleet.machines.clone();
        victims.retain(|machine| self.fleet.instance(machine).zone == zone);

        // Without any server, the writes since the last backup would be lost.
        if servers.iter().all(|server| self.fleet.instance(server).zone == zone) {
            victims.retain(|machine| machine.number != servers[0].number);
        }
        self.lose_machines(&victims)
    }

    /// Destroys machines without a notice, and replaces them.
    fn lose_machines(&mut self, victims: &[Machine]) -> Result<()> {
        // A majority may acknowledge a write that the survivor never gets.
        if victims.iter().filter(|victim| self.is_server(victim)).count() > SERVERS / 2 {
            self.is_writing.store(false, Ordering::Relaxed);
            self.watch(REPLICATION_TIME, |_| Ok(()))?;
        }

        let size = self.fleet.machines.len();
        victims.iter().try_for_each(|victim| self.destroy(victim))?;
        self.is_writing.store(true, Ordering::Relaxed);

        self.watch(WATCH_TIME, |group| {
            for survivor in &group.fleet.machines {
                ensure!(
                    group.fleet.passes_probe(survivor),
                    "{} fails the probe in an outage",
                    survivor.host.name
                );
            }
            Ok(())
        })?;
        self.grow_to(size)
    }

    fn reuse_name_or_address(&mut self) -> Result<()> {
        let old = self.pick_servers(1)?.remove(0);
        self.destroy(&old)?;

        let name = Some(old.host.name);
        let index = Some(old.host.index);
        let launch = match self.ctx.dice.random_range(0..3) {
            0 => Launch { name, ..Launch::default() },
            1 => Launch { index, ..Launch::default() },
            _ => Launch { name, index, ..Launch::default() },
        };
        let new = self.launch(launch)?;
        self.await_arrival(&[new])
    }

    fn use_warm_pool(&mut self) -> Result<()> {
        self.shrink_to(MOST_MACHINES - 1)?;
        let warm = self.launch(Launch { is_warm: true, ..Launch::default() })?;
        self.until("the machine is in the warm pool", |group| Ok(group.fleet.is_in(&warm, Lifecycle::Warm)))?;

        self.watch(WATCH_TIME, |group| {
            let servers = lock(&group.shared.servers).clone();
            let has_node = group.client.nodes(&servers).contains_key(&warm.host.name);
            ensure!(!has_node, "{} has joined from the warm pool", warm.host.name);
            Ok(())
        })?;
        self.fleet.set_state(&warm, Lifecycle::Pending);
        self.await_arrival(&[warm])
    }

    /// Half of the workers end in order, and the others are destroyed.
    fn cycle_workers(&mut self) -> Result<()> {
        for done in (0..self.options.agents).step_by(WORKER_BATCH) {
            let workers = self.add_machines(WORKER_BATCH.min(self.options.agents - done), Image::Worker)?;
            let (destroyed, ended) = workers.split_at(workers.len() / 2);
            destroyed.iter().try_for_each(|worker| self.destroy(worker))?;
            self.terminate(ended)?;
        }
        Ok(())
    }

    pub(super) fn is_server(&self, machine: &Machine) -> bool {
        self.voters.contains(&machine.host.name)
    }

    pub(super) fn pick_servers(&mut self, count: usize) -> Result<Vec<Machine>> {
        let mut servers = self.fleet.machines.clone();
        servers.retain(|machine| self.is_server(machine));
        servers.shuffle(&mut self.ctx.dice);
        Ok(servers.get(..count).context("too few machines vote")?.to_vec())
    }

    pub(super) fn grow_to(&mut self, size: usize) -> Result<()> {
        self.add_machines(size.saturating_sub(self.fleet.machines.len()), Image::Usual).map(drop)
    }

    /// Ends the oldest machines together.
    pub(super) fn shrink_to(&mut self, size: usize) -> Result<()> {
        let surplus = self.fleet.machines.len().saturating_sub(size);
        let oldest = self.fleet.machines[..surplus].to_vec();
        self.terminate(&oldest)
    }

    pub(super) fn add_machines(&mut self, count: usize, image: Image) -> Result<Vec<Machine>> {
        let launches = (0..count).map(|_| self.launch(Launch { image, ..Launch::default() }));
        let machines = launches.collect::<Result<Vec<_>>>()?;
        self.await_arrival(&machines)?;
        Ok(machines)
    }

    pub(super) fn launch(&mut self, launch: Launch) -> Result<Machine> {
        let machine = self.fleet.launch(self.ctx, launch)?;
        self.say(&format!("  {} is launched at {}", machine.host.name, machine.host.address()));
        Ok(machine)
    }

    pub(super) fn destroy(&mut self, machine: &Machine) -> Result<()> {
        self.say(&format!("  {} is destroyed", machine.host.name));
        self.fleet.destroy(machine)
    }

    pub(super) fn terminate(&mut self, machines: &[Machine]) -> Result<()> {
        machines.iter().for_each(|machine| self.begin_termination(machine));
        self.await_termination(machines)
    }

    pub(super) fn begin_termination(&self, machine: &Machine) {
        // The group may have abandoned its launch.
        let state = self.fleet.instance(machine).state;
        if matches!(state, Lifecycle::Warming | Lifecycle::Warm | Lifecycle::Pending | Lifecycle::InService) {
            self.say(&format!("  the group ends {}", machine.host.name));
            self.fleet.set_state(machine, Lifecycle::Held);
        }
    }

    pub(super) fn await_arrival(&mut self, machines: &[Machine]) -> Result<()> {
        self.until("the new machines have arrived", |group| {
            Ok(machines.iter().all(|machine| group.fleet.has_arrived(machine)))
        })
    }

    pub(super) fn await_termination(&mut self, machines: &[Machine]) -> Result<()> {
        self.until("the old machines are terminated", |group| {
            Ok(machines.iter().all(|machine| group.fleet.is_in(machine, Lifecycle::Terminated)))
        })
    }

    /// Repeats a check for some time, to show that something does not happen.
    pub(super) fn watch(&mut self, time: Duration, check: impl Fn(&Self) -> Result<()>) -> Result<()> {
        let began = Instant::now();
        self.until("the time is over", |group| check(group).map(|()| began.elapsed() >= time))
    }
}
