//! Finds the kubelets that have missed a renewal of their Lease. Kubernetes notices that only after 50 s.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use muster_core::types::{Instant, chain};
use muster_kube::KubeReader;
use muster_sys::edge::clock;

/// How long a Lease must be unrenewed to count as overdue. A kubelet renews it every 10 s. A longer silence is left
/// out, because by then Muster's periodic list of all Nodes has found it.
const OVERDUE: Range<Duration> = Duration::from_secs(12)..Duration::from_secs(300);
/// The pause between two lists grows by this much for each Lease, so that a long list is read less often.
const PAUSE_PER_LEASE: Duration = Duration::from_millis(20);

struct Renewal {
    /// The Lease's `resourceVersion`, which each renewal changes.
    version: String,
    /// When this version was first seen, by this machine's clock, because the kubelet's clock may be wrong.
    first_seen_at: Instant,
}

#[derive(Default)]
pub struct KubeletLeases {
    renewals: BTreeMap<String, Renewal>,
    listed_at: Instant,
}

impl KubeletLeases {
    pub async fn refresh(&mut self, api: &KubeReader<'_>) {
        let now = clock::now();
        let count = u32::try_from(self.renewals.len()).unwrap_or(u32::MAX);
        if now < self.listed_at + PAUSE_PER_LEASE * count {
            return;
        }

        match api.list_kubelet_leases().await {
            Ok(versions) => self.record_versions(versions, now),
            Err(error) => {
                tracing::debug!(error = %chain(&error), "the kubelets' Leases were not listed");
                self.renewals.clear();
            }
        }
    }

    fn record_versions(&mut self, versions: BTreeMap<String, String>, now: Instant) {
        self.listed_at = now;
        self.renewals.retain(|name, renewal| versions.get(name) == Some(&renewal.version));

        for (name, version) in versions {
            self.renewals.entry(name).or_insert(Renewal { version, first_seen_at: now });
        }
    }

    /// Whether the last list had this Node's Lease, and the Lease had not missed a renewal.
    pub(crate) fn is_renewed(&self, name: &str) -> bool {
        self.renewals.get(name).is_some_and(|renewal| self.listed_at - renewal.first_seen_at < OVERDUE.start)
    }

    /// The names of at most `limit` overdue Nodes, preferring those that have stopped renewing most recently.
    pub fn list_overdue(&self, limit: usize) -> BTreeSet<String> {
        let measure_silence = |renewal: &Renewal| self.listed_at - renewal.first_seen_at;

        let mut overdue = Vec::from_iter(&self.renewals);
        overdue.retain(|(_, renewal)| OVERDUE.contains(&measure_silence(renewal)));
        overdue.sort_by_key(|(_, renewal)| measure_silence(renewal));
        overdue.into_iter().take(limit).map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    #[test]
    fn a_kubelet_is_overdue_from_a_missed_renewal_until_it_renews_or_the_census_takes_over() {
        let mut leases = KubeletLeases::default();
        let mut find_overdue = |seconds, a: &str, b: &str| {
            let versions = [("a".to_owned(), a.to_owned()), ("b".to_owned(), b.to_owned())];
            leases.record_versions(versions.into(), Instant::from_secs(seconds));
            leases.list_overdue(1).pop_first()
        };

        assert_eq!(find_overdue(100, "1", "2"), None);
        assert_eq!(find_overdue(111, "1", "3"), None);
        assert_eq!(find_overdue(112, "1", "3").as_deref(), Some("a"));
        assert_eq!(find_overdue(123, "1", "3").as_deref(), Some("b"), "an older silence hides no new one");
        assert_eq!(find_overdue(124, "1", "4").as_deref(), Some("a"));
        assert_eq!(find_overdue(400, "1", "5"), None);
    }

    #[test]
    fn the_kubelet_that_stops_renewing_is_found_and_a_failed_list_accuses_nobody() {
        let machine = Machine::new(Idle(|outside, _| outside.has("down").then(|| reply(500, "no leader"))));
        let renew = |node: &str| {
            let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}");
            machine.with_story(|_, outside| outside.api.put(&path, serde_json::json!({})));
        };
        let mut leases = KubeletLeases::default();
        let mut list_after = |pause| {
            machine.call_api(async |api| {
                tokio::time::sleep(pause).await;
                leases.refresh(api).await;
            });
            Vec::from_iter(leases.list_overdue(9))
        };

        renew("node2");
        renew("node3");
        assert!(list_after(Duration::ZERO).is_empty());
        renew("node2");
        assert_eq!(list_after(OVERDUE.start), ["node3"]);

        machine.with_story(|_, outside| outside.write("down", ""));
        assert_eq!(list_after(Duration::ZERO), ["node3"], "it is too early for another list");
        assert!(list_after(Duration::from_secs(1)).is_empty());
    }
}
