//! The API's audit log, and the check that it shows no write of Muster's that `docs/footprint.md` lacks.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use muster_contracts::footprint::api::list_writes;
use muster_core::footprint::{Field, Request};
use serde::Deserialize;
use serde_json::Value;

use crate::conf::CONFIG_FILE;
use crate::host::Host;
use crate::lab::Lab;
use crate::paths;

/// Next to the journal, which outlasts a power cut.
pub const LOG: &str = "/var/log/journal/k3s-audit.log";
pub const POLICY_FILE: &str = "/etc/kubernetes/lab-audit.yaml";
/// Leaves out the control plane's own writes, and reads other than an administrator's watch, and has the body of each patch but a Secret's.
pub const POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Metadata, verbs: [watch], users: [system:admin], omitStages: [ResponseComplete]}
- {level: None, verbs: [get, list, watch]}
- {level: None, namespaces: [kube-node-lease]}
- {level: None, userGroups: [system:serviceaccounts]}
- {level: None, users: [system:apiserver, system:kube-controller-manager, system:kube-scheduler, system:k3s-supervisor, k3s-cloud-controller-manager]}
- {level: Metadata, resources: [{group: '', resources: [secrets, configmaps]}]}
- {level: Request, verbs: [patch]}
- {level: Metadata}
";

pub fn list_apiserver_args() -> Vec<String> {
    vec![format!("audit-policy-file={POLICY_FILE}"), format!("audit-log-path={LOG}")]
}

fn is_asked_to_log(host: &Host) -> bool {
    host.read(CONFIG_FILE).is_some_and(|text| String::from_utf8_lossy(&text).contains(LOG))
}

/// The stand-in always keeps a log. A real k3s does only with the lab's settings.
pub fn is_kept(lab: &Lab) -> bool {
    !lab.real || lab.hosts.iter().all(is_asked_to_log)
}

/// The servers whose k3s keeps no log, because a scenario has replaced the lab's flags.
pub fn list_unlogged_servers(lab: &Lab) -> impl Iterator<Item = &Host> {
    lab.hosts.iter().filter(|host| {
        let serves = host.status().is_some_and(|status| status.k3s.voter == Some(true));
        let is_musters = |config: &String| config.contains("muster-");

        is_asked_to_log(host)
            && serves
            && host.k3s_config().filter(is_musters).is_some_and(|config| !config.contains(LOG))
    })
}

/// An event of `audit.k8s.io/v1`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Event {
    verb: String,
    user_agent: String,
    object_ref: ObjectRef,
    request_object: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ObjectRef {
    resource: String,
    subresource: String,
    namespace: String,
    name: String,
}

impl Event {
    /// Muster 0.5.0 and older send no user agent.
    fn is_musters(&self) -> bool {
        self.user_agent.is_empty() || self.user_agent.starts_with("muster/")
    }

    pub fn is_musters_watch(&self) -> bool {
        self.is_musters() && self.verb == "watch"
    }

    fn is_about(&self, node: &str) -> bool {
        self.resource() == "nodes" && self.object() == node
    }

    /// Whether a person has deleted this Node, has run `muster remove` for it, or has replaced its taints by a list
    /// without this one.
    pub fn is_persons_removal_of(&self, node: &str, taint: &str) -> bool {
        let patch = &self.request_object;
        let taints = patch["spec"]["taints"].as_array();
        let drops_taint = taints.is_some_and(|taints| taints.iter().all(|one| one["key"] != taint));
        let is_order = patch["metadata"]["annotations"]["muster.internal/leave"].is_string();

        self.is_about(node) && (is_order || !self.is_musters() && (self.verb == "delete" || drops_taint))
    }

    pub fn is_musters_deletion_of(&self, node: &str) -> bool {
        self.is_musters() && self.is_about(node) && self.verb == "delete"
    }

    fn resource(&self) -> String {
        let ObjectRef { resource, subresource, .. } = &self.object_ref;
        if subresource.is_empty() { resource.clone() } else { format!("{resource}/{subresource}") }
    }

    /// The API names a namespace as its own namespace.
    fn object(&self) -> String {
        let ObjectRef { resource, namespace, name, .. } = &self.object_ref;
        if namespace.is_empty() || resource == "namespaces" {
            name.clone()
        } else {
            format!("{namespace}/{name}")
        }
    }

    /// What is wrong with this write or watch of Muster's.
    fn find_fault(&self, needs_name: bool) -> Option<String> {
        let (resource, object) = (self.resource(), self.object());
        if self.is_musters_watch() {
            return (resource != "nodes").then(|| format!("docs/footprint.md lacks `watch {resource}`"));
        }
        let what = format!("{} {resource} {object}", self.verb);
        let fits = |request: &&Request| {
            request.verbs.iter().any(|verb| verb.word() == self.verb)
                && request.resource == resource
                && matches_pattern(request.object, &object)
        };
        let declared: Vec<&Request> =
            list_writes().into_iter().flat_map(|write| write.requests).filter(fits).collect();

        if declared.is_empty() {
            return Some(format!("docs/footprint.md lacks `{what}`"));
        }
        if declared.iter().all(|request| !request.fields.is_empty()) {
            let fields: Vec<Field<'_>> =
                declared.iter().flat_map(|request| request.fields).copied().collect();
            if let Some(part) = find_undeclared_part(&self.request_object, &fields) {
                return Some(format!("docs/footprint.md lacks {part} of `{what}`"));
            }
        }
        (needs_name && self.user_agent.is_empty()).then(|| "a write has no user agent".to_owned())
    }
}

fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };

    (0..=text.len()).filter_map(|at| text.get(at..)).any(|end| matches_pattern(rest, end))
}

fn list_keys(object: &Value) -> impl Iterator<Item = &str> {
    object.as_object().into_iter().flatten().map(|(key, _)| key.as_str())
}

fn find_undeclared_part(patch: &Value, declared: &[Field<'_>]) -> Option<String> {
    // `uid` and `resourceVersion` are preconditions.
    let known: [(&Value, &[&str]); 3] = [
        (patch, &["metadata", "spec", "status", "endpoints"]),
        (&patch["metadata"], &["labels", "annotations", "finalizers", "uid", "resourceVersion"]),
        (&patch["status"], &["conditions"]),
    ];
    if let Some(key) = known.iter().find_map(|(part, keys)| list_keys(part).find(|key| !keys.contains(key))) {
        return Some(format!("the field {key}"));
    }

    let conditions = patch["status"]["conditions"].as_array().into_iter().flatten();
    let mut changed = (list_keys(&patch["metadata"]["labels"]).map(Field::Label))
        .chain(list_keys(&patch["metadata"]["annotations"]).map(Field::Annotation))
        .chain(list_keys(&patch["spec"]).map(Field::Spec))
        .chain(patch["metadata"].get("finalizers").map(|_| Field::Finalizers))
        .chain(patch.get("endpoints").map(|_| Field::Endpoints))
        .chain(conditions.map(|condition| Field::Condition(condition["type"].as_str().unwrap_or_default())));
    let may_be_configured = |field: &Field<'_>| {
        matches!(field, Field::Label(key) if !key.starts_with("muster."))
            && declared.contains(&Field::ConfiguredLabels)
    };
    changed
        .find(|field| !declared.contains(field) && !may_be_configured(field))
        .map(|field| format!("{field:?}"))
}

fn archive_of(lab: &str) -> PathBuf {
    paths::run_dir(lab).join("audit.log")
}

/// Keeps the log of a host whose disk is about to go.
///
/// # Errors
/// It cannot be written.
pub fn archive(host: &Host) -> Result<()> {
    let Some(mut log) = host.read(LOG) else { return Ok(()) };
    log.push(b'\n');

    let mut archive = fs::OpenOptions::new().create(true).append(true).open(archive_of(&host.lab))?;
    archive.write_all(&log).context("keep the audit log")
}

/// The writes and watches that any server of the lab has logged. A power cut may have torn a line.
pub fn read(lab: &Lab) -> Vec<Event> {
    let logs = lab.hosts.iter().filter_map(|host| host.read(LOG)).chain(fs::read(archive_of(&lab.name)));
    let parse = |log: Vec<u8>| -> Vec<Event> {
        log.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect()
    };

    logs.flat_map(parse).collect()
}

/// How many writes are Muster's, and the faults of its requests. Without `needs_name`, an older version may run.
pub fn judge(events: &[Event], needs_name: bool) -> (usize, BTreeSet<String>) {
    let musters = || events.iter().filter(|event| event.is_musters());

    (
        musters().filter(|event| !event.is_musters_watch()).count(),
        musters().filter_map(|event| event.find_fault(needs_name)).collect(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn judge_one(agent: &str, verb: &str, object: Value, patch: Value) -> Option<String> {
        let event = json!({ "verb": verb, "userAgent": agent, "objectRef": object, "requestObject": patch });

        judge(&[serde_json::from_value(event).unwrap()], true).1.pop_first()
    }

    #[test]
    fn the_users_place_for_traefiks_values_is_not_musters_to_create() {
        let config =
            || json!({ "resource": "helmchartconfigs", "namespace": "kube-system", "name": "traefik" });

        let fault = judge_one("muster/0.6.0", "create", config(), Value::Null).unwrap();
        assert_eq!(fault, "docs/footprint.md lacks `create helmchartconfigs kube-system/traefik`");
        assert_eq!(judge_one("muster/0.6.0", "delete", config(), Value::Null), None);
        assert_eq!(judge_one("kubectl/v1.36.3", "create", config(), Value::Null), None);
        assert_eq!(judge_one("", "delete", config(), Value::Null).unwrap(), "a write has no user agent");
    }

    #[test]
    fn a_patch_may_change_only_the_declared_fields() {
        let patch =
            |patch| judge_one("muster/0.6.0", "patch", json!({ "resource": "nodes", "name": "a" }), patch);

        assert_eq!(patch(json!({ "metadata": { "uid": "1" }, "spec": { "unschedulable": true } })), None);
        assert_eq!(patch(json!({ "metadata": { "labels": { "tier": "gold" } } })), None);
        for wrong in [
            json!({ "spec": { "providerID": "x" } }),
            json!({ "metadata": { "finalizers": [] } }),
            json!({ "metadata": { "annotations": { "example.com/note": null } } }),
            json!({ "metadata": { "labels": { "muster.internal/new": "true" } } }),
        ] {
            assert!(patch(wrong.clone()).is_some(), "{wrong}");
        }
    }

    #[test]
    fn muster_watches_only_the_nodes() {
        let watch =
            |resource| judge_one("muster/0.9.0", "watch", json!({ "resource": resource }), Value::Null);

        assert_eq!(watch("nodes"), None);
        assert_eq!(watch("secrets").unwrap(), "docs/footprint.md lacks `watch secrets`");
    }

    #[test]
    fn a_star_stands_for_any_text() {
        assert!(matches_pattern("default/*.muster-*", "default/node1.muster-joined-1f"));
        assert!(!matches_pattern("default/*.muster-*", "default/node1.17a"));
        assert!(!matches_pattern("kube-system/muster", "kube-system/muster-restart"));
    }
}
