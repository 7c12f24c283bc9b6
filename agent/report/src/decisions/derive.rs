//! Derives the lines of the decision log from changes of the ledger, and from the report of each tick. Repeated
//! lines are left out or rate-limited. Pure.
//!
//! A cluster is created by a Paxos-like vote. A ballot numbers one attempt, and the ledger's `register` holds this
//! machine's promise and vote.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::decide::{Act, Outcome, Report};
use muster_core::founding::{Ballot, Certificate};
use muster_core::gossip::Role;
use muster_core::ledger::{Data, Record};
use muster_core::types::{Instant, NodeId, Pause, Phase, Rule, brief, format_duration};

use super::{Decision, Kind};

/// The decisions in a commit of the ledger: `new` is on the disk, `old` was there before.
pub fn of_record(own_id: &NodeId, old: &Record, new: &Record) -> Vec<Decision> {
    let mut decisions = Vec::new();
    if let Some(annulment) = value_if_changed(&old.annulment, &new.annulment) {
        let kind = if annulment.by == *own_id { Kind::Operator } else { Kind::Verdict };
        let cluster = annulment.cluster_id.as_ref().map_or("none known", |cluster| cluster.as_str());
        let subject = format!("era {}", annulment.era);
        decisions.push(
            Decision::new(kind, subject, Rule::EraAnnulled.name(), &annulment.reason)
                .with_evidence(format!("said on {}", annulment.by.short()))
                .with_evidence(format!("its cluster: {cluster}"))
                .with_evidence(format!("era now: {}", new.era)),
        );
    }
    decisions.extend(of_election(old, new));
    if let Some(stored) = value_if_changed(&old.certificate, &new.certificate) {
        decisions.push(of_certificate(Kind::Verdict, Rule::CertificateStored.name(), stored));
    }
    if let (Some(dropped), None) = (&old.certificate, &new.certificate) {
        decisions.push(of_certificate(Kind::Verdict, "certificate-dropped", dropped));
    }
    if let Some(pause) = value_if_changed(&old.pause, &new.pause) {
        decisions.push(of_pause(pause).with_evidence(format!("requested on {}", pause.by)));
    }
    if old.data != new.data {
        let moved_aside = format!("directories moved aside so far: {}", new.discarded);
        decisions.push(of_data_change(&old.data, &new.data).with_evidence(moved_aside));
    }
    if new.served && !old.served {
        let detail = "became ready in this cluster for the first time. From now on, a failed check is reported as degraded";
        decisions.push(Decision::new(Kind::Verdict, "this node", "served", detail));
    }
    decisions
}

/// This machine's new promise, vote and proposal.
fn of_election(old: &Record, new: &Record) -> Vec<Decision> {
    let mut decisions = Vec::new();
    if let Some(promised) = value_if_changed(&old.register.promised, &new.register.promised) {
        let detail = format!("this machine ignores earlier attempts in era {}", new.era);
        decisions.push(Decision::new(Kind::Vote, ballot(promised), "promised", detail));
    }
    if let Some(vote) = value_if_changed(&old.register.accepted, &new.register.accepted) {
        let subject = ballot(&vote.ballot);
        decisions.push(Decision { subject, ..of_certificate(Kind::Vote, "voted", &vote.certificate) });
    }
    if let Some(proposal) = value_if_changed(&old.proposal, &new.proposal) {
        let subject = ballot(&proposal.ballot);
        if let Some(certificate) = &proposal.certificate {
            decisions.push(Decision { subject, ..of_certificate(Kind::Vote, "proposed", certificate) });
        } else {
            let detail = format!("this machine asks for a turn to create the cluster in era {}", new.era);
            decisions.push(Decision::new(Kind::Vote, subject, "nominated", detail));
        }
    }
    decisions
}

fn of_pause(pause: &Pause) -> Decision {
    if pause.is_resume() {
        Decision::new(Kind::Operator, "cluster", "resumed", "muster resume")
    } else if pause.over {
        Decision::new(Kind::Verdict, "cluster", "pause-over", "the time of the pause is over here")
    } else {
        let detail = format!("muster pause for {}. {}", format_duration(pause.seconds), pause.reason);
        Decision::new(Kind::Operator, "cluster", Rule::Paused.name(), brief(&detail))
    }
}

fn value_if_changed<'a, T: PartialEq>(old: &Option<T>, new: &'a Option<T>) -> Option<&'a T> {
    if old == new { None } else { new.as_ref() }
}

/// The first line after a start of Muster. It sums up the ledger, in case a crash kept earlier lines from the log.
pub fn of_start(own_id: &NodeId, name: &str, record: &Record) -> Decision {
    let version = env!("CARGO_PKG_VERSION");
    let (_, data) = describe_data(&record.data);
    let promised = record.register.promised.as_ref().map_or("nothing".to_owned(), ballot);
    let accepted =
        record.register.accepted.as_ref().map_or("nothing".to_owned(), |vote| ballot(&vote.ballot));
    let detail = format!("version {version}, identity {own_id}");
    let mut line = Decision::new(Kind::Phase, name, "agent-started", detail)
        .with_evidence(format!("era {}, generation {}", record.era, record.generation))
        .with_evidence(format!("k3s data: {data}"))
        .with_evidence(format!("agreed to: {promised}"))
        .with_evidence(format!("approved: {accepted}"));
    if let Some(known) = &record.certificate {
        line = line.with_evidence(format!("certificate: cluster {}", known.cluster_id));
    }
    line
}

fn ballot(ballot: &Ballot) -> String {
    format!("attempt {} of {}", ballot.counter, ballot.node.short())
}

fn of_certificate(kind: Kind, rule: &str, certificate: &Certificate) -> Decision {
    let detail = format!(
        "era {}: created by {} at {}",
        certificate.era, certificate.founder_name, certificate.founder_address
    );
    Decision::new(kind, format!("cluster {}", certificate.cluster_id.short()), rule, detail)
        .with_evidence(format!("cluster {}", certificate.cluster_id))
        .with_evidence(format!("founder {}", certificate.founder))
        .with_evidence(format!("CA {}", certificate.ca_hash))
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Undecided => "undecided",
        Role::Unknown => "unknown",
        Role::Server => "server",
        Role::Agent => "agent",
    }
}

/// The rule and the text for the state of k3s's data.
fn describe_data(data: &Data) -> (&'static str, String) {
    match data {
        Data::None => ("data-none", "none of ours".to_owned()),
        Data::Provisional { ballot: attempt, restores: None } => {
            ("data-provisional", format!("provisional, {}", ballot(attempt)))
        }
        Data::Provisional { ballot: attempt, restores: Some(backup) } => {
            ("data-provisional", format!("provisional, {}, from backup {backup}", ballot(attempt)))
        }
        Data::Joining { role, cluster } => {
            ("data-joining", format!("{} on its way into cluster {cluster}", role_name(*role)))
        }
        Data::Member { role, cluster } => {
            ("data-member", format!("{} of cluster {cluster}", role_name(*role)))
        }
        Data::Recovering { cluster, number, attempt, step } => (
            "data-recovering",
            format!("survivor of cluster {cluster} under recovery {number}, reset {attempt}: {step:?}"),
        ),
        Data::Discarding { reason } => ("data-discarding", format!("to be moved aside: {reason}")),
    }
}

fn of_data_change(old: &Data, new: &Data) -> Decision {
    let (rule, detail) = describe_data(new);
    let is_repair = matches!(new, Data::Discarding { .. } | Data::Recovering { .. });
    let kind = if is_repair { Kind::Remedy } else { Kind::Verdict };
    let (_, before) = describe_data(old);
    Decision::new(kind, "k3s data", rule, detail).with_evidence(format!("before: {before}"))
}

/// Remembers the logged decisions, so that a node that retries every second does not log every second.
#[derive(Debug, Default)]
pub struct DecisionFilter {
    /// The phase, and the rule of the first reason, in the last tick.
    phase: Option<Phase>,
    rule: Option<Cow<'static, str>>,
    /// The logged outcome of each step that failed or was refused in the last tick, by the step's `step_key`.
    outcomes: BTreeMap<String, String>,
    /// The `BLOCKED_REPAIR_RULES` reasons of the last tick.
    blocked_repairs: BTreeSet<Cow<'static, str>>,
    state_logged_at: BTreeMap<(Phase, Cow<'static, str>), Instant>,
    repeats: RepeatLimit,
    /// Changes that were left out since the last logged one.
    left_out: u64,
}

/// The burst limit for logging a change of phase or reason that was already logged within a day. Beyond it, one is
/// logged every [`REPEAT_INTERVAL`], so that a flapping node does not push important decisions out of the log.
const MAX_REPEATS: u32 = 30;
const REPEAT_INTERVAL: Duration = Duration::from_secs(1_200);
const DAY: Duration = Duration::from_secs(86_400);

/// A leaky bucket: how many repeats count against [`MAX_REPEATS`], and when that count next drops by one.
#[derive(Debug, Default)]
struct RepeatLimit {
    count: u32,
    next_leak_at: Instant,
}

impl RepeatLimit {
    fn has_room(&self, now: Instant) -> bool {
        self.count < MAX_REPEATS || now >= self.next_leak_at
    }

    /// Counts a repeat, or returns false if there is no room for it.
    fn try_take(&mut self, now: Instant) -> bool {
        if !self.has_room(now) {
            return false;
        }
        while self.count > 0 && now >= self.next_leak_at {
            self.count -= 1;
            self.next_leak_at += REPEAT_INTERVAL;
        }
        if self.count == 0 {
            self.next_leak_at = now + REPEAT_INTERVAL;
        }
        self.count += 1;
        true
    }
}

/// Reasons why a repair of the cluster is held back. Normally only a plan's first reason gets a line of its own,
/// but these get one wherever they are in the plan's list.
const BLOCKED_REPAIR_RULES: [Rule; 9] = [
    Rule::RemovalRefused,
    Rule::NoSpare,
    Rule::MemberWithoutNode,
    Rule::MembersDiffer,
    Rule::ServersMissing,
    Rule::ServersSurplus,
    Rule::HealWaitsForLearner,
    Rule::LeaveRefused,
    Rule::LeavingWaits,
];

impl DecisionFilter {
    /// The line before an irreversible step; none for other steps, or for a repeated one.
    pub fn before_act(&self, act: &Act) -> Option<Decision> {
        let (subject, rule, detail) = describe_irreversible(act)?;
        if self.outcomes.contains_key(&step_key(act)) {
            return None;
        }
        Some(Decision::new(Kind::Remedy, subject, rule, format!("begins: {detail}")))
    }

    /// The lines to log after a tick: the results of irreversible steps, steps that were refused, and a change of
    /// the phase or of the first reason. Each `note_` method remembers what it sees, and returns only what is new.
    pub fn after_tick(&mut self, now: Instant, node: &str, report: &Report) -> Vec<Decision> {
        let mut decisions = self.note_outcomes(node, report);
        decisions.extend(self.note_blocked_repairs(now, node, report));
        decisions.extend(self.note_state_change(now, node, report));
        decisions
    }

    fn note_outcomes(&mut self, node: &str, report: &Report) -> Vec<Decision> {
        let mut decisions = Vec::new();
        let previous_outcomes = std::mem::take(&mut self.outcomes);
        for (act, outcome) in &report.outcomes {
            let outcome_text = match outcome {
                Outcome::Refused(cause) => format!("refused: {cause}"),
                Outcome::Failed(cause) => format!("failed, tried again: {cause}"),
                Outcome::Done => "done".to_owned(),
                Outcome::AlreadySo => "nothing was left to do".to_owned(),
                Outcome::Begun => "goes on".to_owned(),
            };
            let was_logged = previous_outcomes.get(&step_key(act)) == Some(&outcome_text);
            let refused = matches!(outcome, Outcome::Refused(_));
            let (subject, rule, detail) = match describe_irreversible(act) {
                Some(description) => description,
                None if refused => (node.to_owned(), "step-refused", format_as_json(act)),
                None => continue,
            };
            if !was_logged {
                let kind = if refused { Kind::Refusal } else { Kind::Remedy };
                decisions
                    .push(Decision::new(kind, subject, rule, outcome_text.clone()).with_evidence(detail));
            }
            // Remember the outcomes that recur every tick: refusals, failures, and the removal of a Node that is
            // already gone, which its replacement keeps asking for until it has joined.
            let is_repeated = matches!((act, outcome), (Act::RemoveNode { .. }, Outcome::AlreadySo));
            if is_repeated || matches!(outcome, Outcome::Refused(_) | Outcome::Failed(_)) {
                self.outcomes.insert(step_key(act), outcome_text);
            }
        }
        decisions
    }

    fn note_blocked_repairs(&mut self, now: Instant, node: &str, report: &Report) -> Vec<Decision> {
        let mut decisions = Vec::new();
        let previous_rules = std::mem::take(&mut self.blocked_repairs);
        for why in report.plan.why.iter().skip(1).filter(|why| why.has_any_rule(&BLOCKED_REPAIR_RULES)) {
            let is_first_in_tick = self.blocked_repairs.insert(why.rule.clone());
            if is_first_in_tick && !previous_rules.contains(&why.rule) && self.repeats.try_take(now) {
                decisions.push(Decision::new(Kind::Refusal, node, why.rule.clone(), why.detail.clone()));
            }
        }
        decisions
    }

    fn note_state_change(&mut self, now: Instant, node: &str, report: &Report) -> Option<Decision> {
        let plan = &report.plan;
        let rule = plan.why.first().map(|why| why.rule.clone());
        let has_changed = self.phase != Some(plan.phase) || self.rule != rule;
        let previous_phase = self.phase.replace(plan.phase);
        self.rule = rule;
        // If changes were left out, log the current state as soon as the rate limit allows.
        let can_catch_up = self.left_out > 0 && self.repeats.has_room(now);
        if !has_changed && !can_catch_up {
            return None;
        }

        let mut line = of_state(node, report, previous_phase);
        let state = (plan.phase, Cow::Owned(line.rule.clone()));
        self.state_logged_at.retain(|_, at| now - *at < DAY);
        if self.state_logged_at.contains_key(&state) && !self.repeats.try_take(now) {
            self.left_out += 1;
            return None;
        }
        self.state_logged_at.insert(state, now);
        let left_out = std::mem::take(&mut self.left_out);
        if left_out > 0 {
            line.evidence.insert(0, format!("changes left out before this one: {left_out}"));
        }
        Some(line)
    }
}

/// The line for the current phase and its first reason. The other reasons are its evidence.
fn of_state(node: &str, report: &Report, previous_phase: Option<Phase>) -> Decision {
    let phase = report.plan.phase;
    let reasons = &report.plan.why;
    let kind = if previous_phase == Some(phase) { Kind::Verdict } else { Kind::Phase };
    let mut line = match reasons.first() {
        Some(why) => Decision::new(kind, node, why.rule.clone(), why.detail.clone()),
        None => Decision::new(kind, node, phase.word(), String::new()),
    };
    line.evidence.push(match previous_phase {
        Some(before) if before != phase => format!("phase: {phase}, before: {before}"),
        _ => format!("phase: {phase}"),
    });
    line.evidence.extend(reasons.iter().skip(1).map(|why| format!("{}: {}", why.rule, why.detail)));
    line
}

fn format_as_json(act: &Act) -> String {
    serde_json::to_string(act).unwrap_or_default()
}

/// Identifies a step, so that its repetition in a later tick is recognised.
fn step_key(act: &Act) -> String {
    match act {
        // Leave the reason out of the key, because its text contains a running count of seconds.
        Act::Heal { remedy, .. } => {
            let (name, rule) = remedy.subject();
            format!("{rule} {name}")
        }
        _ => format_as_json(act),
    }
}

/// Subject, rule and text of an irreversible step; none for others.
fn describe_irreversible(act: &Act) -> Option<(String, &'static str, String)> {
    let step =
        |subject: &str, rule: &'static str, detail: &str| Some((subject.to_owned(), rule, detail.to_owned()));
    let k3s = |k3s_role: &Role| format!("k3s {}", role_name(*k3s_role));
    match act {
        Act::Discard { number } => {
            step("k3s data", "discard", &format!("stop k3s and move its data aside as number {number}"))
        }
        Act::RemoveNode { name, address, by, seen_dead, is_agent } => {
            let unless = if *is_agent { ", unless this agent had it as a server" } else { "" };
            let seen = if *seen_dead { "was seen dead" } else { "is not remembered by anybody" };
            let detail = format!(
                "delete the Node {name} at {address}{unless}: {} asks for its name and the old identity {seen}",
                by.short()
            );
            step(name, "remove-node", &detail)
        }
        Act::Stop { role } => {
            step(&k3s(role), "stop-k3s", "stop k3s, so that it starts with another configuration")
        }
        Act::StopInTurn { role } => step(&k3s(role), "stop-k3s", "stop k3s in its turn, to take it over"),
        Act::Retire { role } => {
            step(&k3s(role), "retire-k3s", "stop the k3s of the role that this machine gives up")
        }
        Act::ResetEtcd { number, attempt } => {
            let detail = format!("reset etcd to this server alone, recovery {number}, attempt {attempt}");
            step("k3s data", "reset-etcd", &detail)
        }
        Act::Restore { backup, ballot, .. } => {
            let detail = format!("begin a provisional cluster with backup {backup}, attempt {ballot}");
            step("k3s data", "restore", &detail)
        }
        Act::Restart { role, .. } => step(&k3s(role), "restart-k3s", "restart k3s, as muster why says"),
        Act::Repair { role, why, .. } => step(&k3s(role), "repair", &format!("{}: {}", why.rule, why.detail)),
        Act::PromoteLearner { .. } => step(
            "k3s server",
            "promote-learner",
            "ask etcd to promote this learner, because its k3s has started",
        ),
        Act::StopForDrill { .. } => step("k3s server", "pause-k3s", "stop k3s for a drill"),
        Act::Heal { remedy, why } => {
            let (name, rule) = remedy.subject();
            step(name, rule, &format!("{}: {}", why.rule, why.detail))
        }
        Act::Feature(step) => step.declare().log.map(|entry| (entry.subject, entry.name, entry.detail)),
        Act::Halt => {
            let detail = "stop k3s: the database does not hold this machine's cluster as it was";
            step("k3s server", "halt-k3s", detail)
        }
        Act::RaiseDatabase => {
            let detail =
                "raise the counter of changes in the restored database, so that no client misses a change";
            step("database", "raise-database", detail)
        }
        Act::HoldDatabase { .. } => {
            let detail = "ask the database whether this machine may create the cluster in it";
            step("database", "hold-database", detail)
        }
        Act::FreeDatabase => {
            step("database", "free-database", "let another machine create the cluster in the database")
        }
        Act::PrepareHost
        | Act::FetchK3s
        | Act::Check { .. }
        | Act::AskMembers { .. }
        | Act::Configure { .. }
        | Act::Start { .. }
        | Act::Mark
        | Act::RecordInstance { .. }
        | Act::Adopt { .. }
        | Act::Seal { .. }
        | Act::Enable { .. } => None,
    }
}
