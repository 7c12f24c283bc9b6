//! Upgrades k3s one server at a time: the requested release, when the turns may begin, and the rollback.
//!
//! No progress is stored. Each claim names the running and the staged release, from which every server
//! derives whether it may restart (see `restart.rs`). For a rollback, the ledger keeps the last release that
//! passed its trial.

use std::borrow::Cow;
use std::time::Duration;

use super::due::{
    Due, Patience, RESTART_TIMEOUT, just_restarted, leaves_it_to_a_person, outside_its_slot, restarted_within,
};
use super::trial_limits::{can_pass, limit_and_cause};
use crate::config::revisions::Progress;
use crate::decide::admission::Operation;
use crate::decide::heal::RestartSeen;
use crate::decide::heal::quorum::{restart_stops_api, voters};
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, commits};
use crate::decide::release::{halted, requested};
use crate::decide::rules::{Case, RuleResult};
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::k3s::step::Release;
use crate::ledger::{Data, Record};
use crate::types::{Phase, Rule, Upgrade, Why};

/// How long agents wait for the first one to begin. It may be unable to.
const FIRST_AGENT_TIMEOUT: Duration = Duration::from_secs(180);

/// A newer upgrade request, made here or on another server. Anyone with the token can claim to be a server,
/// so the cluster must list that machine as a voter.
pub(in crate::decide) fn learns(seen: &Observed, certificate: &Certificate) -> Option<Upgrade> {
    let cluster = &certificate.cluster_id;
    let voting = seen.other_servers().filter(|claim| seen.is_voter(&claim.owner) == Some(true));
    let all = voting.filter_map(|claim| claim.restart.wanted.as_ref()).chain(&seen.heal.requests.upgrade);
    let restored = recall_lost_request(seen, certificate);
    let newest = all.chain(&restored).filter(|wanted| wanted.cluster == *cluster).max()?;
    (Some(newest) > seen.record.wanted()).then(|| newest.clone())
}

/// The request was lost with the servers. It tells machines from the old image that their `k3s.version` and their
/// image archive are out of date. With the number 0, it gives way to every request of an operator.
fn recall_lost_request(seen: &Observed, certificate: &Certificate) -> Option<Upgrade> {
    let release = seen.heal.restore.release.as_ref()?;
    let is_running = seen.heal.restart.release.runs.as_ref() == Some(release);
    is_running.then(|| Upgrade::new(0, release, certificate.cluster_id.clone()))
}

/// The version of etcd's cluster, for a server whose own etcd does not start and that may have to roll back.
pub fn etcd_claim(seen: &Observed) -> Option<u32> {
    let is_not_ready = |claim: &Claim| claim.ready != Some(true);
    seen.heal.restart.etcd.filter(|_| seen.other_servers().any(is_not_ready))
}

/// A restart is due because the staged release differs from the running one.
pub(super) fn other_release(seen: &Observed, role: Role) -> Option<Due> {
    let release = &seen.heal.restart.release;
    let (runs, next) = release.runs.as_ref().zip(release.next.as_ref())?;
    let ordered = || seen.record.wanted().is_some_and(|wanted| wanted.release == *next);
    let by_hand = || leaves_it_to_a_person(seen).filter(|_| !ordered());
    Some(Due {
        operation: Operation::UpgradeK3s,
        rule: Rule::K3sUpgrade,
        detail: format!("k3s {next} is downloaded, and {runs} is still running"),
        cure: "k3s is restarted with it; pods keep running",
        hold: would_fail(seen, role, next).or_else(|| match role {
            Role::Server => is_not_agreed(seen, next).or_else(by_hand).or_else(|| just_restarted(seen)),
            _ => just_restarted(seen).or_else(|| waits_for_other_agents(seen)),
        }),
        patience: Patience::All,
        act: None,
    })
}

/// One agent tries a release alone, so that a failure reaches the others before they restart. They follow in
/// their slots.
fn waits_for_other_agents(seen: &Observed) -> Option<Cow<'static, str>> {
    let named = seen.other_servers().filter_map(|claim| claim.restart.agents_wait.as_ref());
    let has_waited = seen.heal.restart.ready_since.is_none_or(|since| seen.age(since) >= FIRST_AGENT_TIMEOUT);
    match named.filter(|agent| agent.first).map(|agent| &agent.name).min() {
        Some(first) if *first == seen.node.name => None,
        Some(first) if !has_waited => Some(format!("waits until {first} has tried it").into()),
        _ => outside_its_slot(seen, Role::Agent),
    }
}

/// A reason, known beforehand, why the trial of a release would fail.
fn would_fail(seen: &Observed, role: Role, next: &str) -> Option<Cow<'static, str>> {
    let restart = &seen.heal.restart;
    if let Some(unfit) = &restart.unfit {
        return Some(unfit.clone().into());
    }
    // A server applies the release's manifests, and their pods may go to any machine.
    let others = seen.live_in_own().filter(|_| role == Role::Server);
    let others = others.map(|claim| (&claim.name, &claim.restart.images));
    let lacks = |images: &String| Release::parse(images) < Release::parse(next);
    let mut all = [(&seen.node.name, &restart.images)].into_iter().chain(others);
    if let Some((name, _)) = all.find(|(_, images)| images.as_ref().is_some_and(lacks)) {
        return Some(format!("waits until {name} has the images of {next}: see muster why there").into());
    }
    let stopped = restart.wellness.stopped.as_ref()?;
    Some(format!("waits for {stopped}, which has stopped running, for 10 minutes at most").into())
}

/// Why the servers do not begin with a release: one machine with another file or another default starts
/// nothing.
fn is_not_agreed(seen: &Observed, next: &str) -> Option<Cow<'static, str>> {
    let accepted = seen.record.wanted().is_some_and(|wanted| wanted.outage && wanted.release == next);
    if restart_stops_api(voters(seen.own_members()).count()) && !accepted {
        let text = format!(
            "waits for a third server, since the API is down for a few seconds otherwise. To begin anyway: muster upgrade k3s {next} \
             --yes"
        );
        return Some(text.into());
    }
    let other = seen.other_servers().find(|claim| claim.next_release() != Some(next))?;
    let has = match other.next_release() {
        Some(has) => format!("waits until every server has it: {} has {has}", other.name),
        None => format!(
            "waits until every server has it: {} does not report its release; upgrade Muster there",
            other.name
        ),
    };
    Some(has.into())
}

/// Whether a release is on trial here: k3s has never been both ready and healthy with it. No release can pass
/// while most of the servers are off. Changed settings are suspected first, so its time begins after their trial.
pub(in crate::decide) fn is_tried(seen: &Observed, restart: &RestartSeen) -> bool {
    let record = &seen.record;
    let Data::Member { role, .. } = record.data else { return false };
    let other = restart.release.runs.as_ref().zip(record.ran.as_ref()).is_some_and(|(runs, ran)| runs != ran);
    let has_new_settings = restart.settings.tried.is_some() || restart.settings.runs_failed;
    record.served
        && !has_new_settings
        && other
        && (!seen.is_ready(role) || restart.wellness.unwell.is_some())
        && can_pass(seen, role)
}

/// Whether the running release has failed its trial here.
pub(in crate::decide) fn has_given_up(seen: &Observed) -> bool {
    let runs = seen.heal.restart.release.runs.as_ref();
    halted(&seen.record, &seen.peers).is_some_and(|halted| Some(&halted.release) == runs)
}

/// Whether a release or changed settings are on trial here. They then go back if the server does not serve, and
/// its data stays. Otherwise the next server would try them.
pub(in crate::decide) fn is_on_trial(seen: &Observed) -> bool {
    let restart = &seen.heal.restart;
    let revision = restart.revision.claim.as_ref().map(|claim| claim.progress);
    seen.heal.since.tried.is_some() && !has_given_up(seen)
        || restart.settings.tried.is_some()
        || revision == Some(Progress::Trying)
}

/// Rolls a machine back if a new release does not pass its trial.
pub(in crate::decide) fn gives_up_release(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let (release, from) = seen.heal.restart.release.runs.as_ref().zip(seen.record.ran.as_ref())?;
    let lasts = seen.age(seen.heal.since.tried?);
    if has_given_up(seen) {
        return None;
    }
    let unwell =
        seen.heal.restart.wellness.unwell.as_ref().map_or("k3s is not ready", |unwell| &unwell.cause);
    let (limit, cause) = limit_and_cause(seen, unwell);
    let (is_early, limit) = (lasts < limit, limit.as_secs());
    if is_early {
        let detail =
            format!("k3s has {limit} s to work with {release}, of which {} have passed", lasts.as_secs());
        let next = format!("only if it does not work by then, this machine goes back to {from}");
        return RuleResult::note(Why::new(Rule::K3sUpgrade, detail, next));
    }
    let number = requested(&seen.record, &seen.peers).map_or(0, |wanted| wanted.number);
    let cluster = certificate.cluster_id.clone();
    let halted = Some(Upgrade { cause: cause.clone(), ..Upgrade::new(number, release, cluster) });
    let next = Record { halted, ..Record::clone(&seen.record) };
    let detail = format!("{release} did not work within {limit} s: {cause}");
    let why = Why::new(Rule::K3sUpgradeHalted, detail, format!("{from} is put back where etcd allows it"));
    RuleResult::plan(commits(Phase::Degraded, why, next))
}

/// Restarts a k3s that does not pass its trial, once another binary is in place.
pub(in crate::decide) fn goes_back(seen: &Observed, role: Role, plan: &mut Plan) {
    if is_back(seen) && !restarted_within(seen, RESTART_TIMEOUT) {
        plan.acts.push(Act::Restart { role, next: true });
    }
}

/// Whether k3s does not work with its release, and another one is staged.
pub(in crate::decide) fn is_back(seen: &Observed) -> bool {
    let release = &seen.heal.restart.release;
    seen.heal.since.tried.is_some() && (release.replaced || release.next.is_some())
}

#[cfg(test)]
mod tests;
