//! Makes a backup on a server. It downloads etcd's snapshot, checks it, adds the files that people wrote,
//! encrypts all of it, and reads the result once. If an external database has the cluster, the backup has
//! only the files.

use std::path::{Path, PathBuf};

use super::dir::proven;
use super::pack::{self, About, Manifest, Reason};
use super::{BackupDir, rule, snapshot};
use crate::config::{DatastoreSettings, Settings};
use crate::database::DatabaseAddress;
use crate::edge::http::Http;
use crate::edge::{clock, fs};
use crate::founding::Certificate;
use crate::identity::BackupKey;
use crate::identity::successor::ages;
use crate::k3s::Paths;
use crate::k3s::etcd::EtcdApi;
use crate::k3s::passwords::PasswordHistory;
use crate::types::Secret;

/// Limits for configuration files: size and number.
const MOST: (u64, usize) = (1 << 20, 500);

/// Makes backups on this machine.
#[derive(Clone)]
pub struct BackupMaker {
    backup_dir: BackupDir,
    paths: Paths,
    key: BackupKey,
    cluster: String,
    /// The name of this machine.
    pub name: String,
    passwords: PasswordHistory,
    /// Secrets that no file in a backup may contain.
    secrets: Vec<Secret>,
    /// The external database that has the cluster.
    datastore: Option<DatastoreSettings>,
}

impl BackupMaker {
    /// Creates a maker for the machine with this name. `None` on a machine with a worker token, because that
    /// token cannot decrypt backups.
    pub fn new(settings: &Settings, name: &str) -> Option<Self> {
        let (key, token) = (settings.backup_key()?, settings.token.cluster()?.clone());
        let worker = Secret::new(settings.cluster_keys()?.worker_token.secret().to_owned());
        let passwords = PasswordHistory::of(settings);
        let of_k3s = passwords.all().flat_map(|one| [one.server.clone(), one.agent.clone()]);
        let secrets = of_k3s
            .chain([worker, token.clone()])
            .chain(settings.previous_token.clone())
            .chain(ages(&token))
            .collect();
        Some(Self {
            backup_dir: BackupDir::new(&settings.state_dir),
            paths: Paths::of(settings),
            key,
            cluster: settings.cluster.clone(),
            name: name.to_owned(),
            passwords,
            secrets,
            datastore: settings.k3s.datastore.clone(),
        })
    }

    /// Makes a backup and saves it in the directory. After an error, nothing of it remains.
    pub async fn make(
        &self,
        http: &Http,
        certificate: &Certificate,
        k3s: &str,
        why: Reason,
    ) -> anyhow::Result<About> {
        let database = self.paths.data_dir.join("server/db/etcd/member/snap/db");
        let size = std::fs::metadata(&database).map_or(0, |found| found.len());
        // Room for the snapshot and for the backup.
        self.backup_dir.has_room(size.saturating_mul(2))?;
        let scratch = self.backup_dir.scratch_dir()?;
        let taken_unix = clock::wall_seconds();
        let file = match self.datastore {
            Some(_) => None,
            None => Some(self.snapshot(http, scratch.path()).await?),
        };
        let chance: [u8; 19] = clock::random()?;
        let about = About {
            id: rule::name(taken_unix, [chance[0], chance[1], chance[2]]),
            cluster: self.cluster.clone(),
            cluster_id: certificate.cluster_id.clone(),
            era: certificate.era,
            ca: certificate.ca_hash.clone(),
            taken_unix,
            by: self.name.clone(),
            why,
            revision: 0,
            k3s: k3s.to_owned(),
            salt: hex::encode(&chance[3..]),
            token: self.key.age(),
        };
        let one = self.clone();
        tokio::task::spawn_blocking(move || one.pack(&scratch, file.as_deref(), about)).await?
    }

    /// Downloads a snapshot of etcd into `scratch`.
    async fn snapshot(&self, http: &Http, scratch: &Path) -> anyhow::Result<PathBuf> {
        let etcd = EtcdApi::local(http, &self.paths)
            .required("this machine has no etcd: take the backup on a server")?;
        let file = scratch.join("snapshot");
        etcd.snapshot(fs::create_new(&file)?).await?;
        Ok(file)
    }

    fn pack(
        &self,
        scratch: &tempfile::TempDir,
        file: Option<&Path>,
        mut about: About,
    ) -> anyhow::Result<About> {
        let mut manifest = Manifest::default();
        if let Some(file) = file {
            let length = snapshot::checked(file)?;
            let seen = snapshot::summary(file, length)?;
            (manifest.objects, manifest.tokens, about.revision) = (seen.objects, seen.tokens, seen.revision);
        }
        anyhow::ensure!(
            manifest.opens_with(&self.passwords),
            "the snapshot is of another k3s token than this machine has"
        );
        let whole = scratch.path().join("backup");
        let to = fs::create_new(&whole)?;
        pack::write(to, &about, &self.key, file, &self.files()?, manifest)?;
        // A backup that cannot be read again is worthless.
        proven(&whole, &about.id, &about.cluster_id, &self.key)?;
        self.backup_dir.put(&about.id, &whole)?;
        Ok(about)
    }

    /// The files that people wrote for k3s and Muster, without secrets of the cluster and of its database.
    fn files(&self) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let mut found = Vec::new();
        let mut secrets = self.secrets.clone();
        // A short password may occur in any file by chance. So only its own file is left out, and files with
        // the whole endpoint.
        let place = self.datastore.as_ref().map(crate::config::database_address).transpose()?;
        secrets.extend(place.as_ref().map(DatabaseAddress::endpoint));
        let is_password = |content: &[u8]| {
            place.as_ref().is_some_and(|place| content.trim_ascii() == place.password.expose().as_bytes())
        };
        let mut places: Vec<PathBuf> = vec![
            self.paths.config_dir(),
            self.paths.data_dir.join("server/manifests"),
            self.paths.root.join("etc/muster"),
        ];
        while let Some(place) = places.pop() {
            let Ok(entries) = std::fs::read_dir(&place) else { continue };
            for entry in entries.flatten() {
                let (path, Ok(kind)) = (entry.path(), entry.file_type()) else { continue };
                if kind.is_dir() {
                    places.push(path);
                } else if kind.is_file()
                    && found.len() < MOST.1
                    && entry.metadata().is_ok_and(|found| found.len() <= MOST.0)
                    && let Ok(Some(content)) = fs::read(&path)
                    && !is_password(&content)
                    && !secrets.iter().any(|secret| holds(&content, secret))
                {
                    found.push((path.to_string_lossy().into_owned(), content));
                }
            }
        }
        found.sort();
        Ok(found)
    }
}

fn holds(content: &[u8], secret: &Secret) -> bool {
    memchr::memmem::find(content, secret.expose().as_bytes()).is_some()
}
