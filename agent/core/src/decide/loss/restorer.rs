//! Lets a restore continue after its restorer (the machine that restores the backup) was terminated. So that
//! only one machine restores, the restorer first writes a marker with its name to the store. The marker's `voters` are
//! the machines that may join the restored cluster. The restorer sets `sealed` in the marker before they may join, so
//! from then on they may have the cluster's data, too. An `Instance` is a machine's identity in its cloud.

use super::{has_cloud, is_instance_live, list_candidates, needs_proof, store};
use crate::backup::{Restorer, StoreContents};
use crate::config::Settings;
use crate::decide::heal::GoneProof;
use crate::decide::observed::Observed;
use crate::founding::RestoreKind;
use crate::gossip::{Claim, Role};
use crate::types::Instance;

/// This machine's marker for the store.
pub(in crate::decide) fn build_marker(seen: &Observed, settings: &Settings, backup: &str) -> Restorer {
    let voters = list_candidates(seen, settings).filter(|claim| claim.role != Role::Agent).map(|claim| {
        let instance = claim.instance.clone().unwrap_or_else(|| Instance::unidentified(&claim.name));
        (instance, claim.name.clone())
    });
    let is_by_operator = seen.founding_allowed_on().is_some() || seen.record.restores_deliberately();
    // In a cloud, a restore needs proof that the old servers are gone. Elsewhere, unless an operator ordered it, the
    // only evidence is that the old cluster has stopped writing its heartbeat (with its roster) to the store.
    let is_loss_confirmed = is_by_operator || needs_proof(seen, settings);
    let old_cluster = store(seen).and_then(StoreContents::roster).map(|roster| roster.cluster.clone());
    Restorer {
        node: seen.node.id.as_str().to_owned(),
        name: seen.node.name.clone(),
        ballot: seen.record.ballot_counter,
        sealed: false,
        era: seen.record.era,
        instance: seen.heal.instances.own.clone(),
        voters: if has_cloud(seen, settings) { voters.collect() } else { Default::default() },
        chosen: is_by_operator.then(|| backup.to_owned()),
        presumes_lost: if is_loss_confirmed { None } else { old_cluster },
    }
}

/// The machines of an unfinished restore that do not answer.
pub(super) fn list_missing(seen: &Observed) -> impl Iterator<Item = &Instance> {
    let pending = store(seen).and_then(StoreContents::pending_restorer).into_iter();
    let machines = pending.flat_map(|(marker, _)| marker.instance.iter().chain(marker.voters.keys()));
    machines.filter(|instance| !is_instance_live(seen, instance))
}

/// Whether the restorer is proven gone. If the marker is sealed, so must be each of its voters that does not answer.
fn is_abandoned(seen: &Observed, marker: &Restorer) -> bool {
    let is_gone = |instance: &Instance| GoneProof::of_instance(&seen.heal.instances, instance).is_some();
    marker.instance.as_ref().is_some_and(is_gone) && (!marker.sealed || list_missing(seen).all(is_gone))
}

/// The node whose marker the next restorer may overwrite: its restore has either finished or been abandoned.
pub(in crate::decide) fn find_replaced_restorer(seen: &Observed) -> Option<&str> {
    let store = store(seen)?;
    if store.pending_restorer().is_some_and(|(marker, _)| !is_abandoned(seen, marker)) {
        return None;
    }
    store.restorer.as_ref().map(|marker| &*marker.node)
}

/// The era that an automatic restore annuls: the one before the restored cluster's. A restore under way keeps its
/// era, and a new restore takes the first unused era.
pub(in crate::decide) fn find_lost_era(seen: &Observed) -> Option<u64> {
    let store = store(seen)?;
    let restored_era = match store.pending_restorer() {
        Some((marker, era)) if !is_abandoned(seen, marker) => era,
        _ => {
            let era_after_drill = find_drill_era(seen).map_or(0, |era| era.saturating_add(1));
            store.next_era().max(era_after_drill)
        }
    };
    Some(restored_era - 1)
}

/// The era of a drill: a copy of the cluster that was restored from a file, and that all live machines have left. The
/// store does not know that era, but the copy's claims still circulate in gossip. If a restore reused the era,
/// machines would wait for the copy's founder.
fn find_drill_era(seen: &Observed) -> Option<u64> {
    let is_restored_from_file = |claim: &&Claim| {
        claim.annulment.as_ref().is_some_and(|annulment| annulment.restore == Some(RestoreKind::Alone))
    };
    let copies = seen.heard().filter(is_restored_from_file);
    let era = copies.filter_map(|claim| Some(claim.certificate.as_ref()?.era)).max()?;

    // While this machine or a live peer is still in that era, the copy is in use and no finished drill.
    let certificates = seen.live().map(|claim| &claim.certificate).chain([&seen.record.certificate]);
    certificates.flatten().all(|certificate| certificate.era != era).then_some(era)
}
