//! The rules for a machine whose k3s another tool has installed. Until Muster has taken that k3s over, no other
//! rule applies there, so nothing heals, upgrades, discards or prepares the host. Muster first only watches k3s.
//! It then switches the datastore (sqlite to etcd) or the systemd unit (the take-over), and checks it in a trial:
//!
//! ```text
//! Watching -> Switching -> Trying -> Done, or back to Watching after a switch of the datastore
//!                          Trying fails -> Stopping -> Reverting -> Resuming -> Watching
//! ```
//!
//! **k3s starts only on the cluster's whole data, and with either all of the old files or all of the new ones.**
//! So the ledger closes the gate before the first file changes, and opens it after the last one.

use std::sync::Arc;
use std::time::Duration;

use super::admission::{self, Operation};
use super::founding::trust;
use super::join::server::choose_configured_server;
use super::observed::Observed;
use super::plan::{Act, FAST_TICK, K3sWanted, Plan, STEADY_TICK, WAITING_TICK, acts, commits, waits};
use super::ready::explain_k3s_start;
use super::rules::{Case, RuleResult};
use super::{by_hand, change, heal, member, parked};
use crate::config::Settings;
use crate::decide::take_over::explain_wait;
use crate::founding::Certificate;
use crate::gossip::Claim;
use crate::k3s::K3sFault;
use crate::ledger::{Data, Record};
use crate::types::AdoptionStep::{self, Done, Resuming, Reverting, Stopping, Switching, Trying, Watching};
use crate::types::{Adoption, AdoptionClaim, Phase, Rule, Switch, Why, brief};

pub use crate::decide::facts::{AdoptRequest, AdoptionSeen, Readiness};

/// How long a server with new files waits for its turn to stop k3s. The gate is closed meanwhile, so it then reverts.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The length of a trial in which k3s does not even start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a watched server may take to vote after a restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// The length of any other trial. A migration to etcd gets one more second for each MiB of sqlite, because k3s
/// reads all of it, and syncs etcd's log for every key.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(300);

/// `None` on a machine that follows the ordinary rules.
pub(super) fn decide(seen: &Observed, settings: &Settings) -> Option<Plan> {
    let Some(adoption) = &seen.record.adoption else { return begin_adoption(seen, settings) };
    let (certificate, role) = (seen.record.certificate.as_ref()?, seen.record.role()?);
    let case = &Case { seen, settings, certificate, role };
    Some(match adoption.step {
        Done => return save_newer_order(case, adoption),
        Watching => match parked::decide(seen, settings) {
            Some(RuleResult::Plan(plan)) => plan,
            _ => save_newer_order(case, adoption).unwrap_or_else(|| plan_watching(case, adoption)),
        },
        Switching(switch) => plan_switch(case, adoption, switch),
        Trying(switch) => plan_trial(case, adoption, switch),
        Stopping(switch) if seen.is_stopped(role) => commit_step(case, adoption, Reverting(switch)),
        Stopping(_) => continue_step(case, adoption, Some(Act::Stop { role })),
        // The old files are back. Start k3s in this same tick: `Resuming` skips the start if k3s seems to run, as a
        // k3s that is still shutting down does.
        Reverting(_) if seen.adoption.last_result == Some(Ok(())) => {
            Plan { acts: vec![Act::Start { role }], ..commit_step(case, adoption, Resuming) }
        }
        Reverting(_) => continue_step(case, adoption, Some(update_files(case))),
        Resuming if case.is_k3s_running() => {
            // If sqlite's file is gone, k3s has finished the migration to etcd after all.
            let sqlite = adoption.sqlite && !seen.adoption.sqlite.is_absent();
            commit_step(case, &Adoption { sqlite, ..adoption.clone() }, Watching)
        }
        Resuming => continue_step(case, adoption, Some(Act::Start { role })),
    })
}

/// Answers `muster adopt` by recording this machine as a member. The first machine also creates the birth
/// certificate, and the others wait to learn it from a peer.
fn begin_adoption(seen: &Observed, settings: &Settings) -> Option<Plan> {
    if seen.record.data != Data::None {
        return None;
    }
    let request = seen.adoption.request.as_ref()?;
    let AdoptRequest::Watch { role, ca, first, sqlite } = request else { return None };
    let certificate = match &seen.record.certificate {
        Some(known) => Arc::clone(known),
        None if *first => Arc::new(Certificate {
            cluster_id: seen.fresh_cluster_id.clone(),
            era: seen.record.era,
            ca_hash: ca.clone(),
            founder: seen.node.id.clone(),
            founder_name: seen.node.name.clone(),
            founder_address: seen.node.address,
            first_servers: vec![seen.node.id.clone()],
            parameters_hash: seen.shared_parameters.hash.clone(),
        }),
        None => {
            let next = "open the gossip port for UDP between this machine and the one that invited it";
            let why = Why::new(Rule::NoPeerAnswers, "no machine of the adopted cluster answers", next);
            let waiting = || waits(Phase::Seeking, why, WAITING_TICK);
            return Some(trust::judge_reported_certificate(seen, settings).unwrap_or_else(waiting));
        }
    };
    if certificate.ca_hash != *ca {
        let detail = format!(
            "k3s has the CA {} here, and the cluster's is {}",
            ca.short(),
            certificate.ca_hash.short()
        );
        let why = Why::new(Rule::AdoptionRefused, detail, "k3s is left alone. Run muster adopt --undo");
        return Some(waits(Phase::Parked, why, STEADY_TICK));
    }
    let step = if *sqlite { Switching(Switch::Datastore) } else { Watching };
    let next = Record {
        data: Data::member(*role, &certificate),
        certificate: Some(certificate),
        ever_certified: true,
        adoption: Some(Adoption { step, sqlite: *sqlite, order: 0, failed: None }),
        ..Record::clone(&seen.record)
    };
    Some(commits(Phase::Joining, describe_step(step), next))
}

/// Saves a newer take-over order from an operator or a server. `order` is its serial number, or 0 before the first.
/// Servers gossip it forever, even after their own take-over, so that it also reaches machines that are off now.
fn save_newer_order(case: &Case<'_>, adoption: &Adoption) -> Option<Plan> {
    let seen = case.seen;
    let asked = match seen.adoption.request {
        Some(AdoptRequest::TakeOver { order }) => Some(order),
        _ => None,
    };
    let gossiped = seen.other_servers().filter_map(|claim| Some(claim.adoption.as_ref()?.order));
    let order = gossiped.chain(asked).max()?;
    if order <= adoption.order || !seen.is_ready(case.role) {
        return None;
    }
    let next = with_adoption(seen, Adoption { order, failed: None, ..adoption.clone() });
    Some(commits(Phase::Serving, member::explain_serving(case.settings, case.role), next))
}

/// Reports on a k3s that Muster only watches, and begins the take-over once it is ordered and nothing holds it back.
fn plan_watching(case: &Case<'_>, adoption: &Adoption) -> Plan {
    let Case { seen, settings, role, .. } = *case;
    let failure = explain_failed_switch(adoption);
    let file_acts = [update_files(case)];
    if adoption.sqlite
        && let Some(why) = failure.clone()
    {
        return acts(Phase::Parked, why, file_acts, STEADY_TICK);
    }
    if !seen.is_ready(role) {
        let phase = if seen.record.served { Phase::Degraded } else { Phase::Joining };
        let mut plan = acts(phase, explain_not_ready(case), file_acts, WAITING_TICK);
        if let Some(warning) = warn_of_missed_recovery(case) {
            plan.why.insert(0, warning);
        }
        plan.why.extend(failure);
        return plan;
    }

    let mut plan = acts(Phase::Serving, member::explain_serving(settings, role), file_acts, STEADY_TICK);
    let new_voters = heal::find_changed_voters(seen);
    if !seen.record.served || new_voters.is_some() {
        let voters = new_voters.unwrap_or_else(|| seen.record.voters.clone());
        plan.commit = Some(Box::new(Record { served: true, voters, ..Record::clone(&seen.record) }));
    }

    if let Some(why) = failure.or_else(|| explain_need_for_operator(seen, adoption)) {
        plan.why.push(why);
        return plan;
    }
    if let Some(why) = explain_take_over_wait(case) {
        plan.why.push(why);
        plan.wake = WAITING_TICK;
        return plan;
    }
    commit_step(case, adoption, Switching(Switch::Service))
}

fn explain_failed_switch(adoption: &Adoption) -> Option<Why> {
    let cause = adoption.failed.clone()?;
    let next = if adoption.sqlite {
        "k3s runs on sqlite as before. Remove the cause, run muster adopt --undo, and adopt it again"
    } else {
        "k3s runs as before. Remove the cause, then run on a server: muster adopt --take-over"
    };
    Some(Why::new(Rule::AdoptionFailed, cause, next))
}

/// What the operator must do before a take-over: remove an obstacle, or give the order.
fn explain_need_for_operator(seen: &Observed, adoption: &Adoption) -> Option<Why> {
    if let Readiness::Blocked(obstacle) = &seen.adoption.readiness {
        let next = "see docs/adopt.md#if-a-machine-is-not-taken-over";
        return Some(Why::new(Rule::AdoptionBlocked, obstacle.clone(), next));
    }
    let is_take_over_ordered = adoption.order != 0;
    if is_take_over_ordered {
        return None;
    }
    Some(Why::new(
        Rule::AdoptionWatching,
        "Muster backs this cluster up and reports on it. It does not heal or upgrade it yet",
        "invite every machine, then run on a server: muster adopt --take-over",
    ))
}

/// What an ordered take-over still waits for, such as its turn.
fn explain_take_over_wait(case: &Case<'_>) -> Option<Why> {
    let Case { seen, role, certificate, .. } = *case;
    let mut next = explain_wait(seen, role)
        .or_else(|| change::find_turn_hold(seen, role, certificate))
        .or_else(|| admission::find_admission_hold(seen, Operation::TakeOver))?;
    if let Some(name) = missing_server(seen) {
        next = format!("{next}. Only if {name} was reset or destroyed: kubectl delete node {name}").into();
    }
    Some(Why::new(Rule::Adopting, "Muster is about to take k3s over on this machine", next))
}

/// Warns that this watched server may have missed a recovery. Muster does not move a watched server's data, and a
/// Muster installed after the recovery cannot know of it, so the only sign is a k3s that does not vote in time.
fn warn_of_missed_recovery(case: &Case<'_>) -> Option<Why> {
    let seen = case.seen;
    let has_data = case.is_server() && !seen.adoption.wal.is_absent();
    if !has_data || seen.k3s.votes() || seen.age(seen.watch.stalled_since) < RESTART_TIMEOUT {
        return None;
    }
    let was_recovered =
        |claim: &&Claim| claim.votes() && claim.recovery.as_ref().is_some_and(|recovery| !recovery.keeps);
    let name = &seen.live_members().find(was_recovered)?.name;
    let detail = format!(
        "this server is not a voting etcd member, and {name} reports that the cluster was recovered or restored"
    );
    let next = "only if this server was off or had no Muster then, its data is out of date: stop k3s, move the directory \
                server in its data directory aside, and run muster why";
    Some(Why::new(Rule::AdoptionBlocked, detail, next))
}

/// An etcd member without a live server. The take-over waits for it, and nothing heals before the take-over.
fn missing_server(seen: &Observed) -> Option<&str> {
    let is_missing =
        |name: &&str| *name != seen.node.name && seen.other_servers().all(|claim| claim.name != *name);
    seen.own_members().iter().map(|member| &*member.node).find(is_missing)
}

fn explain_not_ready(case: &Case<'_>) -> Why {
    if case.is_k3s_running() {
        return explain_k3s_start(case.seen, case.role);
    }
    if case.is_server() && case.seen.adoption.wal.is_absent() {
        let detail = "this server's k3s data is not on its disk, so the gate keeps k3s from starting";
        return Why::new(Rule::GateWatchedEmpty, detail, super::gate::WATCHED_EMPTY);
    }
    let next = format!("Muster only watches it. To start it: {}", by_hand::start_command(case.role));
    Why::new(Rule::K3sStopped, "k3s does not run on this machine", next)
}

/// Carries out a switch. sqlite is copied while k3s is stopped. The new unit is written while k3s runs, because it
/// is made from the flags that k3s reports. After a crash in between, the machine reverts and begins again.
fn plan_switch(case: &Case<'_>, adoption: &Adoption, switch: Switch) -> Plan {
    let Case { seen, role, .. } = *case;
    let AdoptionSeen { last_result: file_update, since, .. } = &seen.adoption;
    let is_stopped = seen.is_stopped(role);
    let are_files_updated = match file_update {
        Some(Err(cause)) => return commit_failure(case, adoption, Reverting(switch), cause),
        Some(Ok(())) => true,
        None => false,
    };
    if are_files_updated && is_stopped {
        return commit_step(case, adoption, Trying(switch));
    }

    let act = match switch {
        Switch::Datastore if is_stopped => update_files(case),
        Switch::Datastore => Act::Stop { role },
        Switch::Service if !are_files_updated && !is_stopped && seen.is_ready(role) => update_files(case),
        Switch::Service if are_files_updated && seen.age(*since) < STOP_TIMEOUT => Act::StopInTurn { role },
        // k3s is not ready to report its flags, or its turn to stop has not come in time.
        Switch::Service => return commit_step(case, adoption, Reverting(switch)),
    };
    continue_step(case, adoption, Some(act))
}

/// Runs the trial after a switch: starts k3s, then moves on if it works, or reverts if it fails or times out.
fn plan_trial(case: &Case<'_>, adoption: &Adoption, switch: Switch) -> Plan {
    let Case { seen, role, .. } = *case;
    let AdoptionSeen { readiness, wal, sqlite, sqlite_mib, since, .. } = &seen.adoption;
    let is_stopped = seen.is_stopped(role);
    let unhealthy = &seen.restart.health.unhealthy;
    // etcd's log appears when the migration begins, and k3s renames sqlite's file when etcd has every key.
    let is_migrated = wal.yes().is_some() && sqlite.is_absent();
    let is_half_migrated = wal.yes().is_some() && sqlite.yes().is_some();
    let give_up = |cause: &str| commit_failure(case, adoption, Stopping(switch), cause);
    match (switch, readiness) {
        (Switch::Datastore, _) if is_migrated && case.is_k3s_running() => {
            return commit_step(case, &Adoption { sqlite: false, ..adoption.clone() }, Watching);
        }
        (Switch::Datastore, _) if is_half_migrated && is_stopped => {
            return give_up(
                "k3s exited while it copied its data into etcd. For the cause: journalctl -u k3s",
            );
        }
        (Switch::Service, Readiness::Blocked(obstacle)) => return give_up(obstacle),
        (Switch::Service, Readiness::Ready) if seen.is_ready(role) && unhealthy.is_none() => {
            return commit_step(case, adoption, Done);
        }
        _ => {}
    }

    let refuses_flag = seen.k3s.faults.iter().any(K3sFault::is_refused_flag);
    let full_trial = TRIAL_TIMEOUT + Duration::from_secs(*sqlite_mib);
    let limit = if is_stopped || refuses_flag { START_TIMEOUT } else { full_trial };
    if seen.age(*since) < limit {
        return continue_step(case, adoption, is_stopped.then_some(Act::Start { role }));
    }
    let logged = seen.k3s.faults.first().map(|fault| fault.why().detail);
    let cause = logged
        .as_deref()
        .or(unhealthy.as_ref().map(|unhealthy| &*unhealthy.cause))
        .unwrap_or("its Node has not changed");
    give_up(&format!("k3s did not work within {} s: {cause}", limit.as_secs()))
}

/// The act that gives k3s's files the content that the ledger's current step needs.
fn update_files(case: &Case<'_>) -> Act {
    let Case { seen, certificate, role, .. } = *case;
    let (server, ca) = (choose_configured_server(seen, certificate), certificate.ca_hash.clone());
    Act::Adopt { wanted: K3sWanted::InCluster { role, server, ca } }
}

fn with_adoption(seen: &Observed, adoption: Adoption) -> Record {
    Record { adoption: Some(adoption), ..Record::clone(&seen.record) }
}

fn phase(seen: &Observed, step: AdoptionStep) -> Phase {
    match step {
        Done => Phase::Serving,
        _ if seen.record.served => Phase::Degraded,
        _ => Phase::Joining,
    }
}

fn commit_step(case: &Case<'_>, adoption: &Adoption, step: AdoptionStep) -> Plan {
    commits(
        phase(case.seen, step),
        describe_step(step),
        with_adoption(case.seen, Adoption { step, ..adoption.clone() }),
    )
}

fn commit_failure(case: &Case<'_>, adoption: &Adoption, step: AdoptionStep, cause: &str) -> Plan {
    commit_step(case, &Adoption { failed: Some(brief(cause)), ..adoption.clone() }, step)
}

fn continue_step(case: &Case<'_>, adoption: &Adoption, act: Option<Act>) -> Plan {
    acts(phase(case.seen, adoption.step), describe_step(adoption.step), act, FAST_TICK)
}

fn describe_step(step: AdoptionStep) -> Why {
    let detail = match step {
        Watching => "Muster watches k3s on this machine",
        Switching(Switch::Datastore) => "k3s stops, and its sqlite file is copied",
        Switching(Switch::Service) => "k3s's files are saved and replaced, and k3s stops",
        Trying(Switch::Datastore) => "k3s moves its data from sqlite to etcd",
        Trying(Switch::Service) => "k3s starts with Muster's unit, and is checked",
        Stopping(_) | Reverting(_) | Resuming => "k3s goes back to its earlier files",
        Done => "Muster has taken k3s over on this machine",
    };
    Why::new(Rule::Adopting, detail, "continues by itself; pods keep running")
}

/// What this machine gossips about its adoption. `record` is the ledger as it is on disk.
pub fn claim(seen: &Observed, record: &Record) -> Option<Box<AdoptionClaim>> {
    let Adoption { step, order, failed, .. } = record.adoption.as_ref()?;
    let current_obstacle = match &seen.adoption.readiness {
        Readiness::Blocked(obstacle) if *step == Watching => Some(obstacle),
        _ => None,
    };
    Some(Box::new(AdoptionClaim {
        order: *order,
        watched: *step != Done,
        switching: !matches!(step, Watching | Done),
        obstacle: failed.as_ref().or(current_obstacle).map(|text| brief(text)),
        failed: failed.is_some(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{record, settings};
    use crate::types::Known;

    #[test]
    fn a_large_sqlite_file_gets_more_time_to_move() {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        let step = Trying(Switch::Datastore);
        record(&mut seen).adoption = Some(Adoption { step, sqlite: true, order: 0, failed: None });
        let since = seen.now;
        for (sqlite_mib, seconds, goes_on) in [(10, 400, false), (5_000, 400, true), (5_000, 5_400, false)] {
            seen.adoption =
                AdoptionSeen { sqlite: Known::Yes(()), sqlite_mib, since, ..AdoptionSeen::default() };
            seen.now = since + Duration::from_secs(seconds);
            let plan = format!("{:?}", decide(&seen, &ours).unwrap());
            assert_eq!(!plan.contains("k3s did not work within"), goes_on, "{plan}");
        }
    }
}
