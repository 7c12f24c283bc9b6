//! Accepts a recovery decision, and carries it out on the surviving server in steps that resume after a
//! crash.
//!
//! ```text
//!  request --> ledger: decision, Recovering(Fencing) --> every live server gave its data up --> Resetting --> Starting --> Member
//!  claims with a higher number --> ledger: decision; servers of the time before: Discarding --> join as new nodes
//! ```

mod fold;
mod heard;
pub mod lost;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::heal::quorum::majority;
use super::observed::{Observed, UnitSeen};
use super::parked;
use super::plan::{Act, K3sWanted, Plan, SOON, STEADY, WAITING, acts, commits, waits};
use super::view::{claims_data, claims_it_began};
pub use lost::{FoldRequest, Outlook, RecoverRequest, ResetSeen};
use lost::{Lost, NotLost, Witness, lost, moved, newest};

use crate::config::Settings;
use crate::core::recovery::{REASON, number};
use crate::core::{Known, Phase, Recovery, Rule, Why};
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Record, RecoveryStep};

/// How long the agent must listen before it considers a machine silent.
const HEARD: Duration = Duration::from_secs(15);
/// How soon a reset that failed is tried again.
const AGAIN: Duration = Duration::from_secs(30);
/// How many resets may fail to give a cluster of one before an operator is needed.
const ATTEMPTS: u32 = 3;

/// Returns a plan that overrides all others, or the reason why a request is refused.
pub(super) fn decide(seen: &Observed, settings: &Settings) -> Result<Option<Plan>, Why> {
    let Some(certificate) = &seen.record.certificate else { return Ok(None) };
    if seen.record.cluster != settings.cluster || matches!(seen.record.data, Data::Discarding { .. }) {
        return Ok(None);
    }
    let folds = fold::decide(seen, certificate);
    if let Ok(Some(plan)) = folds {
        return Ok(Some(plan));
    }
    let asked_for = seen
        .heal
        .requests
        .recover
        .as_ref()
        .filter(|request| request.after == number(seen.record.recovery.as_ref()));
    // A request to keep the local cluster also unparks the machine.
    if let Some(request) = asked_for
        && let Some(against) = keeps(seen, certificate)
    {
        return asked_to_keep(seen, certificate, request, against).map(Some);
    }
    // This comes before parking: a parked machine must not keep serving an abandoned cluster.
    let heard = heard::judge(seen, certificate);
    if let Ok(Some(plan)) = heard {
        return Ok(Some(plan));
    }
    folds?;
    if parked::decide(seen, settings).is_some() {
        return Ok(None);
    }
    if let Data::Recovering { number, attempt, step, .. } = &seen.record.data {
        return Ok(Some(survive(seen, certificate, *number, *attempt, *step)));
    }
    if let Some(request) = asked_for {
        return asked(seen, certificate, request).map(Some);
    }
    if let Some(plan) = moved_alone(seen, certificate) {
        return Ok(Some(plan));
    }
    heard?;
    heard::disputed(seen, certificate).or_else(|| seen.heal.requests.unread.clone()).map_or(Ok(None), Err)
}

/// What a recovery by this server would mean now; none on a machine that is no server of the cluster.
pub(crate) fn outlook(seen: &Observed) -> Option<Outlook> {
    let certificate = seen.record.certificate.as_ref().filter(|certificate| is_member(seen, certificate))?;
    if seen.k3s.votes() {
        return Some(Outlook { against: Some(NotLost::OwnVotes), ..Outlook::default() });
    }
    Some(Outlook::of(&this(seen), &seen.record.voters, &witnesses(seen, certificate)))
}

/// The decision of others that conflicts with the local cluster.
fn keeps<'a>(seen: &'a Observed, certificate: &'a Certificate) -> Option<&'a Recovery> {
    heard::against(seen, certificate).filter(|_| is_member(seen, certificate) && seen.k3s.votes())
}

fn is_member(seen: &Observed, certificate: &Certificate) -> bool {
    matches!(&seen.record.data, Data::Member { role: Role::Server, cluster } if *cluster == certificate.cluster_id)
}

fn refused(cause: String) -> Why {
    Why::new(Rule::RecoveryRefused, cause, "nothing was changed; the request expires after 5 minutes")
}

fn decision(seen: &Observed, certificate: &Certificate, reason: &str) -> Recovery {
    Recovery {
        number: heard::highest(seen, certificate).saturating_add(1),
        cluster: certificate.cluster_id.clone(),
        survivor: seen.node.id.clone(),
        name: seen.node.name.clone(),
        reason: reason.chars().take(REASON).collect(),
        keeps: false,
        restores: None,
        // The ledger signs it as it is written.
        signature: String::new(),
    }
}

/// The cluster that serves here stays, and what was decided elsewhere is void: nobody gives data up for that.
fn asked_to_keep(
    seen: &Observed,
    certificate: &Certificate,
    request: &RecoverRequest,
    against: &Recovery,
) -> Result<Plan, Why> {
    if request.survivor != seen.node.name {
        return Err(refused(format!(
            "--survivor names {}, and this machine is {}",
            request.survivor, seen.node.name
        )));
    }
    let recovery = Recovery { keeps: true, ..decision(seen, certificate, &request.reason) };
    let detail = format!(
        "recovery {} of {} is void: the cluster that serves here stays",
        against.number, against.name
    );
    let next = format!("on every machine of the other cluster: muster fold --into {} --yes", seen.node.name);
    let record = Record { recovery: Some(recovery), ..Record::clone(&seen.record) };
    Ok(commits(Phase::Serving, Why::new(Rule::ClusterKept, detail, next), record))
}

/// Whether another server holds data of this cluster, or has begun to join it: a disk that was copied before that lists its own member
/// alone.
fn is_shared(seen: &Observed, certificate: &Certificate) -> bool {
    let shares = |claim: &Claim| {
        let Claim { role, phase, voter, ready, .. } = *claim;
        role == Role::Server
            && (claims_data(role, phase, voter, ready) || claims_it_began(role, voter, ready))
    };
    seen.of_cluster(certificate).any(|(claim, _)| shares(claim))
}

/// A machine with a new address may be a copy: the one that it was copied from then serves at the old address. Nothing is decided before
/// that address was asked. Another machine of the cluster may have it now.
pub(super) fn may_be_a_copy(
    seen: &Observed,
    certificate: &Certificate,
    was: IpAddr,
    rule: Rule,
    detail: &str,
) -> Option<Plan> {
    if seen.live().any(|claim| claim.address == was) {
        return None;
    }
    match seen.checks.get(&was) {
        None => {
            let why =
                Why::new(rule, detail.to_owned(), "asks the old address first: this disk may be a copy");
            Some(acts(Phase::Degraded, why, vec![Act::Check { address: was }], SOON))
        }
        Some(Known::Yes(ca)) if *ca == certificate.ca_hash => {
            let now = seen.node.address;
            let detail = format!(
                "this cluster serves at {was}, and this machine, at {now}, has its data, too: one of them is a copy"
            );
            let next = "if this machine is the copy, make it a new node: muster reset. If the other one is, \
                        switch it off, and this one continues by itself";
            Some(waits(Phase::Parked, Why::new(Rule::IdentityCloned, detail, next), WAITING))
        }
        Some(_) => None,
    }
}

/// The only voter of a cluster has another address: its etcd must be told, and there is nobody whose data could be lost.
fn moved_alone(seen: &Observed, certificate: &Certificate) -> Option<Plan> {
    let own = this(seen);
    let voters = &seen.record.voters;
    let alone = voters.len() == 1 && is_member(seen, certificate) && seen.k3s.server_data.yes().is_some();
    let listened = seen.age(seen.watch.started) >= HEARD;
    if !alone || !listened || !seen.is_out() || is_shared(seen, certificate) {
        return None;
    }
    let others = witnesses(seen, certificate);
    let (was, now) = *moved(&own, voters, &others).get(own.name.as_str())?;
    lost(&own, voters, &others, &Default::default(), false).ok()?;
    let reason = format!("its address was {was} and is {now}");
    let detail = format!("the address of the only server was {was} and is {now}");
    if let Some(plan) = may_be_a_copy(seen, certificate, was, Rule::RecoveryWaitsForGossip, &detail) {
        return Some(plan);
    }
    Some(begins(seen, certificate, decision(seen, certificate, &reason), detail))
}

/// What `muster recover` asked for.
fn asked(seen: &Observed, certificate: &Certificate, request: &RecoverRequest) -> Result<Plan, Why> {
    if request.survivor != seen.node.name {
        let cause = format!("--survivor names {}, and this machine is {}", request.survivor, seen.node.name);
        return Err(refused(cause));
    }
    if !is_member(seen, certificate) || seen.k3s.server_data.yes().is_none() {
        return Err(refused("this machine holds no data of a server that was a member".to_owned()));
    }
    if let Some(backup) = &request.restores {
        let recovery =
            Recovery { restores: Some(backup.clone()), ..decision(seen, certificate, &request.reason) };
        let detail =
            format!("recovery {}: the cluster goes back to backup {backup}, on this server", recovery.number);
        return Ok(begins(seen, certificate, recovery, detail));
    }
    let (own, others) = (this(seen), witnesses(seen, certificate));
    let Lost { silent, living } =
        lost(&own, &seen.record.voters, &others, &request.destroyed, request.may_return)
            .map_err(|reason| refused(reason.to_string()))?;
    if seen.age(seen.watch.started) < HEARD {
        let next = format!("continues when the agent has listened for {} s", HEARD.as_secs());
        return Err(Why::new(
            Rule::RecoveryWaitsForGossip,
            "it is not known yet which servers are silent",
            next,
        ));
    }
    let recovery = decision(seen, certificate, &request.reason);
    let given_up: Vec<String> = silent.into_iter().chain(living).collect();
    let detail = format!(
        "recovery {}: this server survives, {} given up",
        recovery.number,
        if given_up.is_empty() { "the others are".to_owned() } else { given_up.join(", ") }
    );
    Ok(begins(seen, certificate, recovery, detail))
}

fn begins(seen: &Observed, certificate: &Certificate, recovery: Recovery, detail: String) -> Plan {
    let mut next = Record::clone(&seen.record);
    next.data = Data::Recovering {
        cluster: certificate.cluster_id.clone(),
        number: recovery.number,
        attempt: 1,
        step: RecoveryStep::Fencing,
    };
    next.recovery = Some(recovery);
    let then = "k3s stops here. Every other live server first moves its data aside";
    commits(Phase::Degraded, Why::new(Rule::Recovering, detail, then), next)
}

/// This server, as a witness.
fn this(seen: &Observed) -> Witness {
    Witness {
        name: seen.node.name.clone(),
        address: seen.node.address,
        live: true,
        server: true,
        agent: false,
        votes: seen.k3s.votes(),
        log: seen.heal.own.log,
    }
}

fn witnesses(seen: &Observed, certificate: &Certificate) -> Vec<Witness> {
    seen.of_cluster(certificate)
        .map(|(claim, live)| Witness {
            name: claim.name.clone(),
            address: claim.address,
            live,
            server: claim.role == Role::Server,
            agent: claim.role == Role::Agent,
            votes: claim.voter == Some(true),
            log: claim.log,
        })
        .collect()
}

/// Reports that too many servers changed their address for etcd to find a majority, and what to do.
pub(super) fn renumbered(seen: &Observed, certificate: &Certificate) -> Option<Why> {
    let (own, voters) = (this(seen), &seen.record.voters);
    let others = witnesses(seen, certificate);
    let moved = moved(&own, voters, &others);
    // One that votes may hear the others by the connections that it opens itself.
    let serves = others.iter().any(|other| other.live && other.votes) || own.votes;
    if voters.len() < 2 || serves || voters.len() - moved.len() >= majority(voters.len()) {
        return None;
    }
    let list: Vec<String> =
        moved.iter().map(|(name, (was, now))| format!("{name} was {was} and is {now}")).collect();
    let who = if moved.len() == voters.len() {
        "All servers have new addresses".to_owned()
    } else {
        format!("{} of {} servers have new addresses", moved.len(), voters.len())
    };
    let detail = format!("{who}, and etcd looks for them at the old ones: {}", list.join(", "));
    let silent: Vec<&str> = voters
        .keys()
        .filter(|name| {
            **name != own.name && !others.iter().any(|one| one.live && one.server && one.name == **name)
        })
        .map(String::as_str)
        .collect();
    let back = "give them their old addresses back, or keep the new ones";
    let next = if !silent.is_empty() {
        let them = silent.join(", ");
        format!(
            "{back}: start {them} first; if that is impossible, muster recover shows what is lost without them"
        )
    } else if let Some(best) = newest(&own, voters, &others) {
        let place = if best.name == own.name { "here".to_owned() } else { format!("on {}", best.name) };
        format!("{back}: {place}, where the newest data is, muster recover --survivor {} --yes", best.name)
    } else {
        format!("{back}: muster recover shows on each server how new its data is; then run it on the newest")
    };
    Some(Why::new(Rule::ServersRenumbered, detail, next))
}

/// A live machine that may still run a server from before the recovery.
fn unfenced<'a>(seen: &'a Observed, certificate: &'a Certificate) -> Option<&'a Claim> {
    let recovery = seen.record.recovery.as_ref();
    seen.live_in(certificate).filter(|claim| claim.role != Role::Agent).find(|claim| {
        let took = claim.recovery.as_ref().zip(recovery).is_some_and(|(theirs, ours)| theirs.is(ours));
        !(claim.fenced && took)
    })
}

/// The steps of the surviving server.
fn survive(
    seen: &Observed,
    certificate: &Certificate,
    number: u64,
    attempt: u32,
    step: RecoveryStep,
) -> Plan {
    let at = |part: u8, doing: &str| {
        let detail = format!("recovery {number}, step {part} of 3: {doing}");
        Why::new(Rule::Recovering, detail, "continues by itself, also after a crash or a reboot")
    };
    let moved = |attempt: u32, step: RecoveryStep, why: Why| {
        let mut next = Record::clone(&seen.record);
        let cluster = certificate.cluster_id.clone();
        next.data = Data::Recovering { cluster, number, attempt, step };
        commits(Phase::Degraded, why, next)
    };
    if step == RecoveryStep::Starting {
        return starts(seen, certificate, attempt, &at(3, "k3s starts as a cluster of one"), moved);
    }
    match &seen.k3s.server_unit {
        Known::Yes(UnitSeen::Inactive | UnitSeen::Failed) => {}
        Known::Yes(UnitSeen::Active | UnitSeen::Starting) => {
            let stop = Act::Stop { role: Role::Server };
            return acts(Phase::Degraded, at(1, "k3s is stopped"), vec![stop], SOON);
        }
        Known::Absent | Known::Unknown(_) => {
            return waits(Phase::Degraded, at(1, "Muster cannot tell whether k3s runs"), WAITING);
        }
    }
    // Finish a reset that has begun. A machine that arrives now learns of the decision, which came first.
    let begun = step == RecoveryStep::Resetting && seen.heal.restore.reset != ResetSeen::NotRun;
    if !begun && let Some(other) = unfenced(seen, certificate) {
        let detail = format!(
            "{} at {} is live and has not moved its data aside yet (it reports: {})",
            other.name,
            other.address,
            if other.why.is_empty() { "nothing" } else { &*other.why }
        );
        let next = "continues when it has, or when it is switched off";
        return waits(Phase::Degraded, Why::new(Rule::RecoveryWaitsForFence, detail, next), WAITING);
    }
    if !begun && seen.age(seen.watch.started) < HEARD {
        let why = at(1, "listening for other servers first");
        return waits(Phase::Degraded, why, WAITING);
    }
    if step == RecoveryStep::Fencing {
        return moved(attempt, RecoveryStep::Resetting, at(2, "k3s resets the members of etcd to this one"));
    }
    let reset = Act::ResetEtcd { number, attempt };
    let doing = at(2, "k3s resets the members of etcd to this one");
    match &seen.heal.restore.reset {
        ResetSeen::NotRun => acts(Phase::Degraded, doing, vec![reset], SOON),
        ResetSeen::Running => waits(Phase::Degraded, doing, SOON),
        ResetSeen::Succeeded => {
            moved(attempt, RecoveryStep::Starting, at(3, "the membership has been reset"))
        }
        ResetSeen::Failed(cause, since) => {
            let next = format!("tried again every {} s; its log is in the state directory", AGAIN.as_secs());
            let why = Why::new(Rule::RecoveryResetFailed, cause.clone(), next);
            let due = since.is_none_or(|since| since >= AGAIN);
            acts(Phase::Degraded, why, if due { vec![reset] } else { Vec::new() }, WAITING)
        }
        ResetSeen::Unknown(cause) => {
            let next = "Muster changes nothing while it cannot tell, and looks again";
            let why = Why::new(Rule::RecoveryResetFailed, format!("Muster cannot tell: {cause}"), next);
            waits(Phase::Degraded, why, WAITING)
        }
    }
}

/// The last step: the only member, a voter, the API ready.
fn starts(
    seen: &Observed,
    certificate: &Certificate,
    attempt: u32,
    why: &Why,
    moved: impl Fn(u32, RecoveryStep, Why) -> Plan,
) -> Plan {
    if let Known::Yes(members) = &seen.k3s.members
        && !members.is_empty()
    {
        let others: Vec<&str> = members
            .iter()
            .filter(|member| member.node != seen.node.name)
            .map(|member| member.node.as_str())
            .collect();
        if !others.is_empty() {
            let detail = format!("etcd still lists {} after the reset", others.join(", "));
            if attempt >= ATTEMPTS {
                let next = "read its logs in the state directory. Every copy of the data is kept";
                return waits(Phase::Degraded, Why::new(Rule::RecoveryNotAlone, detail, next), STEADY);
            }
            let why = Why::new(Rule::RecoveryNotAlone, detail, "the reset is run again");
            return moved(attempt.saturating_add(1), RecoveryStep::Resetting, why);
        }
        if seen.k3s.serves() {
            let mut next = Record::clone(&seen.record);
            next.data = Data::Member { role: Role::Server, cluster: certificate.cluster_id.clone() };
            next.served = true;
            next.voters = BTreeMap::from([(seen.node.name.clone(), seen.node.address)]);
            let detail = "this server is the only member, votes, and its API is ready";
            return commits(
                Phase::Degraded,
                Why::new(Rule::Recovered, detail, "the others join it one at a time"),
                next,
            );
        }
    }
    let ca = certificate.ca_hash.clone();
    let mut steps =
        vec![Act::Configure { wanted: K3sWanted::InCluster { role: Role::Server, server: None, ca } }];
    if seen.is_stopped(Role::Server) {
        steps.push(Act::Start { role: Role::Server });
    }
    let mut plan = acts(Phase::Degraded, why.clone(), steps, SOON);
    plan.why.extend(seen.k3s.trouble.iter().cloned());
    plan
}
