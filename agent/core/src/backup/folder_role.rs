//! Decides which cluster may write to a folder of the store. The folder's owner keeps rewriting a *heartbeat*
//! object, whose *roster* names that cluster. A machine that restores a backup writes a *marker* object, and seals
//! (finalises) it. A *lineage* is a cluster and the clusters restored from it, which all share one CA.
//!
//! A restored cluster takes the folder over only if its marker is sealed and the owner has stopped writing. While two
//! clusters of a lineage reach each other, the folder follows the floating address. If they share only the store, two
//! kinds of cluster take the folder at once: an original that was wrongly presumed lost and restored elsewhere, and
//! the half of a split cluster that has the later recovery.

use super::{BackupInfo, DataVersion, HEARTBEAT_SILENCE, Heartbeat, Restorer, Rewind, Roster};
use crate::decide::precedence::Rivalry;
use crate::founding::{Certificate, LineagePosition, Precedence};
use crate::types::ClusterId;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FolderRole {
    /// It writes the heartbeat, and stores backups.
    Owner,
    /// An unrelated cluster. It may store backups, because they cannot be mistaken for the owner's.
    Guest { owner: ClusterId },
    /// A cluster of the owner's lineage. It writes nothing, because its backups could be mistaken for the owner's.
    Copy { owner: ClusterId },
}

/// What a cluster reads from the folder before it writes. The folder's owner needs only the heartbeat.
#[derive(Debug, Clone, Default)]
pub struct FolderSeen {
    pub heartbeat: Option<Heartbeat>,
    pub backups: Vec<BackupInfo>,
    pub markers: Vec<Restorer>,
}

impl FolderSeen {
    fn roster(&self) -> Option<&Roster> {
        self.heartbeat.as_ref()?.roster.as_ref()
    }

    pub fn is_owned_by(&self, cluster: &ClusterId) -> bool {
        self.roster().is_some_and(|roster| roster.cluster == *cluster)
    }

    /// Like [`Self::find_role`], for the writer of the heartbeat, which alone takes the folder from a live owner.
    pub fn find_role_for_heartbeat(
        &self,
        own: &Certificate,
        recovery: u64,
        rivalry: Option<&Rivalry>,
    ) -> FolderRole {
        let Some(roster) = self.roster().filter(|roster| roster.cluster != own.cluster_id) else {
            return self.find_role(own, recovery);
        };
        let precedence = self.compare(own, recovery, roster);

        match rivalry {
            Some(Rivalry::Yields) if precedence.is_rival() => {
                FolderRole::Copy { owner: roster.cluster.clone() }
            }
            Some(Rivalry::PrevailsOver(rival)) if *rival == roster.cluster => FolderRole::Owner,
            // The earlier era prevails only if the owner's restore wrongly presumed that this cluster was lost.
            _ if precedence == Precedence::Ours && own.era < roster.era => FolderRole::Owner,
            _ => self.find_role(own, recovery),
        }
    }

    /// The role of the cluster with the birth certificate `own`. `recovery` is the number of its last recovery.
    pub fn find_role(&self, own: &Certificate, recovery: u64) -> FolderRole {
        let Some(heartbeat @ Heartbeat { roster: Some(roster), .. }) = &self.heartbeat else {
            return FolderRole::Owner;
        };
        let precedence = self.compare(own, recovery, roster);
        let owner = roster.cluster.clone();

        if owner == own.cluster_id {
            // `Theirs` means that the heartbeat shows a later recovery than ours. Yield only while it is fresh: an
            // old heartbeat may be our own, if our disks were rolled back to a time before that recovery.
            let yields = precedence == Precedence::Theirs && heartbeat.age < HEARTBEAT_SILENCE;
            return if yields { FolderRole::Copy { owner } } else { FolderRole::Owner };
        }

        let is_owner_silent = heartbeat.age >= HEARTBEAT_SILENCE;
        let mut own_backups =
            self.backups.iter().filter(|backup| backup.ca == own.ca_hash && backup.cluster == own.cluster_id);
        if !self.shares_lineage(own, roster, precedence) {
            // If this cluster made backups while the owner still wrote, it stays a guest, because the owner may only
            // have scaled to zero.
            let began_after_owner = own_backups.all(|backup| backup.taken_unix > heartbeat.written_unix);
            let takes_over = began_after_owner && is_owner_silent;
            return if takes_over { FolderRole::Owner } else { FolderRole::Guest { owner } };
        }

        // A cluster that Muster 0.5.0 restored with `restore = "ask"` has left the old heartbeat in place. Its backups,
        // made long after that heartbeat, show that it is the successor.
        let has_outlived_owner = own_backups.any(|backup| heartbeat.is_long_before(backup));
        let is_successor = self.find_own_marker(own).is_some() || has_outlived_owner;
        if is_successor && is_owner_silent && precedence != Precedence::Theirs {
            FolderRole::Owner
        } else {
            FolderRole::Copy { owner }
        }
    }

    /// Whether this cluster or the folder's owner was restored from a backup of their common lineage.
    fn shares_lineage(&self, own: &Certificate, owner: &Roster, precedence: Precedence) -> bool {
        // Sharing a CA is not enough: a cluster that is adopted twice keeps its CA, too, but stays in the first era.
        let either_was_restored = own.era > 1 || owner.era > 1;
        if precedence.is_rival() && either_was_restored {
            return true;
        }
        self.backups.iter().any(|backup| backup.ca == own.ca_hash && backup.version.era < own.era)
    }

    /// Which prevails, this cluster or the folder's owner. If this cluster was itself restored on a presumed loss,
    /// that is ignored here, because `find_role` lets it succeed only an owner that is still silent.
    fn compare(&self, own: &Certificate, recovery: u64, owner: &Roster) -> Precedence {
        // Muster 0.4.0 writes no CA into the roster, so fall back to the CA of one of the owner's backups.
        let stored = self.backups.iter().find(|backup| backup.cluster == owner.cluster);
        let Some(ca) = owner.ca.as_ref().or(stored.map(|backup| &backup.ca)) else {
            return Precedence::Unrelated;
        };

        let theirs = LineagePosition {
            ca: ca.clone(),
            cluster: owner.cluster.clone(),
            era: owner.era,
            presumes_loss: self.find_restore_presuming_our_loss(own).is_some(),
            recovery: owner.recovery,
            survivor: None,
        };
        let ours = LineagePosition { recovery, ..LineagePosition::new(own, None, None) };
        ours.compare(&theirs)
    }

    /// The restore marker of the folder's owner, if that restore only presumed that our cluster was lost.
    pub fn find_restore_presuming_our_loss(&self, own: &Certificate) -> Option<&Restorer> {
        let owner = self.roster().filter(|roster| roster.ca.as_ref() == Some(&own.ca_hash))?;
        let later_restores = || self.markers.iter().filter(|marker| marker.sealed && marker.era > own.era);

        // One restore that did more than presume the loss of its predecessor is enough to supersede our cluster.
        let all_only_presumed = later_restores().all(|marker| marker.presumes_lost.is_some());
        let names_us = later_restores().any(|marker| marker.presumes_lost.as_ref() == Some(&own.cluster_id));
        if !all_only_presumed || !names_us {
            return None;
        }
        later_restores().find(|marker| marker.era == owner.era)
    }

    fn find_own_marker(&self, own: &Certificate) -> Option<&Restorer> {
        // A marker of Muster 0.4.0 has no era, which reads as 0.
        let is_own =
            |marker: &&Restorer| marker.node == own.founder.as_str() && [0, own.era].contains(&marker.era);
        self.markers.iter().filter(|marker| marker.sealed).find(is_own)
    }

    /// The roster for the owner's next heartbeat, with the last rewind (an operator's return to an older backup).
    /// Only the store remembers that rewind across recoveries and restores.
    pub fn complete_roster(&self, roster: &Roster, own: &Certificate) -> Roster {
        // A restore counts as a rewind if an operator chose its backup.
        let chosen = self.find_own_marker(own).and_then(|marker| marker.chosen.clone());
        let of_restore =
            chosen.map(|backup| Rewind { backup, since: DataVersion { era: own.era, ..Default::default() } });
        let stored = self.roster().filter(|last| last.ca == roster.ca).and_then(|last| last.rewind.clone());
        // Drop the stored rewind if the cluster now runs on disks from before it, because that has undone it.
        let is_in_force =
            |rewind: &Rewind| (rewind.since.era, rewind.since.recovery) <= (roster.era, roster.recovery);

        let rewinds = [stored.filter(is_in_force), of_restore, roster.rewind.clone()].into_iter().flatten();
        Roster { rewind: rewinds.max_by_key(|rewind| rewind.since), ..roster.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::founding::testing::certificate;
    use crate::types::CaHash;

    const NIGHT: u64 = 36_000;

    fn cluster(lineage: u8, era: u8) -> Certificate {
        Certificate {
            cluster_id: ClusterId::from_digest(&[10 * lineage + era; 32]),
            ca_hash: CaHash::from_digest(&[lineage; 32]),
            era: era.into(),
            ..Certificate::clone(&certificate(era))
        }
    }

    fn owned_by(owner: &Certificate, seconds: u64) -> FolderSeen {
        let roster = Some(Roster::of(owner));
        let heartbeat = Heartbeat { age: Duration::from_secs(seconds), written_unix: 0, roster };
        FolderSeen { heartbeat: Some(heartbeat), backups: vec![backup(owner, -60)], markers: Vec::new() }
    }

    fn backup(of: &Certificate, taken_unix: i64) -> BackupInfo {
        let version = DataVersion { era: of.era, ..Default::default() };
        BackupInfo {
            id: "b".into(),
            cluster: of.cluster_id.clone(),
            ca: of.ca_hash.clone(),
            version,
            taken_unix,
            sequence: 0,
        }
    }

    fn marker(of: &Certificate) -> Restorer {
        Restorer { node: of.founder.as_str().into(), era: of.era, sealed: true, ..Default::default() }
    }

    #[test]
    fn a_restored_cluster_gets_the_folder_only_with_its_marker_and_from_a_silent_owner() {
        let (old, restored) = (cluster(1, 1), cluster(1, 2));
        let copy = FolderRole::Copy { owner: old.cluster_id.clone() };

        for (seconds, markers, wanted) in [
            (NIGHT, vec![marker(&restored)], FolderRole::Owner),
            (10, vec![marker(&restored)], copy.clone()),
            (NIGHT, vec![Restorer { sealed: false, ..marker(&restored) }], copy.clone()),
            (NIGHT, vec![marker(&cluster(1, 3))], copy.clone()),
            (NIGHT, vec![], copy),
        ] {
            assert_eq!(FolderSeen { markers, ..owned_by(&old, seconds) }.find_role(&restored, 0), wanted);
        }
        assert_eq!(FolderSeen::default().find_role(&restored, 0), FolderRole::Owner);
    }

    #[test]
    fn a_predecessor_never_takes_the_folder_back() {
        let (old, restored) = (cluster(1, 2), cluster(1, 3));
        let mut folder = FolderSeen { markers: vec![marker(&old)], ..owned_by(&restored, NIGHT) };
        folder.backups.push(backup(&old, 3_600));

        assert_eq!(
            folder.find_role_for_heartbeat(&old, 0, None),
            FolderRole::Copy { owner: restored.cluster_id }
        );
    }

    #[test]
    fn a_cluster_that_was_only_presumed_lost_takes_the_folder_back_and_keeps_it() {
        let original = cluster(1, 1);
        let copy = cluster(1, 2);
        let markers = vec![Restorer { presumes_lost: Some(original.cluster_id.clone()), ..marker(&copy) }];
        let held_by = |owner| FolderSeen { markers: markers.clone(), ..owned_by(owner, 10) };

        assert_eq!(held_by(&copy).find_role_for_heartbeat(&original, 0, None), FolderRole::Owner);
        assert_eq!(
            held_by(&original).find_role_for_heartbeat(&copy, 0, None),
            FolderRole::Copy { owner: original.cluster_id.clone() }
        );

        let ordered = cluster(1, 3);
        let mut folder = held_by(&ordered);
        folder.markers.push(marker(&ordered));
        assert_ne!(folder.find_role_for_heartbeat(&original, 0, None), FolderRole::Owner);
    }

    #[test]
    fn the_folder_follows_the_cluster_that_prevails_when_two_meet() {
        let (original, restored) = (cluster(1, 1), cluster(1, 2));
        for presumes_lost in [None, Some(original.cluster_id.clone())] {
            for (winner, loser) in [(&original, &restored), (&restored, &original)] {
                let markers = vec![Restorer { presumes_lost: presumes_lost.clone(), ..marker(&restored) }];
                let held_by =
                    |owner, seconds| FolderSeen { markers: markers.clone(), ..owned_by(owner, seconds) };

                let prevails = Rivalry::PrevailsOver(loser.cluster_id.clone());
                assert_eq!(
                    held_by(loser, 10).find_role_for_heartbeat(winner, 0, Some(&prevails)),
                    FolderRole::Owner
                );

                let copy = FolderRole::Copy { owner: winner.cluster_id.clone() };
                assert_eq!(
                    held_by(winner, NIGHT).find_role_for_heartbeat(loser, 0, Some(&Rivalry::Yields)),
                    copy
                );
                assert_eq!(held_by(winner, 10).find_role(loser, 0), copy, "it uploads nothing");
            }
        }
    }

    #[test]
    fn the_recovered_half_of_a_split_has_the_folder_for_as_long_as_it_writes() {
        let own = cluster(1, 1);
        let copy = FolderRole::Copy { owner: own.cluster_id.clone() };

        for (ours, theirs, seconds, wanted) in [
            (0, 1, 10, copy),
            (1, 0, 10, FolderRole::Owner),
            (1, 1, 10, FolderRole::Owner),
            (0, 1, NIGHT, FolderRole::Owner),
        ] {
            let mut folder = owned_by(&own, seconds);
            folder.heartbeat.as_mut().unwrap().roster.as_mut().unwrap().recovery = theirs;
            assert_eq!(folder.find_role(&own, ours), wanted, "{ours} {theirs} {seconds}");
        }
    }

    #[test]
    fn a_disk_from_before_a_rewind_undoes_it() {
        let own = cluster(1, 1);
        let since = DataVersion { era: 1, recovery: 1, revision: 0 };
        let mut folder = owned_by(&own, 10);
        folder.heartbeat.as_mut().unwrap().roster.as_mut().unwrap().rewind =
            Some(Rewind { backup: "b".into(), since });

        assert!(folder.complete_roster(&Roster { recovery: 1, ..Roster::of(&own) }, &own).rewind.is_some());
        assert_eq!(folder.complete_roster(&Roster::of(&own), &own).rewind, None);
    }

    #[test]
    fn a_cluster_replaces_a_heartbeat_that_an_older_muster_has_left_behind() {
        let mut folder = owned_by(&cluster(1, 1), NIGHT);
        folder.backups.push(backup(&cluster(1, 3), 3_600));

        assert_eq!(folder.find_role(&cluster(1, 3), 0), FolderRole::Owner);
    }

    #[test]
    fn an_unrelated_cluster_follows_only_an_owner_that_it_has_never_met() {
        let (blue, green) = (cluster(1, 1), cluster(2, 1));
        let guest = FolderRole::Guest { owner: blue.cluster_id.clone() };

        for (seconds, taken_unix, wanted) in
            [(10, 5, guest.clone()), (NIGHT, -5, guest), (NIGHT, 5, FolderRole::Owner)]
        {
            let mut folder = owned_by(&blue, seconds);
            folder.backups.push(backup(&green, taken_unix));
            assert_eq!(folder.find_role(&green, 0), wanted);
        }
    }

    #[test]
    fn a_persons_choice_reaches_the_heartbeat_and_stays_there() {
        let (second, third) = (cluster(1, 2), cluster(1, 3));
        let markers = vec![Restorer { chosen: Some("old".into()), ..marker(&second) }];
        let written = FolderSeen { markers, ..owned_by(&cluster(1, 1), NIGHT) }
            .complete_roster(&Roster::of(&second), &second);
        assert_eq!(
            written.rewind.as_ref().map(|rewind| (&*rewind.backup, rewind.since.era)),
            Some(("old", 2))
        );

        let mut later = owned_by(&second, NIGHT);
        later.heartbeat.as_mut().unwrap().roster = Some(written.clone());
        assert_eq!(later.complete_roster(&Roster::of(&third), &third).rewind, written.rewind);
        assert_eq!(later.complete_roster(&Roster::of(&cluster(2, 1)), &cluster(2, 1)).rewind, None);
    }
}
