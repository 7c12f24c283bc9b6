//! The reason of a plan: `muster why`, the log, the status and the tests quote the same rule names.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Rule;

/// One reason: which rule spoke, about what, and what happens next. Most of the words are the program's own, so they are not copied
/// at every turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    /// The rule's stable name, such as `waiting-for-founders`.
    pub rule: Cow<'static, str>,
    /// What it saw, in words and values.
    pub detail: Cow<'static, str>,
    /// What happens by itself, or what a person must do.
    pub next: Cow<'static, str>,
}

impl Why {
    pub fn new(rule: Rule, detail: impl Into<Cow<'static, str>>, next: impl Into<Cow<'static, str>>) -> Self {
        Self::named(rule, detail, next)
    }

    /// A reason whose rule has a name that was made or read at run time, such as `host.<row>`.
    pub fn named(
        rule: impl Into<Cow<'static, str>>,
        detail: impl Into<Cow<'static, str>>,
        next: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self { rule: rule.into(), detail: detail.into(), next: next.into() }
    }

    /// Whether its rule is one of these.
    pub fn is_any(&self, rules: &[Rule]) -> bool {
        rules.iter().any(|rule| self.rule == *rule)
    }
}
