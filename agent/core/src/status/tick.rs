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
use crate::decide::admission::{queue, refused_requests};
use crate::decide::founding::annul;
use crate::decide::heal::Reach;
use crate::decide::recover::preview_recovery;
use crate::decide::{Observed, Plan, UnitSeen, Waits, precedence};
use crate::feature::GateScope;
use crate::gossip::{Claim, GossipCounters, Role, WantedRole};
use crate::ledger::{Data, Record};
use crate::types::version::Version;
use crate::types::{Known, Pause, Phase, Why, brief};

/// How old the answer to a probe of a peer's k3s can be. The answer counts only once the peer's gossip has been
/// silent for this long, because it could otherwise date from before the peer lost power.
const MAX_PROBE_AGE: Duration = Duration::from_secs(12);

/// Whether a restore or a recovery has split the cluster, and this peer runs in the other half. A non-voter of our
/// era does not count, because it may be an agent that has not heard of the recovery yet.
fn is_in_other_cluster(record: &Record, peer: &Claim) -> bool {
    (peer.votes() || peer.era != record.era) && precedence::compare(record, peer).is_rival()
}

/// The part of a status that follows from a tick and the settings. The engine adds the rest.
pub fn status(
    seen: &Observed,
    plan: &Plan,
    record: &Record,
    timeline: &Timeline,
    settings: &Settings,
    k3s_version: String,
) -> Status {
    let if_known = |known: &Known<bool>| known.yes().copied();
    let unit = if plan.role == Role::Agent { &seen.k3s.agent_unit } else { &seen.k3s.server_unit };
    let is_server = plan.role == Role::Server;
    let silent_seconds =
        |claim: &Claim| Some((seen.now - *seen.heal.since.silent.get(&claim.owner)?).as_secs());
    let pause = describe_pause(seen);
    let pause_warning = pause.iter().flat_map(StatusPause::reasons);
    let own_claim = crate::engine::build_claim(seen, settings, plan, &seen.record, Default::default());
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
        // `host` holds the warnings about this machine.
        host: pause_warning
            .chain(crate::decide::warnings::of_machine(seen))
            .chain(crate::decide::warn_of_dead_seeds(seen, settings))
            .collect(),
        awaited_upgrade: seen.view().explain_missing_version(Version::V0_8, GateScope::Servers),
        removed: Vec::new(),
        pause,
        queue: queue::list(seen),
        history: Vec::new(),
        certificate: record.certificate.clone(),
        recovery: record.recovery.clone().map(Box::new),
        peers: seen
            .peers
            .peers
            .values()
            .map(|peer| StatusPeer {
                id: peer.claim.owner.to_string(),
                name: peer.claim.name.clone(),
                address: peer.claim.address,
                role: peer.claim.role,
                phase: peer.claim.phase,
                voter: peer.claim.voter,
                ready: peer.claim.ready,
                log: peer.claim.log,
                in_other_cluster: peer.live && is_in_other_cluster(record, &peer.claim),
                live: peer.live,
                quiet: peer.is_polling,
                silent_seconds: if peer.live { None } else { silent_seconds(&peer.claim) },
                balances: peer.claim.balances,
                agent: classify_agent(&peer.claim),
                why: peer.claim.why.to_string(),
                zone: peer.claim.zone.clone(),
                pool: peer.claim.pool.clone(),
                k3s_version: peer.claim.k3s_version.clone(),
                k3s_next: peer.claim.restart.next.clone(),
                unhealthy: peer.claim.restart.unhealthy.is_some(),
                reboots: peer.claim.restart.reboot,
                muster: peer.claim.restart.muster.clone(),
                version: peer.claim.muster_version.as_deref().map(brief),
                adoption: peer.claim.adoption.clone(),
                receipts: peer.claim.receipts.clone(),
            })
            .collect(),
        wanted: StatusWanted {
            spares: seen.peers.live().chain([&own_claim]).filter(|claim| claim.is_spare()).count(),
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
        },
        k3s: StatusK3s {
            unit: unit_state(unit).to_owned(),
            version: k3s_version,
            next: seen.heal.restart.release.staged.clone(),
            unhealthy: seen.heal.restart.health.find_obstacle().is_some(),
            voter: if is_server { if_known(&seen.k3s.voter) } else { None },
            ready: if_known(&seen.k3s.ready),
            api: if is_server { if_known(&seen.k3s.api) } else { None },
            without_muster: list_without_muster(seen),
            local_claims: seen.condition.local_pvcs.clone(),
            hold_volumes: crate::decide::heal::list_servers_holding_volumes(seen),
            voters: if is_server { seen.voters().into_owned() } else { BTreeMap::new() },
        },
        // The objections that Muster would raise against each dangerous command, if it were given now.
        against: Some(StatusObjections {
            annulment: annul::list_objectors(seen),
            recovery: preview_recovery(seen),
            refusals: Some(refused_requests(seen)),
        }),
        discovery: seen.discovery.sources.clone(),
        timeline: timeline.list_phases(seen.now),
        gossip: seen.peers.counters,
        // `parked_status` only supplies empty values for the remaining fields. 0 stands in for the time of writing.
        ..parked_status(&settings.cluster, &seen.node.name, plan.why.clone(), 0)
    };
    for feature in seen.features.iter() {
        feature.show(seen.view(), &mut status);
    }
    status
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
        awaited_upgrade: None,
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
    }
}

fn describe_pause(seen: &Observed) -> Option<StatusPause> {
    let pause = seen.heal.pause.as_ref()?;
    let Pause { number, by, reason, cluster, .. } = &pause.order;
    let names = |is_selected: &dyn Fn(&Claim) -> bool| -> Vec<String> {
        seen.peers
            .live_in(cluster)
            .filter(|claim| is_selected(claim))
            .map(|claim| claim.name.clone())
            .collect()
    };
    // `None` if the peer has not received this order.
    let is_over = |claim: &Claim| {
        claim.restart.pause.as_ref().filter(|copy| copy.rank() == pause.order.rank()).map(|copy| copy.over)
    };
    let in_force = pause.is_in_force();
    Some(StatusPause {
        in_force,
        number: *number,
        by: brief(by),
        reason: brief(reason),
        left_seconds: pause.left.as_secs(),
        kept_by: pause.kept_by.clone(),
        over_on: names(&|claim| in_force && is_over(claim) == Some(true)),
        unaware: names(&|claim| claim.role == Role::Server && is_over(claim).is_none()),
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
