//! Builds this node's claim from its ledger on disk and the current plan.

use std::borrow::Cow;

use crate::config::{HealingMode, Settings};
use crate::decide::new_settings::{self, Verdict};
use crate::decide::{
    Observed, Plan, adoption, change, damage, is_token_retired, permission_claim, release, requested_backup,
};
use crate::gossip::{
    Claim, Fitness, RestartClaim, Role, SharedFiles, SharedFinding, TokenClaim, TrafficClaim, WantedRole,
};
use crate::identity::IdentityHashes;
use crate::ledger::{Data, Record};
use crate::order::Receipt;
use crate::types::{Known, Phase};

/// The facts that only the claim needs. They are not in `Observed`, because no decision reads them.
#[derive(Debug, Default)]
pub struct OwnFacts {
    pub identity_hashes: IdentityHashes,
    pub k3s_version: Option<String>,
    pub shares: Option<Box<SharedFiles>>,
    /// The receipts of the previous tick.
    pub receipts: Vec<Receipt>,
    pub pods_by_route: bool,
    pub reserves_memory: bool,
    /// The keys of retired tokens, encrypted with the current token.
    pub past_tokens: Vec<String>,
    /// The finding that the status of the previous tick has to share.
    pub finding: Option<SharedFinding>,
}

/// Builds the claim, whose fields [`Claim`] explains. `record` must be the ledger as it is on disk.
pub fn build_claim(
    seen: &Observed,
    settings: &Settings,
    plan: &Plan,
    record: &Record,
    extra: OwnFacts,
) -> Claim {
    let mut claim = build_core_claim(seen, settings, plan, record, extra);
    if record.restores_alone() {
        crate::decide::founding::alone::hide_founding(&mut claim);
    }
    for feature in seen.features.iter() {
        feature.claim(seen.view(), &mut claim);
    }
    // The features may have added to `restart`, which must stay empty outside a cluster.
    if record.role().is_none() {
        claim.restart = RestartClaim::default();
    }
    claim
}

/// The claim before the features add their parts.
fn build_core_claim(
    seen: &Observed,
    settings: &Settings,
    plan: &Plan,
    record: &Record,
    extra: OwnFacts,
) -> Claim {
    let role = claimed_role(record);
    let is_server = role == Role::Server;
    let is_failing_server = is_server && !seen.k3s.serves();
    let is_joining_server = is_server && plan.phase == Phase::Joining;
    let has_certificate = record.certificate.is_some();
    // This machine's request to the other machines.
    let asks = plan.asks;
    let settings_verdict = new_settings::judge(seen, settings);
    Claim {
        v: 1,
        owner: seen.node.id.clone(),
        generation: seen.node.generation,
        counter: seen.node.counter,
        name: seen.node.name.clone(),
        address: seen.node.address,
        wants: settings.role,
        eligible: plan.eligible,
        fitness: Fitness { class: seen.node.fitness },
        zone: seen.zone(settings).to_owned(),
        pool: settings.pool.clone().unwrap_or_default(),
        instance: seen.heal.instances.own.clone(),
        departed: seen.heal.departed.clone(),
        removed: Vec::new(),
        parameters: seen.shared_parameters.hash.clone(),
        era: record.era,
        register: if has_certificate { None } else { Some(record.register.clone()) },
        proposal: if has_certificate { None } else { record.proposal.clone() },
        certificate: record.certificate.clone(),
        log: if is_server { damage::intact_log_end(seen) } else { None },
        no_vote: seen.find_vote_obstacle(record),
        is_excused: if is_failing_server { Some(damage::is_downtime_excused(seen)) } else { None },
        annulment: record.annulment.clone(),
        last_use: record.last_use(),
        recovery: record.recovery.clone(),
        fenced: is_fenced(record),
        permission: permission_claim(seen, settings, record),
        phase: plan.phase,
        role,
        voter: if is_server { seen.k3s.voter.yes().copied() } else { None },
        api: if is_server { seen.k3s.api.yes().copied() } else { None },
        ready: claimed_readiness(seen, record),
        identity_hashes: extra.identity_hashes,
        k3s_version: extra.k3s_version,
        shares: extra.shares,
        muster_version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        receipts: extra.receipts.iter().map(Receipt::for_claim).collect(),
        is_join_healthy: is_joining_server.then_some(plan.is_join_healthy),
        restart: restart_claim(seen, record),
        token: TokenClaim {
            retired: !has_certificate && is_token_retired(seen, settings),
            past: extra.past_tokens,
            ..TokenClaim::default()
        },
        pods_by_route: extra.pods_by_route,
        reserves_memory: extra.reserves_memory,
        balances: settings.is_balancer && record.data == Data::None,
        ending: seen.heal.requests.notice.is_some(),
        departure: crate::decide::hand_over::claim_departure(seen, settings),
        checks_settings: settings_verdict == Verdict::Pending,
        unusable: settings_verdict.into_unusable().map(Box::new),
        group: if settings.role == WantedRole::Agent { None } else { seen.discovery.group.id.clone() },
        only_reports: settings.healing.mode == HealingMode::Off,
        has_given_up: !is_server && record.gave_up.is_some(),
        traffic: TrafficClaim::default(),
        failover: None,
        backup: None,
        restores: if has_certificate { None } else { requested_backup(seen, record) },
        adoption: adoption::claim(seen, record),
        asks,
        finding: extra.finding.map(Box::new),
        why: match asks {
            Some(request) => request.rule().into(),
            None => blocking_rule(plan),
        },
    }
}

pub(super) fn claimed_role(record: &Record) -> Role {
    // `role()` is `None` in a provisional cluster, which others could mistake for a real one, and on a server
    // that is being reset to a cluster of one, which nobody may join yet.
    record.role().unwrap_or(Role::Undecided)
}

/// Whether the cluster has had a recovery, and no server from before it can run here. k3s may still serve old data
/// while that is being moved aside, so a machine is fenced only once the move is complete.
fn is_fenced(record: &Record) -> bool {
    record.recovery.is_some() && !matches!(record.data, Data::Discarding { .. } | Data::Recovering { .. })
}

fn claimed_readiness(seen: &Observed, record: &Record) -> Option<bool> {
    let is_in_cluster = record.role().is_some();
    // Peers take any value of `ready` as a sign that this machine has begun to join. So send one as soon as k3s is
    // configured to join, whatever is on the disk, because the founder's member list may already show this machine.
    let has_begun_joining =
        matches!(record.data, Data::Joining { .. }) && seen.k3s.configured_server.yes().is_some();

    match seen.k3s.ready {
        Known::Yes(is_ready) if is_in_cluster => Some(is_ready),
        _ if has_begun_joining => Some(false),
        _ => None,
    }
}

/// The core's part of the claim about planned restarts.
fn restart_claim(seen: &Observed, record: &Record) -> RestartClaim {
    let Some(role) = record.role() else { return RestartClaim::default() };
    let is_server = role == Role::Server;
    // Take the operator's pause from memory, because with a full disk the ledger would keep an expired pause.
    let pause = if is_server { seen.pause.as_ref() } else { None };
    RestartClaim {
        due: change::is_due(seen),
        next: seen.restart.release.staged.clone(),
        wanted: if is_server { record.wanted_upgrade().cloned() } else { None },
        halted: release::find_own_halted_upgrade(record, &seen.peers).cloned(),
        unhealthy: change::unhealthy_claim(seen, role),
        agents_wait: change::agents_wait_claim(seen),
        pause: pause.map(|pause| Box::new(pause.order.clone())),
        ..RestartClaim::default()
    }
}

/// The blocking rule; empty for a node that serves.
fn blocking_rule(plan: &Plan) -> Cow<'static, str> {
    match plan.why.first() {
        Some(why) if plan.phase != Phase::Serving => why.rule.clone(),
        _ => Cow::Borrowed(""),
    }
}
