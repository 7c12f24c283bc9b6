//! Finds the manifests that k3s has not applied, and follows its attempts. The service and `muster config` share it.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::Instant;
use muster_k3s::Paths;
use muster_k3s::manifests::{self, ManifestFile};
use muster_kube::KubeReader;
use muster_policies::manifests::Rejection;
use muster_sys::edge::clock;
use muster_sys::edge::systemd::Init;

const LOG_LINES: usize = 1_000;
/// A rejection that k3s has not repeated for this long is over. A round takes minutes if webhooks time out.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// The rounds in which k3s has rejected one content of a file.
struct Streak {
    checksum: String,
    reason: String,
    first_at: Instant,
    latest_at: Instant,
}

#[derive(Default)]
pub struct Survey {
    /// The newest failed round in k3s's log, empty if it had none. `None` while the log is not followed.
    last_round: Option<String>,
    streaks: BTreeMap<String, Streak>,
}

impl Survey {
    /// Returns the names of the manifests that k3s has not applied as they are now.
    pub async fn update(
        &mut self,
        api: &KubeReader<'_>,
        init: &dyn Init,
        paths: &Paths,
    ) -> anyhow::Result<Vec<String>> {
        let paths = paths.clone();
        let mut files = tokio::task::spawn_blocking(move || manifests::list(&paths)).await??;
        if !files.is_empty() {
            let applied = api.read_applied_checksums().await?;
            files.retain(|file| applied.get(&file.add_on) != Some(&file.checksum));
        }
        if files.is_empty() {
            *self = Self::default();
            return Ok(Vec::new());
        }

        let now = clock::now();
        self.streaks.retain(|name, streak| {
            let is_unchanged =
                files.iter().any(|file| file.name == *name && file.checksum == streak.checksum);
            is_unchanged && now - streak.latest_at < FORGET_AFTER
        });
        let log = init.tail(K3sRole::Server.service(), LOG_LINES).await.into_result()?.unwrap_or_default();
        match (manifests::find_failed_round(&log), &self.last_round) {
            // A round that was logged before the first reading may be about an earlier content.
            (round, None) => self.last_round = Some(round.unwrap_or_default().to_owned()),
            (Some(round), Some(last)) if round != last => self.record_round(round, &files, now),
            _ => {}
        }
        Ok(files.into_iter().map(|file| file.name).collect())
    }

    fn record_round(&mut self, round: &str, files: &[ManifestFile], now: Instant) {
        self.last_round = Some(round.to_owned());
        let earlier = std::mem::take(&mut self.streaks);
        for file in files {
            let Some(reason) = file.find_reason(round) else { continue };
            let first_at = earlier.get(&file.name).map_or(now, |streak| streak.first_at);
            let streak = Streak { checksum: file.checksum.clone(), reason, first_at, latest_at: now };
            self.streaks.insert(file.name.clone(), streak);
        }
    }

    pub fn list_rejections(&self) -> Vec<Rejection> {
        let describe = |(name, streak): (&String, &Streak)| Rejection {
            name: name.clone(),
            reason: streak.reason.clone(),
            lasted: streak.latest_at - streak.first_at,
        };
        self.streaks.iter().map(describe).collect()
    }
}
