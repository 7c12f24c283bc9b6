//! Explains a lost etcd quorum to the operator, from the peers' claims.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::quorum::majority;
use crate::decide::observed::Observed;
use crate::founding::Certificate;
use crate::gossip::{Claim, NoVote, Role};
use crate::types::{Datastore, Instant, Known, Rule, Why};

/// How long Muster needs after its start to hear from the running servers.
const FIRST_CONTACT: Duration = Duration::from_secs(10);

/// Names the missing servers, how long they have been silent, and what would restore the quorum.
pub(in crate::decide) fn quorum_lost(seen: &Observed) -> Option<Why> {
    let voters = seen.voters();
    // The API is ready, and the local member counts as a healthy voter, only while etcd has a quorum.
    let has_quorum = seen.k3s.api == Known::Yes(true) || seen.k3s.votes();
    if has_quorum || voters.len() < 2 {
        return None;
    }
    // Just after Muster's start, a server that it has not heard yet may well be running, so it counts as alive.
    let has_just_started = seen.age(seen.watch.muster_started_at) < FIRST_CONTACT;
    let is_heard = |name: &String| *name == seen.node.name || seen.live().any(|claim| claim.name == *name);
    let missing: Vec<String> = voters
        .iter()
        .filter(|(name, _)| !has_just_started || is_heard(name))
        .filter_map(|(name, address)| explain_absence(seen, name, *address))
        .collect();
    let alive_count = voters.len() - missing.len();
    let needed = majority(voters.len());
    if alive_count >= needed {
        return None;
    }
    let detail = format!(
        "{alive_count} of {} servers alive, {needed} needed; missing: {}",
        voters.len(),
        missing.join("; ")
    );
    let obstacles =
        seen.live().filter_map(|claim| claim.no_vote).chain(seen.find_vote_obstacle(&seen.record));
    let damaged_count = obstacles.filter(|obstacle| *obstacle == NoVote::Damaged).count();
    let intact_count = voters.len().saturating_sub(damaged_count);
    if intact_count < needed {
        let next = "too few have whole data. On a server that has it: muster recover. Muster changes nothing by itself";
        return Some(Why::new(Rule::QuorumLost, detail, next));
    }
    let next = format!(
        "start {} of them, or check the network. Only if they are destroyed: muster recover. \
         Muster changes nothing while they may exist",
        needed - alive_count
    );
    Some(Why::new(Rule::QuorumLost, detail, next))
}

/// This server, or a live peer.
struct LiveServer {
    address: IpAddr,
    vote_obstacle: Option<NoVote>,
}

/// Why the voter of this name and address cannot help to make a quorum; none if it can.
fn explain_absence(seen: &Observed, name: &str, address: IpAddr) -> Option<String> {
    let mut namesakes = Vec::new();
    if name == seen.node.name {
        let vote_obstacle = seen.find_vote_obstacle(&seen.record);
        namesakes.push(LiveServer { address: seen.node.address, vote_obstacle });
    }
    for claim in seen.live().filter(|claim| claim.name == name && claim.role == Role::Server) {
        namesakes.push(LiveServer { address: claim.address, vote_obstacle: claim.no_vote });
    }

    if namesakes.iter().any(|server| server.address == address && server.vote_obstacle.is_none()) {
        return None;
    }
    let Some(server) = namesakes.first() else {
        return Some(describe_silent_server(seen, name, address));
    };
    let because = match server.vote_obstacle {
        None => &format!("which is at {} now and needs its old address back", server.address),
        Some(NoVote::Removed) => "which etcd has removed",
        Some(NoVote::DataMissing) => "whose data is not on its disk",
        Some(NoVote::Damaged) => "whose data is damaged",
        Some(NoVote::ReadOnly) => "whose disk is read-only",
        Some(NoVote::Joining) => "which is joining as a new server",
        Some(NoVote::Unknown) => "whose etcd member is not healthy",
    };
    Some(format!("{name} at {address}, {because}"))
}

fn describe_silent_server(seen: &Observed, name: &str, address: IpAddr) -> String {
    let claim = seen.heard().find(|claim| claim.name == name);
    format_silence(seen, name, address, claim.and_then(|claim| seen.silent_since(claim)))
}

fn format_silence(seen: &Observed, name: &str, address: IpAddr, since: Option<Instant>) -> String {
    match since {
        Some(since) => format!("{name} at {address}, unreachable for {} s", seen.age(since).as_secs()),
        None => format!("{name} at {address}, not seen since Muster started here"),
    }
}

/// The `count` servers that went silent last, sorted by name. Gossip also remembers servers that were replaced long
/// ago, and earlier machines of the same name.
fn list_last_servers<'a>(seen: &'a Observed, certificate: &'a Certificate, count: usize) -> Vec<&'a Claim> {
    let mut latest_by_name: BTreeMap<&str, &Claim> = BTreeMap::new();
    for (claim, _) in seen.claims_in_cluster(certificate).filter(|(claim, _)| claim.role == Role::Server) {
        let latest = latest_by_name.entry(&claim.name).or_insert(claim);
        if seen.silent_since(latest) < seen.silent_since(claim) {
            *latest = claim;
        }
    }

    let mut servers: Vec<&Claim> = latest_by_name.into_values().collect();
    servers.sort_by_key(|claim| std::cmp::Reverse(seen.silent_since(claim)));
    servers.truncate(count);
    servers.sort_by_key(|claim| &*claim.name);
    servers
}

/// Reports that this agent sees no server.
fn report_no_server(seen: &Observed, certificate: &Certificate, wanted_servers: usize) -> Option<Why> {
    let silent: Vec<String> = list_last_servers(seen, certificate, wanted_servers.max(1))
        .into_iter()
        .map(|claim| format_silence(seen, &claim.name, claim.address, seen.silent_since(claim)))
        .collect();
    if silent.is_empty() {
        return None;
    }
    let detail = format!("no server of the cluster answers: {}", silent.join("; "));
    let next = match seen.datastore() {
        Datastore::Etcd => {
            "start them: this machine joins the first one that is ready. If all are destroyed: \
             docs/backups.md#after-the-loss-of-every-machine"
        }
        Datastore::Database => "start one of them, or a new machine: the cluster is in the database",
    };
    Some(Why::new(Rule::NoServerLive, detail, next))
}

/// Reports a lost quorum on an agent, which learns of it from the servers. If no server is left, the report names
/// the servers that the agent knew.
pub(in crate::decide) fn report_lost_servers(
    seen: &Observed,
    certificate: &Certificate,
    wanted_servers: usize,
) -> Option<Why> {
    let live = || seen.live_in(certificate).filter(|claim| claim.role == Role::Server);
    if live().any(Claim::serves) {
        return None;
    }
    if live().next().is_none() {
        return report_no_server(seen, certificate, wanted_servers);
    }
    let reporter = &live().find(|claim| claim.why == Rule::QuorumLost)?.name;
    // Gossip keeps the old identity of a server that is back under the same name. That server is not missing.
    let missing: Vec<String> = seen
        .claims_in_cluster(certificate)
        .filter(|(claim, is_live)| !is_live && claim.role == Role::Server)
        .filter(|(claim, _)| !seen.has_live_voter_named(&claim.name))
        .map(|(claim, _)| describe_silent_server(seen, &claim.name, claim.address))
        .collect();
    let missing = if missing.is_empty() { "not known here".to_owned() } else { missing.join("; ") };
    let detail = format!("{reporter} reports that too few servers are alive; missing: {missing}");
    let next = format!("start the missing servers. On {reporter}, muster why says how many are needed");
    Some(Why::new(Rule::QuorumLost, detail, next))
}
