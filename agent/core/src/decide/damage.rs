//! Repairs a running machine whose k3s does not work, by the smallest step that helps: replacing files, restarting
//! k3s, or rejoining etcd as a new member. If none helps, the healer (the server that holds the healing Lease)
//! replaces the server.
//!
//! **etcd's data is moved aside only on evidence of damage, while a majority of the voters serves without this server,
//! and while no other server is in trouble.** Nothing is deleted but image layers.

use std::borrow::Cow;
use std::time::Duration;

use super::admission::{AdmissionPoint, Hazard, Operation, admit, hazard};
use super::change::is_on_trial;
use super::heal::quorum::{has_member, majority, voters};
use super::heal::quorum_lost;
use super::observed::Observed;
use super::pause;
use super::plan::{Act, FAST_TICK, Plan, RepairCause, WAITING_TICK, acts, ask_members, plan_discard_data};
use super::rules::{Case, RuleResult};
use crate::backup::made_at;
use crate::config::Settings;
use crate::gossip::{Claim, NoVote, Role};
use crate::k3s::damage::{DamagedFile, time_to_load};
use crate::types::{Datastore, Known, LogEnd, Phase, Rule, Why};

const MAX_REPAIRS_PER_HOUR: usize = 3;
/// How long k3s may accept connections without answering. It doubles with each repair.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The least that `time_to_serve` allows: enough for k3s to start, hang, and be restarted.
const SHORTEST_GRACE: Duration = Duration::from_secs(240);

pub(super) fn describe(file: &DamagedFile) -> String {
    format!("{} {}", file.path.display(), file.fault)
}

/// Why Muster may only report damage now, and not repair it.
pub(super) fn find_repair_blocker(seen: &Observed) -> Option<Cow<'static, str>> {
    if seen.k3s.damage.is_healing_off {
        return Some("Muster changes nothing, because healing.mode is \"off\"".into());
    }
    if let Some(advice) = pause::advise_if_paused(seen) {
        return Some(advice);
    }
    if seen.k3s.damage.recent_repairs >= MAX_REPAIRS_PER_HOUR {
        let advice = "three repairs have not helped, so the next waits for an hour. Check the disk: dmesg";
        return Some(advice.into());
    }
    None
}

fn phase(seen: &Observed) -> Phase {
    if seen.record.served { Phase::Degraded } else { Phase::Joining }
}

/// Moves aside the files that k3s or Muster can make or fetch again. The next plan starts k3s.
pub(super) fn replaces_files(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, role, .. } = *case;
    if seen.k3s.damage.is_stopping_pods {
        let detail = "files of containerd or the kubelet are damaged, and the pods must end before they move";
        let next = "each pod gets its grace period. Then Muster moves the files aside, and starts k3s";
        return RuleResult::plan(acts(
            phase(seen),
            Why::new(Rule::FilesDamaged, detail, next),
            [],
            WAITING_TICK,
        ));
    }
    let (first, others) = seen.k3s.damage.files.split_first()?;
    // A k3s that is Ready is repaired in its turn instead (see `change/restart.rs`).
    // If etcd may be damaged as well, the files must stay, because k3s could restore some of them only from etcd.
    if seen.is_ready(role) || seen.k3s.damage.must_keep_files() {
        return None;
    }
    let detail = match others.len() {
        0 => describe(first),
        1 => format!("{}, and 1 more file is damaged", describe(first)),
        more => format!("{}, and {more} more files are damaged", describe(first)),
    };
    if let Some(next) = find_repair_blocker(seen) {
        if let Some(cause) = &seen.k3s.damage.repair_failure {
            let detail = format!("{detail}, and its repair has failed: {cause}");
            let next = "do not move the files yourself: a pod could run twice. Reboot this machine";
            return RuleResult::note(Why::new(Rule::FilesDamaged, detail, next));
        }
        return RuleResult::note(Why::new(Rule::FilesDamaged, detail, next));
    }
    let why = Why::new(Rule::FilesDamaged, detail, "Muster moves the damaged files aside, and starts k3s");
    RuleResult::plan(acts(
        phase(seen),
        why.clone(),
        [Act::Repair { role, cause: RepairCause::DamagedFiles, why }],
        FAST_TICK,
    ))
}

/// Reports a file that the check could not read, because it may be why k3s is not Ready.
pub(super) fn reports_unreadable_file(case: &Case<'_>) -> Option<RuleResult> {
    if case.seen.is_ready(case.role) {
        return None;
    }
    let unread = case.seen.k3s.damage.unread.as_ref()?;
    let next = "it may be whole, so Muster leaves it. Check its permissions, and the disk: dmesg";
    RuleResult::note(Why::new(Rule::DataUnknown, unread.to_string(), next))
}

/// Restarts a k3s that accepts connections and answers none.
pub(super) fn restarts_hung(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    let hung_for = seen.age(seen.watch.hung_since);
    let doublings = seen.k3s.damage.recent_repairs.min(MAX_REPAIRS_PER_HOUR);
    // Without servers, or without a quorum, k3s is only waiting.
    let awaits_servers = if case.is_server() {
        quorum_lost(seen).is_some()
    } else {
        seen.find_join_server(certificate).is_none()
    };
    let timeout = HANG_TIMEOUT * (1_u32 << doublings) + time_to_load(seen.k3s.damage.etcd_bytes);
    if hung_for < timeout || awaits_servers {
        return None;
    }
    let detail = format!("k3s runs, and has not answered for {} s", hung_for.as_secs());
    if let Some(next) = find_repair_blocker(seen) {
        return RuleResult::note(Why::new(Rule::K3sHangs, detail, next));
    }
    let why = Why::new(Rule::K3sHangs, detail, "Muster restarts it");
    RuleResult::plan(acts(
        phase(seen),
        why.clone(),
        [Act::Repair { role, cause: RepairCause::NotWorking, why }],
        FAST_TICK,
    ))
}

/// Describes the damage to this server's etcd, if any. A write-ahead log that has lost its last entries looks intact on
/// disk, so only an error in k3s's output reveals it.
pub(super) fn describe_etcd_damage(seen: &Observed) -> Option<String> {
    let is_etcd_server = seen.record.is_member_server() && seen.datastore() == Datastore::Etcd;
    // `votes` means that the local member is a healthy voter, so its data works.
    if !is_etcd_server || seen.k3s.votes() {
        return None;
    }
    if let Some(file) = seen.k3s.damage.find_damaged_etcd_file() {
        return Some(describe(file));
    }
    let is_log_behind = seen.k3s.has_fault(Rule::K3sEtcdLogBehind);
    is_log_behind.then(|| "etcd's log lacks entries that this server has confirmed".to_owned())
}

/// The end of etcd's log, unless it may have lost entries.
pub fn intact_log_end(seen: &Observed) -> Option<LogEnd> {
    let is_cut = seen.k3s.damage.is_log_unverified || seen.k3s.has_fault(Rule::K3sEtcdLogBehind);
    if is_cut { None } else { seen.heal.own.log }
}

/// Gives up a damaged member of etcd, and joins again under the same name.
pub(super) fn rejoins(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    let detail = describe_etcd_damage(seen)?;
    let Some(blocker) = find_rejoin_blocker(case) else {
        let next = "its data is moved aside, not deleted, and it joins again under the same name";
        let plan = plan_discard_data(&seen.record, Rule::DataDamaged, detail, next);
        return RuleResult::plan(add_repair_step(case, RepairCause::DamagedEtcd, plan));
    };

    // It may not rejoin yet, so keep starting k3s: the quorum may need this server, and etcd may cope with the damage.
    let mut plan = acts(Phase::Degraded, Why::new(Rule::DataDamaged, detail, blocker), [], WAITING_TICK);
    if seen.is_stopped(role) {
        plan.acts.push(Act::Start { role });
    }
    if let Some(server) = seen.find_join_server(certificate) {
        plan.acts.push(ask_members(server, certificate));
    }
    plan.why.extend(quorum_lost(seen));
    RuleResult::plan(plan)
}

/// How long any server may run without serving. Its etcd takes about as long to load as the local one.
pub(super) fn time_to_serve(seen: &Observed, settings: &Settings) -> Duration {
    settings.healing.grace.max(SHORTEST_GRACE) + time_to_load(seen.k3s.damage.etcd_bytes)
}

/// Whether this server has tried in vain to serve for so long that another machine should replace it.
pub(super) fn fails_to_serve(seen: &Observed, settings: &Settings) -> bool {
    seen.age(seen.watch.not_serving_since) >= time_to_serve(seen, settings)
}

/// Whether k3s is down for a reason that a replacement of this server must not cut short.
pub fn is_downtime_excused(seen: &Observed) -> bool {
    // `etcd_load_progressed_at` is when a starting k3s last made progress with loading a large etcd.
    let is_loading = seen.watch.etcd_load_progressed_at.is_some_and(|at| seen.age(at) < HANG_TIMEOUT);
    seen.k3s.stopped_by_hand || is_on_trial(seen) || is_loading
}

/// Reports a server that has not served for the grace period, although others do. It keeps its data and
/// membership, because a timeout proves no damage, empty data cures neither a firewall nor a slow disk, and the
/// quorum may need its vote.
pub(super) fn reports_failure_to_serve(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, settings, .. } = *case;
    let is_etcd_known_to_fail = seen.datastore() == Datastore::Etcd && seen.k3s.voter == Known::Yes(false);
    if !fails_to_serve(seen, settings) || !is_etcd_known_to_fail {
        return None;
    }
    let cause = seen.k3s.reasons().next().map_or("etcd does not reach its quorum".into(), |why| why.detail);
    let seconds = seen.age(seen.watch.not_serving_since).as_secs();
    let detail = format!("this server has not served for {seconds} s: {cause}");
    let next = "it keeps its data and its etcd membership until a spare can replace it. Check the disk, and TCP 2379 \
                and 2380 between the servers. Only if those work, rejoin with empty data: muster reset";
    RuleResult::note(Why::new(Rule::ServerUseless, detail, next))
}

/// Adds the step that stops k3s and records the repair.
pub(super) fn add_repair_step(case: &Case<'_>, cause: RepairCause, mut plan: Plan) -> Plan {
    let repair = plan.why.first().map(|why| Act::Repair { role: case.role, cause, why: why.clone() });
    plan.acts.extend(repair);
    plan
}

/// Why this server may not move its data aside now.
fn find_rejoin_blocker(case: &Case<'_>) -> Option<Cow<'static, str>> {
    let seen = case.seen;
    let find_hazard =
        |kind| if kind == Hazard::Needed { find_need_for_data(case) } else { hazard(seen, kind) };
    if let Err(refusal) = admit(Operation::Rejoin, AdmissionPoint::Act, find_hazard) {
        return Some(refusal.why.next);
    }
    if seen.k3s.damage.is_healing_off {
        let advice = "Muster changes nothing, because healing.mode is \"off\". To rejoin empty: muster reset";
        return Some(advice.into());
    }
    None
}

/// Why the cluster may need this server's data. Unless the local etcd works, the member list comes from another server.
pub(super) fn find_need_for_data(case: &Case<'_>) -> Known<Why> {
    let Case { seen, certificate, .. } = *case;
    let needed = |next: String| Known::Yes(Why::new(Rule::DataInUse, Hazard::Needed.describe(), next));
    if seen.find_join_server(certificate).is_none() {
        return needed(advise_without_quorum(seen));
    }
    let local_members = if seen.k3s.votes() { seen.k3s.members.yes() } else { None };
    let members = local_members.or(seen.members.yes());
    let Some(members) = members.filter(|members| voters(members).next().is_some()) else {
        return needed("Muster asks another server for the members of etcd".to_owned());
    };
    let is_other = |claim: &&Claim| claim.name != seen.node.name && has_member(members, &claim.name);
    let others = || seen.live_in(certificate).filter(is_other);
    if let Some(also_damaged) = others().find(|claim| claim.no_vote == Some(NoVote::Damaged)) {
        return needed(format!(
            "{} is damaged, too, so Muster moves no data. Check what they have in common, such as the storage. \
             Then, on one after the other: muster reset",
            also_damaged.name
        ));
    }
    // A server can serve without `Phase::Serving`, if it suspects a split cluster or has other keys for Secrets.
    let is_healthy = |claim: &&Claim| {
        claim.serves() && claim.phase == Phase::Serving && seen.knows_current_recovery(claim)
    };
    if let Some(other) = others().find(|claim| !is_healthy(claim)) {
        return needed(format!("one server at a time: waits until {} is ready", other.name));
    }
    if members.iter().any(|member| member.learner) {
        return needed("one server at a time: waits until the new server is a voting etcd member".to_owned());
    }
    if others().count() < majority(voters(members).count()) {
        return needed("too few other servers are ready, so Muster moves no data. Start them".to_owned());
    }
    Known::Absent
}

/// The advice for the operator when no other server serves.
fn advise_without_quorum(seen: &Observed) -> String {
    let is_intact_peer = |name: &&String| {
        let is_damaged =
            |claim: &Claim| claim.name == **name && claim.role == Role::Server && !claim.could_vote();
        **name != seen.node.name && !seen.live().any(is_damaged)
    };
    let voters = seen.voters();
    let intact_peers: Vec<&String> = voters.keys().filter(is_intact_peer).collect();
    if intact_peers.len() >= majority(voters.len()) {
        return "waits until the other servers are ready. If they are off, start them".to_owned();
    }

    let advice = match (intact_peers.first(), newest_backup(seen)) {
        (Some(name), Some(backup)) => format!(
            "Too few servers have whole data. {backup}. To continue with the data of {name}, run there: muster recover"
        ),
        (Some(name), None) => format!(
            "Too few servers have whole data. To continue with the data of {name}, run there: muster recover"
        ),
        (None, Some(backup)) => {
            format!("No other server has the data. {backup}. To go back to it: muster recover --from latest")
        }
        (None, None) => {
            "No other server has the data, and no backup is known. Copy this disk before you try \
                         anything: docs/recovery.md#a-damaged-machine"
                .to_owned()
        }
    };
    format!("Muster changes nothing. {advice}")
}

/// Describes the newest backup that any live member reports. Backups are verified before they are reported.
fn newest_backup(seen: &Observed) -> Option<String> {
    let own = seen.condition.backups.as_ref()?;
    let all = seen.live_members().filter_map(|claim| claim.backup.as_ref()).chain([own]);
    let (made, id) = all.filter_map(|backup| Some((made_at(&backup.newest)?, &backup.newest))).max()?;
    let minutes = seen.now_unix.saturating_sub(made).max(0) / 60;
    Some(format!("The newest backup is {id}, {minutes} min old"))
}

/// Reports signs of a failing disk. They keep this machine from being chosen as a server.
pub(super) fn warn_of_failing_disk(seen: &Observed) -> Option<Why> {
    let damage = &seen.k3s.damage;
    let sign = if damage.is_read_only {
        "the file system of k3s's data refuses writes".to_owned()
    } else if damage.times_damaged >= 2 {
        format!("k3s's files were damaged {} times within a week", damage.times_damaged)
    } else {
        return None;
    };
    let next = "check the disk and the power supply (dmesg), and replace what fails. Meanwhile this machine is \
                not chosen as a server";
    Some(Why::new(Rule::DiskFailing, format!("this machine's disk may be failing: {sign}"), next))
}

#[cfg(test)]
mod tests;
