//! The flags that a node's k3s was started with, for adopting a cluster that another tool installed. k3s records
//! them in Node annotations, including those from its configuration files, with tokens masked (`pkg/nodeconfig`).

use std::collections::{BTreeMap, BTreeSet};

use muster_config::{items, networks, refused_k3s_keys};
use muster_core::config::k3s_flags::{S3_SECRET, hides_s3_secret, is_for_operators};
use muster_core::types::brief;
use muster_k3s::config::render::UNSET_VARIABLES;
use muster_kube::{NODE_ARGUMENTS, NODE_ENVIRONMENT, NodeInfo};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// k3s's text in the place of a secret.
const MASK: &str = "********";
/// A pseudo flag that records a stray word: one that is neither a flag nor a value, and has flags after it.
const STRAY: &str = "(stray word)";
/// Short and old names, and variables whose name is not that of their flag.
const ALIASES: [(&str, &str); 13] = [
    ("c", "config"),
    ("d", "data-dir"),
    ("i", "node-ip"),
    ("l", "log"),
    ("o", "write-kubeconfig"),
    ("s", "server"),
    ("t", "token"),
    ("config-file", "config"),
    ("kube-cloud-controller-arg", "kube-cloud-controller-manager-arg"),
    ("kube-controller-arg", "kube-controller-manager-arg"),
    ("kubeconfig-mode", "write-kubeconfig-mode"),
    ("kubeconfig-output", "write-kubeconfig"),
    ("url", "server"),
];
/// Flags that change nothing with these values, and that Muster does not write.
const DEFAULTS: [(&str, &str); 5] = [
    ("bind-address", "0.0.0.0"),
    ("https-listen-port", "6443"),
    ("lb-server-port", "6444"),
    ("secrets-encryption", "false"),
    ("write-kubeconfig", "/etc/rancher/k3s/k3s.yaml"),
];
/// Flags that only tell a node where its cluster and its files are. Muster replaces them with its own.
const REPLACED: [&str; 10] = [
    "agent-token",
    "agent-token-file",
    "cluster-init",
    "config",
    "data-dir",
    "server",
    "token",
    "token-file",
    "with-node-id",
    "write-kubeconfig-mode",
];
/// Flags that Muster writes from settings of its own, and that k3s takes as lists with commas.
const MANAGED_LISTS: [&str; 6] =
    ["cluster-cidr", "cluster-dns", "disable", "node-ip", "service-cidr", "tls-san"];
/// Single-valued flags that Muster writes from settings of its own.
const MANAGED_SINGLES: [&str; 4] = ["advertise-address", "cluster-domain", "flannel-backend", "node-name"];

/// The normalised values of each flag. `Debug` omits the values, because k3s masks only some secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct K3sFlags(BTreeMap<String, Vec<String>>);

impl std::fmt::Debug for K3sFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

fn long_name(name: &str) -> String {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, long)| long).to_owned()
}

/// Parses the Node's argument list. k3s splits every word that begins with a dash at its first `=`, even the value
/// of another flag, so such a value is joined again.
fn parse(words: Vec<String>) -> BTreeMap<String, Vec<String>> {
    let mut flags = BTreeMap::<_, Vec<_>>::new();
    let mut words = words.into_iter().peekable();
    // Skip `server` or `agent`.
    words.next_if(|role| !role.starts_with('-'));
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            if words.peek().is_some_and(|next| next.starts_with('-')) {
                flags.insert(STRAY.to_owned(), vec!["true".to_owned()]);
            }
            continue;
        }
        let name = long_name(word.trim_start_matches('-'));
        // The value of an `-arg` flag is another program's flag, so it may begin with a dash.
        let value = words.next_if(|next| name.ends_with("-arg") || !next.starts_with('-'));
        let mut value = value.unwrap_or_else(|| "true".to_owned());
        if value.starts_with('-')
            && let Some(rest) = words.next_if(|next| !next.starts_with('-'))
        {
            value = format!("{value}={rest}");
        }
        flags.entry(name).or_default().push(value);
    }
    flags
}

impl K3sFlags {
    /// The flags of a Node; `None` if they cannot be read. If a flag that Muster always writes is not set, the value
    /// that k3s has chosen is filled in.
    pub fn of(node: &NodeInfo) -> Option<Self> {
        let words = serde_json::from_str(node.annotations.get(NODE_ARGUMENTS)?).ok()?;
        let mut flags = parse(words);
        let variables: BTreeMap<String, String> =
            serde_json::from_str(node.annotations.get(NODE_ENVIRONMENT)?).ok()?;
        // Muster's systemd unit unsets some `K3S_*` variables, so those become flags. The others stay in effect.
        let is_unset = |name: &str| UNSET_VARIABLES.split(' ').any(|unset| unset == name);
        for (name, value) in variables.into_iter().filter(|(name, _)| is_unset(name)) {
            let flag = name.trim_start_matches("K3S_").to_ascii_lowercase().replace('_', "-");
            flags.entry(long_name(&flag)).or_insert(vec![value]);
        }
        let mut flags = Self::normalised(flags);
        flags.0.insert("node-name".to_owned(), vec![node.name.clone()]);
        // A Node lists an address of each IP family even in a single-stack cluster, so keep one for each pod CIDR.
        let addresses = flags.0.entry("node-ip".to_owned()).or_insert_with(|| node.addresses.clone());
        addresses.truncate(node.pod_cidrs.len().max(1));
        let address = addresses.first()?.clone();
        if node.is_server() {
            let external = flags.values("node-external-ip").first().and_then(|all| all.split(',').next());
            let advertised = external.unwrap_or(&address).to_owned();
            let is_ipv6 = address.contains(':');
            for (flag, value) in [
                ("advertise-address", advertised.as_str()),
                ("cluster-cidr", if is_ipv6 { "fd00:42::/56" } else { "10.42.0.0/16" }),
                ("cluster-domain", "cluster.local"),
                ("flannel-backend", "vxlan"),
                ("service-cidr", if is_ipv6 { "fd00:43::/112" } else { "10.43.0.0/16" }),
            ] {
                flags.0.entry(flag.to_owned()).or_insert_with(|| vec![value.to_owned()]);
            }
        }
        Some(flags)
    }

    /// Whether `node-ip` is set. Otherwise k3s chooses an address at each start.
    pub fn pins_address(node: &NodeInfo) -> bool {
        let words = node.annotations.get(NODE_ARGUMENTS).and_then(|text| serde_json::from_str(text).ok());
        Self::normalised(parse(words.unwrap_or_default())).has("node-ip")
    }

    /// The absolute paths in the values of the flags that Muster passes through to k3s.
    pub fn named_paths(&self) -> impl Iterator<Item = &str> {
        let values = self.0.iter().filter(|(name, _)| is_for_operators(name)).flat_map(|(_, values)| values);
        values.filter_map(|value| value.rsplit('=').next()).filter(|value| value.starts_with('/'))
    }

    /// The flags that the keys of a `config.yaml` give.
    pub fn of_keys(keys: &BTreeMap<String, Value>) -> Self {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        Self::normalised(
            keys.iter().map(|(key, value)| (key.clone(), items(value).map(text).collect())).collect(),
        )
    }

    /// Splits lists and drops defaults. Any other flag that is reserved for Muster (not `is_for_operators`) keeps
    /// only its last value, and is dropped if that is empty or `false`.
    fn normalised(mut flags: BTreeMap<String, Vec<String>>) -> Self {
        flags.retain(|name, values| {
            if MANAGED_LISTS.contains(&name.as_str()) {
                let parts = values.iter().flat_map(|text| text.split(',')).map(str::trim);
                *values = parts.filter(|part| !part.is_empty()).map(str::to_owned).collect();
                if name.ends_with("-cidr") {
                    *values = values.iter().map(|cidr| networks(std::slice::from_ref(cidr))).collect();
                }
            } else if !is_for_operators(name) {
                let last = values.pop().unwrap_or_default();
                *values = if last.is_empty() || last == "false" { Vec::new() } else { vec![last] };
            }
            values.last().is_some_and(|last| !DEFAULTS.contains(&(name, last)))
        });
        Self(flags)
    }

    pub fn values(&self, flag: &str) -> &[String] {
        self.0.get(flag).map_or(&[], Vec::as_slice)
    }

    pub fn has(&self, flag: &str) -> bool {
        self.0.contains_key(flag)
    }

    /// The flags that Muster has no setting for and passes through unchanged, as keys of a `config.yaml`.
    pub fn passed_through(&self) -> BTreeMap<String, Value> {
        let is_managed = |name: &str| {
            REPLACED.contains(&name) || MANAGED_LISTS.contains(&name) || MANAGED_SINGLES.contains(&name)
        };
        let is_repeatable = |name: &str| name.ends_with("-arg") || name.starts_with("node-");
        let value = |name: &str, values: &[String]| match values {
            [single] if !is_repeatable(name) => Value::from(single.as_str()),
            several => Value::from(several),
        };
        let others = self.0.iter().filter(|(name, _)| !is_managed(name));
        others.map(|(name, values)| (name.clone(), value(name, values))).collect()
    }

    pub fn filter_values(mut self, keeps: impl Fn(&str, &String) -> bool) -> Self {
        self.0.retain(|name, values| {
            values.retain(|value| keeps(name, value));
            !values.is_empty()
        });
        self
    }

    /// The names of the flags that make k3s behave differently in `after`. Added `tls-san` names do not count.
    pub fn differences(&self, after: &Self) -> Vec<String> {
        let is_same = |name: &str| {
            let [old, new] = [self, after].map(|flags| BTreeSet::from_iter(flags.values(name)));
            match name {
                "tls-san" => old.is_subset(&new),
                // Here the order matters, because the first IP family is the primary one.
                "cluster-cidr" | "cluster-dns" | "node-ip" | "service-cidr" => {
                    self.values(name) == after.values(name)
                }
                _ => old == new,
            }
        };
        let names: BTreeSet<&String> = self.0.keys().chain(after.0.keys()).collect();
        let changed = names.into_iter().filter(|name| !REPLACED.contains(&name.as_str()) && !is_same(name));
        changed.map(|name| brief(name)).collect()
    }

    /// Why Muster cannot start k3s with these flags. Each text follows a node's name, and quotes no value.
    pub fn refusals(&self) -> Vec<String> {
        if self.has("datastore-endpoint") {
            return vec![
                "keeps the cluster in an external datastore. Muster adopts only etcd and sqlite".into(),
            ];
        }
        if self.has(STRAY) {
            return vec![
                "has a stray word in ExecStart of its unit, and k3s ignores every flag after it. To keep k3s as it runs, \
                 delete that word and those flags"
                    .into(),
            ];
        }
        let mut keys = self.passed_through();
        // `s3_refusal` judges these flags together.
        keys.retain(|name, _| !name.starts_with("etcd-s3-"));
        let mut found = Vec::new();
        for (name, reason) in refused_k3s_keys(&keys) {
            found.push(format!("sets {}. {}", brief(name), advise_removal(name, &reason)));
        }
        found.extend(self.s3_refusal());
        for name in keys.keys() {
            if is_for_operators(name) && self.values(name).iter().any(|value| value == MASK) {
                found.push(format!("sets the secret {}. Move it into a file or a Secret", brief(name)));
            }
        }
        let advertised = self.values("advertise-address").first();
        if advertised.is_some_and(|address| Some(address) != self.values("node-ip").first()) {
            found.push(
                "advertises another address than its node-ip. Set advertise-address to that one".into(),
            );
        }
        found
    }

    fn s3_refusal(&self) -> Option<String> {
        let s3_flags: Vec<&str> =
            self.0.keys().map(String::as_str).filter(|name| hides_s3_secret(name)).collect();
        let has_key = s3_flags.iter().any(|name| name.ends_with("-key") || name.ends_with("-token"));
        let cause = if self.has(S3_SECRET) && !s3_flags.is_empty() {
            format!("sets {S3_SECRET}, which k3s ignores next to other etcd-s3-* flags")
        } else if has_key {
            "has the keys for S3 in flags".to_owned()
        } else {
            return None;
        };
        Some(format!(
            "{cause}. Move ALL of these into a Secret in kube-system (https://docs.k3s.io/cli/etcd-snapshot): {}. Keep \
             etcd-s3, and name the Secret in {S3_SECRET}. After the restart, test it: k3s etcd-snapshot save",
            brief(&s3_flags.join(", "))
        ))
    }
}

/// Advice on removing a flag from a running cluster. `reason` is why Muster's settings refuse the flag.
fn advise_removal(flag: &str, reason: &str) -> String {
    match flag {
        "bind-address" | "apiserver-bind-address" => {
            "Muster needs k3s on all addresses. Remove the flag, and close port 6443 in a firewall where it must stay closed"
        }
        "https-listen-port" | "supervisor-port" | "apiserver-port" | "advertise-port" => {
            "Muster needs port 6443. Remove the flag, and change the port in each node's server, in balancers and in kubeconfigs"
        }
        "disable-agent" | "disable-apiserver" | "disable-controller-manager" | "disable-etcd" | "disable-scheduler" => {
            "Muster needs the whole control plane on every server. Add a server without that flag, then remove this one"
        }
        "write-kubeconfig" => "Remove the flag, and make that path a link to /etc/rancher/k3s/k3s.yaml",
        "log" => "Remove the flag. k3s then logs to the journal, where Muster reads why it fails",
        "vpn-auth" => "Move its value into a file with mode 0600, and set vpn-auth-file instead",
        _ => return format!("{reason}. Remove it"),
    }
    .to_owned()
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    /// The flags of a node at 10.0.0.1. The words begin with its role, and are split as k3s splits them.
    pub(in crate::adopt) fn flags(words: &str, variables: &Value) -> K3sFlags {
        let arguments = json!(words.split(' ').collect::<Vec<_>>()).to_string();
        let labels = match words.starts_with("server") {
            true => json!({ "node-role.kubernetes.io/control-plane": "true" }),
            false => json!({}),
        };
        let annotations = json!({ NODE_ARGUMENTS: arguments, NODE_ENVIRONMENT: variables.to_string() });
        let addresses = ["10.0.0.1", "fd00::1"].map(|at| json!({ "type": "InternalIP", "address": at }));
        let node = json!({
            "metadata": { "name": "node1", "uid": "u", "resourceVersion": "1", "labels": labels, "annotations": annotations },
            "status": { "addresses": addresses },
        });
        K3sFlags::of(&serde_json::from_value(node).unwrap()).unwrap()
    }

    pub(in crate::adopt) fn plain(words: &str) -> K3sFlags {
        flags(words, &json!({}))
    }

    #[test]
    fn a_server_to_join_is_found_in_every_spelling() {
        let url = json!({ "K3S_URL": "https://a:6443" });
        for (words, variables, has_server) in [
            ("server --cluster-init", &json!({}), false),
            ("server --node-name server --tls-san s", &json!({}), false),
            ("server --server https://a:6443", &json!({}), true),
            ("server -server https://a:6443", &json!({}), true),
            ("server -s https://a:6443", &json!({}), true),
            ("server", &url, true),
            ("server", &json!({ "K3S_URL": "" }), false),
            ("server --server https://a:6443 --server ", &url, false),
        ] {
            assert_eq!(flags(words, variables).has("server"), has_server, "{words} {variables}");
        }
    }

    #[test]
    fn arguments_of_components_keep_their_dashes_and_values() {
        let found = plain("agent --kubelet-arg --max-pods 250 --kubelet-arg --v=2 --debug --node-label a=b");
        let wanted =
            json!({ "debug": "true", "kubelet-arg": ["--max-pods=250", "--v=2"], "node-label": ["a=b"] });
        assert_eq!(json!(found.passed_through()), wanted);
    }

    #[test]
    fn only_a_change_of_behaviour_is_a_difference() {
        for (before, after, differences) in [
            ("server --cluster-init -t ********", "server --token-file /a --secrets-encryption false", ""),
            ("server", "server --cluster-cidr 10.42.0.1/16 --node-ip 10.0.0.1 --flannel-backend vxlan", ""),
            ("server --disable a,b --tls-san x", "server --disable b --disable a --tls-san y,x", ""),
            (
                "server --flannel-backend none --flannel-backend host-gw",
                "server --flannel-backend host-gw",
                "",
            ),
            ("server --cluster-cidr 10.52.0.0/16 --tls-san x", "server", "cluster-cidr tls-san"),
            ("server --cluster-dns 10.43.0.11", "server --cluster-domain a", "cluster-dns cluster-domain"),
            ("server --kubelet-arg v=2", "server --kubelet-arg v=2 --kubelet-arg a=b", "kubelet-arg"),
            ("server --tls-san-security false", "server", "tls-san-security"),
            ("server --secrets-encryption", "server --secrets-encryption false", "secrets-encryption"),
        ] {
            assert_eq!(plain(before).differences(&plain(after)).join(" "), differences, "{before}");
        }
    }

    #[test]
    fn what_muster_cannot_start_is_refused_without_its_value() {
        for (words, reason) in [
            ("server --https-listen-port 7443", "https-listen-port"),
            ("server --disable-etcd", "control plane"),
            ("server --datastore-endpoint ********", "external datastore"),
            ("server --etcd-s3-access-key ********", "ALL of these"),
            (
                "server --etcd-s3-secret-key ******** --etcd-s3-bucket 7443",
                "etcd-s3-bucket, etcd-s3-secret-key.",
            ),
            ("server --etcd-s3-config-secret a --etcd-s3-bucket 7443", "which k3s ignores"),
            ("server server --disable traefik", "stray word"),
            ("agent --node-label a=b 7443 --docker", "stray word"),
            ("server --bind-address 10.0.0.1", "Remove the flag"),
            ("server --node-external-ip 192.0.2.7", "advertise-address"),
            ("server --etcd-arg force-new-cluster=7443", "force-new-cluster"),
        ] {
            let messages = plain(words).refusals();
            assert!(
                messages.len() == 1 && messages[0].contains(reason) && !messages[0].contains("7443"),
                "{messages:?}"
            );
        }
        let usual = "server --https-listen-port 6443 --disable-agent false --write-kubeconfig-mode 644 \
                     --node-external-ip 192.0.2.7 --advertise-address 10.0.0.1 --kube-controller-arg a=b";
        assert_eq!(plain(usual).refusals(), [""; 0]);
        for s3 in ["--etcd-s3-config-secret a --etcd-s3-retention 3", "--etcd-s3-bucket of-the-instance-role"]
        {
            assert_eq!(plain(&format!("server --etcd-s3 {s3}")).refusals(), [""; 0]);
        }
    }

    #[test]
    fn flags_that_cannot_be_read_are_not_taken_for_none() {
        let node = serde_json::from_value(
            json!({ "metadata": { "name": "node1", "uid": "u", "resourceVersion": "1" } }),
        )
        .unwrap();
        assert_eq!(K3sFlags::of(&node), None);
    }
}
