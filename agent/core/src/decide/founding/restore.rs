//! Restores a cluster from a backup after all servers were lost: picks the backup and tracks the progress.
//!
//! A restore ends the lost cluster's era. The machines then vote as for a new cluster, and the nominee (the
//! candidate to create it) restores the backup. To exclude a second restorer, the nominee first creates a marker
//! object in the store, by a conditional write. After the restore it seals the marker: nobody may take over then.
//! An operator can also order one machine to restore *alone*, without a vote, or order a *copy* of a cluster that
//! still runs. A copy writes nothing to the store, so it has no marker.
//!
//! A running cluster writes a heartbeat to the store, so an old heartbeat is a sign that the cluster is lost.

use std::sync::Arc;
use std::time::Duration;

use super::alone;
use crate::backup::{HEARTBEAT_SILENCE, RestoreTerms, describe_time};
use crate::config::Settings;
use crate::decide::loss::{self, Doubt};
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, commits};
use crate::decide::recover::ResetSeen;
use crate::decide::view::has_data_in_use;
use crate::founding::{Annulment, Certificate, RestoreKind};
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Record};
use crate::types::{Known, NodeId, Phase, Rule, Why};

/// How long after the last heartbeat the agents wait for new machines, before some of them restore the cluster.
const NEW_MACHINES_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause between attempts to restore a backup.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The backup to restore automatically, if the configuration allows it and the cluster is lost.
pub(super) fn find_automatic_backup<'a>(seen: &'a Observed, settings: &Settings) -> Option<&'a str> {
    if !settings.backups.restores_automatically() || loss::check_loss(seen, settings).is_err() {
        return None;
    }
    loss::find_newest_backup(seen).map(|(_, id)| id)
}

/// Why the lost cluster may be running after all, as it may have returned since the restore began. `None` while an
/// operator's order allows the founding.
fn find_doubt(seen: &Observed, settings: &Settings) -> Option<Doubt> {
    if seen.founding_allowed_on().is_some() {
        return None;
    }
    let heartbeat = loss::heartbeat(seen)?;
    if seen.record.restores_deliberately() {
        return (heartbeat.age < HEARTBEAT_SILENCE).then_some(Doubt::RecentHeartbeat(HEARTBEAT_SILENCE));
    }
    loss::check_loss(seen, settings).err()
}

/// Whether this machine restores a cluster whose termination the cloud has confirmed. In a cloud (`needs_proof`), no
/// automatic backup is found without that confirmation. Callers then skip the checks for a merely unreachable cluster.
pub(super) fn is_loss_proven(seen: &Observed, settings: &Settings) -> bool {
    loss::needs_proof(seen, settings)
        && find_automatic_backup(seen, settings).is_some()
        && find_backup_to_restore(seen, settings).is_some()
}

/// Whether a machine that knows the lost cluster gives it up, and takes part in the restore.
fn gives_up_lost_cluster(seen: &Observed, settings: &Settings) -> bool {
    if !is_loss_proven(seen, settings) || !loss::is_view_stable(seen) {
        return false;
    }
    match seen.record.data {
        Data::None => true,
        // A joining server may already be an etcd voter, by its log on disk or by k3s. It then keeps its data.
        Data::Joining { .. } => !seen.heal.own.votes_by_log && !seen.k3s.votes(),
        Data::Member { role: Role::Agent, .. } => is_agent_needed(seen, settings),
        _ => false,
    }
}

/// Whether this agent gives up its pods to vote in the restore. A cloud group at full size starts no new machine,
/// so agents must supply the missing votes.
fn is_agent_needed(seen: &Observed, settings: &Settings) -> bool {
    let has_waited = loss::heartbeat(seen).is_some_and(|heartbeat| heartbeat.age >= NEW_MACHINES_TIMEOUT);

    let has_enough_candidates = || loss::list_candidates(seen, settings).count() + 1 >= settings.founders;
    // New machines are chosen first, and then the agents in the order of their identities.
    let is_among_chosen = || loss::count_candidates_ahead(seen, settings) < settings.founders;
    let may_vote = || settings.gives_vote(seen.node.address) && crate::decide::may_vote(seen, settings);

    has_waited && has_enough_candidates() && is_among_chosen() && may_vote()
}

/// The annulment (the record that ends an era) with which this machine begins a restore, on an operator's request or
/// else automatically. It tells a returning server of that era that its data is old. The kind `OnSilence` means that
/// nobody has confirmed the loss, so the original cluster may return.
pub(super) fn build_annulment(seen: &Observed, settings: &Settings) -> Option<Annulment> {
    build_requested_annulment(seen).or_else(|| build_automatic_annulment(seen, settings))
}

fn build_requested_annulment(seen: &Observed) -> Option<Annulment> {
    let request = seen.permission.open_request.as_ref()?;
    if request.restores.is_none() || request.era <= seen.record.era {
        return None;
    }
    let may_follow_request = if request.is_alone {
        alone::may_begin(seen)
    } else {
        seen.record.certificate.is_none() || seen.has_no_cluster_data()
    };
    if !may_follow_request {
        return None;
    }

    let restore = if request.is_alone {
        Some(RestoreKind::Alone)
    } else if request.is_copy {
        Some(RestoreKind::OnSilence)
    } else {
        None
    };
    // The request names the era that begins, and the annulment the one that ends.
    let era = request.era - 1;
    let reason = request.reason.clone();
    Some(Annulment { era, cluster_id: None, by: seen.node.id.clone(), reason, restore })
}

fn build_automatic_annulment(seen: &Observed, settings: &Settings) -> Option<Annulment> {
    let record = &seen.record;
    let keeps_old_cluster = record.certificate.is_some() && !gives_up_lost_cluster(seen, settings);
    if record.restores_alone() || keeps_old_cluster {
        return None;
    }
    let era = loss::find_lost_era(seen).filter(|era| *era >= record.era)?;
    let backup = find_automatic_backup(seen, settings)?;

    let reason = format!("back to backup {backup}");
    let restore = if loss::needs_proof(seen, settings) { None } else { Some(RestoreKind::OnSilence) };
    Some(Annulment { era, cluster_id: None, by: seen.node.id.clone(), reason, restore })
}

/// The backup with which an era begins. An operator's choice ranks above Muster's.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Choice {
    pub(super) is_by_operator: bool,
    pub(super) backup: String,
}

/// The backup that starts the next era, chosen by a request here or on a live peer, or by the configuration.
pub(super) fn choose_backup_after(seen: &Observed, settings: &Settings, era: u64) -> Option<Choice> {
    let request = seen.permission.open_request.as_ref().filter(|request| request.era > era);
    if let Some(backup) = request.and_then(|request| request.restores.clone()) {
        return Some(Choice { is_by_operator: true, backup });
    }

    let read_choice = |claim: &Claim| {
        Some(Choice {
            is_by_operator: claim.permission.opened || claim.permission.deliberate,
            backup: claim.restores.clone()?,
        })
    };
    if let Some(choice) = seen.live().filter(|claim| claim.era > era).filter_map(read_choice).max() {
        return Some(choice);
    }

    let backup = find_automatic_backup(seen, settings)?.to_owned();
    (loss::find_lost_era(seen) == Some(era)).then_some(Choice { is_by_operator: false, backup })
}

/// The backup that this machine gossips: the one in an operator's request here, or else the one that began the era.
/// `record` is the ledger as just written, and not `seen.record`, because peers follow the first claim of a new era,
/// so that claim must already name the backup.
pub(crate) fn requested_backup(seen: &Observed, record: &Record) -> Option<String> {
    match seen.permission.open_request.as_ref().filter(|request| request.era == record.era) {
        Some(request) => request.restores.clone(),
        None => record.restores.clone(),
    }
}

/// The backup that a new cluster starts from. An operator's request takes precedence over the configuration.
pub(super) fn find_backup_to_restore(seen: &Observed, settings: &Settings) -> Option<String> {
    if let Some(request) = seen.open_request() {
        return request.restores.clone();
    }
    if let Some(claim) = seen.live().find(|claim| claim.allows_founding(seen.record.era)) {
        return claim.restores.clone();
    }

    // Unless an operator chose the backup, prefer the newest. Since the era began, a newer backup may have turned up,
    // or the first one may have been found damaged.
    let first_backup_of_era = seen.record.restores.as_deref();
    let is_deliberate = seen.record.restores_deliberately();
    let backup_in_progress = match &seen.record.data {
        Data::Provisional { restores, .. } => restores.as_deref(),
        _ => None,
    };
    let newest_backup = if is_deliberate { None } else { find_automatic_backup(seen, settings) };
    newest_backup.or(backup_in_progress).or(first_backup_of_era).map(str::to_owned)
}

/// Switches to another backup, as long as k3s has not restored the present one.
pub(super) fn change_backup(seen: &Observed, settings: &Settings) -> Option<Plan> {
    let Data::Provisional { ballot, restores: Some(current_backup) } = &seen.record.data else { return None };
    // `reset` is the state of `k3s --cluster-reset`, which performs the restore.
    let may_switch = matches!(seen.restore.reset, ResetSeen::NotRun | ResetSeen::Failed(..));
    let wanted = find_backup_to_restore(seen, settings)?;
    if !may_switch || wanted == *current_backup {
        return None;
    }

    let why = describe_restore(seen, &wanted);
    let next = seen.record.with_data(Data::Provisional { ballot: ballot.clone(), restores: Some(wanted) });
    Some(commits(Phase::Founding, why, next))
}

/// Makes a restorer propose the same birth certificate in every round of the vote, by keeping it in `next.restored`.
/// The marker admits one restorer in an era, so only one certificate can be chosen, however many machines vote.
pub(super) fn repeat_proposal(
    seen: &Observed,
    proposed: Arc<Certificate>,
    next: &mut Record,
) -> Arc<Certificate> {
    if proposed.founder != seen.node.id || !matches!(next.data, Data::Provisional { restores: Some(_), .. }) {
        return proposed;
    }

    if let Some(earlier) = &next.restored
        && earlier.era == proposed.era
        && earlier.ca_hash == proposed.ca_hash
        && earlier.founder_address == proposed.founder_address
        && earlier.parameters_hash == proposed.parameters_hash
    {
        return Arc::clone(earlier);
    }
    next.restored = Some(Arc::clone(&proposed));
    proposed
}

fn describe_restore(seen: &Observed, backup: &str) -> Why {
    let mut detail = format!("this machine restores the cluster from backup {backup}");
    if let Some(time) = describe_time(backup) {
        detail.push_str(&format!(", and goes back to {time}"));
    }
    let damaged = loss::list_damaged(seen, backup);
    if !damaged.is_empty() {
        detail.push_str(&format!("; it passes over damaged ones: {}", damaged.join(", ")));
    }
    Why::new(Rule::RestoringBackup, detail, "continues by itself")
}

/// The reason to show while a backup is being restored.
pub(super) fn progress(seen: &Observed, settings: &Settings) -> Option<Why> {
    let Data::Provisional { restores: Some(backup), .. } = &seen.record.data else { return None };
    if let Some(other) = &seen.restore.restorer {
        let detail = format!("{other} restores this cluster from its backup, or has done so");
        let next = format!(
            "fix the network between this machine and {other}: it then joins. Only if {other} is destroyed: \
             muster recover --from latest"
        );
        return Some(Why::new(Rule::RestoredElsewhere, detail, next));
    }
    if !seen.restore.sealed && awaits_marker_folder(seen, backup) {
        let cause = match &seen.permission.store {
            Known::Unknown(unread) => &*unread.cause,
            Known::Yes(_) | Known::Absent => "this machine finds no backup there",
        };
        let detail = format!("a restore needs the bucket: {cause}");
        return Some(Why::new(Rule::RestoreFailed, detail, "asked again every 20 seconds"));
    }
    if !seen.restore.sealed
        && let Some(doubt) = find_doubt(seen, settings)
    {
        let detail = format!("the cluster that this machine was about to restore may still run: {doubt}");
        let next =
            "start its servers, or fix the network. Only if they are destroyed: muster recover --from latest";
        return Some(Why::new(Rule::ClusterInStore, detail, next));
    }
    match &seen.restore.reset {
        ResetSeen::Succeeded => None,
        ResetSeen::Failed(cause, _) | ResetSeen::Unknown(cause) => Some(explain_failure(seen, backup, cause)),
        ResetSeen::NotRun | ResetSeen::Running => Some(describe_restore(seen, backup)),
    }
}

fn explain_failure(seen: &Observed, backup: &str, cause: &str) -> Why {
    let mut detail = format!("backup {backup} could not be restored here: {cause}");
    if seen.restore.damaged_backups.contains(backup)
        && let Some((_, other)) = loss::find_newest_backup(seen)
    {
        detail.push_str(&format!("; the newest other backup is {other}"));
    }
    let next = if seen.record.restores_alone() {
        "Muster retries. To restore another backup instead: muster recover --from BACKUP"
    } else {
        "tried again here, and after a while on another machine"
    };
    Why::new(Rule::RestoreFailed, detail, next)
}

/// The steps that a nominee takes instead of starting k3s, until its backup is restored. The list is empty while the
/// restore runs or must wait. `None` if there is nothing left to restore, so that k3s may start.
pub(super) fn steps(seen: &Observed, settings: &Settings) -> Option<Vec<Act>> {
    let Data::Provisional { ballot, restores: Some(backup) } = &seen.record.data else { return None };
    let is_due = match &seen.restore.reset {
        ResetSeen::Succeeded => return None,
        ResetSeen::NotRun => true,
        ResetSeen::Failed(_, age) => age.is_none_or(|age| age >= RETRY_AFTER),
        ResetSeen::Running | ResetSeen::Unknown(_) => false,
    };
    if !is_due || awaits_marker_folder(seen, backup) || find_doubt(seen, settings).is_some() {
        return Some(Vec::new());
    }
    let terms = build_terms(seen, settings, backup).into();
    Some(vec![Act::Restore { backup: backup.clone(), ballot: ballot.counter, terms }])
}

/// Whether another machine restores the cluster instead. Both copies would run the users' controllers, so this
/// machine stops k3s until it has the highest ballot (attempt number) again.
pub(super) fn is_superseded(seen: &Observed) -> bool {
    let record = &seen.record;
    if !record.has_unproposed_restore() || seen.restore.sealed {
        return false;
    }

    if record.restores_alone() {
        return alone::find_other_restorer(seen).is_some() || seen.restore.restorer.is_some();
    }

    let rivals = seen.live().filter(|claim| claim.era == record.era);
    let mut rival_proposals = rivals.filter_map(|claim| claim.proposal.as_ref());
    let has_highest_ballot =
        record.proposal.as_ref().is_some_and(|own| rival_proposals.all(|rival| own.ballot > rival.ballot));
    !has_highest_ballot || seen.restore.restorer.is_some()
}

/// The step after which no other machine can restore the cluster.
pub(super) fn seal(seen: &Observed, settings: &Settings) -> Option<Act> {
    let Data::Provisional { restores: Some(backup), .. } = &seen.record.data else { return None };
    let is_due = !seen.restore.sealed && find_doubt(seen, settings).is_none();
    if !is_due || awaits_marker_folder(seen, backup) {
        return None;
    }
    Some(Act::Seal { backup: backup.clone(), folder: find_marker_folder(seen, backup) })
}

/// Whether the marker rules out a second restorer. It may not if an operator orders a restore outside a cloud, because
/// that restore proceeds even in a store without conditional writes.
pub(super) fn has_exclusive_marker(seen: &Observed, settings: &Settings) -> bool {
    let is_automatic = settings.backups.restores_automatically() && seen.founding_allowed_on().is_none();
    (loss::has_cloud(seen, settings) || is_automatic) && !is_copy(seen)
}

fn is_copy(seen: &Observed) -> bool {
    match seen.open_request() {
        Some(request) => request.is_copy,
        None => seen.live().any(|claim| claim.allows_founding(seen.record.era) && claim.permission.copy),
    }
}

/// The machine that has sealed the marker. It remains the restorer in a later era, until an operator orders otherwise.
pub(super) fn find_sealed_restorer(seen: &Observed) -> Option<NodeId> {
    let (marker, era) = loss::store(seen)?.pending_restorer()?;
    let is_carried_over = era < seen.record.era && seen.founding_allowed_on().is_none();
    let is_valid = era == seen.record.era || is_carried_over;
    if marker.sealed && is_valid && !is_copy(seen) { marker.node.parse().ok() } else { None }
}

/// The folder of the store in which this era's marker belongs. `None` for a copy, or while the store shows none.
fn find_marker_folder(seen: &Observed, backup: &str) -> Option<String> {
    if is_copy(seen) {
        return None;
    }
    loss::store(seen)?.find_marker_folder(seen.record.era, Some(backup))
}

fn awaits_marker_folder(seen: &Observed, backup: &str) -> bool {
    !is_copy(seen) && find_marker_folder(seen, backup).is_none()
}

/// How the nominee takes the marker, and which Nodes it deletes from the restored cluster.
fn build_terms(seen: &Observed, settings: &Settings, backup: &str) -> RestoreTerms {
    let is_ordered = seen.founding_allowed_on().is_some();
    let declared_gone_restorer = seen.open_request().and_then(|request| request.replaces.as_deref());
    let proven_gone_restorer = || {
        let is_automatic = find_automatic_backup(seen, settings).is_some();
        if is_automatic { loss::find_replaced_restorer(seen) } else { None }
    };

    // These machines have no data of k3s, so a Node of their name is an earlier machine's, or has no pods left.
    let machines_without_data =
        seen.live().filter(|claim| claim.role == Role::Undecided && claim.era == seen.record.era);
    let mut gone_nodes = loss::list_gone_servers(seen);
    // Names are used again, so the Node of a gone server may now be that of an agent with pods.
    for agent in seen.live().filter(|claim| claim.role == Role::Agent && has_data_in_use(claim)) {
        gone_nodes.remove(&agent.name);
    }
    gone_nodes.extend(machines_without_data.map(|claim| &claim.name).chain([&seen.node.name]).cloned());

    RestoreTerms {
        folder: find_marker_folder(seen, backup),
        restorer: loss::build_marker(seen, settings, backup),
        heard: seen.record.heard.iter().map(|id| id.as_str().to_owned()).collect(),
        replaces: declared_gone_restorer.or_else(proven_gone_restorer).map(str::to_owned),
        is_ordered,
        gone_nodes,
        forgets_members: is_ordered || !loss::needs_proof(seen, settings),
    }
}
