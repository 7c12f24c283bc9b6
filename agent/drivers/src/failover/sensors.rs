//! The sensors with which a server polls Kubernetes for fast failover, which marks the endpoints of a dead machine
//! as not ready. Each `read` returns the delay until the next read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::types::{Instant, Known, chain};
use muster_policies::failover::Origin;
use muster_requests::failover::{BackendObjects, read_backends, read_origin};
use muster_sys::edge::clock;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::kubelets::KubeletLeases;
use muster_daemon::engine::tasks::{Output, Sensor};

const ORIGIN_INTERVAL: Duration = Duration::from_secs(60);
const LEASE_INTERVAL: Duration = Duration::from_secs(1);
/// Short, because the other API servers list a dead API server's endpoint as ready again every few seconds, until
/// its lease expires.
const BACKEND_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Reads whether the cluster was created with fast failover, which decides the setting's default.
pub(super) struct OriginSensor(pub Reader);

impl Sensor for OriginSensor {
    type Reading = Option<Origin>;

    /// Keeps the last answer while the API is down, because that is when failover needs it.
    async fn read(&mut self, output: &Output<Option<Origin>>) -> Duration {
        let Known::Yes(api) = self.0.kube() else { return RETRY_INTERVAL };
        match read_origin(&api).await {
            Ok(origin) => {
                output.publish(Some(origin));
                ORIGIN_INTERVAL
            }
            Err(error) => {
                tracing::debug!(error = %chain(&error), "the cluster's default for fast failover was not read");
                RETRY_INTERVAL
            }
        }
    }
}

/// Lists the Nodes whose kubelets are late in renewing their Leases.
pub(super) struct OverdueSensor {
    pub reader: Reader,
    pub leases: KubeletLeases,
}

impl Sensor for OverdueSensor {
    type Reading = BTreeSet<String>;

    async fn read(&mut self, output: &Output<BTreeSet<String>>) -> Duration {
        if let Known::Yes(api) = self.reader.kube() {
            self.leases.refresh(&api).await;
        }
        let no_limit = usize::MAX;
        output.publish(self.leases.list_overdue(no_limit));
        LEASE_INTERVAL
    }
}

#[derive(Clone)]
pub(super) struct BackendReading {
    pub began: Instant,
    pub objects: Arc<BackendObjects>,
}

/// Reads the pods of the unreachable `machines`, and the EndpointSlices that send traffic to them.
pub(super) struct BackendSensor {
    pub reader: Reader,
    pub machines: BTreeMap<IpAddr, String>,
}

impl Sensor for BackendSensor {
    type Reading = Option<BackendReading>;
    const MAX_AGE: Duration = Duration::from_secs(3);

    async fn read(&mut self, output: &Output<Option<BackendReading>>) -> Duration {
        let began = clock::now();
        let Known::Yes(api) = self.reader.kube() else { return RETRY_INTERVAL };
        let objects = match read_backends(&api, &self.machines).await {
            Ok(objects) => Arc::new(objects),
            Err(error) => {
                tracing::debug!(error = %chain(&error), "the pods of unreachable machines were not read");
                return BACKEND_INTERVAL;
            }
        };

        let seen = &objects.seen;
        let has_endpoints_to_mark =
            seen.machines.iter().any(|machine| !seen.choose_marks(machine).endpoints.is_empty());
        let interval = if seen.machines.is_empty() { RETRY_INTERVAL } else { BACKEND_INTERVAL };
        // The closure's result says whether to wake the control loop.
        output.update(|last| {
            *last = Some(BackendReading { began, objects });
            has_endpoints_to_mark
        });
        interval
    }
}
