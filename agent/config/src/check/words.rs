//! Checks settings that take one of a few keywords, normalises the spelling of values, and suggests names for
//! `host.skip`, which lists host checks ("rows").

use anyhow::bail;
use muster_core::profile::{ROWS, Row};

use crate::keys::Key;

/// Accepts only one of the key's keywords.
pub fn keyword(key: Key, text: &str) -> anyhow::Result<String> {
    match key.keywords() {
        all if all.contains(&text) => Ok(text.to_owned()),
        [others @ .., last] => bail!("valid values are {} and {last}", others.join(", ")),
        [] => bail!("it takes no keyword"),
    }
}

/// The value in its canonical spelling.
pub fn canonical_spelling(key: Key, text: String) -> String {
    if key == Key::HostSkip {
        return muster_core::profile::row(&text.to_ascii_lowercase()).map_or(text, |row| row.name.to_owned());
    }
    if key == Key::Role && text.eq_ignore_ascii_case("worker") {
        return "agent".to_owned();
    }
    if key == Key::K3sVersion {
        return super::names::k3s_version(&text).unwrap_or(text);
    }
    if key == Key::K3sAllowChange {
        return text.to_ascii_lowercase();
    }
    // Match a keyword in any letter case. One that ends in a colon, such as `tag:`, is a prefix: the rest is kept.
    for word in key.keywords() {
        let rest = text.get(word.len()..).filter(|rest| rest.is_empty() || word.ends_with(':'));
        if let Some(rest) = rest
            && text[..word.len()].eq_ignore_ascii_case(word)
        {
            return format!("{word}{rest}");
        }
    }
    text
}

/// The row whose name is nearest to a text, as a suggestion for a misspelt `host.skip` entry.
pub fn nearest_row(text: &str) -> &'static str {
    let similarity = |row: &&Row| (strsim::normalized_damerau_levenshtein(row.name, text) * 1000.0) as u32;
    ROWS.iter().max_by_key(similarity).map_or("", |row| row.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{Value, ValueKind};
    use crate::merge::{Merged, SetBy};
    use crate::{Env, Flags, load};

    /// The message for a value from the environment.
    fn message_for(key: Key, value: &str) -> String {
        let root = tempfile::tempdir().unwrap();
        let name = key.variable();
        let env = Env::of(&[("MUSTER_TOKEN", "a-token-for-tests-only-0123456789"), (&name, value)]);
        load(root.path(), &env, &Flags::default()).map_or_else(|errors| errors.to_string(), |_| String::new())
    }

    /// The keywords that a refusal lists, as in `valid values are on and off`.
    fn listed(refusal: &str) -> Vec<String> {
        let Some((_, list)) = refusal.split_once("valid values are ") else { return Vec::new() };
        let list = list.lines().next().unwrap_or_default().replace(" and ", ", ");
        let plain = |word: &str| word.bytes().all(|byte| byte.is_ascii_lowercase() || b"-_".contains(&byte));
        let words: Vec<String> = list.split(", ").map(str::to_owned).collect();
        if words.iter().all(|word| plain(word)) { words } else { Vec::new() }
    }

    #[test]
    fn a_misspelt_row_gets_the_nearest_one() {
        assert_eq!(nearest_row("swapp"), "swap");
        assert_eq!(nearest_row("module.br-netfilter"), "module.br_netfilter");
    }

    #[test]
    fn every_word_that_a_refusal_offers_is_read_in_capitals_too() {
        let mut keys = 0;
        for &key in Key::ALL.iter().filter(|key| matches!(key.kind(), ValueKind::Text | ValueKind::List)) {
            let words = listed(&message_for(key, "?"));
            keys += usize::from(!words.is_empty());
            for word in words {
                let refused = |text: &str| message_for(key, text).contains("valid values are");
                assert_eq!(refused(&word.to_ascii_uppercase()), refused(&word), "{} = {word}", key.name());
            }
        }
        assert!(keys >= 10, "{keys} keys take one of a few words");
    }

    #[test]
    fn a_word_is_read_in_any_letter_case_and_what_stands_beside_it_is_kept() {
        for (key, text, wanted) in [
            (Key::Role, "Server", "server"),
            (Key::Founding, "NEVER", "never"),
            (Key::MetricsListen, "Off", "off"),
            (Key::MetricsListen, "[::1]:7847", "[::1]:7847"),
            (Key::DiscoveryAwsFind, "Group", "group"),
            (Key::DiscoveryAwsFind, "Tag:Role=K3s", "tag:Role=K3s"),
            (Key::DiscoveryAwsFind, "groups", "groups"),
            (Key::DatastoreKind, "PostgreSQL", "postgresql"),
            (Key::HostSkip, "Module.br_netfilter", "module.br_netfilter"),
            (Key::HostSkip, "Another.Row", "Another.Row"),
            // Letter case matters in these.
            (Key::Zone, "Server", "Server"),
            (Key::DatastoreUser, "None", "None"),
            (Key::StateDir, "/Auto", "/Auto"),
            (Key::Role, "sérver", "sérver"),
            (Key::Role, "", ""),
        ] {
            assert_eq!(canonical_spelling(key, text.to_owned()), wanted, "{} = {text}", key.name());
        }
    }

    #[test]
    fn every_source_is_read_so() {
        let mut merged = Merged::default();
        merged.set(Key::Role, Value::Text(" Agent ".to_owned()), SetBy::Flag("--role".into()));
        assert_eq!(merged.text(Key::Role), Some("agent"));
        let items = vec!["Traefik".to_owned(), "my-own".to_owned()];
        merged.set(Key::K3sDisable, Value::List(items), SetBy::Default);
        assert_eq!(merged.list(Key::K3sDisable), ["traefik", "my-own"]);
    }
}
