//! Recognises the files that may hold a secret, so that `muster config export` leaves their content out. In doubt a
//! file counts as secret, because a missing file costs a copy, whereas a password in git must be replaced.

use serde_json::Value;

use super::yaml::read_documents;

const SECRET_WORDS: [&str; 6] = ["secret", "password", "passwd", "passphrase", "token", "credential"];
const SECRET_ENDINGS: [&str; 7] = ["key", "keydata", "auth", "authorization", "pass", "pwd", "dsn"];
/// A name with such an ending only says where a secret is, as `secretName` and `token-file` do.
const REFERENCE_ENDINGS: [&str; 8] =
    ["name", "ref", "file", "path", "dir", "mode", "existingsecret", "topologykey"];
/// A shorter value of a bare `key` is taken for that of a label or a toleration.
const MIN_KEY_LENGTH: usize = 20;

pub fn may_hold_secret(text: &str) -> bool {
    text.contains("PRIVATE KEY")
        || text.lines().any(has_secret_in_line)
        || read_documents(text).unwrap_or_default().iter().any(has_secret_in_tree)
}

/// The name in lower case and without punctuation, so that `api_key` and `apiKey` are the same.
fn normalise(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_ascii_lowercase()
}

fn names_reference(name: &str) -> bool {
    let name = normalise(name);
    name == "key" || REFERENCE_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn names_secret(name: &str) -> bool {
    let name = normalise(name);
    let suggests_secret = SECRET_WORDS.iter().any(|word| name.contains(word))
        || SECRET_ENDINGS.iter().any(|ending| name.ends_with(ending));
    suggests_secret && !names_reference(&name)
}

/// Looks at a line of any format, comments included: `NAME: VALUE`, `NAME=VALUE`, `--NAME` and a URL's user.
fn has_secret_in_line(line: &str) -> bool {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_padding = |c: char| c.is_whitespace() || "\"'\\".contains(c);

    let assigns_secret = line.match_indices([':', '=']).any(|(at, _)| {
        let name =
            line[..at].trim_end_matches(is_padding).rsplit(|c| !is_in_name(c)).next().unwrap_or_default();
        if name != "key" && !names_secret(name) {
            return false;
        }
        let rest = line[at + 1..].trim_start_matches(is_padding);
        let value = rest.split(|c| is_padding(c) || ",}".contains(c)).next().unwrap_or_default();
        if name == "key" {
            return value.len() >= MIN_KEY_LENGTH && !value.contains('.');
        }
        !["", "true", "false", "null"].contains(&value) && !value.starts_with(['{', '['])
    });
    let has_secret_flag =
        line.split(|c| !is_in_name(c)).any(|word| word.starts_with("--") && names_secret(word));
    let has_user_in_url = line
        .split("://")
        .skip(1)
        .any(|url| url.split(is_padding).next().is_some_and(|url| url.contains('@')));
    assigns_secret || has_secret_flag || has_user_in_url
}

/// Looks at what spans lines in YAML: a Secret, an environment variable, and the values below a secret's name.
fn has_secret_in_tree(tree: &Value) -> bool {
    match tree {
        Value::Object(fields) => {
            let is_secret =
                tree["kind"] == "Secret" && (!tree["data"].is_null() || !tree["stringData"].is_null());
            let is_secret_variable =
                tree["name"].as_str().is_some_and(names_secret) && has_value(&tree["value"]);
            is_secret
                || is_secret_variable
                || fields.iter().any(|(name, inner)| {
                    (names_secret(name) && has_value(inner)) || has_secret_in_tree(inner)
                })
        }
        Value::Array(items) => items.iter().any(has_secret_in_tree),
        // A HelmChart and a ConfigMap have whole files in a string.
        Value::String(text) if text.contains('\n') => {
            let documents = read_documents(text).unwrap_or_default();
            text.lines().any(has_secret_in_line)
                || documents.iter().any(|document| !document.is_string() && has_secret_in_tree(document))
        }
        _ => false,
    }
}

/// Whether there is a text or a number in it, other than a reference.
fn has_value(tree: &Value) -> bool {
    match tree {
        Value::Object(fields) => {
            fields.iter().any(|(name, inner)| !names_reference(name) && has_value(inner))
        }
        Value::Array(items) => items.iter().any(has_value),
        Value::String(text) => !text.is_empty(),
        Value::Number(_) => true,
        Value::Bool(_) | Value::Null => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_found_in_every_usual_place() {
        for text in [
            "configs:\n  a.example:\n    auth:\n      username: me\n      password: hunter2\n",
            "auths: {a.example: {auth: aHVudGVyMg==}}",
            "mirrors:\n  docker.io:\n    endpoint: ['https://me:hunter2@a.example']\n",
            "kind: ConfigMap\n---\nkind: List\nitems:\n- kind: Secret\n  data: {a: aHVudGVyMg==}\n",
            r#"{"kind": "Secret", "stringData": {"a": "hunter2"}}"#,
            "kind: HelmChart\nspec:\n  valuesContent: |\n    secrets:\n      db: hunter2\n",
            "kind: HelmChart\nspec:\n  set: {operator.apiKey: hunter2}\n",
            "env:\n- value: hunter2\n  name: DB_PASSWORD\n",
            "args: [--token, hunter2]",
            "api:\n  key: 0123456789abcdef0123456789abcdef\n",
            "mirrors: {}\n# password: hunter2\n",
            "vpn-auth: name=tailscale,joinKey=hunter2",
            "[host.'https://a.example'.header]\n  authorization = 'Basic aHVudGVyMg=='\n",
            "users:\n- user: {client-key-data: aHVudGVyMg==}\n",
            "-----BEGIN EC PRIVATE KEY-----\naHVudGVyMg==\n",
        ] {
            assert!(may_hold_secret(text), "{text}");
        }
    }

    #[test]
    fn a_file_that_only_refers_to_secrets_has_none() {
        for text in [
            "mirrors:\n  docker.io:\n    endpoint: ['https://a.example']\n",
            "configs:\n  a.example:\n    tls: {key_file: /etc/a.key}\n",
            "kind: Policy\nrules:\n- level: Metadata\n  resources: [{group: '', resources: [secrets]}]\n",
            "env:\n- name: DB_PASSWORD\n  valueFrom:\n    secretKeyRef: {name: db, key: password}\n",
            "volumes:\n- name: tls\n  secret:\n    secretName: tls\n    defaultMode: 256\n",
            "imagePullSecrets: [{name: a}]\nautomountServiceAccountToken: false\nimage: a.example/b@sha256:00\n",
            "tolerations: [{key: node-role.kubernetes.io/control-plane}]\ntopologyKey: zone\n",
            "certificateRefs: [{kind: Secret, name: tls}]",
            "-----BEGIN CERTIFICATE-----\naHVudGVyMg==\n",
        ] {
            assert!(!may_hold_secret(text), "{text}");
        }
    }
}
