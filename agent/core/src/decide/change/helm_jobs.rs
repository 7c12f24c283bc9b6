//! Makes an upgrade of k3s wait for k3s's Helm jobs, which install the new release's Traefik.
//!
//! A job may fail for as long as an older server lacks its chart, so jobs are judged only once all servers run the
//! release. An unfinished job then delays the agents' upgrade and `muster upgrade`, but causes no rollback.
//!
//! The trial saves a list of the workloads that have run here. Two kinds of entry are added to that list, so that the
//! wait outlasts a restart: each job that has ever finished, and the last release with which all jobs finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::gossip::Unhealthy;
use crate::types::Instant;

/// How the names of jobs begin in the list of workloads.
pub const PREFIX: &str = "job ";
/// How the entry begins that names the last release whose jobs have finished.
const FINISHED_WITH: &str = "jobs finished with ";
const REPORT_AFTER: Duration = Duration::from_secs(90);
/// k3s deletes a job before it creates the next. One that is missing for longer was removed on purpose.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Releases {
    /// The release of k3s that runs here now.
    pub(super) running: Option<String>,
    /// The last release that has passed the health checks here.
    pub(super) last_healthy: Option<String>,
    /// Whether all other servers run `running` too.
    pub(super) servers_agree: bool,
}

#[derive(Debug, Default)]
pub(super) struct HelmJobs {
    pub(super) releases: Releases,
    unfinished_job: Option<String>,
    missing_since: Option<Instant>,
    waiting_since: Option<Instant>,
}

impl HelmJobs {
    /// Records the `jobs` (name, and whether it has finished), and returns their entries for the next version of the
    /// `saved` list. A job that has never finished, not even before the upgrade, is ignored.
    pub(super) fn record(
        &mut self,
        now: Instant,
        mut jobs: BTreeMap<String, bool>,
        saved: &BTreeSet<String>,
    ) -> Vec<String> {
        jobs.retain(|name, is_finished| *is_finished || saved.contains(name));
        self.add_missing_jobs(now, &mut jobs, saved);
        self.unfinished_job =
            jobs.iter().find(|(_, is_finished)| !**is_finished).map(|(name, _)| name.clone());

        let finished_release = self.find_finished_release(saved).map(str::to_owned);
        let Releases { running, servers_agree, .. } = &self.releases;
        let is_upgrading = running.is_some() && finished_release.is_some() && *running != finished_release;
        if is_upgrading && *servers_agree {
            self.waiting_since.get_or_insert(now);
        } else {
            self.waiting_since = None;
        }

        if jobs.is_empty() {
            return Vec::new();
        }
        let marker = finished_release.map(|release| format!("{FINISHED_WITH}{release}"));
        jobs.into_keys().chain(marker).collect()
    }

    /// The last release with which all jobs have finished. If none is saved, it is the last healthy release.
    fn find_finished_release<'a>(&'a self, saved: &'a BTreeSet<String>) -> Option<&'a str> {
        let Releases { running, last_healthy, servers_agree } = &self.releases;
        let are_jobs_done = *servers_agree && self.unfinished_job.is_none();
        if are_jobs_done && running.is_some() {
            return running.as_deref();
        }
        saved.iter().find_map(|entry| entry.strip_prefix(FINISHED_WITH)).or(last_healthy.as_deref())
    }

    /// A saved job that no longer exists counts as unfinished for `RECREATE_TIMEOUT`, as k3s may be recreating it.
    fn add_missing_jobs(
        &mut self,
        now: Instant,
        jobs: &mut BTreeMap<String, bool>,
        saved: &BTreeSet<String>,
    ) {
        let since = self.missing_since.take().unwrap_or(now);
        if now - since >= RECREATE_TIMEOUT {
            return;
        }

        for name in saved {
            if name.starts_with(PREFIX) && !jobs.contains_key(name) {
                jobs.insert(name.clone(), false);
                self.missing_since = Some(since);
            }
        }
    }

    pub(super) fn find_obstacle(&self, now: Instant) -> Option<Unhealthy> {
        let waiting_since = self.waiting_since?;
        let job = self.unfinished_job.as_ref()?;

        let cause = format!("{job} has not finished since the upgrade");
        Some(Unhealthy { cause, is_persistent: now - waiting_since >= REPORT_AFTER })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Server {
        helm: HelmJobs,
        saved: BTreeSet<String>,
        now: Instant,
    }

    impl Server {
        fn before_upgrade() -> Self {
            let mut server = Self { helm: HelmJobs::default(), saved: BTreeSet::new(), now: Instant::ZERO };
            assert!(!server.holds("old", true, Some(true)));
            server
        }

        fn holds(&mut self, release: &str, servers_agree: bool, is_finished: Option<bool>) -> bool {
            let mut jobs = BTreeMap::from([("job broken".to_owned(), false)]);
            jobs.extend(is_finished.map(|is_finished| ("job traefik".to_owned(), is_finished)));

            self.helm.releases =
                Releases { running: Some(release.into()), last_healthy: Some(release.into()), servers_agree };
            self.saved = self.helm.record(self.now, jobs, &self.saved).into_iter().collect();
            self.helm.find_obstacle(self.now).is_some()
        }
    }

    #[test]
    fn a_job_that_finished_before_holds_only_the_end_of_an_upgrade() {
        let mut server = Server::before_upgrade();

        assert!(!server.holds("old", true, Some(false)), "there is no upgrade");
        assert!(!server.holds("new", false, Some(true)));
        assert!(!server.holds("new", false, Some(false)), "the other servers must follow first");
        assert!(server.holds("new", true, Some(false)));

        server.helm = HelmJobs::default();
        assert!(server.holds("new", true, Some(false)), "a restart does not end the wait");
        assert!(!server.holds("new", true, Some(true)));
        assert!(!server.holds("new", true, Some(false)), "the upgrade is over");
    }

    #[test]
    fn a_job_that_is_replaced_holds_and_one_that_is_removed_does_not() {
        let mut server = Server::before_upgrade();
        assert!(server.holds("new", true, None) && server.holds("new", true, Some(false)));

        server.now += RECREATE_TIMEOUT;
        assert!(server.holds("new", true, None));

        server.now += RECREATE_TIMEOUT;
        assert!(!server.holds("new", true, None) && server.saved.is_empty());
    }
}
