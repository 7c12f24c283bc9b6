//! The setting `healing.wait-for`: what must be true of Kubernetes objects before the next planned step.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde_json::Value;

use crate::types::shorten;

const MAX_VALUE_CHARS: usize = 60;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitSettings {
    pub requirements: Vec<Requirement>,
    /// How long they may be unmet before an operator is called.
    pub limit: Duration,
}

impl Default for WaitSettings {
    fn default() -> Self {
        Self { requirements: Vec::new(), limit: Duration::from_secs(1_800) }
    }
}

/// One entry: `RESOURCE[/NAME] [-n NAMESPACE] [-l SELECTOR] TEST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    /// The entry as it was written.
    text: String,
    pub plural: String,
    /// Empty for the core group.
    pub group: String,
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub selector: Option<String>,
    test: Test,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Test {
    Condition { kind: String, status: String },
    Equal(Field, Operand),
    Unequal(Field, Operand),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operand {
    Text(String),
    Field(Field),
}

/// A path such as `.status.phase`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Field(String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequirement {
    #[error("begin with a resource as kubectl api-resources -o name prints it, such as volumes.longhorn.io")]
    Resource,
    #[error("the options are -n NAMESPACE and -l SELECTOR, each once, and -l does not go with a name")]
    Options,
    #[error("end with one test, such as condition=Ready or .status.robustness!=degraded")]
    Test,
    #[error("Secrets cannot be tested, because Muster's messages would show their content")]
    Secrets,
}

impl FromStr for Requirement {
    type Err = InvalidRequirement;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (target, mut rest) = split_word(text.trim());
        let (resource, name) =
            target.split_once('/').map_or((target, None), |(kind, name)| (kind, Some(name)));
        if !is_name(resource) || name.is_some_and(|name| !is_name(name)) {
            return Err(InvalidRequirement::Resource);
        }
        if resource == "secrets" {
            return Err(InvalidRequirement::Secrets);
        }

        let mut namespace = None;
        let mut selector = None;
        while rest.starts_with('-') {
            let (option, after_option) = split_word(rest);
            let (value, after_value) = split_word(after_option);
            match option {
                "-n" if namespace.is_none() && is_name(value) => namespace = Some(value.to_owned()),
                "-l" if selector.is_none() && name.is_none() => selector = Some(value.to_owned()),
                _ => return Err(InvalidRequirement::Options),
            }
            rest = after_value;
        }

        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        Ok(Self {
            text: text.trim().to_owned(),
            plural: plural.to_owned(),
            group: group.to_owned(),
            name: name.map(str::to_owned),
            namespace,
            selector,
            test: Test::parse(rest).ok_or(InvalidRequirement::Test)?,
        })
    }
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_once(' ').map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

fn is_name(text: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    text.split('.').all(|part| part.starts_with(is_plain) && part.chars().all(|c| is_plain(c) || c == '-'))
}

impl fmt::Display for Requirement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

impl Requirement {
    /// How the object fails the test, as in `has no .status.phase`. `None` if it passes.
    pub fn find_failure(&self, object: &Value) -> Option<String> {
        self.test.check(object).err()
    }
}

impl Test {
    fn parse(text: &str) -> Option<Self> {
        if let Some(condition) = text.strip_prefix("condition=") {
            let (kind, status) = condition.split_once('=').unwrap_or((condition, "True"));
            let is_status = ["True", "False"].iter().any(|known| known.eq_ignore_ascii_case(status));
            let is_kind = !kind.is_empty() && !kind.contains([' ', '!']);
            return (is_kind && is_status)
                .then(|| Self::Condition { kind: kind.into(), status: status.into() });
        }

        // A text that no object has would make `!=` true for ever, so likely slips are refused.
        let (left, right) = text.split_once('=')?;
        if right.is_empty()
            || right.starts_with(' ')
            || right.contains(['=', '"', '\''])
            || right.contains(" -")
        {
            return None;
        }
        let operand = if right.starts_with('.') {
            Operand::Field(Field::parse(right)?)
        } else {
            Operand::Text(right.into())
        };
        Some(match left.strip_suffix('!') {
            Some(left) => Self::Unequal(Field::parse(left)?, operand),
            None => Self::Equal(Field::parse(left)?, operand),
        })
    }

    fn check(&self, object: &Value) -> Result<(), String> {
        let (field, operand) = match self {
            Self::Condition { kind, status } => return check_condition(object, kind, status),
            Self::Equal(field, operand) | Self::Unequal(field, operand) => (field, operand),
        };
        let found = field.read(object)?;
        let other = match operand {
            Operand::Text(text) => text.clone(),
            Operand::Field(other) => other.read(object)?,
        };
        if (found == other) == matches!(self, Self::Equal(..)) {
            return Ok(());
        }
        Err(format!("has {}={}", field.0, shorten(&found, MAX_VALUE_CHARS)))
    }
}

/// As in `kubectl wait`, letter case is ignored, and a condition counts only for the object's present generation.
fn check_condition(object: &Value, kind: &str, status: &str) -> Result<(), String> {
    let is = |value: &Value, text: &str| value.as_str().is_some_and(|value| value.eq_ignore_ascii_case(text));
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let Some(condition) = conditions.find(|condition| is(&condition["type"], kind)) else {
        return Err(format!("has no condition {kind}"));
    };

    let observed =
        condition["observedGeneration"].as_i64().or(object["status"]["observedGeneration"].as_i64());
    if observed.zip(object["metadata"]["generation"].as_i64()).is_some_and(|(observed, now)| observed < now) {
        return Err(format!("has changed since its condition {kind} was set"));
    }
    if is(&condition["status"], status) {
        return Ok(());
    }
    Err(format!("has {kind}={}", shorten(condition["status"].as_str().unwrap_or_default(), MAX_VALUE_CHARS)))
}

impl Field {
    fn parse(text: &str) -> Option<Self> {
        let is_key =
            |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        text.strip_prefix('.')?.split('.').all(is_key).then(|| Self(text.to_owned()))
    }

    /// A field without a plain value is unknown, so it is neither equal nor unequal to anything.
    fn read(&self, object: &Value) -> Result<String, String> {
        match object.pointer(&self.0.replace('.', "/")) {
            Some(Value::String(text)) => Ok(text.clone()),
            Some(value @ (Value::Number(_) | Value::Bool(_))) => Ok(value.to_string()),
            _ => Err(format!("has no value at {}", self.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn find_failure(test: &str, object: &Value) -> Option<String> {
        format!("things.example.com {test}").parse::<Requirement>().unwrap().find_failure(object)
    }

    #[test]
    fn an_entry_selects_objects_as_kubectl_does() {
        let all: Requirement =
            "clusters.postgresql.cnpg.io  -l a=b,c -n shop condition=Ready".parse().unwrap();
        assert_eq!((&*all.plural, &*all.group), ("clusters", "postgresql.cnpg.io"));
        assert_eq!((all.namespace.as_deref(), all.selector.as_deref()), (Some("shop"), Some("a=b,c")));

        let one: Requirement = "nodes/node1.lan .spec.podCIDR!=none".parse().unwrap();
        assert_eq!((&*one.plural, &*one.group, one.name.as_deref()), ("nodes", "", Some("node1.lan")));
    }

    #[test]
    fn a_slip_is_refused() {
        use InvalidRequirement::{Options, Resource, Secrets, Test};
        for (text, expected) in [
            ("", Resource),
            ("Volume condition=Ready", Resource),
            ("pods/.. condition=Ready", Resource),
            ("secrets. .data.key=a", Resource),
            ("secrets/key -n shop .data.key=a", Secrets),
            ("pods -A condition=Ready", Options),
            ("pods/a -l b condition=Ready", Options),
            ("pods", Test),
            ("pods status.phase=Running", Test),
            ("pods .status.phase==Running", Test),
            ("pods .status.phase != Failed", Test),
            ("pods .status.phase!='Failed'", Test),
            ("pods .status.phase!=Failed -n shop", Test),
            ("pods condition=Ready!=False", Test),
            ("pods condition=Ready=Unknown", Test),
        ] {
            assert_eq!(text.parse::<Requirement>(), Err(expected), "{text}");
        }
    }

    #[test]
    fn fields_are_compared_and_a_missing_one_passes_no_test() {
        let object = json!({ "spec": { "wanted": 3 }, "status": { "ready": 2, "phase": "In good state" } });
        for (test, failure) in [
            (".status.phase=In good state", None),
            (".status.ready=2", None),
            (".status.ready!=.spec.wanted", None),
            (".status.ready=.spec.wanted", Some("has .status.ready=2")),
            (".status.phase!=In good state", Some("has .status.phase=In good state")),
            (".status.health!=bad", Some("has no value at .status.health")),
            (".status!=bad", Some("has no value at .status")),
            (".spec.wanted!=.status.running", Some("has no value at .status.running")),
        ] {
            assert_eq!(find_failure(test, &object).as_deref(), failure, "{test}");
        }
    }

    #[test]
    fn a_condition_must_be_there_and_up_to_date() {
        let mut object = json!({
            "metadata": { "generation": 2 },
            "status": { "conditions": [{ "type": "Ready", "status": "True", "observedGeneration": 2 }] },
        });
        assert_eq!(find_failure("condition=ready", &object), None);
        assert_eq!(find_failure("condition=Ready=False", &object).unwrap(), "has Ready=True");
        assert_eq!(find_failure("condition=Failed=False", &object).unwrap(), "has no condition Failed");

        object["metadata"]["generation"] = json!(3);
        assert!(find_failure("condition=Ready", &object).unwrap().starts_with("has changed"));
    }
}
