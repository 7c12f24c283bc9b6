//! Decides which k3s release this machine should have.
//!
//! Servers move to the newest release that an operator names, in the configuration or with `muster upgrade
//! k3s`. If none is named, they keep their current k3s, because Muster's default is only for new clusters. All
//! other machines take the release that the servers report in their claims.

use std::net::IpAddr;

use super::change::ReleaseSeen;
use crate::gossip::{Claim, PeerView, Role};
use crate::k3s::step::{
    Release, adds_gateway_api, can_open_etcd_data, check_data_compatibility, check_upgrade, may_roll_back,
};
use crate::ledger::{Data, Record};
use crate::types::{Known, Phase, Rule, Upgrade, Why};

/// How k3s's data on this machine affects its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataRole {
    /// No cluster is known yet.
    New,
    /// It has no data of the cluster yet.
    Joins,
    /// It is an agent, or is joining, so it follows the servers.
    Follows,
    /// It is a server of the cluster, or is creating a cluster.
    Server,
}

#[derive(Debug, Clone)]
pub struct ReleaseFacts<'a> {
    /// The setting `k3s.version`. Unless `is_version_configured`, it is Muster's default.
    pub version: &'a str,
    pub is_version_configured: bool,
    /// The version of the installed binary, if there is one and it reports a version.
    pub installed: Option<&'a str>,
    pub data_role: DataRole,
    /// The releases that the cluster's live servers report.
    pub server_releases: &'a [String],
    /// A server that has not reported its running release, if any. Agents wait for it.
    pub unreported_server: Option<String>,
    /// The release that an operator wants for the whole cluster.
    pub wanted: Option<&'a str>,
    /// A release that failed on a machine of the same role.
    pub halted: Option<Halted<'a>>,
}

/// A release that failed the health check after its start, which halts the upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Halted<'a> {
    /// Empty if it is not known.
    pub cause: &'a str,
    pub failed_on: &'a str,
    pub release: &'a str,
    /// The release that this machine runs, or ran before; `None` if etcd does not allow a rollback.
    pub rollback_release: Option<&'a str>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BinaryGoal {
    /// Install this release.
    Install(String),
    /// Download this release, and install it only when it is this server's turn to restart.
    Prepare(String),
    /// No release is configured and no cluster exists: use any local file's release, or else this one.
    First(String),
    /// Keep the installed release. The reason is set if another one was requested.
    Keep(Option<Why>),
}

#[derive(Debug)]
pub struct OwnRelease<'a> {
    pub node: &'a str,
    /// The setting `k3s.version`. Unless `is_version_configured`, it is Muster's default.
    pub version: &'a str,
    pub is_version_configured: bool,
    pub installed: Option<&'a str>,
    pub running: Option<&'a str>,
    /// The servers that k3s on an agent knows.
    pub known_servers: &'a [IpAddr],
    /// The release that a backup needs, if this machine is restoring one.
    pub backup_release: Option<&'a str>,
    pub wanted_servers: usize,
    /// The minor version of etcd with which this server's data on disk is marked, while a release has failed here.
    /// Absent if the cluster is in an external database.
    pub etcd_data_minor: Known<u32>,
}

/// Chooses a machine's release from its ledger and its peers' claims.
pub fn choose(here: &OwnRelease<'_>, record: &Record, peers: &PeerView) -> BinaryGoal {
    if let (Data::Provisional { restores: Some(_), .. }, Some(release)) = (&record.data, here.backup_release)
    {
        return BinaryGoal::Install(release.to_owned());
    }

    let server_releases = list_server_releases(record, peers);
    if matches!(record.data, Data::Joining { role: Role::Agent, .. })
        && let Some(release) = find_older_release(here, &server_releases, peers)
    {
        return BinaryGoal::Install(release.to_owned());
    }

    let data_role = match &record.data {
        Data::None | Data::Discarding { .. } if record.certificate.is_some() => DataRole::Joins,
        Data::None | Data::Discarding { .. } => DataRole::New,
        Data::Joining { .. } | Data::Member { role: Role::Agent, .. } => DataRole::Follows,
        Data::Provisional { .. } | Data::Recovering { .. } | Data::Member { .. } => DataRole::Server,
    };
    let follows_servers = data_role == DataRole::Follows;
    let halted = if follows_servers {
        find_halt_for_agent(here, record, peers, &server_releases)
    } else {
        find_halt_for_server(here, record, peers, &server_releases)
    };
    if data_role == DataRole::Server
        && halted.is_some_and(|halted| halted.rollback_release.is_none())
        && let Some(back) = find_rollback_by_data(here, record, peers)
    {
        return back;
    }
    // An agent upgrades only once every server has reported its release. A joining server cannot wait for that,
    // because its etcd must not be older than the cluster's.
    let waits_for_reports = follows_servers && !record.is_joining_server();
    let unreported_server =
        if waits_for_reports { find_unreported_server(here.known_servers, peers) } else { None };

    choose_goal(&ReleaseFacts {
        version: here.version,
        is_version_configured: here.is_version_configured,
        installed: here.installed,
        data_role,
        server_releases: &server_releases,
        unreported_server,
        wanted: record.wanted_upgrade().map(|wanted| &*wanted.release),
        halted,
    })
}

fn live_servers(peers: &PeerView) -> impl Iterator<Item = &Claim> {
    peers.live().filter(|claim| claim.role == Role::Server)
}

/// The releases that the live servers report; none before a cluster is known.
fn list_server_releases(record: &Record, peers: &PeerView) -> Vec<String> {
    if record.certificate.is_none() {
        return Vec::new();
    }
    // A joining server may still have its image's release. A machine that is no member yet ignores that release if an
    // established server is live, or two joining servers would keep each other on it.
    let is_established = |claim: &Claim| claim.phase != Phase::Joining || claim.votes();
    let counts_joining_servers = record.is_member() || !live_servers(peers).any(is_established);
    live_servers(peers)
        .filter(|claim| counts_joining_servers || is_established(claim))
        .filter_map(|claim| claim.k3s_version.clone())
        .collect()
}

/// The release that has failed here, or else on another agent.
fn find_halt_for_agent<'a>(
    here: &OwnRelease<'a>,
    record: &'a Record,
    peers: &'a PeerView,
    server_releases: &[String],
) -> Option<Halted<'a>> {
    // An agent ignores its own failure once no server has that release, or it would hide a newer failure.
    if let Some(halted) = find_own_halted_upgrade(record, peers)
        && server_releases.contains(&halted.release)
    {
        let last_good_release = record.ran.as_deref();
        let rollback_release =
            last_good_release.filter(|good| Release::parse(good) <= Release::parse(&halted.release));
        return Some(Halted {
            failed_on: here.node,
            release: &halted.release,
            rollback_release,
            cause: &halted.cause,
        });
    }

    // A server's claim names the agent on which the server's release has failed.
    let own_release = here.running.or(here.installed);
    live_servers(peers).find_map(|claim| {
        let agent = claim.restart.agents_wait.as_ref().filter(|agent| agent.halted)?;
        let release = claim.k3s_version.as_deref().filter(|release| Some(*release) != own_release)?;
        Some(Halted { failed_on: &agent.name, release, rollback_release: own_release, cause: "" })
    })
}

/// The release that has failed here, or else on another server.
fn find_halt_for_server<'a>(
    here: &OwnRelease<'a>,
    record: &'a Record,
    peers: &'a PeerView,
    server_releases: &[String],
) -> Option<Halted<'a>> {
    if let Some(halted) = find_own_halted_upgrade(record, peers) {
        let etcd_minor = peers.live().filter_map(|claim| claim.restart.etcd).max();
        let last_good_release = record.ran.as_deref();
        let is_back = |good: &str| good != halted.release && here.installed == Some(good);
        let rollback_release = last_good_release.filter(|good| {
            is_back(good) || may_roll_back(good, &halted.release, server_releases.iter().cloned(), etcd_minor)
        });
        return Some(Halted {
            failed_on: here.node,
            release: &halted.release,
            rollback_release,
            cause: &halted.cause,
        });
    }

    // The operator's requests are numbered. A failure under an earlier request halts nothing.
    let request_number = record.wanted_upgrade_number();
    let rollback_release = here.running.or(here.installed);
    live_servers(peers).find_map(|claim| {
        let halted = claim.restart.halted.as_ref().filter(|halted| halted.number >= request_number)?;
        Some(Halted {
            failed_on: &claim.name,
            release: &halted.release,
            rollback_release,
            cause: &halted.cause,
        })
    })
}

/// The way back from a failed release that may have another etcd, where no other server can tell whether it has
/// converted the data. The old release is only staged, because the new one keeps starting and may still convert the
/// data. The restart stops it, and reads the data again.
fn find_rollback_by_data(here: &OwnRelease<'_>, record: &Record, peers: &PeerView) -> Option<BinaryGoal> {
    let halted = find_own_halted_upgrade(record, peers)?;
    let last_good = record.ran.as_deref().filter(|good| *good != halted.release)?;
    let is_only_server = record.voters.len() <= 1 && live_servers(peers).next().is_none();
    let is_unconverted = match here.etcd_data_minor {
        Known::Yes(minor) => is_only_server && can_open_etcd_data(last_good, minor),
        Known::Absent => true,
        Known::Unknown(_) => false,
    };
    let must_go_back = here.installed == Some(halted.release.as_str());
    (is_unconverted && must_go_back).then(|| BinaryGoal::Prepare(last_good.to_owned()))
}

pub fn choose_goal(facts: &ReleaseFacts<'_>) -> BinaryGoal {
    match (facts.data_role, facts.installed) {
        (DataRole::New, _) if facts.is_version_configured => BinaryGoal::Install(facts.version.to_owned()),
        (DataRole::New, _) => BinaryGoal::First(facts.version.to_owned()),
        // Ignore its own configuration: a newer k3s must not join older servers, and an older k3s must not
        // join newer data.
        (DataRole::Joins, _) | (_, None) => {
            let lowest = facts
                .server_releases
                .iter()
                .map(String::as_str)
                .min_by_key(|version| Release::parse(version));
            BinaryGoal::Install(
                lowest.or_else(|| find_newest_requested(facts)).unwrap_or(facts.version).to_owned(),
            )
        }
        (DataRole::Follows, Some(installed)) => choose_for_agent(facts, installed),
        (DataRole::Server, Some(installed)) => choose_for_server(facts, installed),
    }
}

/// The operator's latest upgrade request. Only servers store it, so other machines read it from their claims.
pub fn find_upgrade_request<'a>(record: &'a Record, peers: &'a PeerView) -> Option<&'a Upgrade> {
    if record.is_member_server() {
        return record.wanted_upgrade();
    }
    let certificate = record.certificate.as_ref()?;
    let servers = peers.live_in(&certificate.cluster_id).filter(|claim| claim.role == Role::Server);
    servers.filter_map(|claim| claim.restart.wanted.as_ref()).chain(record.wanted_upgrade()).max()
}

/// The release that failed on this machine, until the operator's next request.
pub fn find_own_halted_upgrade<'a>(record: &'a Record, peers: &PeerView) -> Option<&'a Upgrade> {
    let is_current = |halted: &&Upgrade| {
        find_upgrade_request(record, peers).is_none_or(|wanted| halted.number >= wanted.number)
    };
    record.halted.as_ref().filter(is_current)
}

fn describe_failure(name: &str, release: &str, cause: &str) -> String {
    let colon = if cause.is_empty() { "" } else { ": " };
    format!("k3s {release} did not work on {name}{colon}{}", crate::types::brief(cause))
}

pub(super) fn explain_halt_on_agent(name: &str, release: &str, cause: &str) -> Why {
    let next = format!(
        "no other agent starts the upgrade. Find the cause there with muster log -v; then, on a server: muster upgrade k3s {release}"
    );
    Why::new(Rule::K3sUpgradeHalted, describe_failure(name, release, cause), next)
}

/// The newer release whose images this machine needs. An agent needs them before the first server starts it.
pub fn find_upcoming_release<'a>(
    own: &'a ReleaseSeen,
    record: &'a Record,
    peers: &'a PeerView,
) -> Option<&'a str> {
    let running = own.running.as_deref()?;
    let certificate = record.certificate.as_ref()?;
    let is_agent = matches!(record.data, Data::Member { role: Role::Agent, .. });
    let upcoming = match own.staged.as_deref() {
        Some(staged) => staged,
        None if is_agent => {
            let servers = peers.live_in(&certificate.cluster_id).filter(|claim| claim.role == Role::Server);
            servers.filter_map(|claim| claim.next_release()).max_by_key(|release| Release::parse(release))?
        }
        None => return None,
    };
    (Release::parse(upcoming) > Release::parse(running)).then_some(upcoming)
}

fn find_newest_requested<'a>(facts: &ReleaseFacts<'a>) -> Option<&'a str> {
    let named = facts.is_version_configured.then_some(facts.version);
    named.into_iter().chain(facts.wanted).max_by_key(|version| Release::parse(version))
}

/// An agent moves to the release that all servers run.
fn choose_for_agent(facts: &ReleaseFacts<'_>, installed: &str) -> BinaryGoal {
    let reported = || facts.server_releases.iter().map(String::as_str);
    let parse_release = |version: &&str| Release::parse(version);
    let (Some(lowest), Some(highest)) =
        (reported().min_by_key(parse_release), reported().max_by_key(parse_release))
    else {
        return BinaryGoal::Keep(None);
    };
    if let Some(halted) = facts.halted.filter(|halted| halted.release == lowest) {
        return match halted.rollback_release.filter(|back| *back != installed) {
            Some(back) => BinaryGoal::Install(back.to_owned()),
            None => BinaryGoal::Keep(Some(explain_halt_on_agent(halted.failed_on, lowest, halted.cause))),
        };
    }
    let own_release = Release::parse(installed);
    let servers_agree = Release::parse(lowest) == Release::parse(highest);
    let servers_rolled_back = || {
        servers_agree
            && Release::parse(lowest) < own_release
            && check_data_compatibility(installed, lowest).is_ok()
    };
    if facts.unreported_server.is_none() && (Release::parse(lowest) > own_release || servers_rolled_back()) {
        return BinaryGoal::Install(lowest.to_owned());
    }
    // The agent keeps its release. If a newer one is configured or runs on a server, explain the wait.
    let named = facts.is_version_configured.then_some(facts.version);
    let newest = named.into_iter().chain([highest]).max_by_key(parse_release).unwrap_or(highest);
    if Release::parse(newest) <= own_release {
        return BinaryGoal::Keep(None);
    }
    let reason = match &facts.unreported_server {
        Some(server) => format!("{server} has not reported which k3s it runs, or is unhealthy with it"),
        None => format!("a server still has {lowest}"),
    };
    let next = "an agent must not be newer than the servers: it follows by itself when all of them run it";
    BinaryGoal::Keep(Some(Why::new(Rule::K3sUpgradeWaits, format!("{newest} is wanted, and {reason}"), next)))
}

/// A server takes the newest release that is configured or requested, so an old file causes no downgrade.
fn choose_for_server(facts: &ReleaseFacts<'_>, installed: &str) -> BinaryGoal {
    let Some(wanted) = find_newest_requested(facts) else { return BinaryGoal::Keep(None) };
    if let Some(halted) = facts.halted.filter(|halted| halted.release == wanted) {
        if let Some(back) = halted.rollback_release.filter(|back| *back != installed) {
            return BinaryGoal::Install(back.to_owned());
        }
        let detail = describe_failure(halted.failed_on, wanted, halted.cause);
        let next = match halted.rollback_release {
            Some(_) => format!("no other server starts the upgrade. Find the cause there with muster log -v; then muster upgrade k3s {wanted}, or another release"),
            None => "the previous release could not open etcd's data, which every server has run with the new one. Correct the cause \
                     there: docs/upgrades.md#if-the-upgrade-fails. Or install a later release: muster upgrade k3s RELEASE"
                .to_owned(),
        };
        return BinaryGoal::Keep(Some(Why::new(Rule::K3sUpgradeHalted, detail, next)));
    }
    if installed == wanted {
        return BinaryGoal::Install(wanted.to_owned());
    }
    let servers = facts.server_releases.iter().map(String::as_str);
    match std::iter::once(installed).chain(servers).find_map(|from| check_upgrade(from, wanted).err()) {
        Some(reason) => {
            let next =
                "k3s stays as it is; name that release in k3s.version, or run muster upgrade k3s with it";
            BinaryGoal::Keep(Some(Why::new(Rule::K3sUpgradeRefused, reason.to_string(), next)))
        }
        // The release was requested with `muster upgrade k3s`.
        None if facts.wanted == Some(wanted) => BinaryGoal::Prepare(wanted.to_owned()),
        // This release installs the Gateway API, so the upgrade may be held to protect the user's own CRDs. Only
        // stage it, or any restart of k3s would start it.
        None if adds_gateway_api(installed, wanted) => BinaryGoal::Prepare(wanted.to_owned()),
        // An operator who configures a release may restart k3s by hand, and expects it to be installed.
        None => BinaryGoal::Install(wanted.to_owned()),
    }
}

/// Names a server that has not reported which k3s it *runs*. Until it has read its Node, a server reports the
/// binary on disk, which may be newer. `known_servers` are the servers that the local k3s load balancer knows; if it is
/// empty, only the servers in gossip are checked.
pub fn find_unreported_server(known_servers: &[IpAddr], peers: &PeerView) -> Option<String> {
    let servers = || live_servers(peers);
    if let Some(address) =
        known_servers.iter().find(|address| servers().all(|claim| claim.address != **address))
    {
        return Some(format!("the server at {address}"));
    }
    if servers().next().is_none() {
        return Some("every server".to_owned());
    }
    let unproven_server = servers().find(|claim| {
        claim.ready != Some(true) || claim.k3s_version.is_none() || claim.restart.unhealthy.is_some()
    });
    unproven_server.map(|claim| claim.name.clone())
}

/// The release to which a joining agent goes back, because its kubelet must not be newer than any server.
fn find_older_release<'a>(
    here: &OwnRelease<'_>,
    server_releases: &'a [String],
    peers: &'a PeerView,
) -> Option<&'a str> {
    let lowest = server_releases.iter().min_by_key(|release| Release::parse(release))?;
    let is_server_missing = server_releases.len() < here.wanted_servers;
    if is_server_missing && let Some(release) = find_silent_servers_release(lowest, peers) {
        return Some(release);
    }

    let is_ahead = here.installed.is_some_and(|own| Release::parse(own) > Release::parse(lowest));
    is_ahead.then_some(lowest.as_str())
}

/// The release of an unreachable server, if it is one upgrade behind `lowest`. That server's API may still serve.
fn find_silent_servers_release<'a>(lowest: &str, peers: &'a PeerView) -> Option<&'a str> {
    let silent = peers.peers.values().filter(|peer| !peer.live && peer.claim.role == Role::Server);
    let is_behind = |release: &&str| {
        Release::parse(release) < Release::parse(lowest) && check_data_compatibility(release, lowest).is_ok()
    };
    silent
        .filter_map(|peer| peer.claim.k3s_version.as_deref())
        .filter(is_behind)
        .min_by_key(|release| Release::parse(release))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use std::net::SocketAddr;

    use super::*;
    use crate::gossip::{Claim, Peer};
    use crate::k3s::balancer::listed;

    const NEW: &str = "v1.36.3+k3s1";

    fn scene<'a>(place: DataRole, installed: Option<&'a str>, servers: &'a [String]) -> ReleaseFacts<'a> {
        let (unreported, wanted, halted) = (None, None, None);
        ReleaseFacts {
            version: NEW,
            is_version_configured: false,
            installed,
            data_role: place,
            server_releases: servers,
            unreported_server: unreported,
            wanted,
            halted,
        }
    }

    fn outcomes(versions: &[&str]) -> Vec<String> {
        versions.iter().map(|text| (*text).to_owned()).collect()
    }

    fn word(aim: BinaryGoal) -> String {
        match aim {
            BinaryGoal::Install(version) => version,
            BinaryGoal::First(version) => format!("first {version}"),
            BinaryGoal::Prepare(version) => format!("beside {version}"),
            BinaryGoal::Keep(why) => {
                format!("keep {}", why.map_or_else(String::new, |why| why.rule.into_owned()))
            }
        }
    }

    #[test]
    fn the_programs_own_default_is_for_new_clusters() {
        let new = |installed, servers| word(choose_goal(&scene(DataRole::New, installed, servers)));
        assert_eq!(new(None, &[]), format!("first {NEW}"));
        assert_eq!(
            new(Some("v1.35.1+k3s1"), &[]),
            format!("first {NEW}"),
            "an image's old binary is nobody's data"
        );
        assert_eq!(word(choose_goal(&scene(DataRole::Server, Some("v1.33.1+k3s1"), &[]))), "keep ");
    }

    #[test]
    fn a_configured_release_that_adds_the_gateway_api_is_only_staged() {
        let configure = |installed, version| {
            let facts = scene(DataRole::Server, Some(installed), &[]);
            word(choose_goal(&ReleaseFacts { version, is_version_configured: true, ..facts }))
        };

        assert_eq!(configure("v1.36.4+k3s1", "v1.37.1+k3s1"), "beside v1.37.1+k3s1");
        assert_eq!(configure("v1.37.1+k3s1", "v1.37.2+k3s1"), "v1.37.2+k3s1");
        assert_eq!(configure("v1.36.3+k3s1", "v1.36.4+k3s1"), "v1.36.4+k3s1");
    }

    #[test]
    fn who_joins_takes_what_the_servers_run_whatever_its_file_says() {
        let half = outcomes(&["v1.35.6+k3s1", "v1.34.9+k3s1"]);
        for version in ["v1.37.1+k3s1", "v1.33.1+k3s1"] {
            let joins = ReleaseFacts {
                version,
                is_version_configured: true,
                ..scene(DataRole::Joins, Some(version), &half)
            };
            assert_eq!(word(choose_goal(&joins)), "v1.34.9+k3s1", "in the middle of an upgrade");
        }
    }

    #[test]
    fn a_server_goes_to_the_newest_word_and_is_told_the_way_to_go() {
        let (near, far) = (outcomes(&["v1.35.6+k3s1"]), outcomes(&["v1.34.1+k3s1"]));
        let named = |installed, servers| ReleaseFacts {
            is_version_configured: true,
            ..scene(DataRole::Server, Some(installed), servers)
        };
        assert_eq!(word(choose_goal(&named("v1.35.1+k3s1", &near))), NEW);
        assert_eq!(word(choose_goal(&named(NEW, &near))), NEW);
        assert_eq!(word(choose_goal(&named("v1.36.4+k3s1", &near))), NEW, "a patch release is taken back");
        assert_eq!(word(choose_goal(&named("v1.34.1+k3s1", &near))), "keep k3s-upgrade-refused");
        assert_eq!(
            word(choose_goal(&named("v1.35.1+k3s1", &far))),
            "keep k3s-upgrade-refused",
            "another server is far behind"
        );
        let wants = |wanted| ReleaseFacts { wanted: Some(wanted), ..named(NEW, &near) };
        assert_eq!(
            word(choose_goal(&wants("v1.36.4+k3s1"))),
            "beside v1.36.4+k3s1",
            "an old file takes nothing back"
        );
        assert_eq!(word(choose_goal(&wants("v1.36.2+k3s1"))), NEW, "a newer file counts");
    }

    #[test]
    fn a_release_that_failed_is_left_until_the_next_word() {
        let near = outcomes(&["v1.35.6+k3s1"]);
        let halted = |installed, back| {
            let halted = Some(Halted { failed_on: "node2", release: NEW, rollback_release: back, cause: "" });
            word(choose_goal(&ReleaseFacts {
                is_version_configured: true,
                halted,
                ..scene(DataRole::Server, Some(installed), &near)
            }))
        };
        assert_eq!(halted(NEW, Some("v1.35.6+k3s1")), "v1.35.6+k3s1");
        assert_eq!(halted("v1.35.6+k3s1", Some("v1.35.6+k3s1")), "keep k3s-upgrade-halted");
        assert_eq!(halted(NEW, None), "keep k3s-upgrade-halted", "etcd does not go back");
    }

    #[test]
    fn an_agent_follows_to_what_all_servers_run() {
        let follows = |kept, servers: &[&str], unreported: Option<&str>| {
            let servers = outcomes(servers);
            let unreported = unreported.map(str::to_owned);
            word(choose_goal(&ReleaseFacts {
                unreported_server: unreported,
                ..scene(DataRole::Follows, Some(kept), &servers)
            }))
        };
        let (old, all) = ("v1.35.6+k3s1", [NEW, NEW]);
        assert_eq!(follows(old, &all, None), NEW);
        assert_eq!(follows(old, &[NEW, old], None), "keep k3s-upgrade-waits");
        assert_eq!(follows(old, &all, Some("node2")), "keep k3s-upgrade-waits");
        assert_eq!(follows("v1.36.4+k3s1", &all, None), NEW, "the servers took a patch release back");
        assert_eq!(follows("v1.37.1+k3s1", &all, None), "keep ");
        assert_eq!((follows(NEW, &all, None), follows(old, &[], None)), ("keep ".into(), "keep ".into()));
    }

    #[test]
    fn an_agent_goes_back_from_a_release_that_failed_and_stays_there() {
        let (old, all) = ("v1.35.6+k3s1", outcomes(&[NEW, NEW]));
        let follows = |kept| {
            let halted =
                Some(Halted { failed_on: "node4", release: NEW, rollback_release: Some(old), cause: "" });
            word(choose_goal(&ReleaseFacts { halted, ..scene(DataRole::Follows, Some(kept), &all) }))
        };
        assert_eq!((follows(NEW), follows(old)), (old.into(), "keep k3s-upgrade-halted".into()));
    }

    #[test]
    fn an_agent_waits_until_every_server_has_told_what_it_runs() {
        let text =
            r#"{"ServerURL":"https://10.0.0.1:6443","ServerAddresses":["10.0.0.1:6443","10.0.0.2:6443"]}"#;
        let both = listed(text);
        assert_eq!(both, ["10.0.0.1", "10.0.0.2"].map(|ip| ip.parse::<IpAddr>().unwrap()));
        assert!(listed(r#"{"ServerAddresses":null}"#).is_empty() && listed("{").is_empty());
        let mut peers = PeerView::default();
        assert_eq!(find_unreported_server(&[], &peers).as_deref(), Some("every server"));
        let mut add_claim = |n: u8, ready: Option<bool>, version: Option<&str>| {
            let id = crate::gossip::testing::signer(n).node_id().clone();
            let claim = Claim {
                name: format!("node{n}"),
                address: both[usize::from(n) - 1],
                role: Role::Server,
                ready,
                k3s_version: version.map(ToOwned::to_owned),
                ..crate::gossip::testing::claim(&id, 1, 1)
            };
            let gossip_address = SocketAddr::new(claim.address, 7846);
            let (claim, live) = (Arc::new(claim), true);
            peers.peers.insert(id, Peer { claim, live, gossip_address, parameters: None, is_polling: false });
            find_unreported_server(&both, &peers)
        };
        assert_eq!(add_claim(1, Some(true), Some(NEW)).as_deref(), Some("the server at 10.0.0.2"));
        // Its agent has just started, so it reports the binary on its disk.
        assert_eq!(add_claim(2, None, Some(NEW)).as_deref(), Some("node2"));
        assert_eq!(add_claim(2, Some(true), None).as_deref(), Some("node2"), "no release");
        assert_eq!(add_claim(2, Some(true), Some(NEW)), None);
    }
}
