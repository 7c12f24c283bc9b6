//! The status page's overview of the machines, by zone. A small cluster shows a named card for each machine. A
//! large one shows small squares, and lists the machines that are not healthy by name.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use muster_core::gossip::Role;
use muster_core::status::headline::{ClusterSummary, live_names};
use muster_core::status::{Status, StatusPeer};
use muster_core::types::{Phase, counted};

use super::text::{name, sentence};
use super::{short_list, time};

const MAX_CARDS: usize = 30;
const MAX_EXCEPTIONS: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MachineState {
    Silent,
    Unhealthy,
    Unknown,
    Starting,
    Healthy,
}

impl MachineState {
    const ALL: [Self; 5] = [Self::Silent, Self::Unhealthy, Self::Unknown, Self::Starting, Self::Healthy];

    /// The state's class in the style sheet, its sign, and the sign's meaning.
    fn appearance(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Silent => ("silent", "×", "unreachable"),
            Self::Unhealthy => ("unwell", "!", "not healthy"),
            Self::Unknown => ("unknown", "?", "not known"),
            Self::Starting => ("coming", "…", "on the way"),
            Self::Healthy => ("well", "✓", "healthy"),
        }
    }
}

struct MachineRow<'a> {
    peer: &'a StatusPeer,
    votes: bool,
    state: MachineState,
    description: String,
}

impl MachineRow<'_> {
    fn role(&self) -> &'static str {
        match (self.peer.role, self.votes) {
            _ if self.peer.balances => "balancer",
            (Role::Server, true) => "server, etcd member",
            (Role::Server, false) => "server",
            (Role::Agent, _) => "agent",
            (Role::Undecided | Role::Unknown, _) => "role not known",
        }
    }
}

fn describe(peer: &StatusPeer) -> (MachineState, String) {
    if !peer.live {
        let silence = peer.silent_seconds.map(|seconds| format!("unreachable for {}", time(seconds)));
        return (
            MachineState::Silent,
            silence.unwrap_or_else(|| "unreachable since Muster started here".to_owned()),
        );
    }

    let phase = peer.phase;
    // A balancer, which only forwards connections to the API, has no Node, so it counts as Ready.
    let ready = if peer.balances { Some(true) } else { peer.ready };
    let because = if peer.why.is_empty() { String::new() } else { format!(": {}", peer.why) };
    match (phase, ready) {
        (Phase::Serving, Some(true)) => (MachineState::Healthy, "serving".to_owned()),
        (Phase::Serving, Some(false)) => (MachineState::Unhealthy, "not Ready".to_owned()),
        (Phase::Serving, None) => {
            (MachineState::Unknown, "serving; whether it is Ready is not known".to_owned())
        }
        (Phase::Degraded | Phase::Parked, _) => (MachineState::Unhealthy, format!("{phase}{because}")),
        (Phase::Unknown, _) => (MachineState::Unknown, "state not known".to_owned()),
        _ => (MachineState::Starting, format!("{phase}{because}")),
    }
}

/// All machines that belong to the cluster or are joining it. Gossip still knows those that were replaced or
/// have left, so these are filtered out.
fn machines<'a>(status: &'a Status, own: &'a StatusPeer) -> Vec<MachineRow<'a>> {
    let cluster = ClusterSummary::of(status);
    let silent_members = cluster.silent_servers.iter().chain(&cluster.silent_agents);
    let silent_members: BTreeSet<&str> = silent_members.map(|(name, _)| *name).collect();
    let live = live_names(status);
    let is_shown = |peer: &StatusPeer| {
        let has_served = matches!(peer.phase, Phase::Serving | Phase::Degraded);
        let is_name_reused = live.contains(&*peer.name);
        let fell_silent_while_joining = !has_served && peer.why != "leaving" && !is_name_reused;
        peer.live || silent_members.contains(&*peer.name) || fell_silent_while_joining
    };
    let uses_etcd = status.vitals.datastore.is_none();
    let rows = std::iter::once(own).chain(status.peers.iter().filter(|peer| is_shown(peer))).map(|peer| {
        let (state, description) = describe(peer);
        // A silent machine does not count as a voter, because its last report may be outdated.
        let votes = uses_etcd && peer.live && peer.voter == Some(true);
        MachineRow { peer, votes, state, description }
    });
    let mut machines: Vec<_> = rows.collect();
    machines.sort_by_key(|row| (row.peer.role != Role::Server, &row.peer.name));
    machines
}

/// How many machines have each role: `3 servers, 1 agent`.
fn count_by_role(machines: &[MachineRow<'_>]) -> String {
    let servers = machines.iter().filter(|machine| machine.peer.role == Role::Server).count();
    let agents = machines.iter().filter(|machine| machine.peer.role == Role::Agent).count();
    let balancers = machines.iter().filter(|machine| machine.peer.balances).count();
    let others = machines.len().saturating_sub(servers + agents + balancers);

    let mut parts = Vec::new();
    for (count, role) in [(servers, "server"), (agents, "agent"), (balancers, "balancer")] {
        if count > 0 {
            parts.push(counted(count, role));
        }
    }
    if others > 0 {
        parts.push(format!("{} without a role", counted(others, "machine")));
    }
    parts.join(", ")
}

pub(super) fn section(status: &Status) -> Markup {
    let own = status.own_as_peer();
    let machines = machines(status, &own);
    let mut zones: BTreeMap<&str, Vec<&MachineRow<'_>>> = BTreeMap::new();
    for machine in &machines {
        zones.entry(&machine.peer.zone).or_default().push(machine);
    }
    let is_large = machines.len() > MAX_CARDS;
    html! {
        section.wide {
            h2 { "Machines" }
            p.lead { (count_by_role(&machines)) }
            @if is_large { (legend(&machines)) }
            div.zones {
                @for (zone, machines) in &zones {
                    div.zone {
                        @if !zone.is_empty() { h3 { "Zone " (name(zone)) } }
                        @else if zones.len() > 1 { h3 { "Zone not known" } }
                        @if is_large { (squares(machines)) } @else { (cards(machines)) }
                    }
                }
            }
            @if is_large { (exceptions(&machines)) }
        }
    }
}

fn cards(machines: &[&MachineRow<'_>]) -> Markup {
    html! {
        ul.cards {
            @for machine in machines {
                @let (class, sign, _) = machine.state.appearance();
                li class=(class) {
                    i aria-hidden="true" { (sign) }
                    div { b { (name(&machine.peer.name)) } " " span { (machine.role()) } p { (sentence(&machine.description)) } }
                }
            }
        }
    }
}

fn squares(machines: &[&MachineRow<'_>]) -> Markup {
    html! {
        div.squares role="img" aria-label=(count_by_state(machines)) {
            @for machine in machines {
                @let (class, sign, _) = machine.state.appearance();
                @let is_server = machine.peer.role == Role::Server;
                i class={ (class) @if is_server { " server" } }
                    title={ (name(&machine.peer.name)) ": " (machine.role()) ", " (name(&machine.description)) } {
                    @if machine.state != MachineState::Healthy { (sign) } @else if is_server { "S" }
                }
            }
        }
    }
}

/// How many machines are in each state: `97 healthy, 2 unreachable`.
fn count_by_state(machines: &[&MachineRow<'_>]) -> String {
    let mut parts = Vec::new();
    for state in MachineState::ALL.into_iter().rev() {
        let count = machines.iter().filter(|machine| machine.state == state).count();
        let (_, _, word) = state.appearance();
        if count > 0 {
            parts.push(format!("{count} {word}"));
        }
    }
    parts.join(", ")
}

fn legend(machines: &[MachineRow<'_>]) -> Markup {
    html! {
        ul.legend {
            li { i.well.server aria-hidden="true" { "S" } "server" }
            @for state in MachineState::ALL.into_iter().rev() {
                @let count = machines.iter().filter(|machine| machine.state == state).count();
                @let (class, sign, word) = state.appearance();
                @if count > 0 {
                    li {
                        i class=(class) aria-hidden="true" { @if state != MachineState::Healthy { (sign) } }
                        (count) " " (word)
                    }
                }
            }
        }
    }
}

fn exceptions(machines: &[MachineRow<'_>]) -> Markup {
    let mut not_healthy: Vec<_> =
        machines.iter().filter(|machine| machine.state != MachineState::Healthy).collect();
    not_healthy.sort_by_key(|machine| machine.state);
    html! {
        @if !not_healthy.is_empty() { h3 { "Exceptions" } }
        (short_list("exceptions", &not_healthy, MAX_EXCEPTIONS, "muster status", |machine| html! {
            b { (name(&machine.peer.name)) } " "
            span { (machine.role()) @if !machine.peer.zone.is_empty() { " in zone " (name(&machine.peer.zone)) } } " "
            (sentence(&machine.description))
        }))
    }
}
