//! Which machine makes the next backup, keeps a copy of it, or tests it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::backup::{DAY, HOUR, made_at};
use crate::gossip::{Claim, Role};
use crate::types::{ClusterId, NodeId, Phase};

/// How long the next server waits for the one before it.
const TAKEOVER_DELAY: Duration = Duration::from_secs(180);

/// How far a clock may be ahead. A backup with a later time does not count.
const MAX_CLOCK_LEAD: i64 = 600;

/// The backup state of one machine, which may be this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupHolder {
    pub id: NodeId,
    /// Its failure domain.
    pub zone: String,
    pub server: bool,
    /// Whether it is currently serving as a server.
    pub serves: bool,
    /// The newest complete backup on its disk, if any.
    pub newest: Option<String>,
    /// When it last tested a backup, in seconds since 1970.
    pub drilled: Option<i64>,
}

impl BackupHolder {
    /// Reads a machine's claim. None if it belongs to another cluster, or is an agent that keeps no backups.
    pub fn of(claim: &Claim, cluster: &ClusterId) -> Option<Self> {
        let said = claim.backup.as_ref()?;
        let newest = said.newest.as_str();
        let serves = claim.serves() && claim.phase == Phase::Serving;
        claim.is_of(cluster).then(|| Self {
            id: claim.owner.clone(),
            zone: claim.zone.clone(),
            server: claim.role == Role::Server,
            serves,
            newest: made_at(newest).map(|_| newest.to_owned()),
            drilled: said.drilled,
        })
    }
}

/// The newest backup across all machines. Ignores backups that a wrong clock dated into the future.
fn newest(all: &[BackupHolder], now_unix: i64) -> Option<&str> {
    let names = all.iter().filter_map(|one| one.newest.as_deref());
    let made = names.filter_map(|name| Some((made_at(name)?, name)));
    made.filter(|(at, _)| *at <= now_unix + MAX_CLOCK_LEAD).max().map(|(_, name)| name)
}

/// Whether this machine makes a backup now. `all` includes this machine. The servers take turns: if one makes
/// no backup, the next one does.
pub fn is_due(me: &NodeId, all: &[BackupHolder], every: Duration, now_unix: i64) -> bool {
    let mut serving: Vec<&NodeId> = all.iter().filter(|one| one.serves).map(|one| &one.id).collect();
    serving.sort();
    let Some(place) = serving.iter().position(|id| *id == me) else { return false };
    let Some(made) = newest(all, now_unix).and_then(made_at) else { return place == 0 };
    let wait = every.saturating_add(TAKEOVER_DELAY.saturating_mul(place as u32));
    now_unix.saturating_sub(made) >= i64::try_from(wait.as_secs()).unwrap_or(i64::MAX)
}

/// Whether this machine tests the newest backup now. One machine does so every week, agents first. If it
/// cannot, the next one does. `since` is the time when this machine began to check.
pub fn drills(me: &NodeId, all: &[BackupHolder], since_unix: i64, now_unix: i64) -> bool {
    if newest(all, now_unix).is_none() {
        return false;
    }
    let mut order: Vec<&BackupHolder> = all.iter().collect();
    order.sort_by_key(|one| (one.server, &one.id));
    let Some(place) = order.iter().position(|one| one.id == *me) else { return false };
    let last = all.iter().filter_map(|one| one.drilled).filter(|at| *at <= now_unix + MAX_CLOCK_LEAD).max();
    let due = last.map_or(since_unix + HOUR, |last| last + 7 * DAY);
    now_unix >= due + 6 * HOUR * place as i64
}

/// The backup that this machine fetches, and from whom. Agents come first, and machines in zones that have no
/// copy yet.
pub fn fetches<'a>(
    me: &NodeId,
    all: &'a [BackupHolder],
    copies: usize,
    now_unix: i64,
) -> Option<(&'a str, Vec<&'a NodeId>)> {
    let newest = newest(all, now_unix)?;
    let has = |one: &&BackupHolder| one.newest.as_deref() == Some(newest);
    let holders: Vec<&BackupHolder> = all.iter().filter(has).collect();
    let missing = (copies + 1).saturating_sub(holders.len());
    let zones: BTreeSet<&str> = holders.iter().map(|one| one.zone.as_str()).collect();
    let mut others: Vec<&BackupHolder> = all.iter().filter(|one| !has(one)).collect();
    others.sort_by_key(|one| (zones.contains(one.zone.as_str()), one.server, &one.id));
    let mine = others.iter().take(missing).any(|one| one.id == *me);
    mine.then(|| (newest, holders.into_iter().map(|one| &one.id).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::id;

    const NOW: i64 = 1_797_714_000;

    fn named(ago: i64) -> String {
        let at = time::OffsetDateTime::from_unix_timestamp(NOW - ago).unwrap();
        let (hour, minute, second) = at.to_hms();
        format!(
            "{}{:02}{:02}T{hour:02}{minute:02}{second:02}Z-010203",
            at.year(),
            u8::from(at.month()),
            at.day()
        )
    }

    fn holder(n: u8, zone: &str, server: bool, newest: Option<i64>) -> BackupHolder {
        BackupHolder {
            id: id(n),
            zone: zone.into(),
            server,
            serves: server,
            newest: newest.map(named),
            drilled: None,
        }
    }

    #[test]
    fn one_server_makes_it_and_the_next_one_steps_in() {
        let hour = Duration::from_secs(3_600);
        let due = |newest: Option<i64>| -> Vec<u8> {
            let mut all: Vec<BackupHolder> = (1..=3).map(|n| holder(n, "", true, None)).collect();
            all.push(holder(4, "", false, newest));
            let mut due: Vec<u8> = (1..=4).filter(|n| is_due(&id(*n), &all, hour, NOW)).collect();
            due.sort_by_key(|n| id(*n));
            due
        };
        let mut servers = [1, 2, 3];
        servers.sort_by_key(|n| id(*n));
        assert_eq!(due(None), servers[..1], "none yet");
        for (age, count) in [(0, 0), (3_599, 0), (3_600, 1), (3_779, 1), (3_780, 2), (3_960, 3)] {
            assert_eq!(due(Some(age)), servers[..count], "{age}");
        }
        // A clock that is a year ahead must not stop all backups.
        assert_eq!(due(Some(-30 * DAY)), servers[..1]);
    }

    #[test]
    fn two_others_fetch_it_first_those_of_other_zones_without_a_servers_work() {
        let all = [
            holder(1, "a", true, Some(10)),
            holder(2, "b", true, Some(4_000)),
            holder(3, "a", false, None),
            holder(4, "b", false, None),
            holder(5, "c", true, None),
        ];
        let fetching = |copies: usize| -> Vec<u8> {
            (1..=5).filter(|n| fetches(&id(*n), &all, copies, NOW).is_some()).collect()
        };
        assert_eq!(fetching(0), [0_u8; 0]);
        assert_eq!(fetching(1), [4]);
        assert_eq!(fetching(2).len(), 2);
        assert_eq!(fetching(9), [2, 3, 4, 5]);
        assert_eq!(fetches(&id(4), &all, 2, NOW), Some((named(10).as_str(), vec![&id(1)])));
    }

    #[test]
    fn one_machine_tries_a_backup_every_week_and_the_next_one_steps_in() {
        let drilling = |drilled: Option<i64>, since: i64| -> Vec<u8> {
            let mut all =
                vec![holder(1, "", true, Some(10)), holder(2, "", false, None), holder(3, "", true, None)];
            all[0].drilled = drilled.map(|ago| NOW - ago);
            (1..=3).filter(|n| drills(&id(*n), &all, NOW - since, NOW)).collect()
        };
        assert_eq!(drilling(None, 60), [0_u8; 0], "a machine that has just begun");
        assert_eq!(drilling(None, HOUR), [2]);
        assert_eq!(drilling(None, 20 * HOUR), [1, 2, 3]);
        assert_eq!(drilling(Some(6 * DAY), 30 * DAY), [0_u8; 0]);
        assert_eq!(drilling(Some(7 * DAY), 30 * DAY), [2]);
        assert!(!drills(&id(2), &[holder(2, "", false, None)], 0, NOW), "there is no backup");
    }
}
