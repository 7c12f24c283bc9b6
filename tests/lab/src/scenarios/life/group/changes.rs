//! The steps that change the template and refresh the group, and those that maintain its machines.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use muster_core::types::lock;

use super::Group;
use super::fleet::{Image, Launch, Machine};
use super::template::{BAD_FLAG, PROGRAM, TOGGLED_ADD_ON};

/// A change that all servers' files name waits five minutes, and then goes from machine to machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(720);
const DEFAULT_MAX_PODS: u32 = 110;

impl Group<'_> {
    pub(super) fn change_settings(&mut self) -> Result<()> {
        self.fleet.template.changes += 1;
        self.roll_out_template()
    }

    pub(super) fn change_k3s(&mut self) -> Result<()> {
        self.fleet.template.has_next_k3s = true;
        self.roll_out_template()
    }

    pub(super) fn change_muster(&mut self) -> Result<()> {
        let path = self.options.next_muster.as_ref().context("there is no other Muster")?;
        let program = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        self.fleet.template.muster = Some(program.as_slice().into());
        self.roll_out_template()?;

        for host in self.fleet.hosts() {
            ensure!(host.read(PROGRAM).as_ref() == Some(&program), "{} has another Muster", host.name);
        }
        Ok(())
    }

    pub(super) fn change_token(&mut self) -> Result<()> {
        self.rotate_token()?;
        self.replace_in_turn(self.fleet.machines.clone()).map(drop)
    }

    /// The first machine must not arrive, and must name the flag. The group then gives the refresh up.
    pub(super) fn try_bad_flag(&mut self) -> Result<()> {
        let mut template = self.fleet.template.clone();
        template.changes += 1;
        template.has_bad_flag = true;

        let earlier = std::mem::replace(&mut self.fleet.template, template);
        let launched = self.launch(Launch::default());
        self.fleet.template = earlier;
        let new = launched?;

        self.until("the new machine names the flag", |group| {
            ensure!(!group.fleet.has_arrived(&new), "{} has arrived with a bad flag", new.host.name);
            let status = new.host.status().unwrap_or_default();
            let reason = status
                .why
                .iter()
                .find(|why| why.rule == "settings-unusable" && why.detail.contains(BAD_FLAG));
            Ok(reason.inspect(|why| group.say(&format!("  {}; {}", why.detail, why.next))).is_some())
        })?;
        self.terminate(&[new])
    }

    /// Replaces half of the machines with changed ones, and then those with the earlier template.
    pub(super) fn go_back_halfway(&mut self) -> Result<()> {
        let earlier = self.fleet.template.clone();
        self.fleet.template.changes += 1;
        self.fleet.template.has_next_k3s |= self.can_upgrade();

        let half = self.fleet.machines[..self.fleet.machines.len() / 2].to_vec();
        let changed = self.replace_in_turn(half);
        self.fleet.template = earlier;

        self.say("  the group goes back to its earlier template");
        self.replace_in_turn(changed?)?;
        self.await_template()
    }

    pub(super) fn refresh_in_pause(&mut self) -> Result<()> {
        self.pick_servers(1)?[0].host.shell("muster pause --for 4h --reason refresh")?;
        let refreshed = self.replace_in_turn(self.fleet.machines.clone());

        let resumed = self.pick_servers(1).and_then(|servers| servers[0].host.shell("muster resume"));
        refreshed.and(resumed).map(drop)
    }

    pub(super) fn reboot_all(&mut self) -> Result<()> {
        let hosts = self.fleet.hosts();
        let boots = Vec::from_iter(hosts.iter().map(|host| (host, host.running())));
        hosts.iter().try_for_each(|host| host.write("/run/reboot-required", ""))?;

        self.until_within("every machine has rebooted", ROLLOUT_TIMEOUT, |_| {
            Ok(boots.iter().all(|(host, before)| host.running().is_some_and(|now| Some(now) != *before)))
        })
    }

    pub(super) fn can_upgrade(&self) -> bool {
        !self.ctx.binaries.real || self.ctx.binaries.next.is_some()
    }

    fn rotate_token(&mut self) -> Result<()> {
        let server = self.pick_servers(1)?.remove(0);
        self.fleet.template.token = Some(server.host.shell("muster token rotate --keep-passwords")?);
        self.say("  the cluster and the template have a new token");
        Ok(())
    }

    fn roll_out_template(&mut self) -> Result<()> {
        if self.options.changes_token_too {
            self.rotate_token()?;
        }
        self.replace_in_turn(self.fleet.machines.clone())?;
        self.say("  every machine is replaced");
        self.await_template()
    }

    /// Ends each machine after its replacement has arrived. Returns the replacements.
    fn replace_in_turn(&mut self, old: Vec<Machine>) -> Result<Vec<Machine>> {
        let mut new = Vec::new();
        for machine in old {
            new.extend(self.add_machines(1, Image::Usual)?);
            self.terminate(&[machine])?;
        }
        Ok(new)
    }

    fn await_template(&mut self) -> Result<()> {
        let version = self.fleet.template.k3s_version(self.ctx);
        let what = format!("every machine runs k3s {version} with the template's settings");

        self.until_within(&what, ROLLOUT_TIMEOUT, |group| {
            let servers = lock(&group.shared.servers).clone();
            let nodes = group.client.nodes(&servers);
            let max_pods = group.fleet.template.max_pods().unwrap_or(DEFAULT_MAX_PODS).to_string();

            Ok(group.fleet.machines.iter().all(|machine| {
                let Some(node) = nodes.get(&machine.host.name) else { return false };
                // The stand-in has no kubelet that would read its flags.
                let has_capacity = !machine.host.real || node["status"]["capacity"]["pods"] == max_pods;
                // The stand-in appends its name.
                let runs = node["status"]["nodeInfo"]["kubeletVersion"].as_str().unwrap_or_default();
                has_capacity && runs.starts_with(&version) && group.has_template_flags(machine)
            }))
        })
    }

    fn has_template_flags(&self, machine: &Machine) -> bool {
        let template = &self.fleet.template;
        let config = machine.host.k3s_config().unwrap_or_default();

        let has_max_pods = match template.max_pods() {
            Some(count) => config.contains(&format!("max-pods={count}")),
            None => !config.contains("max-pods"),
        };
        let must_disable = self.is_server(machine) && template.disables_toggled_add_on();
        has_max_pods && config.contains(TOGGLED_ADD_ON) == must_disable
    }
}
