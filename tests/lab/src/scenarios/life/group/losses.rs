//! The steps in which a machine or a backup only seems to be lost, or a second cluster could begin.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::Group;
use super::fleet::{Image, Launch, Machine};
use super::schedule::Kind;
use super::steps::{REPLICATION_TIME, SERVERS, WATCH_TIME};
use crate::cloud::Lifecycle;
use crate::host::Host;
use crate::{faults, lab, site};

/// Longer than any silence after which Muster restores a cluster.
const LONG_SILENCE: Duration = Duration::from_secs(3600);
/// How long machines that must create no cluster are watched.
const FOUNDING_TIME: Duration = Duration::from_secs(90);

impl Group<'_> {
    /// The cloud keeps listing the machine as running.
    pub(super) fn cut_power(&mut self) -> Result<()> {
        self.await_second_pods()?;
        let victim = self.pick_busiest_host()?;
        self.print_visits();
        let cut = Instant::now();
        let moved = self.cut_power_of(&victim);

        let back =
            self.until("the site is back", |group| Ok(cut.elapsed() > WATCH_TIME && group.is_site_up()));
        self.record_visits(Kind::PowerCut);
        victim.start()?;
        moved.and(back)
    }

    /// A new cluster serves the site before it has its second pod of Traefik.
    pub(super) fn await_second_pods(&mut self) -> Result<()> {
        if self.visitor.is_none() || self.fleet.has_plain_site {
            return Ok(());
        }
        let server = self.pick_servers(1)?.remove(0).host;
        self.until("the site can lose a machine", |_| Ok(site::is_redundant(&server).unwrap_or(false)))
    }

    /// A machine with a pod of the ingress, and if possible with the floating address. Without a site, a server.
    fn pick_busiest_host(&mut self) -> Result<Host> {
        let server = self.pick_servers(1)?.remove(0).host;
        if self.visitor.is_none() {
            return Ok(server);
        }

        let holder = self.find_holder().map(|host| host.index);
        let holds_address = |host: &Host| Some(host.index) == holder;
        let mut hosts = self.fleet.hosts();
        if !self.fleet.has_plain_site {
            hosts = site::find_ingress_hosts(&server, &hosts)?;
        }
        hosts.into_iter().max_by_key(holds_address).context("no pod of Traefik runs")
    }

    /// The new machines must wait for the stopped ones, which have newer data than any backup.
    pub(super) fn stop_instances(&mut self) -> Result<()> {
        self.shrink_to(SERVERS)?;
        let stopped = self.fleet.machines.clone();
        let hosts = self.fleet.hosts();
        lab::all(&hosts, Host::power_cut)?;
        stopped.iter().for_each(|machine| self.fleet.set_state(machine, Lifecycle::Stopped));
        self.fleet.bucket.ages(LONG_SILENCE);
        self.say("  all instances are stopped");

        let new = self.launch_servers(Image::Usual)?;
        let waited = self.watch_without_cluster(&new);

        stopped.iter().for_each(|machine| self.fleet.set_state(machine, Lifecycle::InService));
        self.fleet.lab.start(&hosts)?;
        self.say("  the stopped instances are started");
        waited?;
        self.await_arrival(&new)?;
        self.shrink_to(SERVERS)
    }

    /// The group scales to zero twice. Only the backups from the first time stay intact, and they have every write.
    pub(super) fn damage_backups(&mut self) -> Result<()> {
        self.is_writing.store(false, Ordering::Relaxed);
        self.watch(REPLICATION_TIME, |_| Ok(()))?;
        self.shrink_to(0)?;
        let intact = self.fleet.bucket.keys();
        self.grow_to(SERVERS)?;
        self.shrink_to(0)?;

        let mut newer = self.fleet.bucket.keys();
        newer.retain(|key| key.ends_with(".muster-backup") && !intact.contains(key));
        ensure!(!newer.is_empty(), "the restored cluster has stored no backup");
        newer.iter().for_each(|key| self.fleet.bucket.damage(key));
        self.say(&format!("  damaged: {}", newer.join(", ")));

        self.grow_to(SERVERS)?;
        self.is_writing.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The second stack has the same name, token and store, in a network of its own.
    pub(super) fn launch_second_stack(&mut self) -> Result<()> {
        let first = Vec::from_iter(self.fleet.hosts().iter().map(|host| host.index));
        let others = Vec::from_iter((1..=u8::MAX).filter(|index| !first.contains(index)));
        self.fleet.lab.set_faults(&faults::partition(&[first, others]))?;

        let second = self.launch_servers(Image::SecondStack)?;
        let waited = self.watch_without_cluster(&second);

        second.iter().try_for_each(|machine| self.destroy(machine))?;
        self.fleet.lab.heal()?;
        waited
    }

    fn launch_servers(&mut self, image: Image) -> Result<Vec<Machine>> {
        (0..SERVERS).map(|_| self.launch(Launch { image, ..Launch::default() })).collect()
    }

    fn watch_without_cluster(&mut self, machines: &[Machine]) -> Result<()> {
        self.watch(FOUNDING_TIME, |_| {
            for Machine { host, .. } in machines {
                let serves = host.status().is_some_and(|status| status.k3s.api == Some(true));
                ensure!(!(serves && host.certificate().is_some()), "{} serves a second cluster", host.name);
            }
            Ok(())
        })
    }
}
