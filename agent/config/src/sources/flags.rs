//! The settings on the command line. Each flag is defined once, for parsing, help and the settings.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::Value as Json;

use crate::keys::{Key, Value, ValueKind};

/// Settings on the command line, above the environment and the files. There is none for a token: `ps` shows every command line to
/// everybody.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Serialize)]
#[command(next_help_heading = "Settings")]
#[serde(rename_all = "kebab-case")]
pub struct Flags {
    /// Read muster.toml and conf.d only from this directory.
    #[arg(long, global = true, value_name = "DIR")]
    #[serde(skip)]
    pub config_dir: Option<PathBuf>,
    // The other flags get their help from the table of keys: see `with_key_help`.
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub cluster: Option<String>,
    #[arg(long, global = true, value_name = "NUMBER")]
    pub servers: Option<u64>,
    #[arg(long, global = true, value_name = "ADDRESS,...", value_delimiter = ',', hide_short_help = true)]
    pub founders: Option<Vec<String>>,
    #[arg(long, global = true, value_name = "NUMBER", hide_short_help = true)]
    pub machines: Option<u64>,
    #[arg(long, global = true, value_name = "ROLE", hide_short_help = true)]
    pub role: Option<String>,
    #[arg(long, global = true, value_name = "NAME")]
    pub pool: Option<String>,
    #[arg(long, global = true, value_name = "WHEN", hide_short_help = true)]
    pub founding: Option<String>,
    #[arg(long, global = true, value_name = "ADDRESS,...", value_delimiter = ',')]
    pub seeds: Option<Vec<String>>,
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<String>,
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub node_name: Option<String>,
    #[arg(long, global = true, value_name = "ADDRESS", hide_short_help = true)]
    pub node_ip: Option<String>,
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub interface: Option<String>,
    #[arg(long, global = true, value_name = "PORT", hide_short_help = true)]
    pub gossip_port: Option<u64>,
    #[arg(long, global = true, value_name = "DIR", hide_short_help = true)]
    pub state_dir: Option<String>,
    #[arg(long, global = true, value_name = "DIR", hide_short_help = true)]
    pub run_dir: Option<String>,
    #[arg(long, global = true, value_name = "VERSION")]
    pub k3s_version: Option<String>,
    #[arg(long, global = true, value_name = "PLACE,...", value_delimiter = ',')]
    pub k3s_sources: Option<Vec<String>>,
    #[arg(long, global = true, value_name = "PLACE", hide_short_help = true)]
    pub k3s_checksums: Option<String>,
}

impl Flags {
    /// The keys that the flags set, in the order of the table of keys.
    pub fn values(&self) -> Vec<(Key, Value)> {
        // Serde names each field like its flag, so the fields can be looked up by key.
        let Ok(Json::Object(given)) = serde_json::to_value(self) else { return Vec::new() };
        let value = |key: &Key| match given.get(key.flag().trim_start_matches('-'))? {
            Json::String(path) if *key == Key::TokenFile => Some(Value::Text(complete_path(path))),
            Json::String(text) => Some(Value::Text(text.clone())),
            Json::Number(number) => number.as_u64().map(Value::Whole),
            Json::Array(items) => {
                let items: Vec<&str> = items.iter().filter_map(Json::as_str).collect();
                match (key.kind(), items.as_slice()) {
                    (ValueKind::WholeOrList, [only_item]) => Some(Value::parse_number_or_list(only_item)),
                    _ => Some(Value::List(items.into_iter().map(str::to_owned).collect())),
                }
            }
            _ => None,
        };
        Key::ALL.iter().filter_map(|key| Some((*key, value(key)?))).collect()
    }

    /// The keys that the flags set, by name.
    pub fn settings(&self) -> Vec<(&'static str, Json)> {
        self.values().into_iter().map(|(key, value)| (key.name(), value.json())).collect()
    }
}

/// A path on the command line is relative to the working directory, but a setting needs a full one.
fn complete_path(path: &str) -> String {
    match std::path::absolute(path) {
        // On Windows, a path of a node would gain a drive letter.
        Ok(full) if !Path::new(path).has_root() => full.display().to_string(),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn founders_are_a_number_or_a_list() {
        let given = |text: &str| {
            let command = Flags::augment_args(clap::Command::new("muster"));
            let flags = Flags::from_arg_matches(&command.get_matches_from(["muster", "--founders", text]));
            flags.unwrap().settings().remove(0).1
        };
        assert_eq!(given("5"), Json::from(5));
        assert_eq!(given("10.0.0.1,fd00::1"), Json::from(vec!["10.0.0.1", "fd00::1"]));
    }

    #[test]
    fn a_token_file_is_relative_to_the_working_directory() {
        let given = |path: &str| Flags { token_file: Some(path.to_owned()), ..Flags::default() }.settings();
        let here = std::env::current_dir().unwrap().join("token");

        assert_eq!(given("token"), [("token-file", Json::from(here.to_str().unwrap()))]);
        assert_eq!(given("/etc/token"), [("token-file", Json::from("/etc/token"))]);
    }

    #[test]
    fn every_flag_sets_the_key_of_its_name() {
        let command = Flags::augment_args(clap::Command::new("muster"));
        let flags: Vec<String> = command
            .get_arguments()
            .filter_map(|arg| Some(format!("--{}", arg.get_long()?)))
            .filter(|flag| flag != "--config-dir" && flag != "--help")
            .collect();
        let line = flags.iter().flat_map(|flag| [flag.clone(), "3".to_owned()]);
        let matches = command.get_matches_from(std::iter::once("muster".to_owned()).chain(line));
        let set = Flags::from_arg_matches(&matches).unwrap().values();
        assert_eq!(set.len(), flags.len());
        for (key, value) in set {
            assert!(flags.contains(&key.flag()), "{}", key.flag());
            assert!(value != Value::Table(std::collections::BTreeMap::new()));
        }
    }
}
