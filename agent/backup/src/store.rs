//! The store of backups: a bucket in S3, Google Cloud Storage or Azure. It also holds a heartbeat, which shows
//! that the cluster is alive, and a marker (`restored`), which is a lock that lets only one machine restore it.
//!
//! ```text
//! FOLDER/CLUSTER-FINGERPRINT/     the token's fingerprint keeps two clusters of one name apart
//!     0123456789abcdef/ID.muster-backup     backups of the cluster whose id has this prefix
//!     0123456789abcdef/restored             the machine that restores that cluster, or has done so
//!     alive                                 the heartbeat of the cluster that owns the folder
//!     checks/ID                             written and deleted by a check of the store
//! ```

mod check;
mod credentials;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::Context as _;
use muster_core::backup::{BackupInfo, FolderSeen, Heartbeat, Restorer, Roster, StoreContents, folder};
use muster_core::config::discovery::CloudSettings;
use muster_core::config::{Settings, StoreSettings};
use muster_core::identity::BackupKey;
use muster_core::types::{CaHash, ClusterId};
use muster_sys::edge::fs;
use muster_sys::edge::http::web::Web;
use muster_sys::edge::store::{Bucket, PutResult, StoreError, Version, WriteIf, failed};

use self::credentials::CredentialSource;
use super::pack::{self, BackupHeader, PackError};
use super::rule;

const BACKUP_EXTENSION: &str = ".muster-backup";
const MARKER_NAME: &str = "restored";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBackup {
    pub id: String,
    /// The beginning of the id of its cluster.
    pub cluster: String,
    /// Length of its file.
    pub bytes: u64,
}

/// The result of a request to restore a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimResult {
    /// This machine has the right to restore.
    Granted,
    /// Another machine has restored it, or is about to.
    HeldBy(Restorer),
    /// The store ignores conditional writes, so the result is unknown.
    Unknown,
}

/// The backup headers that were read before, by object key and size; `None` for a damaged one. A backup never changes.
#[derive(Default)]
pub struct HeaderCache(BTreeMap<(String, u64), Option<BackupHeader>>);

struct DescribedBackup {
    stored: StoredBackup,
    /// `None` if the backup is damaged, or could not be read.
    header: Option<BackupHeader>,
    read_error: Option<String>,
}

fn list_intact(all: &[DescribedBackup]) -> Vec<BackupInfo> {
    all.iter().filter_map(|backup| backup.header.as_ref()).map(BackupHeader::info).collect()
}

/// Treats a denied read as an empty result, because the credentials may be write-only.
fn unless_denied<T: Default>(result: Result<T, StoreError>) -> Result<T, StoreError> {
    match result {
        Err(StoreError::Denied(_)) => Ok(T::default()),
        result => result,
    }
}

pub struct Store {
    bucket: Bucket,
    root: String,
    name: String,
}

impl Store {
    /// The store in the settings, if there is one. A machine with a worker token has none.
    pub fn new(settings: &Settings) -> anyhow::Result<Option<Self>> {
        let (Some(wanted), Some(key)) = (settings.backups.store.clone(), settings.backup_key()) else {
            return Ok(None);
        };
        let read = |path: &Path| fs::read(path)?.with_context(|| format!("{} is not there", path.display()));
        let authority = wanted.ca_file.as_deref().map(read).transpose()?;
        let web = Web::trusting(authority.as_deref())?;
        Ok(Some(Self::build(wanted, web, &settings.cluster, &key, &settings.discovery.clouds)))
    }

    /// The store of the cluster with this name and key.
    pub fn of(wanted: StoreSettings, web: Web, cluster: &str, key: &BackupKey) -> Self {
        Self::build(wanted, web, cluster, key, &[])
    }

    fn build(
        wanted: StoreSettings,
        web: Web,
        cluster: &str,
        key: &BackupKey,
        clouds: &[CloudSettings],
    ) -> Self {
        let folder = if wanted.folder.is_empty() { String::new() } else { format!("{}/", wanted.folder) };
        let (name, web) = (wanted.describe(), Arc::new(web));
        let access = CredentialSource {
            service: wanted.service,
            file: wanted.credentials,
            clouds: clouds.to_vec(),
            web: Arc::clone(&web),
        };
        let bucket = Bucket {
            name: wanted.bucket,
            endpoint: wanted.endpoint,
            region: wanted.region,
            access: Box::new(access),
            web,
        };
        Self { bucket, root: format!("{folder}{cluster}-{}", key.folder_id()), name }
    }

    /// The store's location, as the settings name it.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn object_key(&self, stored: &StoredBackup) -> String {
        format!("{}/{}/{}{BACKUP_EXTENSION}", self.root, stored.cluster, stored.id)
    }

    pub async fn upload(&self, header: &BackupHeader, file: &Path) -> Result<(), StoreError> {
        let key = format!("{}/{}/{}{BACKUP_EXTENSION}", self.root, folder(&header.cluster_id), header.id);
        self.bucket.upload(&key, File::open(file).map_err(failed)?).await
    }

    /// The backups of all clusters that had this name and token, in the order of their names.
    pub async fn list(&self) -> Result<Vec<StoredBackup>, StoreError> {
        let prefix = format!("{}/", self.root);
        let objects = self.bucket.list(&prefix).await?;
        let mut found: Vec<StoredBackup> = objects
            .into_iter()
            .filter_map(|object| {
                let (cluster, name) = object.key.strip_prefix(&prefix)?.split_once('/')?;
                let id = name
                    .strip_suffix(BACKUP_EXTENSION)
                    .filter(|id| muster_core::backup::made_at(id).is_some())?;
                Some(StoredBackup { id: id.to_owned(), cluster: cluster.to_owned(), bytes: object.bytes })
            })
            .collect();
        found.sort_by(|backup, other| backup.id.cmp(&other.id));
        Ok(found)
    }

    /// Reads the header of a backup; `None` if it is damaged.
    pub async fn read_header(&self, stored: &StoredBackup) -> Result<Option<BackupHeader>, StoreError> {
        if stored.bytes == 0 {
            return Ok(None);
        }
        let start = self.bucket.get(&self.object_key(stored), 0, pack::HEADER_READ_BYTES).await?;
        let start = start.ok_or_else(|| failed(format!("{} is gone", stored.id)))?;
        match pack::parse_header(&start) {
            Ok(header) => Ok(Some(header).filter(|header| header.id == stored.id)),
            Err(PackError::NotABackup | PackError::Damaged(_)) => Ok(None),
            Err(error) => Err(failed(format!("{}: {error}", stored.id))),
        }
    }

    /// Lists the backups with their headers. An unreadable backup, such as an archived one, does not fail the list.
    async fn describe_all(&self, cache: &mut HeaderCache) -> Result<Vec<DescribedBackup>, StoreError> {
        let mut all = Vec::new();
        for stored in self.list().await? {
            let key = (self.object_key(&stored), stored.bytes);
            let result = match cache.0.get(&key) {
                Some(known) => Ok(known.clone()),
                None => self.read_header(&stored).await,
            };
            if let Ok(header) = &result {
                cache.0.insert(key, header.clone());
            }
            let read_error = result.as_ref().err().map(ToString::to_string);
            all.push(DescribedBackup { stored, header: result.ok().flatten(), read_error });
        }
        rule::inherit_recoveries(all.iter_mut().filter_map(|backup| backup.header.as_mut()));
        Ok(all)
    }

    /// Reads everything that a restore depends on. `named` is the backup that the operator has chosen, if any. If the
    /// store lists backups, no failure is returned as `Denied`, which a caller could take for "nothing to restore".
    pub async fn read_contents(
        &self,
        named: Option<&str>,
        cache: &mut HeaderCache,
    ) -> Result<StoreContents, StoreError> {
        // Read the heartbeat first: if it is old, the list that follows is sure to have the last server's final backup.
        let heartbeat = match self.read_heartbeat().await {
            Err(StoreError::Denied(cause)) if !self.list().await?.is_empty() => return Err(failed(cause)),
            result => result?,
        };
        let mut all = self.describe_all(cache).await?;

        // A backup from Muster 0.4.0 lacks the number of the cluster's latest quorum recovery. For the last backup,
        // take that number from the heartbeat's content, the `roster`.
        if let Some(roster) = heartbeat.as_ref().and_then(|heartbeat| heartbeat.roster.as_ref()) {
            let mut described = all.iter_mut().rev().filter_map(|backup| backup.header.as_mut());
            if let Some(last) = described.find(|header| header.cluster_id == roster.cluster) {
                last.recovery = last.recovery.or(Some(roster.recovery));
            }
        }

        let mut contents = StoreContents::new(list_intact(&all), heartbeat, named);
        for backup in all.into_iter().filter(|backup| backup.header.is_none()) {
            // Fail rather than restore an older backup only because the newest could not be read.
            let may_be_newest = named.is_none() && contents.may_be_newest(&backup.stored.id);
            if may_be_newest && let Some(cause) = backup.read_error {
                return Err(failed(format!("backup {} cannot be read: {cause}", backup.stored.id)));
            }
            contents.unreadable.insert(backup.stored.id);
        }
        // Read the marker of the latest cluster, whatever its era.
        if let Some(folder) = contents.find_marker_folder(/* era: */ u64::MAX, /* chosen: */ None) {
            contents.restorer = self.read_restorer(&folder).await.map_err(failed)?;
        }
        Ok(contents)
    }

    /// The highest sequence number of this cluster's backups.
    pub async fn find_last_sequence(&self, cluster: &ClusterId) -> Result<Option<i64>, StoreError> {
        let all = list_intact(&self.describe_all(&mut HeaderCache::default()).await?);
        Ok(all.iter().filter(|backup| backup.cluster == *cluster).map(|backup| backup.sequence).max())
    }

    /// Fetches a backup into a file. The caller checks whether it is complete.
    pub async fn fetch(&self, stored: &StoredBackup, to: &mut File) -> Result<(), StoreError> {
        let fetched = self.bucket.fetch(&self.object_key(stored), stored.bytes, to).await;
        fetched.map_err(|error| failed(format!("{}: {error}", stored.id)))
    }

    /// Deletes the expired backups of the "lineage" with this CA (a cluster and its restores), apart from `except`.
    /// If the credentials may not delete, a lifecycle rule of the bucket must do it.
    pub async fn prune(&self, ca: &CaHash, now_unix: i64, except: Option<&str>) -> Result<(), StoreError> {
        let heartbeat = unless_denied(self.read_heartbeat().await)?;
        let all = unless_denied(self.describe_all(&mut HeaderCache::default()).await)?;
        let contents = StoreContents::of_lineage(list_intact(&all), heartbeat, Some(ca));

        let has_this_ca = |header: &BackupHeader| header.ca == *ca;
        let headers = all.iter().filter_map(|backup| backup.header.as_ref());
        let mut kept = rule::select_by_age(headers.filter(|header| has_this_ca(header)), now_unix);
        // Whatever their age, keep the latest backup, and those of rival clusters that clients may have used since.
        let latest = contents.lineage.first();
        kept.extend(latest.into_iter().chain(contents.list_rivals()).map(|backup| &*backup.id));

        for DescribedBackup { stored: backup, header, .. } in &all {
            let is_expired = header.as_ref().is_some_and(has_this_ca) && !kept.contains(backup.id.as_str());
            if !is_expired || except == Some(backup.id.as_str()) {
                continue;
            }
            match self.bucket.delete(&self.object_key(backup)).await {
                Ok(()) => tracing::info!(id = backup.id, "an old backup was deleted from the bucket"),
                Err(StoreError::Denied(_)) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub fn heartbeat_key(&self) -> String {
        format!("{}/alive", self.root)
    }

    /// Reads what decides whether this cluster may write here: the heartbeat and, unless it is this cluster's, the
    /// backups and markers. With write-only credentials the folder counts as empty, so that the cluster keeps writing.
    /// If its heartbeat stopped, other machines would take it for lost and restore it.
    pub async fn read_folder(
        &self,
        cluster: &ClusterId,
        cache: &mut HeaderCache,
    ) -> Result<FolderSeen, StoreError> {
        let heartbeat = match self.read_heartbeat().await {
            Err(StoreError::Denied(_)) => return Ok(FolderSeen::default()),
            result => result?,
        };

        let mut folder = FolderSeen { heartbeat, ..FolderSeen::default() };
        if !folder.is_owned_by(cluster) {
            folder.backups = list_intact(&unless_denied(self.describe_all(cache).await)?);
            folder.markers = unless_denied(self.list_markers().await)?;
        }
        Ok(folder)
    }

    async fn list_markers(&self) -> Result<Vec<Restorer>, StoreError> {
        let mut markers = Vec::new();
        for object in self.bucket.list(&format!("{}/", self.root)).await? {
            if object.key.ends_with(MARKER_NAME)
                && let Some(found) = self.bucket.get_whole(&object.key).await?
            {
                // A damaged marker proves nothing, and must not stop the heartbeat.
                markers.extend(serde_json::from_slice::<Restorer>(&found.body).ok());
            }
        }
        Ok(markers)
    }

    /// Writes the heartbeat, which records that a cluster with this name is running.
    pub async fn write_heartbeat(&self, roster: &Roster) -> Result<(), StoreError> {
        let body = serde_json::to_vec(roster).map_err(failed)?;
        self.bucket.put(&self.heartbeat_key(), &body, WriteIf::Always).await.map(drop)
    }

    /// The last heartbeat; `None` if no server ever wrote one.
    pub async fn read_heartbeat(&self) -> Result<Option<Heartbeat>, StoreError> {
        let Some(reply) = self.bucket.get_whole(&self.heartbeat_key()).await? else {
            return Ok(None);
        };
        let (Some(now), Some(modified)) = (reply.read_at, reply.written_at) else {
            return Err(failed("the bucket does not say what time it is"));
        };

        // A heartbeat without a readable roster proves nothing, and the next one replaces it.
        let roster = serde_json::from_slice(&reply.body).ok();
        let written = modified.duration_since(UNIX_EPOCH).map_err(failed)?;
        Ok(Some(Heartbeat {
            age: now.duration_since(modified).unwrap_or_default(),
            written_unix: written.as_secs().try_into().map_err(failed)?,
            roster,
        }))
    }

    /// Tries to take the lock for restoring a cluster, by writing `me` into the marker with a conditional write.
    /// `Restorer::yields_to` decides whether it may take the marker from another holder. For that, `heard` has the IDs
    /// of the nodes that this one has heard in gossip, and `replaces` is the ID of a holder that is gone.
    ///
    /// # Errors
    /// If the store fails. It is then unknown whether this machine has the lock, and a second call finds out.
    pub async fn claim_restore(
        &self,
        cluster: &str,
        me: &Restorer,
        heard: &BTreeSet<String>,
        replaces: Option<&str>,
    ) -> Result<ClaimResult, StoreError> {
        let key = self.marker_key(cluster);
        let text = serde_json::to_vec(me).map_err(failed)?;
        // Read the marker first, because a store that silently ignores conditions would overwrite another machine's.
        let Some((holder, version)) = self.read_marker(&key).await? else {
            return self.create_marker(&key, &text).await;
        };
        if holder.node != me.node && !holder.yields_to(me, heard, replaces) {
            return Ok(ClaimResult::HeldBy(holder));
        }
        // Test the store. The marker exists, so a store that enforces conditions refuses this write.
        if self.bucket.put(&key, &text, WriteIf::Absent).await? != PutResult::ConditionFailed {
            return Ok(ClaimResult::Unknown);
        }
        if holder.covers(me) {
            return Ok(ClaimResult::Granted);
        }
        Ok(match self.bucket.put(&key, &text, WriteIf::Same(&version)).await? {
            PutResult::Done => ClaimResult::Granted,
            PutResult::ConditionFailed => ClaimResult::HeldBy(holder),
            PutResult::ConditionUnsupported => ClaimResult::Unknown,
        })
    }

    async fn create_marker(&self, key: &str, text: &[u8]) -> Result<ClaimResult, StoreError> {
        match self.bucket.put(key, text, WriteIf::Absent).await? {
            PutResult::Done => {}
            PutResult::ConditionFailed => {
                return Err(failed("another machine wrote its mark at the same moment"));
            }
            PutResult::ConditionUnsupported => return Ok(ClaimResult::Unknown),
        }
        // Test the store. The marker exists now, so a store that enforces conditions refuses the same write.
        Ok(match self.bucket.put(key, text, WriteIf::Absent).await? {
            PutResult::ConditionFailed => ClaimResult::Granted,
            PutResult::Done | PutResult::ConditionUnsupported => ClaimResult::Unknown,
        })
    }

    /// Writes the marker unconditionally, for a restore that an operator has ordered on a store that ignores
    /// conditions.
    pub async fn write_marker_unconditionally(&self, cluster: &str, me: &Restorer) -> Result<(), StoreError> {
        let text = serde_json::to_vec(me).map_err(failed)?;
        self.bucket.put(&self.marker_key(cluster), &text, WriteIf::Always).await.map(drop)
    }

    /// Makes this machine's lock permanent, before the machines vote to accept the restored cluster.
    pub async fn seal_marker(&self, cluster: &str, node: &str) -> Result<ClaimResult, StoreError> {
        let key = self.marker_key(cluster);
        let (holder, version) = self.read_marker(&key).await?.ok_or_else(|| failed("its mark is gone"))?;
        if holder.node != node {
            return Ok(ClaimResult::HeldBy(holder));
        }
        if holder.sealed {
            return Ok(ClaimResult::Granted);
        }
        let sealed = Restorer { sealed: true, ..holder };
        let text = serde_json::to_vec(&sealed).map_err(failed)?;
        match self.bucket.put(&key, &text, WriteIf::Same(&version)).await? {
            PutResult::Done => Ok(ClaimResult::Granted),
            PutResult::ConditionFailed => Err(failed("its mark has changed")),
            // On a store without conditions no machine takes a marker over by itself, so a plain write will do.
            PutResult::ConditionUnsupported => {
                self.write_marker_unconditionally(cluster, &sealed).await.map(|()| ClaimResult::Unknown)
            }
        }
    }

    /// The machine that restored a cluster, if there is one.
    pub async fn read_restorer(&self, cluster: &str) -> Result<Option<Restorer>, StoreError> {
        Ok(self.read_marker(&self.marker_key(cluster)).await?.map(|(restorer, _)| restorer))
    }

    fn marker_key(&self, cluster: &str) -> String {
        format!("{}/{cluster}/{MARKER_NAME}", self.root)
    }

    /// The machine that the marker names, and the marker's version for a conditional write.
    async fn read_marker(&self, key: &str) -> Result<Option<(Restorer, Version)>, StoreError> {
        let Some(found) = self.bucket.get_whole(key).await? else { return Ok(None) };
        let restorer = serde_json::from_slice(&found.body).map_err(failed)?;
        Ok(Some((restorer, found.version)))
    }
}
