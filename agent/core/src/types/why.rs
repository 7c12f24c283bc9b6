//! `Why` explains a decision, a wait or a problem to the operator, in `muster why`, the log and the status.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Rule;

/// One reason: the rule that applied, the details, and what happens next.
///
/// The texts are `Cow`s because most are constants, which need not be copied on every tick of the control loop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    /// The rule's stable name, such as `waiting-for-founders`.
    pub rule: Cow<'static, str>,
    /// The observed facts, in words and values.
    pub detail: Cow<'static, str>,
    /// The next automatic step, or the action that an operator must take.
    pub next: Cow<'static, str>,
    /// The machine that the reason is about, for rules that can also be reported about other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Box<str>>,
}

impl Why {
    pub fn new(rule: Rule, detail: impl Into<Cow<'static, str>>, next: impl Into<Cow<'static, str>>) -> Self {
        Self::with_rule_name(rule, detail, next)
    }

    /// A reason whose rule has a name that was made or read at run time, such as `host.<check>`.
    pub fn with_rule_name(
        rule: impl Into<Cow<'static, str>>,
        detail: impl Into<Cow<'static, str>>,
        next: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self { rule: rule.into(), detail: detail.into(), next: next.into(), machine: None }
    }

    pub fn about(self, machine: &str) -> Self {
        Self { machine: Some(machine.into()), ..self }
    }

    pub fn has_any_rule(&self, rules: &[Rule]) -> bool {
        rules.iter().any(|rule| self.rule == *rule)
    }
}
