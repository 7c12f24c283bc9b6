//! Makes a backup on a server: downloads and checks etcd's snapshot, adds the operator's configuration files,
//! encrypts both, and reads the result back. With an external database, the backup has only the files. A sequence
//! number orders the backups. `Certificate` is the cluster's birth certificate.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use muster_config::sources::revision;
use muster_core::backup::next_sequence;
use muster_core::config::revisions::{Failure, Stage};
use muster_core::config::{DatastoreSettings, Settings};
use muster_core::founding::Certificate;
use muster_core::identity::BackupKey;
use muster_core::identity::successor::token_history;
use muster_core::k3s::K3sRole;
use muster_core::status::Status;
use muster_core::types::{ClusterId, Known, Secret, try_yes};
use muster_database::DatabaseAddress;
use muster_kube::KubeReader;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};
use tokio::task::spawn_blocking;

use super::dir::verify_backup;
use super::pack::{self, BackupHeader, Manifest, Reason};
use super::store::Store;
use super::{BackupDir, rule, snapshot};
use muster_k3s::Paths;
use muster_k3s::config::memory_reserve;
use muster_k3s::etcd::EtcdReader;
use muster_k3s::passwords::PasswordHistory;

pub(super) const DATABASE: &str = "server/db/etcd/member/snap/db";
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_FILES: usize = 500;
/// The timeout for listing the store, which must not prevent a backup if it hangs.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct BackupMaker {
    backup_dir: BackupDir,
    paths: Paths,
    api: SocketAddr,
    key: BackupKey,
    cluster: String,
    /// The name of this machine.
    pub name: String,
    passwords: PasswordHistory,
    /// Secrets that no file in a backup may contain.
    secrets: Vec<Secret>,
    /// The external database, if the cluster uses one instead of etcd.
    datastore: Option<DatastoreSettings>,
    is_etcd_stopped: bool,
    store: Option<Arc<Store>>,
    /// The highest sequence number that another machine has reported.
    reported_sequence: Arc<AtomicI64>,
}

impl BackupMaker {
    /// Creates a maker for the machine with this name. `None` on a machine with a worker token, because that
    /// token cannot decrypt backups.
    pub fn new(settings: &Settings, name: &str) -> Option<Self> {
        let key = settings.backup_key()?;
        let token = settings.token.cluster()?.clone();
        let worker = Secret::new(settings.cluster_keys()?.worker_token.secret().to_owned());
        let passwords = PasswordHistory::of(settings);
        let k3s_passwords = passwords.all().flat_map(|pair| [pair.server.clone(), pair.agent.clone()]);
        let secrets = k3s_passwords
            .chain([worker, token.clone()])
            .chain(settings.previous_token.clone())
            .chain(token_history(&token))
            .collect();
        Some(Self {
            backup_dir: BackupDir::new(&settings.state_dir),
            paths: Paths::of(settings),
            api: SocketAddr::new(muster_k3s::loopback(&settings.k3s.service_cidr), 6443),
            key,
            cluster: settings.cluster.clone(),
            name: name.to_owned(),
            passwords,
            secrets,
            datastore: settings.k3s.datastore.clone(),
            is_etcd_stopped: false,
            store: None,
            reported_sequence: Arc::default(),
        })
    }

    /// A maker whose sequence numbers continue after those of the backups in this store.
    pub fn with_store(self, store: Option<Arc<Store>>) -> Self {
        Self { store, ..self }
    }

    /// Makes later sequence numbers continue after that of the newest backup in the status.
    pub fn note_reported_sequence(&self, status: &Status) {
        if let Some(sequence) = status.backup.as_ref().and_then(|backup| backup.sequence) {
            self.reported_sequence.fetch_max(sequence, Ordering::Relaxed);
        }
    }

    /// The sequence numbers of this cluster's backups: here, on other machines, and in the store.
    async fn list_sequences(&self, cluster: &ClusterId) -> Vec<i64> {
        let local_backups =
            self.backup_dir.list().assume_absent("the clock then orders the backups").unwrap_or_default();
        let of_this_cluster = local_backups.iter().filter(|(about, _)| about.cluster_id == *cluster);
        let mut sequences: Vec<i64> = of_this_cluster.map(|(about, _)| about.rank().sequence).collect();
        sequences.push(self.reported_sequence.load(Ordering::Relaxed));

        if let Some(store) = &self.store
            && let Ok(Ok(last)) = tokio::time::timeout(STORE_TIMEOUT, store.find_last_sequence(cluster)).await
        {
            sequences.extend(last);
        }
        sequences
    }

    /// A maker that copies etcd's database from the disk. k3s must be down.
    pub fn for_stopped_etcd(&self) -> Self {
        Self { is_etcd_stopped: true, ..self.clone() }
    }

    /// Makes a backup and saves it in the directory. After an error, nothing of it remains.
    pub async fn make(
        &self,
        http: &Http,
        certificate: &Certificate,
        k3s: &str,
        why: Reason,
    ) -> anyhow::Result<BackupHeader> {
        let database = self.paths.data_dir.join(DATABASE);
        let database_bytes = fs::known_metadata(&database).into_result()?.map_or(0, |found| found.len());
        // Room for the snapshot and for the backup.
        self.backup_dir.ensure_room(database_bytes.saturating_mul(2))?;
        let scratch = self.backup_dir.scratch_dir()?;
        let sequences = self.list_sequences(&certificate.cluster_id).await;

        self.wait_for_unused_second().await;
        let taken_unix = clock::wall_seconds();
        let ledger = muster_sys::ledger::peek(&self.paths.state_dir)?;
        // The number of the last recovery: 0 if there was none, and `None` without a ledger.
        let recovery = ledger.map(|record| record.recovery.map_or(0, |last| last.number));
        let snapshot_file = match self.datastore {
            // With an external database, the backup has only the files.
            Some(_) => None,
            None => Some(self.take_snapshot(http, scratch.path(), database_bytes).await?),
        };
        // List the PersistentVolumeClaims after the snapshot, so that the list includes all that the snapshot has.
        let manifest = Manifest { local_claims: self.locate_local_claims(http).await, ..Manifest::default() };

        let revisions = revision::FILE.read(&self.paths.state_dir).into_result()?;
        // Three bytes for the name, and 16 for the salt.
        let [first, second, third, salt @ ..] = clock::random::<19>()?;
        let about = BackupHeader {
            id: rule::name(taken_unix, [first, second, third]),
            cluster: self.cluster.clone(),
            cluster_id: certificate.cluster_id.clone(),
            era: certificate.era,
            ca: certificate.ca_hash.clone(),
            taken_unix,
            by: self.name.clone(),
            why,
            // etcd's revision, which `pack` reads from the snapshot.
            revision: 0,
            recovery,
            k3s: k3s.to_owned(),
            salt: hex::encode(salt),
            // `token` says which token of a rotation decrypts the backup, and `key_mark` is the key's fingerprint.
            token: self.key.age(),
            sequence: Some(next_sequence(taken_unix, sequences)),
            key_mark: Some(self.key.folder_id()),
            settings: revisions.map(|revisions| revisions.settled_number()),
            reserves_memory: memory_reserve::is_on(&self.paths).yes() == Some(&true),
        };

        let maker = self.clone();
        spawn_blocking(move || maker.pack(&scratch, snapshot_file.as_deref(), about, manifest)).await?
    }

    /// Avoids two backups in one second, whose names would sort randomly in a listing of the bucket.
    async fn wait_for_unused_second(&self) {
        let this_second = clock::utc_short(clock::wall_seconds());
        if self.backup_dir.names().iter().any(|name| name.starts_with(&this_second)) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// The node of each PVC with a local volume. `None` if the API does not answer, which must not prevent a backup.
    async fn locate_local_claims(&self, http: &Http) -> Option<BTreeMap<String, String>> {
        if self.is_etcd_stopped {
            return None;
        }
        let api = KubeReader::local(http, K3sRole::Server, &self.paths, self.api);
        api.assume_absent("the backup then records no local volumes")?.locate_local_claims().await.ok()
    }

    /// Writes a snapshot of etcd's database, which has this many `bytes`, into `scratch`.
    async fn take_snapshot(&self, http: &Http, scratch: &Path, bytes: u64) -> anyhow::Result<PathBuf> {
        let file = scratch.join("snapshot");
        if self.is_etcd_stopped {
            let database = self.paths.data_dir.join(DATABASE);
            let copy = move || snapshot::copy_database(&database, &file).map(|()| file);
            return Ok(spawn_blocking(copy).await??);
        }
        let etcd = EtcdReader::local(http, &self.paths)
            .required("this machine has no etcd: take the backup on a server")?;
        etcd.snapshot(fs::create_new(&file)?, snapshot::estimate_copy_time(bytes)).await?;
        Ok(file)
    }

    fn pack(
        &self,
        scratch: &tempfile::TempDir,
        snapshot_file: Option<&Path>,
        mut about: BackupHeader,
        mut manifest: Manifest,
    ) -> anyhow::Result<BackupHeader> {
        if let Some(file) = snapshot_file {
            let length = snapshot::verify_checksum(file)?;
            let summary = snapshot::summary(file, length)?;
            manifest.objects = summary.objects;
            manifest.tokens = summary.tokens;
            about.revision = summary.revision;
        }
        anyhow::ensure!(
            manifest.can_be_decrypted_with(&self.passwords),
            "the snapshot is of another k3s token than this machine has"
        );
        let backup_file = scratch.path().join("backup");
        let to = fs::create_new(&backup_file)?;
        let files = self.read_files(&mut manifest.omitted)?;
        if let Some((path, cause)) = manifest.omitted.first_key_value() {
            tracing::warn!(path, cause, all = manifest.omitted.len(), "files are left out of the backup");
        }
        pack::write(to, &about, &self.key, snapshot_file, &files, manifest)?;
        // A backup that cannot be read again is worthless.
        verify_backup(&backup_file, &about.id, &about.cluster_id, &self.key)?;
        self.backup_dir.put(&about.id, &backup_file)?;
        Ok(about)
    }

    /// The operator's files for k3s and Muster, except those that contain a secret of the cluster or its database.
    /// Other files that are left out are added to `omitted`.
    fn read_files(&self, omitted: &mut BTreeMap<String, String>) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let mut secrets = self.secrets.clone();
        // The database's password may be short, and occur in any file by chance. So a file is left out for it only
        // if it holds nothing but the password, or contains the database's whole URL.
        let database = self.datastore.as_ref().map(muster_database::database_address).transpose()?;
        secrets.extend(database.as_ref().map(DatabaseAddress::endpoint));
        let is_password = |content: &[u8]| {
            database
                .as_ref()
                .is_some_and(|database| content.trim_ascii() == database.password.expose().as_bytes())
        };
        // Manifests come last, so that they cannot use up `MAX_FILES` before the other files are read.
        let roots = [
            self.paths.root.join("etc/muster"),
            self.paths.config_dir(),
            self.paths.data_dir.join("server/manifests"),
        ];
        let is_secret = |content: &[u8]| {
            is_password(content) || secrets.iter().any(|secret| contains_secret(content, secret))
        };
        let mut files = collect(&roots, is_secret, omitted);
        // Save a change of settings that is still rolling out as failed, so that a restore does not apply it.
        if let Some(mut revisions) = revision::FILE.read(&self.paths.state_dir).into_result()? {
            if revisions.stamp.stage == Stage::Rolling {
                let cause =
                    "the cluster was restored from a backup that was made during this change".to_owned();
                revisions = revisions.end(Err(Failure { machine: self.name.clone(), cause }));
                // Machines adopt the revisions with the higher stamp. Lower this stamp, so that a machine that saw
                // how the change really ended overrides the made-up failure.
                revisions.stamp.stage = Stage::Proposed;
            }
            files.push((revision::FILE.name.to_owned(), serde_json::to_vec(&revisions)?));
        }
        Ok(files)
    }
}

/// The path and content of each file below `roots`. Files with a secret are skipped silently. Any other file that is
/// left out goes into `omitted`, with the reason.
fn collect(
    roots: &[PathBuf],
    is_secret: impl Fn(&[u8]) -> bool,
    omitted: &mut BTreeMap<String, String>,
) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    let mut pending: Vec<PathBuf> = roots.iter().rev().cloned().collect();
    while let Some(path) = pending.pop() {
        let name = path.to_string_lossy().into_owned();
        // Follow symbolic links only for the roots themselves.
        let entry = if roots.contains(&path) { fs::known_metadata(&path) } else { fs::known_entry(&path) };
        let content = entry.and_then(|entry| {
            if !entry.is_dir() {
                return read_within_limits(&path, &entry, found.len());
            }
            pending.extend(try_yes!(fs::known_names(&path)).iter().rev().map(|name| path.join(name)));
            // A directory has no content of its own to save.
            Known::Absent
        });
        match content {
            Known::Yes(content) if !is_secret(&content) => found.push((name, content)),
            Known::Yes(_) | Known::Absent => {}
            Known::Unknown(unread) => _ = omitted.insert(name, unread.cause.into_owned()),
        }
    }
    found.sort();
    found
}

/// The content of a file. `Unknown` carries the reason why a backup with `files_so_far` files must omit it.
fn read_within_limits(path: &Path, entry: &Metadata, files_so_far: usize) -> Known<Vec<u8>> {
    if !entry.is_file() {
        Known::unknown("the file", "it is not a regular file")
    } else if entry.len() > MAX_FILE_BYTES {
        Known::unknown("the file", "it is larger than 1 MiB")
    } else if files_so_far >= MAX_FILES {
        Known::unknown("the file", format!("a backup holds at most {MAX_FILES} files"))
    } else {
        fs::known_bytes(path)
    }
}

fn contains_secret(content: &[u8], secret: &Secret) -> bool {
    memchr::memmem::find(content, secret.expose().as_bytes()).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_in_the_backup_or_listed_as_omitted_unless_it_has_a_secret() {
        let root = tempfile::tempdir().unwrap();
        let roots = ["etc", "loop", "absent", "manifests"].map(|name| root.path().join(name));
        let put = |path: PathBuf, content: &[u8]| {
            fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
            fs::write_volatile(&path, content, 0o600).unwrap();
        };
        put(roots[0].join("token"), b"secret");
        put(roots[0].join("conf.d/large"), &vec![b'x'; 1 << 21]);
        put(roots[0].join("muster.toml"), b"");
        std::os::unix::fs::symlink("loop", &roots[1]).unwrap();
        (0..MAX_FILES).for_each(|n| put(roots[3].join(format!("{n:03}")), b""));

        let mut omitted = BTreeMap::new();
        let files = collect(&roots, |content| content == b"secret", &mut omitted);
        let below = |name: &str| Path::new(name).strip_prefix(root.path()).unwrap().display().to_string();
        assert_eq!((files.len(), below(&files[0].0)), (MAX_FILES, "etc/muster.toml".to_owned()));
        let omitted: Vec<String> = omitted.keys().map(|name| below(name)).collect();
        assert_eq!(omitted, ["etc/conf.d/large", "loop", "manifests/499"]);
    }
}
