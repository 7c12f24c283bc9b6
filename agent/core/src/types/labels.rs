//! Muster's labels and annotations, and Kubernetes's rules for labels and taints.

use super::zones::LABEL as ZONE_LABEL;

/// Node annotation with the identity of the machine that serves under this name. It distinguishes a replaced
/// machine from a renamed one.
pub const IDENTITY: &str = "muster.internal/identity";
/// Node annotation with the [`crate::identity::WorkerMark`] of the worker that runs there. Only servers write it.
pub const WORKER: &str = "muster.internal/worker";
/// Annotation on a Node or a local volume, with the [`super::Instance`] of its machine.
pub const INSTANCE: &str = "muster.internal/instance";
/// Node annotation with the labels and taints that Muster has set there, as JSON.
pub const APPLIED: &str = "muster.internal/applied";
/// Node annotation that keeps the cluster autoscaler from removing a machine.
pub const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
/// Node label with the role that the healer (the server that replaces dead machines) wants a machine to take.
pub const ORDER: &str = "muster.internal/order";
/// Node label of a machine that Muster cordoned, and that Muster makes schedulable again.
pub const CORDONED: &str = "muster.internal/cordoned";
/// Node label of a machine that an operator or its cloud has declared permanently gone.
pub const DESTROYED: &str = "muster.internal/destroyed";
/// Node label of an agent that has the cluster token, and so is no worker.
pub const CLUSTER_TOKEN: &str = "muster.internal/cluster-token";
/// Node annotation with the PVCs that would be lost with its machine. A label of this name marks such a Node.
pub const LOCAL_CLAIMS: &str = "muster.internal/local-claims";
/// Annotation on a volume whose claim is being replaced. It holds the new claim, so that the replacement survives
/// a crash between the deletion of the old claim and the creation of the new one.
pub const REPLACEMENT: &str = "muster.internal/replacement";
/// Annotation on a PVC or its storage class, which says that the data of a local volume may be lost.
pub const EXPENDABLE: &str = "muster.internal/expendable";
/// A label on the test pod, naming the test request. Also the annotation on an agent's Node with the result.
pub const POD_TEST: &str = "muster.internal/pod-test";
/// An annotation on `kube-system` in a cluster that was created with fast failover, and on each add-on whose
/// pings Muster has shortened.
pub const FAST_FAILOVER: &str = "muster.internal/fast-failover";
/// Kubernetes's taint for a machine that is gone for good: its pods and volumes are freed at once.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Labels of Kubernetes's own domains that a kubelet may set on its own Node.
const KUBELET_LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];
/// Domains in which a kubelet may set any label.
const KUBELET_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

/// Whether only an administrator may set a label. The rules are those of `IsKubeletLabel` in Kubernetes.
pub fn is_reserved(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_within = |parent: &str| {
        domain == parent || domain.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.'))
    };
    let kubelet_may_set = KUBELET_LABELS.contains(&key) || KUBELET_DOMAINS.into_iter().any(is_within);
    (is_within("kubernetes.io") || is_within("k8s.io")) && !kubelet_may_set
}

/// Whether Kubernetes or a cloud's controller manages a taint, and acts on it.
pub fn is_system_taint(taint: &str) -> bool {
    ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"]
        .iter()
        .any(|domain| taint.trim().starts_with(domain))
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LabelError(&'static str);

/// Reads `key=value`, as Kubernetes allows it.
pub fn parse(text: &str) -> Result<(String, String), LabelError> {
    let (key, value) = text.split_once('=').ok_or(LabelError("a label is written as key=value"))?;
    let (prefix, name) = key.split_once('/').map_or((None, key), |(prefix, name)| (Some(prefix), name));
    if prefix.is_some_and(|prefix| prefix == "muster.internal") {
        return Err(LabelError("labels of muster.internal are Muster's own"));
    }
    if !is_name(name) || !prefix.is_none_or(is_dns_subdomain) {
        return Err(LabelError(
            "a label's key is a name of at most 63 letters, digits, -, _ and ., optionally after a domain and a /",
        ));
    }
    if !value.is_empty() && !is_name(value) {
        return Err(LabelError("a label's value has at most 63 letters, digits, -, _ and ."));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Whether a text is valid as a label's value, or as its key without the prefix.
fn is_name(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.len() <= 63
        && text.chars().all(|c| is_alphanumeric(c) || matches!(c, '-' | '_' | '.'))
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
}

fn is_dns_subdomain(text: &str) -> bool {
    let is_dns_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    text.len() <= 253 && text.split('.').all(|part| is_name(part) && part.chars().all(is_dns_char))
}

/// Validates the name of a zone, which must be usable as the value of a label.
pub fn zone(text: &str) -> Result<String, LabelError> {
    match parse(&format!("{ZONE_LABEL}={text}")) {
        Ok((_, value)) if !value.is_empty() => Ok(value),
        _ => Err(LabelError(
            "a zone has 1 to 63 letters, digits, -, _ and ., a letter or a digit first and last",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_what_a_label_may_say() {
        for good in ["eu-central-1a", "rack_7", "1"] {
            assert_eq!(zone(good).as_deref(), Ok(good));
        }
        for bad in ["", "a b", "-a", "a=b", "ä", &"x".repeat(64)] {
            assert!(zone(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn labels_are_read_as_kubernetes_allows_them() {
        assert_eq!(parse("a.b/c-d=e_f").unwrap(), ("a.b/c-d".into(), "e_f".into()));
        assert_eq!(parse("empty=").unwrap().1, "");
        for bad in
            ["nothing", "=x", "a b=c", "-a=b", "A.B/c=d", "a=b=c", "a=-", "muster.internal/order=server"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
