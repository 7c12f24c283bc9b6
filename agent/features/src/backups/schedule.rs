//! Decides when this machine makes, copies, tests, uploads or prunes backups. It does one of these at a time.
//! Machines gossip which backups they have (`BackupClaim`), and each works out from that whose turn it is. The
//! "store" is the backup bucket, and a "drill" is a test restore.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use muster_core::backup::{DAY, HOUR, made_at};
use muster_core::config::Settings;
use muster_core::feature::{Situation, View};
use muster_core::gossip::{BackupClaim, Role};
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
    server: bool,
    /// Whether it is currently serving as a server.
    serves: bool,
    has: &'a BackupClaim,
}

/// The inputs of one scheduling decision.
struct Case<'a> {
    seen: View<'a, Backups>,
    settings: &'a Settings,
    here: &'a BackupsSeen,
    /// The cluster's live machines that keep backups, and this one.
    all: Vec<Holder<'a>>,
}

/// The kinds of step, by priority. The first one that is due is taken.
const STEPS: &[fn(&Case<'_>) -> Option<RoutineStep>] = &[prune, make_or_copy, test, upload];

pub(super) fn next_step(
    seen: View<'_, Backups>,
    settings: &Settings,
    situation: Situation<'_>,
) -> Option<RoutineStep> {
    if super::final_backup::is_due(seen) {
        return None;
    }
    let here = seen.own.here.as_ref().filter(|here| !here.busy)?;
    seen.record.certificate.as_ref()?;
    let others = seen.live_members().filter_map(|claim| {
        Some(Holder {
            has: claim.backup.as_ref()?,
            id: &claim.owner,
            address: claim.address,
            zone: &claim.zone,
            server: claim.role == Role::Server,
            serves: claim.serves() && claim.phase == Phase::Serving,
        })
    });
    let own = Holder {
        has: &here.own,
        id: &seen.node.id,
        address: seen.node.address,
        zone: seen.core.zone(settings),
        server: situation.role == Role::Server,
        serves: seen.core.serves() && situation.phase == Phase::Serving,
    };
    let case = Case { seen, settings, here, all: others.chain([own]).collect() };
    STEPS.iter().find_map(|step| step(&case))
}

fn prune(case: &Case<'_>) -> Option<RoutineStep> {
    let has_listened = case.seen.core.running_for() >= FIRST_PRUNE_DELAY;
    (case.here.changed && has_listened).then(|| RoutineStep::Prune { keep: proven(&case.all) })
}

fn make_or_copy(case: &Case<'_>) -> Option<RoutineStep> {
    let Case { seen, settings, here, all } = case;
    let backoff = |failures| match failures {
        0 => MIN_INTERVAL,
        1 => FIRST_RETRY_DELAY,
        _ => RETRY_DELAY,
    };
    if here.attempted.is_some_and(|(at, failures)| seen.age(at) < backoff(failures)) {
        return None;
    }
    if find_overdue(case).is_some_and(|overdue| has_turn(&seen.node.id, all, overdue)) {
        return Some(RoutineStep::Make);
    }
    if is_removed(case) {
        return None;
    }
    let id = fetches(&seen.node.id, all, settings.backups.copies, here.now_unix)?;
    Some(RoutineStep::Copy { id: id.to_owned(), from: others_with(case, id) })
}

fn test(case: &Case<'_>) -> Option<RoutineStep> {
    let Case { seen, here, all, .. } = case;
    // With an external database, a backup holds only files.
    if seen.core.datastore() == Datastore::Database
        || is_removed(case)
        || here.tested_unix.is_some_and(|at| here.now_unix.saturating_sub(at) < DAY)
        || !drills(&seen.node.id, all, here.started_unix, here.now_unix)
    {
        return None;
    }
    let id = newest(all, here.now_unix)?;
    Some(RoutineStep::Test { id: id.to_owned(), from: others_with(case, id) })
}

/// Whether `muster remove` has revoked this machine. The others then give it no backup.
fn is_removed(case: &Case<'_>) -> bool {
    case.seen.peers.removed.contains(&case.seen.node.id)
}

fn upload(case: &Case<'_>) -> Option<RoutineStep> {
    let id = case.here.unstored.as_ref()?;
    // The backoff applies only to the backup that failed, and ends once a later check finds the store writable.
    let failed = case.here.upload_failed.as_ref().filter(|(_, failed)| failed == id);
    let worked_at = case.here.store_check.as_ref().filter(|(_, check)| check.can_write()).map(|(at, _)| *at);
    let is_backing_off =
        failed.is_some_and(|(at, _)| case.seen.age(*at) < RETRY_DELAY && worked_at < Some(*at));
    (!is_backing_off).then(|| RoutineStep::Upload { id: id.clone(), keep: proven(&case.all) })
}

/// The addresses of the other machines whose newest backup is `id`.
fn others_with(case: &Case<'_>, id: &str) -> Vec<IpAddr> {
    let others = case.all.iter().filter(|one| *one.id != case.seen.node.id && one.has.newest == id);
    others.map(|one| one.address).collect()
}

/// The last backup that passed a test on any machine. It is kept until another one passes.
fn proven(all: &[Holder<'_>]) -> Option<String> {
    let passed = all.iter().filter_map(|one| one.has.drilled.zip(one.has.proven.as_ref()));
    passed.max().map(|(_, id)| id.clone())
}

/// The backup that was made last, across all machines. Ignores backups that a wrong clock dated into the future.
fn newest<'a>(all: &[Holder<'a>], now_unix: i64) -> Option<&'a str> {
    let is_past = |has: &&BackupClaim| made_at(&has.newest).is_some_and(|at| at <= now_unix + MAX_CLOCK_LEAD);
    // All holders belong to the same cluster, so 0 can stand for the era (the cluster's generation) of each.
    all.iter().map(|one| one.has).filter(is_past).filter_map(|has| has.rank(0)).max().map(|rank| rank.id)
}

/// For how long a backup has been due: by the schedule, after a change of settings, or after a restore.
fn find_overdue(case: &Case<'_>) -> Option<Duration> {
    let Case { seen, settings, here, all } = case;
    // The first backup is made at once to prove that the store works, or because a restored cluster has data.
    let is_urgent = settings.backups.store.is_some() || seen.record.lone_restore.is_some();
    let first_delay = if is_urgent { Duration::ZERO } else { FIRST_BACKUP_DELAY };
    let settled_for = seen.age(seen.own.serving_since).checked_sub(first_delay);
    let scheduled = match newest(all, here.now_unix).and_then(made_at) {
        None => settled_for,
        Some(made) => {
            let age = Duration::from_secs(here.now_unix.saturating_sub(made).try_into().unwrap_or_default());
            settled_for.and(age.checked_sub(settings.backups.every))
        }
    };

    let backed_up = all.iter().filter_map(|one| one.has.settings).max();
    let unsaved = here.last_change.filter(|(number, _)| Some(*number) > backed_up);
    let after_change = unsaved.and_then(|(_, since)| seen.age(since).checked_sub(CHANGE_BACKUP_DELAY));
    scheduled.max(after_change).max(settled_for.filter(|_| has_gone_back(case)))
}

/// Whether the cluster was restored from a backup, and has made none since.
fn has_gone_back(case: &Case<'_>) -> bool {
    let rewind = case.seen.record.recovery.as_ref().filter(|recovery| recovery.restores.is_some());
    let backed_up = case.all.iter().filter_map(|one| Some(one.has.data.as_ref()?.version.recovery)).max();

    rewind.zip(backed_up).is_some_and(|(rewind, backed_up)| backed_up < rewind.number)
}

/// Whether this machine makes a backup that is overdue. `all` includes this machine. The servers take turns: if
/// one makes no backup, the next one does.
fn has_turn(me: &NodeId, all: &[Holder<'_>], overdue: Duration) -> bool {
    let mut serving: Vec<&NodeId> = all.iter().filter(|one| one.serves).map(|one| one.id).collect();
    serving.sort();
    let place = serving.iter().position(|id| *id == me);
    place.is_some_and(|place| overdue >= TAKEOVER_DELAY.saturating_mul(place as u32))
}

/// Whether this machine tests the newest backup now. One machine does so every week, agents first. If it cannot,
/// the next one does six hours later. The first test is due an hour after `since_unix`, when Muster started.
fn drills(me: &NodeId, all: &[Holder<'_>], since_unix: i64, now_unix: i64) -> bool {
    if newest(all, now_unix).is_none() {
        return false;
    }
    let mut order: Vec<&Holder<'_>> = all.iter().collect();
    order.sort_by_key(|one| (one.server, one.id));
    let Some(place) = order.iter().position(|one| one.id == me) else { return false };
    let last =
        all.iter().filter_map(|one| one.has.drilled).filter(|at| *at <= now_unix + MAX_CLOCK_LEAD).max();
    let due = last.map_or(since_unix + HOUR, |last| last + 7 * DAY);
    now_unix >= due + 6 * HOUR * place as i64
}

/// The backup that this machine should copy, if too few machines have the newest. Machines in zones without a copy
/// come first, then agents. `copies` does not include the original.
fn fetches<'a>(me: &NodeId, all: &[Holder<'a>], copies: usize, now_unix: i64) -> Option<&'a str> {
    let newest = newest(all, now_unix)?;
    let (holders, mut others): (Vec<_>, Vec<_>) = all.iter().partition(|one| one.has.newest == newest);
    let missing = (copies + 1).saturating_sub(holders.len());
    let zones: BTreeSet<&str> = holders.iter().map(|one| one.zone).collect();
    others.sort_by_key(|one| (zones.contains(one.zone), one.server, one.id));
    others.iter().take(missing).any(|one| one.id == me).then_some(newest)
}

#[cfg(test)]
mod tests;
