//! Shortens an add-on's HTTP/2 pings with two environment variables, so that its Kubernetes client notices a dead
//! API server after 5 s instead of 45.
//!
//! Helm and k3s merge a container's variables by name, so these two outlast their updates.

use k8s_openapi::api::apps::v1::Deployment;
use muster_core::types::labels::FAST_FAILOVER;
use muster_kube::prelude::*;
use muster_policies::add_ons::Pings;
use serde_json::{Value, json};

use super::find_first_container;

const VARIABLES: [(&str, &str); 2] =
    [("HTTP2_READ_IDLE_TIMEOUT_SECONDS", "2"), ("HTTP2_PING_TIMEOUT_SECONDS", "3")];

/// Who has set the variables: nobody (`Default`), Muster (`Short`), or possibly the user (`SetByUser`).
pub(super) fn read(deployment: &Deployment) -> Pings {
    let Some(container) = find_first_container(deployment) else { return Pings::SetByUser };
    let find = |name: &str| container.env.iter().flatten().find(|variable| variable.name == name);

    let was_set_by_muster = deployment.metadata.annotation(FAST_FAILOVER).is_some();
    if was_set_by_muster {
        let is_unchanged =
            |(name, value)| find(name).is_some_and(|found| found.value.as_deref() == Some(value));
        return if VARIABLES.into_iter().all(is_unchanged) { Pings::Short } else { Pings::SetByUser };
    }
    // `envFrom` counts as the user's, because Muster's variables would override those from a ConfigMap or Secret.
    let may_be_set = container.env_from.as_ref().is_some_and(|sources| !sources.is_empty())
        || VARIABLES.iter().any(|(name, _)| find(name).is_some());
    if may_be_set { Pings::SetByUser } else { Pings::Default }
}

/// Adds or removes the variables. The patch fails if the Deployment has changed since it was read.
pub(super) fn build_patch(deployment: &Deployment, are_short: bool) -> Value {
    let variables = VARIABLES.map(|(name, value)| {
        if are_short {
            json!({ "name": name, "value": value })
        } else {
            json!({ "name": name, "$patch": "delete" })
        }
    });
    let container = find_first_container(deployment).map(|container| &container.name);

    json!({
        "metadata": {
            "resourceVersion": deployment.metadata.version(),
            "annotations": { FAST_FAILOVER: are_short.then_some("true") },
        },
        "spec": { "template": { "spec": { "containers": [{ "name": container, "env": variables }] } } },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_kube::objects::testing::stored;

    #[test]
    fn pings_are_musters_only_with_its_mark_and_its_values() {
        let plain =
            stored(json!({ "spec": { "template": { "spec": { "containers": [{ "name": "a" }] } } } }));
        assert_eq!(read(&plain), Pings::Default);

        let patched = build_patch(&plain, true);
        assert_eq!(read(&stored(patched.clone())), Pings::Short);

        let mut unmarked = patched.clone();
        unmarked["metadata"] = json!({});
        assert_eq!(read(&stored(unmarked)), Pings::SetByUser);

        let mut changed = patched;
        changed["spec"]["template"]["spec"]["containers"][0]["env"][0]["value"] = json!("10");
        assert_eq!(read(&stored(changed)), Pings::SetByUser);
    }
}
