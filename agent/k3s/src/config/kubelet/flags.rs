//! Parses the flags that k3s passes to the kubelet, and maps them to fields of the kubelet's configuration.

use muster_config::{argument_name, items};
use serde_json::{Map, Value};

use super::merge_patch;
use crate::Paths;
use crate::config::config_file::{is_false, read_mapping};
use crate::config::extra_files::text_for_k3s;
use crate::config::own::drop_ins;

const KEY: &str = "kubelet-arg";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Text,
    Number,
    Switch,
    List,
    /// Names and values, with this sign between them.
    Pairs(char),
    /// Feature gates: the only flag that is merged into the configuration files' value instead of replacing it.
    Gates,
}

/// (flag, configuration field, syntax) of each flag that affects a Muster default or the machine's capacity.
const FIELDS: [(&str, &str, Syntax); 8] = [
    ("enforce-node-allocatable", "enforceNodeAllocatable", Syntax::List),
    ("eviction-hard", "evictionHard", Syntax::Pairs('<')),
    ("fail-cgroupv1", "failCgroupV1", Syntax::Switch),
    ("feature-gates", "featureGates", Syntax::Gates),
    ("kube-reserved", "kubeReserved", Syntax::Pairs('=')),
    ("max-pods", "maxPods", Syntax::Number),
    ("provider-id", "providerID", Syntax::Text),
    ("system-reserved", "systemReserved", Syntax::Pairs('=')),
];

/// The kubelet's flags as (name, value), in command-line order.
#[derive(Clone)]
pub struct KubeletFlags(Vec<(String, String)>);

impl KubeletFlags {
    pub fn read(paths: &Paths) -> anyhow::Result<Self> {
        let text = text_for_k3s(&paths.config()).into_result()?.unwrap_or_default();
        Ok(Self::with_drop_ins(read_mapping(&text)?.get(KEY), paths))
    }

    /// The flags that result from `configured`, the `kubelet-arg` of `config.yaml`, and from k3s's drop-ins.
    pub fn with_drop_ins(configured: Option<&Value>, paths: &Paths) -> Self {
        let files = drop_ins(paths);
        let mut lists = Vec::from_iter(configured);
        for file in &files {
            let Some(list) = file.keys.get(KEY) else { continue };
            if !file.appends(KEY) {
                lists.clear();
            }
            lists.push(list);
        }

        Self::parse(lists.into_iter().flat_map(items).filter_map(Value::as_str))
    }

    fn parse<'a>(mut arguments: impl Iterator<Item = &'a str>) -> Self {
        let mut flags = Vec::new();
        while let Some(argument) = arguments.next() {
            let name = argument_name(argument);
            let value = match argument.split_once('=') {
                Some((_, value)) => value,
                None if name == "config" || name == "config-dir" => arguments.next().unwrap_or_default(),
                None => {
                    // A flag without `=` is a switch. k3s nevertheless consumes the next argument, and drops it.
                    arguments.next();
                    "true"
                }
            };
            flags.push((name, value.to_owned()));
        }
        Self(flags)
    }

    fn list_values(&self, flag: &str) -> Vec<&str> {
        self.0.iter().filter(|(name, _)| name == flag).map(|(_, value)| value.as_str()).collect()
    }

    pub fn last_value(&self, flag: &str) -> Option<&str> {
        self.list_values(flag).pop()
    }

    pub(super) fn apply_to(&self, fields: &mut Value) {
        for (flag, field, syntax) in FIELDS {
            let Some(value) = parse_values(&self.list_values(flag), syntax) else { continue };
            if syntax == Syntax::Gates {
                merge_patch(&mut fields[field], value);
            } else {
                fields[field] = value;
            }
        }
    }
}

/// Parses all values of one flag. Repeated lists and pairs accumulate; for other flags the last value wins.
fn parse_values(values: &[&str], syntax: Syntax) -> Option<Value> {
    let last = *values.last()?;
    let parts = values.iter().flat_map(|value| value.split(',')).filter(|part| !part.is_empty());

    Some(match syntax {
        Syntax::Text => last.into(),
        Syntax::Number => last.parse::<i64>().ok()?.into(),
        Syntax::Switch => parse_switch(last),
        Syntax::List => parts.collect(),
        Syntax::Pairs(sign) => parse_pairs(parts, sign, Value::from),
        Syntax::Gates => parse_pairs(parts, '=', parse_switch),
    })
}

fn parse_switch(text: &str) -> Value {
    Value::Bool(!is_false(&text.into()))
}

fn parse_pairs<'a>(parts: impl Iterator<Item = &'a str>, sign: char, parse: fn(&'a str) -> Value) -> Value {
    let mut pairs = Map::new();
    for (name, value) in parts.filter_map(|part| part.split_once(sign)) {
        pairs.insert(name.trim().to_owned(), parse(value.trim()));
    }
    pairs.into()
}
