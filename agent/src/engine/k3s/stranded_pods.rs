//! Looks for pods with an address from an earlier range of this Node, and restarts them in the background.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_core::engine::Outcome;
use muster_core::k3s::damage::StrandedPodsSeen;
use muster_core::types::Unread;
use muster_k3s::service::stranded_pods::{find_sandboxes, restart_all};
use muster_sys::edge::clock;
use tokio::sync::Notify;

use crate::engine::tasks::{Job, Output, Probe, Sensor};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(120);

struct AddressCheck;

impl Sensor for AddressCheck {
    type Reading = (Vec<IpAddr>, Option<Unread>);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(match find_sandboxes(Path::new("/")) {
            Ok(sandboxes) => (sandboxes.into_keys().collect(), None),
            Err(unread) => (Vec::new(), Some(unread)),
        });
        CHECK_INTERVAL
    }
}

pub(crate) struct StrandedPods {
    check: Probe<AddressCheck>,
    restart: Job<anyhow::Result<()>>,
    restarts: u32,
    failure: Option<String>,
    retry_at: Duration,
}

impl StrandedPods {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            check: Probe::new(wake),
            restart: Job::default(),
            restarts: 0,
            failure: None,
            retry_at: Duration::ZERO,
        }
    }

    pub(super) fn check_if(&mut self, is_wanted: bool) {
        self.check.run_if(is_wanted, || AddressCheck);
    }

    pub(super) fn read(&mut self, now: Duration) -> StrandedPodsSeen {
        if let Some(result) = self.restart.poll() {
            self.failure = result.err().map(|error| format!("{error:#}"));
        }
        let (addresses, unread) = self.check.get(now);
        if addresses.is_empty() {
            self.restarts = 0;
            self.failure = None;
        }

        let is_restart_due = !self.restart.runs() && now >= self.retry_at;
        StrandedPodsSeen {
            addresses,
            is_restart_due,
            restarts: self.restarts,
            failure: self.failure.clone(),
            unread,
        }
    }

    pub(crate) fn begin_restart(&mut self, data_dir: PathBuf, wake: &Arc<Notify>) -> Outcome {
        self.restarts += 1;
        self.retry_at = clock::since_boot() + RETRY_DELAY;
        self.restart.begin(wake, async move { restart_all(Path::new("/"), &data_dir).await });
        Outcome::Begun
    }
}
