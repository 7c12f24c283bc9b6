//! Reads from etcd's files how far a member without a quorum has got.

use std::path::Path;
use std::time::Duration;

use muster_backup::snapshot;
use muster_core::decide::{K3sSeen, tasks};
use muster_core::gossip::PeerView;
use muster_core::ledger::Record;
use muster_core::types::{Instant, LogEnd, MemberStatus};
use muster_k3s::data::reset::wal;
use muster_sys::edge::clock;
use tokio::task::spawn_blocking;

/// How often etcd's log is read while its member does not vote.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What etcd's files show while its member does not vote.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EtcdFiles {
    pub(super) log_end: Option<LogEnd>,
    pub(super) status: MemberStatus,
    pub(super) revision: Option<u64>,
}

#[derive(Default)]
pub(super) struct EtcdLog {
    cached: Option<(Instant, EtcdFiles)>,
}

impl EtcdLog {
    /// Reads how far this member's etcd has got, from its files. The result is cached, because each WAL file has
    /// 64 MB.
    pub(super) async fn read(
        &mut self,
        data_dir: &Path,
        now: Instant,
        record: &Record,
        k3s: &K3sSeen,
        peers: &PeerView,
    ) -> EtcdFiles {
        if !tasks::reads_etcd_log(record, k3s, peers) {
            // The next reading may be of a new member's files.
            self.cached = None;
            return EtcdFiles::default();
        }
        if let Some((read_at, files)) = self.cached
            && now - read_at < LOG_INTERVAL
        {
            return files;
        }

        let member = data_dir.join("server/db/etcd/member");
        let logs = member.join("wal");
        let read = move || EtcdFiles {
            log_end: wal::read_log_end(&logs).assume_absent("a log without an end counts as unknown"),
            status: wal::read_member_status(&logs)
                .assume_absent("an unread log confirms neither a vote nor a removal")
                .unwrap_or_default(),
            revision: snapshot::read_revision(&member.join("snap/db")).ok(),
        };
        let files = spawn_blocking(read).await.unwrap_or_default();
        self.cached = Some((clock::now(), files));
        files
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::Known;
    use muster_sys::edge::fs;

    use super::*;
    use crate::engine::testing::{put_file, with_engine};

    const WAL: &str = "server/db/etcd/member/wal/0000000000000000-0000000000000000.wal";

    #[test]
    fn the_log_of_etcd_is_read_only_without_a_vote_and_at_most_every_ten_seconds() {
        with_engine(async |real, seen| {
            let (mut log, data_dir) = (EtcdLog::default(), &real.k3s.paths.data_dir);
            let wal = data_dir.join(WAL);
            put_file(&wal, include_bytes!("../../../k3s/src/data/reset/voter.wal"));
            let stopped = K3sSeen { voter: Known::Absent, ..seen.k3s.clone() };
            let mut has_voted = async |k3s: &K3sSeen, age: Duration| {
                let files = log.read(data_dir, seen.now + age, &seen.record, k3s, &seen.peers).await;
                files.status == MemberStatus::Voter && files.log_end.is_some()
            };
            assert!(!has_voted(&seen.k3s, Duration::ZERO).await);
            assert!(has_voted(&stopped, Duration::ZERO).await);

            fs::remove(&wal).unwrap();
            assert!(has_voted(&stopped, LOG_INTERVAL - Duration::from_secs(1)).await);
            assert!(!has_voted(&stopped, LOG_INTERVAL).await);
        });
    }

    #[test]
    fn a_server_that_has_voted_again_forgets_the_removal_of_its_old_member() {
        with_engine(async |real, seen| {
            let (mut log, data_dir) = (EtcdLog::default(), &real.k3s.paths.data_dir);
            let wal = data_dir.join(WAL);
            let stopped = K3sSeen { voter: Known::Absent, ..seen.k3s.clone() };
            let mut status = async |k3s: &K3sSeen| {
                log.read(data_dir, seen.now, &seen.record, k3s, &seen.peers).await.status
            };

            put_file(&wal, include_bytes!("../../../k3s/src/data/reset/removed.wal"));
            assert_eq!(status(&stopped).await, MemberStatus::Removed);

            put_file(&wal, include_bytes!("../../../k3s/src/data/reset/voter.wal"));
            status(&seen.k3s).await;
            assert_eq!(status(&stopped).await, MemberStatus::Voter);
        });
    }
}
