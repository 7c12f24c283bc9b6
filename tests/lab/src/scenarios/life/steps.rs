//! Carries the steps out, with the commands of the manual.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use muster::types::lock;
use serde_json::Value;

use super::client::{WEB_PODS, budget};
use super::schedule::{Kind, Step};
use super::volumes::replace_command;
use super::{DRAIN_SECONDS, Life, disk};
use crate::host::Host;
use crate::run::last_lines;
use crate::{faults, lab, pods};

/// How long Muster may take for work that goes from machine to machine. A changed setting waits five minutes
/// first.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(1200);
const REBOOT_REQUEST: &str = "touch /run/reboot-required";

impl Life<'_> {
    /// Plays one step, and waits until the cluster has recovered from it.
    pub(super) fn play(&mut self, step: Step) -> Result<()> {
        let servers = self.servers();
        let mut agents = self.machines();
        agents.retain(|host| servers.iter().all(|server| server.index != host.index));
        let (host, server) = (step.choose(&servers, &agents), step.choose(&servers, &[]));
        let role = if agents.iter().any(|agent| agent.index == host.index) { "agent" } else { "server" };
        self.announce(match step.kind {
            Kind::Add | Kind::Setting | Kind::Reboots | Kind::HeldReboot | Kind::Blackout => step.to_string(),
            Kind::Upgrade | Kind::Token | Kind::SecretsKey | Kind::Restore => {
                format!("{step}, from {}", server.name)
            }
            _ => format!("{step}: {role} {}", host.name),
        });
        self.demand_web_pods(if step.kind.keeps_budgets() { WEB_PODS - 1 } else { 0 });
        match step.kind {
            Kind::Add => self.add(),
            Kind::Remove => self.remove(host),
            Kind::Setting => self.change_setting(),
            Kind::Upgrade => self.upgrade(server),
            Kind::Token => self.change_token(server),
            Kind::SecretsKey => self.command(server, "muster secrets rotate").map(drop),
            Kind::Reboots => self.reboot_all(),
            Kind::HeldReboot => self.reboot_against_budget(server),
            Kind::Restore => self.restore(server),
            Kind::Maintenance => {
                self.stop_k3s(host, if role == "agent" { "k3s-agent" } else { "k3s" }, step.seconds)
            }
            Kind::PowerCut => self.cut_power(std::slice::from_ref(host), step.seconds),
            Kind::Blackout => self.cut_power(&self.machines(), step.seconds),
            Kind::Partition => self.isolate(host, step.seconds),
            Kind::Reimage => self.reimage(host),
            Kind::FullDisk => self.fill_disk(host, step.seconds),
            Kind::LateDisk => self.mount_late(host, step.seconds),
        }?;
        self.recover()
    }

    fn demand_web_pods(&self, count: usize) {
        self.shared.min_available.store(count, Ordering::Relaxed);
    }

    /// Runs a command that must succeed, and keeps checking meanwhile. Returns its standard output.
    fn command(&mut self, host: &Host, line: &str) -> Result<String> {
        let (inside, owned) = (host.clone(), line.to_owned());
        let thread = std::thread::spawn(move || inside.inside(&["sh", "-c", &owned], ROLLOUT_TIMEOUT));
        self.until(&format!("`{line}` ends"), ROLLOUT_TIMEOUT, |_| thread.is_finished())?;
        let done = thread.join().ok().context("the command's thread")??;
        ensure!(
            done.success(),
            "`{line}` on {}: {}: {}",
            host.name,
            done.status,
            last_lines(&done.stderr, 6)
        );
        Ok(done.stdout)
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
        self.image.install(&host, &self.machines())?;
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
        let Some(volumes) = &self.shared.volumes else { return Ok(()) };
        let pods = volumes.pods_on(host);
        pods.iter().for_each(|pod| volumes.forget(pod));
        pods.iter().try_for_each(|pod| self.on_any_server("its volume is given up", &replace_command(pod)))
    }

    fn change_setting(&mut self) -> Result<()> {
        self.image.max_pods += 1;
        let machines = self.machines();
        for host in &machines {
            self.image.configure(host, &machines)?;
            host.shell("systemctl restart muster")?;
        }
        let wanted = self.image.max_pods.to_string();
        self.until_all_nodes(&format!("every Node takes {wanted} pods"), |node| {
            node["status"]["capacity"]["pods"] == wanted
        })
    }

    fn upgrade(&mut self, server: &Host) -> Result<()> {
        let version = self.ctx.binaries.next.as_ref().context("there is no next release")?.version.clone();
        self.command(server, &format!("muster upgrade k3s {version}"))?;
        self.until_all_nodes(&format!("every Node runs {version}"), |node| {
            node["status"]["nodeInfo"]["kubeletVersion"] == version
        })
    }

    fn change_token(&mut self, server: &Host) -> Result<()> {
        let token = self.command(server, "muster token rotate")?;
        self.until("every machine has the new token", ROLLOUT_TIMEOUT, |life| {
            life.machines()
                .iter()
                .all(|host| host.shell("muster token show").is_ok_and(|shown| shown == token))
        })?;
        self.image.token = Some(token);
        Ok(())
    }

    fn reboot_all(&mut self) -> Result<()> {
        let machines = self.machines();
        let before: Vec<_> = machines.iter().map(Host::running).collect();
        machines.iter().try_for_each(|host| host.shell(REBOOT_REQUEST).map(drop))?;
        self.until("every machine has rebooted", ROLLOUT_TIMEOUT, |_| {
            machines
                .iter()
                .zip(&before)
                .all(|(host, before)| host.running().is_some_and(|now| Some(now) != *before))
        })
    }

    /// The budget allows no disruption for longer than a drain lasts. Then it allows one, and the machine
    /// must reboot.
    fn reboot_against_budget(&mut self, server: &Host) -> Result<()> {
        let web = self.client.pods(&self.servers(), "web").unwrap_or_default();
        let host = self.lab.host(&web.first().context("no web pod runs")?.node)?.clone();
        let before = host.running();
        pods::apply(server, &[budget(WEB_PODS)])?;
        self.demand_web_pods(WEB_PODS);
        host.shell(REBOOT_REQUEST)?;
        self.hold(DRAIN_SECONDS + 45, || {
            ensure!(
                host.running() == before,
                "{} rebooted although a disruption budget held its pod",
                host.name
            );
            Ok(())
        })?;
        self.demand_web_pods(WEB_PODS - 1);
        pods::apply(server, &[budget(WEB_PODS - 1)])?;
        self.until(&format!("{} has rebooted", host.name), ROLLOUT_TIMEOUT, |_| {
            host.running().is_some_and(|now| Some(now) != before)
        })
    }

    fn restore(&mut self, server: &Host) -> Result<()> {
        self.backed_up = Some(lock(&self.client.acknowledged).clone());
        let backup: Value = serde_json::from_str(&self.command(server, "muster backup now --output json")?)?;
        let id = backup["id"].as_str().context("the backup has no name")?;
        let mistake = format!("mistake-{}", self.played.len());
        self.client.create(&server.address(), "configmaps", &mistake)?;
        self.command(server, &format!("muster recover --from {id} --yes"))?;
        let is_undone = |life: &Self, host: &Host| {
            life.client.list(host, "configmaps").is_ok_and(|names| !names.contains(&mistake))
        };
        self.until("the server has undone the write after the backup", ROLLOUT_TIMEOUT, |life| {
            is_undone(life, server)
        })?;
        self.recover()?;
        ensure!(
            self.servers().iter().all(|host| is_undone(self, host)),
            "a server has a write from after the backup"
        );
        // Servers of the old state may have acknowledged writes until now.
        *lock(&self.client.acknowledged) = self.backed_up.take().unwrap_or_default();
        Ok(())
    }

    fn stop_k3s(&mut self, host: &Host, unit: &str, seconds: u64) -> Result<()> {
        self.command(host, &format!("systemctl stop {unit}"))?;
        self.hold(seconds, || {
            let process = host.shell(&format!("systemctl show -P MainPID {unit}"))?;
            ensure!(process.trim() == "0", "{unit} on {} was started against the operator's stop", host.name);
            Ok(())
        })?;
        host.shell(&format!("systemctl start --no-block {unit}")).map(drop)
    }

    fn cut_power(&mut self, hosts: &[Host], seconds: u64) -> Result<()> {
        lab::all(hosts, Host::power_cut)?;
        self.hold(seconds, || Ok(()))?;
        self.lab.start(hosts)
    }

    fn isolate(&mut self, host: &Host, seconds: u64) -> Result<()> {
        let mut others = self.lab.numbers();
        others.retain(|index| *index != host.index);
        self.lab.set_faults(&faults::partition(&[vec![host.index], others]))?;
        self.hold(seconds, || Ok(()))?;
        self.lab.heal()
    }

    fn reimage(&mut self, host: &Host) -> Result<()> {
        host.wipe()?;
        self.replace_volumes_of(host)?;
        self.image.install(host, &self.machines())?;
        host.start().map(drop)
    }

    fn fill_disk(&mut self, host: &Host, seconds: u64) -> Result<()> {
        disk::fill(host)?;
        self.hold(seconds, || Ok(()))?;
        disk::free(host)
    }

    fn mount_late(&mut self, host: &Host, seconds: u64) -> Result<()> {
        disk::set_mount_delay(host, seconds)?;
        host.reboot()?;
        self.hold(seconds, || Ok(()))?;
        disk::set_mount_delay(host, 0)
    }
}
