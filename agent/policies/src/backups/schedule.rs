//! Decides when this machine makes, copies, tests, uploads or prunes backups. It does one of these at a time.
//! Machines gossip which backups they have (`BackupClaim`), and each works out from that whose turn it is.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use muster_core::backup::{DAY, HOUR, made_at};
use muster_core::config::Settings;
use muster_core::feature::{Situation, View};
use muster_core::gossip::{BackupClaim, Claim, Role};
use muster_core::types::{Datastore, NodeId, Phase};

use super::facts::{Backups, BackupsSeen};
use super::step::RoutineStep;

/// Without a store, how long a server serves before its first backup, since a new cluster has nothing to lose.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(600);
/// How long to wait after a change of the settings, so that the command that made it can make the backup itself.
const CHANGE_BACKUP_DELAY: Duration = Duration::from_secs(30);
/// How long each server waits for the one before it to make an overdue backup.
const TAKEOVER_DELAY: Duration = Duration::from_secs(180);
const RETRY_DELAY: Duration = BackupsSeen::RETRY_DELAY;
/// The backoff after the first failure to make or copy a backup.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(90);
/// The least time between backups or copies, because with a wrong clock the next one may be due at once.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// How long Muster waits after its start before it prunes, so that gossip has told it which backup to keep.
const FIRST_PRUNE_DELAY: Duration = Duration::from_secs(10);
/// How many seconds a clock may be ahead. A backup that is dated further into the future is ignored.
const MAX_CLOCK_LEAD: i64 = 600;

/// A machine that keeps backups. It may be this one.
struct Holder<'a> {
    id: &'a NodeId,
    address: IpAddr,
    /// Its failure domain.
    zone: &'a str,
    is_server: bool,
    can_make_backup: bool,
    backups: &'a BackupClaim,
}

struct Inputs<'a> {
    seen: View<'a, Backups>,
    settings: &'a Settings,
    /// This machine's backups, and its work on them.
    local: &'a BackupsSeen,
    /// The cluster's live machines that keep backups, and this one.
    holders: Vec<Holder<'a>>,
}

pub(super) fn next_step(
    seen: View<'_, Backups>,
    settings: &Settings,
    situation: Situation<'_>,
) -> Option<RoutineStep> {
    if super::final_backup::is_due(seen) {
        return None;
    }
    let local = seen.own.local.as_ref()?;
    if local.is_busy || seen.record.certificate.is_none() {
        return None;
    }
    let others = seen.live_members().filter_map(|claim| {
        Some(Holder {
            backups: claim.backup.as_ref()?,
            id: &claim.owner,
            address: claim.address,
            zone: &claim.zone,
            is_server: claim.role == Role::Server,
            can_make_backup: can_make_backup(claim),
        })
    });
    let this_machine = Holder {
        backups: &local.local_backups,
        id: &seen.node.id,
        address: seen.node.address,
        zone: seen.core.zone(settings),
        is_server: situation.role == Role::Server,
        can_make_backup: seen.core.serves() && situation.phase == Phase::Serving,
    };
    let inputs = Inputs { seen, settings, local, holders: others.chain([this_machine]).collect() };

    plan_prune(&inputs)
        .or_else(|| plan_make_or_copy(&inputs))
        .or_else(|| plan_test(&inputs))
        .or_else(|| plan_upload(&inputs))
}

/// A degraded server also has a vote and an API, but leaves the backup to a healthy one.
fn can_make_backup(claim: &Claim) -> bool {
    claim.serves() && claim.phase == Phase::Serving
}

fn plan_prune(inputs: &Inputs<'_>) -> Option<RoutineStep> {
    let has_listened = inputs.seen.core.running_for() >= FIRST_PRUNE_DELAY;
    (inputs.local.needs_pruning && has_listened)
        .then(|| RoutineStep::Prune { keep: find_last_tested(&inputs.holders) })
}

fn plan_make_or_copy(inputs: &Inputs<'_>) -> Option<RoutineStep> {
    let Inputs { seen, settings, local, holders } = inputs;
    let backoff = |failures| match failures {
        0 => MIN_INTERVAL,
        1 => FIRST_RETRY_DELAY,
        _ => RETRY_DELAY,
    };
    if local.last_attempt.is_some_and(|(at, failures)| seen.age(at) < backoff(failures)) {
        return None;
    }
    if find_overdue(inputs).is_some_and(|overdue| has_turn_to_make(&seen.node.id, holders, overdue)) {
        return Some(RoutineStep::Make);
    }
    if is_removed(inputs) {
        return None;
    }
    let id = find_backup_to_copy(&seen.node.id, holders, settings.backups.copies, local.now_unix)?;
    Some(RoutineStep::Copy { id: id.to_owned(), from: find_sources(inputs, id) })
}

fn plan_test(inputs: &Inputs<'_>) -> Option<RoutineStep> {
    let Inputs { seen, local, holders, .. } = inputs;
    // With an external database, a backup holds only files, so there is no snapshot to test.
    if seen.core.datastore() == Datastore::Database || is_removed(inputs) {
        return None;
    }
    let has_tested_today = local.tested_unix.is_some_and(|at| local.now_unix.saturating_sub(at) < DAY);
    if has_tested_today
        || !has_turn_to_test(&seen.node.id, holders, local.muster_started_unix, local.now_unix)
    {
        return None;
    }
    let id = newest(holders, local.now_unix)?;
    Some(RoutineStep::Test { id: id.to_owned(), from: find_sources(inputs, id) })
}

/// Whether `muster remove` has revoked this machine. The others then give it no backup.
fn is_removed(inputs: &Inputs<'_>) -> bool {
    inputs.seen.peers.removed.contains(&inputs.seen.node.id)
}

fn plan_upload(inputs: &Inputs<'_>) -> Option<RoutineStep> {
    let id = inputs.local.pending_upload.as_ref()?;
    if is_upload_backing_off(inputs, id) {
        return None;
    }
    Some(RoutineStep::Upload { id: id.clone(), keep: find_last_tested(&inputs.holders) })
}

/// The backoff applies only to the backup that failed, and ends early if a later check finds the store writable.
fn is_upload_backing_off(inputs: &Inputs<'_>, id: &str) -> bool {
    let Some((failed_at, failed_id)) = &inputs.local.last_failed_upload else { return false };
    let is_writable_again = match &inputs.local.store_check {
        Some((checked_at, check)) => checked_at >= failed_at && check.can_write(),
        None => false,
    };
    failed_id == id && inputs.seen.age(*failed_at) < RETRY_DELAY && !is_writable_again
}

/// The addresses of the other machines whose newest backup is `id`.
fn find_sources(inputs: &Inputs<'_>, id: &str) -> Vec<IpAddr> {
    let others = inputs.holders.iter().filter(|holder| *holder.id != inputs.seen.node.id);
    others.filter(|holder| holder.backups.newest == id).map(|holder| holder.address).collect()
}

/// The last backup that passed a test on any machine, which is kept until another passes. In a claim, `drilled` is
/// the time of the machine's last passed test, and `proven` is the ID of that backup.
fn find_last_tested(holders: &[Holder<'_>]) -> Option<String> {
    let passed =
        holders.iter().filter_map(|holder| holder.backups.drilled.zip(holder.backups.proven.as_ref()));
    passed.max().map(|(_, id)| id.clone())
}

/// The backup that was made last, across all machines. Ignores backups that a wrong clock dated into the future.
fn newest<'a>(holders: &[Holder<'a>], now_unix: i64) -> Option<&'a str> {
    let is_past =
        |backups: &&BackupClaim| made_at(&backups.newest).is_some_and(|at| at <= now_unix + MAX_CLOCK_LEAD);
    // `rank` takes the era. All holders are in the same one, so any constant gives the same order.
    let ranks =
        holders.iter().map(|holder| holder.backups).filter(is_past).filter_map(|backups| backups.rank(0));
    ranks.max().map(|rank| rank.id)
}

/// For how long a backup has been due, by the oldest of three reasons. `None` if none is due.
fn find_overdue(inputs: &Inputs<'_>) -> Option<Duration> {
    let reasons =
        [overdue_by_schedule(inputs), overdue_after_settings_change(inputs), overdue_after_restore(inputs)];
    reasons.into_iter().flatten().max()
}

fn overdue_by_schedule(inputs: &Inputs<'_>) -> Option<Duration> {
    let Inputs { settings, local, holders, .. } = inputs;
    let past_first_delay = time_past_first_delay(inputs)?;
    let Some(made_unix) = newest(holders, local.now_unix).and_then(made_at) else {
        return Some(past_first_delay);
    };
    let age = Duration::from_secs(local.now_unix.saturating_sub(made_unix).try_into().unwrap_or_default());
    age.checked_sub(settings.backups.every)
}

fn overdue_after_settings_change(inputs: &Inputs<'_>) -> Option<Duration> {
    let (revision, changed_at) = inputs.local.last_change?;
    let mut saved_revisions = inputs.holders.iter().filter_map(|holder| holder.backups.settings);
    if saved_revisions.any(|saved| saved >= revision) {
        return None;
    }
    inputs.seen.age(changed_at).checked_sub(CHANGE_BACKUP_DELAY)
}

fn overdue_after_restore(inputs: &Inputs<'_>) -> Option<Duration> {
    if lacks_backup_since_restore(inputs) { time_past_first_delay(inputs) } else { None }
}

/// How long this server has served beyond the delay before its first backup. `None` during that delay.
fn time_past_first_delay(inputs: &Inputs<'_>) -> Option<Duration> {
    let Inputs { seen, settings, .. } = inputs;
    // The first backup is urgent with a store, to prove that it works, and in a restored cluster, which has data.
    let is_urgent = settings.backups.store.is_some() || seen.record.lone_restore.is_some();
    let first_delay = if is_urgent { Duration::ZERO } else { FIRST_BACKUP_DELAY };
    seen.age(seen.own.serving_since).checked_sub(first_delay)
}

/// Whether the cluster was restored from a backup, and has made none since. Recoveries, which include restores, are
/// numbered, and each backup records the number of the last recovery before it.
fn lacks_backup_since_restore(inputs: &Inputs<'_>) -> bool {
    let Some(recovery) = &inputs.seen.record.recovery else { return false };
    let backups = inputs.holders.iter().filter_map(|holder| holder.backups.data.as_ref());
    let last_saved_recovery = backups.map(|backup| backup.version.recovery).max();

    recovery.restores.is_some() && last_saved_recovery.is_some_and(|saved| saved < recovery.number)
}

/// Whether this machine makes a backup that is overdue. The servers take turns: if one makes none, the next does.
fn has_turn_to_make(me: &NodeId, holders: &[Holder<'_>], overdue: Duration) -> bool {
    let mut serving: Vec<&NodeId> =
        holders.iter().filter(|holder| holder.can_make_backup).map(|holder| holder.id).collect();
    serving.sort();
    let position = serving.iter().position(|id| *id == me);
    position.is_some_and(|position| overdue >= TAKEOVER_DELAY.saturating_mul(position as u32))
}

/// Whether this machine tests the newest backup now. One machine does so every week, agents first. If it cannot,
/// the next one does six hours later. The first test is due an hour after `since_unix`, when Muster started.
fn has_turn_to_test(me: &NodeId, holders: &[Holder<'_>], since_unix: i64, now_unix: i64) -> bool {
    if newest(holders, now_unix).is_none() {
        return false;
    }
    let mut order: Vec<&Holder<'_>> = holders.iter().collect();
    order.sort_by_key(|holder| (holder.is_server, holder.id));
    let Some(position) = order.iter().position(|holder| holder.id == me) else { return false };
    let test_times = holders.iter().filter_map(|holder| holder.backups.drilled);
    let last = test_times.filter(|at| *at <= now_unix + MAX_CLOCK_LEAD).max();
    let due = last.map_or(since_unix + HOUR, |last| last + 7 * DAY);
    now_unix >= due + 6 * HOUR * position as i64
}

/// The backup that this machine should copy, if too few machines have the newest. Machines in zones without a copy
/// come first, then agents. `copies` does not include the original.
fn find_backup_to_copy<'a>(
    me: &NodeId,
    holders: &[Holder<'a>],
    copies: usize,
    now_unix: i64,
) -> Option<&'a str> {
    let newest = newest(holders, now_unix)?;
    let (with_copy, mut others): (Vec<_>, Vec<_>) =
        holders.iter().partition(|holder| holder.backups.newest == newest);
    let missing = (copies + 1).saturating_sub(with_copy.len());
    let zones: BTreeSet<&str> = with_copy.iter().map(|holder| holder.zone).collect();
    // `false` sorts first.
    others.sort_by_key(|holder| (zones.contains(holder.zone), holder.is_server, holder.id));

    let is_chosen = others.iter().take(missing).any(|holder| holder.id == me);
    is_chosen.then_some(newest)
}

#[cfg(test)]
mod tests;
