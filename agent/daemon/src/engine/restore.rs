//! Restores a backup as a new cluster: fetches it, checks it, and hands it to k3s's reset of etcd. The cluster is
//! provisional until the other founders approve it. A marker object in the store (the backup bucket) gives one
//! machine the right to restore.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use muster_backup::pack::{self, BackupHeader, Manifest, PackError, SNAPSHOT};
use muster_backup::store::{ClaimResult, Store};
use muster_backup::{Finder, snapshot};
use muster_config::sources::revision;
use muster_config::{Env, Flags};
use muster_core::backup::{RestoreTerms, describe_time};
use muster_core::config::K3sSettings;
use muster_core::control_loop::Outcome;
use muster_core::gossip::Peer;
use muster_core::identity::BackupKey;
use muster_core::k3s::K3sRole;
use muster_core::k3s::step::{Release, check_data_compatibility};
use muster_core::ledger::Data;
use muster_core::types::{Secret, lock};
use muster_k3s::Paths;
use muster_k3s::config::memory_reserve::{self, Choice};
use muster_k3s::config::place;
use muster_k3s::config::render::WantedFile;
use muster_k3s::config::spec::{K3sSpec, NodeNames, Passwords};
use muster_k3s::data::discard;
use muster_k3s::data::reset::{self, ResetFiles, snapshot_path, unfinished};
use muster_k3s::etcd::bootstrap;
use muster_k3s::passwords::PasswordHistory;
use muster_k3s::secrets::{encryption, key_file};
use muster_sys::edge::fs;
use muster_sys::edge::systemd::InitKind;
use tokio::task::spawn_blocking;

use crate::engine::RealWorld;
use crate::engine::recover::{DamagedBackup, NeedsRelease, RestoreClaimed, restore_files, start};
use crate::engine::state_files::RESTORED_RELEASE;
use crate::revisions::check::Checker;
use crate::revisions::restored::{apply, read_k3s_settings};

struct RestoreJob {
    backup: String,
    finder: Finder,
    /// The live peers that have a copy of the backup.
    peers: Vec<SocketAddr>,
    terms: RestoreTerms,
    passwords: Passwords,
    history: PasswordHistory,
    installed_release: String,
    accepts_older_patch: bool,
    paths: Paths,
    files: ResetFiles,
    node: NodeNames,
    /// If this machine restores alone, the name of the Node that it had in the lost cluster.
    former_node: Option<String>,
    /// This machine's own settings, for a backup that has none.
    settings: K3sSettings,
    flags: Flags,
    init: InitKind,
}

impl RealWorld {
    /// Takes the right to restore in the store, fetches the backup, and has k3s create a cluster from it.
    pub fn restore(&mut self, backup: String, ballot: u64, terms: RestoreTerms) -> anyhow::Result<Outcome> {
        let Some(finder) = self.backups.finder.clone() else {
            return Ok(Outcome::Refused("a machine with a worker token cannot decrypt backups".to_owned()));
        };
        if self.reset.poll_is_preparing() {
            return Ok(Outcome::AlreadySo);
        }
        self.reset.sealed_backup = None;
        let view = self.peers.view.borrow().clone();
        let has_backup = |peer: &&Peer| {
            peer.live && peer.claim.backup.as_ref().is_some_and(|backups| backups.newest == backup)
        };
        let files = restore_files(&self.k3s.paths, ballot);
        let gossip_address = |peer: &Peer| SocketAddr::new(peer.claim.address, self.settings.gossip_port);
        let record = lock(&self.ledger).record().clone();
        let job = RestoreJob {
            former_node: if record.restores_alone() { record.node_name } else { None },
            peers: view.peers.values().filter(has_backup).map(gossip_address).collect(),
            terms,
            passwords: self.k3s.passwords.clone(),
            history: self.k3s.password_history.clone(),
            installed_release: self.k3s.version(),
            accepts_older_patch: self.reset.accepts_older_patch,
            node: self.node_names(),
            settings: self.settings.k3s.clone(),
            flags: self.reset.flags.clone(),
            init: self.k3s.init.kind(),
            paths: self.k3s.paths.clone(),
            backup,
            finder,
            files,
        };
        let init = Arc::clone(&self.k3s.init);
        self.reset.begin(&self.wake, async move {
            let log = job.files.log.clone();
            // If an earlier attempt was interrupted at the end of k3s's reset, finish that instead of starting over.
            if unfinished::finish_reset(job.paths.data_dir.clone(), log.clone()).await? {
                return Ok(());
            }

            job.prepare().await?;
            start(init.as_ref(), &log).await
        });
        Ok(Outcome::Begun)
    }

    /// Keeps k3s on the settings of the backup that this machine has restored, until Muster restarts with them.
    pub(crate) fn follow_restored_settings(&mut self) -> anyhow::Result<()> {
        let checker = Checker {
            paths: &self.k3s.paths,
            env: Env::of_process(),
            flags: &self.reset.flags,
            address: None,
        };

        let data = lock(&self.ledger).record().data.clone();
        match data {
            Data::Provisional { restores: Some(_), .. } => self.reset.settings = read_k3s_settings(&checker)?,
            // The restored cluster was approved, so its settings stay.
            Data::Member { .. } => {}
            _ => self.reset.settings = None,
        }
        Ok(())
    }

    /// Makes the right to restore final, once the cluster serves here and before the other founders approve it.
    /// `folder` holds the marker. It is `None` when a cluster is copied, which needs no such right.
    pub(crate) async fn finalize_restore_right(&mut self, backup: &str, folder: Option<&str>) -> Outcome {
        let store = self.backups.finder.clone().and_then(|finder| finder.store);
        let done = finalize_marker(store.as_deref(), folder, self.node.id.as_str()).await;
        self.reset.restorer = done.as_ref().err().and_then(RestoreClaimed::by);
        match done {
            Ok(()) => {
                self.reset.sealed_backup = Some(backup.to_owned());
                self.wake.notify_one();
                Outcome::Done
            }
            Err(cause) => Outcome::failed(cause),
        }
    }
}

async fn finalize_marker(store: Option<&Store>, folder: Option<&str>, node: &str) -> anyhow::Result<()> {
    let Some(folder) = folder else { return Ok(()) };
    match store.context("there is no bucket")?.seal_marker(folder, node).await? {
        ClaimResult::Granted | ClaimResult::Unknown => Ok(()),
        ClaimResult::HeldBy(other) => bail!(RestoreClaimed(other.name)),
    }
}

/// Empties the directory `unpack_dir`, and unpacks a backup into it.
fn unpack(
    id: &str,
    file: &Path,
    key: &BackupKey,
    unpack_dir: &Path,
) -> anyhow::Result<(BackupHeader, Manifest)> {
    fs::remove_tree(unpack_dir)?;
    fs::create_directory(unpack_dir, 0o700)?;

    // A backup whose key this machine lacks must not count as damaged, because falling back to an older one would
    // lose data.
    let has_key = || {
        let Ok(header) = pack::about(file) else { return false };
        key.derive_file_key(header.token.as_deref(), /* any header text */ "").is_some()
    };
    let cause = match pack::open(file, key, Some(unpack_dir)) {
        Ok((header, manifest)) if header.id == id => return Ok((header, manifest)),
        Ok((header, _)) => format!("its file holds {}", header.id),
        Err(error @ (PackError::Damaged(_) | PackError::NotABackup)) => error.to_string(),
        Err(PackError::Undecryptable) if has_key() => "it is damaged".to_owned(),
        Err(error) => return Err(error.into()),
    };
    bail!(DamagedBackup { id: id.to_owned(), cause })
}

impl RestoreJob {
    async fn prepare(self) -> anyhow::Result<()> {
        self.take_right_to_restore().await?;

        let scratch = self.finder.backup_dir.scratch_dir()?;
        let unpack_dir = scratch.path().join("open");
        let (header, manifest) = self.open_intact_copy(scratch.path(), &unpack_dir).await?;
        let check_and_place = move || {
            self.ensure_restorable(&header, &manifest)?;
            self.place_backup(&unpack_dir, &header)
        };
        spawn_blocking(check_and_place).await?
    }

    /// Takes the right to restore, so that two halves of a partitioned network do not both restore the cluster.
    async fn take_right_to_restore(&self) -> anyhow::Result<()> {
        let RestoreTerms { folder, restorer, heard, replaces, is_ordered, .. } = &self.terms;
        // Without a folder, the restore makes a copy of the cluster, which needs no such right.
        let Some(folder) = folder else { return Ok(()) };
        let store = self.finder.store.as_ref().context("there is no bucket")?;
        match store.claim_restore(folder, restorer, heard, replaces.as_deref()).await? {
            ClaimResult::Granted => Ok(()),
            // The store ignores conditional writes, so it cannot rule out a rival. Only an operator may take that risk.
            ClaimResult::Unknown if *is_ordered => {
                Ok(store.write_marker_unconditionally(folder, restorer).await?)
            }
            ClaimResult::Unknown => bail!(
                "this bucket cannot tell whether another machine does the same. Run muster recover --from \
                 latest instead"
            ),
            ClaimResult::HeldBy(other) => bail!(RestoreClaimed(other.name)),
        }
    }

    /// Tries the nearest copy, then each peer's, then the store's.
    async fn open_intact_copy(
        &self,
        scratch: &Path,
        unpack_dir: &Path,
    ) -> anyhow::Result<(BackupHeader, Manifest)> {
        let mut file = self.finder.find(&self.backup, &self.peers, scratch).await?;
        let mut untried_peers = self.peers.iter();
        let mut has_tried_store = false;
        loop {
            let (id, key, target) = (self.backup.clone(), self.finder.key.clone(), unpack_dir.to_owned());
            let damage = match spawn_blocking(move || unpack(&id, &file, &key, &target)).await? {
                Err(error) if error.is::<DamagedBackup>() => error,
                result => return result,
            };

            // `fetch_copy` turns to the store if it gets no peer.
            let peer = untried_peers.next().copied();
            if peer.is_none() {
                if has_tried_store || !self.is_stored().await? {
                    return Err(damage);
                }
                has_tried_store = true;
            }
            // A failed fetch is an ordinary error and not damage, because that copy may be intact.
            file = self.finder.fetch_copy(&self.backup, peer.as_slice(), scratch).await?;
        }
    }

    async fn is_stored(&self) -> anyhow::Result<bool> {
        let Some(store) = &self.finder.store else { return Ok(false) };
        Ok(store.list().await?.iter().any(|stored| stored.id == self.backup))
    }

    /// Fails unless this machine can restore the backup. If it needs another release of k3s, saves which one.
    fn ensure_restorable(&self, header: &BackupHeader, manifest: &Manifest) -> anyhow::Result<()> {
        let id = &header.id;
        ensure!(
            manifest.has_snapshot(),
            "backup {id} is of a cluster in an external database, and holds files alone"
        );
        ensure!(
            manifest.can_be_decrypted_with(&self.history),
            "backup {id} needs the k3s token that it was made with, and this machine has another"
        );
        let can_read_data = check_data_compatibility(&header.k3s, &self.installed_release).is_ok();
        let is_older_than_backup = Release::parse(&self.installed_release) < Release::parse(&header.k3s);
        if !can_read_data || (is_older_than_backup && !self.accepts_older_patch) {
            RESTORED_RELEASE.replace(&self.paths.state_dir, &header.k3s)?;
            bail!(NeedsRelease(header.k3s.clone()));
        }
        Ok(())
    }

    /// Writes the snapshot from which k3s restores, without the Nodes of lost machines.
    fn write_snapshot(&self, source: &Path, target: &Path) -> anyhow::Result<()> {
        let mut gone_nodes = self.terms.gone_nodes.clone();
        let members = snapshot::list_members(source)?;
        // A former agent that restores its cluster keeps its own Node, for the labels and taints. Its node password
        // is new, so the Secret with the old one is still left out.
        let kept_node = self.former_node.as_deref().filter(|name| !members.contains(*name));
        if self.terms.forgets_members {
            gone_nodes.extend(members);
        }
        let is_kept = |key: &[u8]| kept_node.is_some() && snapshot::name_of_node(key) == kept_node;
        let is_left_out = |key: &[u8]| {
            snapshot::is_stale_machine_key(key, |name| gone_nodes.contains(name)) && !is_kept(key)
        };
        // k3s encrypts its bootstrap data with the server password, which may have changed since the backup.
        let rekey = |entries| bootstrap::for_restore(entries, &[&self.passwords], &self.history);
        Ok(snapshot::prepare(source, target, &is_left_out, &snapshot::Objects::new(), &rekey)?)
    }

    /// Puts the snapshot and k3s's files in place, after removing what an earlier attempt left.
    fn place_backup(self, unpack_dir: &Path, header: &BackupHeader) -> anyhow::Result<()> {
        let target = snapshot_path(&self.paths, &self.backup);
        self.write_snapshot(&unpack_dir.join(SNAPSHOT), &target)?;
        let id = &header.id;
        tracing::warn!(id, "the cluster goes back to {}", describe_time(id).unwrap_or_default());

        let is_retry = fs::known_there(&self.files.log).into_result()?.is_some();
        discard::clear_for_restore(&self.paths, is_retry)?;
        fs::remove_synced(&self.files.log)?;
        self.configure_reset(unpack_dir, &target)?;

        let choice = Choice::Inherited(header.reserves_memory);
        if let Err(error) = memory_reserve::write_drop_in(&self.paths, K3sRole::Server, choice) {
            tracing::warn!("the kubelet's reserve of memory was not written: {error:#}");
        }
        Ok(())
    }

    /// Writes the files with which k3s restores the snapshot, under the settings of the backup in `unpack_dir`.
    fn configure_reset(&self, unpack_dir: &Path, snapshot: &Path) -> anyhow::Result<()> {
        let paths = &self.paths;
        let server = paths.data_dir.join("server");
        fs::create_directory(&server, 0o700)?;

        let checker = Checker { paths, env: Env::of_process(), flags: &self.flags, address: None };
        apply(&checker, revision::FILE.read(&unpack_dir.join("files")).into_result()?.as_ref())?;
        let backed_up = read_k3s_settings(&checker)?;
        let settings = backed_up.as_ref().unwrap_or(&self.settings);

        let spec = K3sSpec::founder(&self.node, settings, paths, &self.passwords)?
            .with_encryption(encryption::is_wanted(settings, paths));
        if spec.encrypts() {
            key_file::prepare_for_restore(paths, snapshot)?;
        }

        // Write k3s's own token file, because a reset on an empty machine ignores the token in the configuration.
        let token = Secret::new(format!("{}\n", self.passwords.server.expose()));
        place::put(&[WantedFile { path: server.join("token"), content: token, mode: 0o600 }])?;
        place::put(&reset::files(&spec, paths, &self.files, Some(snapshot), self.init))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_core::decide::testing::address;
    use muster_core::gossip::BackupClaim;
    use muster_core::identity::successor;
    use tokio::sync::watch;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    const BACKUP: &str = "20261218T210000Z-1a2b3c";
    const TOKEN: &str = "a-token-for-tests-0123456789abcdef";

    /// After damage an older backup takes this one's place, which a mere lack of the token must not cause.
    #[test]
    fn a_backup_counts_as_damaged_only_if_this_machine_has_its_token() {
        let root = tempfile::tempdir().unwrap();
        let (file, key) = (root.path().join("backup"), pack::testing::key(TOKEN));
        let is_damaged = || {
            unpack(BACKUP, &file, &key, &root.path().join("open"))
                .map_err(|error| error.is::<DamagedBackup>())
                .err()
        };
        let mut about = pack::testing::about(BACKUP, 0);

        pack::testing::backup(&file, &about, TOKEN, 100);
        assert_eq!(is_damaged(), None);
        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, bytes).unwrap();
        assert_eq!(is_damaged(), Some(true));

        let newer = successor::next(&Secret::new(TOKEN.to_owned()), [7; 32]).unwrap();
        about.token = pack::testing::key(newer.expose()).age();
        pack::testing::backup(&file, &about, newer.expose(), 100);
        assert_eq!(is_damaged(), Some(false));
    }

    #[test]
    fn a_backup_is_requested_only_from_live_machines_that_have_it() {
        for (newest, is_live, is_asked) in
            [(BACKUP, true, true), (BACKUP, false, false), ("other", true, false)]
        {
            let machine = Machine::new(Idle(|outside, request| {
                outside.write(format!("asked/{}", request.uri().host()?), "");
                Some(reply(404, ""))
            }));
            machine.call_engine(async |real, seen| {
                let mut view = (*seen.peers).clone();
                let peer = view.peers.values_mut().find(|peer| peer.claim.address == address(2)).unwrap();
                peer.live = is_live;
                peer.claim_mut().backup =
                    Some(BackupClaim { newest: newest.into(), ..BackupClaim::default() });
                real.peers.view = watch::channel(Arc::new(view)).1;

                assert_eq!(real.restore(BACKUP.into(), 1, RestoreTerms::default()).unwrap(), Outcome::Begun);
                tokio::time::sleep(Duration::from_secs(5)).await;
            });
            let asked =
                machine.with_story(|_, outside| [2, 3].map(|n| outside.has(format!("asked/{}", address(n)))));
            assert_eq!(asked, [is_asked, false], "{newest}, live: {is_live}");
        }
    }

    #[test]
    fn a_restore_is_final_without_a_bucket_only_if_it_makes_a_copy() {
        crate::engine::testing::with_engine(async |real, _| {
            for (folder, is_final) in [(Some("a cluster"), false), (None, true)] {
                assert_eq!(real.finalize_restore_right(BACKUP, folder).await == Outcome::Done, is_final);
                assert_eq!(real.reset.sealed_backup.as_deref(), is_final.then_some(BACKUP));
            }
        });
    }

    #[test]
    fn the_settings_of_a_backup_stay_only_once_its_cluster_is_approved() {
        crate::engine::testing::with_engine(async |real, seen| {
            for (data, stay) in [(Data::None, false), (seen.record.data.clone(), true)] {
                real.edit_record(|record| {
                    (record.certificate, record.data) = (seen.record.certificate.clone(), data)
                });
                real.reset.settings = Some(real.settings.k3s.clone());
                real.follow_restored_settings().unwrap();
                assert_eq!(real.reset.settings.is_some(), stay);
            }
        });
    }
}
