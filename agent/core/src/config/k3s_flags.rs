//! The k3s flags that Muster knows: who may set each one, and how it can be changed. The names come from k3s
//! (`pkg/cli/cmds`) and include old names that it still accepts.

use super::k3s_changes::Change::{self, ByMuster, ForLife, Rolls};
use super::k3s_changes::{
    ARGUMENTS, CLOUD_CONTROLLER, LOAD_BALANCERS, PACKET_FILTER, Procedure, TUNNELS, VPN, pod_network, runtime,
};
use FlagOwner::{AllServers, Cluster, Free, Group, GroupCluster, Muster, Servers};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagOwner {
    /// Muster manages it. The text names the alternative, or explains why there is none.
    Muster(&'static str),
    /// Like `Muster`, and the flag decides which cluster a node is in, so no other file may set it either.
    Cluster(&'static str),
    /// A cluster-wide value. The text is the name of its Muster setting. Before a cluster is created, k3s's own
    /// files must agree with that setting.
    Group(&'static str),
    /// Like `Group`, and the flag decides which cluster a node is in.
    GroupCluster(&'static str),
    /// An operator may set it for servers and agents.
    Free,
    /// An operator may set it for servers only.
    Servers,
    /// Like `Servers`, and all servers need the same value: k3s compares it at their first join
    /// (`server.CriticalControlArgs`), or documents a difference as an error. Such a flag is `Group` instead if it
    /// has a Muster setting.
    AllServers,
}

pub const ADDRESS: &str = "nodes find and check each other at this address and port";
const DATASTORE: &str = "k3s.datastore";
const WHOLE_CONTROL_PLANE: &str = "every server runs all of the control plane";
const RESET: &str = "a reset or a restore is never done at a start";
pub const S3_SECRET: &str = "etcd-s3-config-secret";

/// Whether setting this flag makes k3s ignore the Secret with its S3 configuration (`pkg/etcd/s3`).
pub fn hides_s3_secret(flag: &str) -> bool {
    flag.starts_with("etcd-s3-") && ![S3_SECRET, "etcd-s3-retention"].contains(&flag)
}

const NO_S3_KEYS: &str = "a secret does not belong there: move it and all other etcd-s3-* keys into a Secret, and name that in etcd-s3-config-secret";
const KUBECONFIG: &str = "anyone who reads that file is an administrator of the cluster. For one user: \
                          muster kubeconfig --user NAME. For a group: write-kubeconfig-group";
const JOURNAL: &str =
    "Muster reads in the journal why k3s cannot start, and with this key k3s writes elsewhere";
const AGENT_TOKEN: &str = "use k3s.agent-token-file";
const TOKEN: &str = "use k3s.token-file";
pub const NETWORK: &str = "use k3s.cluster-cidr";
pub const SERVICES: &str = "use k3s.service-cidr";

pub const FLAGS: [(&str, FlagOwner, Change); 124] = [
    ("advertise-address", Muster("it is the node's address: use node-ip or interface"), ForLife),
    ("advertise-port", Muster(ADDRESS), ForLife),
    ("agent-token", Cluster(AGENT_TOKEN), ForLife),
    ("agent-token-file", Cluster(AGENT_TOKEN), ForLife),
    ("airgap-extra-registry", Free, Rolls),
    ("alsologtostderr", Free, Rolls),
    ("apiserver-bind-address", Muster(ADDRESS), ForLife),
    ("apiserver-port", Muster(ADDRESS), ForLife),
    ("bind-address", Muster(ADDRESS), ForLife),
    ("cluster-cidr", Group("k3s.cluster-cidr"), ForLife),
    ("cluster-dns", Group("k3s.cluster-dns"), ForLife),
    ("cluster-domain", Group("k3s.cluster-domain"), ForLife),
    ("cluster-init", Cluster("Muster decides which machine creates the cluster"), ForLife),
    ("cluster-secret", Cluster(TOKEN), ForLife),
    ("config", Cluster("Muster writes the configuration of k3s"), ForLife),
    ("container-runtime-endpoint", Free, runtime("")),
    ("data-dir", GroupCluster("k3s.data-dir"), ForLife),
    ("debug", Free, Rolls),
    ("debug-token", Muster("a secret does not belong there"), ForLife),
    ("default-local-storage-path", Servers, Rolls),
    ("default-runtime", Free, Rolls),
    ("disable", Group("k3s.disable"), Rolls),
    ("disable-agent", Muster("every server is a node: its readiness is how joining is judged"), ForLife),
    ("disable-apiserver", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("disable-apiserver-lb", Free, Rolls),
    ("disable-cloud-controller", AllServers, CLOUD_CONTROLLER),
    ("disable-controller-manager", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("disable-default-registry-endpoint", Free, Rolls),
    ("disable-etcd", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("disable-helm-controller", AllServers, Rolls),
    ("disable-kube-proxy", AllServers, PACKET_FILTER),
    ("disable-network-policy", AllServers, PACKET_FILTER),
    ("disable-scheduler", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("docker", Free, runtime("false")),
    ("egress-selector-mode", AllServers, TUNNELS),
    ("embedded-registry", AllServers, Rolls),
    ("enable-pprof", Free, Rolls),
    ("etcd-arg", Servers, Rolls),
    ("etcd-disable-snapshots", Servers, Rolls),
    ("etcd-expose-metrics", Servers, Rolls),
    ("etcd-s3", Servers, Rolls),
    ("etcd-s3-access-key", Servers, Rolls),
    ("etcd-s3-bucket", Servers, Rolls),
    ("etcd-s3-bucket-lookup-type", Servers, Rolls),
    ("etcd-s3-config-secret", Servers, Rolls),
    ("etcd-s3-endpoint", Servers, Rolls),
    ("etcd-s3-endpoint-ca", Servers, Rolls),
    ("etcd-s3-folder", Servers, Rolls),
    ("etcd-s3-insecure", Servers, Rolls),
    ("etcd-s3-proxy", Servers, Rolls),
    ("etcd-s3-region", Servers, Rolls),
    ("etcd-s3-retention", Servers, Rolls),
    ("etcd-s3-secret-key", Muster(NO_S3_KEYS), ForLife),
    ("etcd-s3-session-token", Muster(NO_S3_KEYS), ForLife),
    ("etcd-s3-skip-ssl-verify", Servers, Rolls),
    ("etcd-s3-timeout", Servers, Rolls),
    ("etcd-snapshot-compress", Servers, Rolls),
    ("etcd-snapshot-dir", Servers, Rolls),
    ("etcd-snapshot-name", Servers, Rolls),
    ("etcd-snapshot-reconcile-interval", Servers, Rolls),
    ("etcd-snapshot-retention", Servers, Rolls),
    ("etcd-snapshot-schedule-cron", Servers, Rolls),
    ("flannel-backend", Group("k3s.flannel-backend"), pod_network("vxlan")),
    ("flannel-cni-conf", Free, Rolls),
    ("flannel-conf", Free, pod_network("")),
    ("flannel-external-ip", AllServers, Rolls),
    ("flannel-iface", Free, Rolls),
    ("flannel-ipv6-masq", AllServers, PACKET_FILTER),
    ("helm-controller-arg", Servers, Rolls),
    ("helm-job-image", Servers, Rolls),
    ("https-listen-port", Muster(ADDRESS), ForLife),
    ("image-credential-provider-bin-dir", Free, Rolls),
    ("image-credential-provider-config", Free, Rolls),
    ("image-service-endpoint", Free, runtime("")),
    ("kine-tls", Muster("use k3s.datastore.tls"), ForLife),
    ("kube-apiserver-arg", Servers, Rolls),
    ("kube-cloud-controller-arg", Muster("use kube-cloud-controller-manager-arg"), ForLife),
    ("kube-cloud-controller-manager-arg", Servers, Rolls),
    ("kube-controller-arg", Muster("use kube-controller-manager-arg"), ForLife),
    ("kube-controller-manager-arg", Servers, Rolls),
    ("kube-proxy-arg", Free, Rolls),
    ("kube-scheduler-arg", Servers, Rolls),
    ("kubelet-arg", Free, Rolls),
    ("lb-server-port", Muster(ADDRESS), ForLife),
    ("log", Muster(JOURNAL), ForLife),
    ("no-deploy", Group("k3s.disable"), Rolls),
    ("node-external-dns", Free, Rolls),
    ("node-external-ip", Free, Rolls),
    ("node-internal-dns", Free, Rolls),
    ("node-ip", Cluster("use node-ip"), ForLife),
    ("node-label", Free, Rolls),
    ("node-name", Cluster("use node-name"), ForLife),
    ("node-taint", Free, Rolls),
    ("nonroot-devices", Free, Rolls),
    ("pause-image", Free, Rolls),
    ("prefer-bundled-bin", Free, Rolls),
    ("private-registry", Free, Rolls),
    ("protect-kernel-defaults", Free, Rolls),
    ("resolv-conf", Free, Rolls),
    ("rootless", Cluster("Muster runs k3s as root, with its data in k3s.data-dir"), ForLife),
    ("secrets-encryption", AllServers, ByMuster),
    ("secrets-encryption-provider", AllServers, Rolls),
    ("selinux", Free, Rolls),
    ("server", Cluster("Muster knows the servers"), ForLife),
    ("service-cidr", Group("k3s.service-cidr"), ForLife),
    ("service-node-port-range", AllServers, Rolls),
    ("servicelb-namespace", Servers, LOAD_BALANCERS),
    ("snapshotter", Free, runtime("overlayfs")),
    ("supervisor-metrics", AllServers, Rolls),
    ("supervisor-port", Muster(ADDRESS), ForLife),
    ("system-default-registry", Servers, Rolls),
    ("tls-san", Muster("use k3s.tls-san"), Rolls),
    ("tls-san-security", Servers, Rolls),
    ("token", Cluster(TOKEN), ForLife),
    ("token-file", Cluster(TOKEN), ForLife),
    ("v", Free, Rolls),
    ("vmodule", Free, Rolls),
    ("vpn-auth", Muster("a secret does not belong there: use vpn-auth-file"), ForLife),
    ("vpn-auth-file", Free, VPN),
    ("with-node-id", Cluster("it adds to the node's name: use node-name"), ForLife),
    ("write-kubeconfig", Muster("the path that Muster reads is k3s's own"), ForLife),
    ("write-kubeconfig-group", Servers, Rolls),
    ("write-kubeconfig-mode", Muster(KUBECONFIG), Rolls),
    ("write-kubeconfig-name", Servers, Rolls),
];

/// Prefixes of further flags that decide which cluster a node is in.
pub const FAMILIES: [(&str, FlagOwner); 2] =
    [("cluster-reset", Cluster(RESET)), ("datastore-", GroupCluster(DATASTORE))];

/// Short for `server`, `token`, `data-dir`, `node-ip` and `config`.
const SHORT_CLUSTER_FLAGS: [&str; 5] = ["s", "t", "d", "i", "c"];

/// Strips a key's leading dashes, and the trailing `+` that makes k3s append. Blanks are stripped too: k3s would
/// not know such a key, but a key that looks like a known flag should be checked as that flag.
pub fn plain_key(key: &str) -> &str {
    let key = key.trim_start_matches(|c: char| c == '-' || c.is_whitespace());
    key.trim_end_matches(|c: char| c == '+' || c.is_whitespace())
}

/// The owner of a flag; `None` if Muster does not know the flag.
pub fn whose(key: &str) -> Option<FlagOwner> {
    let family = || FAMILIES.iter().find(|(prefix, _)| key.starts_with(prefix)).map(|(_, owner)| *owner);
    FLAGS.iter().find(|(name, ..)| *name == key).map(|(_, owner, _)| *owner).or_else(family)
}

pub fn free() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().filter(|(_, owner, _)| matches!(owner, Free | Servers | AllServers)).map(|(name, ..)| *name)
}

/// Whether an operator may set it. Muster passes on the flags that it does not know.
pub fn is_for_operators(key: &str) -> bool {
    matches!(whose(key), None | Some(Free | Servers | AllServers))
}

/// Whether an operator may set it for agents: an agent does not start with a flag that it does not know.
pub fn is_for_agents(key: &str) -> bool {
    whose(key) == Some(Free)
}

/// Whether no two machines can share a value of this flag.
pub fn describes_one_machine(key: &str) -> bool {
    ["node-external-ip", "node-external-dns", "node-internal-dns"].contains(&plain_key(key))
}

/// Whether a key of a file, as written there, decides which cluster a node is in. Muster alone writes such
/// keys; a drop-in that sets one is refused.
///
/// A trailing `+` (append) and k3s's one-letter aliases are recognised.
pub fn decides_cluster(key: &str) -> bool {
    let key = plain_key(key);
    SHORT_CLUSTER_FLAGS.contains(&key) || matches!(whose(key), Some(Cluster(_) | GroupCluster(_)))
}

/// The Muster setting that corresponds to a cluster-wide k3s flag.
pub fn group_setting(key: &str) -> Option<&'static str> {
    let long = if key == "d" { "data-dir" } else { key };
    match whose(long) {
        Some(Group(setting) | GroupCluster(setting)) => Some(setting),
        _ => None,
    }
}

/// The flags and component arguments that an operator must change by hand.
pub fn procedures() -> impl Iterator<Item = Procedure> {
    let flags = FLAGS.iter().map(|(flag, _, change)| (*flag, None, *change));
    let arguments = ARGUMENTS.iter().map(|(flag, argument, change)| (*flag, Some(*argument), *change));
    flags.chain(arguments).filter_map(|(flag, argument, change)| match change {
        Change::ByHand { default, harm, steps } => Some(Procedure { flag, argument, default, harm, steps }),
        Change::Rolls | Change::ByMuster | Change::ForLife => None,
    })
}

/// Whether this flag has a cluster-wide Muster setting that can never change.
pub fn is_kept_for_life(key: &str) -> bool {
    FLAGS.iter().any(|row| matches!(row, (name, FlagOwner::Group(_), Change::ForLife) if *name == key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_names_each_flag_once() {
        assert!(FLAGS.is_sorted_by(|(one, ..), (next, ..)| one < next));
    }

    #[test]
    fn critical_keys_are_seen_in_every_spelling() {
        for key in [
            "server",
            "--server",
            "s",
            "cluster-reset-restore-path",
            "datastore-cafile",
            "token+",
            "token +",
            "- -server\t+ ",
            "node-ip+",
            "d",
            "i",
            "cluster-secret",
            "with-node-id",
            "rootless",
        ] {
            assert!(decides_cluster(key), "{key}");
        }
        for key in ["node-label", "tls-san+", "kubelet-arg", "disable"] {
            assert!(!decides_cluster(key), "{key}");
        }
    }
}
