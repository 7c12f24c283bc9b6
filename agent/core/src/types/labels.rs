//! Labels that a kubelet may not set itself, such as `node-role.kubernetes.io/*`: set through the API by the
//! healer, from the configuration that all machines share.

use std::collections::BTreeMap;

use super::zones::LABEL;

/// Node annotation with the identity of the machine that serves under this name. It distinguishes a replaced
/// machine from a renamed one.
pub const IDENTITY: &str = "muster.internal/identity";
/// Annotation on a Node or a local volume, with the [`super::Instance`] of its machine.
pub const INSTANCE: &str = "muster.internal/instance";
/// Node annotation that keeps the cluster autoscaler from removing a machine.
pub const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
/// Node label with the role that the healer wants a machine to take.
pub const ORDER: &str = "muster.internal/order";
/// Node label of a machine that Muster cordoned, and that Muster makes schedulable again.
pub const CORDONED: &str = "muster.internal/cordoned";
/// Node label of a machine that an operator or its cloud has declared permanently gone.
pub const DESTROYED: &str = "muster.internal/destroyed";
/// Node annotation with the claims that would be lost with its machine. A label of this name marks such a Node.
pub const LOCAL_CLAIMS: &str = "muster.internal/local-claims";
/// Annotation on a claim or its storage class: the data of a local volume may be lost.
pub const EXPENDABLE: &str = "muster.internal/expendable";
/// On the test pod, the label with its request. On an agent's Node, the annotation with the answer.
pub const POD_TEST: &str = "muster.internal/pod-test";
/// An annotation on `kube-system` in a cluster that was created with fast failover, and on each add-on whose
/// pings Muster has shortened.
pub const FAST_FAILOVER: &str = "muster.internal/fast-failover";
/// Kubernetes' own taint for such a machine: its pods and volumes are freed at once.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// A Node with its labels, as the API lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Labelled {
    pub name: String,
    pub server: bool,
    pub labels: BTreeMap<String, String>,
}

/// The labels that machines of a role should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WantedLabels {
    pub server: BTreeMap<String, String>,
    pub agent: BTreeMap<String, String>,
}

impl WantedLabels {
    pub fn is_empty(&self) -> bool {
        self.server.is_empty() && self.agent.is_empty()
    }
}

/// The first Node that lacks labels, and the labels to set on it: the configured ones, and the zone that its
/// machine claims, looked up by the Node's name. A label that is no longer configured stays, because its
/// owner is unknown.
pub fn missing(
    nodes: &[Labelled],
    wanted: &WantedLabels,
    zones: &BTreeMap<&str, &str>,
) -> Option<(String, BTreeMap<String, String>)> {
    nodes.iter().find_map(|node| {
        let of_role = if node.server { &wanted.server } else { &wanted.agent };
        let zone = zones.get(node.name.as_str()).filter(|_| !of_role.contains_key(LABEL));
        let set: BTreeMap<String, String> = of_role
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .chain(zone.map(|zone| (LABEL, *zone)))
            .filter(|(key, value)| node.labels.get(*key).map(String::as_str) != Some(*value))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        (!set.is_empty()).then(|| (node.name.clone(), set))
    })
}

/// Why Kubernetes would refuse a label.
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
    let word = |text: &str| {
        let edge = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
        let inside = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        text.len() <= 63
            && text.bytes().all(inside)
            && edge(text.as_bytes().first())
            && edge(text.as_bytes().last())
    };
    let domain = |text: &str| {
        text.len() <= 253
            && text.split('.').all(|part| {
                word(part) && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            })
    };
    if !word(name) || !prefix.is_none_or(domain) {
        return Err(LabelError(
            "a label's key is a name of at most 63 letters, digits, -, _ and ., optionally after a domain and a /",
        ));
    }
    if !value.is_empty() && !word(value) {
        return Err(LabelError("a label's value has at most 63 letters, digits, -, _ and ."));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Reads a failure domain: it becomes the value of a label.
pub fn zone(text: &str) -> Result<String, LabelError> {
    match parse(&format!("{LABEL}={text}")) {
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

    fn map(text: &str) -> BTreeMap<String, String> {
        text.split_whitespace().map(|pair| parse(pair).unwrap()).collect()
    }

    #[test]
    fn only_what_differs_is_set_and_by_role() {
        let node =
            |name: &str, server, labels: &str| Labelled { name: name.into(), server, labels: map(labels) };
        let wanted = WantedLabels {
            server: map("tier=control"),
            agent: map("node-role.kubernetes.io/worker=true tier=work"),
        };
        let done = [
            node("a", true, "tier=control x=y"),
            node("b", false, "node-role.kubernetes.io/worker=true tier=work"),
        ];
        let none = BTreeMap::new();
        assert_eq!(missing(&done, &wanted, &none), None);
        // The zone label is also set, on the machine that claims the zone. A configured value for that label
        // takes precedence.
        let zones = BTreeMap::from([("b", "rack-1"), ("c", "rack-2")]);
        let (name, set) = missing(&done, &wanted, &zones).unwrap();
        assert_eq!((name.as_str(), set), ("b", map("topology.kubernetes.io/zone=rack-1")));
        let told = WantedLabels { agent: map("topology.kubernetes.io/zone=x"), ..WantedLabels::default() };
        assert_eq!(missing(&done[1..], &told, &zones).unwrap().1, told.agent);
        let late = [done[0].clone(), node("b", false, "tier=control")];
        let (name, set) = missing(&late, &wanted, &none).unwrap();
        assert_eq!((name.as_str(), set), ("b", wanted.agent.clone()));
        assert_eq!(missing(&late, &WantedLabels::default(), &none), None);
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
