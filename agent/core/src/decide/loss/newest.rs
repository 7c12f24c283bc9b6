//! Finds the newest data among the backups in the store, the copies on machines, and this server's
//! own etcd. The lineage is the cluster together with those that it was restored from.

use super::store;
use crate::backup::{DataVersion, Rank};
use crate::decide::observed::Observed;
use crate::types::ClusterId;
use crate::types::recovery::recovery_number;

/// Every backup of the lineage in the store or on a live machine, damaged or not. Its `Rank` sorts it and has its ID.
fn list_backups(seen: &Observed) -> impl Iterator<Item = (Rank<'_>, DataVersion)> {
    let store = store(seen);
    let lineage = move || store.into_iter().flat_map(|store| &store.lineage);
    let is_of_lineage = move |cluster: &ClusterId| {
        store.and_then(|store| store.roster()).is_some_and(|roster| roster.cluster == *cluster)
            || lineage().any(|backup| backup.cluster == *cluster)
    };

    let own_backup = seen.condition.backups.as_ref();
    let local_backups = seen.live().filter_map(|claim| claim.backup.as_ref()).chain(own_backup);
    let copies = local_backups.filter_map(move |local_backup| {
        let data = local_backup.data.as_ref().filter(|data| is_of_lineage(&data.cluster))?;
        let rank = local_backup.rank(data.version.era)?;
        let is_given_up = store?.is_given_up(rank, &data.cluster, data.version);
        (!is_given_up).then_some((rank, data.version))
    });
    lineage().map(|backup| (backup.rank(), backup.version)).chain(copies)
}

/// The backup that was made last, except those that this machine has found damaged.
pub(in crate::decide) fn find_newest_backup(seen: &Observed) -> Option<(DataVersion, &str)> {
    let intact = list_backups(seen).filter(|(rank, _)| !seen.restore.damaged_backups.contains(rank.id));
    intact.max().map(|(rank, version)| (version, rank.id))
}

/// A backup with writes that this server lacks. If this server's etcd revision is unknown, it counts as zero.
pub(in crate::decide) fn find_newer_backup(seen: &Observed) -> Option<&str> {
    let own_version = DataVersion {
        era: seen.record.era,
        recovery: recovery_number(seen.record.recovery.as_ref()),
        revision: seen.heal.own.revision.unwrap_or_default(),
    };
    find_newest_backup(seen).filter(|(version, _)| *version > own_version).map(|(_, id)| id)
}

/// The damaged backups that are passed over when the backup `restored` is used. A later backup has a higher ID.
pub(in crate::decide) fn list_damaged<'a>(seen: &'a Observed, restored: &str) -> Vec<&'a str> {
    let unreadable = store(seen).into_iter().flat_map(|store| &store.unreadable);
    let damaged = unreadable.filter(|id| id.as_str() > restored).chain(&seen.restore.damaged_backups);
    damaged.map(String::as_str).filter(|id| *id != restored).collect()
}
