//! How the rules that decide a tick's plan are run: each is a short named function, and a list gives their order.

use super::observed::Observed;
use super::plan::Plan;
use crate::config::Settings;
use crate::founding::Certificate;
use crate::gossip::Role;
use crate::types::Why;

/// The answer of a rule that applies.
pub(super) enum RuleResult {
    /// The plan. No later rule runs.
    Plan(Plan),
    /// A note for the operator. The later rules decide.
    Note(Why),
}

impl RuleResult {
    pub(super) fn plan(plan: Plan) -> Option<Self> {
        Some(Self::Plan(plan))
    }

    pub(super) fn note(why: Why) -> Option<Self> {
        Some(Self::Note(why))
    }

    pub(super) fn is_plan(&self) -> bool {
        matches!(self, Self::Plan(_))
    }
}

/// A rule for any machine.
pub(super) type MachineRule = fn(&Observed, &Settings) -> Option<RuleResult>;

/// The input of a rule on a machine that has a role in a cluster, or is joining one.
pub(super) struct Case<'a> {
    pub(super) seen: &'a Observed,
    pub(super) settings: &'a Settings,
    pub(super) certificate: &'a Certificate,
    pub(super) role: Role,
}

impl Case<'_> {
    /// Whether k3s runs in this role, or is starting.
    pub(super) fn is_k3s_running(&self) -> bool {
        self.seen.runs(self.role)
    }

    pub(super) fn is_server(&self) -> bool {
        self.role == Role::Server
    }
}

/// A rule for a machine that has a role or is joining.
pub(super) type MemberRule = fn(&Case<'_>) -> Option<RuleResult>;

/// Runs the rules in order until one returns a plan. Also returns the notes of the earlier ones.
pub(super) fn run_until_plan(answers: impl Iterator<Item = Option<RuleResult>>) -> (Option<Plan>, Vec<Why>) {
    let mut notes = Vec::new();
    for answer in answers.flatten() {
        match answer {
            RuleResult::Plan(plan) => return (Some(plan), notes),
            RuleResult::Note(why) => notes.push(why),
        }
    }
    (None, notes)
}
