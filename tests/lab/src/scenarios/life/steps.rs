//! Carries the steps out, with the commands of the manual.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use muster_core::types::lock;
use serde_json::Value;

use super::client::{WEB_PODS, budget};
use super::fault::Fault;
use super::schedule::{Kind, Step};
use super::volumes::replace_command;
use super::{DRAIN_SECONDS, Life, disk};
use crate::damage::{self, Harm};
use crate::host::{Host, Running};
use crate::run::last_lines;
use crate::scenarios::healing::half_alive::AILMENTS;
use crate::workloads::DELETE_DATABASE;
use crate::{faults, lab, pods};

/// How long Muster may take for work that goes from machine to machine. A changed setting waits five minutes
/// first.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(1200);
/// How long an operator waits before repeating a command.
const RETRY_DELAY: Duration = Duration::from_secs(20);
const REBOOT_REQUEST: &str = "touch /run/reboot-required";

impl Life<'_> {
    /// Plays a step, and a second one while the first still runs. Waits until the cluster has recovered.
    pub(super) fn play(&mut self, first: Step, second: Option<(Duration, Step)>) -> Result<()> {
        (self.keeps_budgets, self.is_overlapped, self.affected) = (true, false, None);
        self.second = second.map(|(delay, step)| (Instant::now() + delay, step));
        let applications =
            self.client.list_applications(&self.servers()).context("no server lists the pods")?;
        lock(&self.shared.uptime).protect(&applications);
        self.carry_out(first)?;
        self.until("the faults have ended", ROLLOUT_TIMEOUT, |life| life.faults.is_empty())?;
        // The cluster has yet to recover from the first step.
        self.begin_second()?;
        self.until("the faults have ended", ROLLOUT_TIMEOUT, |life| life.faults.is_empty())?;
        self.recover()
    }

    /// Carries out the second step, unless it has begun. Muster continues the first meanwhile.
    pub(super) fn begin_second(&mut self) -> Result<()> {
        let Some((_, step)) = self.second.take() else { return Ok(()) };
        self.is_overlapped = true;
        self.carry_out(step)
    }

    fn carry_out(&mut self, step: Step) -> Result<()> {
        let (mut servers, mut agents) = (self.servers(), self.machines());
        agents.retain(|host| servers.iter().all(|server| server.index != host.index));
        let server = &step.choose(&servers, &[]).clone();
        // Two steps do not handle the same machine, as one would switch on what the other has switched off.
        [&mut servers, &mut agents]
            .into_iter()
            .for_each(|group| group.retain(|host| Some(host.index) != self.affected));
        let host = step.choose(&servers, &agents);
        let role = if agents.iter().any(|agent| agent.index == host.index) { "agent" } else { "server" };
        let text = match step.kind {
            Kind::Add | Kind::Setting | Kind::Reboots | Kind::HeldReboot | Kind::Blackout => step.to_string(),
            Kind::Upgrade | Kind::Token | Kind::SecretsKey | Kind::Restore => {
                format!("{step}, from {}", server.name)
            }
            _ => {
                self.affected = Some(host.index);
                lock(&self.shared.uptime).excuse(&host.name);
                format!("{step}: {role} {}", host.name)
            }
        };
        self.announce(if self.is_overlapped { format!("meanwhile {text}") } else { text });
        if matches!(step.kind, Kind::Reboots | Kind::Blackout) {
            for machine in self.machines() {
                lock(&self.shared.uptime).excuse(&machine.name);
            }
        }
        self.keeps_budgets &= step.kind.keeps_budgets();
        self.demand_web_pods(WEB_PODS - 1);
        match step.kind {
            Kind::Add => self.add(),
            Kind::Remove => self.remove(host),
            Kind::Setting => self.change_setting(),
            Kind::Upgrade => self.upgrade(server),
            Kind::Token => self.change_token(server),
            Kind::SecretsKey => self.server_command(server, "muster secrets rotate").map(drop),
            Kind::Reboots => self.reboot_all(),
            Kind::HeldReboot => self.reboot_against_budget(server),
            Kind::Restore => self.restore(server),
            Kind::Maintenance => {
                self.stop_k3s(host, if role == "agent" { "k3s-agent" } else { "k3s" }, step.seconds)
            }
            Kind::PowerCut => self.cut_power(vec![host.clone()], step.seconds),
            Kind::Blackout => self.cut_power(self.machines(), step.seconds),
            Kind::Partition => self.isolate(host, step.seconds),
            Kind::Reimage => self.reimage(host),
            Kind::FullDisk => {
                disk::fill(host).map(|()| self.impose(Fault::FullDisk(host.clone()), step.seconds))
            }
            Kind::LateDisk => self.mount_late(host, step.seconds),
            Kind::Damage => self.damage(host, step),
            Kind::HalfAlive => {
                let ailment = step.variant(&AILMENTS);
                host.shell(ailment.begin)?;
                self.impose(Fault::HalfAlive(host.clone(), ailment), step.seconds);
                Ok(())
            }
        }
    }

    pub(super) fn demand_web_pods(&self, count: usize) {
        self.shared.min_available.store(if self.keeps_budgets { count } else { 0 }, Ordering::Relaxed);
    }

    fn command(&mut self, host: &Host, line: &str) -> Result<String> {
        self.command_on(|_| host.clone(), line)
    }

    /// Runs a command on this server, or on another while this one does not answer as a server.
    fn server_command(&mut self, server: &Host, line: &str) -> Result<String> {
        let choose = |life: &Self| {
            let servers = life.servers();
            servers.iter().find(|other| other.index == server.index).unwrap_or(&servers[0]).clone()
        };
        self.command_on(choose, line)
    }

    /// Runs a command, and keeps checking meanwhile. Returns its standard output. It must succeed at once,
    /// unless steps overlap: then Muster may refuse it or lose its machine, and the operator repeats it.
    fn command_on(&mut self, choose: impl Fn(&Self) -> Host, line: &str) -> Result<String> {
        let (began, mut last_error) = (Instant::now(), String::new());
        loop {
            let host = choose(self);
            let (inside, owned) = (host.clone(), line.to_owned());
            let thread = std::thread::spawn(move || inside.inside(&["sh", "-c", &owned], ROLLOUT_TIMEOUT));
            self.until(&format!("`{line}` ends"), ROLLOUT_TIMEOUT, |_| thread.is_finished())?;
            let cause = match thread.join().ok().context("the command's thread")? {
                Ok(done) if done.success() => return Ok(done.stdout),
                Ok(done) => format!("{}: {}", done.status, last_lines(&(done.stdout + &done.stderr), 6)),
                Err(error) => format!("{error:#}"),
            };
            let error = format!("`{line}` on {}: {cause}", host.name);
            if !self.is_overlapped || began.elapsed() > ROLLOUT_TIMEOUT {
                bail!(error);
            }
            if error != last_error {
                self.say(&format!("  to be repeated: {error}"));
            }
            last_error = error;
            let failed = Instant::now();
            self.until("the operator tries again", ROLLOUT_TIMEOUT, |_| failed.elapsed() > RETRY_DELAY)?;
        }
    }

    /// Does something to each machine, as soon as it can be done there.
    fn on_every_machine(&mut self, what: &str, act: impl Fn(&Self, &Host) -> Result<String>) -> Result<()> {
        let mut left = self.machines();
        self.until(what, ROLLOUT_TIMEOUT, |life| {
            left.retain(|host| life.has(host) && (host.running().is_none() || act(life, host).is_err()));
            left.is_empty()
        })
    }

    /// Waits until each of these boots has given way to another, or its machine has left.
    fn until_rebooted(&mut self, boots: &[(Host, Option<Running>)]) -> Result<()> {
        self.until("the machines have rebooted", ROLLOUT_TIMEOUT, |life| {
            let has_rebooted = |host: &Host, before| host.running().is_some_and(|now| Some(&now) != before);
            boots.iter().all(|(host, before)| !life.has(host) || has_rebooted(host, before.as_ref()))
        })
    }

    fn until_all_nodes(&mut self, what: &str, test: impl Fn(&Value) -> bool) -> Result<()> {
        self.until(what, ROLLOUT_TIMEOUT, |life| {
            let nodes = life.client.nodes(&life.servers());
            life.machines().iter().all(|host| nodes.get(&host.name).is_some_and(&test))
        })
    }

    fn add(&mut self) -> Result<()> {
        let index = self.lab.numbers().into_iter().max().unwrap_or_default() + 1;
        let host = self.ctx.add_host(&mut self.lab, index, &format!("node{index}"))?;
        lock(&self.shared.machines).push(host.clone());
        self.image.install(self.ctx, &host, &self.machines())?;
        host.start().map(drop)
    }

    fn remove(&mut self, host: &Host) -> Result<()> {
        self.command(host, "muster leave --reason retired --yes")?;
        let has_left = |_: &Self| host.status().is_some_and(|status| status.says("left-cluster"));
        // It must not count as a missing machine while it leaves.
        *lock(&self.shared.leaving) = Some(host.clone());
        lock(&self.shared.machines).retain(|other| other.index != host.index);
        self.until(&format!("{} has left", host.name), ROLLOUT_TIMEOUT, has_left)?;
        host.power_off()?;
        let delete = format!("k3s kubectl delete node {} --ignore-not-found --wait=false", host.name);
        self.on_any_server("its Node is deleted", &delete)?;
        self.replace_volumes_of(host)
    }

    fn on_any_server(&mut self, what: &str, line: &str) -> Result<()> {
        self.until(what, ROLLOUT_TIMEOUT, |life| {
            life.servers().iter().any(|server| server.shell(line).is_ok())
        })
    }

    /// Gives new volumes to the pods that had theirs on a disk that is gone.
    fn replace_volumes_of(&mut self, host: &Host) -> Result<()> {
        if self.ctx.workloads.take_if(|workloads| workloads.has_volume_on(host)).is_some() {
            self.on_any_server("the database is given up", DELETE_DATABASE)?;
        }

        if let Some(line) = self.rows.as_ref().map(|rows| rows.build_replace_command(host)) {
            self.on_any_server("the database's instance is given up", &line)?;
        }

        let Some(volumes) = &self.shared.volumes else { return Ok(()) };
        let pods = volumes.pods_on(host);
        pods.iter().for_each(|pod| volumes.forget(pod));
        pods.iter().try_for_each(|pod| self.on_any_server("its volume is given up", &replace_command(pod)))
    }

    fn change_setting(&mut self) -> Result<()> {
        self.image.max_pods += 1;
        self.on_every_machine("every machine has the new file", |life, host| {
            life.image.configure(host, &life.machines())?;
            host.shell("sync -f /etc && systemctl restart muster")
        })?;
        let wanted = self.image.max_pods.to_string();
        self.until_all_nodes(&format!("every Node takes {wanted} pods"), |node| {
            node["status"]["capacity"]["pods"] == wanted
        })
    }

    fn upgrade(&mut self, server: &Host) -> Result<()> {
        let version = self.ctx.binaries.next.as_ref().context("there is no next release")?.version.clone();
        self.server_command(server, &format!("muster upgrade k3s {version}"))?;
        self.until_all_nodes(&format!("every Node runs {version}"), |node| {
            node["status"]["nodeInfo"]["kubeletVersion"] == version
        })
    }

    fn change_token(&mut self, server: &Host) -> Result<()> {
        let token = self.server_command(server, "muster token rotate --keep-passwords")?;
        self.until("every machine has the new token", ROLLOUT_TIMEOUT, |life| {
            life.machines()
                .iter()
                .all(|host| host.shell("muster token show").is_ok_and(|shown| shown == token))
        })?;
        self.image.token = Some(token);
        Ok(())
    }

    fn reboot_all(&mut self) -> Result<()> {
        let boots = Vec::from_iter(self.machines().into_iter().map(|host| (host.clone(), host.running())));
        self.on_every_machine("every machine asks for a reboot", |_, host| host.shell(REBOOT_REQUEST))?;
        self.until_rebooted(&boots)
    }

    /// The budget allows no disruption for longer than a drain lasts. Then it allows one, and the machine
    /// must reboot.
    fn reboot_against_budget(&mut self, server: &Host) -> Result<()> {
        let web = self.client.pods(&self.servers(), "web").unwrap_or_default();
        let host = self.lab.host(&web.first().context("no web pod runs")?.node)?.clone();
        let before = host.running();
        pods::apply(server, &[budget(WEB_PODS)])?;
        self.demand_web_pods(WEB_PODS);
        lock(&self.shared.uptime).excuse(&host.name);
        host.shell(REBOOT_REQUEST)?;
        self.impose(Fault::Budget(host.clone(), before), DRAIN_SECONDS + 45);
        self.affected = Some(host.index);
        self.until_rebooted(&[(host, before)])
    }

    fn restore(&mut self, server: &Host) -> Result<()> {
        self.backed_up = Some(lock(&self.client.acknowledged).clone());
        let backup: Value =
            serde_json::from_str(&self.server_command(server, "muster backup now --output json")?)?;
        let id = backup["id"].as_str().context("the backup has no name")?;
        let mistake = format!("mistake-{}", self.played.len());
        self.until("the mistake is made", ROLLOUT_TIMEOUT, |life| {
            life.servers().iter().any(|host| {
                life.client.create(&host.address(), "configmaps", &mistake).is_ok()
                    || life.client.list(host, "configmaps").is_ok_and(|names| names.contains(&mistake))
            })
        })?;
        self.server_command(server, &format!("muster recover --from {id} --yes"))?;
        let is_undone = |life: &Self, host: &Host| {
            life.client.list(host, "configmaps").is_ok_and(|names| !names.contains(&mistake))
        };
        self.until("a server has undone the write after the backup", ROLLOUT_TIMEOUT, |life| {
            life.faults.is_empty() && life.servers().iter().any(|server| is_undone(life, server))
        })?;
        self.begin_second()?;
        self.recover()?;
        ensure!(
            self.servers().iter().all(|host| is_undone(self, host)),
            "a server has a write from after the backup"
        );
        // Servers of the old state may have acknowledged writes until now.
        *lock(&self.client.acknowledged) = self.backed_up.take().unwrap_or_default();
        Ok(())
    }

    fn stop_k3s(&mut self, host: &Host, unit: &'static str, seconds: u64) -> Result<()> {
        // A machine that the first step has just added or rebooted has nothing to stop yet.
        let start_time = format!("systemctl show -P ExecMainStartTimestampMonotonic {unit}");
        self.until(&format!("{} has started k3s", host.name), ROLLOUT_TIMEOUT, |_| {
            host.shell(&start_time).is_ok_and(|time| time.trim().parse().is_ok_and(|time: u64| time > 0))
        })?;
        let boot = host.running();
        host.shell(&format!("systemctl stop {unit}"))?;
        self.impose(Fault::Stopped(host.clone(), unit, boot), seconds);
        Ok(())
    }

    fn cut_power(&mut self, hosts: Vec<Host>, seconds: u64) -> Result<()> {
        lab::all(&hosts, Host::power_cut)?;
        self.impose(Fault::Off(hosts), seconds);
        Ok(())
    }

    fn isolate(&mut self, host: &Host, seconds: u64) -> Result<()> {
        let mut others = self.lab.numbers();
        others.retain(|index| *index != host.index);
        self.lab.set_faults(&faults::partition(&[vec![host.index], others]))?;
        self.impose(Fault::Isolated, seconds);
        Ok(())
    }

    fn reimage(&mut self, host: &Host) -> Result<()> {
        host.wipe()?;
        self.replace_volumes_of(host)?;
        self.image.install(self.ctx, host, &self.machines())?;
        host.start().map(drop)
    }

    fn damage(&mut self, host: &Host, step: Step) -> Result<()> {
        let harms = [Harm::Empty, Harm::CutShort, Harm::Overwritten];
        let (harm, of_etcd) = (step.variant(&harms), step.variant(&[true, false]));
        let patterns = damage::REMADE.iter().chain(of_etcd.then_some(&damage::ETCD_DATABASE));
        let patterns: Vec<String> = patterns.map(|pattern| disk::unmounted(pattern)).collect();
        host.power_cut()?;
        // A second damage would make the machine ask for a new disk.
        host.unlink(damage::REPAIRS);
        let count = damage::apply(host, &Vec::from_iter(patterns.iter().map(String::as_str)), harm)?;
        self.say(&format!(
            "  {count} files: {harm:?}{}",
            if of_etcd { ", with etcd's if it has one" } else { "" }
        ));
        self.impose(Fault::Off(vec![host.clone()]), 0);
        Ok(())
    }

    fn mount_late(&mut self, host: &Host, seconds: u64) -> Result<()> {
        disk::set_mount_delay(host, seconds)?;
        host.reboot()?;
        self.impose(Fault::LateDisk(host.clone()), seconds);
        Ok(())
    }
}
