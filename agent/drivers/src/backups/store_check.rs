//! Checks the store at startup and then daily, so that nobody relies on a broken one.

use std::sync::Arc;
use std::time::Duration;

use muster_backup::store::Store;
use muster_core::backup::StoreCheck;
use muster_core::config::StoreSettings;
use muster_core::types::Instant;
use muster_policies::backups::BackupsSeen;
use muster_sys::edge::clock;

use muster_daemon::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(86_400);
/// The first delay of an exponential backoff. A cloud may need minutes before it accepts a new IAM role.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct StoreChecker {
    store: Arc<Store>,
    settings: StoreSettings,
    retry_delay: Duration,
}

impl StoreChecker {
    pub(super) fn new(store: &Arc<Store>, settings: &StoreSettings) -> Self {
        Self { store: Arc::clone(store), settings: settings.clone(), retry_delay: FIRST_RETRY_DELAY }
    }
}

impl Sensor for StoreChecker {
    /// The last result, and when it was found.
    type Reading = Option<(Instant, StoreCheck)>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let check = self.store.check().await;
        let warning = check.warning(&self.settings);
        output.publish(Some((clock::now(), check)));

        let Some(why) = warning else {
            self.retry_delay = FIRST_RETRY_DELAY;
            return INTERVAL;
        };
        tracing::warn!(rule = %why.rule, "{}", why.detail);
        let delay = self.retry_delay;
        self.retry_delay = BackupsSeen::RETRY_DELAY.min(2 * delay);
        delay
    }
}
