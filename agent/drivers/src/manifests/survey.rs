//! Finds the manifests that k3s has not applied, and follows its attempts. The service and `muster config` share it.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::Instant;
use muster_k3s::Paths;
use muster_k3s::manifests::{self, ManifestFile};
use muster_kube::KubeReader;
use muster_kube::manifests::ManifestState;
use muster_policies::manifests::{PATIENCE, Rejection};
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
    pending_for: Duration,
}

#[derive(Default)]
pub struct Survey {
    /// The newest failed round in k3s's log, empty if it had none. `None` while the log is not followed.
    last_round: Option<String>,
    streaks: BTreeMap<String, Streak>,
    /// The files of which k3s has applied no content at all, and since when that is known. Another checksum alone
    /// proves nothing, because all servers share the Addon, and the last one to apply its own file has written it.
    never_applied: BTreeMap<String, Instant>,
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
        let add_ons = if files.is_empty() { BTreeMap::new() } else { api.read_manifest_states().await? };
        files.retain(|file| {
            add_ons.get(&file.add_on).and_then(|add_on| add_on.checksum.as_ref()) != Some(&file.checksum)
        });
        if files.is_empty() {
            *self = Self::default();
            return Ok(Vec::new());
        }

        let now = clock::now();
        let lacks_checksum = |file: &&ManifestFile| {
            add_ons.get(&file.add_on).and_then(|add_on| add_on.checksum.as_deref()).is_none_or(str::is_empty)
        };
        let with_time = |file: &ManifestFile| {
            (file.name.clone(), self.never_applied.get(&file.name).copied().unwrap_or(now))
        };
        self.never_applied = files.iter().filter(lacks_checksum).map(with_time).collect();
        self.streaks.retain(|name, streak| {
            let is_unchanged =
                files.iter().any(|file| file.name == *name && file.checksum == streak.checksum);
            is_unchanged && now - streak.latest_at < FORGET_AFTER
        });
        let log = init.tail(K3sRole::Server.service(), LOG_LINES).await.into_result()?.unwrap_or_default();
        match (manifests::find_failed_round(&log), &self.last_round) {
            // A round that was logged before the first reading may be about an earlier content.
            (round, None) => self.last_round = Some(round.unwrap_or_default().to_owned()),
            (Some(round), Some(last)) if round != last => self.record_round(round, &files, &add_ons),
            _ => {}
        }
        Ok(files.into_iter().map(|file| file.name).collect())
    }

    fn record_round(
        &mut self,
        round: &str,
        files: &[ManifestFile],
        add_ons: &BTreeMap<String, ManifestState>,
    ) {
        let now = clock::now();
        self.last_round = Some(round.to_owned());
        let earlier = std::mem::take(&mut self.streaks);
        for file in files {
            let Some(reason) = file.find_reason(round) else { continue };
            let first_at = earlier.get(&file.name).map_or(now, |streak| streak.first_at);
            let first_tried_unix = add_ons.get(&file.add_on).and_then(|add_on| add_on.created_unix);
            let pending_for = measure_wait(file.changed_unix, first_tried_unix, clock::wall_seconds());
            let pending_for = pending_for.min(clock::since_boot());
            let streak =
                Streak { checksum: file.checksum.clone(), reason, first_at, latest_at: now, pending_for };
            self.streaks.insert(file.name.clone(), streak);
        }
    }

    pub fn list_rejections(&self) -> Vec<Rejection> {
        let describe = |(name, streak): (&String, &Streak)| Rejection {
            name: name.clone(),
            reason: streak.reason.clone(),
            lasted: streak.latest_at - streak.first_at,
            pending_for: streak.pending_for,
        };
        let describe_silence = |(name, since): (&String, &Instant)| Rejection {
            name: name.clone(),
            reason: "its log has no reason".to_owned(),
            lasted: Duration::ZERO,
            pending_for: clock::now() - *since,
        };
        let unexplained = self.never_applied.iter().filter(|(name, _)| !self.streaks.contains_key(*name));
        let overdue = unexplained.map(describe_silence).filter(|rejection| rejection.pending_for >= PATIENCE);
        self.streaks.iter().map(describe).chain(overdue).collect()
    }
}

/// How long k3s has had a file's present content. The file alone does not tell, because it may be older than the
/// cluster. k3s creates the Addon before its first attempt.
fn measure_wait(changed_unix: i64, first_tried_unix: Option<i64>, now_unix: i64) -> Duration {
    let seconds = first_tried_unix.map_or(0, |tried| now_unix.saturating_sub(tried.max(changed_unix)));
    Duration::from_secs(seconds.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_waits_since_it_was_both_written_and_tried() {
        for (changed, tried, seconds) in
            [(100, Some(400), 600), (900, Some(400), 100), (100, None, 0), (2_000, Some(400), 0)]
        {
            assert_eq!(measure_wait(changed, tried, 1_000).as_secs(), seconds);
        }
    }
}
