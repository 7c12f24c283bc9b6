//! The steps of the survivor, the server that continues the cluster alone after a lost quorum: wait until the
//! other servers have moved their data aside (fencing), reset etcd's membership, start k3s. Each resumes after a
//! crash.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LISTEN_PERIOD, ResetSeen};
use crate::decide::facts::UnitSeen;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, FAST_TICK, Plan, STEADY_TICK, WAITING_TICK, acts, commits, configure, waits};
use crate::decide::rules::RuleResult;
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, RecoveryStep};
use crate::types::{Known, Phase, Rule, Why};

const RESET_RETRY_DELAY: Duration = Duration::from_secs(30);

/// How many resets may fail to give a cluster of one before an operator is needed.
const MAX_RESET_ATTEMPTS: u32 = 3;

pub(super) fn survives(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let Data::Recovering { number, attempt, step, .. } = seen.record.data else { return None };
    RuleResult::plan(plan_recovery_step(seen, certificate, number, attempt, step))
}

fn plan_recovery_step(
    seen: &Observed,
    certificate: &Certificate,
    number: u64,
    attempt: u32,
    step: RecoveryStep,
) -> Plan {
    let describe_step = |step_number: u8, doing: &str| {
        let detail = format!("recovery {number}, step {step_number} of 3: {doing}");
        Why::new(Rule::Recovering, detail, "continues by itself, also after a crash or a reboot")
    };
    let go_to_step = |attempt: u32, step: RecoveryStep, why: Why| {
        let cluster = certificate.cluster_id.clone();
        let data = Data::Recovering { cluster, number, attempt, step };
        commits(Phase::Degraded, why, seen.record.with_data(data))
    };
    if step == RecoveryStep::Starting {
        let why = describe_step(3, "k3s starts as a cluster of one");
        return start_as_only_member(seen, certificate, attempt, &why, go_to_step);
    }
    match &seen.k3s.server_unit {
        Known::Yes(UnitSeen::Inactive | UnitSeen::Failed) => {}
        Known::Yes(UnitSeen::Active | UnitSeen::Starting) => {
            let stop = Act::Stop { role: Role::Server };
            return acts(Phase::Degraded, describe_step(1, "k3s is stopped"), vec![stop], FAST_TICK);
        }
        Known::Absent | Known::Unknown(_) => {
            let why = describe_step(1, "Muster cannot tell whether k3s runs");
            return waits(Phase::Degraded, why, WAITING_TICK);
        }
    }
    // A reset that has begun waits for no one. A server that appears only now learns of the recovery through gossip.
    let has_reset_begun = step == RecoveryStep::Resetting && seen.heal.restore.reset != ResetSeen::NotRun;
    if !has_reset_begun && let Some(other) = find_unfenced_server(seen, certificate) {
        let detail = format!(
            "{} at {} is live and has not moved its data aside yet (it reports: {})",
            other.name,
            other.address,
            if other.why.is_empty() { "nothing" } else { &*other.why }
        );
        let next = advise_on_fence(seen, certificate);
        return waits(Phase::Degraded, Why::new(Rule::RecoveryWaitsForFence, detail, next), WAITING_TICK);
    }
    if step == RecoveryStep::Fencing
        && let Some(name) = super::automatic::awaited_server(seen)
    {
        let detail = format!("{name} fell silent before it had moved its data aside");
        let next = "continues when it answers, or when its cloud reports it as terminated";
        return waits(Phase::Degraded, Why::new(Rule::RecoveryWaitsForFence, detail, next), WAITING_TICK);
    }
    // The store's list of servers (the roster) may lack this one. Others could then restore a second cluster.
    if step == RecoveryStep::Fencing
        && let Some(why) = super::automatic::find_roster_obstacle(seen)
    {
        return waits(Phase::Degraded, why, WAITING_TICK);
    }
    if !has_reset_begun && seen.age(seen.watch.muster_started_at) < LISTEN_PERIOD {
        let why = describe_step(1, "listening for other servers first");
        return waits(Phase::Degraded, why, WAITING_TICK);
    }
    let doing = describe_step(2, "k3s resets the members of etcd to this one");
    if step == RecoveryStep::Fencing {
        return go_to_step(attempt, RecoveryStep::Resetting, doing);
    }
    let reset = Act::ResetEtcd { number, attempt };
    match &seen.heal.restore.reset {
        ResetSeen::NotRun => acts(Phase::Degraded, doing, vec![reset], FAST_TICK),
        ResetSeen::Running => waits(Phase::Degraded, doing, FAST_TICK),
        ResetSeen::Succeeded => {
            go_to_step(attempt, RecoveryStep::Starting, describe_step(3, "the membership has been reset"))
        }
        ResetSeen::Failed(cause, reset_age) => {
            let next = format!(
                "tried again every {} s; its log is in the state directory",
                RESET_RETRY_DELAY.as_secs()
            );
            let why = Why::new(Rule::RecoveryResetFailed, cause.clone(), next);
            let due = reset_age.is_none_or(|age| age >= RESET_RETRY_DELAY);
            acts(Phase::Degraded, why, due.then_some(reset), WAITING_TICK)
        }
        ResetSeen::Unknown(cause) => {
            let next = "Muster changes nothing while it cannot tell, and looks again";
            let why = Why::new(Rule::RecoveryResetFailed, format!("Muster cannot tell: {cause}"), next);
            waits(Phase::Degraded, why, WAITING_TICK)
        }
    }
}

/// The last step: waits until this server is the only member, votes, and has a ready API.
fn start_as_only_member(
    seen: &Observed,
    certificate: &Certificate,
    attempt: u32,
    why: &Why,
    go_to_step: impl Fn(u32, RecoveryStep, Why) -> Plan,
) -> Plan {
    if let Known::Yes(members) = &seen.k3s.members
        && !members.is_empty()
    {
        let names = members.iter().map(|member| member.node.as_str());
        let others: Vec<&str> = names.filter(|name| *name != seen.node.name).collect();
        if !others.is_empty() {
            let detail = format!("etcd still lists {} after the reset", others.join(", "));
            if attempt >= MAX_RESET_ATTEMPTS {
                let next = "read its logs in the state directory. Every copy of the data is kept";
                return waits(Phase::Degraded, Why::new(Rule::RecoveryNotAlone, detail, next), STEADY_TICK);
            }
            let why = Why::new(Rule::RecoveryNotAlone, detail, "the reset is run again");
            return go_to_step(attempt.saturating_add(1), RecoveryStep::Resetting, why);
        }
        if seen.k3s.serves() {
            let mut next = seen.record.with_data(Data::member(Role::Server, certificate));
            next.served = true;
            next.voters = BTreeMap::from([(seen.node.name.clone(), seen.node.address)]);
            let detail = "this server is the only member, votes, and its API is ready";
            let why = Why::new(Rule::Recovered, detail, "the others join it one at a time");
            return commits(Phase::Degraded, why, next);
        }
    }
    let start = seen.is_stopped(Role::Server).then_some(Act::Start { role: Role::Server });
    let steps = [configure(certificate, Role::Server, None)].into_iter().chain(start);
    let mut plan = acts(Phase::Degraded, why.clone(), steps, FAST_TICK);
    plan.why.extend(seen.k3s.reasons());
    plan
}

/// The advice while a live server has not moved its data aside. If this recovery restores a backup, the others
/// may have replaced this server before they heard of the recovery. They then never accept a recovery from it, so the
/// operator must repeat the restore on one of them.
fn advise_on_fence(seen: &Observed, certificate: &Certificate) -> String {
    let backup = seen.record.recovery.as_ref().and_then(|recovery| recovery.restores.as_ref());
    let servers_outside_recovery =
        seen.live_in(certificate).filter(|claim| claim.could_vote() && !seen.knows_current_recovery(claim));
    // Prefer a known voter, because this server accepts a new recovery only from such a machine.
    let server = servers_outside_recovery.max_by_key(|claim| seen.record.voters.contains_key(&claim.name));

    match backup.zip(server) {
        Some((backup, server)) => format!(
            "continues when it has. If that takes minutes, keep all machines running, and repeat the restore on \
             {}: muster recover --from {backup}",
            server.name
        ),
        None => "continues when it has, or when it is powered off".to_owned(),
    }
}

/// A live machine that may still run a server from before the recovery.
fn find_unfenced_server<'a>(seen: &'a Observed, certificate: &'a Certificate) -> Option<&'a Claim> {
    let recovery = seen.record.recovery.as_ref();
    seen.live_in(certificate).filter(|claim| claim.role != Role::Agent).find(|claim| {
        let has_accepted =
            claim.recovery.as_ref().zip(recovery).is_some_and(|(theirs, ours)| theirs.is_same_decision(ours));
        !(claim.fenced && has_accepted)
    })
}
