//! Reads the objects of one entry of `healing.wait-for`.

use muster_core::config::wait_for::Requirement;
use muster_kube::prelude::*;
use serde_json::Value;

/// Why the entry is not met: the first object that fails its test, or what the API lacks. `None` if it is met.
pub async fn find_unmet(
    api: &KubeReader<'_>,
    requirement: &Requirement,
) -> Result<Option<String>, KubeError> {
    let mut params = ListParams::default();
    params.label_selector.clone_from(&requirement.selector);
    // Unlike a request for the name, this works without a namespace.
    params.field_selector = requirement.name.as_ref().map(|name| format!("metadata.name={name}"));

    // A resource need not be in every version of its group.
    for version in api.list_versions(&requirement.group).await? {
        let namespace = requirement.namespace.as_deref();
        let objects = Collection::named(&requirement.group, &version, &requirement.plural, namespace);
        let judged =
            api.list_reduced(&objects, &params, |object| Some(describe_failure(requirement, &object))).await;
        let Some(failures) = unless_missing(judged)? else { continue };

        if failures.is_empty() && requirement.name.is_some() {
            return Ok(Some("there is no such object".to_owned()));
        }
        return Ok(failures.into_iter().flatten().next());
    }
    Ok(Some("the cluster has no such resource".to_owned()))
}

fn describe_failure(requirement: &Requirement, object: &Value) -> Option<String> {
    let failure = requirement.find_failure(object)?;
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    Some(match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("{namespace}/{name} {failure}"),
        None => format!("{name} {failure}"),
    })
}
