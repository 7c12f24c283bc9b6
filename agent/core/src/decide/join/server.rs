//! The server through which a machine's k3s joins. k3s would wait forever for a server that is gone, so
//! Muster sends it to another one. If there is none, this file also words the advice to the operator.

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
pub(in crate::decide) fn joins_through_lost_server(
    seen: &Observed,
    role: Role,
    certificate: &Certificate,
) -> bool {
    // A server with data finds the others through etcd's members. An agent may know only the configured server.
    let needs_configured_server = role == Role::Agent || seen.k3s.server_data.is_absent();
    let Known::Yes(join_address) = &seen.k3s.configured_server else { return false };
    // The server may come back, so wait until the set of live peers has settled. Switching servers stops k3s. If k3s
    // has just been added to etcd as a learner, that learner stays and blocks every join until the leader removes it.
    let are_peers_stable = seen.age(seen.watch.peers_stable_since) >= SERVER_GONE_TIMEOUT;
    are_peers_stable
        && needs_configured_server
        && !is_live_server_at(seen, *join_address)
        && seen.find_join_server(certificate).is_some()
}

/// Why k3s is sent to another server while it joins.
pub(in crate::decide) fn explain_lost_server(seen: &Observed) -> Why {
    let join_address = seen.k3s.configured_server.yes();
    let place = join_address.map_or_else(|| "no address".to_owned(), |address| address.to_string());
    let detail = format!("k3s joins through {place}, which is no longer a server");
    Why::new(Rule::ServerGone, detail, "k3s is stopped and joins through another one")
}

/// Sends an agent to another server when the one in its configuration is gone and its Node is not Ready.
/// k3s's balancer remembers the servers that it has learned of, but an agent that joined while there was one
/// server may know no other.
pub(in crate::decide) fn redirect_cut_off_agent(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, role, .. } = *case;
    let Known::Yes(join_address) = &seen.k3s.configured_server else { return None };
    let is_ready = seen.k3s.ready == Known::Yes(true);
    let is_server_gone =
        !is_live_server_at(seen, *join_address) && gone_for(seen, *join_address) >= SERVER_GONE_TIMEOUT;
    if role != Role::Agent || is_ready || !is_server_gone {
        return None;
    }
    let server = seen.find_join_server(certificate)?;
    // k3s is stopped before its file changes. Otherwise the file would name a server that the running k3s
    // does not know.
    let steps = if seen.may_run(role) {
        vec![Act::Stop { role }]
    } else {
        vec![configure(certificate, role, Some(server.address)), Act::Start { role }]
    };
    let detail = format!(
        "its k3s was configured with the server {join_address}, which has been gone for {} s, and its Node is not Ready",
        gone_for(seen, *join_address).as_secs()
    );
    let next = format!("k3s restarts with {} at {}; pods keep running", server.name, server.address);
    RuleResult::plan(acts(Phase::Degraded, Why::new(Rule::ServerGone, detail, next), steps, FAST_TICK))
}

/// Stops an agent's k3s that was starting while its server changed the passwords. k3s reads its token file only once,
/// and would repeat the old password forever. The next start has the current one.
pub(in crate::decide) fn stop_agent_with_old_password(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, role, .. } = *case;
    let is_refused =
        case.is_k3s_running() && !seen.is_ready(role) && seen.k3s.has_fault(Rule::K3sPasswordRefused);
    if role != Role::Agent || !is_refused || !seen.restart.is_password_untried {
        return None;
    }
    let detail = "the server has refused k3s's password, which may have changed since k3s started";
    let why =
        Why::new(Rule::K3sPasswordsChanging, detail, "k3s restarts with the current one; pods keep running");
    let phase = if seen.record.served { Phase::Degraded } else { Phase::Joining };
    RuleResult::plan(acts(phase, why, [Act::Stop { role }], FAST_TICK))
}

/// The server that a running agent was started with. k3s's configuration names that server, even if it is gone,
/// until the agent is sent to another one. `None` on a server, which finds the others through etcd's members.
pub(in crate::decide) fn server_of_running_agent(seen: &Observed, role: Role) -> Option<IpAddr> {
    let join_address = seen.k3s.configured_server.yes().copied();
    join_address.filter(|address| role == Role::Agent && seen.may_run(role) && *address != seen.node.address)
}

/// The configured server of a running agent, if it is no longer a server. k3s's configuration must keep that
/// address until k3s is stopped, because nothing else shows that it needs a restart.
pub(super) fn lost_server_of_running_agent(seen: &Observed, role: Role) -> Option<IpAddr> {
    server_of_running_agent(seen, role).filter(|address| !is_live_server_at(seen, *address))
}

fn peers_at(seen: &Observed, address: IpAddr) -> impl Iterator<Item = &Peer> {
    seen.peers.peers.values().filter(move |peer| peer.claim.address == address)
}

/// Whether a live server is at this address. A machine that is joining does not count: it cannot let others
/// in.
fn is_live_server_at(seen: &Observed, address: IpAddr) -> bool {
    peers_at(seen, address)
        .any(|peer| peer.live && peer.claim.role == Role::Server && peer.claim.phase != Phase::Joining)
}

/// How long the server at an address has been gone. If a live machine has that address now, or none was ever seen
/// there, the time is unknown, so it is counted from the last change in the set of live peers.
fn gone_for(seen: &Observed, address: IpAddr) -> Duration {
    let peers_changed_at = seen.watch.peers_stable_since;
    let gone_since = |peer: &Peer| match seen.silent_since(&peer.claim) {
        Some(since) if !peer.live => since,
        _ => peers_changed_at,
    };
    seen.age(peers_at(seen, address).map(gone_since).max().unwrap_or(peers_changed_at))
}

/// The server to name in a member's configuration. It is kept while it remains a server, so that the file
/// does not change with every claim.
pub(in crate::decide) fn choose_configured_server(
    seen: &Observed,
    certificate: &Certificate,
) -> Option<IpAddr> {
    let own_address = seen.node.address;
    // A server that has missed the latest recovery from a lost quorum does not count, because its etcd is abandoned.
    let is_current = |claim: &Claim| seen.knows_current_recovery(claim);
    // The address may have a new owner, so dead peers count only if no live peer has it.
    let is_server = |address: &IpAddr| {
        let has_live_peer = peers_at(seen, *address).any(|peer| peer.live);
        peers_at(seen, *address)
            .filter(|peer| peer.live || !has_live_peer)
            .any(|peer| peer.claim.role == Role::Server && is_current(&peer.claim))
    };
    if let Known::Yes(address) = &seen.k3s.configured_server
        && *address != own_address
        && is_server(address)
    {
        return Some(*address);
    }
    if let Some(server) = seen.find_join_server(certificate) {
        return Some(server.address);
    }
    // No other server is ready yet, so name one that the certificate lists as a first server. Without any address,
    // a founder whose data is wiped would run alone, instead of waiting for that server.
    let first_server_addresses = certificate
        .first_servers
        .iter()
        .filter_map(|id| seen.peers.peers.get(id))
        .filter(|peer| is_current(&peer.claim))
        .map(|peer| peer.claim.address);
    first_server_addresses
        .chain(seen.k3s.configured_server.yes().copied())
        .find(|address| *address != own_address)
}

/// Why there is no server to join through, and which servers are missing. Advises abandoning the cluster only if
/// no machine can hold its data: see [`annul`].
pub(in crate::decide) fn explain_no_server(seen: &Observed, certificate: &Certificate) -> Why {
    if let Some(fold) = &seen.record.fold {
        let detail = format!("told to join through {} at {}, which is not ready", fold.name, fold.address);
        let next = "continues when it is ready. To join through another server: muster fold --into NODE";
        return Why::new(Rule::Folding, detail, next);
    }
    let is_degraded_server = |claim: &&Claim| claim.role == Role::Server && claim.phase == Phase::Degraded;
    let degraded_servers: Vec<&Claim> = seen.live_in(certificate).filter(is_degraded_server).collect();
    // An objector is a machine that may hold the cluster's data, and so blocks an annulment.
    let objectors = annul::list_objectors(seen);
    let missing = describe_missing(seen, certificate, &objectors.silent);
    if !degraded_servers.is_empty() {
        return explain_degraded_servers(&degraded_servers, &missing);
    }

    let name = &certificate.founder_name;
    let address = certificate.founder_address;
    if is_founder_live(seen, certificate) {
        let detail = format!("{name} at {address} created the cluster and is not ready yet");
        return Why::new(Rule::FounderStarting, detail, "joins when its API is ready");
    }
    if !objectors.is_nobody() {
        let annul_command = objectors.format_annul_command(&BTreeSet::new());
        return explain_lost_cluster(seen, certificate, &missing, annul_command);
    }
    if certificate.founder == seen.node.id || is_reimaged_founder(seen, certificate) {
        let detail = "this machine created the cluster, its data is gone, and no other machine had joined";
        return Why::new(Rule::NoServerLive, detail, "to create a new cluster: muster founding annul");
    }
    let detail = format!("the cluster was created by {name} at {address}, which does not answer");
    let next =
        "waits for it; only if that machine was destroyed before another one joined: muster founding annul";
    Why::new(Rule::FounderSilent, detail, next)
}

/// Explains a cluster whose live `servers` do not serve. There must be at least one.
fn explain_degraded_servers(servers: &[&Claim], missing: &[String]) -> Why {
    let names = servers.iter().map(|claim| claim.name.as_str()).collect::<Vec<_>>().join(", ");
    let is_quorum_lost = servers.iter().any(|claim| claim.why == Rule::QuorumLost);
    if missing.is_empty() && !is_quorum_lost {
        let detail = format!("no server of the cluster is healthy; {names} is on its way back");
        return Why::new(Rule::NoServerLive, detail, "joins when one is ready");
    }

    // No name is missing if a lost server was reimaged, because its machine is live again.
    let missing = if missing.is_empty() { "see there".to_owned() } else { missing.join("; ") };
    let detail = format!("{names} cannot become ready without a quorum; missing: {missing}");
    let next = format!(
        "start the missing servers. Only if they are destroyed, run this on {}: muster recover",
        servers[0].name
    );
    Why::new(Rule::QuorumLost, detail, next)
}

/// Explains a cluster that may have held data, and whose servers are all gone or silent.
fn explain_lost_cluster(
    seen: &Observed,
    certificate: &Certificate,
    missing: &[String],
    annul_command: Option<String>,
) -> Why {
    let (rule, origin) = if certificate.founder == seen.node.id {
        (Rule::NoServerLive, "this machine created the cluster, and its data is gone".to_owned())
    } else if is_reimaged_founder(seen, certificate) {
        (Rule::NoServerLive, "this machine created the cluster before its disk was replaced".to_owned())
    } else {
        let founder = format!("{} at {}", certificate.founder_name, certificate.founder_address);
        (Rule::FounderSilent, format!("the cluster was created by {founder}"))
    };

    let mut restore = "restore the cluster from a backup: muster recover --from latest".to_owned();
    if let Some(command) = annul_command {
        restore += &format!(". Without a backup its data is lost. To create an empty cluster: {command}");
    }

    if missing.is_empty() {
        return Why::new(rule, format!("{origin}; no server of it is left"), restore);
    }
    let detail = format!("{origin}; missing: {}", missing.join("; "));
    Why::new(rule, detail, format!("start them. Only if all of them are destroyed, {restore}"))
}

fn is_founder_live(seen: &Observed, certificate: &Certificate) -> bool {
    seen.peers.peers.get(&certificate.founder).is_some_and(|peer| peer.live)
}

fn is_reimaged_founder(seen: &Observed, certificate: &Certificate) -> bool {
    certificate.founder_name == seen.node.name && certificate.founder_address == seen.node.address
}

/// Servers that are silent and may hold the cluster's data, with how long they have been silent.
fn describe_missing(seen: &Observed, certificate: &Certificate, silent: &BTreeSet<String>) -> Vec<String> {
    let is_founder_here = certificate.founder_name == seen.node.name || certificate.founder == seen.node.id;
    let mut names = silent.clone();
    if !is_founder_live(seen, certificate) && !is_founder_here {
        names.insert(certificate.founder_name.clone());
    }
    let since = |name: &String| {
        let peers = seen.peers.peers.values().filter(|peer| peer.claim.name == *name && !peer.live);
        peers.filter_map(|peer| seen.silent_since(&peer.claim)).max()
    };
    let describe = |name: String| match since(&name) {
        Some(since) => format!("{name}, unreachable for {} s", seen.age(since).as_secs()),
        None => name,
    };
    names.into_iter().map(describe).collect()
}
