//! What a driver may use of this machine: `Context` to read, and `Controls` while it performs a step.

use std::ops::Deref;
use std::sync::Arc;

use async_trait::async_trait;
use muster_core::config::Settings;
use muster_core::control_loop::Outcome;
use muster_core::decide::{Attempt, Retries};
use muster_core::feature::Step;
use muster_core::gossip::{Claim, PeerView};
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_gossip::Mailbox;
use muster_host::HostRequirements;
use muster_k3s::loopback;
use muster_sys::edge::http::Http;
use tokio::sync::{Notify, watch};

use super::client::Reader;
use super::heal::leadership;
use super::health::Health;
use super::host::Host;
use super::jobs::{Delivery, StepWork};
use super::k3s::K3s;
use super::listen::Listener;
use super::node::Node;
use super::store_search::BackupStore;

pub struct Context<'a> {
    pub settings: &'a Settings,
    pub node: &'a Node,
    pub http: &'a Arc<Http>,
    pub wake: &'a Arc<Notify>,
    pub health: &'a Health,
    pub store: &'a BackupStore,
    pub(super) k3s: &'a mut K3s,
    pub(super) listener: &'a mut Listener,
    pub(super) mailbox: Mailbox,
    pub(super) claim: Option<&'a Claim>,
    pub(super) peer_view: &'a watch::Receiver<Arc<PeerView>>,
    pub(super) host: &'a Host,
    pub(super) record: Record,
    pub(super) retries: &'a mut Retries,
}

impl Context<'_> {
    pub fn k3s(&self) -> &K3s {
        self.k3s
    }

    pub fn listener(&self) -> &Listener {
        self.listener
    }

    pub fn mailbox(&self) -> Mailbox {
        self.mailbox.clone()
    }

    /// The claim that this machine last published in gossip.
    pub fn claim(&self) -> Option<&Claim> {
        self.claim
    }

    pub fn peers(&self) -> Arc<PeerView> {
        self.peer_view.borrow().clone()
    }

    /// The current ledger. During a step it includes this tick's write, which the step's `View` does not.
    pub fn record(&self) -> Record {
        self.record.clone()
    }

    /// The steps of type `S` that are running as jobs, have recently failed, or wait for their retry delay.
    pub fn attempts<S: Step>(&self) -> impl Iterator<Item = (&S, &Attempt)> {
        self.retries.attempts().iter().filter_map(|attempt| Some((attempt.step.get()?, attempt)))
    }

    pub fn last_attempt<S: Step>(&self) -> Option<&Attempt> {
        self.attempts::<S>().last().map(|(_, attempt)| attempt)
    }

    /// What a running k3s needs of this host. `None` until the host is prepared.
    pub fn host_profile(&self) -> Option<HostRequirements> {
        self.host.profile()
    }

    /// Why this host must not start a release of k3s.
    pub fn find_host_blocker(&self, release: &str) -> Option<String> {
        self.host.find_host_blocker(release)
    }

    /// A Kubernetes API client with a server's certificate.
    pub fn reader(&self) -> Reader {
        Reader {
            http: Arc::clone(self.http),
            paths: self.k3s.paths.clone(),
            own_address: self.node.address,
            loopback: loopback(&self.settings.k3s.service_cidr),
            role: K3sRole::Server,
            wake: Arc::clone(self.wake),
        }
    }
}

#[async_trait(?Send)]
pub(super) trait PrepareForK3sStop {
    /// Lets the other features' drivers act before k3s stops, for example to hand over the floating address.
    async fn prepare_for_k3s_stop(&self);
}

/// A `Context`, plus the actions that the engine offers to a driver while it performs a step.
pub struct Controls<'a> {
    pub(super) context: Context<'a>,
    pub(super) other_drivers: &'a dyn PrepareForK3sStop,
    pub(super) job: Option<StepWork>,
}

impl<'a> Deref for Controls<'a> {
    type Target = Context<'a>;

    fn deref(&self) -> &Context<'a> {
        &self.context
    }
}

impl Controls<'_> {
    /// Leaves the rest of this step to the runner, as a job. The runner does not repeat the step while the job runs. It
    /// reports a failure, and tries again as the step declares. On success, `store_result` updates the driver.
    #[must_use]
    pub fn start_job<D: 'static, T: Send + 'static>(
        &mut self,
        work: impl Future<Output = anyhow::Result<T>> + Send + 'static,
        store_result: impl FnOnce(&mut D, T) + Send + 'static,
    ) -> Outcome {
        self.job = Some(Box::pin(async move {
            let result = work.await?;
            let delivery: Delivery = Box::new(move |driver| {
                store_result(driver.downcast_mut().expect("a job names its own driver"), result)
            });
            Ok(delivery)
        }));
        Outcome::Begun
    }

    /// Whether load balancers have sent their clients elsewhere. The first call announces that k3s will stop.
    pub fn has_traffic_moved_away(&self) -> bool {
        self.listener().has_traffic_moved_away()
    }

    /// Hands etcd's leadership to another server.
    pub async fn hand_over_etcd_leadership(&self) {
        leadership::hand_over(self.http, self.k3s(), &self.node.name, self.peer_view).await;
    }

    pub async fn prepare_for_k3s_stop(&self) {
        self.other_drivers.prepare_for_k3s_stop().await;
    }

    /// Stops the k3s server at once, without waiting for systemd's order of units.
    pub async fn stop_server(&mut self) -> Outcome {
        self.prepare_for_k3s_stop().await;
        self.context.k3s.stop_ignoring_unit_order().await
    }

    /// Drops the cached facts about k3s after a change, so that the next tick probes k3s again.
    pub fn forget_k3s_facts(&mut self) {
        self.context.k3s.forget_facts();
    }

    pub fn note_reboot(&mut self) {
        self.context.listener.note_reboot();
    }
}
