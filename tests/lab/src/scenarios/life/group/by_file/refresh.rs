//! A group whose owner changes the file of new machines.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cloud::Lifecycle;
use crate::host::Host;
use crate::probe;
use crate::scenarios::Context;
use crate::scenarios::life::group::fleet::{Fleet, Launch, Machine};
use crate::scenarios::life::group::{SERVERS, launch_first_servers};
use crate::status::Why;

/// For one machine to arrive, or to leave.
const STEP_SECONDS: u64 = 200;

pub(super) struct Refresh<'a> {
    pub ctx: &'a mut Context,
    pub fleet: Fleet,
    /// The roles that each machine has had, in their order.
    roles: BTreeMap<String, Vec<String>>,
}

/// Every reason, note and warning in a machine's status.
pub(super) fn list_reasons(host: &Host) -> Vec<Why> {
    let status: Value =
        host.status_text().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let lists = ["why", "notes", "host"].into_iter().filter_map(|list| status[list].as_array());

    lists.flatten().filter_map(|why| serde_json::from_value(why.clone()).ok()).collect()
}

impl<'a> Refresh<'a> {
    /// Three servers in a group with hooks.
    pub fn create(ctx: &'a mut Context) -> Result<Self> {
        Self::create_with(ctx, None)
    }

    /// The first servers may have another Muster than all later machines.
    pub fn create_with(ctx: &'a mut Context, muster: Option<Vec<u8>>) -> Result<Self> {
        let mut fleet = Fleet::create(ctx, SERVERS, true)?;
        fleet.template.muster = muster.map(Into::into);
        let mut fleet = launch_first_servers(ctx, fleet)?;
        fleet.template.muster = None;

        ctx.until("each server knows the three voters", 60, || {
            let knows = |host: &Host| host.status().is_some_and(|status| status.k3s.voters.len() == 3);
            Ok(fleet.hosts().iter().all(knows).then_some(()))
        })?;
        Ok(Self { ctx, fleet, roles: BTreeMap::new() })
    }

    pub fn launch(&mut self, launch: Launch) -> Result<Machine> {
        self.fleet.launch(self.ctx, launch)
    }

    /// Plays the cloud until something is found. Fails as soon as fewer than three servers vote.
    pub fn until<T>(&mut self, what: &str, mut look: impl FnMut(&Fleet) -> Result<Option<T>>) -> Result<T> {
        let Self { ctx, fleet, roles } = self;
        ctx.until(what, STEP_SECONDS, || {
            fleet.advance()?;
            for host in fleet.hosts() {
                let Some(status) = host.status().filter(|status| status.phase == "serving") else { continue };
                let voters = &status.k3s.voters;
                ensure!(voters.is_empty() || voters.len() >= 3, "only {voters:?} vote");

                let had = roles.entry(host.name).or_default();
                if had.last() != Some(&status.node.role) {
                    had.push(status.node.role);
                }
            }
            look(fleet)
        })
    }

    pub fn await_arrival(&mut self, machine: &Machine) -> Result<()> {
        self.until(&format!("{} arrives", machine.host.name), |fleet| {
            Ok(fleet.has_arrived(machine).then_some(()))
        })
    }

    pub fn terminate(&mut self, machines: &[Machine]) -> Result<()> {
        machines.iter().for_each(|machine| self.fleet.set_state(machine, Lifecycle::Held));

        self.until("the old machines are terminated", |fleet| {
            Ok(machines.iter().all(|machine| fleet.is_in(machine, Lifecycle::Terminated)).then_some(()))
        })
    }

    /// Replaces the oldest machines, one at a time. Each new one arrives first.
    pub fn replace(&mut self, count: usize, mut launch: impl FnMut() -> Launch) -> Result<()> {
        for old in self.fleet.machines.clone().into_iter().take(count) {
            let new = self.launch(launch())?;
            self.await_arrival(&new)?;
            self.terminate(&[old])?;
        }
        Ok(())
    }

    /// Waits until a machine's status has these words, and has not arrived meanwhile.
    pub fn await_refusal(&mut self, machine: &Machine, words: &str) -> Result<Why> {
        let name = &machine.host.name;
        let why = self.await_reason(&machine.host, words)?;

        ensure!(!self.fleet.has_arrived(machine), "{name} has arrived, although {}", why.detail);
        ensure!(!self.fleet.passes_probe(machine), "{name} passes the probe, although {}", why.detail);
        Ok(why)
    }

    pub fn await_reason(&mut self, host: &Host, words: &str) -> Result<Why> {
        let has_words = |why: &Why| format!("{}: {}; {}", why.rule, why.detail, why.next).contains(words);

        let found = self.until(&format!("{} says `{words}`", host.name), |_| {
            Ok(list_reasons(host).into_iter().find(has_words))
        });
        found.with_context(|| format!("it says {:?}", list_reasons(host)))
    }

    /// Waits until exactly these many machines of the group vote, and no other one.
    pub fn await_voters(&mut self, count: usize) -> Result<()> {
        self.until(&format!("{count} servers vote"), |fleet| {
            let hosts = fleet.hosts();
            let lists = hosts.iter().filter_map(|host| probe::members(host).ok());
            let complete = lists.filter(|list| list.voters.len() == count && list.learners.is_empty());
            Ok((complete.count() == count).then_some(()))
        })
    }

    /// The machines that were servers, and then agents.
    pub fn list_demoted(&self) -> Vec<&String> {
        let was_demoted = |roles: &[String]| roles.windows(2).any(|pair| pair == ["server", "agent"]);
        self.roles.iter().filter(|(_, roles)| was_demoted(roles)).map(|(name, _)| name).collect()
    }
}
