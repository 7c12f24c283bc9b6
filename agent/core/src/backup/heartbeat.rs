//! The heartbeat that servers write to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{CaHash, ClusterId, Instance};

/// Servers write a heartbeat every minute, so a server that the roster lacks would have replaced it by then.
pub const HEARTBEAT_SILENCE: Duration = Duration::from_secs(90);

/// Every machine that may hold the cluster's data. A server's own list of voters may be old, so the proof of a
/// loss rests on this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub cluster: ClusterId,
    /// Muster 0.4.0 writes neither this nor the era.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<CaHash>,
    #[serde(default)]
    pub era: u64,
    /// The number of the cluster's latest recovery.
    pub recovery: u64,
    /// The name of each server, including those that are joining. Empty if the cluster has no cloud.
    pub servers: BTreeMap<Instance, String>,
    /// The silent servers. Only Muster 0.4.0 reads this, and does not recover by itself on them.
    #[serde(default)]
    pub behind: BTreeSet<String>,
}

/// The last heartbeat in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// By the store's clock.
    pub age: Duration,
    /// In seconds since 1970.
    pub written_unix: i64,
    /// Older programs may write none.
    pub roster: Option<Roster>,
}

/// A cluster's place in its folder of the store. Only the first cluster writes the heartbeat that restores
/// follow. A second one writes its own, so that both know of each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    First {
        second: Option<ClusterId>,
    },
    Second {
        first: ClusterId,
    },
    /// Another cluster has just written the heartbeat, and may have ended since.
    Undecided,
}

impl Roster {
    /// `watched` is how long this server has been reading the two heartbeats.
    pub fn find_standing(
        &self,
        first: Option<&Heartbeat>,
        second: Option<&Heartbeat>,
        watched: Duration,
    ) -> Standing {
        // A second cluster stays second, also while the first one has scaled to zero.
        let was_second = second.and_then(|last| last.roster.as_ref()).is_some_and(|last| last.ca == self.ca);

        if let Some((other, age)) = self.find_rival(first).filter(|(other, _)| other.ca.is_some()) {
            let is_same_line = other.ca == self.ca;
            let is_fresh = age < HEARTBEAT_SILENCE;
            let loses =
                if is_same_line { other.era >= self.era } else { was_second || is_fresh && age < watched };
            if loses {
                return Standing::Second { first: other.cluster.clone() };
            }
            if is_fresh && !is_same_line {
                return Standing::Undecided;
            }
        }

        let second = self.find_rival(second).filter(|(_, age)| *age < 2 * HEARTBEAT_SILENCE);
        Standing::First { second: second.map(|(other, _)| other.cluster.clone()) }
    }

    fn find_rival<'a>(&self, heartbeat: Option<&'a Heartbeat>) -> Option<(&'a Roster, Duration)> {
        let heartbeat = heartbeat?;
        Some((heartbeat.roster.as_ref().filter(|other| other.cluster != self.cluster)?, heartbeat.age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roster(line: u8, era: u8) -> Roster {
        Roster {
            cluster: ClusterId::from_digest(&[10 * line + era; 32]),
            ca: Some(CaHash::from_digest(&[line; 32])),
            era: era.into(),
            recovery: 0,
            servers: BTreeMap::new(),
            behind: BTreeSet::new(),
        }
    }

    fn written(roster: &Roster, seconds: u64) -> Heartbeat {
        Heartbeat { age: Duration::from_secs(seconds), written_unix: 0, roster: Some(roster.clone()) }
    }

    const WATCHED: Duration = Duration::from_secs(30);
    const ALONE: Standing = Standing::First { second: None };

    #[test]
    fn two_clusters_in_one_folder_learn_of_each_other_and_the_first_stays_first() {
        let (blue, green) = (roster(1, 1), roster(2, 1));
        let behind_blue = Standing::Second { first: blue.cluster.clone() };

        assert_eq!(green.find_standing(Some(&written(&blue, 40)), None, WATCHED), Standing::Undecided);
        assert_eq!(green.find_standing(Some(&written(&blue, 10)), None, WATCHED), behind_blue);

        let (night, second) = (written(&blue, 36_000), written(&green, 60));
        assert_eq!(green.find_standing(Some(&night), Some(&second), WATCHED), behind_blue);
        assert_eq!(
            blue.find_standing(Some(&night), Some(&second), WATCHED),
            Standing::First { second: Some(green.cluster) }
        );
    }

    #[test]
    fn a_successor_takes_the_heartbeat_over_and_its_predecessor_never_does() {
        let (old, restored, new) = (roster(1, 1), roster(1, 2), roster(2, 1));

        assert_eq!(restored.find_standing(Some(&written(&old, 1)), None, WATCHED), ALONE);
        assert_eq!(new.find_standing(Some(&written(&old, 90)), None, 10 * WATCHED), ALONE);
        assert_eq!(
            old.find_standing(Some(&written(&restored, 36_000)), None, WATCHED),
            Standing::Second { first: restored.cluster }
        );
    }
}
