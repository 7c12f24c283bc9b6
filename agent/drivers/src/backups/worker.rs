//! Runs one backup step: it prunes, makes, copies, tests or uploads a backup, which may take minutes. A
//! `Certificate` is the cluster's birth certificate, not a TLS certificate.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use muster_backup::dir::verify_backup;
use muster_backup::{BackupMaker, Finder, Reason, drill, exchange, pack};
use muster_core::backup::FolderRole;
use muster_core::config::Settings;
use muster_core::founding::Certificate;
use muster_core::types::{ClusterId, Rule};
use muster_k3s::service::logtext;
use muster_policies::backups::RoutineStep;
use muster_sys::edge::systemd::Init;
use muster_sys::edge::{clock, fs};
use tokio::task::spawn_blocking;

pub(super) struct Worker {
    pub(super) settings: Settings,
    pub(super) maker: BackupMaker,
    pub(super) finder: Finder,
    pub(super) init: Arc<dyn Init>,
}

/// The result of a step, with its failure if there is one.
pub(super) enum Finished {
    /// The names of the files that are left.
    Pruned(Vec<String>),
    /// On failure: the cause, and the troubleshooting rule that explains it, if any.
    MadeOrCopied(Option<(String, Option<Rule>)>),
    Tested {
        failure: Option<String>,
        /// Whether the test may have failed only because this machine was overloaded.
        was_starved: bool,
    },
    Uploaded {
        id: String,
        failure: Option<String>,
    },
}

/// Logs a failure and returns its cause. It adds `Rule::K3sProxy` if the HTTP proxy configured for k3s is to blame,
/// as when etcd's HTTP gateway sends its requests for the local etcd through that proxy. No retry helps then.
fn log_and_classify(cause: &anyhow::Error) -> (String, Option<Rule>) {
    let cause = log_and_return(Rule::BackupFailed, format!("{cause:#}"));
    let rule = logtext::read(&cause).pop().map(|finding| finding.pattern.rule);
    (cause, rule.filter(|rule| *rule == Rule::K3sProxy))
}

fn log_and_return(rule: Rule, cause: String) -> String {
    tracing::warn!(%rule, "{cause}");
    cause
}

impl Worker {
    /// `recovery` is the number of the cluster's last recovery.
    pub(super) async fn run(
        &self,
        step: RoutineStep,
        certificate: &Certificate,
        recovery: u64,
        k3s_release: &str,
    ) -> Finished {
        let (cluster, backup_dir) = (&certificate.cluster_id, &self.finder.backup_dir);
        let made_or_copied =
            |result: anyhow::Result<()>| Finished::MadeOrCopied(result.as_ref().err().map(log_and_classify));
        match step {
            RoutineStep::Prune { keep } => {
                backup_dir.prune(&certificate.ca_hash, clock::wall_seconds(), keep.as_deref());
                Finished::Pruned(backup_dir.names())
            }
            RoutineStep::Make => {
                let made =
                    self.maker.make(&self.finder.http, certificate, k3s_release, Reason::Schedule).await;
                if let Ok(header) = &made {
                    tracing::info!(id = header.id, revision = header.revision, "backup made");
                }
                made_or_copied(made.map(drop).context("no backup could be made"))
            }
            RoutineStep::Copy { id, from } => {
                let copied = self.copy(&id, &from, cluster).await;
                made_or_copied(copied.with_context(|| format!("backup {id} could not be copied here")))
            }
            RoutineStep::Test { id, from } => self.test(&id, &from).await,
            RoutineStep::Upload { id, keep } => {
                let error = self.upload(&id, certificate, recovery, keep.as_deref()).await.err();
                let failure = error.map(|cause| log_and_return(Rule::BackupNotStored, format!("{cause:#}")));
                Finished::Uploaded { id, failure }
            }
        }
    }

    fn peer_endpoints(&self, from: &[IpAddr]) -> Vec<SocketAddr> {
        from.iter().map(|address| SocketAddr::new(*address, self.settings.gossip_port)).collect()
    }

    async fn copy(&self, id: &str, from: &[IpAddr], cluster: &ClusterId) -> anyhow::Result<()> {
        let mut last_error = anyhow!("no machine that answers has it");
        for at in self.peer_endpoints(from) {
            match self.copy_from(at, id, cluster).await {
                Ok(()) => {
                    tracing::info!(id, "backup copied from another machine");
                    return Ok(());
                }
                Err(cause) => last_error = cause,
            }
        }
        Err(last_error)
    }

    async fn copy_from(&self, at: SocketAddr, id: &str, cluster: &ClusterId) -> anyhow::Result<()> {
        let Finder { backup_dir, key, http, .. } = self.finder.clone();
        let scratch = backup_dir.scratch_dir()?;
        let file = scratch.path().join("backup");
        exchange::fetch(&http, at, id, &key, &backup_dir, fs::create_new(&file)?).await?;
        let (id, cluster) = (id.to_owned(), cluster.clone());
        let verify_and_save = move || -> anyhow::Result<()> {
            verify_backup(&file, &id, &cluster, &key)?;
            backup_dir.put(&id, &file)?;
            // The closure owns the scratch directory, so that it lasts until here even if the step is cancelled.
            drop(scratch);
            Ok(())
        };
        spawn_blocking(verify_and_save).await?
    }

    async fn test(&self, id: &str, from: &[IpAddr]) -> Finished {
        let peers = self.peer_endpoints(from);
        let result = drill::run(&self.settings, &self.finder, id, &peers, self.init.as_ref()).await;
        let was_starved = result.as_ref().is_err_and(|cause| cause.is::<drill::MachineTooBusy>());

        let failure = match result {
            Ok(drill::DrillResult { failed: Some(cause), .. }) => Some(log_and_return(
                Rule::DrillFailed,
                format!("backup {id} could not be restored in a test: {cause}"),
            )),
            Ok(drill::DrillResult { objects, seconds, .. }) => {
                tracing::info!(id, objects, seconds, "a backup was tested");
                None
            }
            Err(cause) => {
                tracing::info!(cause = format!("{cause:#}"), "this machine cannot test a backup now");
                // A test without a result fails only if the machine seemed overloaded, as a bad backup can look like
                // that. The message says "again", because it is shown only if the previous test has failed, too.
                if was_starved {
                    Some(format!("a test has failed again, so backup {id} may be bad, or {cause:#}"))
                } else {
                    None
                }
            }
        };
        Finished::Tested { failure, was_starved }
    }

    async fn upload(
        &self,
        id: &str,
        certificate: &Certificate,
        recovery: u64,
        keep: Option<&str>,
    ) -> anyhow::Result<()> {
        self.store_backup(id, certificate, recovery).await?;
        let store = self.finder.store.as_ref().context("there is no bucket")?;
        Ok(store.prune(&certificate.ca_hash, clock::wall_seconds(), keep).await?)
    }

    pub(super) async fn store_backup(
        &self,
        id: &str,
        certificate: &Certificate,
        recovery: u64,
    ) -> anyhow::Result<()> {
        let store = self.finder.store.as_ref().context("there is no bucket")?;
        let folder = store.read_folder(&certificate.cluster_id, &mut Default::default()).await?;
        // If this cluster is a copy of the one that owns the bucket's folder, its backups would pass for the owner's.
        if let FolderRole::Copy { owner } = folder.find_role(certificate, recovery) {
            bail!("the folder belongs to cluster {}", owner.short());
        }

        let path = self.finder.backup_dir.path(id).context("it has no name")?;
        store.upload(&pack::about(&path)?, &path).await?;
        self.finder.backup_dir.note_stored(id)?;
        tracing::info!(id, "backup put into the bucket");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_a_proxy_refuses_names_the_way_out() {
        let refused = anyhow!("etcd answers 503: Error while dialing: failed to do connect handshake");
        assert_eq!(log_and_classify(&refused).1, Some(Rule::K3sProxy));
        assert_eq!(log_and_classify(&anyhow!("no space left on device")).1, None);
    }
}
