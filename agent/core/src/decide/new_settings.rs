//! Whether a new machine of an autoscaling group could replace a server with its own settings. If not, it does not
//! report itself ready, so an instance refresh stops before any server has gone. A rehearsal starts k3s with the
//! new flags in a sandbox.

use std::net::IpAddr;
use std::time::Duration;

use super::database::{Blocker, find_member_blocker};
pub use super::facts::CheckResult;
use super::facts::GroupFailure;
use super::observed::Observed;
use super::shared_settings;
use crate::config::compared::{
    Conflict, SERVER_CONFIG, SettingsSummary, find_release_conflict, list_conflicts, list_differing_parts,
};
use crate::config::{HealingMode, Settings};
use crate::database::DatabaseSeen;
use crate::gossip::{Claim, Role, Unusable, WantedRole};
use crate::k3s::step::Release;
use crate::types::{ClusterId, Datastore, Known, Rule, Why, brief};

const REHEARSAL_RETRY_PERIOD: Duration = Duration::from_secs(300);
/// How long a worker retries to learn its group from the cloud's API. The wait is limited, because a worker need
/// not have the permission to ask.
const GROUP_NAME_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Usable,
    Pending,
    Unusable(Unusable),
}

impl Verdict {
    pub fn into_unusable(self) -> Option<Unusable> {
        match self {
            Self::Unusable(unusable) => Some(unusable),
            Self::Usable | Self::Pending => None,
        }
    }
}

/// The settings that cannot be judged by comparison, and must be tried out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DueChecks {
    /// No server has this machine's flags for servers.
    pub flags: bool,
    /// `k3s.version` is newer than the release of every server.
    pub release: bool,
    /// A server that can tell whether the password of `k3s.token-file` is right.
    pub password: Option<IpAddr>,
    /// An external database is configured. It is always tried, because no machine gossips its credentials.
    pub database: bool,
}

/// A server whose settings this machine has received through gossip.
struct Server<'a> {
    claim: &'a Claim,
    settings: SettingsSummary<'a>,
}

pub fn judge(seen: &Observed, settings: &Settings) -> Verdict {
    if settings.role == WantedRole::Agent {
        return judge_worker(seen);
    }
    if !needs_judging(seen, settings) {
        return Verdict::Usable;
    }
    let servers = list_comparable_servers(seen);
    if servers.is_empty() {
        return Verdict::Pending;
    }
    if let Some(Conflict { detail, advice, .. }) = find_conflict(seen, settings, &servers) {
        return unusable(&detail, &advice);
    }

    // `settings_check` is the result of the `DueChecks`. Failed flags count even if no check is due any more.
    match &seen.discovery.group.settings_check {
        CheckResult::FlagsFail(cause) => unusable(
            &format!("a server does not start with the flags in {SERVER_CONFIG}: {cause}"),
            "correct that flag",
        ),
        _ if list_due_checks(seen, settings).is_none() => Verdict::Usable,
        CheckResult::Pending | CheckResult::Unknown(_) => Verdict::Pending,
        CheckResult::Passed => Verdict::Usable,
        CheckResult::ReleaseMissing(cause) => unusable(
            &format!("k3s.version is {}, and no source has it: {cause}", settings.k3s.version),
            "correct k3s.version, k3s.sources or the checksum",
        ),
        CheckResult::PasswordRefused => unusable(
            "the servers refuse the password in k3s.token-file",
            "give it the content of /etc/rancher/k3s/muster-server-token on a server",
        ),
        CheckResult::DatabaseUnusable(cause) => unusable(
            &format!("k3s.datastore does not work there: {cause}"),
            "correct its user, password or certificates, and let new machines reach the database",
        ),
    }
}

/// Judges a machine with `role = "agent"`. If its group has servers, a refresh would replace them with machines
/// that can never be promoted. That is accepted only if other groups have enough spares.
fn judge_worker(seen: &Observed) -> Verdict {
    let group = &seen.discovery.group;
    if !group.is_new {
        return Verdict::Usable;
    }
    let servers = || seen.other_servers().filter(|claim| !claim.is_departing());

    let Some(own_group) = &group.id else {
        let may_learn_group = matches!(group.failure, Some(GroupFailure::Request(_)))
            && seen.age(seen.watch.muster_started_at) < GROUP_NAME_TIMEOUT;
        let has_server_in_a_group = servers().any(|claim| claim.group.is_some());
        return if may_learn_group && has_server_in_a_group { Verdict::Pending } else { Verdict::Usable };
    };

    let is_in_own_group = |claim: &&Claim| claim.group.as_ref() == Some(own_group);
    let spares_elsewhere =
        seen.live_members().filter(|claim| claim.is_spare() && !is_in_own_group(claim)).count();
    if servers().filter(is_in_own_group).count() <= spares_elsewhere {
        return Verdict::Usable;
    }
    unusable(
        "role is agent, and its group runs servers, which would get no successors",
        "remove role = \"agent\". Workers need a group of their own",
    )
}

/// Why a server could not use the database that this machine has inspected.
pub fn find_database_fault(database: &Known<DatabaseSeen>, cluster: &ClusterId) -> Option<String> {
    match database {
        Known::Absent => None,
        Known::Unknown(unread) => Some(unread.to_string()),
        Known::Yes(database) => match find_member_blocker(database, cluster)? {
            Blocker::Silent(why) | Blocker::Wrong(why) => Some(why.detail.into_owned()),
            Blocker::NoFounder | Blocker::OtherFounder(_) | Blocker::Restored(_) => None,
        },
    }
}

pub fn list_due_checks(seen: &Observed, settings: &Settings) -> Option<DueChecks> {
    if !needs_judging(seen, settings) {
        return None;
    }
    let servers = list_comparable_servers(seen);
    let first = servers.first()?;
    if find_conflict(seen, settings, &servers).is_some() {
        return None;
    }
    let own_digests = own_compared_settings(seen, settings).digests;
    let is_worker = false;
    let has_other_flags = |server: &Server<'_>| {
        list_differing_parts(own_digests, server.settings.digests, is_worker).contains(&SERVER_CONFIG)
    };
    let has_own_password = settings.k3s.token.is_some() && seen.datastore() == Datastore::Etcd;
    let due = DueChecks {
        flags: servers.iter().all(has_other_flags),
        release: find_servers_release_if_older(settings, &servers).is_some(),
        password: has_own_password.then_some(first.claim.address),
        database: settings.k3s.datastore.is_some(),
    };
    if due == DueChecks::default() { None } else { Some(due) }
}

/// Whether a machine reports itself ready although its rehearsals have had no result. Otherwise one that is too
/// small or too busy for the sandbox would never be ready. The flags are then first tried when it is
/// promoted.
pub fn gives_up_rehearsal(tries: u32, since_first: Duration) -> bool {
    tries > 1 && since_first >= REHEARSAL_RETRY_PERIOD
}

/// Reports unusable settings on the new machine, and on the servers, whose status a workstation shows.
pub(super) fn report(seen: &Observed, settings: &Settings) -> Option<Why> {
    if seen.serves() {
        let mut staying = seen.live_members().filter(|claim| !claim.is_departing());
        return staying.find_map(|claim| {
            let unusable = claim.unusable.as_ref()?;
            Some(describe(&claim.name, unusable).about(&claim.name))
        });
    }

    match (judge(seen, settings), &seen.discovery.group.settings_check) {
        (Verdict::Unusable(unusable), _) => Some(describe("this machine", &unusable)),
        (Verdict::Pending, CheckResult::Unknown(cause)) => {
            let detail = format!("this machine cannot check its new settings: {}", brief(cause));
            let next = "Muster retries: docs/configuration.md#change-the-cluster-by-its-file";
            Some(Why::new(Rule::GroupWaits, detail, next))
        }
        (Verdict::Usable | Verdict::Pending, _) => None,
    }
}

/// The reason that keeps this machine from being promoted: its k3s would get a vote, and then fail on its flags.
pub(super) fn report_failing_server_flags(seen: &Observed) -> Option<Why> {
    let CheckResult::FlagsFail(cause) = &seen.discovery.group.settings_check else { return None };

    Some(Why::new(Rule::SettingsUnusable, cause.clone(), format!("correct that flag in {SERVER_CONFIG}")))
}

fn describe(machine: &str, unusable: &Unusable) -> Why {
    let detail = format!("{machine} could not replace a server: {}", brief(&unusable.detail));

    let next = format!("in the file for new machines, {}", brief(&unusable.advice));
    Why::new(Rule::SettingsUnusable, detail, next)
}

fn unusable(detail: &str, advice: &str) -> Verdict {
    Verdict::Unusable(Unusable { detail: brief(detail), advice: brief(advice) })
}

/// Whether this machine's settings need judging. A server has already proved its settings, and while no server
/// serves, the cluster needs this machine whatever its settings.
fn needs_judging(seen: &Observed, settings: &Settings) -> bool {
    seen.discovery.group.is_new
        && settings.role != WantedRole::Agent
        && seen.record.role() != Some(Role::Server)
        && seen.other_servers().any(Claim::serves)
}

fn own_compared_settings<'a>(seen: &'a Observed, settings: &Settings) -> SettingsSummary<'a> {
    let digests = seen.condition.revision.claim.as_ref().map_or("", |own| &own.digests);

    SettingsSummary {
        parameters: &seen.shared_parameters.values,
        digests,
        is_healing_off: settings.healing.mode == HealingMode::Off,
    }
}

/// The servers that have this machine's revision, because differences between two revisions are no conflict.
fn list_comparable_servers(seen: &Observed) -> Vec<Server<'_>> {
    let servers = seen
        .other_servers()
        .filter(|claim| claim.serves() && shared_settings::has_same_revision_as(seen.view(), claim));

    let comparable = servers.filter_map(|claim| {
        let parameters = if claim.parameters == seen.shared_parameters.hash {
            &seen.shared_parameters.values
        } else {
            seen.peers.peers.get(&claim.owner)?.parameters.as_ref()?
        };
        let digests = claim.restart.revision.as_ref().map_or("", |revision| &revision.digests);
        Some(Server {
            claim,
            settings: SettingsSummary { parameters, digests, is_healing_off: claim.only_reports },
        })
    });
    comparable.collect()
}

/// A conflict of this machine's settings with every server's, or of its `k3s.version` with their release. If only
/// some servers conflict, the servers differ among themselves, and they report that on their own.
fn find_conflict(seen: &Observed, settings: &Settings, servers: &[Server<'_>]) -> Option<Conflict> {
    let own = own_compared_settings(seen, settings);
    let conflicts_with =
        |server: &Server<'_>| list_conflicts(own, server.settings, &settings.k3s.allow_change);
    if let Some(first) = servers.first()
        && servers.iter().all(|server| !conflicts_with(server).is_empty())
    {
        return conflicts_with(first).into_iter().next();
    }

    let servers_release = find_servers_release_if_older(settings, servers)?;
    find_release_conflict(&settings.k3s.version, servers_release)
}

/// The servers' newest release, if `k3s.version` is newer still.
fn find_servers_release_if_older<'a>(settings: &Settings, servers: &[Server<'a>]) -> Option<&'a str> {
    let releases = servers.iter().filter_map(|server| server.claim.next_release());
    let newest = releases.max_by_key(|release| Release::parse(release))?;

    (settings.k3s.is_version_explicit && Release::parse(&settings.k3s.version) > Release::parse(newest))
        .then_some(newest)
}
