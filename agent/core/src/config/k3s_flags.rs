//! The flags of k3s that Muster knows, and who may set each. The names are those of k3s's own flags
//! (`pkg/cli/cmds` of k3s), with the old ones that it still takes.

/// Who may set a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whose {
    /// Muster manages it. The text names the alternative, or says why there is none.
    Muster(&'static str),
    /// The same, and it decides which cluster a node is in, so no other file may set it either.
    Cluster(&'static str),
    /// A cluster-wide value with this Muster setting. Before a cluster is created, k3s's own files must agree
    /// with it.
    Group(&'static str),
    /// The same, and it decides which cluster a node is in.
    GroupCluster(&'static str),
    /// An operator may set it for servers and agents.
    Free,
    /// An operator may set it for servers only.
    Servers,
    /// The same, and k3s compares it between servers at their first join, or documents a difference as an error
    /// (`server.CriticalControlArgs`). What is compared and has a setting of its own is compared there.
    AllServers,
}

use Whose::{AllServers, Cluster, Free, Group, GroupCluster, Muster, Servers};

pub const ADDRESS: &str = "nodes find and check each other at this address and port";
const DATASTORE: &str = "k3s.datastore";
const WHOLE: &str = "every server runs all of the control plane";
const RESET: &str = "a reset or a restore is never done at a start";
const SECRET_S3: &str = "a secret does not belong there: use etcd-s3-config-secret";
const KUBECONFIG: &str = "anyone who reads that file is an administrator of the cluster. For one user: \
                          muster kubeconfig --user NAME. For a group: write-kubeconfig-group";
const AGENT_TOKEN: &str = "use k3s.agent-token-file";
const TOKEN: &str = "use k3s.token-file";
pub const NETWORK: &str = "use k3s.cluster-cidr";
pub const SERVICES: &str = "use k3s.service-cidr";

pub const FLAGS: [(&str, Whose); 122] = [
    ("advertise-address", Muster("it is the node's address: use node-ip or interface")),
    ("advertise-port", Muster(ADDRESS)),
    ("agent-token", Cluster(AGENT_TOKEN)),
    ("agent-token-file", Cluster(AGENT_TOKEN)),
    ("airgap-extra-registry", Free),
    ("alsologtostderr", Free),
    ("apiserver-bind-address", Muster(ADDRESS)),
    ("apiserver-port", Muster(ADDRESS)),
    ("bind-address", Muster(ADDRESS)),
    ("cluster-cidr", Group("k3s.cluster-cidr")),
    ("cluster-dns", Group("k3s.cluster-dns")),
    ("cluster-domain", Group("k3s.cluster-domain")),
    ("cluster-init", Cluster("Muster decides which machine creates the cluster")),
    ("cluster-secret", Cluster(TOKEN)),
    ("config", Cluster("Muster writes the configuration of k3s")),
    ("container-runtime-endpoint", Free),
    ("data-dir", GroupCluster("k3s.data-dir")),
    ("debug", Free),
    ("debug-token", Muster("a secret does not belong there")),
    ("default-local-storage-path", Servers),
    ("default-runtime", Free),
    ("disable", Group("k3s.disable")),
    ("disable-agent", Muster("every server is a node: its readiness is how joining is judged")),
    ("disable-apiserver", Muster(WHOLE)),
    ("disable-apiserver-lb", Free),
    ("disable-cloud-controller", AllServers),
    ("disable-controller-manager", Muster(WHOLE)),
    ("disable-default-registry-endpoint", Free),
    ("disable-etcd", Muster(WHOLE)),
    ("disable-helm-controller", AllServers),
    ("disable-kube-proxy", AllServers),
    ("disable-network-policy", AllServers),
    ("disable-scheduler", Muster(WHOLE)),
    ("docker", Free),
    ("egress-selector-mode", AllServers),
    ("embedded-registry", AllServers),
    ("enable-pprof", Free),
    ("etcd-arg", Servers),
    ("etcd-disable-snapshots", Servers),
    ("etcd-expose-metrics", Servers),
    ("etcd-s3", Servers),
    ("etcd-s3-access-key", Servers),
    ("etcd-s3-bucket", Servers),
    ("etcd-s3-bucket-lookup-type", Servers),
    ("etcd-s3-config-secret", Servers),
    ("etcd-s3-endpoint", Servers),
    ("etcd-s3-endpoint-ca", Servers),
    ("etcd-s3-folder", Servers),
    ("etcd-s3-insecure", Servers),
    ("etcd-s3-proxy", Servers),
    ("etcd-s3-region", Servers),
    ("etcd-s3-retention", Servers),
    ("etcd-s3-secret-key", Muster(SECRET_S3)),
    ("etcd-s3-session-token", Muster(SECRET_S3)),
    ("etcd-s3-skip-ssl-verify", Servers),
    ("etcd-s3-timeout", Servers),
    ("etcd-snapshot-compress", Servers),
    ("etcd-snapshot-dir", Servers),
    ("etcd-snapshot-name", Servers),
    ("etcd-snapshot-reconcile-interval", Servers),
    ("etcd-snapshot-retention", Servers),
    ("etcd-snapshot-schedule-cron", Servers),
    ("flannel-backend", Group("k3s.flannel-backend")),
    ("flannel-cni-conf", Free),
    ("flannel-conf", Free),
    ("flannel-external-ip", AllServers),
    ("flannel-iface", Free),
    ("flannel-ipv6-masq", AllServers),
    ("helm-job-image", Servers),
    ("https-listen-port", Muster(ADDRESS)),
    ("image-credential-provider-bin-dir", Free),
    ("image-credential-provider-config", Free),
    ("image-service-endpoint", Free),
    ("kine-tls", Muster("use k3s.datastore.tls")),
    ("kube-apiserver-arg", Servers),
    ("kube-cloud-controller-arg", Muster("use kube-cloud-controller-manager-arg")),
    ("kube-cloud-controller-manager-arg", Servers),
    ("kube-controller-arg", Muster("use kube-controller-manager-arg")),
    ("kube-controller-manager-arg", Servers),
    ("kube-proxy-arg", Free),
    ("kube-scheduler-arg", Servers),
    ("kubelet-arg", Free),
    ("lb-server-port", Muster(ADDRESS)),
    (
        "log",
        Muster("Muster reads in the journal why k3s cannot start, and with this key k3s writes elsewhere"),
    ),
    ("no-deploy", Group("k3s.disable")),
    ("node-external-dns", Free),
    ("node-external-ip", Free),
    ("node-internal-dns", Free),
    ("node-ip", Cluster("use node-ip")),
    ("node-label", Free),
    ("node-name", Cluster("use node-name")),
    ("node-taint", Free),
    ("nonroot-devices", Free),
    ("pause-image", Free),
    ("prefer-bundled-bin", Free),
    ("private-registry", Free),
    ("protect-kernel-defaults", Free),
    ("resolv-conf", Free),
    ("rootless", Cluster("Muster runs k3s as root, with its data in k3s.data-dir")),
    ("secrets-encryption", AllServers),
    ("secrets-encryption-provider", AllServers),
    ("selinux", Free),
    ("server", Cluster("Muster knows the servers")),
    ("service-cidr", Group("k3s.service-cidr")),
    ("service-node-port-range", AllServers),
    ("servicelb-namespace", Servers),
    ("snapshotter", Free),
    ("supervisor-metrics", AllServers),
    ("supervisor-port", Muster(ADDRESS)),
    ("system-default-registry", Servers),
    ("tls-san", Muster("use k3s.tls-san")),
    ("tls-san-security", Servers),
    ("token", Cluster(TOKEN)),
    ("token-file", Cluster(TOKEN)),
    ("v", Free),
    ("vmodule", Free),
    ("vpn-auth", Muster("a secret does not belong there: use vpn-auth-file")),
    ("vpn-auth-file", Free),
    ("with-node-id", Cluster("it adds to the node's name: use node-name")),
    ("write-kubeconfig", Muster("the path that Muster reads is k3s's own")),
    ("write-kubeconfig-group", Servers),
    ("write-kubeconfig-mode", Muster(KUBECONFIG)),
];

/// Beginnings of more flags that decide which cluster a node is in.
pub const FAMILIES: [(&str, Whose); 2] =
    [("cluster-reset", Cluster(RESET)), ("datastore-", GroupCluster(DATASTORE))];

/// Short for `server`, `token`, `data-dir`, `node-ip` and `config`.
const SHORT: [&str; 5] = ["s", "t", "d", "i", "c"];

/// A key as k3s takes it: without dashes in front or the `+` that appends. Blanks between them go, too: k3s would not know such a key,
/// but one that looks like another is judged as that one.
pub fn plain_key(key: &str) -> &str {
    let key = key.trim_start_matches(|c: char| c == '-' || c.is_whitespace());
    key.trim_end_matches(|c: char| c == '+' || c.is_whitespace())
}

/// Who may set a flag; `None` if Muster does not know it.
pub fn whose(key: &str) -> Option<Whose> {
    let family = || FAMILIES.iter().find(|(begin, _)| key.starts_with(begin)).map(|(_, whose)| *whose);
    FLAGS.iter().find(|(name, _)| *name == key).map(|(_, whose)| *whose).or_else(family)
}

/// The names of the flags that an operator may set.
pub fn free() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().filter(|(_, whose)| matches!(whose, Free | Servers | AllServers)).map(|(name, _)| *name)
}

/// Whether an operator may set it for agents: an agent does not start with a flag that it does not know.
pub fn is_for_agents(key: &str) -> bool {
    whose(key) == Some(Free)
}

/// Whether a key of a file, as written there, decides which cluster a node is in. Muster alone writes such keys; a drop-in that sets one is
/// refused.
///
/// A trailing `+` (append) and k3s's one-letter aliases are seen through.
pub fn decides_cluster(key: &str) -> bool {
    let key = plain_key(key);
    SHORT.contains(&key) || matches!(whose(key), Some(Cluster(_) | GroupCluster(_)))
}

/// Muster's setting for a property of the whole cluster that a flag of k3s has.
pub fn group_setting(key: &str) -> Option<&'static str> {
    let long = if key == "d" { "data-dir" } else { key };
    match whose(long) {
        Some(Group(setting) | GroupCluster(setting)) => Some(setting),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_names_each_flag_once() {
        assert!(FLAGS.is_sorted_by(|(one, _), (next, _)| one < next));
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
