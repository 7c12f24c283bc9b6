//! Parses one TOML file of settings. Every key is optional, unknown keys are errors, and each value keeps its line
//! number for messages.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail};
use serde_json::Value as Json;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::syntax;
use crate::keys::{Key, Value, ValueKind};
use crate::merge::{Fragment, SetBy};
use crate::problem::{ConfigError, MAX_PROBLEMS};

/// Keys that people use for a secret in plain text, each with the safe alternative.
const INLINE_SECRETS: [(&str, &str); 5] = [
    ("token", CLUSTER_TOKEN_HINT),
    ("previous-token", "put it in a file of mode 0600 and name that file as `previous-token-file`"),
    ("k3s.token", "put it in a file of mode 0600 and name that file as `k3s.token-file`"),
    ("k3s.agent-token", "put it in a file of mode 0600 and name that file as `k3s.agent-token-file`"),
    ("k3s.server-token", "put it in a file of mode 0600 and name that file as `k3s.token-file`"),
];

pub const CLUSTER_TOKEN_HINT: &str = "put it in a file of mode 0600 and name that file as `token-file`, or give it as systemd credential `muster.token` or in \
     the environment variable MUSTER_TOKEN";

/// Parses one file's text. Of several problems, it returns the one that comes first in the file.
pub fn parse(path: &Path, text: &str) -> Result<Fragment, ConfigError> {
    let reader = Reader { path, text };
    let document = DeTable::parse(text).map_err(|error| {
        let start = error.span().map_or(text.len(), |span| span.start);
        let message = syntax::explain(text, start, error.message());
        ConfigError::Syntax { place: reader.place(start), message }
    })?;
    let mut fragment = Fragment::new();
    let mut problems = Vec::new();
    let top_level = "";
    reader.read_section(top_level, document.get_ref(), &mut fragment, &mut problems);
    match problems.into_iter().min_by_key(|(start, _)| *start) {
        Some((_, problem)) => Err(problem),
        None => Ok(fragment),
    }
}

/// The hint for a secret that was written in the clear under this key.
pub fn inline_secret(key: &str) -> Option<&'static str> {
    let key = key.to_ascii_lowercase().replace('_', "-");
    INLINE_SECRETS.iter().find(|(name, _)| *name == key).map(|(_, hint)| *hint)
}

/// Suggests a replacement for an unknown key.
pub fn unknown_hint(key: &str) -> String {
    if key.rsplit('.').next() == Some("files") {
        return "`files` belongs before the first section of a description, which you give to muster up --settings, \
                muster user-data --settings or muster config apply"
            .to_owned();
    }
    let name = key.strip_prefix("k3s.").unwrap_or(key);
    if muster_core::config::k3s_flags::list_operator_flags().any(|flag| flag == name) {
        let tables = if muster_core::config::k3s_flags::is_for_agents(name) {
            "[k3s.server-config] and [k3s.agent-config]"
        } else {
            "[k3s.server-config]"
        };
        return format!("k3s has this key itself. Write it under {tables}");
    }
    if let Some(name) = Key::nearest(key) {
        return format!("did you mean `{name}`?");
    }
    let section_of =
        |name: &str| name.rsplit_once('.').map_or(String::new(), |(section, _)| section.to_owned());
    let section = section_of(key);
    let names: Vec<&str> =
        Key::ALL.iter().map(|key| key.name()).filter(|name| section_of(name) == section).collect();
    format!("known are {}", names.join(", "))
}

struct Reader<'a> {
    path: &'a Path,
    text: &'a str,
}

/// Each problem with its byte offset in the file.
type Problems = Vec<(usize, ConfigError)>;

impl Reader<'_> {
    fn line(&self, start: usize) -> usize {
        self.text.as_bytes()[..start.min(self.text.len())].iter().filter(|&&c| c == b'\n').count() + 1
    }

    fn place(&self, start: usize) -> SetBy {
        SetBy::File { path: self.path.to_owned(), line: self.line(start) }
    }

    /// Adds the keys of a section and its subsections to `into`. `section` is empty at the top level.
    fn read_section(&self, section: &str, table: &DeTable<'_>, into: &mut Fragment, problems: &mut Problems) {
        for (name, value) in table {
            if problems.len() >= MAX_PROBLEMS {
                return;
            }
            let start = name.span().start;
            let full_name = match section {
                "" => name.get_ref().to_string(),
                section => format!("{section}.{}", name.get_ref()),
            };
            if Key::is_section(&full_name)
                && let DeValue::Table(inner) = value.get_ref()
            {
                self.read_section(&full_name, inner, into, problems);
                continue;
            }
            match read_setting(full_name, value.get_ref(), self.place(start)) {
                Ok((key, value)) => _ = into.insert(key, (value, self.line(start))),
                Err(problem) => problems.push((start, problem)),
            }
        }
    }
}

/// Looks up the key with this full name, and converts its value.
fn read_setting(name: String, value: &DeValue<'_>, place: SetBy) -> Result<(Key, Value), ConfigError> {
    if Key::is_section(&name) {
        let wanted = "a section".to_owned();
        return Err(ConfigError::Kind { place, key: name, wanted, found: describe_type(value) });
    }
    let Some(key) = Key::named(&name) else {
        return Err(match inline_secret(&name) {
            Some(hint) => ConfigError::InlineSecret { place, key: name, hint },
            None => ConfigError::UnknownKey { place, hint: unknown_hint(&name), key: name },
        });
    };

    match value_of_kind(key.kind(), value) {
        Ok(Value::Table(pools)) if key == Key::Pools => Ok((key, Value::Table(flatten_pools(pools)))),
        Ok(value) => Ok((key, value)),
        Err(found) => {
            let wanted = format!("{}, such as {}", key.kind().describe(), syntax::example(key));
            Err(ConfigError::Kind { place, key: name, wanted, found: found.to_string() })
        }
    }
}

/// Converts a TOML value to the kind that its key takes. The error names the kind that was found, but never quotes
/// the value, which may be a secret.
fn value_of_kind(kind: ValueKind, value: &DeValue<'_>) -> anyhow::Result<Value> {
    let text = |item: &Spanned<DeValue<'_>>| match item.get_ref() {
        DeValue::String(text) => Ok(text.to_string()),
        other => bail!("a list with {} in it", describe_type(other)),
    };
    Ok(match (kind, value) {
        (ValueKind::Text, DeValue::String(text)) => Value::Text(text.to_string()),
        // A date needs no quotes in TOML.
        (ValueKind::Text, DeValue::Datetime(moment)) => Value::Text(moment.to_string()),
        (ValueKind::Whole | ValueKind::WholeOrList, DeValue::Integer(number)) => {
            let number = u64::from_str_radix(number.as_str(), number.radix());
            Value::Whole(number.context("a number below zero or too large")?)
        }
        (ValueKind::List | ValueKind::WholeOrList, DeValue::Array(items)) => {
            Value::List(items.iter().map(text).collect::<anyhow::Result<_>>()?)
        }
        (ValueKind::Table, DeValue::Table(table)) => Value::Table(entries(table)?),
        (_, other) => bail!(describe_type(other)),
    })
}

/// Flattens the node pools to one entry for each key, such as `gpu.labels`. An empty pool gets an empty list of
/// labels, so that it is not lost.
fn flatten_pools(pools: BTreeMap<String, Json>) -> BTreeMap<String, Json> {
    let mut flat = BTreeMap::new();
    for (pool, section) in pools {
        match section {
            Json::Object(keys) if keys.is_empty() => {
                _ = flat.insert(format!("{pool}.labels"), Json::Array(Vec::new()))
            }
            Json::Object(keys) => {
                flat.extend(keys.into_iter().map(|(key, value)| (format!("{pool}.{key}"), value)))
            }
            // Already flat, as in the settings that a joining machine receives.
            entry => _ = flat.insert(pool, entry),
        }
    }
    flat
}

fn entries<T: FromIterator<(String, Json)>>(table: &DeTable<'_>) -> anyhow::Result<T> {
    table.iter().map(|(name, value)| Ok((name.get_ref().to_string(), json(value)?))).collect()
}

fn json(value: &Spanned<DeValue<'_>>) -> anyhow::Result<Json> {
    Ok(match value.get_ref() {
        DeValue::String(text) => Json::String(text.to_string()),
        DeValue::Boolean(flag) => Json::Bool(*flag),
        DeValue::Integer(number) => {
            let number = i64::from_str_radix(number.as_str(), number.radix());
            number.context("a number that is too large in it")?.into()
        }
        DeValue::Float(number) => {
            let number = number.as_str().parse().ok().and_then(serde_json::Number::from_f64);
            Json::Number(number.context("a number that is not finite in it")?)
        }
        DeValue::Datetime(moment) => Json::String(moment.to_string()),
        DeValue::Array(items) => Json::Array(items.iter().map(json).collect::<Result<_, _>>()?),
        DeValue::Table(table) => Json::Object(entries(table)?),
    })
}

fn describe_type(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(_) => "text in quotes",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a fraction",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a section",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        parse(Path::new("/etc/muster/muster.toml"), text)
            .map(|fragment| fragment.len())
            .expect_err("a refusal")
            .line()
    }

    #[test]
    fn a_misspelt_key_in_every_section_names_file_line_and_neighbour() {
        for (text, wanted) in [
            ("cluster = \"a\"\nsevrers = 3\n", "2: unknown key `sevrers`; did you mean `servers`?"),
            ("\n[k3s]\nverison = \"x\"", "3: unknown key `k3s.verison`; did you mean `k3s.version`?"),
            ("k3s.verison = \"x\"", "1: unknown key `k3s.verison`; did you mean `k3s.version`?"),
            ("[host]\n\nskips = []", "3: unknown key `host.skips`; did you mean `host.skip`?"),
            (
                "[k3s]\ndisable-cloud-controller = true",
                "2: unknown key `k3s.disable-cloud-controller`; k3s has this key itself. Write it under [k3s.server-config]",
            ),
            ("[api]\nadresses = []", "2: unknown key `api.adresses`; did you mean `api.addresses`?"),
            (
                "[timing]\ngossip-interval = 5",
                "2: unknown key `timing.gossip-interval`; did you mean `timing.gossip-interval-ms`?",
            ),
            ("[k3ss]\nversion = \"x\"", "1: unknown key `k3ss`; did you mean `k3s`?"),
            (
                "[api]\ncolour = 1",
                "2: unknown key `api.colour`; known are api.addresses, api.floating-address",
            ),
        ] {
            assert_eq!(refusal(text), format!("/etc/muster/muster.toml:{wanted}"));
        }
    }

    #[test]
    fn a_value_of_another_kind_is_refused_without_quoting_it() {
        for (text, wanted) in [
            (
                "servers = \"three\"",
                "1: `servers` must be a whole number, such as 3. Here it is text in quotes",
            ),
            (
                "servers = -3",
                "1: `servers` must be a whole number, such as 3. Here it is a number below zero or too large",
            ),
            (
                "seeds = [\n\"a\",\n1]",
                "1: `seeds` must be a list of texts, such as [\"ONE\", \"TWO\"]. Here it is a list with a whole number in it",
            ),
            (
                "cluster = true",
                "1: `cluster` must be text in quotes, such as \"muster\". Here it is true or false",
            ),
            ("k3s = \"v1.33.1+k3s1\"", "1: `k3s` must be a section. Here it is text in quotes"),
            (
                "[k3s]\nserver-config = []",
                "2: `k3s.server-config` must be a section, such as {}. Here it is a list",
            ),
            (
                "[cluster]\nname = \"a\"",
                "1: `cluster` must be text in quotes, such as \"muster\". Here it is a section",
            ),
        ] {
            assert_eq!(refusal(text), format!("/etc/muster/muster.toml:{wanted}"));
        }
    }

    #[test]
    fn a_half_written_file_is_one_line_with_its_line() {
        for (text, wanted) in [
            ("cluster = \"lab\"\nservers =", "2: `servers` has no value"),
            ("cluster = \"lab\"\nseeds = [\"10.0.0.1\",", "2: the list of `seeds` has no ]"),
            ("cluster = \"la", "1: the text has no \" at its end"),
            ("[k3s", "1: the name of a section must be in brackets"),
            ("cluster = \"a\"\ncluster = \"b\"\n", "2: `cluster` is set twice"),
            ("a = 1\n\nthis is not toml", "3: a key and its value have ="),
        ] {
            let said = refusal(text);
            assert!(said.starts_with(&format!("/etc/muster/muster.toml:{wanted}")), "{said}");
            assert!(!said.contains('\n'), "{said}");
        }
    }

    #[test]
    fn the_first_problem_of_a_file_is_the_one_told() {
        assert!(refusal("\nzzz = 1\naaa = 1\n[k3s]\nbbb = 1").starts_with("/etc/muster/muster.toml:2: "));
    }

    #[test]
    fn a_secret_in_the_clear_is_refused_with_what_to_do_and_never_quoted() {
        const CANARY: &str = "canary-0123456789abcdef";
        for text in [
            format!("token = \"{CANARY}\""),
            format!("token = [\"{CANARY}\"]"),
            format!("previous-token = \"{CANARY}\""),
            format!("[k3s]\ntoken = \"{CANARY}\""),
            format!("[k3s]\nagent-token = \"{CANARY}\""),
            format!("[k3s]\nserver_token = \"{CANARY}\""),
            format!("tokn = \"{CANARY}\""),
            format!("token = \"{CANARY}"),
            format!("token = {CANARY}"),
            format!("token-file = [\"{CANARY}\"]"),
            format!("token = \"{CANARY}\" \"{CANARY}\""),
            format!("token = \"{CANARY}\"\ntoken = \"{CANARY}\""),
            format!("token = \"\\{CANARY}\""),
        ] {
            let error = parse(Path::new("/etc/muster/muster.toml"), &text).err().expect("a refusal");
            assert!(!format!("{} {error:?}", error.line()).contains(CANARY), "{error:?}");
        }
        assert_eq!(
            refusal("[k3s]\nagent-token = \"x\""),
            "/etc/muster/muster.toml:2: a secret does not belong there: `k3s.agent-token`; put it in a file of mode 0600 and name \
             that file as `k3s.agent-token-file`"
        );
        assert!(refusal("token = \"x\"").contains("`token-file`"));
    }

    #[test]
    fn values_arrive_in_their_kinds_with_their_lines() {
        let text = "servers = 0x5\nseeds = [\n  \"a\",\n  \"b\",\n]\n[k3s.server-config]\nnode-label = [\"a=b\"]\nv = 1_0\n";
        let fragment = parse(Path::new("f"), text).expect("a fragment");
        assert!(fragment[&Key::Servers] == (Value::Whole(5), 1));
        assert!(fragment[&Key::Seeds] == (Value::List(vec!["a".into(), "b".into()]), 2));
        let (table, line) = &fragment[&Key::K3sServerConfig];
        assert_eq!(*line, 6);
        let Value::Table(table) = table else { panic!("not a table") };
        assert_eq!(serde_json::to_string(table).unwrap(), r#"{"node-label":["a=b"],"v":10}"#);
    }
}
