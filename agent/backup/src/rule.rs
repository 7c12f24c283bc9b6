//! The names of backups, and how long backups are kept.

use std::collections::{BTreeMap, BTreeSet};

use muster_core::backup::DAY;
use muster_sys::edge::clock;

use super::pack::{BackupHeader, Reason};

const WEEK: i64 = 7 * DAY;

/// Keeps the last backup of each `period`, up to an age of `max_age`.
struct Tier {
    period: i64,
    max_age: i64,
}

const TIERS: [Tier; 2] = [Tier { period: DAY, max_age: WEEK }, Tier { period: WEEK, max_age: 4 * WEEK }];

/// The name of a backup that is made at the time `unix`.
pub fn name(unix: i64, random: [u8; 3]) -> String {
    format!("{}-{}", clock::utc_short(unix), hex::encode(random))
}

/// Selects the backups to keep, among those of one cluster and its restores: the latest, and those of `select_by_age`.
pub fn select_retained<'a>(
    all: impl IntoIterator<Item = &'a BackupHeader> + Clone,
    now_unix: i64,
) -> BTreeSet<&'a str> {
    let newest = all.clone().into_iter().map(BackupHeader::rank).max();
    let mut kept = select_by_age(all, now_unix);
    kept.extend(newest.map(|rank| rank.id));
    kept
}

/// The retention policy. It keeps all backups for a day, the last of each day for a week, the last of each week
/// for four weeks, and manual ones for two weeks.
pub(super) fn select_by_age<'a>(
    all: impl IntoIterator<Item = &'a BackupHeader>,
    now_unix: i64,
) -> BTreeSet<&'a str> {
    let mut all: Vec<&'a BackupHeader> = all.into_iter().collect();
    all.sort_by_key(|header| (header.taken_unix, header.id.clone()));
    let age = |header: &BackupHeader| now_unix.saturating_sub(header.taken_unix);

    let mut kept = BTreeSet::new();
    for &header in &all {
        let is_manual = header.why != Reason::Schedule;
        if age(header) < DAY || (is_manual && age(header) < 2 * WEEK) {
            kept.insert(header.id.as_str());
        }
    }
    for tier in TIERS {
        // The backups are sorted, so each period's last one overwrites the earlier ones.
        let mut last_of_period = BTreeMap::new();
        for &header in all.iter().filter(|header| age(header) < tier.max_age) {
            last_of_period.insert(header.taken_unix.div_euclid(tier.period), header.id.as_str());
        }
        kept.extend(last_of_period.into_values());
    }
    kept
}

/// Muster 0.4.0 did not record the number of the cluster's latest recovery in a backup. This fills it in from the
/// previous backup of the same cluster. `all` must be sorted by time.
pub(super) fn inherit_recoveries<'a>(all: impl IntoIterator<Item = &'a mut BackupHeader>) {
    let mut last = BTreeMap::new();
    for header in all {
        let previous_recovery = last.entry(header.cluster_id.clone()).or_insert(None);
        header.recovery = header.recovery.or(*previous_recovery);
        *previous_recovery = header.recovery;
    }
}

#[cfg(test)]
mod tests {
    use muster_core::backup::{HOUR, made_at};

    use super::super::pack::testing::about;
    use super::*;

    const NOW: i64 = 1_797_714_000;

    fn named(ago: i64) -> String {
        name(NOW - ago, [1, 2, 3])
    }

    #[test]
    fn a_name_tells_when() {
        assert_eq!(name(1_797_714_000, [0x1a, 0x2b, 0x3c]), "20261219T210000Z-1a2b3c");
        assert_eq!(made_at("20261219T210000Z-1a2b3c"), Some(1_797_714_000));
        for other in [
            "",
            "-",
            "20261219T210000Z",
            "20261319T210000Z-1a2b3c",
            "2026121éT21000Z-1a2b3c",
            "../../../../../x-1a2b3c",
        ] {
            assert_eq!(made_at(other), None, "{other}");
        }
    }

    #[test]
    fn a_backup_of_an_older_muster_is_not_older_for_lack_of_a_recovery() {
        let mut all = [
            BackupHeader { recovery: Some(1), ..about("a", 0) },
            BackupHeader { revision: 9, ..about("b", 1) },
        ];
        inherit_recoveries(&mut all);
        assert!(all[1].version() > all[0].version());
    }

    #[test]
    fn a_day_a_week_and_a_month_are_kept_and_the_newest_always() {
        let made = |ago: i64| about(&named(ago), NOW - ago);
        let hourly: Vec<BackupHeader> = (0..24 * 60).map(|hours| made(hours * HOUR)).collect();
        let kept = |all: &[BackupHeader]| -> BTreeSet<String> {
            super::select_retained(all, NOW).into_iter().map(str::to_owned).collect()
        };
        let kept_now = kept(&hourly);
        assert!((24 + 6..=24 + 7 + 5).contains(&kept_now.len()), "{}", kept_now.len());
        assert!((0..24).all(|hours| kept_now.contains(&named(hours * HOUR))));
        let old = [made(90 * DAY), made(91 * DAY)];
        assert_eq!(kept(&old), [old[0].id.clone()].into());
        let slow_clock = [made(90 * DAY), BackupHeader { sequence: Some(NOW), ..made(91 * DAY) }];
        assert_eq!(kept(&slow_clock), [slow_clock[1].id.clone()].into());
        let rolled_back = [made(90 * DAY), BackupHeader { revision: 900, ..made(91 * DAY) }];
        assert_eq!(kept(&rolled_back), [rolled_back[0].id.clone()].into());
        let by_hand = [made(0), BackupHeader { why: Reason::Hand, ..made(13 * DAY) }, made(29 * DAY)];
        assert!(kept(&by_hand).contains(&by_hand[1].id));
    }
}
