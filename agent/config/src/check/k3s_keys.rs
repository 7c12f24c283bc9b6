//! Checks the keys that an operator adds to the k3s configuration that Muster writes. The checks run when the
//! configuration is read, and again when k3s's file is rendered.

use std::collections::{BTreeMap, BTreeSet};

use muster_core::config::k3s_flags::{
    ADDRESS, FlagOwner, NETWORK, SERVICES, list_operator_flags, owner_of_flag, plain_key,
};
use serde_json::Value;

use super::names::{NOT_A_FLAG, is_flag};
use crate::problem::MAX_PROBLEMS;

/// Keys that resemble a k3s flag but are not one, each with the flag that is probably meant. A k3s server skips an
/// unknown key, and an agent does not start. A key that resembles no known flag is left alone, because it may
/// belong to a newer release.
pub fn find_misspelt_flags(table: &BTreeMap<String, Value>) -> Vec<(String, &'static str)> {
    /// Limits the work on a huge table. k3s has only about 120 flags.
    const MAX_KEYS: usize = 1_000;

    let with_similar_flag = |key: &String| find_similar_flag(plain_key(key)).map(|flag| (key.clone(), flag));
    table.keys().take(MAX_KEYS).filter_map(with_similar_flag).take(MAX_PROBLEMS).collect()
}

/// The flag that is at most two edits away from `key`. `None` for a short key, and for one that is a flag itself.
fn find_similar_flag(key: &str) -> Option<&'static str> {
    if key.len() <= 5 || owner_of_flag(key).is_some() {
        return None;
    }
    let distance = |flag: &&str| strsim::damerau_levenshtein(key, flag);
    list_operator_flags()
        .filter(|flag| flag.len().abs_diff(key.len()) <= 2 && distance(flag) <= 2)
        .min_by_key(distance)
}

/// An argument of etcd or of a Kubernetes component that an operator must not set, because k3s or Muster does.
struct Argument {
    /// The flag of k3s that passes it on, such as `etcd-arg`.
    flag: &'static str,
    /// A name that ends in `-` is a prefix.
    name: &'static str,
    /// Whether it decides which cluster the node is in. If so, files that Muster did not write must not have
    /// it either.
    decides_cluster: bool,
    why: &'static str,
}

const fn deciding(flag: &'static str, name: &'static str, why: &'static str) -> Argument {
    Argument { flag, name, decides_cluster: true, why }
}

const fn reserved(flag: &'static str, name: &'static str, why: &'static str) -> Argument {
    Argument { flag, name, decides_cluster: false, why }
}

const SPLITS_CLUSTER: &str = "with it every start makes a cluster of one member out of the data";
const SELECTS_CLUSTER: &str = "k3s tells etcd which cluster it is in";
const MOVES_DATA: &str = "k3s reads its own directory to tell whether it is already a member";
const SELECTS_DATA: &str = "it decides which data the API shows";

/// Reserved arguments. k3s applies `etcd-arg` to etcd's configuration at every start (`ToConfigFile` of its
/// executor).
const ARGUMENTS: [Argument; 25] = [
    deciding("etcd-arg", "force-new-cluster", SPLITS_CLUSTER),
    deciding("etcd-arg", "force-new-cluster-", SPLITS_CLUSTER),
    deciding("etcd-arg", "initial-", SELECTS_CLUSTER),
    deciding("etcd-arg", "discovery", SELECTS_CLUSTER),
    deciding("etcd-arg", "discovery-", SELECTS_CLUSTER),
    deciding("etcd-arg", "config-file", SELECTS_CLUSTER),
    deciding("etcd-arg", "name", "k3s and Muster know a member by its name"),
    deciding("etcd-arg", "data-dir", MOVES_DATA),
    deciding("etcd-arg", "wal-dir", MOVES_DATA),
    deciding("etcd-arg", "advertise-", ADDRESS),
    reserved("etcd-arg", "listen-", ADDRESS),
    reserved(
        "etcd-arg",
        "strict-reconfig-check",
        "etcd must keep refusing changes that would break the quorum",
    ),
    reserved(
        "etcd-arg",
        "unsafe-no-fsync",
        "a power cut would lose writes that this member has acknowledged",
    ),
    deciding("kube-apiserver-arg", "etcd-servers", SELECTS_DATA),
    deciding("kube-apiserver-arg", "etcd-servers-", SELECTS_DATA),
    deciding("kube-apiserver-arg", "etcd-prefix", SELECTS_DATA),
    deciding("kube-apiserver-arg", "storage-backend", SELECTS_DATA),
    reserved("kube-apiserver-arg", "advertise-address", ADDRESS),
    reserved("kube-apiserver-arg", "bind-address", ADDRESS),
    reserved("kube-apiserver-arg", "secure-port", ADDRESS),
    reserved("kube-apiserver-arg", "service-cluster-ip-range", SERVICES),
    reserved("kube-controller-manager-arg", "cluster-cidr", NETWORK),
    reserved("kube-controller-manager-arg", "service-cluster-ip-range", SERVICES),
    reserved("kubelet-arg", "hostname-override", "use node-name"),
    reserved("kubelet-arg", "node-ip", "use node-ip"),
];

/// The keys of `k3s.server-config` or `k3s.agent-config` that are refused, as written, each with the reason.
pub fn list_refused_keys(table: &BTreeMap<String, Value>) -> Vec<(&str, String)> {
    let mut earlier_keys = BTreeSet::new();
    let mut found = Vec::new();
    for (name, value) in table {
        let key = plain_key(name);
        if is_flag(key) && !earlier_keys.insert(key) {
            found.push((name.as_str(), "it is there twice, in two spellings".to_owned()));
        } else if let Some(reason) = refusal(key, value) {
            found.push((name.as_str(), reason));
        }
    }
    found
}

/// Why a key is refused with this value, if it is. `key` has neither leading dashes nor a trailing `+`.
fn refusal(key: &str, value: &Value) -> Option<String> {
    if !is_flag(key) {
        return Some(NOT_A_FLAG.to_owned());
    }
    match owner_of_flag(key) {
        Some(FlagOwner::Muster(instead) | FlagOwner::Membership(instead)) => {
            return Some(format!("Muster manages this key: {instead}"));
        }
        Some(FlagOwner::SharedSetting(setting) | FlagOwner::MembershipSetting(setting)) => {
            return Some(format!("Muster manages this key: use {setting}"));
        }
        Some(FlagOwner::ServersAndAgents | FlagOwner::Servers | FlagOwner::AllServers) | None => {}
    }
    // `v`, the verbosity, has no other name.
    if key.len() == 1 && key != "v" {
        return Some("write the long name of the flag".to_owned());
    }
    if !can_be_flag(value) {
        return Some("k3s takes text, a number, true, false or a list of those".to_owned());
    }
    let found = find_reserved(key, value).next()?;
    Some(format!("Muster manages its argument {}: {}", found.name.trim_end_matches('-'), found.why))
}

/// The first argument of a key that decides which cluster the node is in.
pub fn deciding_argument(key: &str, value: &Value) -> Option<&'static str> {
    find_reserved(key, value).find(|argument| argument.decides_cluster).map(|argument| argument.name)
}

/// The reserved arguments in a value.
///
/// Names are matched as each component does: etcd's without regard to case, those of Kubernetes with `_` for
/// `-`. Releases of k3s differ in whether a comma begins another argument, so the text after a comma is
/// checked too.
fn find_reserved<'a>(key: &'a str, value: &'a Value) -> impl Iterator<Item = &'static Argument> + 'a {
    strings(value).flat_map(|text| text.split(',')).filter_map(move |text| {
        let name = argument_name(text);
        let matches =
            |pattern: &str| name == pattern || (pattern.ends_with('-') && name.starts_with(pattern));
        ARGUMENTS.iter().find(|argument| argument.flag == key && matches(argument.name))
    })
}

/// The strings in a value, which may be a list.
pub(super) fn strings(value: &Value) -> impl Iterator<Item = &str> {
    crate::items(value).filter_map(Value::as_str)
}

/// The normalised name in `name=value`, without the trailing `+` or `-` that makes k3s add to its own value.
pub fn argument_name(argument: &str) -> String {
    let name = argument.split('=').next().unwrap_or_default();
    name.trim_matches(|c: char| c == '-' || c == '+' || c.is_whitespace())
        .to_ascii_lowercase()
        .replace('_', "-")
}

/// Whether k3s can take a value for one of its flags.
pub fn can_be_flag(value: &Value) -> bool {
    let is_scalar = |value: &Value| matches!(value, Value::Bool(_) | Value::Number(_) | Value::String(_));
    is_scalar(value) || value.as_array().is_some_and(|items| items.iter().all(is_scalar))
}

#[cfg(test)]
mod tests {
    use muster_core::config::k3s_flags::{FAMILIES, FLAGS};
    use serde_json::json;

    use super::*;

    fn reason(key: &str, value: Value) -> Option<String> {
        let table = BTreeMap::from([(key.to_owned(), value)]);
        list_refused_keys(&table).into_iter().next().map(|(_, reason)| reason)
    }

    #[test]
    fn what_decides_which_cluster_a_node_is_in_is_never_free() {
        let free = |whose: &FlagOwner| {
            matches!(whose, FlagOwner::ServersAndAgents | FlagOwner::Servers | FlagOwner::AllServers)
        };
        let owned = FLAGS.iter().filter(|(_, whose, _)| !free(whose));
        let names = owned.map(|(name, ..)| (*name).to_owned());
        let families = FAMILIES.iter().map(|(begin, _)| format!("{begin}x"));
        let letters = ('a'..='z').filter(|letter| *letter != 'v').map(String::from);
        for name in names.chain(families).chain(letters) {
            for written in [name.clone(), format!("{name}+"), format!("--{name}")] {
                assert!(reason(&written, json!("x")).is_some(), "{written}");
            }
        }
    }

    #[test]
    fn what_an_operator_may_tell_k3s() {
        let free = [
            ("v", json!(4)),
            ("vmodule", json!("etcd=5")),
            ("secrets-encryption", json!(true)),
            ("node-label", json!(["a=b"])),
            ("kubelet-arg+", json!(["max-pods=200", "cluster-dns=169.254.20.10"])),
            (
                "etcd-arg",
                json!(["quota-backend-bytes=8589934592", "heartbeat-interval=300", "experimental-x=1"]),
            ),
            ("etcd-arg", json!("max-request-bytes=1,2")),
            (
                "kube-apiserver-arg",
                json!(["etcd-compaction-interval=5m", "oidc-client-id=force-new-cluster"]),
            ),
            ("kube-controller-manager-arg", json!("node-monitor-grace-period=20s")),
            ("kube-proxy-arg", json!("node-ip=x")),
        ];
        for (key, value) in free {
            assert_eq!(reason(key, value.clone()), None, "{key} = {value}");
        }
    }

    #[test]
    fn an_argument_for_a_component_replaces_nothing_that_is_ours() {
        for owned in &ARGUMENTS {
            let name =
                if owned.name.ends_with('-') { format!("{}x", owned.name) } else { owned.name.to_owned() };
            let spellings = [
                json!([format!("{name}=1")]),
                json!(format!("{name}=1")),
                json!(format!("{name}+=1")),
                json!(["a=b", format!("--{}=1", name.to_uppercase())]),
                json!(format!("a=b, {}", name.replace('-', "_"))),
            ];
            for value in spellings {
                let said = reason(owned.flag, value.clone());
                assert!(said.is_some_and(|said| said.contains(owned.why)), "{} = {value}", owned.flag);
                assert_eq!(deciding_argument(owned.flag, &value).is_some(), owned.decides_cluster, "{value}");
            }
        }
        assert_eq!(reason("etcd-arg", json!([1, true])), None);
    }

    #[test]
    fn a_key_in_two_spellings_is_told_once() {
        let table =
            BTreeMap::from([("kubelet-arg".to_owned(), json!("a")), ("kubelet-arg+".to_owned(), json!("b"))]);
        let said: Vec<&str> = list_refused_keys(&table).into_iter().map(|(name, _)| name).collect();
        assert_eq!(said, ["kubelet-arg+"]);
    }

    #[test]
    fn a_slip_of_the_pen_is_no_flag_and_a_new_flag_is_none() {
        let of = |key: &str| {
            find_misspelt_flags(&BTreeMap::from([(key.to_owned(), json!(true))]))
                .first()
                .map(|(_, flag)| *flag)
        };
        assert_eq!(of("secret-encryption"), Some("secrets-encryption"));
        assert_eq!(of("kubelet-args+"), Some("kubelet-arg"));
        for key in ["secrets-encryption", "kubelet-arg+", "tls-san", "flag-of-next-year", "v", "node-taint"] {
            assert_eq!(of(key), None, "{key}");
        }
    }
}
