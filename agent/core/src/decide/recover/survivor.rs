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

/// The recovery that this machine carries out, as its ledger records it.
struct Survivor<'a> {
    seen: &'a Observed,
    certificate: &'a Certificate,
    number: u64,
    attempt: u32,
    step: RecoveryStep,
}

pub(super) fn survives(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let Data::Recovering { number, attempt, step, .. } = seen.record.data else { return None };
    RuleResult::plan(Survivor { seen, certificate, number, attempt, step }.plan())
}

impl Survivor<'_> {
    fn plan(&self) -> Plan {
        if self.step == RecoveryStep::Starting {
            return self.plan_start();
        }
        if let Some(plan) = self.plan_k3s_stop() {
            return plan;
        }
        if let Some(why) = self.find_reason_to_wait() {
            return waits(Phase::Degraded, why, WAITING_TICK);
        }

        let why = self.describe_step(2, "k3s resets the members of etcd to this one");
        if self.step == RecoveryStep::Fencing {
            return self.go_to_step(self.attempt, RecoveryStep::Resetting, why);
        }
        self.plan_reset(why)
    }

    /// `None` once k3s is known to be stopped.
    fn plan_k3s_stop(&self) -> Option<Plan> {
        match &self.seen.k3s.server_unit {
            Known::Yes(UnitSeen::Inactive | UnitSeen::Failed) => None,
            Known::Yes(UnitSeen::Active | UnitSeen::Starting) => {
                let why = self.describe_step(1, "k3s is stopped");
                Some(acts(Phase::Degraded, why, [Act::Stop { role: Role::Server }], FAST_TICK))
            }
            Known::Absent | Known::Unknown(_) => {
                let why = self.describe_step(1, "Muster cannot tell whether k3s runs");
                Some(waits(Phase::Degraded, why, WAITING_TICK))
            }
        }
    }

    /// Why etcd must not be reset yet.
    fn find_reason_to_wait(&self) -> Option<Why> {
        let Self { seen, certificate, step, .. } = *self;
        // A reset that has begun waits for no one. A server that appears only now learns of the recovery by gossip.
        if step == RecoveryStep::Resetting && seen.restore.reset != ResetSeen::NotRun {
            return None;
        }
        if let Some(other) = find_unfenced_server(seen, certificate) {
            let detail = format!(
                "{} at {} is live and has not moved its data aside yet (it reports: {})",
                other.name,
                other.address,
                if other.why.is_empty() { "nothing" } else { &*other.why }
            );
            return Some(Why::new(Rule::RecoveryWaitsForFence, detail, advise_on_fence(seen, certificate)));
        }
        if step == RecoveryStep::Fencing {
            if let Some(name) = super::automatic::awaited_server(seen) {
                let detail = format!("{name} became unreachable before it had moved its data aside");
                let next = "continues when it answers, or when its cloud reports it as terminated";
                return Some(Why::new(Rule::RecoveryWaitsForFence, detail, next));
            }
            // The store's list of servers (the roster) may lack this one. Others could then restore a second cluster.
            if let Some(why) = super::automatic::find_roster_obstacle(seen) {
                return Some(why);
            }
        }
        if seen.age(seen.watch.muster_started_at) < LISTEN_PERIOD {
            return Some(self.describe_step(1, "listening for other servers first"));
        }
        None
    }

    fn plan_reset(&self, why_resetting: Why) -> Plan {
        let reset = Act::ResetEtcd { number: self.number, attempt: self.attempt };
        match &self.seen.restore.reset {
            ResetSeen::NotRun => acts(Phase::Degraded, why_resetting, [reset], FAST_TICK),
            ResetSeen::Running => waits(Phase::Degraded, why_resetting, FAST_TICK),
            ResetSeen::Succeeded => {
                let why = self.describe_step(3, "the membership has been reset");
                self.go_to_step(self.attempt, RecoveryStep::Starting, why)
            }
            ResetSeen::Failed(cause, reset_age) => {
                let next = format!(
                    "tried again every {} s; its log is in the state directory",
                    RESET_RETRY_DELAY.as_secs()
                );
                let why = Why::new(Rule::RecoveryResetFailed, cause.clone(), next);
                let is_retry_due = reset_age.is_none_or(|age| age >= RESET_RETRY_DELAY);
                acts(Phase::Degraded, why, is_retry_due.then_some(reset), WAITING_TICK)
            }
            ResetSeen::Unknown(cause) => {
                let next = "Muster changes nothing while it cannot tell, and looks again";
                let why = Why::new(Rule::RecoveryResetFailed, format!("Muster cannot tell: {cause}"), next);
                waits(Phase::Degraded, why, WAITING_TICK)
            }
        }
    }

    /// The last step: starts k3s, and waits until this server is the only member, votes, and has a ready API.
    fn plan_start(&self) -> Plan {
        let Self { seen, certificate, attempt, .. } = *self;
        let members = seen.own_members();
        let names = members.iter().map(|member| member.node.as_str());
        let others: Vec<&str> = names.filter(|name| *name != seen.node.name).collect();
        if !others.is_empty() {
            let detail = format!("etcd still lists {} after the reset", others.join(", "));
            if attempt >= MAX_RESET_ATTEMPTS {
                let next = "read its logs in the state directory. Every copy of the data is kept";
                return waits(Phase::Degraded, Why::new(Rule::RecoveryNotAlone, detail, next), STEADY_TICK);
            }
            let why = Why::new(Rule::RecoveryNotAlone, detail, "the reset is run again");
            return self.go_to_step(attempt.saturating_add(1), RecoveryStep::Resetting, why);
        }

        if !members.is_empty() && seen.k3s.serves() {
            let mut next = seen.record.with_data(Data::member(Role::Server, certificate));
            next.served = true;
            next.voters = BTreeMap::from([(seen.node.name.clone(), seen.node.address)]);
            let detail = "this server is the only etcd member, and etcd and the API are ready";
            let why = Why::new(Rule::Recovered, detail, "the others join it one at a time");
            return commits(Phase::Degraded, why, next);
        }

        let join_server = None;
        let mut steps = vec![configure(certificate, Role::Server, join_server)];
        if seen.is_stopped(Role::Server) {
            steps.push(Act::Start { role: Role::Server });
        }
        let why = self.describe_step(3, "k3s starts as a cluster of one");
        let mut plan = acts(Phase::Degraded, why, steps, FAST_TICK);
        plan.why.extend(seen.k3s.reasons());
        plan
    }

    fn describe_step(&self, step_number: u8, doing: &str) -> Why {
        let detail = format!("recovery {}, step {step_number} of 3: {doing}", self.number);
        Why::new(Rule::Recovering, detail, "continues by itself, also after a crash or a reboot")
    }

    fn go_to_step(&self, attempt: u32, step: RecoveryStep, why: Why) -> Plan {
        let cluster = self.certificate.cluster_id.clone();
        let data = Data::Recovering { cluster, number: self.number, attempt, step };
        commits(Phase::Degraded, why, self.seen.record.with_data(data))
    }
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
