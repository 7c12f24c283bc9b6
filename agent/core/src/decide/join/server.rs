//! The server through which a machine's k3s joins. k3s would wait forever for a server that is gone, so
//! Muster sends it to another one. A claim is a peer's gossiped state, and the certificate is the record of the
//! cluster's founding.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::decide::founding::annul;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, FAST_TICK, acts, configure};
use crate::decide::rules::{Case, RuleResult};
use crate::founding::Certificate;
use crate::gossip::{Claim, Peer, Role};
use crate::types::{Known, Phase, Rule, Why};

/// How long a server must be gone before k3s is sent to another one.
const SERVER_GONE_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether k3s joins through a machine that is no longer a server, while another server exists.
pub(in crate::decide) fn is_left(seen: &Observed, role: Role, certificate: &Certificate) -> bool {
    // A server with data knows its members. An agent's balancer may know only this one server, with or
    // without data.
    let fresh = role == Role::Agent || seen.k3s.server_data.is_absent();
    let Known::Yes(through) = &seen.k3s.configured_server else { return false };
    // Wait for a server that has been silent for only seconds. If k3s is stopped after it asked to become a
    // learner and before it ran as one, that learner stays and no other machine can join until etcd's leader
    // removes it.
    let for_long = seen.age(seen.watch.settled_since) >= SERVER_GONE_TIMEOUT;
    for_long && fresh && !has_joined_as_server(seen, *through) && seen.target(certificate).is_some()
}

/// Why k3s is sent to another server while it joins.
pub(in crate::decide) fn gone(seen: &Observed) -> Why {
    let through = seen.k3s.configured_server.yes();
    let place = through.map_or_else(|| "no address".to_owned(), |address| address.to_string());
    let detail = format!("k3s joins through {place}, which is no longer a server");
    Why::new(Rule::ServerGone, detail, "k3s is stopped and joins through another one")
}

/// Sends an agent to another server when the one in its configuration is gone and its Node is not Ready.
/// k3s's balancer remembers the servers that it has learned of, but an agent that joined while there was one
/// server may know no other.
pub(in crate::decide) fn is_cut_off(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    let Known::Yes(through) = &seen.k3s.configured_server else { return None };
    let is_ready = seen.k3s.ready == Known::Yes(true);
    if role != Role::Agent
        || is_ready
        || has_joined_as_server(seen, *through)
        || gone_for(seen, *through) < SERVER_GONE_TIMEOUT
    {
        return None;
    }
    let server = seen.target(certificate)?;
    // k3s is stopped before its file changes. Otherwise the file would name a server that the running k3s
    // does not know.
    let steps = if seen.may_run(role) {
        vec![Act::Stop { role }]
    } else {
        vec![configure(certificate, role, Some(server.address)), Act::Start { role }]
    };
    let detail = format!(
        "its k3s was configured with the server {through}, which has been gone for {} s, and its Node is not Ready",
        gone_for(seen, *through).as_secs()
    );
    let next = format!("k3s restarts with {} at {}; pods keep running", server.name, server.address);
    RuleResult::plan(acts(Phase::Degraded, Why::new(Rule::ServerGone, detail, next), steps, FAST_TICK))
}

/// The server that a running agent was started with. Its file names that server, even if it is gone, until
/// the agent is sent to another one. A server needs none: it finds the others by etcd's members.
pub(in crate::decide) fn running_through(seen: &Observed, role: Role) -> Option<IpAddr> {
    let through = seen.k3s.configured_server.yes().copied();
    through.filter(|address| role == Role::Agent && seen.may_run(role) && *address != seen.node.address)
}

/// The configured server of a running agent, if it is no longer a server. k3s's configuration must keep that
/// address until k3s is stopped, because nothing else shows that it needs a restart.
pub(super) fn waiting_in_vain_for(seen: &Observed, role: Role) -> Option<IpAddr> {
    running_through(seen, role).filter(|address| !has_joined_as_server(seen, *address))
}

fn at(seen: &Observed, address: IpAddr) -> impl Iterator<Item = &Peer> {
    seen.peers.peers.values().filter(move |peer| peer.claim.address == address)
}

/// Whether a live server is at this address. A machine that is joining does not count: it cannot let others
/// in.
fn has_joined_as_server(seen: &Observed, address: IpAddr) -> bool {
    at(seen, address)
        .any(|peer| peer.live && peer.claim.role == Role::Server && peer.claim.phase != Phase::Joining)
}

/// How long the machine at an address has been silent. If another machine is there, or none was ever seen, this is
/// how long the set of live peers has been unchanged.
fn gone_for(seen: &Observed, address: IpAddr) -> Duration {
    let settled = seen.watch.settled_since;
    let since = |peer: &Peer| seen.silent_since(&peer.claim).filter(|_| !peer.live).unwrap_or(settled);
    let since = at(seen, address).map(since).max().unwrap_or(settled);
    seen.age(since)
}

/// The server to name in a member's configuration. It is kept while it remains a server, so that the file
/// does not change with every claim.
pub(in crate::decide) fn stable_server(seen: &Observed, certificate: &Certificate) -> Option<IpAddr> {
    let me = seen.node.address;
    // Servers from before a recovery do not count: their cluster was given up.
    let known = |claim: &Claim| seen.is_current(claim);
    // A live machine at the address counts first, and dead ones only where there is none: the address may
    // have a new owner.
    let is_server = |address: &IpAddr| {
        let at = |lives: bool| {
            let there = move |(claim, live): &(&Claim, bool)| *live == lives && claim.address == *address;
            seen.claims().filter(there).map(|(claim, _)| claim)
        };
        let serves = |claim: &Claim| claim.role == Role::Server && known(claim);
        if at(true).next().is_some() { at(true).any(serves) } else { at(false).any(serves) }
    };
    if let Known::Yes(address) = &seen.k3s.configured_server
        && *address != me
        && is_server(address)
    {
        return Some(*address);
    }
    if let Some(server) = seen.target(certificate) {
        return Some(server.address);
    }
    // Before the second server has joined, its address from the certificate is still better than none: a
    // wiped founder then waits for it instead of running alone.
    let listed = certificate
        .first_servers
        .iter()
        .filter_map(|id| seen.peers.peers.get(id))
        .filter(|peer| known(&peer.claim))
        .map(|peer| peer.claim.address);
    listed.chain(seen.k3s.configured_server.yes().copied()).find(|address| *address != me)
}

/// Why there is no server to join through, and which servers are missing. Advises abandoning the cluster only if
/// no machine can hold its data: see [`annul`].
pub(in crate::decide) fn no_server(seen: &Observed, certificate: &Certificate) -> Why {
    if let Some(fold) = &seen.record.fold {
        let detail =
            format!("told to join through {} at {}, which does not serve now", fold.name, fold.address);
        let next = "continues when it serves. To join through another server: muster fold --into NODE";
        return Why::new(Rule::Folding, detail, next);
    }
    let name = &certificate.founder_name;
    let address = certificate.founder_address;
    let against = annul::list_objectors(seen);
    let stands_still = |claim: &&Claim| claim.role == Role::Server && claim.phase == Phase::Degraded;
    let servers: Vec<&str> =
        seen.live_in(certificate).filter(stands_still).map(|claim| &*claim.name).collect();
    let quorum_lost =
        seen.live_in(certificate).filter(stands_still).any(|claim| claim.why == Rule::QuorumLost);
    let founder = seen.peers.peers.get(&certificate.founder).filter(|peer| peer.live);
    if servers.is_empty() && founder.is_some() {
        let detail = format!("{name} at {address} created the cluster and is not ready yet");
        return Why::new(Rule::FounderStarting, detail, "joins when its API is ready");
    }
    let missing = missing(seen, certificate, &against.silent);
    if !servers.is_empty() {
        let them = servers.join(", ");
        if missing.is_empty() && !quorum_lost {
            let detail = format!("no server of the cluster is healthy; {them} is on its way back");
            return Why::new(Rule::NoServerLive, detail, "joins when one serves");
        }
        // A reimaged machine is live, but its former server is gone.
        let missing = if missing.is_empty() { "see there".to_owned() } else { missing.join("; ") };
        let detail = format!("{them} cannot serve without a quorum; missing: {missing}");
        let next = format!(
            "start the missing servers. Only if they are destroyed, run this on {}: muster recover",
            servers[0]
        );
        return Why::new(Rule::QuorumLost, detail, next);
    }
    let was_here = *name == seen.node.name && address == seen.node.address;
    if !against.is_nobody() {
        let (them, first) = match missing.join("; ") {
            them if them.is_empty() => ("no server of it is left".to_owned(), ""),
            them => (format!("missing: {them}"), "start them. Only if all of them are destroyed, "),
        };
        let start_empty = against.command(&BTreeSet::new());
        let start_empty = start_empty.map_or_else(String::new, |start_empty| {
            format!(". Without a backup its data is lost. To create an empty cluster: {start_empty}")
        });
        let next =
            format!("{first}restore the cluster from a backup: muster recover --from latest{start_empty}");
        let (rule, detail) = match (certificate.founder == seen.node.id, was_here) {
            (true, _) => (
                Rule::NoServerLive,
                format!("this machine created the cluster, and its data is gone; {them}"),
            ),
            (false, true) => (
                Rule::NoServerLive,
                format!("this machine created the cluster before its disk was replaced; {them}"),
            ),
            (false, false) => {
                (Rule::FounderSilent, format!("the cluster was created by {name} at {address}; {them}"))
            }
        };
        return Why::new(rule, detail, next);
    }
    let annul = "only if that machine was destroyed before another one joined: muster founding annul";
    if certificate.founder == seen.node.id || was_here {
        let detail = "this machine created the cluster, its data is gone, and no other machine had joined";
        return Why::new(Rule::NoServerLive, detail, "to create a new cluster: muster founding annul");
    }
    let detail = format!("the cluster was created by {name} at {address}, which does not answer");
    Why::new(Rule::FounderSilent, detail, format!("waits for it; {annul}"))
}

/// Servers that are silent and may hold the cluster's data, with how long they have been silent.
fn missing(seen: &Observed, certificate: &Certificate, silent: &BTreeSet<String>) -> Vec<String> {
    let was_here = certificate.founder_name == seen.node.name;
    let founder = seen.peers.peers.get(&certificate.founder).is_some_and(|peer| peer.live);
    let mut names = silent.clone();
    if !founder && !was_here && certificate.founder != seen.node.id {
        names.insert(certificate.founder_name.clone());
    }
    let since = |name: &String| {
        let peers = seen.peers.peers.values().filter(|peer| peer.claim.name == *name && !peer.live);
        peers.filter_map(|peer| seen.silent_since(&peer.claim)).max()
    };
    let words = |name: String| match since(&name) {
        Some(since) => format!("{name}, silent for {} s", seen.age(since).as_secs()),
        None => name,
    };
    names.into_iter().map(words).collect()
}
