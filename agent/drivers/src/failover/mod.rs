//! Fast failover: probes machines that seem to be down, and takes traffic away from the dead ones before
//! Kubernetes notices. It "marks" their pods and endpoints (the "backends") as not ready, and aborts connections to
//! a dead server's API.
//!
//! Fast failover is on by default only in a cluster that was created with it. The machine that creates a cluster
//! notes that in a file, and later in an annotation on `kube-system`: the cluster's "origin".

mod prober;
mod sensors;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::Instant;
use muster_policies::failover::{Failover, FailoverStep, Origin, Targets, is_on, list_targets};
use muster_requests::failover::{BackendObjects, mark_not_ready, record_origin};
use muster_sys::edge::net::sockets;
use muster_sys::edge::{clock, fs};
use tokio::sync::watch;

use self::prober::{API_PORT, Prober};
use self::sensors::{BackendSensor, OriginSensor, OverdueSensor};
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::kubelets::KubeletLeases;
use muster_daemon::engine::tasks::Probe;

/// Connections are aborted repeatedly, because k3s redials the dead server until its next health check, a second
/// later, and each such connection would hang for 10 s.
const ABORT_ROUNDS: u32 = 6;
const ABORT_INTERVAL: Duration = Duration::from_millis(250);
/// An empty file in the state directory, which records that this machine has created a cluster.
const CREATOR_FILE: &str = "created-cluster";
const NO_ADMIN: &str = "there is no admin certificate";

pub(super) struct FailoverDriver {
    /// A `Probe` is the handle of any background sensor. Only the `Prober` sends probes over the network.
    origin: Probe<OriginSensor>,
    /// Lists the Nodes whose kubelets are late in renewing their Leases.
    overdue: Probe<OverdueSensor>,
    /// Tests over the network whether the `targets` are reachable.
    prober: Probe<Prober>,
    targets: watch::Sender<Targets>,
    backends: Probe<BackendSensor>,
    /// The machines whose pods `backends` reads: the name of each Node, by its address.
    unreachable: BTreeMap<IpAddr, String>,
    /// The pods and EndpointSlices on which this tick's decision is based.
    objects: Option<Arc<BackendObjects>>,
    /// When the last marking ended. A reading that began earlier is stale.
    valid_from: Instant,
}

impl Driver for FailoverDriver {
    type Feature = Failover;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            origin: Probe::new(context.wake),
            overdue: Probe::new(context.wake),
            prober: Probe::new(context.wake),
            targets: watch::Sender::default(),
            backends: Probe::new(context.wake),
            unreachable: BTreeMap::new(),
            objects: None,
            valid_from: Instant::ZERO,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> Failover {
        let probed = self.prober.get(tick.now);
        // `backends` was started for `self.unreachable`. If the prober's list has changed since, ignore the reading,
        // because the pods of a newly dead machine would count as healthy.
        let is_same_list = self.unreachable.keys().eq(&probed.unreachable);
        self.objects = match self.backends.get(tick.now) {
            Some(reading) if is_same_list && reading.began >= self.valid_from => Some(reading.objects),
            _ => None,
        };
        let creator_file = fs::known_there(&context.settings.state_dir.join(CREATOR_FILE));

        Failover {
            setting: context.settings.healing.fast_failover,
            origin: self.origin.get(tick.now),
            is_creator: creator_file.into_result().ok().map(|file| file.is_some()),
            overdue_nodes: self.overdue.get(tick.now),
            stalled_servers: probed.stalled,
            unreachable: probed.unreachable,
            backends: self.objects.as_ref().map(|objects| objects.seen.clone()),
            renewals: BTreeMap::new(),
        }
    }

    fn update_sensors(&mut self, seen: View<'_, Failover>, context: &Context<'_>) {
        self.origin.run_if(seen.record.is_member_server(), || OriginSensor(context.reader()));

        let is_on = is_on(seen) == Some(true);
        let targets = if is_on { list_targets(seen) } else { Targets::default() };
        self.overdue.run_if(targets.has_polling_peers, || OverdueSensor {
            reader: context.reader(),
            leases: KubeletLeases::default(),
        });

        let mut unreachable = targets.suspects.clone();
        // `seen.own` is this feature's facts, as `read` returned them.
        unreachable.retain(|address, _| seen.own.unreachable.contains(address));
        if unreachable != self.unreachable {
            self.backends.stop();
            self.unreachable = unreachable;
        }
        self.backends.run_if(!self.unreachable.is_empty(), || BackendSensor {
            reader: context.reader(),
            machines: self.unreachable.clone(),
        });

        if *self.targets.borrow() != targets {
            self.targets.send_replace(targets);
        }
        self.prober.run_if(is_on, || Prober::new(self.targets.subscribe(), context.settings.gossip_port));
    }

    async fn perform(
        &mut self,
        step: Admitted<FailoverStep>,
        _: View<'_, Failover>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match step.get().clone() {
            FailoverStep::NoteCreation => {
                fs::write_atomic(&controls.settings.state_dir.join(CREATOR_FILE), b"", 0o600)?;
                Ok(Outcome::Done)
            }
            FailoverStep::MarkAsNew => {
                let writer = controls.reader().into_writer(&step)?;
                record_origin(&writer.kube().required(NO_ADMIN)?).await?;
                self.origin.output.publish(Some(Origin::Annotated));
                Ok(Outcome::Done)
            }
            FailoverStep::Mark { cause, marks, .. } => {
                let objects = self.objects.clone().context("the pods were not read")?;
                let writer = controls.reader().into_writer(&step)?;
                let mark = async move {
                    mark_not_ready(&writer.kube().required(NO_ADMIN)?, &objects, &marks, &cause).await?;
                    Ok(clock::now())
                };
                Ok(controls.start_job(mark, |driver: &mut Self, ended| driver.valid_from = ended))
            }
            FailoverStep::Disconnect { server } => {
                Ok(controls.start_job(disconnect(server), |_: &mut Self, ()| {}))
            }
        }
    }
}

async fn disconnect(server: IpAddr) -> anyhow::Result<()> {
    tracing::info!(%server, "this server is unreachable, so the connections to its API are closed");
    for _ in 0..ABORT_ROUNDS {
        sockets::abort_outgoing(server, API_PORT)
            .with_context(|| format!("the kernel does not close the connections to {server}"))?;
        tokio::time::sleep(ABORT_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod stories;
