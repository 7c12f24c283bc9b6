//! Turns one machine's status into findings: the cluster's problems, each with its duration, its advice and who
//! must fix it. A machine is "silent" if gossip cannot reach it.

mod outcomes;
mod vitals;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::headline::{ClusterSummary, SilentMachine};
use super::{Status, StatusBackup, StatusPeer};
use crate::gossip::Role;
use crate::order::leave::find_lasting_blocker;
use crate::profile::{Blocks, row};
use crate::types::{Phase, QueueEntry, ResolvedBy, Rule, Severity, Why, brief, format_duration, listed};

/// A backup is reported as late after this many intervals. After one missed interval, another server makes it.
const LATE_BACKUP_INTERVALS: u32 = 3;
/// The rule for an unreachable external database, which is enough to stop k3s on all servers.
const DATABASE_DOWN: Rule = Rule::DatastoreSilent;
/// An external database without any backup is reported once this machine has been in its current phase this long.
const FIRST_BACKUP_DEADLINE: Duration = Duration::from_secs(3_600);
/// After this time a silent agent counts as removed.
const SILENT_AGENT_LIFETIME: Duration = Duration::from_secs(86_400);
/// After this time, a problem that might have resolved itself is handed to an operator.
const ADVICE_DEADLINE: Duration = Duration::from_secs(600);
/// How long a machine may be silent while its Muster restarts with new settings.
const RELOAD_DEADLINE: Duration = Duration::from_secs(60);
/// The longest time without a drill (a test restore of a backup) before that is reported. One is due weekly.
const DRILL_DEADLINE: Duration = Duration::from_secs(15 * 86_400);

/// The party that fixes a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FixedBy {
    /// The operator.
    You,
    /// Muster, by itself.
    Muster,
    /// No fix is needed: a small or slow machine stays small or slow.
    Nobody,
}

impl FixedBy {
    pub fn word(self) -> &'static str {
        match self {
            Self::You => "you",
            Self::Muster => "muster",
            Self::Nobody => "nobody",
        }
    }
}

/// One thing that is wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The rule, the observation and the advice.
    #[serde(flatten)]
    pub why: Why,
    /// The duration, if it is known.
    pub since_seconds: Option<u64>,
    pub fixed_by: FixedBy,
}

#[derive(Debug, Default)]
pub struct FindingContext {
    /// Wall clock, seconds since 1970.
    pub now_unix: i64,
    /// Whether the API of each server takes requests, by the server's name, if it answered.
    pub takes_requests: BTreeMap<String, bool>,
}

/// Lists everything that is wrong. Findings that need an operator come first.
pub fn findings(status: &Status, context: &FindingContext) -> Vec<Finding> {
    list_findings(status, context, status.peers.iter())
}

/// The findings that this machine may publish. A server speaks for the cluster, and for the workers, because those
/// do not hear each other. Any other machine speaks only for itself, so that no finding can circle.
pub(super) fn list_findings_to_share(status: &Status) -> Vec<Finding> {
    if status.node.role == Role::Server {
        let context = FindingContext { now_unix: status.written_unix, ..FindingContext::default() };
        let workers = status.peers.iter().filter(|peer| peer.quiet && peer.role != Role::Server);
        return list_findings(status, &context, workers);
    }
    let mut found = Vec::new();
    add_own_findings(status, &mut found);
    vitals::findings(status, status.written_unix, &mut found);
    found.sort_by_key(|finding| finding.fixed_by);
    found
}

/// `reporters` are the peers whose own findings count.
fn list_findings<'a>(
    status: &Status,
    context: &FindingContext,
    reporters: impl Iterator<Item = &'a StatusPeer>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    add_own_findings(status, &mut found);
    // A machine has no facts about a cluster that it does not belong to.
    if matches!(status.phase, Phase::Serving | Phase::Degraded) {
        vitals::findings(status, context.now_unix, &mut found);
        let has_outage = is_database_down(status);
        // If the status already reports the database outage, the other machines' problems are only its symptoms.
        let reports_outage = has_outage && status.why.iter().any(|why| why.rule == DATABASE_DOWN);
        if !reports_outage {
            add_machine_findings(status, context, &mut found);
        }
        if !has_outage {
            add_topology_findings(status, &mut found);
        }
        add_database_backup_finding(status, context, &mut found);
        add_backup_findings(status, context, &mut found);
        outcomes::add_down_nodes(status, &mut found);
        outcomes::add_operations(status, &mut found);
        outcomes::add_shared_findings(status, reporters, &mut found);
    }
    found.sort_by_key(|finding| finding.fixed_by);
    found
}

fn finding(fixed_by: FixedBy, since_seconds: Option<u64>, why: Why) -> Finding {
    Finding { why, since_seconds, fixed_by }
}

fn needs_person(rule: &str) -> bool {
    ResolvedBy::of(rule) == ResolvedBy::Person
}

fn who_fixes(why: &Why) -> FixedBy {
    match Severity::of(&why.rule) {
        Severity::Alert | Severity::Urgent => FixedBy::You,
        Severity::Progress => FixedBy::Muster,
        Severity::Remark => FixedBy::Nobody,
    }
}

/// Who fixes the reason that keeps this machine from serving.
fn who_unblocks(status: &Status, why: &Why) -> FixedBy {
    let has_no_server = status.phase == Phase::Degraded && why.has_any_rule(&[Rule::NoServerLive]);
    // Also on the first server, a manifest may be about to install the network plugin.
    let is_stuck = (matches!(status.phase, Phase::Joining | Phase::Degraded)
        || why.rule == Rule::NetworkPluginMissing)
        && status.since_seconds >= ADVICE_DEADLINE.as_secs_f64();
    let might_resolve_itself = ResolvedBy::of(&why.rule) == ResolvedBy::Either;
    let needs_operator = status.phase == Phase::Parked
        || has_no_server
        || (is_stuck && might_resolve_itself)
        || needs_person(&why.rule);
    if needs_operator { FixedBy::You } else { FixedBy::Muster }
}

/// While k3s does not serve here, a failed host check that blocks k3s is the likely cause, so an operator must fix it.
fn who_fixes_host(status: &Status, why: &Why) -> FixedBy {
    let blocks_k3s =
        why.rule.strip_prefix("host.").and_then(row).is_some_and(|row| row.blocks == Blocks::Everything);
    if blocks_k3s && status.phase != Phase::Serving { FixedBy::You } else { who_fixes(why) }
}

/// Adds the findings about this machine. The first reason in `status.why` is the one that blocks the machine.
/// `status.notes` and `status.host` hold warnings.
fn add_own_findings(status: &Status, found: &mut Vec<Finding>) {
    if status.phase != Phase::Serving {
        let unexplained = || {
            Why::new(
                Rule::MachineWaits,
                format!("{} is {}", status.node.name, status.phase),
                "see muster log -v",
            )
        };
        let why = status.why.first().cloned().unwrap_or_else(unexplained);
        let seconds_in_phase = status.since_seconds.max(0.0) as u64;
        found.push(finding(who_unblocks(status, &why), Some(seconds_in_phase), why));
    }
    // Skip a parked machine's first reason, because it was just added as the operator's task.
    let already_added = if status.phase == Phase::Parked { 1 } else { 0 };
    let severe = status.why.iter().skip(already_added).filter(|why| match Severity::of(&why.rule) {
        Severity::Urgent => true,
        Severity::Alert => status.phase == Phase::Serving,
        Severity::Progress | Severity::Remark => false,
    });
    found.extend(severe.map(|why| finding(FixedBy::You, None, why.clone())));
    found.extend(status.notes.iter().map(|why| finding(who_fixes(why), None, why.clone())));
    found.extend(status.host.iter().map(|why| finding(who_fixes_host(status, why), None, why.clone())));
}

/// Adds the findings about other machines: silent, not Ready or blocked ones, and an unheld floating address.
fn add_machine_findings(status: &Status, context: &FindingContext, found: &mut Vec<Finding>) {
    let cluster = ClusterSummary::of(status);
    let silent_machines = cluster.silent_servers.iter().chain(&cluster.silent_agents);
    for (name, seconds) in silent_machines.filter(|machine| cluster.is_rebooting(**machine)) {
        let detail = format!("{name} had asked for a reboot, and does not answer");
        let why = Why::new(Rule::Rebooting, detail, "it should be back soon").about(name);
        found.push(finding(FixedBy::Muster, *seconds, why));
    }
    for name in &status.k3s.hold_volumes {
        let detail = format!("{name} was replaced, and still has volumes");
        let next = format!("start it. {}", advise_if_destroyed(name));
        found.push(finding(FixedBy::You, None, Why::new(Rule::VolumesHeld, detail, next)));
    }
    // If all servers are silent, the status already reports that, and no server is left to replace them.
    let all_servers_silent = status.phase == Phase::Degraded
        && status.why.first().is_some_and(|why| why.has_any_rule(&[Rule::NoServerLive]));
    if !all_servers_silent {
        for &server in cluster.silent_servers.iter().filter(|server| !cluster.is_rebooting(**server)) {
            found.push(describe_silent_server(status, &cluster, server));
        }
    }
    for &(name, seconds) in cluster.silent_agents.iter().filter(|agent| !cluster.is_rebooting(**agent)) {
        found.push(if status.has_just_started() {
            describe_unheard_agent(name)
        } else if may_be_reloading(status, seconds) {
            describe_reload(Rule::AgentSilent, (name, seconds))
        } else {
            describe_silent_agent((name, seconds))
        });
    }
    for name in &cluster.not_ready {
        let detail = format!("Kubernetes says that {name} is not Ready");
        let next = format!("run muster why on {name}, and kubectl describe node {name}");
        let fixed_by = if restarts_by_plan(status, name) { FixedBy::Muster } else { FixedBy::You };
        found.push(finding(fixed_by, None, Why::new(Rule::NodeNotReady, detail, next).about(name)));
    }
    add_api_findings(context, found);
    add_blocked_peer_findings(status, found);
    if let Some(floating) = status.floating_address.as_ref().filter(|floating| floating.holder.is_none()) {
        let detail = format!("no server is known to hold {}", floating.address);
        let next = "a server takes it within seconds; if not, run muster why on the servers";
        found.push(finding(FixedBy::Muster, None, Why::new(Rule::FloatingAddressFree, detail, next)));
    }
}

fn describe_silent_server(status: &Status, cluster: &ClusterSummary, server: SilentMachine) -> Finding {
    let (name, seconds) = server;
    let is_quorum_lost = status.why.iter().any(|why| why.rule == Rule::QuorumLost);
    if !is_quorum_lost && may_be_reloading(status, seconds) {
        return describe_reload(Rule::ServerSilent, server);
    }
    if cluster.runs_without_muster(name) {
        let detail = format!("{name} runs k3s, but its Muster does not answer");
        let next = format!("it is not replaced. On {name}: systemctl start muster");
        return finding(FixedBy::You, seconds, Why::new(Rule::ServerSilent, detail, next).about(name));
    }
    let live_spares = status.wanted.spares;
    let (fixed_by, next) = if is_quorum_lost {
        (FixedBy::You, "start it: no server can be replaced without a quorum".to_owned())
    } else if !status.wanted.heals {
        (FixedBy::You, format!("healing is off: start it. {}", advise_if_destroyed(name)))
    } else if status.paused().is_some() {
        (FixedBy::You, "it is not replaced during the pause. Start it before the pause ends".to_owned())
    } else if live_spares == 0 {
        let next = "no machine can take its place: start it, or add one with muster invite";
        (FixedBy::You, format!("{next}. {}", advise_if_destroyed(name)))
    } else {
        (FixedBy::Muster, announce_replacement(status, seconds))
    };
    let detail = format!("{name} does not answer");
    finding(fixed_by, seconds, Why::new(Rule::ServerSilent, detail, next).about(name))
}

fn announce_replacement(status: &Status, silent_seconds: Option<u64>) -> String {
    // Only servers check whether k3s still runs on a silent machine.
    if status.node.role != Role::Server {
        return "if it is down, the servers replace it. For details, on a server: muster status".to_owned();
    }
    match status.wanted.grace_seconds.saturating_sub(silent_seconds.unwrap_or(0)) {
        0 => "it will be replaced once its Node has also been NotReady for healing.grace-s".to_owned(),
        grace_left => format!("it will be replaced in {} at the earliest", format_duration(grace_left)),
    }
}

fn add_api_findings(context: &FindingContext, found: &mut Vec<Finding>) {
    let any_api_is_ready = context.takes_requests.values().any(|is_ready| *is_ready);
    for (name, takes_requests) in &context.takes_requests {
        if !takes_requests {
            let detail = format!("the API server of {name} is not accepting requests");
            let others = if any_api_is_ready { "the others answer; " } else { "" };
            let next = format!("{others}if it lasts, run muster why on {name}");
            found.push(finding(FixedBy::Muster, None, Why::new(Rule::ApiNotReady, detail, next)));
        }
    }
}

/// Adds the findings about live peers that cannot serve, or whose request to leave was refused.
fn add_blocked_peer_findings(status: &Status, found: &mut Vec<Finding>) {
    for peer in status.peers.iter().filter(|peer| peer.live && !peer.why.is_empty() && !peer.has_left()) {
        let fixed_by = match peer.phase {
            Phase::Parked => FixedBy::You,
            Phase::Degraded | Phase::Joining if needs_person(&peer.why) => FixedBy::You,
            Phase::Degraded | Phase::Joining => FixedBy::Muster,
            _ => continue,
        };
        let detail = format!("{} is {}: {}", peer.name, peer.phase, peer.why);
        // A name that two machines share does not say where to go.
        let place =
            if peer.why == Rule::DuplicateName { peer.address.to_string() } else { peer.name.clone() };
        let condition = if fixed_by == FixedBy::Muster { "if it lasts, " } else { "" };
        let next = format!("{condition}run muster why on {place}");
        found.push(finding(fixed_by, None, Why::new(Rule::MachineWaits, detail, next).about(&peer.name)));
    }
    for peer in status.peers.iter().filter(|peer| peer.live) {
        if let Some(refusal) = find_lasting_blocker(peer)
            && refusal.rule == Rule::LeaveRefused
        {
            let detail = format!("{} was {}", peer.name, brief(&refusal.detail));
            let why = Why::new(Rule::LeaveRefused, detail, format!("run muster why on {}", peer.name));
            found.push(finding(FixedBy::You, None, why));
        }
    }
}

fn is_rolling_out(status: &Status) -> bool {
    status.notes.iter().any(|why| why.rule == Rule::SettingsChanging)
}

/// Whether a machine that has been silent for `seconds` may only be restarting Muster to load new settings.
fn may_be_reloading(status: &Status, seconds: Option<u64>) -> bool {
    is_rolling_out(status)
        && seconds.map_or(status.has_just_started(), |seconds| seconds < RELOAD_DEADLINE.as_secs())
}

fn describe_reload(rule: Rule, (name, seconds): SilentMachine<'_>) -> Finding {
    let next = "Muster restarts there with the new settings. Check again in a minute";
    finding(FixedBy::Muster, seconds, Why::new(rule, format!("{name} does not answer"), next).about(name))
}

/// Whether a planned operation explains why k3s starts on a machine. One that fails or stalls has its own finding.
fn restarts_by_plan(status: &Status, name: &str) -> bool {
    let own = status.own_as_peer();
    let is_starting =
        status.peers.iter().chain([&own]).any(|peer| peer.name == name && peer.why == Rule::K3sStarting);
    // Only a server that serves knows the queue. It tells the others if no operation explains the start.
    let knows_queue = status.node.role == Role::Server && status.phase == Phase::Serving;
    let may_be_planned =
        !knows_queue || is_rolling_out(status) || status.queue.iter().any(QueueEntry::holds_lock);
    is_starting && may_be_planned && status.paused().is_none()
}

/// The first reason for which this machine itself needs an operator.
pub fn find_operator_task(status: &Status) -> Option<Why> {
    list_operator_tasks(status).next()
}

pub(super) fn list_operator_tasks(status: &Status) -> impl Iterator<Item = Why> {
    let mut found = Vec::new();
    add_own_findings(status, &mut found);
    found.into_iter().filter(|finding| finding.fixed_by == FixedBy::You).map(|finding| finding.why)
}

/// The findings about silent machines that need an operator.
pub fn list_silence_problems(status: &Status) -> Vec<Why> {
    let mut found = Vec::new();
    if matches!(status.phase, Phase::Serving | Phase::Degraded) {
        add_machine_findings(status, &FindingContext::default(), &mut found);
    }
    let rules = [Rule::ServerSilent, Rule::AgentSilent, Rule::VolumesHeld];
    found.retain(|finding| finding.fixed_by == FixedBy::You && finding.why.has_any_rule(&rules));
    found.into_iter().map(|finding| finding.why).collect()
}

fn advise_if_destroyed(name: &str) -> String {
    format!(
        "If it is down, its pods with a volume hang. Only if it is destroyed, on a server: \
         muster recover --destroyed {name} --yes"
    )
}

/// The finding for a silent agent. After a long silence the agent is assumed to be removed and needs no fix,
/// because this machine cannot know whether its Node was deleted meanwhile.
fn describe_silent_agent((name, seconds): SilentMachine<'_>) -> Finding {
    let next = format!("start it, or Muster on it. {}", advise_if_destroyed(name));
    let is_recent = seconds.is_some_and(|seconds| seconds < SILENT_AGENT_LIFETIME.as_secs());
    let why = Why::new(Rule::AgentSilent, format!("{name} does not answer"), next).about(name);
    finding(if is_recent { FixedBy::You } else { FixedBy::Nobody }, seconds, why)
}

/// The finding for an agent that is so far known only from the servers' gossip, as Muster has just started.
fn describe_unheard_agent(name: &str) -> Finding {
    let detail = format!("Muster has just started here, and has not heard from {name} yet");
    finding(FixedBy::Muster, None, Why::new(Rule::AgentSilent, detail, "check again in half a minute"))
}

/// Adds the findings about the number of servers and their spread over zones.
fn add_topology_findings(status: &Status, found: &mut Vec<Finding>) {
    let wanted = status.wanted.servers;
    // Servers with an external database need no quorum: one of two is enough.
    if wanted > 0 && wanted.is_multiple_of(2) && status.vitals.datastore.is_none() {
        let detail =
            format!("{wanted} servers are configured, which tolerate no more failures than {}", wanted - 1);
        let next = format!("on a server: muster up --servers {}", wanted + 1);
        found.push(finding(FixedBy::You, None, Why::new(Rule::ServersEven, detail, next)));
    }

    // Count all live servers, not only voters. A non-voter is joining or has an etcd fault, and reports that itself.
    let mut zone_by_server: BTreeMap<&str, &str> = BTreeMap::new();
    for peer in status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server) {
        zone_by_server.insert(&peer.name, &peer.zone);
    }
    if status.node.role == Role::Server {
        zone_by_server.insert(&status.node.name, &status.node.zone);
    }

    if status.only_watches() {
        found.extend(find_servers_without_muster(status, &zone_by_server));
    } else {
        // A silent server has its own finding, so it does not count as missing.
        let silence_rules = [Rule::ServerSilent, Rule::Rebooting];
        let silent = found.iter().filter(|finding| finding.why.has_any_rule(&silence_rules)).count();
        found.extend(find_missing_servers(status, zone_by_server.len(), silent));
    }
    found.extend(find_servers_in_one_zone(status, &zone_by_server));
}

fn find_servers_without_muster(status: &Status, zone_by_server: &BTreeMap<&str, &str>) -> Option<Finding> {
    let is_peer = |name: &str| status.peers.iter().any(|peer| peer.name == name);
    let is_unseen = |name: &&str| !zone_by_server.contains_key(name) && !is_peer(name);
    let unseen: Vec<&str> = status.k3s.voters.keys().map(String::as_str).filter(is_unseen).collect();
    if unseen.is_empty() {
        return None;
    }
    let detail = format!("Muster does not see these servers: {}", listed(&unseen));
    let next = "for each: muster invite | ssh root@ADDRESS sh";
    Some(finding(FixedBy::You, None, Why::new(Rule::AdoptionWatching, detail, next)))
}

fn find_missing_servers(status: &Status, live: usize, silent: usize) -> Option<Finding> {
    let wanted = status.wanted.servers;
    // Without a quorum, or with a full database, no machine can join.
    let joins_are_blocked = status.vitals.etcd.as_ref().is_some_and(|etcd| !etcd.alarms.is_empty())
        || status.why.iter().any(|why| why.rule == Rule::QuorumLost || why.rule == Rule::K3sEtcdAlarm);
    if live + silent >= wanted || status.has_just_started() || joins_are_blocked {
        return None;
    }
    let (fixed_by, next) = match status.wanted.spares {
        0 => (FixedBy::You, "add a machine. On a server: muster invite | ssh root@ADDRESS sh"),
        _ if status.paused().is_some() => (FixedBy::Muster, "an agent is promoted after the pause"),
        _ => (FixedBy::Muster, "an agent is promoted"),
    };
    let detail = format!("the cluster has {live} of {wanted} servers");
    Some(finding(fixed_by, None, Why::new(Rule::ServersMissing, detail, next)))
}

fn find_servers_in_one_zone(status: &Status, zone_by_server: &BTreeMap<&str, &str>) -> Option<Finding> {
    let zone = *zone_by_server.values().next()?;
    // A server without a zone may be anywhere.
    let share_zone = !zone.is_empty() && zone_by_server.values().all(|other| *other == zone);
    let is_other_zone = |other: &str| !other.is_empty() && other != zone;
    let has_other_zone = is_other_zone(&status.node.zone)
        || status.peers.iter().any(|peer| peer.live && is_other_zone(&peer.zone));
    if zone_by_server.len() < 2 || !share_zone || !has_other_zone {
        return None;
    }
    let detail = format!("all servers are in zone {zone}: if it fails, so does the cluster");
    let next = "on one server alone: muster leave --yes. When a machine of another zone has taken its place, on the same one: \
                muster leave --cancel";
    Some(finding(FixedBy::You, None, Why::new(Rule::ServersInOneZone, detail, next)))
}

/// Whether no server serves because the database does not answer. If only one server cannot reach it, that
/// server's network may be the cause.
fn is_database_down(status: &Status) -> bool {
    let live = || status.peers.iter().filter(|peer| peer.live);
    let reported_here = status.why.iter().any(|why| why.rule == DATABASE_DOWN);
    let any_server_serves = live().any(|peer| peer.role == Role::Server && peer.phase == Phase::Serving);
    (reported_here || live().any(|peer| peer.why == DATABASE_DOWN)) && !any_server_serves
}

/// Adds a finding if no recent backup of the external database was reported. Muster cannot back it up itself.
fn add_database_backup_finding(status: &Status, context: &FindingContext, found: &mut Vec<Finding>) {
    let Some(datastore) = status.vitals.datastore.as_ref().filter(|seen| seen.answers == Some(true)) else {
        return;
    };
    let max_age = datastore.backup_within_seconds;
    let backup_age =
        datastore.backed_up_unix.map(|at| context.now_unix.saturating_sub(at).max(0).unsigned_abs());
    // A new cluster has nothing to lose.
    let needs_first_backup = status.since_seconds >= FIRST_BACKUP_DEADLINE.as_secs_f64();
    let is_overdue = backup_age.map_or(needs_first_backup, |age| age > max_age);
    if max_age == 0 || !is_overdue {
        return;
    }
    let detail = backup_age.map_or_else(
        || "no backup of the database has been reported".to_owned(),
        |age| format!("the last backup of the database was reported {} ago", format_duration(age)),
    );
    let next = "back it up with its own tools, and run muster backup note after that";
    found.push(finding(FixedBy::You, backup_age, Why::new(Rule::DatastoreBackupOld, detail, next)));
}

/// Adds the findings about backups that are missing, late, on one machine only, or untested.
fn add_backup_findings(status: &Status, context: &FindingContext, found: &mut Vec<Finding>) {
    let interval = Duration::from_secs(status.wanted.backup_seconds);
    if interval.is_zero() {
        return;
    }
    let time_in_phase = Duration::from_secs(status.since_seconds.max(0.0) as u64);
    let max_age = interval * LATE_BACKUP_INTERVALS;
    let next = "run muster backup now on a server to see the cause";
    let Some(backup) = &status.backup else {
        if time_in_phase > max_age {
            let detail = "no backup of this cluster is known";
            let why = Why::new(Rule::BackupMissing, detail, next);
            found.push(finding(FixedBy::You, Some(time_in_phase.as_secs()), why));
        }
        return;
    };

    let backup_age = backup_event_age(context, backup.taken_unix);
    if backup_age > max_age {
        let detail = format!("the newest backup is {} old", format_duration(backup_age.as_secs()));
        let why = Why::new(Rule::BackupLate, detail, next);
        found.push(finding(FixedBy::You, Some(backup_age.as_secs()), why));
    }
    found.extend(find_uncopied_backup(status, backup, backup_age, interval));
    if status.vitals.datastore.is_some() {
        // With an external database a backup holds only files, so it needs no test restore.
        return;
    }
    found.extend(find_backups_on_sole_machine(status, backup));
    found.extend(find_untested_backup(context, backup, time_in_phase));
}

/// How long ago a backup was taken, verified or tested. A time in the future counts as now.
fn backup_event_age(context: &FindingContext, unix: i64) -> Duration {
    Duration::from_secs(context.now_unix.saturating_sub(unix).max(0).unsigned_abs())
}

/// Other machines copy a new backup within seconds, so a single copy after half an interval is a fault.
fn find_uncopied_backup(
    status: &Status,
    backup: &StatusBackup,
    backup_age: Duration,
    interval: Duration,
) -> Option<Finding> {
    let has_live_peers = status.peers.iter().any(|peer| peer.live);
    let has_one_copy = !backup.stored && backup.on.len() < 2;
    let is_copy_overdue = has_live_peers && has_one_copy && backup_age > interval / 2;
    if !is_copy_overdue {
        return None;
    }
    let detail = format!("only {} has the newest backup", backup.on.first().map_or("one machine", |on| on));
    let next = "open TCP 7846 between the machines, or keep backups in a bucket";
    let why = Why::new(Rule::BackupOnOneMachine, detail, next);
    Some(finding(FixedBy::You, Some(backup_age.as_secs()), why))
}

fn find_backups_on_sole_machine(status: &Status, backup: &StatusBackup) -> Option<Finding> {
    let is_sole_machine = status.wanted.servers == 1 && status.peers.is_empty();
    if !is_sole_machine || backup.stored {
        return None;
    }
    let detail = "Muster keeps all backups on this machine, so they are lost with it";
    let next = "regularly save one on another computer: muster backup save --to FILE";
    Some(finding(FixedBy::Nobody, None, Why::new(Rule::BackupOnOneMachine, detail, next)))
}

/// Reports an overdue test restore (drill). If there never was one, the deadline counts from the start of the phase.
fn find_untested_backup(
    context: &FindingContext,
    backup: &StatusBackup,
    time_in_phase: Duration,
) -> Option<Finding> {
    let since_drill = backup.drilled_unix.map_or(time_in_phase, |at| backup_event_age(context, at));
    if since_drill <= DRILL_DEADLINE {
        return None;
    }

    let is_verified = backup.verified_unix.is_some_and(|at| backup_event_age(context, at) <= DRILL_DEADLINE);
    if is_verified {
        let detail =
            "no machine can start k3s on a backup, so Muster only verifies its checksums and its database";
        let next = "to see what the full test needs: muster backup drill latest";
        return Some(finding(FixedBy::Nobody, None, Why::new(Rule::BackupUntried, detail, next)));
    }
    let detail = format!("no backup has been tested for {}", format_duration(since_drill.as_secs()));
    let why = Why::new(Rule::BackupUntried, detail, "run muster backup drill latest");
    Some(finding(FixedBy::You, Some(since_drill.as_secs()), why))
}

#[cfg(test)]
mod tests;
