//! Checks daily that `k3s.sources` offers the cluster's k3s release, and warns if not. After the loss of all
//! machines, an automatic restore could download k3s from nowhere else.

use std::sync::Arc;
use std::time::Duration;

use muster_core::types::{Rule, Why};
use muster_k3s::Paths;
use muster_k3s::source_check::check_sources;

use super::worker::Worker;
use muster_daemon::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(86_400);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(600);

pub(super) struct SourceCheck {
    pub(super) worker: Arc<Worker>,
    pub(super) release: String,
    /// Whether the previous check failed. Only two failures in a row cause a warning.
    pub(super) has_failed: bool,
}

impl Sensor for SourceCheck {
    type Reading = Option<Why>;
    const DELAY: Duration = Duration::from_secs(30);

    async fn read(&mut self, output: &Output<Option<Why>>) -> Duration {
        let settings = &self.worker.settings;
        let result = check_sources(&settings.k3s, &self.release, &Paths::of(settings).binary).await;
        let had_failed = std::mem::replace(&mut self.has_failed, result.is_err());

        match result {
            Ok(()) => {
                output.publish(None);
                INTERVAL
            }
            Err(_) if !had_failed => FIRST_RETRY_DELAY,
            Err(cause) => {
                let release = &self.release;
                output.publish(Some(Why::new(
                    Rule::K3sSourcesStale,
                    format!(
                        "no source has k3s {release}, which a restore needs after the loss of all machines: \
                         {cause:#}"
                    ),
                    "put that release into one of k3s.sources, here and in your image. Muster checks \
                     again within 10 minutes",
                )));
                RETRY_DELAY
            }
        }
    }
}
