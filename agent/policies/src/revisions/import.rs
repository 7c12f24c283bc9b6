//! Decides when a server imports its own configuration files as the cluster's settings: after it has founded the
//! cluster, or when all servers have the same new files. No rollout is needed, as all already run with those files.

use muster_core::config::revisions::{RevisionClaim, Stage};
use muster_core::decide::shared_settings::revision_of;
use muster_core::feature::View;

/// Whether this server has just created a cluster. A restored or adopted one keeps the settings that it had.
pub fn has_just_founded(seen: View<'_>) -> bool {
    let record = seen.record;
    let is_founder =
        record.certificate.as_ref().is_some_and(|certificate| certificate.founder == seen.node.id);
    let is_new = record.restored.is_none() && record.pending_adoption_step().is_none();

    is_founder && is_new && record.is_member_server() && !record.served
}

/// Whether all servers have the same new files, and this server does the import, because it is the first by name.
pub fn is_agreed(seen: View<'_>, own: &RevisionClaim) -> bool {
    let is_idle = own.stamp.as_ref().is_some_and(|stamp| stamp.stage != Stage::Rolling);
    if own.new_files.is_none() || !is_idle || !seen.record.is_member_server() {
        return false;
    }

    let mut servers = 1;
    for other in seen.other_servers() {
        let agrees = revision_of(other)
            .is_some_and(|theirs| theirs.new_files == own.new_files && theirs.stamp == own.stamp);
        if !agrees || other.name < seen.node.name {
            return false;
        }
        servers += 1;
    }
    servers >= seen.record.voters.len()
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::Stamp;

    use super::*;
    use crate::testing::{healer, settings, view};

    fn with_files(digest: Option<&str>, stage: Stage) -> RevisionClaim {
        let stamp = Stamp { number: 1, stage, attempt: 0, by: "node1".into() };
        RevisionClaim { stamp: Some(stamp), new_files: digest.map(str::to_owned), ..Default::default() }
    }

    /// The answer of the first of three servers. `None` is a server that is unreachable.
    fn imports(own: &RevisionClaim, others: [Option<&RevisionClaim>; 2]) -> bool {
        let (mut seen, _) = healer(&settings(&[]));
        for (peer, claim) in view(&mut seen).peers.values_mut().zip(others) {
            peer.live = claim.is_some();
            peer.claim_mut().restart.revision = claim.cloned().map(Box::new);
        }
        is_agreed(seen.view(), own)
    }

    #[test]
    fn files_are_imported_only_once_every_server_has_the_same() {
        let [new, other, old] = [Some("a"), Some("b"), None].map(|digest| with_files(digest, Stage::Done));
        assert!(imports(&new, [Some(&new), Some(&new)]));

        for last in [Some(&other), Some(&old), None] {
            assert!(!imports(&new, [Some(&new), last]), "{last:?}");
        }
        assert!(!imports(&old, [Some(&old), Some(&old)]));

        let rolling = with_files(Some("a"), Stage::Rolling);
        assert!(!imports(&rolling, [Some(&rolling), Some(&rolling)]));
    }
}
