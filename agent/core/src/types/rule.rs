//! The properties of a rule, such as `waiting-for-founders`: who resolves it, its time limit, its severity and its
//! documentation. The macro `rules!` generates the enum [`Rule`] and these properties from the table in `table.rs`.

use std::borrow::Cow;
use std::fmt;

/// Rules about one subject.
#[derive(Debug, PartialEq, Eq)]
pub struct Section {
    pub title: &'static str,
    /// The column headings. Each rule of the section has one text per column.
    pub columns: &'static [&'static str],
    pub rules: &'static [Rule],
}

/// How the state that a rule reports gets resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolvedBy {
    /// Muster, k3s or time resolves it.
    Muster,
    /// It may pass by itself. The rule's advice helps if it does not.
    Either,
    /// It lasts until a person acts.
    Person,
}

/// How long a rule may be reported before Muster escalates to an operator. Every rule that should resolve itself
/// has a limit: [`Limit::Step`], unless the table names another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Ten minutes.
    Step,
    /// Ten minutes more than the waiting times in the healing settings.
    Healing,
    /// Six hours, for work that goes one machine at a time or moves gigabytes.
    Rollout,
    /// No limit, because the rule reports a state and waits for nothing.
    Unlimited,
}

/// How serious a rule is in `muster health`. Unless the table says otherwise, a rule that lasts until an operator
/// acts is an alert, and any other is a remark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    Remark,
    /// Muster is at work.
    Progress,
    /// An operator must act. On a machine that is not serving, it is reported only if it is what blocks the machine.
    Alert,
    /// An alert that is reported even while another reason blocks the machine.
    Urgent,
}

impl Severity {
    /// Looks up a rule's severity by name. An unknown name is an alert, because it may come from another version
    /// and need an operator. A check of the host (`host.<check>`) that is not in the table is only a remark.
    pub fn of(name: &str) -> Self {
        let Some(rule) = Rule::named(name) else {
            return if name.starts_with("host.") { Self::Remark } else { Self::Alert };
        };
        let default = if rule.resolved_by() == ResolvedBy::Person { Self::Alert } else { Self::Remark };
        rule.explicit_severity().unwrap_or(default)
    }
}

// The sets of column headings from which a section chooses.
const STEPS: &[&str] = &["what happened", "what Muster does", "what you do"];
const REFUSAL: &[&str] = &["why k3s must not start"];
const ERROR: &[&str] = &["what it means", "what to do"];

// An entry reads: `Variant "name" ResolvedBy (Limit) [Severity]: "text" | "text";`. Limit and severity are optional.
macro_rules! rules {
    ($($title:literal $columns:ident { $($rule:ident $name:literal $by:ident $(($limit:ident))? $([$severity:ident])?: $($text:literal)|+;)+ })+) => {
        /// A rule. Most checks of the host have no variant: their name, `host.<check>`, is built at run time.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Rule {
            $($(#[doc = concat!("`", $name, "`")] $rule,)+)+
        }

        impl Rule {
            /// Its stable name, such as `waiting-for-founders`.
            pub const fn name(self) -> &'static str {
                match self { $($(Self::$rule => $name,)+)+ }
            }

            /// `None` for a host check without its own entry, and for a name from another version.
            pub fn named(name: &str) -> Option<Self> {
                match name { $($($name => Some(Self::$rule),)+)+ _ => None }
            }

            pub const fn resolved_by(self) -> ResolvedBy {
                match self { $($(Self::$rule => ResolvedBy::$by,)+)+ }
            }

            // The array is `[Some(limit), None]` if the entry names a limit, and `[None]` if it does not.
            pub(super) const fn explicit_limit(self) -> Option<Limit> {
                match self { $($(Self::$rule => [$(Some(Limit::$limit),)? None][0],)+)+ }
            }

            pub(super) const fn explicit_severity(self) -> Option<Severity> {
                match self { $($(Self::$rule => [$(Some(Severity::$severity),)? None][0],)+)+ }
            }

            /// Its description: one text for each column of its section.
            pub const fn texts(self) -> &'static [&'static str] {
                match self { $($(Self::$rule => &[$($text),+],)+)+ }
            }
        }

        /// All rules.
        pub const SECTIONS: &[Section] =
            &[$(Section { title: $title, columns: $columns, rules: &[$(Rule::$rule),+] }),+];
    };
}

mod table;

pub use table::{Rule, SECTIONS};

impl Rule {
    pub fn section(self) -> Option<&'static Section> {
        SECTIONS.iter().find(|section| section.rules.contains(&self))
    }

    /// The rule's time limit. `None` if it waits for nothing, or if its advice already calls for an operator.
    pub fn limit(self) -> Option<Limit> {
        match self.explicit_limit() {
            Some(Limit::Unlimited) => None,
            Some(limit) => Some(limit),
            None if self.resolved_by() == ResolvedBy::Muster => Some(Limit::Step),
            None => None,
        }
    }

    /// Whether the table rates the rule. `[Remark]` there declares that it is harmless, however long it lasts.
    pub fn has_explicit_severity(self) -> bool {
        self.explicit_severity().is_some()
    }

    /// The action that an operator must take: the last of several columns. `None` if no operator is needed.
    pub fn advice(self) -> Option<&'static str> {
        match self.texts() {
            [_, .., advice] if self.resolved_by() != ResolvedBy::Muster => Some(*advice),
            _ => None,
        }
    }
}

impl ResolvedBy {
    /// Looks up the rule by name. A name from another version, or of a host check, may need an operator.
    pub fn of(name: &str) -> Self {
        Rule::named(name).map_or(Self::Either, Rule::resolved_by)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl From<Rule> for Cow<'static, str> {
    fn from(rule: Rule) -> Self {
        Cow::Borrowed(rule.name())
    }
}

/// Names that were read from a file or received from another machine are plain strings.
impl PartialEq<Rule> for Cow<'_, str> {
    fn eq(&self, rule: &Rule) -> bool {
        **self == *rule.name()
    }
}

impl PartialEq<Rule> for str {
    fn eq(&self, rule: &Rule) -> bool {
        *self == *rule.name()
    }
}

impl PartialEq<Rule> for String {
    fn eq(&self, rule: &Rule) -> bool {
        **self == *rule.name()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_rules_that_need_a_person_are_told_from_the_others() {
        for (rule, needs) in [
            (Rule::QuorumLost, true),
            (Rule::K3sPortTaken, true),
            (Rule::ServerRemoved, false),
            (Rule::K3sStarting, false),
            (Rule::K3sRemoved, false),
            (Rule::GateNoServer, false),
        ] {
            assert_eq!(rule.advice().is_some(), needs, "{rule}");
        }
    }

    #[test]
    fn a_rule_that_may_need_a_person_has_advice() {
        let rules = SECTIONS.iter().flat_map(|section| section.rules);
        for rule in rules.filter(|rule| rule.resolved_by() != ResolvedBy::Muster) {
            assert!(rule.advice().is_some_and(|advice| !advice.is_empty()), "{rule}");
        }
    }

    #[test]
    fn each_rule_has_one_name_and_a_text_for_each_column() {
        let mut names = BTreeSet::new();
        for section in SECTIONS {
            for rule in section.rules {
                assert!(names.insert(rule.name()), "{rule} stands twice");
                assert_eq!(rule.texts().len(), section.columns.len(), "{rule}");
                assert_eq!((Rule::named(rule.name()), rule.section()), (Some(*rule), Some(section)));
                // The name in the code matches the name that users see.
                let joined = rule.name().split(['-', '.', '_']).collect::<String>();
                assert_eq!(format!("{rule:?}").to_lowercase(), joined);
            }
        }
        assert_eq!(Rule::named("no-such-rule"), None);
    }
}
