//! The k3s flags that Muster knows: who may set each one, and how it can be changed. The names come from k3s
//! (`pkg/cli/cmds`) and include old names that it still accepts.

use super::k3s_changes::Change::{self, ByMuster, ForLife, RollingRestart};
use super::k3s_changes::{
    ARGUMENTS, CLOUD_CONTROLLER, LOAD_BALANCERS, PACKET_FILTER, Procedure, TUNNELS, VPN, pod_network, runtime,
};
use FlagOwner::{
    AllServers, Membership, MembershipSetting, Muster, Servers, ServersAndAgents, SharedSetting,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagOwner {
    /// Muster manages it. The text names the alternative, or explains why there is none.
    Muster(&'static str),
    /// Like `Muster`, and the flag decides which cluster a node is in, so no other file may set it either.
    Membership(&'static str),
    /// A cluster-wide value. The text is the name of its Muster setting. Before a cluster is created, k3s's own
    /// files must agree with that setting.
    SharedSetting(&'static str),
    /// Like `SharedSetting`, and the flag decides which cluster a node is in.
    MembershipSetting(&'static str),
    /// An operator may set it for servers and agents.
    ServersAndAgents,
    /// An operator may set it for servers only.
    Servers,
    /// Like `Servers`, and all servers need the same value: k3s compares it at their first join
    /// (`server.CriticalControlArgs`), or documents a difference as an error. Such a flag is `SharedSetting` instead if it
    /// has a Muster setting.
    AllServers,
}

// Why a flag is refused, or what to use instead.
pub const ADDRESS: &str = "nodes find and check each other at this address and port";
const WHOLE_CONTROL_PLANE: &str = "every server runs all of the control plane";
const RESET: &str = "a reset or a restore is never done at a start";
const NO_S3_KEYS: &str = "a secret does not belong there: move it and all other etcd-s3-* keys into a Secret, and name that in etcd-s3-config-secret";
const KUBECONFIG: &str = "anyone who reads that file is an administrator of the cluster. For one user: \
                          muster kubeconfig --user NAME. For a group: write-kubeconfig-group";
const JOURNAL: &str =
    "Muster reads in the journal why k3s cannot start, and with this key k3s writes elsewhere";
const AGENT_TOKEN: &str = "use k3s.agent-token-file";
const TOKEN: &str = "use k3s.token-file";
pub const NETWORK: &str = "use k3s.cluster-cidr";
pub const SERVICES: &str = "use k3s.service-cidr";

pub const FLAGS: [(&str, FlagOwner, Change); 126] = [
    ("advertise-address", Muster("it is the node's address: use node-ip or interface"), ForLife),
    ("advertise-port", Muster(ADDRESS), ForLife),
    ("agent-token", Membership(AGENT_TOKEN), ForLife),
    ("agent-token-file", Membership(AGENT_TOKEN), ForLife),
    ("airgap-extra-registry", ServersAndAgents, RollingRestart),
    ("alsologtostderr", ServersAndAgents, RollingRestart),
    ("apiserver-bind-address", Muster(ADDRESS), ForLife),
    ("apiserver-lb-policy", ServersAndAgents, RollingRestart),
    ("apiserver-port", Muster(ADDRESS), ForLife),
    ("bind-address", Muster(ADDRESS), ForLife),
    ("cluster-cidr", SharedSetting("k3s.cluster-cidr"), ForLife),
    ("cluster-dns", SharedSetting("k3s.cluster-dns"), ForLife),
    ("cluster-domain", SharedSetting("k3s.cluster-domain"), ForLife),
    ("cluster-init", Membership("Muster decides which machine creates the cluster"), ForLife),
    ("cluster-secret", Membership(TOKEN), ForLife),
    ("config", Membership("Muster writes the configuration of k3s"), ForLife),
    ("container-runtime-endpoint", ServersAndAgents, runtime("")),
    ("data-dir", MembershipSetting("k3s.data-dir"), ForLife),
    ("debug", ServersAndAgents, RollingRestart),
    ("debug-token", Muster("a secret does not belong there"), ForLife),
    ("default-local-storage-path", Servers, RollingRestart),
    ("default-runtime", ServersAndAgents, RollingRestart),
    ("disable", SharedSetting("k3s.disable"), RollingRestart),
    ("disable-agent", Muster("every server is a node: its readiness is how joining is judged"), ForLife),
    ("disable-apiserver", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("disable-apiserver-lb", ServersAndAgents, RollingRestart),
    ("disable-cloud-controller", AllServers, CLOUD_CONTROLLER),
    ("disable-controller-manager", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("disable-default-registry-endpoint", ServersAndAgents, RollingRestart),
    ("disable-etcd", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("disable-helm-controller", AllServers, RollingRestart),
    ("disable-kube-proxy", AllServers, PACKET_FILTER),
    ("disable-network-policy", AllServers, PACKET_FILTER),
    ("disable-scheduler", Muster(WHOLE_CONTROL_PLANE), ForLife),
    ("docker", ServersAndAgents, runtime("false")),
    ("egress-selector-mode", AllServers, TUNNELS),
    ("embedded-registry", AllServers, RollingRestart),
    ("enable-pprof", ServersAndAgents, RollingRestart),
    ("etcd-arg", Servers, RollingRestart),
    ("etcd-disable-snapshots", Servers, RollingRestart),
    ("etcd-expose-metrics", Servers, RollingRestart),
    ("etcd-s3", Servers, RollingRestart),
    ("etcd-s3-access-key", Servers, RollingRestart),
    ("etcd-s3-bucket", Servers, RollingRestart),
    ("etcd-s3-bucket-lookup-type", Servers, RollingRestart),
    ("etcd-s3-config-secret", Servers, RollingRestart),
    ("etcd-s3-endpoint", Servers, RollingRestart),
    ("etcd-s3-endpoint-ca", Servers, RollingRestart),
    ("etcd-s3-folder", Servers, RollingRestart),
    ("etcd-s3-insecure", Servers, RollingRestart),
    ("etcd-s3-proxy", Servers, RollingRestart),
    ("etcd-s3-region", Servers, RollingRestart),
    ("etcd-s3-retention", Servers, RollingRestart),
    ("etcd-s3-secret-key", Muster(NO_S3_KEYS), ForLife),
    ("etcd-s3-session-token", Muster(NO_S3_KEYS), ForLife),
    ("etcd-s3-skip-ssl-verify", Servers, RollingRestart),
    ("etcd-s3-timeout", Servers, RollingRestart),
    ("etcd-snapshot-compress", Servers, RollingRestart),
    ("etcd-snapshot-dir", Servers, RollingRestart),
    ("etcd-snapshot-name", Servers, RollingRestart),
    ("etcd-snapshot-reconcile-interval", Servers, RollingRestart),
    ("etcd-snapshot-restrictions", Servers, RollingRestart),
    ("etcd-snapshot-retention", Servers, RollingRestart),
    ("etcd-snapshot-schedule-cron", Servers, RollingRestart),
    ("flannel-backend", SharedSetting("k3s.flannel-backend"), pod_network("vxlan")),
    ("flannel-cni-conf", ServersAndAgents, RollingRestart),
    ("flannel-conf", ServersAndAgents, pod_network("")),
    ("flannel-external-ip", AllServers, RollingRestart),
    ("flannel-iface", ServersAndAgents, RollingRestart),
    ("flannel-ipv6-masq", AllServers, PACKET_FILTER),
    ("helm-controller-arg", Servers, RollingRestart),
    ("helm-job-image", Servers, RollingRestart),
    ("https-listen-port", Muster(ADDRESS), ForLife),
    ("image-credential-provider-bin-dir", ServersAndAgents, RollingRestart),
    ("image-credential-provider-config", ServersAndAgents, RollingRestart),
    ("image-service-endpoint", ServersAndAgents, runtime("")),
    ("kine-tls", Muster("use k3s.datastore.tls"), ForLife),
    ("kube-apiserver-arg", Servers, RollingRestart),
    ("kube-cloud-controller-arg", Muster("use kube-cloud-controller-manager-arg"), ForLife),
    ("kube-cloud-controller-manager-arg", Servers, RollingRestart),
    ("kube-controller-arg", Muster("use kube-controller-manager-arg"), ForLife),
    ("kube-controller-manager-arg", Servers, RollingRestart),
    ("kube-proxy-arg", ServersAndAgents, RollingRestart),
    ("kube-scheduler-arg", Servers, RollingRestart),
    ("kubelet-arg", ServersAndAgents, RollingRestart),
    ("lb-server-port", Muster(ADDRESS), ForLife),
    ("log", Muster(JOURNAL), ForLife),
    ("no-deploy", SharedSetting("k3s.disable"), RollingRestart),
    ("node-external-dns", ServersAndAgents, RollingRestart),
    ("node-external-ip", ServersAndAgents, RollingRestart),
    ("node-internal-dns", ServersAndAgents, RollingRestart),
    ("node-ip", Membership("use node-ip"), ForLife),
    ("node-label", ServersAndAgents, RollingRestart),
    ("node-name", Membership("use node-name"), ForLife),
    ("node-taint", ServersAndAgents, RollingRestart),
    ("nonroot-devices", ServersAndAgents, RollingRestart),
    ("pause-image", ServersAndAgents, RollingRestart),
    ("prefer-bundled-bin", ServersAndAgents, RollingRestart),
    ("private-registry", ServersAndAgents, RollingRestart),
    ("protect-kernel-defaults", ServersAndAgents, RollingRestart),
    ("resolv-conf", ServersAndAgents, RollingRestart),
    ("rootless", Membership("Muster runs k3s as root, with its data in k3s.data-dir"), ForLife),
    ("secrets-encryption", AllServers, ByMuster),
    ("secrets-encryption-provider", AllServers, RollingRestart),
    ("selinux", ServersAndAgents, RollingRestart),
    ("server", Membership("Muster knows the servers"), ForLife),
    ("service-cidr", SharedSetting("k3s.service-cidr"), ForLife),
    ("service-node-port-range", AllServers, RollingRestart),
    ("servicelb-namespace", Servers, LOAD_BALANCERS),
    ("snapshotter", ServersAndAgents, runtime("overlayfs")),
    ("supervisor-metrics", AllServers, RollingRestart),
    ("supervisor-port", Muster(ADDRESS), ForLife),
    ("system-default-registry", Servers, RollingRestart),
    ("tls-san", Muster("use k3s.tls-san"), RollingRestart),
    ("tls-san-security", Servers, RollingRestart),
    ("token", Membership(TOKEN), ForLife),
    ("token-file", Membership(TOKEN), ForLife),
    ("v", ServersAndAgents, RollingRestart),
    ("vmodule", ServersAndAgents, RollingRestart),
    ("vpn-auth", Muster("a secret does not belong there: use vpn-auth-file"), ForLife),
    ("vpn-auth-file", ServersAndAgents, VPN),
    ("with-node-id", Membership("it adds to the node's name: use node-name"), ForLife),
    ("write-kubeconfig", Muster("the path that Muster reads is k3s's own"), ForLife),
    ("write-kubeconfig-group", Servers, RollingRestart),
    ("write-kubeconfig-mode", Muster(KUBECONFIG), RollingRestart),
    ("write-kubeconfig-name", Servers, RollingRestart),
];

/// Prefixes of further flags that decide which cluster a node is in.
pub const FAMILIES: [(&str, FlagOwner); 2] =
    [("cluster-reset", Membership(RESET)), ("datastore-", MembershipSetting("k3s.datastore"))];

/// Short for `server`, `token`, `data-dir`, `node-ip` and `config`.
const SHORT_CLUSTER_FLAGS: [&str; 5] = ["s", "t", "d", "i", "c"];

pub const S3_SECRET: &str = "etcd-s3-config-secret";

/// Whether setting this flag makes k3s ignore the Secret with its S3 configuration (`pkg/etcd/s3`).
pub fn hides_s3_secret(flag: &str) -> bool {
    flag.starts_with("etcd-s3-") && ![S3_SECRET, "etcd-s3-retention"].contains(&flag)
}

/// Strips a key's leading dashes, and the trailing `+` that makes k3s append. Blanks are stripped too: k3s would
/// not know such a key, but a key that looks like a known flag should be checked as that flag.
pub fn plain_key(key: &str) -> &str {
    let key = key.trim_start_matches(|c: char| c == '-' || c.is_whitespace());
    key.trim_end_matches(|c: char| c == '+' || c.is_whitespace())
}

/// The owner of a flag; `None` if Muster does not know the flag.
pub fn owner_of_flag(key: &str) -> Option<FlagOwner> {
    let family = || FAMILIES.iter().find(|(prefix, _)| key.starts_with(prefix)).map(|(_, owner)| *owner);
    FLAGS.iter().find(|(name, ..)| *name == key).map(|(_, owner, _)| *owner).or_else(family)
}

pub fn list_operator_flags() -> impl Iterator<Item = &'static str> {
    let rows = FLAGS.iter().filter(|(_, owner, _)| matches!(owner, ServersAndAgents | Servers | AllServers));
    rows.map(|(name, ..)| *name)
}

/// Whether an operator may set it. Muster passes on the flags that it does not know.
pub fn is_for_operators(key: &str) -> bool {
    matches!(owner_of_flag(key), None | Some(ServersAndAgents | Servers | AllServers))
}

/// Whether an operator may set it for agents: an agent does not start with a flag that it does not know.
pub fn is_for_agents(key: &str) -> bool {
    owner_of_flag(key) == Some(ServersAndAgents)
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
    SHORT_CLUSTER_FLAGS.contains(&key)
        || matches!(owner_of_flag(key), Some(Membership(_) | MembershipSetting(_)))
}

/// The Muster setting that corresponds to a cluster-wide k3s flag.
pub fn cluster_wide_setting(key: &str) -> Option<&'static str> {
    let long = if key == "d" { "data-dir" } else { key };
    match owner_of_flag(long) {
        Some(SharedSetting(setting) | MembershipSetting(setting)) => Some(setting),
        _ => None,
    }
}

/// The flags and component arguments that an operator must change by hand.
pub fn procedures() -> impl Iterator<Item = Procedure> {
    let flags = FLAGS.iter().map(|(flag, _, change)| (*flag, None, *change));
    let arguments = ARGUMENTS.iter().map(|(flag, argument, change)| (*flag, Some(*argument), *change));
    flags.chain(arguments).filter_map(|(flag, argument, change)| match change {
        Change::ByHand { default, harm, steps } => Some(Procedure { flag, argument, default, harm, steps }),
        Change::RollingRestart | Change::ByMuster | Change::ForLife => None,
    })
}

/// Whether this flag has a cluster-wide Muster setting that can never change.
pub fn is_immutable_flag(key: &str) -> bool {
    FLAGS.iter().any(|row| matches!(row, (name, SharedSetting(_), ForLife) if *name == key))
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
