//! Builds the status from one tick's observations, its plan and the ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use super::pause::StatusPause;
use super::timeline::seconds;
use super::{
    AgentKind, Discarded, Status, StatusDecisions, StatusK3s, StatusNode, StatusObjections, StatusPeer,
    StatusVitals, StatusWanted, Timeline,
};
use crate::config::{FoundingMode, HealingMode, Settings};
use crate::control_loop::{OwnFacts, build_claim};
use crate::decide::admission::{queue, refused_requests};
use crate::decide::founding::annul;
use crate::decide::heal::Reach;
use crate::decide::recover::preview_recovery;
use crate::decide::{Observed, Plan, UnitSeen, Waits, precedence};
use crate::gossip::{Claim, GossipCounters, Peer, Role, SharedFinding, WantedRole};
use crate::ledger::{Data, Record};
use crate::types::{Known, Pause, Phase, Why, brief};

/// How old the answer to a probe of a peer's k3s can be. The answer counts only once the peer's gossip has been
/// silent for this long, because it could otherwise date from before the peer lost power.
const MAX_PROBE_AGE: Duration = Duration::from_secs(12);

/// The part of a status that follows from a tick and the settings. The engine adds the rest.
pub fn status(
    seen: &Observed,
    plan: &Plan,
    record: &Record,
    timeline: &Timeline,
    settings: &Settings,
    k3s_version: String,
) -> Status {
    let own_claim = build_claim(seen, settings, plan, &seen.record, OwnFacts::default());
    let pause = describe_pause(seen);
    let host_warnings = pause
        .iter()
        .flat_map(StatusPause::reasons)
        .chain(crate::decide::warnings::of_machine(seen))
        .chain(crate::decide::open_vxlan::warn_member(seen, settings))
        .chain(crate::decide::warn_of_dead_seeds(seen, settings))
        .collect();
    // A parked status supplies the names, the reasons, and empty values for the fields that the engine adds.
    let unknown_time = 0;
    let defaults = parked_status(&settings.cluster, &seen.node.name, plan.why.clone(), unknown_time);

    let mut status = Status {
        node: StatusNode {
            agent: classify_agent(&own_claim),
            id: seen.node.id.to_string(),
            name: seen.node.name.clone(),
            address: Some(seen.node.address),
            role: plan.role,
            balances: settings.is_balancer && record.data == Data::None,
            era: record.era,
            last_heard_era: seen.peers.find_last_era(),
            adoption: crate::decide::adoption::claim(seen, record),
            generation: seen.node.generation,
            zone: seen.zone(settings).to_owned(),
            pool: settings.pool.clone().unwrap_or_default(),
        },
        phase: plan.phase,
        since_seconds: seconds(timeline.time_in_phase(seen.now)),
        host: host_warnings,
        pause,
        queue: queue::list(seen),
        certificate: record.certificate.clone(),
        recovery: record.recovery.clone().map(Box::new),
        peers: seen.peers.peers.values().map(|peer| describe_peer(seen, record, peer)).collect(),
        wanted: describe_wanted(seen, record, settings, &own_claim),
        k3s: describe_k3s(seen, plan.role, k3s_version),
        // How Muster would answer each dangerous command, if it were given now.
        against: Some(StatusObjections {
            annulment: annul::list_objectors(seen),
            recovery: preview_recovery(seen),
            refusals: Some(refused_requests(seen)),
        }),
        discovery: seen.discovery.sources.clone(),
        timeline: timeline.list_phases(seen.now),
        gossip: seen.peers.counters,
        ..defaults
    };
    for feature in seen.features.iter() {
        feature.show(seen.view(), &mut status);
    }
    status
}

fn describe_peer(seen: &Observed, record: &Record, peer: &Peer) -> StatusPeer {
    let claim: &Claim = &peer.claim;
    let silent_since = if peer.live { None } else { seen.heal.since.silent.get(&claim.owner) };
    StatusPeer {
        id: claim.owner.to_string(),
        name: claim.name.clone(),
        address: claim.address,
        role: claim.role,
        phase: claim.phase,
        voter: claim.voter,
        ready: claim.ready,
        log: claim.log,
        in_other_cluster: peer.live && is_in_other_cluster(record, claim),
        live: peer.live,
        quiet: peer.is_polling,
        silent_seconds: silent_since.map(|since| (seen.now - *since).as_secs()),
        balances: claim.balances,
        agent: classify_agent(claim),
        why: claim.why.to_string(),
        finding: claim
            .finding
            .as_deref()
            .map(|shared| SharedFinding { rule: brief(&shared.rule), ..*shared }),
        zone: claim.zone.clone(),
        pool: claim.pool.clone(),
        k3s_version: claim.k3s_version.clone(),
        k3s_next: claim.restart.next.clone(),
        old_cgroups: claim.restart.old_cgroups,
        unhealthy: claim.restart.unhealthy.is_some(),
        reboots: claim.restart.reboot,
        muster: claim.restart.muster.clone(),
        version: claim.muster_version.as_deref().map(brief),
        adoption: claim.adoption.clone(),
        receipts: claim.receipts.clone(),
    }
}

/// Whether a restore or a recovery has split the cluster, and this peer runs in the other half. A non-voter of our
/// era does not count, because it may be an agent that has not heard of the recovery yet.
fn is_in_other_cluster(record: &Record, peer: &Claim) -> bool {
    (peer.votes() || peer.era != record.era) && precedence::compare(record, peer).is_rival()
}

fn describe_wanted(seen: &Observed, record: &Record, settings: &Settings, own_claim: &Claim) -> StatusWanted {
    StatusWanted {
        spares: seen.peers.live().chain([own_claim]).filter(|claim| claim.is_spare()).count(),
        k3s: record.wanted_upgrade().cloned(),
        muster: None,
        api: settings.api_addresses.clone(),
        founders: match settings.founding {
            FoundingMode::Auto => settings.listed_founders.iter().copied().collect(),
            FoundingMode::Never => Vec::new(),
        },
        servers: crate::decide::count_wanted_servers(seen, settings),
        heals: settings.healing.mode == HealingMode::Auto && record.pending_adoption_step().is_none(),
        grace_seconds: settings.healing.grace.as_secs(),
        backup_seconds: if settings.backups.on { settings.backups.every.as_secs() } else { 0 },
    }
}

fn describe_k3s(seen: &Observed, role: Role, version: String) -> StatusK3s {
    let unit = if role == Role::Agent { &seen.k3s.agent_unit } else { &seen.k3s.server_unit };
    let is_server = role == Role::Server;
    StatusK3s {
        unit: unit_state(unit).to_owned(),
        version,
        next: seen.restart.release.staged.clone(),
        // The feature for upgrades fills this in.
        old_cgroups: false,
        unhealthy: seen.restart.health.find_obstacle().is_some(),
        voter: if is_server { seen.k3s.voter.yes().copied() } else { None },
        ready: seen.k3s.ready.yes().copied(),
        api: if is_server { seen.k3s.api.yes().copied() } else { None },
        without_muster: list_without_muster(seen),
        local_claims: seen.condition.local_pvcs.clone(),
        hold_volumes: crate::decide::heal::list_servers_holding_volumes(seen),
        voters: if is_server { seen.voters().into_owned() } else { BTreeMap::new() },
    }
}

/// Adds a note for the operator for each warning that should have resolved itself, but has exceeded its limit.
pub fn note_overdue_warnings(status: &mut Status, waits: &mut Waits, seen: &Observed, settings: &Settings) {
    let warnings = status.host.iter().chain(&status.notes);
    waits.record(seen, warnings.clone());

    let overdue = waits.find_overdue(seen, settings, warnings);
    status.notes.extend(overdue);
}

/// The peers whose Muster is silent in gossip, but whose k3s still answers a direct probe.
fn list_without_muster(seen: &Observed) -> Vec<String> {
    let answers = |claim: &Claim| {
        let silent_since = seen.heal.since.silent.get(&claim.owner);
        let is_answer_fresh = silent_since.is_some_and(|since| seen.now >= *since + MAX_PROBE_AGE);
        let k3s_answers = seen.heal.reach.get(&claim.address).copied().is_some_and(Reach::answers);
        let is_address_reused = || seen.peers.live().any(|other| other.address == claim.address);
        k3s_answers && is_answer_fresh && !is_address_reused()
    };
    let silent = seen.peers.peers.values().filter(|peer| !peer.live && answers(&peer.claim));
    silent.map(|peer| peer.claim.name.clone()).collect()
}

fn classify_agent(claim: &Claim) -> Option<AgentKind> {
    if claim.is_spare() {
        return Some(AgentKind::Spare);
    }
    (claim.role == Role::Agent && claim.wants == WantedRole::Agent).then_some(AgentKind::Worker)
}

fn unit_state(unit: &Known<UnitSeen>) -> &'static str {
    match unit {
        Known::Yes(UnitSeen::Inactive) | Known::Absent => "inactive",
        Known::Yes(UnitSeen::Starting) => "starting",
        Known::Yes(UnitSeen::Active) => "active",
        Known::Yes(UnitSeen::Failed) => "failed",
        Known::Unknown(_) => "unknown",
    }
}

/// A status for a node that cannot run the loop, because it has no configuration, ledger or address.
pub fn parked_status(cluster: &str, name: &str, why: Vec<Why>, wall_seconds: i64) -> Status {
    Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: None,
        cluster: cluster.to_owned(),
        written_unix: wall_seconds,
        node: StatusNode { name: name.to_owned(), ..StatusNode::default() },
        phase: Phase::Parked,
        since_seconds: 0.0,
        why,
        host: Vec::new(),
        notes: Vec::new(),
        decisions: StatusDecisions::default(),
        certificate: None,
        peers: Vec::new(),
        wanted: StatusWanted::default(),
        k3s: StatusK3s { unit: "unknown".to_owned(), ..StatusK3s::default() },
        vitals: StatusVitals::default(),
        backup: None,
        against: None,
        revision: None,
        recovery: None,
        removed: Vec::new(),
        pause: None,
        queue: Vec::new(),
        history: Vec::new(),
        receipts: Vec::new(),
        fast_failover: None,
        floating_address: None,
        discarded: Discarded::default(),
        discovery: Vec::new(),
        timeline: Vec::new(),
        gossip: GossipCounters::default(),
        checks: BTreeMap::new(),
    }
}

fn describe_pause(seen: &Observed) -> Option<StatusPause> {
    let pause = seen.pause.as_ref()?;
    let Pause { number, by, reason, cluster, .. } = &pause.order;
    let in_force = pause.is_in_force();

    let mut over_on = Vec::new();
    let mut unaware = Vec::new();
    for peer in seen.peers.live_in(cluster) {
        let copy_of_order = peer.restart.pause.as_ref().filter(|copy| copy.rank() == pause.order.rank());
        match copy_of_order {
            Some(copy) if in_force && copy.over => over_on.push(peer.name.clone()),
            None if peer.role == Role::Server => unaware.push(peer.name.clone()),
            _ => {}
        }
    }
    Some(StatusPause {
        in_force,
        number: *number,
        by: brief(by),
        reason: brief(reason),
        left_seconds: pause.left.as_secs(),
        kept_by: pause.kept_by.clone(),
        over_on,
        unaware,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_from_before_a_power_cut_does_not_show_that_k3s_runs() {
        use crate::decide::tests::{address, alone, claim, heal_of, hears, settings, view};
        use crate::founding::testing::id;

        let ours = settings(&[]);
        let mut seen = alone(&ours);
        let now = seen.now;
        hears(&mut seen, claim(2, &ours), &ours);
        view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
        heal_of(&mut seen).since.silent.insert(id(2), now);
        heal_of(&mut seen).reach.insert(address(2), Reach::Answers);
        assert!(list_without_muster(&seen).is_empty());

        seen.now += MAX_PROBE_AGE;
        assert_eq!(list_without_muster(&seen), ["node2"]);
    }
}
