//! Masks secrets in text that leaves the machine. It masks the exact values that it can find in this machine's
//! files, and anything that has the shape of a secret (see `shapes`).

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_config::files::file_kinds::agents_need;
use muster_config::sources::revision;
use muster_config::token::next_token_file;
use muster_config::{Env, ExplicitSetting, Flags};
use muster_core::identity::{ClusterKeys, GroupToken};
use muster_core::types::Secret;
use muster_k3s::config::config_file::read_mapping;
use muster_k3s::config::spec::Passwords;
use muster_k3s::settings::{explicit_settings, load};
use muster_sys::edge::fs;
use serde_json::Value as Json;

use super::shapes;

const MASK: &str = "***";
/// Shorter values are not masked, because they would match ordinary words.
const SHORTEST_SECRET: usize = 4;
/// The files outside `/etc/rancher/k3s` from which k3s gets flags and variables. `{}` is the service.
const SERVICE_FILES: [&str; 4] =
    ["systemd/system/{}.service", "systemd/system/{}.service.env", "default/{}", "sysconfig/{}"];

pub(crate) struct Redactor(Vec<Secret>);

impl Redactor {
    /// Collects the secrets, even from a configuration that has errors. `root` is `/`, except in tests.
    pub(crate) fn of_machine(root: &Path, env: &Env, flags: &Flags) -> Self {
        let settings = explicit_settings(root, env, flags);
        let directory = |key: &str, default: &str| {
            let configured =
                settings.iter().find(|setting| setting.key == key).and_then(|setting| setting.value.as_str());
            under_root(root, Path::new(configured.unwrap_or(default)))
        };
        let state_dir = directory("state-dir", "/var/lib/muster");
        let data_dir = directory("k3s.data-dir", "/var/lib/rancher/k3s");

        // Config files have secrets among other settings, and may name further files of either kind.
        let mut secret_files = list_secret_files(root, &settings, &state_dir, &data_dir);
        let mut config_texts: Vec<String> =
            list_k3s_config_files(root, &state_dir, &data_dir).iter().filter_map(|path| read(path)).collect();
        let k3s_flags: Vec<_> =
            config_texts.iter().filter_map(|text| read_mapping(text).ok()).flatten().collect();
        for (key, value) in k3s_flags {
            let Some(path) = value.as_str().map(|path| under_root(root, Path::new(path))) else { continue };
            if key == "private-registry" {
                config_texts.extend(read(&path));
            } else if key.strip_suffix("-file").is_some_and(shapes::is_secret_name) {
                secret_files.push(path);
            }
        }
        config_texts.extend(read_revision_texts(&state_dir));

        // Extract the values, then add the tokens and the passwords that are derived from them.
        let secret_texts: Vec<String> = secret_files.iter().filter_map(|path| read(path)).collect();
        let mut found: Vec<String> = secret_texts.iter().flat_map(|text| split_secret_file(text)).collect();
        found.extend(config_texts.iter().chain(&secret_texts).flat_map(|text| find_secrets_in_config(text)));
        found.extend(settings.iter().flat_map(find_secrets_in_setting));
        let mut secrets: Vec<Secret> = found.into_iter().map(Secret::new).collect();
        secrets.extend(list_tokens_and_passwords(root, env, flags, &state_dir));

        let mut secrets: Vec<String> = secrets.iter().flat_map(|secret| spellings(secret.expose())).collect();
        secrets.retain(|secret| secret.len() >= SHORTEST_SECRET);
        secrets.sort_unstable();
        secrets.dedup();
        Self(secrets.into_iter().map(Secret::new).collect())
    }

    /// Replaces each secret with `MASK`. Secrets that overlap or touch get a single mask.
    pub(crate) fn redact(&self, text: &str) -> String {
        let known = self.0.iter().flat_map(|secret| text.match_indices(secret.expose()));
        let mut ranges: Vec<_> =
            known.map(|(at, secret)| at..at + secret.len()).chain(shapes::find(text)).collect();
        ranges.sort_by_key(|range| range.start);

        let mut masked = String::with_capacity(text.len());
        let mut handled_to = 0;
        for (index, range) in ranges.into_iter().enumerate() {
            let extends_last_mask = index > 0 && range.start <= handled_to;
            if !extends_last_mask {
                masked.push_str(&text[handled_to..range.start]);
                masked.push_str(MASK);
            }
            handled_to = handled_to.max(range.end);
        }
        masked + &text[handled_to..]
    }
}

fn under_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn read(path: &Path) -> Option<String> {
    let bytes = fs::known_bytes(path).assume_absent("its secrets are still masked by their shape")?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The files that contain nothing but a secret.
fn list_secret_files(
    root: &Path,
    settings: &[ExplicitSetting],
    state_dir: &Path,
    data_dir: &Path,
) -> Vec<PathBuf> {
    let configured = settings.iter().filter_map(ExplicitSetting::secret_file);
    let mut files: Vec<PathBuf> = configured.map(|path| under_root(root, path)).collect();
    files.push(state_dir.join("token"));
    files.extend(["token", "agent-token", "cred/ipsec.psk"].map(|name| data_dir.join("server").join(name)));
    let files_in_etc = [
        "muster/token",
        "credstore/muster.token",
        "rancher/node/password",
        "rancher/k3s/muster-server-token",
        "rancher/k3s/muster-agent-token",
    ];
    files.extend(files_in_etc.map(|path| root.join("etc").join(path)));
    files
}

/// The values and files of every stored revision, because the journals may still show the secrets of an old one.
fn read_revision_texts(state_dir: &Path) -> Vec<String> {
    let revisions =
        revision::FILE.read(state_dir).assume_absent("their secrets are still masked by their shape");
    let Some(revisions) = revisions else { return Vec::new() };

    let imported = revisions.imported.iter().flat_map(|imported| &imported.values);
    let mut texts: Vec<String> = imported.map(|(name, value)| format!("{name}: {value}")).collect();
    let past = revisions.older.into_iter().chain(revisions.earlier);
    for stored in past.chain([revisions.before, revisions.after]) {
        texts.extend(stored.values.iter().map(|(name, value)| format!("{name}: {value}")));
        texts.extend(stored.files.into_iter().filter(|(name, _)| agents_need(name)).map(|(_, text)| text));
    }
    texts
}

fn list_tokens_and_passwords(root: &Path, env: &Env, flags: &Flags, state_dir: &Path) -> Vec<Secret> {
    // During a token rotation, this file has the new token.
    let next =
        next_token_file::FILE.read(state_dir).assume_absent("a report must be possible with a damaged file");
    let mut secrets = Vec::from_iter(next.map(|next| next.token));
    let Ok(loaded) = load(root, env, flags) else { return secrets };

    let settings = &loaded.settings;
    let passwords = Passwords::of(settings);
    secrets.extend([passwords.server, passwords.agent]);
    secrets.extend(settings.token.cluster().cloned());
    let worker_token = match &settings.token {
        GroupToken::Cluster(token) => ClusterKeys::derive(&settings.cluster, token).worker_token,
        GroupToken::Worker(token) => token.clone(),
    };
    secrets.push(Secret::new(worker_token.expose().to_owned()));
    secrets
}

/// The files that have k3s's settings, and Muster's copies of them.
fn list_k3s_config_files(root: &Path, state_dir: &Path, data_dir: &Path) -> Vec<PathBuf> {
    let list = |directory: &Path, prefix: &str| -> Vec<PathBuf> {
        let names = fs::known_names(directory).assume_absent("their secrets are still masked by their shape");
        let names = names.into_iter().flatten().filter(|name| name.starts_with(prefix));
        names.map(|name| directory.join(name)).collect()
    };
    let etc = root.join("etc");
    let of_service = |service| SERVICE_FILES.map(|path| etc.join(path.replace("{}", service))).to_vec();
    [
        list(&etc.join("rancher/k3s"), ""),
        list(&etc.join("rancher/k3s/config.yaml.d"), ""),
        list(state_dir, "k3s-"),
        of_service("k3s"),
        of_service("k3s-agent"),
        vec![data_dir.join("server/cred/encryption-config.json")],
    ]
    .concat()
}

/// A secret as it is, and as it appears after a log has escaped it once or twice.
fn spellings(secret: &str) -> [String; 3] {
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
    [secret.to_owned(), escaped(secret), escaped(&escaped(secret))]
}

/// The secrets in a file that has other values, too. It is searched twice: by shape, which works even if the file
/// is malformed, and with a parser, which understands YAML's escapes and blocks.
fn find_secrets_in_config(text: &str) -> Vec<String> {
    fn find_by_name(name: &str, value: &Json) -> Vec<String> {
        match value {
            Json::String(text) if shapes::is_secret_name(name) => vec![text.trim().to_owned()],
            Json::Array(items) => items.iter().flat_map(|item| find_by_name(name, item)).collect(),
            Json::Object(table) => table.iter().flat_map(|(name, value)| find_by_name(name, value)).collect(),
            _ => Vec::new(),
        }
    }
    let mut found: Vec<String> =
        shapes::find_values(text).into_iter().map(|at| text[at].to_owned()).collect();
    // A match may run on into a comment or the next value, so its first word counts as a secret, too.
    let first_words =
        found.iter().filter_map(|value| Some(value.split_once([',', ' ', '}', '\\'])?.0.to_owned()));
    found.extend(first_words.collect::<Vec<_>>());
    let entries = read_mapping(text).unwrap_or_default();
    found.extend(entries.iter().flat_map(|(name, value)| find_by_name(name, value)));
    // Also extract the password from `USER:PASSWORD`, whether plain or in base64, as in a registry's `auth`.
    let decoded = found.iter().filter_map(|value| String::from_utf8(STANDARD.decode(value).ok()?).ok());
    let logins = decoded.chain(found.iter().cloned());
    let passwords: Vec<String> =
        logins.filter_map(|login| Some(login.split_once(':')?.1.to_owned())).collect();
    [found, passwords].concat()
}

/// Each line of a secret file, and its last part: the value of `name = value`, or the password of a k3s
/// token.
fn split_secret_file(text: &str) -> Vec<String> {
    let has_content = |line: &&str| !line.starts_with(['[', '#']) && !line.starts_with("-----");
    let lines = text.lines().map(str::trim).filter(has_content);
    let parts = |line: &str| {
        let value = line.split_once('=').map(|(_, value)| value);
        let parts = [Some(line), value, line.rsplit(':').next()].into_iter().flatten();
        parts.map(|part| part.trim().trim_matches(['"', '\'']).to_owned()).collect::<Vec<_>>()
    };
    lines.flat_map(parts).collect()
}

/// The secrets in one setting: the parts of its value that `muster config show` hides.
fn find_secrets_in_setting(setting: &ExplicitSetting) -> Vec<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(text: &str) -> String {
        Redactor(Vec::new()).redact(text)
    }

    #[test]
    fn ordinary_lines_stay_as_they_are() {
        for text in [
            "{\"rule\":\"token-changing\"} the token is in --token-file /etc/muster/token, see https://10.0.0.1:6443/readyz\n",
            r#"{"token":{"worker":true},"auth":null} key="kube-system/coredns" --anonymous-auth=false"#,
            "&{Name:node1 Token: Port:6443} name: coredns, value: 10m, größe: 1 €",
            "container web start failed in pod web_default(1): ErrImagePull",
        ] {
            assert_eq!(redacted(text), text);
        }
    }

    #[test]
    fn a_secret_is_masked_by_its_shape_and_the_rest_of_its_line_stays() {
        for (text, masked) in [
            (r#"{"password":"a b","user":"me"}"#, r#"{"password":"***","user":"me"}"#),
            (r#"{"apiKey": "a\"b\\", "n": 1}"#, r#"{"apiKey": "***", "n": 1}"#),
            (r#"msg="{\"password\":\"a\\\"b\",\"n\":1}""#, r#"msg="{\"password\":\"***\",\"n\":1}""#),
            ("k3s[7]:   password: a b\nnext", "k3s[7]:   password: ***\nnext"),
            ("client-key-data: TUhj", "client-key-data: ***"),
            ("login with password: a€b failed", "login with password: *** failed"),
            ("password: 'it''s' # mine", "password: '***' # mine"),
            ("password = \"a b\" next", "password = \"***\" next"),
            ("apiKey=a,b next DB_PASS=c", "apiKey=*** next DB_PASS=***"),
            ("up: [up --authkey abc --reset]", "up: [up --authkey *** --reset]"),
            (r#"["--token","abc","--debug"]"#, r#"["--token","***","--debug"]"#),
            ("dial me:a/b@tcp(db:3306)/k3s", "dial ***@tcp(db:3306)/k3s"),
            ("postgres://me:a,b@db/k3s", "postgres://***@db/k3s"),
            ("&{Username:me Password:a b Auth: Port:1}", "&{Username:me Password:*** Auth: Port:1}"),
            ("{Name:DB_PASSWORD,Value:a, b,ValueFrom:nil,}", "{Name:DB_PASSWORD,Value:***,ValueFrom:nil,}"),
            (r#"{"name":"API_TOKEN","value":"abc"}"#, r#"{"name":"API_TOKEN","value":"***"}"#),
            ("- name: API_TOKEN\n  value: a b", "- name: API_TOKEN\n  value: ***"),
            ("map[Authorization:[token abc] Accept:[*]]", "map[Authorization:[***] Accept:[*]]"),
            ("sent Bearer abc to tskey-auth-abc", "sent Bearer *** to ***"),
            ("password=\"cut off", "password=\"***"),
        ] {
            assert_eq!(redacted(text), masked);
        }
        assert_eq!(redacted(&format!("got muster-2026-01-01-3d-{}", "ab".repeat(32))), "got ***");
    }

    #[test]
    fn a_kubelets_container_is_dropped_and_its_error_stays() {
        let dump = "Name:db,Args:[sh -c a\nplanted],Env:[]EnvVar{EnvVar{Name:DB,Value:planted,},},";
        let error = "} start failed in pod db_default(1): ErrImagePull\n";
        let line = format!("container &Container{{{dump}{error}");
        let masked = format!("container &Container{{***{error}");
        assert_eq!(redacted(&line.repeat(2)), masked.repeat(2));
        assert_eq!(redacted(&format!("{dump}{error}{line}")), format!("***{error}{masked}"));
        assert_eq!(
            redacted(&format!("&Container{{Args:[planted]}}\n{line}")),
            format!("&Container{{***\n{masked}")
        );
    }

    #[test]
    fn a_private_key_is_removed_also_if_only_its_end_is_there() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQ\n-----END EC PRIVATE KEY-----";
        let whole = redacted(&format!("before\n{key}\nafter"));
        assert!(
            whole.starts_with("before") && whole.ends_with("after") && !whole.contains("MHcCAQ"),
            "{whole}"
        );
        assert!(!redacted(&key[31..]).contains("MHcCAQ") && !redacted(&key[..37]).contains("MHcCAQ"));
    }

    #[test]
    fn no_text_makes_it_panic() {
        let signs =
            ["token", "--", ":", "=", " ", "\"", "'", "\\", "{", "}", "[", "]", "@", "://", "€", "\n"];
        for number in 0..1_usize << 12 {
            let text: String = (0..3).map(|digit| signs[(number >> (4 * digit)) & 15]).collect();
            assert!(redacted(&format!("{text}token{text}\npassword=planted")).ends_with("password=***"));
        }
    }
}
