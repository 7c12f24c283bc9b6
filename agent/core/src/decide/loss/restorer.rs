//! Lets a restore continue after its restorer (the machine that restores the backup) was terminated. So that
//! only one machine restores, the restorer first writes a marker with its name to the store. It sets `sealed` in the
//! marker before others may join its cluster, so from then on the marker's voters may have the cluster's data, too.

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
    let is_confirmed = is_by_operator || needs_proof(seen, settings);
    let roster_cluster = store(seen).and_then(StoreContents::roster).map(|roster| roster.cluster.clone());
    Restorer {
        node: seen.node.id.as_str().to_owned(),
        name: seen.node.name.clone(),
        ballot: seen.record.ballot_counter,
        sealed: false,
        era: seen.record.era,
        instance: seen.heal.instances.own.clone(),
        voters: if has_cloud(seen, settings) { voters.collect() } else { Default::default() },
        chosen: is_by_operator.then(|| backup.to_owned()),
        presumes_lost: if is_confirmed { None } else { roster_cluster },
    }
}

/// The machines of an unfinished restore that do not answer.
pub(super) fn list_missing(seen: &Observed) -> impl Iterator<Item = &Instance> {
    let pending = store(seen).and_then(StoreContents::pending_restorer).into_iter();
    let machines = pending.flat_map(|(marker, _)| marker.instance.iter().chain(marker.voters.keys()));
    machines.filter(|instance| !is_instance_live(seen, instance))
}

/// Whether the marker's machine is gone, and no machine that may have joined its cluster is missing without proof.
fn is_abandoned(seen: &Observed, marker: &Restorer) -> bool {
    let is_gone = |instance: &Instance| GoneProof::of_instance(&seen.heal.instances, instance).is_some();
    marker.instance.as_ref().is_some_and(is_gone) && (!marker.sealed || list_missing(seen).all(is_gone))
}

/// The node whose marker the next restorer overwrites, once the cluster that wrote the heartbeat is lost.
pub(in crate::decide) fn find_replaced_restorer(seen: &Observed) -> Option<&str> {
    let store = store(seen)?;
    if store.pending_restorer().is_some_and(|(marker, _)| !is_abandoned(seen, marker)) {
        return None;
    }
    store.restorer.as_ref().map(|marker| &*marker.node)
}

/// The era that an automatic restore ends.
pub(in crate::decide) fn find_lost_era(seen: &Observed) -> Option<u64> {
    let store = store(seen)?;
    let restored_era = match store.pending_restorer() {
        Some((marker, era)) if !is_abandoned(seen, marker) => era,
        _ => store.next_era().max(find_drill_era(seen).map_or(0, |era| era.saturating_add(1))),
    };
    Some(restored_era - 1)
}

/// The era of a copy that was restored from a file, and that all live machines have left. A restore must skip that
/// era: the store does not know it, but its gossip still circulates, so machines would wait for the copy's
/// founder.
fn find_drill_era(seen: &Observed) -> Option<u64> {
    let is_restored_from_file = |claim: &&Claim| {
        claim.annulment.as_ref().is_some_and(|annulment| annulment.restore == Some(RestoreKind::Alone))
    };
    let copies = seen.heard().filter(is_restored_from_file);
    let era = copies.filter_map(|claim| Some(claim.certificate.as_ref()?.era)).max()?;

    let certificates = seen.live().map(|claim| &claim.certificate).chain([&seen.record.certificate]);
    certificates.flatten().all(|certificate| certificate.era != era).then_some(era)
}
