//! Manages the Helm values with which Muster gives k3s's Traefik two replicas. They are in a Secret that the
//! `HelmChart` lists in `valuesSecrets`.
//!
//! k3s reads only one `HelmChartConfig` for a chart, so that object belongs to the user. Its values come after
//! those of the `HelmChart`, and win.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_kube::prelude::*;
use muster_kube::secrets::system_secrets;
use muster_policies::add_ons::{AddOn, Author};
use serde_json::{Value, json};

use super::is_from_k3s;

const HELM_API: &str = "helm.cattle.io/v1";
const CHART: &str = "traefik";
const SECRET: &str = "muster-traefik-values";
const KEY: &str = "values.yaml";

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

fn charts() -> Collection<DynamicObject> {
    Collection::custom(HELM_API, "HelmChart", Some(SYSTEM_NAMESPACE))
}

fn chart_configs() -> Collection<DynamicObject> {
    Collection::custom(HELM_API, "HelmChartConfig", Some(SYSTEM_NAMESPACE))
}

/// The objects that configure Traefik.
pub(super) struct TraefikValues {
    chart: DynamicObject,
    config: Option<DynamicObject>,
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

    fn list_secrets(&self) -> impl Iterator<Item = &Value> {
        self.chart.data["spec"]["valuesSecrets"].as_array().into_iter().flatten()
    }

    fn refers_to_secret(&self) -> bool {
        self.list_secrets().any(|secret| secret["name"] == SECRET)
    }

    /// The `HelmChartConfig`, if Muster 0.5.0 wrote it and nobody has changed it. A user may have applied the same
    /// text, so every entry of `managedFields` must have the manager `unknown`, under which 0.5.0 wrote.
    fn find_old_config(&self) -> Option<&DynamicObject> {
        self.config.as_ref().filter(|config| {
            let spec = &config.data["spec"];
            let mut writers = config.metadata.managed_fields.iter().flatten();
            spec["valuesContent"] == OLD_TRAEFIK_VALUES.concat()
                && spec["values"].is_null()
                && spec["valuesSecrets"].is_null()
                && writers.all(|writer| writer.manager.as_deref() == Some("unknown"))
        })
    }

    /// Sets the chart's reference to Muster's Secret, or removes it. The patch fails if the chart has changed since it
    /// was read.
    fn build_patch(&self, reference: Option<Value>) -> Value {
        let others = self.list_secrets().filter(|secret| secret["name"] != SECRET).cloned();
        let secrets = Vec::from_iter(reference.into_iter().chain(others));
        // In a merge patch, `null` removes the field.
        let secrets = if secrets.is_empty() { Value::Null } else { Value::Array(secrets) };

        json!({
            "metadata": { "resourceVersion": self.chart.metadata.version() },
            "spec": { "valuesSecrets": secrets },
        })
    }

    /// The Secret with the values. The chart owns it, so that Kubernetes deletes both together.
    fn build_secret(&self) -> Value {
        let owner = json!({
            "apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "name": "traefik", "uid": self.chart.metadata.uid(),
        });

        json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": { "name": SECRET, "ownerReferences": [owner] },
            "data": { KEY: STANDARD.encode(VALUES) },
        })
    }
}

/// With `ignoreUpdates`, Helm also runs if somebody has deleted the Secret.
fn build_reference() -> Value {
    json!({ "name": SECRET, "keys": [KEY], "ignoreUpdates": true })
}

/// Deletes an object, but fails if it has changed since it was read, so that no user's edit is lost.
async fn delete_unchanged<K>(
    api: &KubeApi<'_>,
    from: &Collection<K>,
    metadata: &ObjectMeta,
) -> Result<(), KubeError> {
    api.delete(from, metadata.name(), DeleteIf::IsUnchanged(metadata)).await.map(drop)
}

/// `None` if there is no chart.
pub(super) async fn read_traefik_values(api: &KubeReader<'_>) -> Result<Option<TraefikValues>, KubeError> {
    let Some(chart) = api.get_opt(&charts(), CHART).await? else { return Ok(None) };

    let config = api.get_opt(&chart_configs(), CHART).await?;
    let secret = api.get_opt(&system_secrets(), SECRET).await?;
    Ok(Some(TraefikValues { chart, config, has_secret: secret.is_some() }))
}

/// Creates the Secret and refers to it. Old values are deleted last, so that Helm never runs without any.
pub(super) async fn add_traefik_values(api: &KubeApi<'_>, found: &TraefikValues) -> Result<(), KubeError> {
    match api.create(&system_secrets(), &found.build_secret()).await {
        Ok(()) | Err(KubeError::Status { status: 409, .. }) => {}
        Err(error) => return Err(error),
    }

    // Validate strictly, so that a k3s that does not know `valuesSecrets` fails instead of dropping the field.
    api.merge_strictly(&charts(), CHART, &found.build_patch(Some(build_reference()))).await?;
    delete_old_config(api, found).await
}

/// Removes Muster's values. The chart's reference is removed after the Secret, so that after a crash the
/// reference shows that the removal is unfinished.
pub(super) async fn remove_traefik_values(api: &KubeApi<'_>, found: &TraefikValues) -> Result<(), KubeError> {
    let secret = api.get_opt(&system_secrets(), SECRET).await?;
    if let Some(secret) = secret {
        delete_unchanged(api, &system_secrets(), &secret.metadata).await?;
    }

    if found.refers_to_secret() {
        api.merge(&charts(), CHART, &found.build_patch(None)).await?;
    }
    delete_old_config(api, found).await
}

async fn delete_old_config(api: &KubeApi<'_>, found: &TraefikValues) -> Result<(), KubeError> {
    let Some(config) = found.find_old_config() else { return Ok(()) };
    delete_unchanged(api, &chart_configs(), &config.metadata).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_kube::objects::testing::stored;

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
        let patched = |names: &[&str], reference| {
            with_secrets(names, Value::Null).build_patch(reference)["spec"]["valuesSecrets"].take()
        };

        let added = patched(&["other", SECRET], Some(build_reference()));
        assert_eq!(
            added.as_array().unwrap().iter().map(|one| &one["name"]).collect::<Vec<_>>(),
            [SECRET, "other"]
        );
        assert_eq!(patched(&[SECRET, "other"], None), json!([{ "name": "other" }]));
        assert!(patched(&[SECRET], None).is_null());
    }

    #[test]
    fn values_are_stray_if_the_chart_does_not_name_them_or_is_the_users() {
        let of_k3s = |names: &[&str], config| {
            let mut values = with_secrets(names, config);
            values
                .chart
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(super::super::MANIFEST_ANNOTATION.into(), "traefik".into());
            values
        };

        assert!(!of_k3s(&[SECRET], Value::Null).are_stray(false));
        assert!(of_k3s(&[], Value::Null).are_stray(true));
        assert!(of_k3s(&[SECRET], json!({ "spec": {} })).are_stray(false));
        assert!(with_secrets(&[SECRET], Value::Null).are_stray(false));
    }
}
