//! Prepares k3s's own migration from sqlite to etcd, and rolls back one that was interrupted (`migrateFromSQLite`
//! in k3s's `pkg/etcd`). k3s renames `state.db` only after etcd has every key.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use muster_backup::snapshot;
use muster_core::types::counted;
use muster_k3s::Paths;
use muster_k3s::etcd::EtcdApi;
use muster_k3s::release::fetch::sum_of_file;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};
use tokio::task::JoinSet;
use tokio::task::spawn_blocking;

const DATABASE_AND_WAL: [&str; 2] = [DATABASE_FILE, "state.db-wal"];
const DATABASE_FILE: &str = "state.db";
/// The directory of the safety copy, next to sqlite's files.
pub const COPY_DIRECTORY: &str = "sqlite-copy";
/// etcd's initial revision, above any that sqlite has reached. A client that resumes a watch from sqlite's time is
/// then too old, and lists again. If the client were ahead of etcd, it would see no changes and no error.
const FIRST_REVISION: u64 = 100_000_000_000;
/// The number of concurrent writers in `force_snapshot`. etcd syncs their entries in one batch.
const WRITERS: usize = 16;
/// The releases of May 2025, in which the migration fails (k3s#12478).
const BROKEN_RELEASES: [&str; 4] = ["v1.30.13+", "v1.31.9+", "v1.32.5+", "v1.33.1+"];
/// etcd allocates two logs of 64 MB, and k3s needs room to work.
const SPARE_BYTES: u64 = 256 << 20;
/// etcd's default quota. A larger sqlite file is mostly history, which k3s does not move.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;
/// Estimated migration speeds on an SSD and an SD card, including Muster's copy and k3s's rewrite of the file.
const MIB_PER_SECOND: [u64; 2] = [25, 2];

pub fn directory(paths: &Paths) -> PathBuf {
    paths.data_dir.join("server/db")
}

fn size(paths: &Paths) -> anyhow::Result<u64> {
    let size_of_file = |name: &&str| {
        Ok(fs::known_metadata(&directory(paths).join(name)).into_result()?.map_or(0, |file| file.len()))
    };
    DATABASE_AND_WAL.iter().map(size_of_file).sum()
}

pub fn size_in_mib(paths: &Paths) -> anyhow::Result<u64> {
    Ok(size(paths)?.div_ceil(1 << 20))
}

/// Describes the migration's downtime, for the operator who must accept it.
pub fn describe_downtime(paths: &Paths) -> anyhow::Result<String> {
    let mib = size_in_mib(paths)?;
    let [fast, slow] = MIB_PER_SECOND
        .map(|speed| counted((1 + mib / speed / 60).try_into().unwrap_or(usize::MAX), "minute"));
    let time = if fast == slow { fast } else { format!("{fast} on an SSD, and {slow} on an SD card") };
    Ok(format!(
        "The move of {mib} MiB from sqlite to etcd stops the API for about {time}; pods keep running. Unlike sqlite, etcd \
         needs this server to keep its address until the take-over"
    ))
}

/// How much of an unfinished copy is written, in steps of 10 percent.
pub fn percent_copied(paths: &Paths) -> Option<u64> {
    // Once etcd has its directory, the copy is whole, and k3s changes the original.
    if !fs::known_there(&directory(paths).join("etcd/member")).is_absent() {
        return None;
    }
    let copy = directory(paths).join(COPY_DIRECTORY);
    let names = fs::known_names(&copy).assume_absent("an unreadable copy only hides the progress")?;
    let files = names.iter().map(|name| fs::known_metadata(&copy.join(name)));
    let copied: u64 =
        files.filter_map(|file| Some(file.assume_absent("it only lowers the progress shown")?.len())).sum();
    let total = size(paths).ok()?;
    if copied >= total { None } else { Some(copied * 10 / total * 10) }
}

/// Why the migration would fail. The caller puts the node's name in front of each text.
pub fn refusals(paths: &Paths, release: &str) -> anyhow::Result<Vec<String>> {
    let db = directory(paths);
    let mut found = Vec::new();
    if BROKEN_RELEASES.iter().any(|broken| release.starts_with(broken)) {
        found.push(format!("runs k3s {release}, which cannot move from sqlite to etcd. Upgrade it first"));
    }
    let size = size(paths)?;
    let file_system = nix::sys::statvfs::statvfs(&db)?;
    // Room for the safety copy, for etcd's database and for etcd's log.
    let needed = size + 2 * size.min(ETCD_QUOTA_BYTES) + SPARE_BYTES;
    let available = u128::from(file_system.blocks_available()) * u128::from(file_system.fragment_size());
    if available < u128::from(needed) {
        let mib = needed >> 20;
        found.push(format!("needs {mib} MiB in {} to move from sqlite to etcd. Make room", db.display()));
    }
    Ok(found)
}

/// Copies sqlite's files, compares the copy, and gives etcd its first revision. k3s must be stopped.
pub async fn prepare(paths: &Paths) -> anyhow::Result<()> {
    let db = directory(paths);
    let member = db.join("etcd/member");
    ensure!(fs::known_there(&member.join("wal")).is_absent(), "{} has data of etcd already", db.display());
    let has_database = fs::known_there(&db.join(DATABASE_FILE)).into_result()?.is_some();
    ensure!(has_database, "{} has no {DATABASE_FILE}", db.display());
    // Remove what an interrupted attempt has copied.
    if fs::known_there(&db.join(COPY_DIRECTORY)).into_result()?.is_some() {
        fs::remove_tree(&db.join(COPY_DIRECTORY))?;
    }
    fs::create_directory(&db.join(COPY_DIRECTORY), 0o700)?;
    for name in DATABASE_AND_WAL {
        let (from, to) = (db.join(name), db.join(COPY_DIRECTORY).join(name));
        let sum = sum_of_file(&from).await?;
        if sum.is_some() {
            let (source, target) = (from.clone(), to.clone());
            spawn_blocking(move || fs::copy_atomic(&source, &target, 0o600)).await??;
        }
        ensure!(sum_of_file(&to).await? == sum, "the copy of {} differs from it", from.display());
    }
    let database = member.join("snap/db");
    fs::create_directory(fs::directory_of(&database), 0o700)?;
    fs::remove(&database)?;
    Ok(snapshot::write_empty_database(FIRST_REVISION, fs::create_new(&database)?)?)
}

/// Whether a migrated etcd has no snapshot yet. A new member would then replay the log, which lacks
/// `FIRST_REVISION`, and silently get other revisions and data. After a snapshot it gets the database instead.
pub fn lacks_snapshot(paths: &Paths) -> bool {
    let db = directory(paths);
    if fs::known_there(&db.join("state.db.migrated")).is_absent() {
        return false;
    }
    let names = fs::known_names(&db.join("etcd/member/snap"))
        .assume_absent("an unreadable directory only makes the adoption wait");
    !names.unwrap_or_default().iter().any(|name| name.ends_with(".snap"))
}

/// Adds empty entries to etcd's log until etcd writes a snapshot. With k3s's settings that takes 10,000.
pub async fn force_snapshot(http: Arc<Http>, paths: Paths) -> anyhow::Result<()> {
    // Wait first, because k3s may still be starting, and the caller does not retry a failure at once.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let write = |_| {
        let (http, paths) = (Arc::clone(&http), paths.clone());
        async move {
            let etcd = EtcdApi::local(&http, &paths).required("etcd has no certificates")?;
            while lacks_snapshot(&paths) {
                etcd.add_empty_entry().await?;
            }
            anyhow::Ok(())
        }
    };
    (0..WRITERS).map(write).collect::<JoinSet<_>>().join_all().await.into_iter().collect()
}

/// Moves an unfinished etcd aside, so that k3s uses sqlite again, or deletes an unfinished copy. A finished etcd
/// stays.
pub fn roll_back(paths: &Paths) -> anyhow::Result<()> {
    let db = directory(paths);
    let is_there = |name: &str| fs::known_there(&db.join(name)).into_result().map(|found| found.is_some());
    if is_there(DATABASE_FILE)? && is_there("etcd/member")? {
        fs::rename(&db.join("etcd"), &db.join(format!("etcd-unfinished-{}", clock::wall_seconds())))?;
    } else if is_there(DATABASE_FILE)? && is_there(COPY_DIRECTORY)? {
        fs::remove_tree(&db.join(COPY_DIRECTORY))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_etcd_next_to_sqlite_is_moved_aside() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let db = directory(&paths);
        let is_there = |name: &str| fs::known_there(&db.join(name)).yes().is_some();
        fs::create_directory(&db, 0o700).unwrap();
        assert!(prepare(&paths).await.is_err(), "there is nothing to move");
        fs::write_atomic(&db.join("state.db"), b"objects", 0o600).unwrap();

        prepare(&paths).await.unwrap();
        assert_eq!(fs::read(&db.join(COPY_DIRECTORY).join("state.db")).unwrap().unwrap(), b"objects");
        fs::create_directory(&db.join("etcd/member/wal"), 0o700).unwrap();
        assert!(prepare(&paths).await.is_err(), "etcd's database must not be replaced");
        roll_back(&paths).unwrap();
        assert!(!is_there("etcd") && is_there("state.db") && is_there(COPY_DIRECTORY));

        fs::write_atomic(&db.join(COPY_DIRECTORY).join("part"), b"obj", 0o600).unwrap();
        prepare(&paths).await.unwrap();
        assert!(!is_there("sqlite-copy/part"));
        fs::rename(&db.join("state.db"), &db.join("state.db.migrated")).unwrap();
        roll_back(&paths).unwrap();
        assert!(is_there("etcd/member/snap/db") && is_there(COPY_DIRECTORY) && lacks_snapshot(&paths));
        fs::write_atomic(&db.join("etcd/member/snap/2-2711.snap"), b"", 0o600).unwrap();
        assert!(!lacks_snapshot(&paths));

        fs::remove_tree(&db.join("etcd")).unwrap();
        fs::rename(&db.join("state.db.migrated"), &db.join("state.db")).unwrap();
        roll_back(&paths).unwrap();
        assert!(
            is_there("state.db") && !is_there(COPY_DIRECTORY),
            "a copy that broke off only fills the disk"
        );
    }

    #[test]
    fn the_announced_outage_grows_with_the_database() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&directory(&paths), 0o700).unwrap();
        let file = fs::create_new(&directory(&paths).join("state.db")).unwrap();
        assert!(describe_downtime(&paths).unwrap().contains("about 1 minute;"));
        file.set_len(5 << 30).unwrap();
        assert!(
            describe_downtime(&paths).unwrap().contains("4 minutes on an SSD, and 43 minutes on an SD card")
        );
        let copy = directory(&paths).join(COPY_DIRECTORY);
        fs::create_directory(&copy, 0o700).unwrap();
        fs::create_new(&copy.join("part")).unwrap().set_len(1 << 30).unwrap();
        assert_eq!(percent_copied(&paths), Some(20));
        fs::create_directory(&directory(&paths).join("etcd/member"), 0o700).unwrap();
        assert_eq!(percent_copied(&paths), None);
    }

    #[test]
    fn a_database_of_unknown_size_is_not_moved() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&directory(&paths), 0o700).unwrap();
        std::os::unix::fs::symlink("state.db", directory(&paths).join("state.db")).unwrap();
        assert!(refusals(&paths, "v1.36.3+k3s1").is_err());
    }
}
