//! `muster config show`: the merged result with the origin of every value, secrets masked.

use muster_core::config::k3s_flags::{is_for_agents, plain_key};
use muster_core::config::pools::is_applied_through_api;
use muster_core::identity::GroupToken;
use serde::Serialize;
use serde_json::Value as Json;

use super::check::names::{is_flag, masked_url, printable_flag_prefix};
use super::keys::{Key, Value};
use super::merge::Merged;

const MASK: &str = "***";

/// One key with the value in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShownSetting {
    /// The key with its section: `k3s.version`.
    pub key: String,
    /// Its value, masked where it is or could be a secret; null when there is none.
    pub value: Json,
    /// Its origin: `file:line`, `environment NAME`, `flag --name`, `default`, or the name of the token's
    /// source.
    pub origin: String,
}

/// Every key, in the order of the table of keys.
pub(super) fn list_masked_settings(merged: &Merged) -> Vec<ShownSetting> {
    let mut rows = Vec::new();
    for &key in Key::ALL {
        let (value, origin) = match merged.get(key) {
            Some(set) => (masked_json(key, &set.value), set.origin.to_string()),
            None if key == Key::Founders => {
                let (votes, why) = default_votes(merged);
                (votes.into(), format!("default, {why}"))
            }
            None => (Json::Null, "default".into()),
        };
        rows.push(ShownSetting { key: key.name().to_owned(), value, origin });
    }
    rows
}

/// The masked row of the token, from the token and the name of its source. A worker token is labelled as such.
pub(super) fn token_row(token: Option<(&GroupToken, String)>) -> ShownSetting {
    let (value, origin) = match token {
        Some((GroupToken::Cluster(_), source)) => (MASK.into(), source),
        Some((token @ GroupToken::Worker(_), source)) => {
            (format!("{MASK} ({})", token.kind()).into(), source)
        }
        None => (Json::Null, "none".to_owned()),
    };
    ShownSetting { key: "token".to_owned(), value, origin }
}

/// Masks the secret parts of a URL, and any value that should be the path of a secret file but is not a path.
pub(super) fn masked_text(key: Key, text: &str) -> String {
    if key.names_secret_file() && !text.starts_with('/') {
        // A secret that was put in place of its path must not reach the log.
        return MASK.to_owned();
    }
    masked_url(text)
}

/// How many machines must agree to create a cluster if `founders` is not set, and how that number is derived.
fn default_votes(merged: &Merged) -> (Option<u64>, &'static str) {
    let servers = merged.whole_number(Key::Servers);
    match merged.whole_number(Key::Machines).map(|machines| machines / 2 + 1) {
        Some(majority) if servers.is_none_or(|servers| majority > servers) => {
            (Some(majority), "more than half of machines")
        }
        _ => (servers, "as many as servers"),
    }
}

pub(super) fn masked_json(key: Key, value: &Value) -> Json {
    match value {
        Value::Text(text) => masked_text(key, text).into(),
        Value::Whole(number) => (*number).into(),
        Value::List(items) => items.iter().map(|item| masked_text(key, item)).collect(),
        Value::Table(table) => Json::Object(
            table.iter().map(|(name, value)| (displayable_key(name), masked(name, value))).collect(),
        ),
    }
}

/// A k3s key for display. An invalid one is cut before anything that could be a value.
pub fn displayable_key(name: &str) -> String {
    // A pool's entry is `<pool>.labels` or `<pool>.taints` (applied through the API), or `<pool>.<agent flag>`.
    let is_pool_key = |key: &str| is_applied_through_api(key) || is_for_agents(plain_key(key));
    let is_pool_entry = name.split_once('.').is_some_and(|(pool, key)| is_flag(pool) && is_pool_key(key));
    if is_flag(plain_key(name)) || is_pool_entry { name.to_owned() } else { printable_flag_prefix(name) }
}

/// Masks the value of a k3s flag that may hold a secret (`etcd-s3-secret-key`, a VPN's join key, a proxy's
/// password), or that has such an argument (`kube-apiserver-arg = ["oidc-client-secret=..."]`).
pub(super) fn masked(name: &str, value: &Json) -> Json {
    // In a pool's key, `<pool>.<flag>`, only the flag matters. Labels and taints are never secret.
    let name = match name.split_once('.') {
        Some((_, key)) if is_applied_through_api(key) => return value.clone(),
        Some((_, flag)) if is_for_agents(plain_key(flag)) => flag,
        _ => name,
    };
    // `secrets-encryption = true` reveals no secret.
    let may_be_secret = !matches!(value, Json::Bool(_) | Json::Null);
    if may_be_secret && suggests_secret(name) {
        return MASK.into();
    }
    match value {
        Json::String(text) => masked_arguments(text).into(),
        // An item has no name, so only its content can show that it is a secret.
        Json::Array(items) => items.iter().map(|item| masked("", item)).collect(),
        Json::Object(table) => {
            Json::Object(table.iter().map(|(name, value)| (name.clone(), masked(name, value))).collect())
        }
        other => other.clone(),
    }
}

/// If any argument in `a=1,b=2` may be a secret, masks everything after the first `=`.
fn masked_arguments(text: &str) -> String {
    let mut arguments = text.split(',').filter_map(|argument| argument.split_once('='));
    let has_secret = arguments.any(|(name, _)| suggests_secret(name));
    match text.split_once('=') {
        Some((first_name, _)) if has_secret => format!("{}={MASK}", masked_url(first_name)),
        _ => masked_url(text),
    }
}

fn suggests_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words = ["token", "secret", "pass", "key", "auth", "credential", "endpoint", "env"];
    words.iter().any(|word| name.contains(word))
}

/// Escapes control characters as Rust does, to keep a text on one line.
pub(super) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() { out.extend(c.escape_default()) } else { out.push(c) }
    }
    out
}

/// The rows as a table for people: key, value, origin.
pub fn table(rows: &[ShownSetting]) -> String {
    let value = |row: &ShownSetting| match &row.value {
        Json::Null => "-".to_owned(),
        Json::String(text) => text.clone(),
        Json::Array(items) => {
            items.iter().map(|item| item.as_str().unwrap_or("?")).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    };
    let head = ["KEY", "VALUE", "ORIGIN"].map(str::to_owned);
    let rows = rows.iter().map(|row| [row.key.clone(), escaped(&value(row)), escaped(&row.origin)]);
    let rows: Vec<[String; 3]> = std::iter::once(head).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0).min(60);
    let key_width = width(0);
    let value_width = width(1);
    rows.iter()
        .map(|[key, value, origin]| format!("{key:key_width$}  {value:value_width$}  {origin}\n"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_in_place_of_its_files_path_is_masked() {
        const SECRET_FILES: [&str; 5] =
            ["token-file", "password-file", "secret-file", "key-file", "credentials-file"];
        let is_secret_file = |key: &&Key| SECRET_FILES.iter().any(|suffix| key.name().ends_with(suffix));

        for key in Key::ALL.iter().filter(is_secret_file) {
            assert_eq!(masked_text(*key, "the secret itself"), MASK, "{}", key.name());
            assert_eq!(masked_text(*key, "/etc/muster/file"), "/etc/muster/file");
        }
    }
}
