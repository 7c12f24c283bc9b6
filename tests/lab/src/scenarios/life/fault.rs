//! The conditions that a step imposes for a time. They end by the clock, whatever else runs then.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::client::{WEB_PODS, budget};
use super::{Life, disk};
use crate::host::{Host, Running};
use crate::pods;
use crate::scenarios::healing::half_alive::Ailment;

pub(super) enum Fault {
    /// The operator has stopped this unit of k3s, during this boot.
    Stopped(Host, &'static str, Option<Running>),
    Off(Vec<Host>),
    Isolated,
    HalfAlive(Host, Ailment),
    FullDisk(Host),
    LateDisk(Host),
    /// A disruption budget holds the reboot that would end this boot.
    Budget(Host, Option<Running>),
}

impl Life<'_> {
    pub(super) fn impose(&mut self, fault: Fault, seconds: u64) {
        self.faults.push((Instant::now() + Duration::from_secs(seconds), fault));
    }

    /// Checks that Muster respects each fault, and ends those whose time is over.
    pub(super) fn tend_faults(&mut self) -> Result<()> {
        for (end, fault) in std::mem::take(&mut self.faults) {
            self.check(&fault)?;
            if Instant::now() < end {
                self.faults.push((end, fault));
            } else if let Err(error) = self.end(&fault) {
                // Another step may have rebooted the machine, or stopped the API.
                self.say(&format!("  the fault cannot end yet: {error:#}"));
                self.faults.push((end, fault));
            }
        }
        Ok(())
    }

    fn check(&self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Stopped(host, unit, boot) => {
                let process = match host.shell(&format!("systemctl show -P MainPID {unit}")) {
                    // The other step may reboot the machine.
                    Err(_) if self.is_overlapped => return Ok(()),
                    answer => answer?,
                };
                let runs = process.trim() != "0" && host.running() == *boot;
                ensure!(!runs, "{unit} on {} was started against the operator's stop", host.name);
            }
            Fault::Budget(host, boot) => ensure!(
                host.running() == *boot || !self.keeps_budgets,
                "{} rebooted although a disruption budget held its pod",
                host.name
            ),
            Fault::Off(_)
            | Fault::HalfAlive(..)
            | Fault::Isolated
            | Fault::FullDisk(_)
            | Fault::LateDisk(_) => {}
        }
        Ok(())
    }

    fn end(&mut self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Stopped(host, unit, boot) if host.running() == *boot => {
                host.shell(&format!("systemctl start --no-block {unit}")).map(drop)
            }
            Fault::Stopped(..) => Ok(()),
            Fault::Off(hosts) => self.lab.start(hosts),
            Fault::HalfAlive(host, ailment) => host.shell(ailment.end).map(drop),
            Fault::Isolated => self.lab.heal(),
            Fault::FullDisk(host) => disk::free(host),
            Fault::LateDisk(host) => {
                disk::set_mount_delay(host, 0)?;
                host.shell("sync -f /etc").map(drop)
            }
            Fault::Budget(..) => {
                self.demand_web_pods(WEB_PODS - 1);
                let applies = |server: &Host| pods::apply(server, &[budget(WEB_PODS - 1)]).ok();
                self.servers().iter().find_map(applies).context("no server takes the budget")
            }
        }
    }
}
