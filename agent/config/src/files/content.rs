//! Inspects a file that an operator wants the cluster to distribute to k3s, such as a manifest or
//! `registries.yaml`: its kind, whether k3s can use it, and the objects of a manifest.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use muster_core::config::k3s_flags::{describes_one_machine, is_for_agents, plain_key};
use muster_core::types::brief;
use serde_json::Value;

use super::file_kinds::{AUDIT, FileKind, PACKAGED_ADD_ONS, REGISTRIES};
use super::registries::find_wrong_type;
use super::yaml::{self, read_documents};
use crate::texts;

/// The add-ons in k3s's folder `metrics-server`.
const METRICS_SERVER_ADD_ONS: [&str; 7] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// k3s could never use it.
    #[error("{0}")]
    Unusable(String),
    /// It could harm a running cluster, or work only in part.
    #[error("{0}")]
    Harmful(String),
    /// k3s ignores it, or a part of it.
    #[error("{0}")]
    Ignored(String),
}

fn unusable(cause: impl std::fmt::Display) -> Flaw {
    Flaw::Unusable(cause.to_string())
}

fn harmful(cause: impl std::fmt::Display) -> Flaw {
    Flaw::Harmful(cause.to_string())
}

fn text_at<'a>(document: &'a Value, pointer: &str) -> &'a str {
    document.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn list_keys(document: &Value) -> impl Iterator<Item = &str> {
    document.as_object().into_iter().flatten().map(|(key, _)| key.as_str())
}

/// A message about the first part of a `registries.yaml` that k3s does not read.
fn find_unknown_in_registries(document: &Value) -> Option<String> {
    const SECTIONS: [&str; 3] = ["mirrors", "configs", "auths"];
    if let Some(key) = list_keys(document).find(|key| !SECTIONS.contains(key)) {
        return Some(format!("k3s does not know the key {:?}. It reads mirrors and configs", brief(key)));
    }

    for (section, known_keys) in [("mirrors", ["endpoint", "rewrite"]), ("configs", ["auth", "tls"])] {
        let has_only_known_keys = |host: &Value| match host {
            Value::Object(_) => list_keys(host).all(|key| known_keys.contains(&key)),
            other => other.is_null(),
        };
        let is_valid = match &document[section] {
            Value::Object(hosts) => hosts.values().all(has_only_known_keys),
            other => other.is_null(),
        };
        if !is_valid {
            let known = known_keys.join(" and ");
            return Some(format!(
                "k3s does not know a part of {section}. Below each registry it reads {known}"
            ));
        }
    }
    None
}

/// Whether a document configures a program, such as an audit policy. It looks like an object, but cannot be
/// applied.
fn is_component_config(document: &Value) -> bool {
    let version = text_at(document, "/apiVersion");
    let is_kubeconfig = version == "v1" && document["kind"] == "Config";
    version.contains(".config.k8s.io/")
        || ["apiserver.k8s.io/", "audit.k8s.io/"].iter().any(|group| version.starts_with(group))
        || is_kubeconfig
}

/// Infers a file's kind from its name and content. `None` if that is unclear.
pub fn detect_kind(file_name: &str, text: &str) -> anyhow::Result<Option<FileKind>> {
    if [REGISTRIES, "registries.yml"].contains(&file_name) {
        return Ok(Some(FileKind::Registries));
    }
    let must_parse = match file_name.rsplit('.').next() {
        // A file `NAME.skip` makes k3s ignore the manifest `NAME`.
        Some("skip") => return Ok(Some(FileKind::Manifest)),
        Some("tmpl") => return Ok(Some(FileKind::Containerd)),
        Some("yaml" | "yml" | "json") => true,
        _ => false,
    };

    let documents = match read_documents(text) {
        Ok(documents) => documents,
        Err(error) if must_parse => return Err(error.into()),
        Err(_) => return Ok(None),
    };
    let first = documents.first().context("the file is empty")?;
    let version = text_at(first, "/apiVersion");

    Ok(if version.starts_with("audit.k8s.io/") {
        Some(FileKind::AuditPolicy)
    } else if first["kind"] == "KubeletConfiguration" {
        Some(FileKind::Kubelet)
    } else if is_component_config(first) {
        None
    } else if !version.is_empty() {
        Some(FileKind::Manifest)
    } else if find_unknown_in_registries(first).is_none() {
        Some(FileKind::Registries)
    } else if list_keys(first).any(|key| is_for_agents(plain_key(key))) {
        Some(FileKind::DropIn)
    } else {
        None
    })
}

/// The objects of a manifest, such as `Deployment shop/web`.
pub fn list_objects(text: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut objects = BTreeSet::new();

    for (number, document) in (1..).zip(read_documents(text)?) {
        // A document is either a `List` of objects or a single object.
        for object in document["items"].as_array().map_or(std::slice::from_ref(&document), Vec::as_slice) {
            let kind = text_at(object, "/kind");
            let name = text_at(object, "/metadata/name");
            let is_complete = ![text_at(object, "/apiVersion"), kind, name].contains(&"");
            ensure!(
                !is_component_config(object),
                "document {number} configures a program, and is not an object"
            );
            ensure!(is_complete, "document {number} needs apiVersion, kind and metadata.name");

            objects.insert(brief(&match text_at(object, "/metadata/namespace") {
                "" | "default" => format!("{kind} {name}"),
                namespace => format!("{kind} {namespace}/{name}"),
            }));
        }
    }
    Ok(objects)
}

/// Refuses a flag of k3s that cannot be the same on two machines.
pub fn check_shared_flag(flag: &str, value: &Value) -> anyhow::Result<()> {
    ensure!(!describes_one_machine(flag), "{} belongs to one machine. Set it there", plain_key(flag));

    for argument in ["provider-id", "node-ip", "hostname-override"] {
        let is_set = texts(value).iter().any(|text| plain_key(text).starts_with(&format!("{argument}=")));
        ensure!(!is_set, "the argument {argument} belongs to one machine. Set it there");
    }
    Ok(())
}

/// Checks a file's content. `name` is its name in the cluster's settings, such as `manifests/app.yaml`, which
/// gives its kind. `others` names the files that come with it.
pub fn check_content<'a>(
    name: &str,
    text: &str,
    others: impl Iterator<Item = &'a String>,
) -> Result<(), Flaw> {
    let documents = || read_documents(text).map_err(unusable);

    match FileKind::of(name) {
        Some(FileKind::Manifest) if name.ends_with(".skip") => {}
        Some(FileKind::Manifest) => {
            documents()?;
            check_add_on_name(name, others)?;
            list_objects(text).map_err(harmful)?;
        }
        Some(FileKind::ServerPod | FileKind::StaticPod) => {
            require_kind(&documents()?, "Pod")?;
            list_objects(text).map_err(harmful)?;
        }
        Some(FileKind::AuditPolicy) => require_kind(&documents()?, "Policy")?,
        Some(FileKind::Kubelet) => require_kind(&documents()?, "KubeletConfiguration")?,
        Some(FileKind::Registries) => {
            let documents = documents()?;
            if let Some(cause) = documents.first().and_then(find_wrong_type) {
                return Err(Flaw::Unusable(cause));
            }
            if let Some(cause) = documents.first().and_then(find_unknown_in_registries) {
                return Err(Flaw::Ignored(cause));
            }
        }
        Some(FileKind::DropIn) => check_flags(text)?,
        // Drop the parser's message, because it could quote a secret.
        Some(FileKind::Containerd) if name.ends_with(".toml") && text.parse::<toml::Table>().is_err() => {
            return Err(unusable("it is not valid TOML"));
        }
        Some(FileKind::Containerd | FileKind::ServerFile | FileKind::File) | None => {}
    }
    Ok(())
}

/// Checks the content of the file whose path is the value of `setting`. Only an audit policy is checked, because
/// the API server would not start with a bad one.
pub fn check_referenced_file(setting: &str, text: &str) -> anyhow::Result<()> {
    let no_other_files = [].into_iter();
    if setting == "audit-policy-file"
        && let Err(Flaw::Unusable(cause)) = check_content(AUDIT, text, no_other_files)
    {
        anyhow::bail!(cause);
    }
    Ok(())
}

/// Checks a `config.yaml`, or one of its drop-ins, that several machines get.
pub fn check_flags(text: &str) -> Result<(), Flaw> {
    yaml::check_characters(text).and_then(|()| yaml::check_tabs(text)).map_err(unusable)?;
    let flags = yaml::entries(text).map_err(unusable)?;
    flags.iter().try_for_each(|(flag, value)| check_shared_flag(flag, value)).map_err(harmful)
}

fn require_kind(documents: &[Value], kind: &str) -> Result<(), Flaw> {
    let advice = format!("it must have exactly one document, with kind: {kind}");
    match documents {
        [document] if document["kind"] == kind => Ok(()),
        [first, ..] if first["kind"] == kind => Err(Flaw::Harmful(advice)),
        _ => Err(Flaw::Unusable(advice)),
    }
}

/// The add-on that k3s makes of a manifest: its file name up to the first dot. Two files of one add-on delete each
/// other's objects.
fn add_on_of(name: &str) -> Option<&str> {
    let file = name.strip_prefix(FileKind::Manifest.prefix()).filter(|file| !file.ends_with(".skip"))?;
    file.split('.').next()
}

fn check_add_on_name<'a>(name: &str, mut others: impl Iterator<Item = &'a String>) -> Result<(), Flaw> {
    let add_on = add_on_of(name).unwrap_or_default();
    let advise =
        |fault: &str| format!("k3s names a manifest up to the first dot, so {fault}. Choose another name");

    if PACKAGED_ADD_ONS.contains(&add_on) && name.ends_with(&format!("/{add_on}.yaml")) {
        return Err(Flaw::Unusable(format!(
            "k3s overwrites or deletes {add_on}.yaml, which is its own add-on. Choose another name, such as {add_on}-config.yaml"
        )));
    }
    if add_on.ends_with('-')
        || !add_on.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
    {
        return Err(Flaw::Unusable(advise("that part may have only a-z, 0-9 and -")));
    }
    if PACKAGED_ADD_ONS.contains(&add_on) || METRICS_SERVER_ADD_ONS.contains(&add_on) {
        return Err(Flaw::Harmful(advise(&format!("it would replace k3s's own add-on {add_on}"))));
    }
    match others.find(|other| *other != name && add_on_of(other) == Some(add_on)) {
        Some(rival) => Err(Flaw::Harmful(advise(&format!("it would delete the objects of {rival}")))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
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
        let known = ["manifests/shop.yaml".to_owned()];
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
            let refusal = check_content(name, &text, known.iter()).unwrap_err();
            assert!(refusal.to_string().contains(cause), "{name}: {refusal}");
            assert!(!matches!(refusal, Flaw::Ignored(_)), "{name}");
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
