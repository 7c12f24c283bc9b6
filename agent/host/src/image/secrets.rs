//! Recognises tokens and credentials in the files of a machine image, and reads from the image's Muster
//! configuration where its tokens and state are.
//!
//! A cluster token can be any text without spaces, so only tokens with a known format are recognised here.
//! `--secret-file` searches for any other.

use std::io::{self, Read};

use anyhow::anyhow;
use memchr::memmem::{Finder, find_iter};

/// The kind of token in a text, if it has one. The text itself is never quoted.
pub fn token_in(bytes: &[u8]) -> Option<&'static str> {
    if contains_hex_between(bytes, b"K10", 64, b"::") {
        return Some("a full k3s token");
    }
    if contains_hex_between(bytes, b"muster-worker.", 64, b"") {
        return Some("a worker token");
    }
    if find_iter(bytes, b"muster-").any(|at| is_cluster_token(&bytes[at + "muster-".len()..])) {
        return Some("a cluster token");
    }
    let is_assigned = |name: &str| assigns_variable(bytes, name.as_bytes());
    if is_assigned("MUSTER_TOKEN") {
        return Some("a value of MUSTER_TOKEN");
    }
    (is_assigned("K3S_TOKEN") || is_assigned("K3S_AGENT_TOKEN"))
        .then_some("a value of K3S_TOKEN or K3S_AGENT_TOKEN")
}

/// Whether the text after `muster-` has the format of `muster token new`: `YYYY-MM-DD-<days>d-<64 hex digits>`.
fn is_cluster_token(rest: &[u8]) -> bool {
    let Some((day, rest)) = rest.split_at_checked(10) else { return false };
    let is_day = day.iter().enumerate().all(|(at, byte)| match at {
        4 | 7 => *byte == b'-',
        _ => byte.is_ascii_digit(),
    });
    let Some(rest) = rest.strip_prefix(b"-") else { return false };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let Some(rest) = rest[digits..].strip_prefix(b"d-") else { return false };
    let hex = rest.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
    is_day && digits > 0 && hex == 64
}

/// Whether a text of any length holds a secret; it is read piece by piece.
pub fn stream_holds(mut from: impl Read, secret: &[u8]) -> io::Result<bool> {
    let finder = Finder::new(secret);
    let overlap = secret.len().saturating_sub(1);
    let mut window = vec![0; (1 << 20) + overlap];
    let mut filled = 0;
    loop {
        match from.read(&mut window[filled..]) {
            Ok(0) => return Ok(false),
            Ok(more) => filled += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        }
        if finder.find(&window[..filled]).is_some() {
            return Ok(true);
        }
        // Keep the tail, which may be the start of the secret.
        let keep = filled.min(overlap);
        window.copy_within(filled - keep..filled, 0);
        filled = keep;
    }
}

/// Whether the bytes contain `before`, then exactly `digits` hexadecimal digits, then `after`.
fn contains_hex_between(bytes: &[u8], before: &[u8], digits: usize, after: &[u8]) -> bool {
    find_iter(bytes, before).any(|at| {
        let rest = &bytes[at + before.len()..];
        rest.len() >= digits
            && rest[..digits].iter().all(u8::is_ascii_hexdigit)
            && rest[digits..].starts_with(after)
            && !rest.get(digits).is_some_and(u8::is_ascii_hexdigit)
    })
}

/// Whether the text has `NAME=value` with a value of at least eight characters that is neither a reference to
/// another variable nor a placeholder.
fn assigns_variable(bytes: &[u8], name: &[u8]) -> bool {
    find_iter(bytes, name).any(|at| {
        let previous_byte = at.checked_sub(1).and_then(|before| bytes.get(before));
        if previous_byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
            return false;
        }
        let Some(rest) = bytes[at + name.len()..].strip_prefix(b"=") else { return false };
        let value = rest.strip_prefix(b"\"").or(rest.strip_prefix(b"'")).unwrap_or(rest);
        let literal_length = value
            .iter()
            .take_while(|byte| byte.is_ascii_graphic() && !b"\"'<>{}$`%\\".contains(byte))
            .count();
        literal_length >= 8
    })
}

/// Keys of k3s's configuration whose value is a secret.
const K3S_SECRETS: [&str; 7] = [
    "token",
    "agent-token",
    "datastore-endpoint",
    "etcd-s3-secret-key",
    "etcd-s3-access-key",
    "vpn-auth",
    "password",
];
/// Keys of a registries.yaml that hold credentials.
const LOGINS: [&str; 5] = ["username", "password", "auth", "identity_token", "token"];

/// Whether a file of k3s's settings holds a secret.
pub fn k3s_secret_in(bytes: &[u8]) -> bool {
    K3S_SECRETS.iter().any(|key| sets_yaml_key(bytes, key.as_bytes())) || token_in(bytes).is_some()
}

/// Whether a registries.yaml holds a name, a password or a token for a registry.
pub fn login_in(bytes: &[u8]) -> bool {
    LOGINS.iter().any(|key| sets_yaml_key(bytes, key.as_bytes()))
}

/// Whether a YAML text gives `key` a non-empty value on the same line, also within braces or with a quoted key.
fn sets_yaml_key(bytes: &[u8], key: &[u8]) -> bool {
    let blank = |byte: &u8| matches!(byte, b' ' | b'\t');
    bytes.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii_start().starts_with(b"#")).any(|line| {
        find_iter(line, key).any(|at| {
            let previous_byte = at.checked_sub(1).and_then(|before| line.get(before));
            if previous_byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-')) {
                return false;
            }
            let rest = &line[at + key.len()..];
            let rest = rest.strip_prefix(b"\"").or(rest.strip_prefix(b"'")).unwrap_or(rest);
            let Some(value) = rest.trim_ascii_start().strip_prefix(b":") else { return false };
            let value: Vec<u8> = value.iter().copied().skip_while(blank).collect();
            // These count as no value: nothing, a comment, a nested mapping, the line's end, and an empty string.
            !matches!(value.as_slice(), [] | [b'#' | b'{' | b'\r', ..] | b"\"\"" | b"''")
        })
    })
}

/// The paths of secrets and state in an image's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfiguredPaths {
    pub tokens: Vec<String>,
    /// Every other path that a value holds, such as `audit-policy-file=/etc/rancher/k3s/audit.yaml`.
    pub paths: Vec<String>,
    /// Directories of Muster's state.
    pub state_dirs: Vec<String>,
    /// Data directories of k3s.
    pub data_dirs: Vec<String>,
}

impl ConfiguredPaths {
    /// Adds one file. Later files do not override earlier ones, because any of them may take effect.
    ///
    /// # Errors
    /// When it is not TOML. The parser's message quotes nothing of the text.
    pub fn add(&mut self, text: &str) -> anyhow::Result<()> {
        let table: toml::Table =
            toml::from_str(text).map_err(|error| anyhow!(error.message().trim().replace('\n', ", ")))?;
        let path = |value: Option<&toml::Value>| {
            value?.as_str().filter(|path| path.starts_with('/')).map(str::to_owned)
        };
        let muster = |key: &str| path(table.get(key));
        let k3s = |key: &str| path(table.get("k3s")?.get(key));
        let tokens =
            [muster("token-file"), muster("previous-token-file"), k3s("token-file"), k3s("agent-token-file")];
        self.tokens.extend(tokens.into_iter().flatten());
        self.state_dirs.extend(muster("state-dir"));
        self.data_dirs.extend(k3s("data-dir"));
        table.values().for_each(|value| collect_paths(value, &mut self.paths));
        let tokens = &self.tokens;
        self.paths.retain(|path| !tokens.contains(path));
        Ok(())
    }
}

fn collect_paths(value: &toml::Value, paths: &mut Vec<String>) {
    match value {
        toml::Value::String(text) => {
            let parts = text.split(|c: char| c.is_whitespace() || matches!(c, '=' | ',' | '"' | '\''));
            paths.extend(parts.filter(|part| part.starts_with('/')).map(ToOwned::to_owned));
        }
        toml::Value::Array(all) => all.iter().for_each(|value| collect_paths(value, paths)),
        toml::Value::Table(table) => table.values().for_each(|value| collect_paths(value, paths)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_can_only_be_a_token_is_known_and_what_stands_in_its_place_is_not() {
        let hex = "0123456789abcdef".repeat(4);
        for (text, found) in [
            (format!("x K10{hex}::server:secret"), true),
            (format!("K10{hex}"), false),
            (format!("K10{}::server:x", &hex[1..]), false),
            (format!("muster-worker.{hex}\n"), true),
            (format!("muster-worker.{hex}.{}\n", &hex[..32]), true),
            (format!("muster-worker.{hex}0"), false),
            ("muster-worker.<64 hexadecimal digits>".to_owned(), false),
            (format!("at the end: muster-2026-12-17-3d-{hex}"), true),
            (format!("muster-2026-12-17-3d-{}", &hex[1..]), false),
            (format!("muster-0.1.0-amd64-{hex}"), false),
            ("MUSTER_TOKEN=correct-horse-battery".to_owned(), true),
            ("export K3S_TOKEN='correct-horse-battery'".to_owned(), true),
            ("K3S_TOKEN=\"$TOKEN_FROM_ELSEWHERE\"".to_owned(), false),
            ("K3S_TOKEN=<your token here>".to_owned(), false),
            ("MUSTER_TOKEN= and the like".to_owned(), false),
            ("MY_MUSTER_TOKEN=correct-horse-battery".to_owned(), false),
            ("K3S_TOKEN_FILE=/etc/somewhere/else".to_owned(), false),
            (String::new(), false),
        ] {
            assert_eq!(token_in(text.as_bytes()).is_some(), found, "{text}");
        }
    }

    #[test]
    fn secrets_of_k3ss_settings_are_told_from_what_only_names_them() {
        for (text, secret, login) in [
            ("token: hunter2\n", true, true),
            ("  \"agent-token\" : 'x'\n", true, false),
            ("token-file: /etc/muster/token\n", false, false),
            ("# token: put yours here\n", false, false),
            ("token:\ntls-san: [k3s.example.org]\n", false, false),
            ("kubelet-arg: [max-pods=250]\n", false, false),
            ("datastore-endpoint: mysql://u:p@tcp(db)/k3s\n", true, false),
            ("mirrors:\n  docker.io:\n    endpoint: [\"https://mirror.example.org\"]\n", false, false),
            ("configs:\n  a:\n    auth:\n      username: me\n      password: hunter2\n", true, true),
            ("configs: {a: {auth: {identity_token: abc}}}\n", false, true),
            ("configs:\n  a:\n    tls:\n      ca_file: /etc/ssl/a.pem\n", false, false),
        ] {
            assert_eq!(
                (k3s_secret_in(text.as_bytes()), login_in(text.as_bytes())),
                (secret, login),
                "{text}"
            );
        }
    }

    #[test]
    fn a_secret_is_found_across_the_pieces_of_a_stream() {
        let secret = b"0123456789abcdef0123456789abcdef";
        for before in [0, 1, 31, (1 << 20) - 16, 1 << 20, (1 << 20) + 16, 3 << 20] {
            let text = [vec![b'0'; before], secret.to_vec(), vec![b'x'; 7]].concat();
            assert!(stream_holds(text.as_slice(), secret).unwrap(), "{before}");
            // A reader that returns short reads.
            let trickle = text
                .chunks(4_099)
                .fold(Box::new(io::empty()) as Box<dyn Read>, |all, part| Box::new(all.chain(part)));
            assert!(stream_holds(trickle, secret).unwrap(), "{before} in pieces");
            assert!(!stream_holds(&text[..before + 31], secret).unwrap(), "{before} cut off");
        }
    }

    #[test]
    fn the_configuration_names_token_files_and_directories() {
        let mut all = ConfiguredPaths::default();
        all.add("token-file = \"/srv/t\"\nstate-dir = \"/data/m\"\n[k3s]\ntoken-file = \"/srv/k\"\ndata-dir = \"/data/k\"")
            .unwrap();
        all.add("token-file = \"relative\"\nservers = 3\n").unwrap();
        let text = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let wanted = ConfiguredPaths {
            tokens: text(&["/srv/t", "/srv/k"]),
            paths: text(&["/data/k", "/data/m"]),
            state_dirs: text(&["/data/m"]),
            data_dirs: text(&["/data/k"]),
        };
        assert_eq!(all, wanted);
        let error = format!("{:#}", all.add("token-file = \"secret").unwrap_err());
        assert!(!error.contains("secret"), "{error}");
    }
}
