//! Publishes one server's status, log and settings in Kubernetes, for the commands with `--kubeconfig`. It is best
//! effort, and no decision reads them.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_config::compare::PublishedSettings;
use muster_core::gossip::Role;
use muster_core::status::{Status, StatusPeer};
use muster_core::types::Instant;
use muster_kube::reports::ReportKind;
use muster_report::decisions::files;
use muster_sys::edge::fs;

use crate::engine::heal::survey::Surveyor;
use crate::engine::tasks::Job;

/// An unchanged status is published this often, so that its age tells whether it is stale.
const STATUS_REFRESH: Duration = Duration::from_secs(10);
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// The settings and an unchanged log are published this often, in case their objects were deleted or rolled back.
const LOG_AND_SETTINGS_REFRESH: Duration = Duration::from_secs(300);
const LOG_BYTES: u64 = 128 * 1024;

#[derive(Default)]
pub(super) struct Publisher {
    status: Option<Published>,
    log: Option<Published>,
    settings_published_at: Option<Instant>,
    job: Job<anyhow::Result<()>>,
}

#[derive(Clone, Copy)]
struct Published {
    at: Instant,
    /// Changes whenever the content does.
    version: u64,
}

impl Published {
    fn is_outdated(self, now: Instant, version: u64, max_age: Duration) -> bool {
        let interval = if version == self.version { max_age } else { MIN_INTERVAL };
        now - self.at >= interval
    }
}

/// What is published together with the status. A field is `None` if that part is left out this time.
struct Extras {
    /// The state directory, from which the log is read.
    log_dir: Option<PathBuf>,
    settings: Option<PublishedSettings>,
}

impl Publisher {
    /// Starts a write if one is due. `status_hash` covers the parts of the status whose change is urgent.
    pub(super) fn update(
        &mut self,
        now: Instant,
        status: &Status,
        status_hash: u64,
        state_dir: &Path,
        kube_client: Surveyor,
        read_settings: impl FnOnce() -> Option<PublishedSettings>,
    ) {
        if let Some(Err(error)) = self.job.poll() {
            tracing::debug!("the status was not published: {error:#}");
            self.make_log_and_settings_due();
        }
        let is_due = self.status.is_none_or(|last| last.is_outdated(now, status_hash, STATUS_REFRESH));
        if self.job.is_pending() || !is_due {
            return;
        }

        // A server that does not publish notes the time, too, so that it does not run `is_publisher` on every tick.
        self.status = Some(Published { at: now, version: status_hash });
        if !is_publisher(status) {
            self.make_log_and_settings_due();
            return;
        }

        let last_entry_number = status.decisions.last;
        let is_log_due =
            self.log.is_none_or(|last| last.is_outdated(now, last_entry_number, LOG_AND_SETTINGS_REFRESH));
        let are_settings_due =
            self.settings_published_at.is_none_or(|at| now >= at + LOG_AND_SETTINGS_REFRESH);
        if is_log_due {
            self.log = Some(Published { at: now, version: last_entry_number });
        }
        if are_settings_due {
            self.settings_published_at = Some(now);
        }

        let settings = if are_settings_due { read_settings() } else { None };
        let extras = Extras { log_dir: is_log_due.then(|| state_dir.to_owned()), settings };
        self.begin_write(kube_client, status, extras);
    }

    fn make_log_and_settings_due(&mut self) {
        self.log = None;
        self.settings_published_at = None;
    }

    fn begin_write(&mut self, kube_client: Surveyor, status: &Status, extras: Extras) {
        let content = serde_json::to_vec(status);
        let server = status.node.name.clone();
        self.job.begin(&Arc::clone(&kube_client.wake), async move {
            let api = kube_client.kube().required("there is no admin certificate")?;
            api.publish_report(ReportKind::Status, &server, &content?).await?;
            if let Some(log_dir) = extras.log_dir {
                api.publish_report(ReportKind::Log, &server, &read_log_end(&log_dir, LOG_BYTES)?).await?;
            }
            if let Some(settings) = extras.settings {
                api.publish_report(ReportKind::Settings, &server, &serde_json::to_vec(&settings)?).await?;
            }
            Ok(())
        });
    }
}

/// Whether this server is the publisher: the live server with the lowest ID, preferring servers that are serving.
/// Two publishers do no harm.
fn is_publisher(status: &Status) -> bool {
    // A server that has just started may not have heard of the other servers yet.
    if status.awaits_servers() {
        return false;
    }

    let own = status.own_as_peer();
    let is_preferred =
        |peer: &StatusPeer| if peer.serves() == own.serves() { peer.id < own.id } else { peer.serves() };
    !status.peers.iter().any(|peer| can_publish(peer) && is_preferred(peer))
}

fn can_publish(peer: &StatusPeer) -> bool {
    peer.live && peer.role == Role::Server
}

/// The last bytes of the log, across its two files. The first line may be incomplete.
fn read_log_end(state_dir: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let newer = read_file_end(&state_dir.join(files::NEWER), max_bytes)?;
    let mut end = read_file_end(&state_dir.join(files::OLDER), max_bytes - newer.len() as u64)?;
    end.extend(newer);
    Ok(end)
}

fn read_file_end(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut end = Vec::new();
    if let Some(mut file) = fs::if_found(File::open(path))? {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(max_bytes)))?;
        file.take(max_bytes).read_to_end(&mut end)?;
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use muster_core::status::PhaseTime;
    use muster_core::status::testing::{cluster, peer};
    use muster_core::types::Phase;
    use muster_sys::edge::clock;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    #[test]
    fn the_next_server_publishes_when_the_first_cannot() {
        let publishes_beside = |other: StatusPeer| {
            let mut status = Status { peers: vec![other], ..cluster() };
            status.node.id = "node5".to_owned();
            is_publisher(&status)
        };
        let first = || peer("node2", "server");

        assert!(!publishes_beside(first()));
        assert!(publishes_beside(StatusPeer { id: "node6".to_owned(), ..first() }));
        assert!(publishes_beside(StatusPeer { live: false, ..first() }));
        assert!(publishes_beside(StatusPeer { role: Role::Agent, ..first() }));
        assert!(publishes_beside(StatusPeer { phase: Phase::Degraded, ready: Some(false), ..first() }));
    }

    #[test]
    fn a_server_that_has_just_started_publishes_no_count_that_lacks_the_others() {
        let publishes_after = |seconds: f64, peers: Vec<StatusPeer>| {
            let timeline = vec![PhaseTime { phase: Phase::Serving, at_seconds: 0.0, seconds }];
            is_publisher(&Status { peers, timeline, ..cluster() })
        };

        assert!(!publishes_after(1.0, Vec::new()));
        assert!(publishes_after(1.0, cluster().peers));
        assert!(publishes_after(10.0, Vec::new()));
    }

    #[test]
    fn the_end_of_the_log_spans_a_rotation() {
        let state = tempfile::tempdir().unwrap();
        std::fs::write(state.path().join(files::NEWER), "c\nd\n").unwrap();
        assert_eq!(read_log_end(state.path(), 6).unwrap(), b"c\nd\n");

        std::fs::write(state.path().join(files::OLDER), "a\nb\n").unwrap();
        assert_eq!(read_log_end(state.path(), 6).unwrap(), b"b\nc\nd\n");
        assert_eq!(read_log_end(state.path(), 2).unwrap(), b"d\n");
    }

    #[test]
    fn a_changed_status_is_published_soon_and_the_log_and_the_settings_only_when_they_are_due() {
        let machine = Machine::new(Idle(|outside, _| outside.has("down").then(|| reply(500, "no leader"))));
        machine.call_engine(async |real, _| {
            let (mut publisher, mut status) = (Publisher::default(), cluster());
            for (pause, hash, last_decision, is_down, written) in [
                (0, 1, 1, false, "status log settings"),
                (0, 2, 1, false, ""),
                (0, 2, 1, false, "status"),
                (7, 2, 1, false, ""),
                (1, 2, 2, false, "status log"),
                (286, 2, 2, false, "status"),
                (0, 3, 2, false, ""),
                (0, 3, 2, false, "status settings"),
                (1, 4, 2, true, "status"),
                (1, 5, 2, false, "status log settings"),
            ] {
                tokio::time::sleep(Duration::from_secs(pause)).await;
                machine.with_story(
                    |_, outside| if is_down { outside.write("down", "") } else { outside.remove("down") },
                );
                status.decisions.last = last_decision;
                let settings = || Some(PublishedSettings::of(&real.loaded));
                publisher.update(
                    clock::now(),
                    &status,
                    hash,
                    &real.settings.state_dir,
                    real.surveyor(),
                    settings,
                );
                tokio::time::sleep(Duration::from_secs(1)).await;

                let requests = machine.with_story(|_, outside| std::mem::take(&mut outside.requests));
                let mut reports =
                    Vec::from_iter(requests.iter().filter_map(|call| call.split_once("/muster-")));
                reports.dedup_by_key(|(_, name)| *name);
                let names = Vec::from_iter(reports.iter().filter_map(|(_, name)| name.split('?').next()));
                assert_eq!(names.join(" "), written, "at {:?}", clock::now());
            }
        });
    }
}
