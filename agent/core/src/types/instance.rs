//! Identifies a machine by its cloud instance ID, and tracks whether the cloud has terminated that instance.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Instant;

/// How long an instance must stay unlisted to count as terminated, because AWS may not list a new one at first.
const UNLISTED_PERIOD: Duration = Duration::from_secs(300);
/// A "series" is an unbroken run of `Unlisted` answers for one instance. Once it is this long, it is remembered while
/// the instance is not being looked up: see [`InstancesSeen::retain`].
const MIN_SERIES_TO_KEEP: Duration = Duration::from_secs(15);
/// How long after its last answer such a series is remembered.
const SERIES_RETENTION: Duration = Duration::from_secs(180);
/// Placeholders for [`Instance::scope`]: for a machine whose instance is unknown, and for one outside any cloud.
const UNIDENTIFIED: &str = "unidentified";
const WITHOUT_CLOUD: &str = "machine";

/// A cloud's ID of a machine, written as `SCOPE ID`. Unlike a name or an address, it is never reused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Instance(Box<str>);

impl Instance {
    pub fn new(scope: &str, id: &str) -> Self {
        Self(format!("{scope} {id}").into())
    }

    pub fn unidentified(name: &str) -> Self {
        Self::new(UNIDENTIFIED, name)
    }

    /// Identifies a machine outside a cloud, by Muster's identity on its disk and the UID of its Node.
    pub fn without_cloud(identity: &str, node_uid: &str) -> Self {
        Self::new(WITHOUT_CLOUD, &format!("{identity}/{node_uid}"))
    }

    pub fn is_without_cloud(&self) -> bool {
        self.scope() == WITHOUT_CLOUD
    }

    /// Whether these are certainly different machines. Outside a cloud, both the identity and the UID must differ,
    /// because a machine keeps its disk when only its Node is deleted, or only Muster is installed again.
    pub fn is_other_than(&self, other: &Self) -> bool {
        if self.is_without_cloud() && other.is_without_cloud() {
            // Each ID is `identity/uid`.
            let mut part_pairs = self.id().split('/').zip(other.id().split('/'));
            return part_pairs.all(|(ours, theirs)| ours != theirs);
        }
        let are_both_in_cloud = !self.is_without_cloud() && !other.is_without_cloud();
        are_both_in_cloud && self != other
    }

    pub fn is_unidentified(&self) -> bool {
        self.scope() == UNIDENTIFIED
    }

    /// The cloud, with the account and region in which the ID is valid. An API reports the machines of every
    /// other scope as missing.
    pub fn scope(&self) -> &str {
        self.0.split_once(' ').map_or("", |(scope, _)| scope)
    }

    pub fn id(&self) -> &str {
        self.0.split_once(' ').map_or("", |(_, id)| id)
    }
}

impl From<&str> for Instance {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

/// A cloud's answer about one instance ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceStatus {
    /// It runs, or may be started again.
    Exists,
    Terminated,
    /// The API does not find it. AWS answers so for an instance that was terminated some time ago, and for a new one.
    Unlisted,
}

/// The results of looking instances up by their IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstancesSeen {
    /// This machine's instance, by the cloud's metadata service.
    pub own: Option<Instance>,
    /// The latest answer for each instance. An instance without an entry is unknown.
    pub statuses: BTreeMap<Instance, InstanceStatus>,
    /// Why the last lookup failed.
    pub failure: Option<String>,
    /// The times of the first and the last answer in each instance's current series of `Unlisted` answers.
    unlisted: BTreeMap<Instance, Range<Instant>>,
}

impl InstancesSeen {
    pub fn record(&mut self, instance: Instance, status: InstanceStatus, now: Instant) {
        if status == InstanceStatus::Unlisted {
            self.unlisted.entry(instance.clone()).or_insert(now..now).end = now;
        } else {
            self.unlisted.remove(&instance);
        }
        self.statuses.insert(instance, status);
    }

    /// Forgets the instances that are no longer looked up, except those in a recent series of "unlisted" answers.
    /// A server looks up no instance while its Kubernetes API is briefly down. If that happened every few minutes
    /// and reset the series, no series would ever reach `UNLISTED_PERIOD`.
    pub fn retain(&mut self, is_wanted: impl Fn(&Instance) -> bool, now: Instant) {
        let is_recent_series = |times: &Range<Instant>| {
            times.end >= times.start + MIN_SERIES_TO_KEEP && now < times.end + SERIES_RETENTION
        };

        self.unlisted.retain(|instance, times| is_wanted(instance) || is_recent_series(times));
        self.statuses.retain(|instance, _| is_wanted(instance) || self.unlisted.contains_key(instance));
    }

    pub fn unlisted_for(&self, instance: &Instance) -> Duration {
        self.unlisted.get(instance).map_or(Duration::ZERO, |times| times.end - times.start)
    }

    pub fn is_terminated(&self, instance: &Instance) -> bool {
        self.statuses.get(instance) == Some(&InstanceStatus::Terminated)
            || self.unlisted_for(instance) >= UNLISTED_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_that_is_not_found_is_terminated_only_once_that_has_lasted() {
        let instance = Instance::new("aws", "i-1");
        let mut seen = InstancesSeen::default();
        let mut ends = |status, seconds| {
            seen.record(instance.clone(), status, Instant::from_secs(seconds));
            seen.is_terminated(&instance)
        };

        assert!(!ends(InstanceStatus::Unlisted, 1_000));
        assert!(!ends(InstanceStatus::Exists, 1_100));
        assert!(!ends(InstanceStatus::Unlisted, 1_300));
        assert!(!ends(InstanceStatus::Unlisted, 1_599));
        assert!(ends(InstanceStatus::Unlisted, 1_600));
    }

    #[test]
    fn a_short_pause_in_the_question_does_not_restart_a_long_series() {
        let instance = Instance::new("aws", "i-1");
        let ends = |last_answer: u64, pause_ends: u64| {
            let mut seen = InstancesSeen::default();
            for seconds in [0, last_answer] {
                seen.record(instance.clone(), InstanceStatus::Unlisted, Instant::from_secs(seconds));
            }
            seen.retain(|_| false, Instant::from_secs(pause_ends));
            seen.record(instance.clone(), InstanceStatus::Unlisted, Instant::from_secs(300));
            seen.is_terminated(&instance)
        };

        assert!(ends(200, 210));
        assert!(!ends(100, 290));
        assert!(!ends(5, 10));
    }
}
