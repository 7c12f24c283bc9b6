//! From v1.37 on, k3s installs the CRDs of the Gateway API with a packaged chart. That chart overwrites CRDs
//! that exist already (`takeOwnership` and `forceConflicts` in k3s's `manifests/gateway-api-crd.yaml`), and a
//! rollback of k3s does not restore them.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use muster_core::k3s::step::adds_gateway_api;

use crate::prelude::*;

/// The chart's name, which is also its name in `k3s.disable`.
const CHART: &str = "gateway-api-crd";
/// Up to v1.36, the chart of k3s's Traefik installs the same CRDs.
const K3S_CHARTS: [&str; 2] = ["traefik-crd", CHART];
/// Every installation of the Gateway API has these.
const CRDS: [&str; 2] = ["gateways.gateway.networking.k8s.io", "httproutes.gateway.networking.k8s.io"];

/// Whether k3s begins to install the chart with this upgrade. `disabled` is `k3s.disable`.
pub fn adds_chart(running: &str, next: &str, disabled: &[String]) -> bool {
    adds_gateway_api(running, next) && !disabled.iter().any(|name| name == CHART)
}

/// The message that explains why the upgrade to `release` is refused.
pub fn describe_takeover(release: &str, crd: &str) -> String {
    format!(
        "k3s {release} would overwrite your CRD {crd} with its own version of the Gateway API, and a rollback \
         would not restore it. To keep your CRDs, add {CHART} to the list in k3s.disable with muster config set"
    )
}

impl KubeReader<'_> {
    /// The name of a Gateway API CRD that the user, and not k3s, has installed.
    pub async fn find_users_gateway_crd(&self) -> Result<Option<&'static str>, KubeError> {
        let crds = Collection::<CustomResourceDefinition>::all().read_as();
        for name in CRDS {
            if self.get_opt(&crds, name).await?.is_some_and(|crd| !is_installed_by_k3s(&crd)) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

fn is_installed_by_k3s(crd: &PartialObjectMeta) -> bool {
    let release = crd.metadata.annotation("meta.helm.sh/release-name").unwrap_or_default();
    K3S_CHARTS.contains(&release)
        && crd.metadata.annotation("meta.helm.sh/release-namespace") == Some("kube-system")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_upgrade_to_v1_37_adds_the_chart_unless_it_is_disabled() {
        let (old, new) = ("v1.36.6+k3s1", "v1.37.2+k3s1");

        assert!(adds_chart(old, new, &["traefik".to_owned()]));
        assert!(!adds_chart(old, new, &[CHART.to_owned()]));
        assert!(!adds_chart(old, "v1.36.7+k3s1", &[]));
        assert!(!adds_chart(new, "v1.37.3+k3s1", &[]));
    }

    #[test]
    fn only_the_crds_of_k3ss_own_charts_may_be_overwritten() {
        let installed_by = |release: Option<&str>, namespace: &str| {
            let annotations = release.map(|release| {
                json!({ "meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": namespace })
            });
            let metadata =
                json!({ "name": CRDS[0], "uid": "1", "resourceVersion": "1", "annotations": annotations });
            is_installed_by_k3s(&serde_json::from_value(json!({ "metadata": metadata })).unwrap())
        };
        assert!(installed_by(Some("traefik-crd"), "kube-system"));
        assert!(!installed_by(Some("traefik-crd"), "ingress"));
        assert!(!installed_by(Some("envoy-gateway"), "kube-system"));
        assert!(!installed_by(None, ""));
    }
}
