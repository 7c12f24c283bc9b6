//! Restores a backup as a provisional cluster: fetches it, checks it, and hands it to k3s's reset. Like every
//! provisional cluster, it counts only once a certificate is chosen.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{bail, ensure};

use crate::backup::pack::{self, SNAPSHOT};
use crate::backup::store::{ClaimResult, Restorer, Store};
use crate::backup::{Finder, snapshot};
use crate::config::sources::revision;
use crate::decide::K3sWanted;
use crate::edge::fs;
use crate::engine::Real;
use crate::engine::recover::{NeedsRelease, Taken, restore_files, start};
use crate::engine::state_files::RESTORED_RELEASE;
use crate::engine::{Outcome, requests};
use crate::founding::OpenRequest;
use crate::k3s::Paths;
use crate::k3s::config::place;
use crate::k3s::config::render::WantedFile;
use crate::k3s::config::spec::Passwords;
use crate::k3s::data::reset::{self, ResetFiles, restored, unfinished};
use crate::k3s::etcd::bootstrap;
use crate::k3s::passwords::PasswordHistory;
use crate::k3s::step::{Release, step};
use crate::types::{Secret, lock};

/// The inputs of a restore.
struct RestoreJob {
    backup: String,
    finder: Finder,
    peers: Vec<SocketAddr>,
    me: Restorer,
    heard: BTreeSet<String>,
    replaces: Option<String>,
    /// Whether an operator requested it. It then proceeds even if the store cannot rule out a concurrent
    /// restore.
    asked: bool,
    passwords: Passwords,
    history: PasswordHistory,
    /// The installed release of k3s.
    k3s: String,
    accepts_older_patch: bool,
    paths: Paths,
    files: ResetFiles,
    /// The files for the reset: without `secrets-encryption`, and with it.
    rendered: [Vec<WantedFile>; 2],
    encrypts: bool,
}

impl Real {
    /// Takes the right to restore in the store, fetches the backup, and has k3s create a cluster from it.
    pub(crate) fn restore(&mut self, backup: String, ballot: u64) -> anyhow::Result<Outcome> {
        let Some(finder) = self.backups.finder() else {
            return Ok(Outcome::Refused("a machine with a worker token cannot open backups".to_owned()));
        };
        let Some(spec) = self.spec(&K3sWanted::Provisional)? else {
            return Ok(Outcome::Refused("there is no configuration for a server".to_owned()));
        };
        if self.reset.runs() {
            return Ok(Outcome::AlreadySo);
        }
        let request =
            requests::read::<OpenRequest>(&self.settings.run_dir).assume_absent("nobody has then allowed it");
        let heard = lock(&self.ledger).record().heard.iter().map(|id| id.as_str().to_owned()).collect();
        let view = self.view.borrow().clone();
        let has = |peer: &&crate::gossip::Peer| {
            peer.live && peer.claim.backup.as_ref().is_some_and(|backups| backups.newest == backup)
        };
        let files = restore_files(&self.k3s.paths, ballot);
        let at = |peer: &crate::gossip::Peer| SocketAddr::new(peer.claim.address, self.settings.gossip_port);
        let snapshot = restored(&self.k3s.paths, &backup);
        let job = RestoreJob {
            peers: view.peers.values().filter(has).map(at).collect(),
            me: self.restorer(),
            heard,
            asked: request.is_some() || view.live().any(|claim| claim.door.opened),
            replaces: request.and_then(|request| request.replaces),
            passwords: self.k3s.passwords.clone(),
            history: self.k3s.history.clone(),
            k3s: self.k3s.version(),
            accepts_older_patch: self.reset.accepts_older_patch,
            rendered: [false, true].map(|encrypts| {
                let spec = spec.clone().with_encryption(encrypts);
                reset::files(&spec, &self.k3s.paths, &files, Some(&snapshot), self.k3s.init.kind())
            }),
            encrypts: spec.encrypts(),
            paths: self.k3s.paths.clone(),
            backup,
            finder,
            files,
        };
        let init = Arc::clone(&self.k3s.init);
        self.reset.begin(&self.wake, async move {
            let log = job.files.log.clone();
            if unfinished::finish_reset(job.paths.data_dir.clone(), log.clone()).await? {
                return Ok(());
            }

            job.prepare().await?;
            start(init.as_ref(), &log).await
        });
        Ok(Outcome::Begun)
    }

    /// This machine as a nominee.
    fn restorer(&self) -> Restorer {
        let ballot = lock(&self.ledger).record().ballot_counter;
        Restorer {
            node: self.node.id.as_str().to_owned(),
            name: self.node.name.clone(),
            ballot,
            sealed: false,
        }
    }

    /// Makes the right to restore final, once the cluster serves here and before anybody votes for it.
    pub(crate) async fn seal(&mut self, backup: &str) -> Outcome {
        let store = self.backups.finder().and_then(|finder| finder.store);
        let done = match store {
            Some(store) => seal(&store, backup, &self.restorer()).await,
            None => Ok(()),
        };
        self.reset.restorer = done.as_ref().err().and_then(Taken::by);
        match done {
            Ok(()) => {
                self.reset.sealed = Some(backup.to_owned());
                self.wake.notify_one();
                Outcome::Done
            }
            Err(cause) => Outcome::failed(cause),
        }
    }
}

async fn seal(store: &Store, backup: &str, me: &Restorer) -> anyhow::Result<()> {
    let all = store.list().await?;
    let Some(stored) = all.iter().find(|one| one.id == backup) else { return Ok(()) };
    match store.seal(&stored.cluster, me).await? {
        ClaimResult::Ours | ClaimResult::Untold => Ok(()),
        ClaimResult::By(other) => bail!(Taken(other.name)),
    }
}

impl RestoreJob {
    async fn prepare(self) -> anyhow::Result<()> {
        if let Some(store) = self.finder.store.clone() {
            self.take_right(&store).await?;
        }
        let scratch = self.finder.backup_dir.scratch_dir()?;
        let file = self.finder.find(&self.backup, &self.peers, scratch.path()).await?;
        tokio::task::spawn_blocking(move || self.lay_out(&scratch, &file)).await?
    }

    /// Keeps two halves of a partitioned network from both restoring the cluster.
    async fn take_right(&self, store: &Store) -> anyhow::Result<()> {
        let all = store.list().await?;
        // No other machine can restore a backup that exists only here.
        let Some(stored) = all.iter().find(|one| one.id == self.backup) else { return Ok(()) };
        let claimed = store.claim(&stored.cluster, &self.me, &self.heard, self.replaces.as_deref()).await;
        match claimed? {
            ClaimResult::Ours => Ok(()),
            ClaimResult::Untold if self.asked => {
                Ok(store.claim_for_operator(&stored.cluster, &self.me).await?)
            }
            ClaimResult::Untold => bail!(
                "this store cannot tell whether another machine does the same. Run muster recover --from \
                 latest instead"
            ),
            ClaimResult::By(other) => bail!(Taken(other.name)),
        }
    }

    /// Puts the snapshot and k3s's files in place, after removing what an earlier attempt left.
    fn lay_out(self, scratch: &tempfile::TempDir, file: &std::path::Path) -> anyhow::Result<()> {
        let room = scratch.path().join("open");
        fs::create_directory(&room, 0o700)?;
        let (about, manifest) = pack::open(file, &self.finder.key, Some(&room))?;
        let id = &about.id;
        ensure!(*id == self.backup, "the file of backup {} holds {id}", self.backup);
        ensure!(
            manifest.has_cluster(),
            "backup {id} is of a cluster in an external database, and holds files alone"
        );
        ensure!(
            manifest.opens_with(&self.history),
            "backup {id} needs the k3s token that it was made with, and this machine has another"
        );
        let is_behind = Release::parse(&self.k3s) < Release::parse(&about.k3s);
        if step(&about.k3s, &self.k3s).is_err() || is_behind && !self.accepts_older_patch {
            RESTORED_RELEASE.replace(&self.paths.state_dir, &about.k3s)?;
            bail!(NeedsRelease(about.k3s));
        }
        // The machines in the backup are gone.
        let target = restored(&self.paths, &self.backup);
        let rekey = |entries| bootstrap::for_restore(entries, &[&self.passwords], &self.history);
        snapshot::prepare(&room.join(SNAPSHOT), &target, &snapshot::is_of_a_machine, &rekey)?;
        let server = self.paths.data_dir.join("server");
        fs::remove_tree(&server)?;
        fs::remove_synced(&self.files.log)?;
        fs::create_directory(&server, 0o700)?;
        // The other settings of the backup apply once the cluster serves. It cannot serve without this one.
        let revisions = revision::FILE.read(&room.join("files")).into_result()?;
        let flag = revisions
            .as_ref()
            .and_then(|all| all.in_force().values.get("k3s.server-config.secrets-encryption"));
        let encrypts = self.encrypts || flag.is_some_and(|flag| *flag == true);
        if encrypts {
            crate::k3s::secrets::key_file::before_restore(&self.paths, &target)?;
        }
        // k3s takes no token from its configuration for a reset on an empty machine.
        let token = Secret::new(format!("{}\n", self.passwords.server.expose()));
        let token = WantedFile { path: server.join("token"), content: token, mode: 0o600 };
        place::put(&[token])?;
        place::put(&self.rendered[usize::from(encrypts)])?;
        if let Some(revisions) = revisions {
            crate::revisions::REQUEST.replace(&self.paths.state_dir, &revisions)?;
        }
        Ok(())
    }
}
