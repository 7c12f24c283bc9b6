//! Derives the lines of the decision log from changes of the ledger (this machine's state file), and from the
//! report of each tick of the main loop. Pure.
//!
//! A cluster is created by a Paxos-like vote. A ballot numbers one attempt, the certificate records the cluster
//! that was agreed on, and an era counts how often the machines have started over.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::decide::{Act, Outcome, Report};
use muster_core::founding::{Ballot, Certificate};
use muster_core::gossip::Role;
use muster_core::ledger::{Data, Record};
use muster_core::types::{Instant, NodeId, Phase, Rule};

use super::{Decision, Kind};

/// The decisions in a commit of the ledger: `new` is on the disk, `old` was there before.
pub fn of_record(own: &NodeId, old: &Record, new: &Record) -> Vec<Decision> {
    let mut made = Vec::new();
    if let Some(annulment) = new.annulment.as_ref().filter(|_| old.annulment != new.annulment) {
        let kind = if annulment.by == *own { Kind::Operator } else { Kind::Verdict };
        let cluster = annulment.cluster_id.as_ref().map_or("none known", |cluster| cluster.as_str());
        made.push(
            Decision::new(
                kind,
                format!("era {}", annulment.era),
                Rule::EraAnnulled.name(),
                &annulment.reason,
            )
            .on(format!("said on {}", annulment.by.short()))
            .on(format!("its cluster: {cluster}"))
            .on(format!("era now: {}", new.era)),
        );
    }
    if let Some(promised) =
        new.register.promised.as_ref().filter(|_| old.register.promised != new.register.promised)
    {
        let detail = format!("this machine ignores earlier attempts in era {}", new.era);
        made.push(Decision::new(Kind::Vote, ballot(promised), "promised", detail));
    }
    if let Some(vote) =
        new.register.accepted.as_ref().filter(|_| old.register.accepted != new.register.accepted)
    {
        let vote_for = certificate(Kind::Vote, "voted", &vote.certificate);
        made.push(Decision { subject: ballot(&vote.ballot), ..vote_for });
    }
    if let Some(proposal) = new.proposal.as_ref().filter(|_| old.proposal != new.proposal) {
        made.push(match &proposal.certificate {
            None => {
                let detail = format!("this machine asks for a turn to create the cluster in era {}", new.era);
                Decision::new(Kind::Vote, ballot(&proposal.ballot), "nominated", detail)
            }
            Some(proposed) => {
                let proposed = certificate(Kind::Vote, "proposed", proposed);
                Decision { subject: ballot(&proposal.ballot), ..proposed }
            }
        });
    }
    match (&old.certificate, &new.certificate) {
        (old, Some(new)) if old.as_ref() != Some(new) => {
            made.push(certificate(Kind::Verdict, Rule::CertificateStored.name(), new));
        }
        (Some(gone), None) => made.push(certificate(Kind::Verdict, "certificate-dropped", gone)),
        _ => {}
    }
    if let Some(pause) = new.pause.as_ref().filter(|_| old.pause != new.pause) {
        let (kind, rule, detail) = match pause.over {
            _ if pause.is_resume() => (Kind::Operator, "resumed", "muster resume".to_owned()),
            true => (Kind::Verdict, "pause-over", "the time of the pause is over here".to_owned()),
            false => {
                let detail =
                    format!("muster pause for {}. {}", muster_core::types::span(pause.seconds), pause.reason);
                (Kind::Operator, Rule::Paused.name(), muster_core::types::brief(&detail))
            }
        };
        made.push(Decision::new(kind, "cluster", rule, detail).on(format!("requested on {}", pause.by)));
    }
    if old.data != new.data {
        made.push(
            data(&old.data, &new.data).on(format!("directories moved aside so far: {}", new.discarded)),
        );
    }
    if new.served && !old.served {
        let detail = "it serves for the first time under this certificate: what is missing from now on is a degradation";
        made.push(Decision::new(Kind::Verdict, "this node", "served", detail));
    }
    made
}

/// The first line after a start of Muster. It sums up the ledger, in case a crash kept earlier lines from the log.
pub fn of_start(own: &NodeId, name: &str, record: &Record) -> Decision {
    let version = env!("CARGO_PKG_VERSION");
    let (_, data) = data_words(&record.data);
    let vote = record.register.accepted.as_ref();
    let mut line =
        Decision::new(Kind::Phase, name, "agent-started", format!("version {version}, identity {own}"))
            .on(format!("era {}, generation {}", record.era, record.generation))
            .on(format!("k3s data: {data}"))
            .on(format!(
                "agreed to: {}",
                record.register.promised.as_ref().map_or("nothing".to_owned(), ballot)
            ))
            .on(format!("approved: {}", vote.map_or("nothing".to_owned(), |vote| ballot(&vote.ballot))));
    if let Some(known) = &record.certificate {
        line = line.on(format!("certificate: cluster {}", known.cluster_id));
    }
    line
}

fn ballot(ballot: &Ballot) -> String {
    format!("attempt {} of {}", ballot.counter, ballot.node.short())
}

fn certificate(kind: Kind, rule: &str, about: &Certificate) -> Decision {
    let detail = format!("era {}: created by {} at {}", about.era, about.founder_name, about.founder_address);
    Decision::new(kind, format!("cluster {}", about.cluster_id.short()), rule, detail)
        .on(format!("cluster {}", about.cluster_id))
        .on(format!("founder {}", about.founder))
        .on(format!("CA {}", about.ca_hash))
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Undecided => "undecided",
        Role::Unknown => "unknown",
        Role::Server => "server",
        Role::Agent => "agent",
    }
}

fn data_words(data: &Data) -> (&'static str, String) {
    match data {
        Data::None => ("data-none", "none of ours".to_owned()),
        Data::Provisional { ballot: under, restores: None } => {
            ("data-provisional", format!("provisional, {}", ballot(under)))
        }
        Data::Provisional { ballot: under, restores: Some(backup) } => {
            ("data-provisional", format!("provisional, {}, from backup {backup}", ballot(under)))
        }
        Data::Joining { role: as_what, cluster } => {
            ("data-joining", format!("{} on its way into cluster {cluster}", role(*as_what)))
        }
        Data::Member { role: as_what, cluster } => {
            ("data-member", format!("{} of cluster {cluster}", role(*as_what)))
        }
        Data::Recovering { cluster, number, attempt, step } => (
            "data-recovering",
            format!("survivor of cluster {cluster} under recovery {number}, reset {attempt}: {step:?}"),
        ),
        Data::Discarding { reason } => ("data-discarding", format!("to be moved aside: {reason}")),
    }
}

fn data(old: &Data, new: &Data) -> Decision {
    let (rule, detail) = data_words(new);
    let kind = if matches!(new, Data::Discarding { .. } | Data::Recovering { .. }) {
        Kind::Remedy
    } else {
        Kind::Verdict
    };
    Decision::new(kind, "k3s data", rule, detail).on(format!("before: {}", data_words(old).1))
}

/// Remembers the logged decisions, so that a node that retries every second does not log every second.
#[derive(Debug, Default)]
pub struct DecisionFilter {
    phase: Option<Phase>,
    rule: Option<Cow<'static, str>>,
    /// The last failed or refused steps, by their subject, with the logged text.
    outcomes: BTreeMap<String, String>,
    /// The `UNDONE` reasons of the last tick.
    undone: BTreeSet<Cow<'static, str>>,
    /// When each pair of phase and reason was last logged.
    lately: BTreeMap<(Phase, Cow<'static, str>), Instant>,
    /// How many repeated changes count against `MOST_CHANGES`, and when that count next drops by one.
    logged: u32,
    forgets_at: Instant,
    /// Changes that were left out since the last logged one.
    left_out: u64,
}

/// The burst limit for logging a change of phase or reason that was already logged within a day. Beyond it, one is
/// logged every [`REPEAT_INTERVAL`], so that a flapping node does not push important decisions out of the log.
const MOST_CHANGES: u32 = 30;
const REPEAT_INTERVAL: Duration = Duration::from_secs(1_200);
const DAY: Duration = Duration::from_secs(86_400);

/// Reasons why a repair of the cluster is held back. Each is logged when it appears, although it is never the
/// node's first reason.
const UNDONE: [Rule; 9] = [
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
    pub fn before(&self, act: &Act) -> Option<Decision> {
        let (subject, rule, detail) = description(act)?;
        if self.outcomes.contains_key(&key(act)) {
            return None;
        }
        Some(Decision::new(Kind::Remedy, subject, rule, format!("begins: {detail}")))
    }

    /// The lines to log after a tick: the results of irreversible steps, steps that were refused, and a change of
    /// the phase or of the first reason.
    pub fn after(&mut self, now: Instant, node: &str, report: &Report) -> Vec<Decision> {
        let mut made = Vec::new();
        let outcomes = std::mem::take(&mut self.outcomes);
        for (act, outcome) in &report.done {
            let outcome_text = match outcome {
                Outcome::Refused(cause) => format!("refused: {cause}"),
                Outcome::Failed(cause) => format!("failed, tried again: {cause}"),
                Outcome::Done => "done".to_owned(),
                Outcome::AlreadySo => "nothing was left to do".to_owned(),
                Outcome::Begun => "goes on".to_owned(),
            };
            let again = outcomes.get(&key(act)) == Some(&outcome_text);
            let refused = matches!(outcome, Outcome::Refused(_));
            let (subject, rule, detail) = match description(act) {
                Some(description) => description,
                None if refused => (node.to_owned(), "step-refused", words(act)),
                None => continue,
            };
            if !again {
                let kind = if refused { Kind::Refusal } else { Kind::Remedy };
                made.push(Decision::new(kind, subject, rule, outcome_text.clone()).on(detail));
            }
            // Remember this outcome too, because a new machine keeps asking for the old Node's removal until it
            // has joined.
            let is_repeated = matches!((act, outcome), (Act::RemoveNode { .. }, Outcome::AlreadySo));
            if is_repeated || matches!(outcome, Outcome::Refused(_) | Outcome::Failed(_)) {
                self.outcomes.insert(key(act), outcome_text);
            }
        }
        let plan = &report.plan;
        let undone = std::mem::take(&mut self.undone);
        for why in plan.why.iter().skip(1).filter(|why| why.is_any(&UNDONE)) {
            let again = undone.contains(&why.rule);
            if self.undone.insert(why.rule.clone()) && !again && self.may_repeat(now) {
                made.push(Decision::new(Kind::Refusal, node, why.rule.clone(), why.detail.clone()));
            }
        }
        let first = plan.why.first();
        let rule = first.map(|why| why.rule.clone());
        let phase = self.phase.replace(plan.phase);
        let has_new_rule = self.rule != rule;
        self.rule.clone_from(&rule);
        // If changes were left out, log the current state as soon as the rate limit allows.
        let missing = self.left_out > 0 && self.has_room(now);
        if phase == Some(plan.phase) && !has_new_rule && !missing {
            return made;
        }
        let mut line = Decision::new(
            if phase == Some(plan.phase) { Kind::Verdict } else { Kind::Phase },
            node,
            rule.unwrap_or_else(|| plan.phase.word().into()),
            first.map_or(Cow::Borrowed(""), |why| why.detail.clone()),
        );
        line.evidence.push(match phase {
            Some(before) if before != plan.phase => format!("phase: {}, before: {before}", plan.phase),
            _ => format!("phase: {}", plan.phase),
        });
        line.evidence.extend(plan.why.iter().skip(1).map(|why| format!("{}: {}", why.rule, why.detail)));
        let state = (plan.phase, Cow::Owned(line.rule.clone()));
        self.lately.retain(|_, at| now - *at < DAY);
        if self.lately.contains_key(&state) && !self.may_repeat(now) {
            self.left_out += 1;
            return made;
        }
        self.lately.insert(state, now);
        let left_out = std::mem::take(&mut self.left_out);
        if left_out > 0 {
            line.evidence.insert(0, format!("changes left out before this one: {left_out}"));
        }
        made.push(line);
        made
    }

    fn has_room(&mut self, now: Instant) -> bool {
        while self.logged > 0 && now >= self.forgets_at {
            self.logged -= 1;
            self.forgets_at += REPEAT_INTERVAL;
        }
        self.logged < MOST_CHANGES
    }

    fn may_repeat(&mut self, now: Instant) -> bool {
        let may = self.has_room(now);
        if may {
            if self.logged == 0 {
                self.forgets_at = now + REPEAT_INTERVAL;
            }
            self.logged += 1;
        }
        may
    }
}

fn words(act: &Act) -> String {
    serde_json::to_string(act).unwrap_or_default()
}

/// The subject of a step. A repeated step has the same key.
fn key(act: &Act) -> String {
    match act {
        // Leave the reason out of the key, because its text contains a running count of seconds.
        Act::Heal { remedy, .. } => {
            let (name, rule) = remedy.subject();
            format!("{rule} {name}")
        }
        _ => words(act),
    }
}

/// Subject, rule and text of an irreversible step; none for others.
fn description(act: &Act) -> Option<(String, &'static str, String)> {
    let step =
        |subject: &str, rule: &'static str, detail: &str| Some((subject.to_owned(), rule, detail.to_owned()));
    let k3s = |of: &Role| format!("k3s {}", role(*of));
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
        Act::PromoteLearner { .. } => {
            step("k3s server", "promote-learner", "ask etcd to let this server vote: its k3s has started")
        }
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
