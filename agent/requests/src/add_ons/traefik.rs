//! Manages the Helm values with which Muster gives k3s's Traefik two replicas. They are in a Secret that the
//! `HelmChart` lists in `valuesSecrets`.
//!
//! k3s reads only one `HelmChartConfig` for a chart, so that object belongs to the user. Its values come after
//! those of the `HelmChart`, and win.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_policies::add_ons::{AddOn, Author};
use muster_sys::edge::http::WriteMode;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::is_from_k3s;
use crate::objects::{Managed, Object};
use crate::{KubeApi, KubeError, KubeReader};

const CHART: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts/traefik";
const CHART_CONFIGS: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmchartconfigs";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const SECRET: &str = "muster-traefik-values";
const KEY: &str = "values.yaml";
const WHAT: &str = "a change of Traefik's values";

/// Muster 0.5.0 wrote a `HelmChartConfig` with this line and [`VALUES`].
const OLD_HEADING: &str =
    "# Written by Muster. If you change or replace this, Muster leaves Traefik to you.\n";
const VALUES: &str = "\
deployment:
  replicas: 2
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    matchLabelKeys: [pod-template-hash]
    labelSelector:
      matchLabels:
        app.kubernetes.io/name: traefik
ports:
  web:
    transport:
      lifeCycle:
        requestAcceptGraceTimeout: 8s
  websecure:
    transport:
      lifeCycle:
        requestAcceptGraceTimeout: 8s
";

pub const OLD_TRAEFIK_VALUES: [&str; 2] = [OLD_HEADING, VALUES];

/// A `HelmChart` or a `HelmChartConfig`.
type HelmObject = Object<HelmSpec, IgnoredAny, Managed>;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HelmSpec {
    values: Option<IgnoredAny>,
    values_content: Option<String>,
    values_secrets: Option<Vec<ValuesSecret>>,
}

#[derive(Deserialize, Serialize)]
struct ValuesSecret {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Kept because a patch replaces the whole list, and so must write these fields back.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

impl ValuesSecret {
    fn is_musters(&self) -> bool {
        self.name.as_deref() == Some(SECRET)
    }
}

/// The objects that configure Traefik.
pub(super) struct TraefikValues {
    chart: HelmObject,
    config: Option<HelmObject>,
    has_secret: bool,
}

impl TraefikValues {
    pub(super) fn is_from_k3s(&self) -> bool {
        is_from_k3s(&self.chart.metadata, AddOn::Traefik)
    }

    /// Whether Muster's values are no longer needed, and should be removed. `is_deployed` says that Traefik is
    /// k3s's own and runs as a Deployment.
    pub(super) fn are_stray(&self, is_deployed: bool) -> bool {
        match self.find_author() {
            // The chart does not refer to the Secret, so an existing one is a leftover.
            Author::K3s | Author::User => self.has_secret,
            // The user has added values. If they make Traefik a DaemonSet, Muster's values no longer apply.
            Author::Both => !is_deployed,
            // Only the chart's reference to the Secret is left. It stays, because a user's tool may restore it after
            // every removal.
            Author::Muster if !self.has_secret => false,
            // The values are stray once the user has replaced k3s's chart. A missing Deployment is not enough, because
            // Helm may be reinstalling it.
            Author::Muster | Author::OlderMuster => !self.is_from_k3s(),
        }
    }

    /// Who has configured Traefik: a `HelmChartConfig` is the user's, and a reference to the Secret is Muster's.
    pub(super) fn find_author(&self) -> Author {
        if self.find_old_config().is_some() {
            return Author::OlderMuster;
        }
        match &self.config {
            None if self.refers_to_secret() => Author::Muster,
            None => Author::K3s,
            Some(_) if self.refers_to_secret() => Author::Both,
            Some(_) => Author::User,
        }
    }

    fn refers_to_secret(&self) -> bool {
        self.chart.spec.values_secrets.iter().flatten().any(ValuesSecret::is_musters)
    }

    fn list_other_secrets(&self) -> impl Iterator<Item = &ValuesSecret> {
        self.chart.spec.values_secrets.iter().flatten().filter(|secret| !secret.is_musters())
    }

    /// The `HelmChartConfig`, if Muster 0.5.0 wrote it and nobody has changed it. A user may have applied the same
    /// text, so every entry of `managedFields` must have the manager `unknown`, under which 0.5.0 wrote.
    fn find_old_config(&self) -> Option<&HelmObject> {
        self.config.as_ref().filter(|Object { metadata, spec, .. }| {
            spec.values_content == Some(OLD_TRAEFIK_VALUES.concat())
                && spec.values.is_none()
                && spec.values_secrets.is_none()
                && metadata.managed_fields.iter().all(|writer| writer.manager.as_deref() == Some("unknown"))
        })
    }

    /// Adds or removes the chart's reference to the Secret. The patch fails if the chart has changed since it was
    /// read.
    fn build_patch(&self, refers_to_secret: bool) -> Value {
        let mut secrets: Vec<Value> = self.list_other_secrets().map(|secret| json!(secret)).collect();
        if refers_to_secret {
            // With `ignoreUpdates`, Helm also runs if somebody has deleted the Secret.
            secrets.insert(0, json!({ "name": SECRET, "keys": [KEY], "ignoreUpdates": true }));
        }
        // In a merge patch, `null` removes the field.
        let secrets = if secrets.is_empty() { Value::Null } else { Value::Array(secrets) };

        json!({
            "metadata": { "resourceVersion": self.chart.metadata.resource_version },
            "spec": { "valuesSecrets": secrets },
        })
    }

    /// The Secret with the values. The chart owns it, so that Kubernetes deletes both together.
    fn build_secret(&self) -> Value {
        let owner = json!({
            "apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "name": "traefik", "uid": self.chart.metadata.uid,
        });

        json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": { "name": SECRET, "ownerReferences": [owner] },
            "data": { KEY: STANDARD.encode(VALUES) },
        })
    }
}

impl KubeReader<'_> {
    /// `None` if there is no chart.
    pub(super) async fn read_traefik_values(&self) -> Result<Option<TraefikValues>, KubeError> {
        let Some(chart) = self.find_object::<HelmObject>(CHART).await? else { return Ok(None) };

        let config = self.find_object(&format!("{CHART_CONFIGS}/traefik")).await?;
        let secret: Option<IgnoredAny> = self.find_object(&format!("{SECRETS}/{SECRET}")).await?;
        Ok(Some(TraefikValues { chart, config, has_secret: secret.is_some() }))
    }
}

impl KubeApi<'_> {
    /// Creates the Secret and refers to it. Old values are deleted last, so that Helm never runs without any.
    pub(super) async fn add_traefik_values(&self, found: &TraefikValues) -> Result<(), KubeError> {
        match self.put(WriteMode::Create, SECRETS, &found.build_secret(), WHAT).await {
            Ok(()) | Err(KubeError::Status { status: 409, .. }) => {}
            Err(error) => return Err(error),
        }

        // Validate strictly, so that a k3s that does not know `valuesSecrets` fails instead of dropping the field.
        let strict_url = format!("{CHART}?fieldValidation=Strict");
        let patch = found.build_patch(/* refers_to_secret: */ true);
        self.put(WriteMode::Merge, &strict_url, &patch, WHAT).await?;
        self.delete_old_config(found).await
    }

    /// Removes Muster's values. The chart's reference is removed after the Secret, so that after a crash the
    /// reference shows that the removal is unfinished.
    pub(super) async fn remove_traefik_values(&self, found: &TraefikValues) -> Result<(), KubeError> {
        let secret: Option<Object<IgnoredAny, IgnoredAny, Managed>> =
            self.find_object(&format!("{SECRETS}/{SECRET}")).await?;
        if let Some(secret) = secret {
            self.delete_unchanged(SECRETS, &secret.metadata).await?;
        }

        if found.refers_to_secret() {
            let patch = found.build_patch(/* refers_to_secret: */ false);
            self.put(WriteMode::Merge, CHART, &patch, WHAT).await?;
        }
        self.delete_old_config(found).await
    }

    async fn delete_old_config(&self, found: &TraefikValues) -> Result<(), KubeError> {
        let Some(config) = found.find_old_config() else { return Ok(()) };
        self.delete_unchanged(CHART_CONFIGS, &config.metadata).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::testing::stored;

    fn with_secrets(names: &[&str], config: Value) -> TraefikValues {
        let secrets: Vec<Value> = names.iter().map(|name| json!({ "name": name })).collect();
        let config = (!config.is_null()).then(|| stored(config));
        TraefikValues {
            chart: stored(json!({ "spec": { "valuesSecrets": secrets } })),
            config,
            has_secret: true,
        }
    }

    #[test]
    fn a_chart_config_is_the_users_unless_an_older_muster_alone_has_written_it() {
        let old_text = format!("{OLD_HEADING}{VALUES}");
        let author_of = |spec: Value, manager: &str| {
            let config = json!({ "metadata": { "managedFields": [{ "manager": manager }] }, "spec": spec });
            with_secrets(&[], config).find_author()
        };

        assert_eq!(author_of(json!({ "valuesContent": old_text }), "unknown"), Author::OlderMuster);
        assert_eq!(author_of(json!({ "valuesContent": old_text }), "kustomize-controller"), Author::User);
        assert_eq!(
            author_of(json!({ "valuesContent": format!("{old_text}logs: {{}}") }), "unknown"),
            Author::User
        );
        assert_eq!(author_of(json!({ "valuesContent": old_text, "values": {} }), "unknown"), Author::User);
    }

    #[test]
    fn the_name_of_the_secret_on_the_chart_shows_musters_values() {
        assert_eq!(with_secrets(&["other"], Value::Null).find_author(), Author::K3s);
        assert_eq!(with_secrets(&[SECRET], Value::Null).find_author(), Author::Muster);
        assert_eq!(with_secrets(&[SECRET], json!({ "spec": {} })).find_author(), Author::Both);
    }

    #[test]
    fn a_users_secrets_stay_on_the_chart_and_come_after_musters() {
        let patched = |names: &[&str], adds| {
            with_secrets(names, Value::Null).build_patch(adds)["spec"]["valuesSecrets"].take()
        };

        let added = patched(&["other", SECRET], true);
        assert_eq!(
            added.as_array().unwrap().iter().map(|one| &one["name"]).collect::<Vec<_>>(),
            [SECRET, "other"]
        );
        assert_eq!(patched(&[SECRET, "other"], false), json!([{ "name": "other" }]));
        assert!(patched(&[SECRET], false).is_null());
    }

    #[test]
    fn values_are_stray_if_the_chart_does_not_name_them_or_is_the_users() {
        let of_k3s = |names: &[&str], config| {
            let mut values = with_secrets(names, config);
            values
                .chart
                .metadata
                .annotations
                .insert(super::super::MANIFEST_ANNOTATION.into(), "traefik".into());
            values
        };

        assert!(!of_k3s(&[SECRET], Value::Null).are_stray(false));
        assert!(of_k3s(&[], Value::Null).are_stray(true));
        assert!(of_k3s(&[SECRET], json!({ "spec": {} })).are_stray(false));
        assert!(with_secrets(&[SECRET], Value::Null).are_stray(false));
    }
}
