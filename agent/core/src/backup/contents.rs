//! What a store knows of a cluster: its line of backups, its heartbeat, and who has restored it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::{BackupInfo, Heartbeat, Restorer, Roster, made_at};
use crate::founding::Certificate;
use crate::types::{CaHash, ClusterId, Known};

/// By how many seconds the clocks of two servers may differ: a store allows each to be wrong by 15 minutes.
const MAX_CLOCK_DIFFERENCE: i64 = 30 * 60;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreContents {
    /// The backups of one cluster and of those that were restored from it, the newest first.
    pub line: Vec<BackupInfo>,
    /// The backups of other clusters with the same name and token, in the order of their names.
    pub foreign: Vec<BackupInfo>,
    /// The backups whose description is damaged.
    pub unreadable: BTreeSet<String>,
    /// Read only with `backup.restore = "latest"`.
    pub heartbeat: Option<Heartbeat>,
    /// The heartbeat of a second cluster in the same folder.
    pub second_heartbeat: Option<Heartbeat>,
    /// The marker in the folder of [`Self::find_marker_folder`], for the next era.
    pub restorer: Option<Restorer>,
}

impl StoreContents {
    /// The line is that of the `named` backup, or else of the cluster that writes the heartbeat. Without either,
    /// it is that of the last backup.
    pub fn new(mut backups: Vec<BackupInfo>, heartbeat: Option<Heartbeat>, named: Option<&str>) -> Self {
        backups.sort_by(|one, other| one.id.cmp(&other.id));
        let roster = heartbeat.as_ref().and_then(|heartbeat| heartbeat.roster.as_ref());
        let of_roster = |roster: &Roster| {
            let own = backups.iter().find(|backup| backup.cluster == roster.cluster);
            roster.ca.clone().or_else(|| Some(own?.ca.clone()))
        };
        let ca = (backups.iter().find(|backup| Some(&*backup.id) == named).map(|backup| backup.ca.clone()))
            .or_else(|| of_roster(roster?))
            .or_else(|| Some(backups.last()?.ca.clone()));

        let (mut line, foreign): (Vec<_>, Vec<_>) =
            backups.into_iter().rev().partition(|backup| Some(&backup.ca) == ca.as_ref());
        line.sort_by_key(|backup| Reverse(backup.version));
        Self { line, foreign: foreign.into_iter().rev().collect(), heartbeat, ..Self::default() }
    }

    /// The reading of a machine that the store denies. Write-only credentials are an option only without
    /// automatic restores; the token's expiry alone then prevents a new, empty cluster.
    pub fn denied(restores: bool, cause: String) -> Known<Arc<Self>> {
        if restores { Known::unknown("the store", cause) } else { Known::Absent }
    }

    pub fn roster(&self) -> Option<&Roster> {
        self.heartbeat.as_ref()?.roster.as_ref()
    }

    pub fn ca(&self) -> Option<&CaHash> {
        self.line.first().map(|backup| &backup.ca).or_else(|| self.roster()?.ca.as_ref())
    }

    /// A backup that shows that there was a cluster.
    pub fn name_any_backup(&self) -> Option<&str> {
        let readable = self.line.first().or(self.foreign.last()).map(|backup| &backup.id);
        readable.or(self.unreadable.last()).map(String::as_str)
    }

    /// Whether a backup whose description cannot be fetched may have newer data than the line. Its name has only the
    /// time by its maker's clock.
    pub fn may_be_newest(&self, id: &str) -> bool {
        let newest = self.line.first().and_then(|backup| made_at(&backup.id));
        newest.zip(made_at(id)).is_none_or(|(newest, made)| made + MAX_CLOCK_DIFFERENCE >= newest)
    }

    /// Whether the store names this cluster, or its founder as the only restorer.
    pub fn vouches_for(&self, certificate: &Certificate) -> bool {
        let id = &certificate.cluster_id;
        self.restorer
            .as_ref()
            .is_some_and(|marker| marker.sealed && marker.node == certificate.founder.as_str())
            || self.line.iter().any(|backup| backup.cluster == *id)
    }

    /// The last era in which a cluster of the line has served.
    pub fn last_era(&self) -> u64 {
        self.backup_era().max(self.roster().map_or(0, |roster| roster.era))
    }

    fn backup_era(&self) -> u64 {
        self.line.first().map_or(0, |backup| backup.version.era)
    }

    /// The machine that restores the line's last cluster, with the era that it has begun.
    pub fn pending_restorer(&self) -> Option<(&Restorer, u64)> {
        let restorer = self.restorer.as_ref()?;
        // Muster 0.4.0 writes no era.
        let era = restorer.era.max(self.backup_era().saturating_add(1));
        (era > self.last_era()).then_some((restorer, era))
    }

    /// The era of a restore that gives up everything in the store. Machines may have voted for a sealed restorer,
    /// so its era is used up.
    pub fn next_era(&self) -> u64 {
        match self.pending_restorer() {
            Some((restorer, era)) => era.saturating_add(restorer.sealed.into()),
            None => self.last_era().saturating_add(1),
        }
    }

    /// The folder with the marker for a restore into this era. Within a line, it does not depend on the `chosen`
    /// backup, or on what a cluster of this era stores later: all rivals must meet at one marker.
    pub fn find_marker_folder(&self, era: u64, chosen: Option<&str>) -> Option<String> {
        let other_line =
            self.foreign.iter().find(|backup| Some(&*backup.id) == chosen).map(|backup| &backup.ca);
        let backups = self.line.iter().chain(&self.foreign);
        let earlier =
            backups.filter(|backup| Some(&backup.ca) == other_line.or(self.ca()) && backup.version.era < era);

        let stored = earlier.max_by_key(|backup| backup.version).map(|backup| &backup.cluster);
        stored.or_else(|| Some(&self.roster().filter(|roster| roster.era < era)?.cluster)).map(folder)
    }
}

/// The name of a cluster's folder in the store.
pub fn folder(cluster: &ClusterId) -> String {
    cluster.as_str().chars().take(16).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::backup::DataVersion;

    fn backup(id: &str, line: u8, (era, recovery, revision): (u64, u64, u64)) -> BackupInfo {
        BackupInfo {
            id: id.to_owned(),
            cluster: ClusterId::from_digest(&[10 * line + era as u8; 32]),
            ca: CaHash::from_digest(&[line; 32]),
            version: DataVersion { era, recovery, revision },
            taken_unix: 0,
        }
    }

    fn names(backups: &[BackupInfo]) -> Vec<&str> {
        backups.iter().map(|backup| &*backup.id).collect()
    }

    #[test]
    fn the_order_of_a_line_ignores_the_clock() {
        let all = vec![
            backup("a", 1, (2, 1, 5)),
            backup("b", 1, (2, 0, 70)),
            backup("c", 1, (2, 0, 70)),
            backup("d", 1, (2, 0, 60)),
            backup("e", 1, (1, 4, 900)),
        ];
        assert_eq!(names(&StoreContents::new(all, None, None).line), ["a", "c", "b", "d", "e"]);
    }

    #[test]
    fn a_second_cluster_is_chosen_only_by_name() {
        let (blue, green) = (backup("a", 1, (1, 0, 5)), backup("b", 2, (3, 0, 9)));
        for ca in [Some(blue.ca.clone()), None] {
            let roster = Roster {
                cluster: blue.cluster.clone(),
                ca,
                era: 1,
                recovery: 0,
                servers: [].into(),
                behind: [].into(),
            };
            let heartbeat = Heartbeat { age: Duration::ZERO, written_unix: 0, roster: Some(roster) };
            let read =
                |named| StoreContents::new(vec![blue.clone(), green.clone()], Some(heartbeat.clone()), named);

            assert_eq!(names(&read(None).line), ["a"]);
            assert_eq!(names(&read(Some("b")).line), ["b"]);
        }
    }

    #[test]
    fn a_late_rival_meets_the_marker_that_the_first_restorer_wrote() {
        let (lost, restored) = (backup("a", 1, (1, 0, 5)), backup("b", 1, (2, 0, 6)));
        let contents = StoreContents::new(vec![lost.clone(), restored.clone()], None, None);

        assert_eq!(contents.find_marker_folder(2, Some("a")), Some(folder(&lost.cluster)));
        assert_eq!(contents.find_marker_folder(3, Some("a")), Some(folder(&restored.cluster)));
    }

    #[test]
    fn an_unread_backup_from_a_slow_clock_may_be_the_newest() {
        let contents = StoreContents::new(vec![backup("20261219T210000Z-000001", 1, (1, 0, 5))], None, None);

        assert!(contents.may_be_newest("20261219T220000Z-000002"));
        assert!(contents.may_be_newest("20261219T205950Z-000002"));
        assert!(!contents.may_be_newest("20261219T200000Z-000002"));
        assert!(StoreContents::default().may_be_newest("20261219T200000Z-000002"));
    }
}
