//! Follows the pods that this machine fails to start or to stop.

use std::collections::BTreeMap;

use muster_core::status::StatusOverduePod;
use muster_core::types::Instant;
use muster_kube::workloads::Workloads;

#[derive(Debug, Default)]
pub(crate) struct StuckPods {
    /// The UID of the newest pod that does not start.
    pub(crate) starting: Option<String>,
    /// Since when each has been seen past its grace period. The pod's own time would not do, because it may have
    /// been deleted while this machine was off.
    overdue_since: BTreeMap<String, Instant>,
    /// The time after the last check does not count, because the pod may be gone.
    checked_at: Instant,
}

impl StuckPods {
    pub(crate) fn record(&mut self, now: Instant, found: &Workloads) {
        self.checked_at = now;
        self.starting.clone_from(&found.stuck_pod);
        let with_time = |name: &String| (name.clone(), self.overdue_since.get(name).copied().unwrap_or(now));
        self.overdue_since = found.overdue_pods.iter().map(with_time).collect();
    }

    pub(crate) fn find_longest_overdue(&self) -> Option<StatusOverduePod> {
        let (name, since) = self.overdue_since.iter().min_by_key(|(_, since)| **since)?;
        Some(StatusOverduePod { name: name.clone(), seconds: (self.checked_at - *since).as_secs() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_overdue_from_the_first_check_that_finds_it_until_one_does_not() {
        let mut pods = StuckPods::default();
        let mut check = |second, names: &[&str]| {
            let overdue_pods = names.iter().map(|name| (*name).to_owned()).collect();
            let now = Instant::from_secs(second);
            pods.record(now, &Workloads { overdue_pods, ..Workloads::default() });
            pods.find_longest_overdue().map(|pod| (pod.name, pod.seconds))
        };

        assert_eq!(check(10, &["n/b"]), Some(("n/b".to_owned(), 0)));
        assert_eq!(check(40, &["n/a", "n/b"]), Some(("n/b".to_owned(), 30)));
        assert_eq!(check(70, &["n/a"]), Some(("n/a".to_owned(), 30)));
        assert_eq!(check(100, &[]), None);
    }
}
