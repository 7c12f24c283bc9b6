//! What the store says about a cluster: its backups, its heartbeat, and who restores it.
//!
//! The heartbeat is an object that the running cluster rewrites; its roster describes that cluster. A lineage is a
//! cluster with those restored from it, which share one CA. Each restore begins a new era. The restorer is the
//! machine that performs it, and that first writes a marker into the store to exclude all others. A rewind is an
//! operator's return to an older backup. A fork is a second cluster of the lineage, such as a restored copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{BackupInfo, DataVersion, Heartbeat, Rank, Restorer, Roster, describe_time, made_at};
use crate::founding::Certificate;
use crate::types::{CaHash, ClusterId, Known};

/// By how many seconds the clocks of two servers may differ. S3 accepts requests from a clock that is 15 minutes off.
const MAX_CLOCK_DIFFERENCE: i64 = 30 * 60;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreContents {
    /// The backups that lead up to the cluster of the heartbeat, the newest first.
    pub lineage: Vec<BackupInfo>,
    /// All other backups, sorted by name: those of unrelated clusters and of forks, and those that a rewind undid.
    pub foreign: Vec<BackupInfo>,
    /// The backups whose description is damaged.
    pub unreadable: BTreeSet<String>,
    pub heartbeat: Option<Heartbeat>,
    /// The marker of the machine that restores into the next era, from the folder of [`Self::find_marker_folder`].
    pub restorer: Option<Restorer>,
}

/// Why only an operator can choose the backup that continues the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguity {
    #[error(
        "the cluster has moved its backups to {0}, so those here are out of date. Set backup.bucket in the \
         configuration of new machines"
    )]
    Moved(String),
    #[error(
        "the bucket has two histories. One ends with {}, the other with {}. Choose one: muster recover --from BACKUP",
        describe(.own),
        describe(.other)
    )]
    TwoHistories { own: String, other: String },
    #[error(
        "the cluster went back to {}, which is not in the bucket. Choose one from muster backup list: muster \
         recover --from BACKUP",
        describe(.0)
    )]
    RewindTargetMissing(String),
}

fn describe(id: &str) -> String {
    describe_time(id).map_or_else(|| format!("backup {id}"), |time| format!("backup {id} of {time}"))
}

impl StoreContents {
    /// Splits the backups into the lineage and the rest. The lineage is that of the `named` backup, or else of the
    /// cluster that writes the heartbeat, or else of the last backup.
    pub fn new(mut backups: Vec<BackupInfo>, heartbeat: Option<Heartbeat>, named: Option<&str>) -> Self {
        backups.sort_by(|left, right| left.id.cmp(&right.id));
        let named_backup = backups.iter().find(|backup| Some(&*backup.id) == named);
        let ca_of_named = named_backup.map(|backup| &backup.ca);

        let roster = heartbeat.as_ref().and_then(|heartbeat| heartbeat.roster.as_ref());
        let ca_of_heartbeat = roster.and_then(|roster| {
            // Muster 0.4.0 writes no CA into the roster, so fall back to the CA of one of that cluster's backups.
            let backup = backups.iter().find(|backup| backup.cluster == roster.cluster);
            roster.ca.as_ref().or(backup.map(|backup| &backup.ca))
        });
        let ca = ca_of_named.or(ca_of_heartbeat).or(backups.last().map(|backup| &backup.ca)).cloned();
        Self::of_lineage(backups, heartbeat, ca.as_ref())
    }

    /// Splits the backups, which are sorted by name, into the lineage with this CA and the rest.
    pub fn of_lineage(backups: Vec<BackupInfo>, heartbeat: Option<Heartbeat>, ca: Option<&CaHash>) -> Self {
        // `is_given_up` needs all backups, so first put them all into one list.
        let unsplit = Self { foreign: backups, heartbeat, ..Self::default() };
        // Only a heartbeat of this lineage can say which of its backups are given up.
        let roster_has_ca = unsplit.roster().is_some_and(|roster| roster.ca.as_ref() == ca);
        let is_given_up = |backup: &BackupInfo| {
            roster_has_ca && unsplit.is_given_up(backup.rank(), &backup.cluster, backup.version)
        };
        let is_in_lineage = |backup: &BackupInfo| Some(&backup.ca) == ca && !is_given_up(backup);

        let (mut lineage, foreign): (Vec<_>, Vec<_>) =
            unsplit.foreign.iter().cloned().partition(is_in_lineage);
        lineage.sort_by(|left, right| right.rank().cmp(&left.rank()));
        Self { lineage, foreign, ..unsplit }
    }

    /// The backup that continues the cluster that ran last. It is what `latest` means in commands and settings.
    pub fn find_latest(&self) -> Result<Option<&BackupInfo>, Ambiguity> {
        if let Some(place) = self.roster().and_then(|roster| roster.moved_to.clone()) {
            return Err(Ambiguity::Moved(place));
        }

        let rewind = self.roster().and_then(|roster| roster.rewind.as_ref());
        let newest_rival = self.list_rivals().max_by_key(|rival| rival.taken_unix);
        match (self.lineage.first(), newest_rival, rewind) {
            (Some(own), Some(other), _) => {
                Err(Ambiguity::TwoHistories { own: own.id.clone(), other: other.id.clone() })
            }
            (None, _, Some(rewind)) => Err(Ambiguity::RewindTargetMissing(rewind.backup.clone())),
            (latest, ..) => Ok(latest),
        }
    }

    /// The backups of other clusters that may still have run, and taken writes, after the lineage's last backup.
    pub fn list_rivals(&self) -> impl Iterator<Item = &BackupInfo> {
        self.list_all().filter(|other| {
            let is_fork = Some(&other.ca) == self.ca() && self.is_fork(&other.cluster, other.version);
            let Some(latest) = self.lineage.first() else { return is_fork };
            let seconds_newer = other.taken_unix.saturating_sub(latest.taken_unix);

            if other.ca != latest.ca {
                seconds_newer > 0
            } else if is_fork {
                // A fork is a rival unless it is certainly older.
                seconds_newer >= -MAX_CLOCK_DIFFERENCE
            } else {
                // A cluster of an earlier era is a rival only if it certainly kept running after the restore.
                other.version.era < latest.version.era && seconds_newer > MAX_CLOCK_DIFFERENCE
            }
        })
    }

    /// Whether the cluster of the heartbeat does not continue this backup, although it has the same CA.
    pub fn is_given_up(&self, rank: Rank<'_>, cluster: &ClusterId, version: DataVersion) -> bool {
        let is_undone = self.is_undone_by_rewind(rank, version);
        is_undone || self.is_fork(cluster, version)
    }

    /// A rewind undoes the backups that were made after its target, and before the rewind itself. If the target is not
    /// in the store, all backups from before the rewind count as undone.
    fn is_undone_by_rewind(&self, rank: Rank<'_>, version: DataVersion) -> bool {
        let Some(rewind) = self.roster().and_then(|roster| roster.rewind.as_ref()) else { return false };
        if rank.id == rewind.backup || version >= rewind.since {
            return false;
        }
        let target =
            self.list_all().find(|backup| backup.id == rewind.backup && backup.version < rewind.since);
        target.is_none_or(|target| rank > target.rank())
    }

    /// Whether this data is of a fork: another cluster of the lineage, whose era is no earlier than the heartbeat's.
    fn is_fork(&self, cluster: &ClusterId, version: DataVersion) -> bool {
        // A roster without a CA is from Muster 0.4.0. It has no era either, so it cannot reveal a fork.
        let Some(roster @ Roster { ca: Some(ca), .. }) = self.roster() else { return false };
        self.ca() == Some(ca) && version.era >= roster.era && *cluster != roster.cluster
    }

    pub fn list_all(&self) -> impl Iterator<Item = &BackupInfo> {
        self.lineage.iter().chain(&self.foreign)
    }

    /// The backups with the lineage's CA, including those that are given up.
    fn list_related(&self) -> impl Iterator<Item = &BackupInfo> {
        self.list_all().filter(|backup| Some(&backup.ca) == self.ca())
    }

    /// What a machine assumes when the store denies it read access. If it `restores` automatically, the contents are
    /// unknown. Otherwise write-only credentials are allowed, so the store counts as absent, and only the token's
    /// expiry prevents a new, empty cluster.
    pub fn when_access_denied(restores: bool, cause: String) -> Known<Arc<Self>> {
        if restores { Known::unknown("the bucket", cause) } else { Known::Absent }
    }

    pub fn roster(&self) -> Option<&Roster> {
        self.heartbeat.as_ref()?.roster.as_ref()
    }

    pub fn ca(&self) -> Option<&CaHash> {
        self.lineage.first().map(|backup| &backup.ca).or_else(|| self.roster()?.ca.as_ref())
    }

    /// A backup that shows that there was a cluster.
    pub fn name_any_backup(&self) -> Option<&str> {
        let readable = self.lineage.first().or(self.foreign.last()).map(|backup| &backup.id);
        readable.or(self.unreadable.last()).map(String::as_str)
    }

    /// Whether a backup whose description cannot be fetched may be newer than the lineage. Only the time in its
    /// name is known, so this allows for clock skew.
    pub fn may_be_newest(&self, id: &str) -> bool {
        let newest = self.lineage.first().and_then(|backup| made_at(&backup.id));
        newest.zip(made_at(id)).is_none_or(|(newest, created)| created + MAX_CLOCK_DIFFERENCE >= newest)
    }

    /// Whether the store has a backup of this cluster, or a sealed (final) marker that names its founder as the
    /// restorer.
    pub fn vouches_for(&self, certificate: &Certificate) -> bool {
        let names_founder = |marker: &Restorer| marker.sealed && marker.node == certificate.founder.as_str();
        self.restorer.as_ref().is_some_and(names_founder)
            || self.list_related().any(|backup| backup.cluster == certificate.cluster_id)
    }

    /// The last era in which a cluster of the lineage has served.
    pub fn last_era(&self) -> u64 {
        self.backup_era().max(self.roster().map_or(0, |roster| roster.era))
    }

    fn backup_era(&self) -> u64 {
        self.list_related().map(|backup| backup.version.era).max().unwrap_or_default()
    }

    /// The restorer and its new era, unless a cluster of that era has served already.
    pub fn pending_restorer(&self) -> Option<(&Restorer, u64)> {
        let restorer = self.restorer.as_ref()?;
        // Muster 0.4.0 writes no era into the marker. A restore's era is at least the one after the last backup's.
        let era = restorer.era.max(self.backup_era().saturating_add(1));
        (era > self.last_era()).then_some((restorer, era))
    }

    /// The era for a restore that gives up everything in the store. If a pending restorer has sealed
    /// its marker, machines may have voted for its cluster, so its era is used up.
    pub fn next_era(&self) -> u64 {
        match self.pending_restorer() {
            Some((restorer, era)) if restorer.sealed => era.saturating_add(1),
            Some((_, era)) => era,
            None => self.last_era().saturating_add(1),
        }
    }

    /// The folder with the marker for a restore into this era. All competing restorers must use the same marker,
    /// so within a lineage it depends neither on the `chosen` backup nor on what a cluster of this era stores
    /// later.
    pub fn find_marker_folder(&self, era: u64, chosen: Option<&str>) -> Option<String> {
        let chosen_foreign_ca =
            self.foreign.iter().find(|backup| Some(&*backup.id) == chosen).map(|backup| &backup.ca);
        let ca = chosen_foreign_ca.or(self.ca());
        let earlier = self.list_all().filter(|backup| Some(&backup.ca) == ca && backup.version.era < era);

        // Use the folder of the last cluster before this era, as the backups or else the heartbeat show it.
        let by_backups = earlier.max_by_key(|backup| backup.rank()).map(|backup| &backup.cluster);
        let by_heartbeat = self.roster().filter(|roster| roster.era < era).map(|roster| &roster.cluster);
        by_backups.or(by_heartbeat).map(folder)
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
    use crate::backup::Rewind;
    use crate::founding::testing::certificate;

    fn backup(id: &str, lineage: u8, (era, recovery, revision): (u64, u64, u64)) -> BackupInfo {
        BackupInfo {
            id: id.to_owned(),
            cluster: ClusterId::from_digest(&[10 * lineage + era as u8; 32]),
            ca: CaHash::from_digest(&[lineage; 32]),
            version: DataVersion { era, recovery, revision },
            taken_unix: 0,
            sequence: 0,
        }
    }

    fn names(backups: &[BackupInfo]) -> Vec<&str> {
        backups.iter().map(|backup| &*backup.id).collect()
    }

    fn roster_of(backup: &BackupInfo) -> Roster {
        let (cluster, ca) = (backup.cluster.clone(), Some(backup.ca.clone()));
        Roster { cluster, ca, era: backup.version.era, ..Roster::of(&certificate(1)) }
    }

    fn read(backups: &[&BackupInfo], roster: Option<Roster>) -> StoreContents {
        let heartbeat = Heartbeat { age: Duration::ZERO, written_unix: 0, roster };
        StoreContents::new(backups.iter().copied().cloned().collect(), Some(heartbeat), None)
    }

    #[test]
    fn the_backups_that_a_person_went_back_from_are_not_the_latest() {
        let [older, target, undone] = [("a", 4), ("b", 5), ("c", 9)].map(|(id, n)| backup(id, 1, (1, 0, n)));
        let next = backup("d", 1, (1, 1, 6));
        let since = DataVersion { era: 1, recovery: 1, revision: 0 };
        let roster =
            Some(Roster { rewind: Some(Rewind { backup: "b".into(), since }), ..roster_of(&target) });

        assert_eq!(read(&[&older, &target, &undone], roster.clone()).find_latest(), Ok(Some(&target)));
        assert_eq!(names(&read(&[&older, &target, &undone, &next], roster.clone()).lineage), ["d", "b", "a"]);
        assert_eq!(
            read(&[&older, &undone], roster).find_latest(),
            Err(Ambiguity::RewindTargetMissing("b".into()))
        );
    }

    #[test]
    fn a_copy_never_outranks_the_living_cluster_and_is_a_rival_until_that_has_outlived_it() {
        let (own, copy) = (backup("a", 1, (1, 0, 5)), backup("b", 1, (2, 0, 6)));
        let later = BackupInfo { taken_unix: 3_600, ..backup("c", 1, (1, 0, 9)) };
        let two =
            |own: &str, other: &str| Err(Ambiguity::TwoHistories { own: own.into(), other: other.into() });

        assert_eq!(read(&[&own, &copy], Some(roster_of(&own))).find_latest(), two("a", "b"));
        assert_eq!(read(&[&own, &copy, &later], None).find_latest(), two("b", "c"));

        let contents = read(&[&own, &copy, &later], Some(roster_of(&own)));
        assert_eq!((contents.find_latest(), contents.next_era()), (Ok(Some(&later)), 3));
    }

    #[test]
    fn a_folder_that_the_cluster_has_left_has_no_latest_backup() {
        let contents = read(&[&backup("a", 1, (1, 0, 5))], Some(Roster::moved(&certificate(1), "b/new")));
        assert_eq!(contents.find_latest(), Err(Ambiguity::Moved("b/new".into())));
    }

    #[test]
    fn the_order_of_a_lineage_survives_wrong_clocks_and_rolled_back_disks() {
        let mut all = vec![BackupInfo { sequence: 9_000, ..backup("e", 1, (1, 4, 900)) }];
        for (id, version, now, known) in [
            ("d", (2, 1, 70), 500, None),
            // The clock is slow.
            ("b", (2, 1, 80), 100, Some(500)),
            // The disk is from before the recovery, and knows neither backup.
            ("c", (2, 0, 5), 600, None),
        ] {
            all.push(BackupInfo {
                sequence: crate::backup::next_sequence(now, known),
                ..backup(id, 1, version)
            });
        }
        assert_eq!(names(&StoreContents::new(all, None, None).lineage), ["c", "b", "d", "e"]);
    }

    #[test]
    fn a_second_cluster_is_chosen_only_by_name() {
        let (blue, green) = (backup("a", 1, (1, 0, 5)), backup("b", 2, (3, 0, 9)));
        for ca in [Some(blue.ca.clone()), None] {
            let roster = Roster { ca, ..roster_of(&blue) };
            let heartbeat = Heartbeat { age: Duration::ZERO, written_unix: 0, roster: Some(roster) };
            let read =
                |named| StoreContents::new(vec![blue.clone(), green.clone()], Some(heartbeat.clone()), named);

            assert_eq!(names(&read(None).lineage), ["a"]);
            assert_eq!(names(&read(Some("b")).lineage), ["b"]);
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
