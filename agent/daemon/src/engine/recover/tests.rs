//! The engine follows a reset of etcd, and waits for the release of a backup.

use muster_core::founding::testing::ballot;
use tokio::time::sleep;

use super::*;
use crate::engine::k3s::testing::RELEASE;
use crate::engine::testing::{put_file, with_engine};

const SECOND: Duration = Duration::from_secs(1);
const WAL: &str = "server/db/etcd/member/wal/0000000000000000-0000000000000000.wal";

async fn read(real: &mut RealWorld, backup: &str) -> RestoreSeen {
    let data = Data::Provisional { ballot: ballot(1, 1), restores: Some(backup.into()) };
    real.reset.read(&Record { data, ..Record::new("lab") }, &real.k3s).await
}

/// The preparation of backup `a` has failed three seconds ago.
async fn fail_with(real: &mut RealWorld, error: impl Into<anyhow::Error>) {
    real.set_unit("inactive");
    real.k3s.assume_probe(|_| {});
    read(real, "a").await;
    let error = error.into();
    real.reset.begin(&real.wake, async { Err(error) });
    assert_eq!(read(real, "a").await.reset, ResetSeen::Running);
    sleep(3 * SECOND).await;
}

#[test]
fn a_reset_runs_while_its_service_does_and_its_log_tells_the_result() {
    with_engine(async |real, _| {
        assert!(matches!(read(real, "a").await.reset, ResetSeen::Unknown(_)));
        real.set_unit("inactive");
        assert_eq!(read(real, "a").await.reset, ResetSeen::NotRun);

        put_file(restore_files(&real.k3s.paths, 1).log, reset::SUCCESS_MESSAGE);
        assert!(matches!(read(real, "a").await.reset, ResetSeen::Failed(..)), "there is no data");
        put_file(real.k3s.paths.data_dir.join(WAL), "");
        assert_eq!(read(real, "a").await.reset, ResetSeen::Succeeded);
        real.set_unit("active");
        assert_eq!(read(real, "a").await.reset, ResetSeen::Running);
    });
}

#[test]
fn a_failure_belongs_to_its_backup_and_the_damage_is_remembered() {
    with_engine(async |real, _| {
        fail_with(real, DamagedBackup { id: "a".into(), cause: "it is torn".into() }).await;
        let seen = read(real, "a").await;
        assert_eq!(
            (seen.reset, seen.restorer),
            (ResetSeen::Failed("it is torn".into(), Some(3 * SECOND)), None)
        );

        let seen = read(real, "b").await;
        assert_eq!((seen.reset, seen.damaged_backups), (ResetSeen::NotRun, ["a".to_owned()].into()));
    });
}

#[test]
fn the_machine_that_restores_instead_is_named() {
    with_engine(async |real, _| {
        fail_with(real, RestoreClaimed("node2".into())).await;
        assert_eq!(read(real, "a").await.restorer.as_deref(), Some("node2"));
    });
}

#[test]
fn the_wait_for_a_release_ends_once_it_is_installed() {
    for (needed, is_over) in [(RELEASE, true), ("v1.36.9+k3s1", false)] {
        with_engine(async |real, _| {
            fail_with(real, NeedsRelease(needed.into())).await;
            assert_eq!(read(real, "a").await.reset == ResetSeen::NotRun, is_over);
        });
    }
}

#[test]
fn only_a_patch_release_is_given_up_and_only_after_its_download_has_failed() {
    let failed = Binary::Failed { cause: "no source".into(), is_due: false };
    for (needed, binary, is_given_up) in [
        ("v1.36.9+k3s1", &failed, true),
        ("v1.36.9+k3s1", &Binary::Wanted, false),
        ("v1.37.1+k3s1", &failed, false),
    ] {
        with_engine(async |real, _| {
            fail_with(real, NeedsRelease(needed.into())).await;
            read(real, "a").await;
            real.reset.give_up_patch_release(binary, &real.k3s);

            assert_eq!(real.reset.accepts_older_patch, is_given_up, "{needed}, {binary:?}");
            assert_eq!(real.reset.backup_release.is_none(), is_given_up);
            assert_eq!(read(real, "a").await.reset == ResetSeen::NotRun, is_given_up);
        });
    }
}

#[test]
fn a_start_has_failed_if_the_service_neither_runs_nor_leaves_a_log_in_time() {
    for (unit, has_log, has_started) in
        [("active", false, true), ("inactive", true, true), ("inactive", false, false)]
    {
        with_engine(async |real, seen| {
            real.set_unit(unit);
            let log = restore_files(&real.k3s.paths, 1).log;
            if has_log {
                put_file(&log, "");
            }
            assert_eq!(start(real.k3s.init.as_ref(), &log).await.is_ok(), has_started);
            assert_eq!(clock::now() - seen.now, if has_started { Duration::ZERO } else { START_TIMEOUT });
        });
    }
}
