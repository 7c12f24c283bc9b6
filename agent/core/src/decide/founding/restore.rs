//! Restores a cluster from a backup after all servers were lost: picks the backup and tracks the progress.

use std::time::Duration;

use crate::config::Settings;
use crate::decide::loss;
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::decide::recover::ResetSeen;
use crate::founding::NewestBackup;
use crate::gossip::Role;
use crate::ledger::Data;
use crate::types::{Rule, Why};

/// How long the store's heartbeat must be silent before an automatic restore. Servers write it every minute.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(300);

/// How long after the last heartbeat the agents wait for new machines, before some of them restore the cluster.
const NEW_MACHINES_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause between attempts to restore a backup.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The backup to restore automatically, if the configuration allows it and the cluster is lost.
pub(super) fn automatic<'a>(seen: &'a Observed, settings: &Settings) -> Option<&'a NewestBackup> {
    let found = seen.permission.backups.yes()?;
    // A cluster without a heartbeat in the store may still run. Only a person can know.
    let silence = *found.silent_for.yes()?;
    let is_lost = if loss::needs_proof(seen, settings) {
        loss::is_cluster_lost(seen)
    } else {
        silence >= HEARTBEAT_TIMEOUT
    };
    (settings.backups.restores_automatically() && is_lost).then_some(found)
}

/// Whether this machine restores a cluster whose end the cloud has confirmed. Nothing then needs to guard against
/// a cluster that is only out of reach.
pub(super) fn is_proven(seen: &Observed, settings: &Settings) -> bool {
    loss::needs_proof(seen, settings)
        && automatic(seen, settings).is_some()
        && backup(seen, settings).is_some()
}

/// Whether a machine that knows the lost cluster gives it up, and takes part in the restore.
fn takes_part(seen: &Observed, settings: &Settings) -> bool {
    if !is_proven(seen, settings) || !loss::is_view_stable(seen) {
        return false;
    }
    match seen.record.data {
        Data::None => true,
        Data::Joining { .. } => !seen.heal.own.votes_by_log && !seen.k3s.votes(),
        Data::Member { role: Role::Agent, .. } => is_agent_needed(seen, settings),
        _ => false,
    }
}

/// A group that has its size starts no new machine. So as many agents as the vote lacks give up their pods.
fn is_agent_needed(seen: &Observed, settings: &Settings) -> bool {
    let has_waited = seen.permission.heartbeat.as_ref().is_some_and(|last| last.age >= NEW_MACHINES_TIMEOUT);

    has_waited
        && loss::list_candidates(seen, settings).count() + 1 >= settings.founders
        && loss::count_candidates_ahead(seen, settings) < settings.founders
        && settings.gives_vote(seen.node.address)
        && crate::decide::may_vote(seen, settings)
}

/// The era that a restore on this machine ends, and the reason. It shows a server of that era that its data
/// is old.
pub(super) fn ends(seen: &Observed, settings: &Settings) -> Option<(u64, String)> {
    let record = &seen.record;
    if let Some(request) = &seen.permission.opened
        && (record.certificate.is_none() || seen.is_bare())
        && request.restores.is_some()
        && request.era > record.era
    {
        return Some((request.era - 1, request.reason.clone()));
    }
    if record.certificate.is_some() && !takes_part(seen, settings) {
        return None;
    }
    let found = automatic(seen, settings).filter(|found| (record.era..u64::MAX).contains(&found.era))?;
    Some((found.era, format!("back to backup {}", found.id)))
}

/// The backup that starts the next era, chosen by a request here or on a live peer, or by the configuration.
pub(super) fn backup_after(seen: &Observed, settings: &Settings, era: u64) -> Option<String> {
    let request = seen.permission.opened.as_ref().filter(|request| request.era > era);
    let heard =
        || seen.live().filter(|claim| claim.era > era).filter_map(|claim| claim.restores.clone()).max();
    let allowed = || automatic(seen, settings).filter(|found| found.era == era).map(|found| found.id.clone());
    request.and_then(|request| request.restores.clone()).or_else(heard).or_else(allowed)
}

/// The backup that an operator named on this machine for the founding of this era, or that this machine began
/// the era with.
pub(crate) fn requested_backup(seen: &Observed) -> Option<String> {
    match seen.open_request() {
        Some(request) => request.restores.clone(),
        None => seen.record.restores.clone(),
    }
}

/// The backup that a new cluster starts from. An operator's request takes precedence over the configuration.
pub(super) fn backup(seen: &Observed, settings: &Settings) -> Option<String> {
    if let Some(request) = seen.open_request() {
        return request.restores.clone();
    }
    match seen.live().find(|claim| claim.opens(seen.record.era)) {
        Some(claim) => claim.restores.clone(),
        None => {
            seen.record.restores.clone().or_else(|| automatic(seen, settings).map(|found| found.id.clone()))
        }
    }
}

/// The reason to show while a backup is being restored.
pub(super) fn progress(seen: &Observed) -> Option<Why> {
    let Data::Provisional { restores: Some(backup), .. } = &seen.record.data else { return None };
    if let Some(other) = &seen.heal.restore.restorer {
        let detail = format!("{other} restores this cluster from its backup, or has done so");
        let next = format!(
            "fix the network between this machine and {other}: it then joins. Only if {other} is destroyed: \
             muster recover --from latest"
        );
        return Some(Why::new(Rule::RestoredElsewhere, detail, next));
    }
    match &seen.heal.restore.reset {
        ResetSeen::Succeeded => None,
        ResetSeen::Failed(cause, _) | ResetSeen::Unknown(cause) => {
            let detail = format!("backup {backup} could not be restored here: {cause}");
            Some(Why::new(
                Rule::RestoreFailed,
                detail,
                "tried again here, and after a while on another machine",
            ))
        }
        ResetSeen::NotRun | ResetSeen::Running => {
            let detail = format!("this machine restores the cluster from backup {backup}");
            Some(Why::new(Rule::RestoringBackup, detail, "continues by itself"))
        }
    }
}

/// The steps that a nominee takes instead of starting k3s, until its backup is restored.
pub(super) fn steps(seen: &Observed) -> Option<Vec<Act>> {
    let Data::Provisional { ballot, restores: Some(backup) } = &seen.record.data else { return None };
    let due = match &seen.heal.restore.reset {
        ResetSeen::Succeeded => return None,
        ResetSeen::NotRun => true,
        ResetSeen::Failed(_, since) => since.is_none_or(|since| since >= RETRY_AFTER),
        ResetSeen::Running | ResetSeen::Unknown(_) => false,
    };
    Some(due.then(|| Act::Restore { backup: backup.clone(), ballot: ballot.counter }).into_iter().collect())
}
