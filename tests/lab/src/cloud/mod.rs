//! A mock of AWS on the lab's switch: the metadata service, EC2's list of instances, and autoscaling groups
//! with lifecycle hooks. It only keeps the instances' states. Its user powers the hosts on and off.

mod api;

use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use muster_core::types::lock;

use crate::bucket::converse;
use crate::net::{GATEWAY, Net};
use crate::outage::{Outage, Outages};
use crate::wire::on_switch;
use crate::worker::Worker;

/// The heartbeat timeout of both hooks. It is shorter than in the examples, so that heartbeats are needed.
pub const HOOK_TIMEOUT: Duration = Duration::from_secs(90);

/// The instances of this group have another tag than all others.
pub const SECOND_STACK: &str = "second-stack";

/// The state of an instance in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifecycle {
    /// The launch hook holds it on its way into the warm pool.
    Warming,
    Warm,
    /// The launch hook holds it.
    Pending,
    InService,
    /// The termination hook holds it.
    Held,
    Stopped,
    ShuttingDown,
    Terminated,
}

impl Lifecycle {
    /// The state that follows when the hook is completed; `None` if no hook waits.
    pub fn after_hook(self) -> Option<Self> {
        match self {
            Self::Warming => Some(Self::Warm),
            Self::Pending => Some(Self::InService),
            Self::Held => Some(Self::ShuttingDown),
            Self::Warm | Self::InService | Self::Stopped | Self::ShuttingDown | Self::Terminated => None,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Instance {
    pub id: String,
    pub address: String,
    pub zone: &'static str,
    pub group: &'static str,
    pub state: Lifecycle,
    /// When it entered its state, or last sent a heartbeat.
    pub since: Instant,
    /// When it got a spot notice.
    pub spot_notice: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct Account {
    /// Every instance that ever existed. Its position is its number.
    pub instances: Vec<Instance>,
    /// Whether the groups have Muster's hooks.
    pub has_hooks: bool,
    /// The requests that no machine should have made.
    pub violations: Vec<String>,
}

impl Account {
    /// Adds an instance that is in service, and returns its number.
    pub fn add_instance(&mut self, address: String, zone: &'static str, group: &'static str) -> usize {
        let number = self.instances.len();
        self.instances.push(Instance {
            id: format!("i-{number:017x}"),
            address,
            zone,
            group,
            state: Lifecycle::InService,
            since: Instant::now(),
            spot_notice: None,
        });
        number
    }

    /// Without hooks, an instance skips the states in which it would wait for one.
    pub fn set_state(&mut self, number: usize, state: Lifecycle) {
        let instance = &mut self.instances[number];
        instance.state = if self.has_hooks { state } else { state.after_hook().unwrap_or(state) };
        instance.since = Instant::now();
    }
}

/// A cloud that runs until it is dropped.
#[derive(Debug)]
pub struct Cloud {
    url: String,
    /// They spare the metadata service.
    pub outages: Outages,
    account: Arc<Mutex<Account>>,
    _worker: Worker,
}

impl Cloud {
    /// # Errors
    /// The switch's namespace cannot be entered, or no port is free.
    pub fn open(net: &Net) -> Result<Self> {
        let listener = on_switch(net, || Ok(TcpListener::bind((GATEWAY, 0))?))?;
        let url = format!("http://{}", listener.local_addr()?);

        let account = Arc::<Mutex<Account>>::default();
        let shared = Arc::clone(&account);
        let outages = Outages::default();
        let present = outages.clone();

        let worker = Worker::serve(listener, move |caller| {
            let Ok(peer) = caller.peer_addr() else { return };
            drop(converse(caller, |request| {
                let outage =
                    if request.path.starts_with("/latest/") { None } else { present.of_caller(peer.ip()) };
                let refusal = outage
                    .and_then(|outage| outage.intercept("RequestLimitExceeded", "UnauthorizedOperation"));
                let is_inconsistent = outage == Some(Outage::Inconsistent);
                refusal
                    .unwrap_or_else(|| api::respond(&mut lock(&shared), peer.ip(), request, is_inconsistent))
            }));
        })?;
        Ok(Self { url, outages, account, _worker: worker })
    }

    pub fn account(&self) -> MutexGuard<'_, Account> {
        lock(&self.account)
    }

    /// The settings with which Muster finds the instances of all groups.
    pub fn render_settings(&self) -> String {
        let url = &self.url;
        format!(
            "[discovery.aws]\nfind = \"tag:muster-cluster=lab\"\nendpoint = \"{url}\"\nmetadata = \"{url}\"\n"
        )
    }
}
