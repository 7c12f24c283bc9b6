//! An upgrade is finished only when k3s's Helm jobs are. They bring the release's Traefik.
//!
//! A job may fail for as long as an older server lacks its chart. So it counts only when all servers run the
//! release. It then holds the agents and the command, and rolls nothing back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::gossip::Unwell;

/// How the names of jobs begin in the list of workloads.
pub const PREFIX: &str = "job ";
const REPORT_AFTER: Duration = Duration::from_secs(90);

#[derive(Debug, Default)]
pub(super) struct HelmJobs {
    is_upgrading: bool,
    servers_agree: bool,
    unfinished: Option<String>,
    waiting_since: Option<Duration>,
}

impl HelmJobs {
    pub(super) fn observe(&mut self, has_new_release: bool, servers_agree: bool) {
        self.is_upgrading |= has_new_release;
        self.servers_agree = servers_agree;
    }

    /// Takes whether each job has finished, and returns those to remember. A job that has never finished holds
    /// nothing back.
    pub(super) fn record(
        &mut self,
        now: Duration,
        mut jobs: BTreeMap<String, bool>,
        finished_before: &BTreeSet<String>,
    ) -> Vec<String> {
        jobs.retain(|name, is_finished| *is_finished || finished_before.contains(name));
        self.unfinished = jobs.iter().find(|(_, is_finished)| !**is_finished).map(|(name, _)| name.clone());

        if self.servers_agree && self.unfinished.is_none() {
            self.is_upgrading = false;
        }
        let waits = self.is_upgrading && self.servers_agree;
        self.waiting_since = waits.then(|| self.waiting_since.unwrap_or(now));

        jobs.into_keys().collect()
    }

    pub(super) fn find_obstacle(&self, now: Duration) -> Option<Unwell> {
        let waited = now.saturating_sub(self.waiting_since?);
        let cause = format!("{} has not finished since the upgrade", self.unfinished.as_ref()?);

        Some(Unwell { cause, lasts: waited >= REPORT_AFTER })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_that_finished_before_holds_only_the_end_of_an_upgrade() {
        let mut helm = HelmJobs::default();
        let mut holds = |has_new_release, servers_agree, is_finished| {
            let jobs = [("job traefik".to_owned(), is_finished), ("job broken".to_owned(), false)];
            helm.observe(has_new_release, servers_agree);
            helm.record(Duration::ZERO, jobs.into(), &["job traefik".to_owned()].into());
            helm.find_obstacle(Duration::ZERO).is_some()
        };

        assert!(!holds(false, true, false), "there is no upgrade");
        assert!(!holds(true, false, false), "the other servers must follow first");
        assert!(holds(false, true, false));
        assert!(!holds(false, true, true));
        assert!(!holds(false, true, false), "the upgrade is over");
    }
}
