//! Removes secrets from text that leaves the machine: those that Muster can find here, and anything that
//! looks like one.

use std::path::{Path, PathBuf};

use serde_json::Value as Json;

use crate::config::token::next_token_file;
use crate::config::{Env, ExplicitSetting, Flags, explicit_settings, load};
use crate::edge::fs;
use crate::k3s::config::spec::Passwords;
use crate::types::Secret;

const MASK: &str = "***";
/// A shorter text would match ordinary words.
const SHORTEST_SECRET: usize = 4;
/// How the names of secret values end, as in `password=...` or `--token ...`.
const SECRET_NAMES: [&str; 9] =
    ["token", "password", "passwd", "secret", "-key", "_key", "joinkey", "signature", "credential"];

/// The secrets of one machine.
pub(crate) struct Redactor(Vec<Secret>);

impl Redactor {
    /// Collects the secrets, even from a configuration that has errors. `root` is `/`, except in tests.
    pub(crate) fn of_machine(root: &Path, env: &Env, flags: &Flags) -> Self {
        let settings = explicit_settings(root, env, flags);
        let beneath = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));
        let directory = |key: &str, default: &str| {
            let set =
                settings.iter().find(|setting| setting.key == key).and_then(|setting| setting.value.as_str());
            beneath(Path::new(set.unwrap_or(default)))
        };
        let (state_dir, data_dir) =
            (directory("state-dir", "/var/lib/muster"), directory("k3s.data-dir", "/var/lib/rancher/k3s"));
        let mut files: Vec<PathBuf> =
            settings.iter().filter_map(ExplicitSetting::secret_file).map(beneath).collect();
        files.extend([
            state_dir.join("token"),
            data_dir.join("server/token"),
            data_dir.join("server/agent-token"),
        ]);
        let fixed = [
            "muster/token",
            "credstore/muster.token",
            "rancher/node/password",
            "rancher/k3s/muster-server-token",
            "rancher/k3s/muster-agent-token",
        ];
        files.extend(fixed.map(|path| root.join("etc").join(path)));

        let mut found: Vec<String> = files
            .iter()
            .filter_map(|path| fs::read_text(path).ok()?)
            .flat_map(|text| in_file(&text))
            .collect();
        found.extend(settings.iter().flat_map(in_setting));
        let mut secrets: Vec<Secret> = found.into_iter().map(Secret::new).collect();
        secrets.extend(next_token_file::read(&state_dir).map(|next| next.token));
        if let Ok(loaded) = load(root, env, flags) {
            let (own, passwords) = (&loaded.settings, Passwords::of(&loaded.settings));
            secrets.extend([passwords.server, passwords.agent]);
            secrets.extend(own.token.cluster().cloned());
            secrets.extend(own.cluster_keys().map(|keys| Secret::new(keys.worker_token.expose().to_owned())));
        }
        secrets.retain(|secret| secret.expose().len() >= SHORTEST_SECRET);
        // One secret may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.expose().len()));
        Self(secrets)
    }

    pub(crate) fn redact(&self, text: &str) -> String {
        let text = without_private_keys(text);
        let text = self.0.iter().fold(text, |text, secret| text.replace(secret.expose(), MASK));
        without_secret_words(&text)
    }
}

/// Each line of a secret file, and its last part: the value of `name = value`, or the password of a k3s
/// token.
fn in_file(text: &str) -> Vec<String> {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['[', '#']) && !line.starts_with("-----"));
    let parts = |line: &str| {
        let value = line.split_once('=').map(|(_, value)| value);
        let parts = [Some(line), value, line.rsplit(':').next()].into_iter().flatten();
        parts.map(|part| part.trim().trim_matches(['"', '\'']).to_owned()).collect::<Vec<_>>()
    };
    lines.flat_map(parts).collect()
}

/// The parts of a value that `muster config show` hides.
fn in_setting(setting: &ExplicitSetting) -> Vec<String> {
    fn texts(value: &Json) -> Vec<&str> {
        match value {
            Json::String(text) => vec![text],
            Json::Array(items) => items.iter().flat_map(texts).collect(),
            Json::Object(table) => table.values().flat_map(texts).collect(),
            _ => Vec::new(),
        }
    }
    let shown = texts(&setting.masked).join(" ");
    let parts = texts(&setting.value)
        .into_iter()
        .flat_map(|text| text.split(['=', ',', ':', '@', '/', '?', '&']).chain([text]));
    parts.filter(|part| !shown.contains(part)).map(str::to_owned).collect()
}

fn without_private_keys(text: &str) -> String {
    let (mut kept, mut inside) = (Vec::new(), false);
    for part in text.split("PRIVATE KEY-----") {
        // The end of a journal may begin or end within a key.
        let is_labelled = |word: &str| {
            part.rsplit_once("-----").is_some_and(|(_, label)| label.starts_with(word) && label.len() < 20)
        };
        kept.push(if inside || is_labelled("END ") { MASK } else { part });
        inside = is_labelled("BEGIN ");
    }
    kept.join("PRIVATE KEY-----")
}

/// Masks the words that look like secrets, and those that follow the name of one.
fn without_secret_words(text: &str) -> String {
    let is_separator = |c: char| c.is_whitespace() || "\"',&;\\".contains(c);
    let (mut masked, mut secret_follows) = (String::with_capacity(text.len()), false);
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        if !word.is_empty() {
            masked.push_str(&if secret_follows { MASK.to_owned() } else { masked_word(word) });
            let is_name = word.starts_with("--") && !word.contains('=') || word.ends_with('=');
            secret_follows =
                word == "Bearer" || word == "Basic" || is_name && is_secret_name(word.trim_end_matches('='));
        }
        masked.push_str(&piece[word.len()..]);
        secret_follows &= !piece.ends_with('\n');
    }
    masked
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|end| name.ends_with(end))
}

fn masked_word(word: &str) -> String {
    let named = word
        .match_indices('=')
        .map(|(at, _)| at + 1)
        .find(|at| *at < word.len() && is_secret_name(&word[..at - 1]));
    let k3s_token = word.find("K10").filter(|at| word[*at..].contains("::"));
    let web_token = word.find("eyJ").filter(|at| word[*at..].matches('.').count() >= 2);
    let end = [named, k3s_token, web_token].into_iter().flatten().min();
    let (kept, mask) = end.map_or((word, ""), |at| (&word[..at], MASK));
    match kept.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1))) {
        Some((scheme, host)) => format!("{scheme}://{MASK}@{host}{mask}"),
        None => format!("{kept}{mask}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_lines_stay_as_they_are() {
        let text = "{\"rule\":\"token-changing\"} the token is in --token-file /etc/muster/token, see https://10.0.0.1:6443/readyz\n";
        assert_eq!(Redactor(Vec::new()).redact(text), text);
    }

    #[test]
    fn a_private_key_is_removed_also_if_only_its_end_is_there() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQ\n-----END EC PRIVATE KEY-----";
        let whole = without_private_keys(&format!("before\n{key}\nafter"));
        assert!(
            whole.starts_with("before") && whole.ends_with("after") && !whole.contains("MHcCAQ"),
            "{whole}"
        );
        assert!(
            !without_private_keys(&key[31..]).contains("MHcCAQ")
                && !without_private_keys(&key[..37]).contains("MHcCAQ")
        );
    }
}
