//! The steps in which the API or Muster is down or in danger, and the site must stay up.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Group;
use super::fleet::Launch;
use super::schedule::Kind;
use super::steps::{REPLICATION_TIME, SERVERS, WATCH_TIME};
use crate::host::Host;
use crate::scenarios::address::floating::{ADDRESS, holders, run_on_all};
use crate::scenarios::address::site::check_web_ports;
use crate::scenarios::machine::memory::{SMALL_SERVER_MIB, show_memory, survive_leak};
use crate::site::{MAX_GAP, MAX_POWER_CUT_GAP};
use crate::wire::{GOSSIP, on_switch};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

impl Group<'_> {
    pub(super) fn stop_quorum(&mut self) -> Result<()> {
        self.await_second_pods()?;
        let servers = Vec::from_iter(self.pick_servers(SERVERS - 1)?.into_iter().map(|machine| machine.host));
        self.interrupt(&servers, "k3s", |group| {
            group.check_gap(Kind::NoQuorum, MAX_GAP)?;
            let Some(holder) = group.find_holder() else { return Ok(()) };

            let moved = group.cut_power_of(&holder);
            holder.start()?;
            moved
        })
    }

    pub(super) fn stop_muster(&mut self) -> Result<()> {
        let hosts = self.fleet.hosts();
        self.interrupt(&hosts, "muster", |group| match group.visitor {
            Some(_) => check_web_ports(&group.fleet.lab, &hosts),
            None => Ok(()),
        })?;
        self.check_gap(Kind::NoMuster, MAX_GAP)
    }

    /// Stops a service for a while, and calls `at_end` before it starts again.
    fn interrupt(
        &mut self,
        hosts: &[Host],
        service: &str,
        at_end: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        self.print_visits();
        run_on_all(hosts, &format!("systemctl stop {service}"))?;
        let watched = self.watch(WATCH_TIME, |_| Ok(())).and_then(|()| at_end(self));

        // A host may be booting.
        let start = format!("systemctl start --no-block {service}");
        self.ctx.until("the service is started", 60, || Ok(run_on_all(hosts, &start).ok()))?;
        watched?;
        self.await_health()
    }

    pub(super) fn find_holder(&self) -> Option<Host> {
        let hosts = self.fleet.hosts();
        let indexes = holders(&self.fleet.lab.net(), &hosts);
        hosts.into_iter().find(|host| indexes.contains(&host.index))
    }

    /// Fails unless the floating address answers again in time. This asks Muster's port, because Services send some
    /// of the site's requests to the lost pods until Kubernetes notices.
    pub(super) fn cut_power_of(&mut self, victim: &Host) -> Result<()> {
        let cut = Instant::now();
        victim.power_cut()?;
        self.say(&format!("  {} has lost its power", victim.name));
        if self.visitor.is_none() {
            return Ok(());
        }

        let at = SocketAddr::new(ADDRESS.parse()?, GOSSIP);
        let answers = || TcpStream::connect_timeout(&at, CONNECT_TIMEOUT).is_ok();
        let gap = on_switch(&self.fleet.lab.net(), || {
            while !answers() && cut.elapsed() <= MAX_POWER_CUT_GAP {
                std::thread::sleep(CONNECT_TIMEOUT / 10);
            }
            Ok(cut.elapsed())
        })?;

        ensure!(gap <= MAX_POWER_CUT_GAP, "the floating address did not answer for {gap:.1?}");
        self.say(&format!("  the floating address answers after {gap:.1?}"));
        Ok(())
    }

    pub(super) fn restore_backup(&mut self) -> Result<()> {
        let server = self.pick_servers(1)?.remove(0).host;
        self.is_writing.store(false, Ordering::Relaxed);
        self.watch(REPLICATION_TIME, |_| Ok(()))?;
        server.shell("muster backup now")?;

        self.print_visits();
        server.shell("muster recover --from latest --yes --wait")?;
        self.is_writing.store(true, Ordering::Relaxed);
        self.await_health()?;
        self.check_gap(Kind::Restore, MAX_GAP)
    }

    pub(super) fn leak_memory(&mut self) -> Result<()> {
        self.shrink_to(SERVERS)?;
        let prepare = |host: &Host| show_memory(host, SMALL_SERVER_MIB);
        let small = self.launch(Launch { prepare: Some(prepare), ..Launch::default() })?;
        small.host.cgroup().limit_memory(SMALL_SERVER_MIB)?;
        self.await_arrival(std::slice::from_ref(&small))?;
        self.shrink_to(SERVERS)?;
        self.until("the small machine votes", |group| Ok(group.is_server(&small)))?;
        self.await_health()?;

        let outcome = survive_leak(self.ctx, &self.fleet.lab, &small.host)?;
        self.say(&format!("  the pod on {}: {outcome}", small.host.name));

        // The kubelet keeps new pods away for five minutes, and later steps need three machines that take them.
        self.grow_to(SERVERS + 1)?;
        self.terminate(&[small])
    }

    /// Fails if the site was down since the last report.
    fn check_gap(&mut self, kind: Kind, limit: Duration) -> Result<()> {
        self.record_visits(kind);
        let Some((_, report)) = self.visits.last() else { return Ok(()) };
        let gap = report.floating_address.longest_gap;

        ensure!(gap <= limit, "the site did not answer at the floating address for {gap:.1?}");
        ensure!(!report.has_dropped_all, "the balancer has dropped every machine");
        Ok(())
    }
}
