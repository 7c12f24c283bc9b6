//! A cloud that reports instances as terminated, and the heartbeat in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::backup::{Heartbeat, Roster};
use muster_core::decide::heal::{Census, instances_to_look_up};
use muster_core::decide::{Observed, Readings, loss, tasks};
use muster_core::founding::NewestBackup;
use muster_core::types::{Fate, Instance, Known};

use crate::control::Control;
use crate::world::World;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct Cloud {
    heartbeat: Option<Written>,
    /// Until when the servers cannot write to the store.
    pub unwritable_until: Duration,
    tasks: BTreeMap<u8, Tasks>,
}

#[derive(Clone)]
struct Written {
    at: Duration,
    roster: Option<Roster>,
}

/// The background tasks of one machine.
#[derive(Default)]
struct Tasks {
    wanted: BTreeSet<Instance>,
    written: Option<Written>,
    read: Option<Heartbeat>,
    next_search: Duration,
}

fn instance(number: u8) -> Instance {
    Instance::new("sim", &format!("i-{number}"))
}

impl World {
    pub fn read_cloud(&self, number: u8, readings: &mut Readings) {
        let Some(cloud) = &self.cloud else { return };
        readings.heal.instances.own = Some(instance(number));
        readings.permission.backups = Known::unknown("the store", "it is being asked");
        let Some(tasks) = cloud.tasks.get(&number) else { return };

        for machine in self.machines.iter().filter(|machine| tasks.wanted.contains(&instance(machine.number)))
        {
            let has_ended = machine.gone || self.control == Control::SilenceIsProof;
            let fate = if has_ended { Fate::Terminated } else { Fate::Exists };
            readings.heal.instances.fates.insert(instance(machine.number), fate);
        }

        if let Some(heartbeat) = &tasks.read {
            let silent_for = Known::Yes(heartbeat.age);
            readings.permission.backups =
                Known::Yes(NewestBackup { id: "backup".to_owned(), era: 1, silent_for });
            readings.permission.heartbeat = Some(heartbeat.clone());
        }

        if readings.heal.survey.lease.yes().is_some_and(|holder| holder.until.is_some()) {
            readings.heal.survey.census = self.take_census(number).map(Into::into);
        }
    }

    fn take_census(&self, number: u8) -> Option<Census> {
        let nodes = &self.etcds[self.api(number)?].kube.nodes;
        Some(Census {
            taken: self.clock(number),
            names: nodes.keys().cloned().collect(),
            silent: nodes
                .iter()
                .map(|(name, node)| node.seen(name))
                .filter(|node| node.is_left_behind())
                .collect(),
            ..Census::default()
        })
    }

    pub fn run_cloud_tasks(&mut self, number: u8, seen: &Observed) {
        let Some(cloud) = &mut self.cloud else { return };
        let now = self.now;
        let own = cloud.tasks.entry(number).or_default();
        own.wanted = instances_to_look_up(seen);

        if tasks::writes_heartbeat(seen) && now >= cloud.unwritable_until {
            let roster = loss::build_roster(seen);
            if own
                .written
                .as_ref()
                .is_none_or(|last| last.roster != roster || now >= last.at + HEARTBEAT_INTERVAL)
            {
                own.written = Some(Written { at: now, roster });
                cloud.heartbeat.clone_from(&own.written);
            }
        }

        if !tasks::searches_store(seen, &self.settings[usize::from(number) - 1]) {
            own.read = None;
        } else if now >= own.next_search {
            own.next_search = now + SEARCH_INTERVAL;
            own.read = cloud.heartbeat.clone().map(|last| Heartbeat {
                age: now - last.at,
                written_unix: 0,
                roster: last.roster,
            });
        }

        self.check_one_cluster_serves();
    }

    /// Without a person, there are no two clusters even for a moment.
    fn check_one_cluster_serves(&mut self) {
        let members = self.machines.iter().filter(|machine| machine.up && machine.record.is_member());
        let serving: BTreeSet<usize> = members.filter_map(|machine| self.api(machine.number)).collect();
        if serving.len() > 1 {
            self.broken(|| "two clusters serve".to_owned());
        }
    }
}
