//! Reads a file for `muster config put`: its kind, whether k3s can use it, and the objects of a manifest.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use crate::config::revisions::Revision;
use crate::config::{describes_one_machine, is_for_agents, plain_key, texts};
use crate::k3s::config::cluster_files::PACKAGED;
use crate::k3s::config::file_kinds::{FileKind, REGISTRIES};
use crate::k3s::config::yaml::read_documents;
use crate::types::brief;

/// The add-ons in k3s's folder `metrics-server`.
const METRICS_SERVER: [&str; 7] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
];

fn text_at<'a>(document: &'a Value, pointer: &str) -> &'a str {
    document.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn list_keys(document: &Value) -> impl Iterator<Item = &str> {
    document.as_object().into_iter().flatten().map(|(key, _)| key.as_str())
}

fn is_registries(document: &Value) -> bool {
    let has_only = |section: &str, allowed: &[&str]| match &document[section] {
        Value::Object(hosts) => hosts.values().all(|host| {
            (host.is_object() || host.is_null()) && list_keys(host).all(|key| allowed.contains(&key))
        }),
        other => other.is_null(),
    };

    list_keys(document).all(|key| ["mirrors", "configs", "auths"].contains(&key))
        && has_only("mirrors", &["endpoint", "rewrite"])
        && has_only("configs", &["auth", "tls"])
}

/// Whether a document configures a program. It looks like an object, but no API server takes it.
fn is_configuration(document: &Value) -> bool {
    let version = text_at(document, "/apiVersion");
    version.contains(".config.k8s.io/")
        || ["apiserver.k8s.io/", "audit.k8s.io/"].iter().any(|group| version.starts_with(group))
        || version == "v1" && document["kind"] == "Config"
}

/// The kind that a file's name and content show. `None` if that is unclear.
pub(crate) fn detect_kind(file_name: &str, text: &str) -> anyhow::Result<Option<FileKind>> {
    match file_name.rsplit('.').next() {
        _ if file_name == REGISTRIES => return Ok(Some(FileKind::Registries)),
        Some("skip") => return Ok(Some(FileKind::Manifest)),
        Some("tmpl") => return Ok(Some(FileKind::Containerd)),
        Some("yaml" | "yml" | "json") => {}
        _ if read_documents(text).is_err() => return Ok(None),
        _ => {}
    }

    let documents = read_documents(text)?;
    let first = documents.first().context("the file is empty")?;
    let version = text_at(first, "/apiVersion");

    Ok(if version.starts_with("audit.k8s.io/") {
        Some(FileKind::AuditPolicy)
    } else if first["kind"] == "KubeletConfiguration" {
        Some(FileKind::Kubelet)
    } else if is_configuration(first) {
        None
    } else if !version.is_empty() {
        Some(FileKind::Manifest)
    } else if is_registries(first) {
        Some(FileKind::Registries)
    } else {
        list_keys(first).any(|key| is_for_agents(plain_key(key))).then_some(FileKind::DropIn)
    })
}

/// The objects of a manifest, such as `Deployment shop/web`.
pub(crate) fn list_objects(text: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut objects = BTreeSet::new();

    for (number, document) in (1..).zip(read_documents(text)?) {
        for object in document["items"].as_array().map_or(std::slice::from_ref(&document), Vec::as_slice) {
            let kind = text_at(object, "/kind");
            let name = text_at(object, "/metadata/name");
            ensure!(
                !is_configuration(object),
                "document {number} configures a program, and is not an object"
            );
            ensure!(
                ![text_at(object, "/apiVersion"), kind, name].contains(&""),
                "document {number} needs apiVersion, kind and metadata.name"
            );

            objects.insert(brief(&match text_at(object, "/metadata/namespace") {
                "" | "default" => format!("{kind} {name}"),
                namespace => format!("{kind} {namespace}/{name}"),
            }));
        }
    }
    Ok(objects)
}

/// Refuses a flag of k3s that cannot be the same on two machines.
pub(crate) fn check_shared_flag(flag: &str, value: &Value) -> anyhow::Result<()> {
    ensure!(!describes_one_machine(flag), "{} belongs to one machine. Set it there", plain_key(flag));

    for argument in ["provider-id", "node-ip", "hostname-override"] {
        let is_set = texts(value).iter().any(|text| plain_key(text).starts_with(&format!("{argument}=")));
        ensure!(!is_set, "the argument {argument} belongs to one machine. Set it there");
    }
    Ok(())
}

/// Checks a file that is about to be added to a revision.
pub(crate) fn check_content(name: &str, text: &str, revision: &Revision) -> anyhow::Result<()> {
    match FileKind::of(name) {
        Some(FileKind::Manifest) if name.ends_with(".skip") => {}
        Some(FileKind::Manifest) => {
            list_objects(text)?;
            check_add_on_name(name, revision)?;
        }
        Some(FileKind::ServerPod | FileKind::StaticPod) => {
            list_objects(text)?;
            read_one_of_kind(text, "Pod")?;
        }
        Some(FileKind::AuditPolicy) => read_one_of_kind(text, "Policy")?,
        Some(FileKind::Kubelet) => read_one_of_kind(text, "KubeletConfiguration")?,
        Some(FileKind::Registries) => drop(read_documents(text)?),
        Some(FileKind::DropIn) => {
            let documents = read_documents(text)?;
            let flags = documents.iter().filter_map(Value::as_object).flatten();
            flags.into_iter().try_for_each(|(flag, value)| check_shared_flag(flag, value))?;
        }
        // The parser's message could quote a secret.
        Some(FileKind::Containerd) if name.ends_with(".toml") => {
            ensure!(text.parse::<toml_edit::DocumentMut>().is_ok(), "it is not valid TOML");
        }
        Some(FileKind::Containerd | FileKind::ServerFile | FileKind::File) | None => {}
    }
    Ok(())
}

fn read_one_of_kind(text: &str, kind: &str) -> anyhow::Result<()> {
    let is_right = matches!(&read_documents(text)?[..], [document] if document["kind"] == kind);
    ensure!(is_right, "it must have exactly one document, with kind: {kind}");
    Ok(())
}

/// k3s names an add-on by its file up to the first dot. Two files of one add-on delete each other's objects.
fn add_on_of(name: &str) -> Option<&str> {
    let file = name.strip_prefix(FileKind::Manifest.prefix()).filter(|file| !file.ends_with(".skip"))?;
    file.split('.').next()
}

fn check_add_on_name(name: &str, revision: &Revision) -> anyhow::Result<()> {
    let add_on = add_on_of(name).unwrap_or_default();
    let rival = revision.files.keys().find(|other| *other != name && add_on_of(other) == Some(add_on));

    let fault = if PACKAGED.contains(&add_on) || METRICS_SERVER.contains(&add_on) {
        format!("it would replace k3s's own add-on {add_on}")
    } else if let Some(rival) = rival {
        format!("it would delete the objects of {rival}")
    } else if add_on.ends_with('-')
        || !add_on.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
    {
        "that part may have only a-z, 0-9 and -".to_owned()
    } else {
        return Ok(());
    };
    bail!("k3s names a manifest up to the first dot, so {fault}. Choose another name with --name")
}

#[cfg(test)]
mod tests {
    use super::super::testing::revision;
    use super::*;

    const MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: shop\n";

    #[test]
    fn a_kind_is_taken_only_where_the_content_leaves_no_doubt() {
        for (text, kind) in [
            (MAP, Some(FileKind::Manifest)),
            ("{\"apiVersion\": \"v1\"}", Some(FileKind::Manifest)),
            ("configs:\n  a.example:\n    auth: {username: a}", Some(FileKind::Registries)),
            ("apiVersion: audit.k8s.io/v1\nkind: Policy", Some(FileKind::AuditPolicy)),
            ("kubelet-arg+: [v=2]", Some(FileKind::DropIn)),
            ("configs:\n  params: {server.insecure: true}", None),
            ("apiVersion: v1\nkind: Config", None),
            ("apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration", None),
        ] {
            assert_eq!(detect_kind("a.yaml", text).unwrap(), kind, "{text}");
        }
        assert_eq!(detect_kind("store-key", "[default]\nkey = 1").unwrap(), None);
        assert!(detect_kind("app.yaml", "# later\n").is_err());
    }

    #[test]
    fn files_that_k3s_would_misread_are_refused_with_the_cause() {
        let known = revision("", &[("manifests/shop.yaml", MAP)]);
        for (name, text, cause) in [
            ("manifests/a.yaml", format!("{MAP}---\n{}", MAP.replace("  ", "\t")), "line 9"),
            ("manifests/a.yaml", format!("```yaml\n{MAP}```\n"), "line 1"),
            ("manifests/a.yaml", format!("{MAP}\u{a0}\u{a0}namespace: a"), "non-breaking"),
            ("manifests/a.yaml", format!("{MAP}---\nkind: Secret"), "document 2"),
            ("manifests/coredns.yml", MAP.into(), "own add-on"),
            ("manifests/coredns.custom.yaml", MAP.into(), "own add-on"),
            ("manifests/shop.v2.yaml", MAP.into(), "objects of manifests/shop.yaml"),
            ("manifests/My_App.yaml", MAP.into(), "a-z"),
            ("server-pods/a.yaml", MAP.into(), "kind: Pod"),
            ("config.yaml.d/a.yaml", "node-external-ip: 192.0.2.1".into(), "one machine"),
        ] {
            let refusal = check_content(name, &text, &known).unwrap_err().to_string();
            assert!(refusal.contains(cause), "{name}: {refusal}");
        }
    }

    #[test]
    fn objects_are_found_in_lists_and_behind_merge_keys() {
        let list = "kind: List\nitems:\n- &one {apiVersion: v1, kind: Secret, metadata: {name: a, namespace: b}}\n\
                    - {<<: *one, kind: Service}";
        let objects = list_objects(&format!("---\n{MAP}--- # next\n\n---\n{list}")).unwrap();

        assert_eq!(Vec::from_iter(objects), ["ConfigMap shop", "Secret b/a", "Service b/a"]);
    }
}
