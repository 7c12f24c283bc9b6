//! Checks for the role binding that gives administrators' kubeconfigs their rights. The servers create it.

use std::path::Path;
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::Known;
use muster_kube::{DataDirectory, KubeApi, KubeError, KubeReader};
use muster_sys::edge::http::Http;
use tokio::time::{Instant, sleep};

/// The servers look at the binding every ten seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Waits for the binding of this group, and returns whether it is there.
pub async fn wait_for_binding(api: &KubeReader<'_>, group: &str) -> Result<bool, KubeError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let is_bound = api.find_admin_binding().await?.is_some_and(|binding| binding.group() == Some(group));
        if is_bound || Instant::now() >= deadline {
            return Ok(is_bound);
        }
        sleep(RETRY_DELAY).await;
    }
}

struct K3sData<'a>(&'a Path);

impl DataDirectory for K3sData<'_> {
    fn data_dir(&self) -> &Path {
        self.0
    }
}

/// Asks this server's own API. False if the API does not answer, because kubeconfigs are also made during outages.
pub(super) async fn is_binding_missing(data_dir: &Path, url: &str, group: &str) -> bool {
    let http = Http::new();
    let Known::Yes(api) = KubeApi::through(&http, K3sRole::Server, &K3sData(data_dir), url) else {
        return false;
    };
    matches!(wait_for_binding(&api, group).await, Ok(false))
}
