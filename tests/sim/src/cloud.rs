//! A cloud that answers questions about instances.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::decide::heal::{Census, instances_to_look_up};
use muster_core::decide::{Observed, Readings};
use muster_core::types::{Instance, InstanceStatus, InstancesSeen, Instant};

use crate::bucket::Bucket;
use crate::control::Control;
use crate::outage::{Outage, Outages};
use crate::world::World;

const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// For how long after its launch an inconsistent API may not know an instance.
const YOUTH: Duration = Duration::from_secs(240);

#[derive(Default)]
pub struct Cloud {
    /// Whether the machines have no cloud to ask, and only the bucket is left of it.
    pub is_absent: bool,
    pub has_presumed_loss: bool,
    pub bucket: Bucket,
    pub outages: Outages,
    /// The machines in another region.
    pub abroad: BTreeSet<u8>,
    /// The machines that were terminated so long ago that the API has forgotten them.
    pub unlisted: BTreeSet<u8>,
    /// The machines with a local volume, which their group keeps.
    pub with_volume: BTreeSet<u8>,
    pub launched: BTreeMap<u8, Instant>,
    /// Who has once been told that an old instance does not exist, and which one.
    misled: BTreeSet<(u8, u8)>,
    lookups: BTreeMap<u8, Lookups>,
}

/// The background task of one agent.
#[derive(Default)]
struct Lookups {
    generation: u64,
    seen: InstancesSeen,
    next: Instant,
}

impl World {
    pub fn instance(&self, number: u8) -> Instance {
        let is_abroad = self.cloud.as_ref().is_some_and(|cloud| cloud.abroad.contains(&number));
        Instance::new(if is_abroad { "sim/abroad" } else { "sim/home" }, &format!("i-{number}"))
    }

    pub fn read_cloud(&self, number: u8, readings: &mut Readings) {
        let Some(cloud) = &self.cloud else { return };
        let lookups = cloud.lookups.get(&number).filter(|own| own.generation == readings.record.generation);
        readings.heal.instances = lookups.map(|own| own.seen.clone()).unwrap_or_default();
        if !cloud.is_absent && !self.suffers(number, Outage::MetadataFails) {
            readings.heal.instances.own = Some(self.instance(number));
        }
        self.read_bucket(number, readings);
        self.read_shutdown(number, readings);

        if readings.heal.survey.lease.yes().is_some_and(|holder| holder.until.is_some()) {
            readings.heal.survey.census = self.take_census(number).map(Into::into);
        }
    }

    fn take_census(&self, number: u8) -> Option<Census> {
        let nodes = &self.etcds[self.api(number)?].kube.nodes;
        let silent: Vec<_> = nodes
            .iter()
            .map(|(name, node)| node.seen(name))
            .filter(|node| node.is_kubelet_silent())
            .collect();

        Some(Census {
            taken: self.clock(number),
            names: nodes.keys().cloned().collect(),
            silent,
            ..Census::default()
        })
    }

    pub fn run_cloud_tasks(&mut self, number: u8, seen: &Observed) {
        let Some(cloud) = &mut self.cloud else { return };
        let generation = seen.record.generation;
        let running = cloud.lookups.remove(&number).filter(|own| own.generation == generation);
        let mut own = running.unwrap_or_else(|| Lookups { generation, ..Lookups::default() });

        if self.now >= own.next && !cloud.is_absent {
            own.next = self.now + LOOKUP_INTERVAL;
            self.look_up(number, &instances_to_look_up(seen), &mut own.seen);
        }
        self.cloud.get_or_insert_default().lookups.insert(number, own);

        self.run_bucket_tasks(number, seen);
        self.follow_final_backup(number, seen);
        self.check_one_cluster_serves();
    }

    fn look_up(&mut self, number: u8, wanted: &BTreeSet<Instance>, seen: &mut InstancesSeen) {
        if seen.own.is_none() && !self.suffers(number, Outage::MetadataFails) {
            seen.own = Some(self.instance(number));
        }
        let own = seen.own.clone().filter(|_| !self.suffers(number, Outage::CloudFails));
        seen.failure = own.is_none().then(|| "no answer".to_owned());
        let Some(own) = own else { return };

        seen.retain(|instance| wanted.contains(instance), self.now);
        for other in 1..=self.machines.len() as u8 {
            let instance = self.instance(other);
            if wanted.contains(&instance) && instance.scope() == own.scope() && !seen.is_terminated(&instance)
            {
                seen.record(instance, self.find_fate(number, other), self.now);
            }
        }
    }

    fn find_fate(&mut self, asker: u8, number: u8) -> InstanceStatus {
        let has_ended = self.machine(number).gone || self.control == Control::SilenceIsProof;
        let is_inconsistent = self.suffers(asker, Outage::CloudInconsistent);
        let cloud = self.cloud.get_or_insert_default();
        let is_young = cloud.launched.get(&number).is_some_and(|at| self.now < *at + YOUTH);

        let is_missed = is_inconsistent && (is_young || cloud.misled.insert((asker, number)));
        if is_missed || cloud.unlisted.contains(&number) {
            InstanceStatus::Unlisted
        } else if has_ended {
            InstanceStatus::Terminated
        } else {
            InstanceStatus::Exists
        }
    }

    /// Apart from a rehearsal and a presumed loss, there are no two clusters even for a moment.
    fn check_one_cluster_serves(&mut self) {
        let members = self.machines.iter().filter(|machine| machine.up && machine.record.is_member());
        let members = members.filter(|machine| !self.rehearses(machine.number));
        let serving: BTreeSet<usize> = members.filter_map(|machine| self.api(machine.number)).collect();
        if serving.len() > 1 + usize::from(self.has_presumed_loss()) {
            self.broken(|| "two clusters serve".to_owned());
        }
    }
}
