//! How each k3s flag can be added, changed or removed on a running cluster.

/// How a flag can be changed. It is a column of the table in `k3s_flags.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    RollingRestart,
    /// It needs a procedure, which Muster runs.
    ByMuster,
    /// It needs a procedure that interrupts pods. Muster keeps the old value until a person allows the
    /// change.
    ByHand {
        /// k3s's default: `false` for a switch, empty where there is none.
        default: &'static str,
        /// The harm that a plain restart would do.
        harm: &'static str,
        /// The manual steps after the change is allowed.
        steps: &'static str,
    },
    /// It never changes, or only Muster sets it.
    ForLife,
}

const fn by_hand(default: &'static str, harm: &'static str, steps: &'static str) -> Change {
    Change::ByHand { default, harm, steps }
}

const DRAIN_AND_REBOOT: &str = "drain and reboot each machine";
/// The order of reboots for a cluster-wide flag, because agents read the servers' flags only when they start.
const SERVERS_FIRST: &str = "reboot the servers one at a time, then the agents";

/// A flag of the container runtime, with k3s's default for it.
pub const fn runtime(default: &'static str) -> Change {
    by_hand(default, "k3s would lose track of the containers that run", DRAIN_AND_REBOOT)
}

pub const fn pod_network(default: &'static str) -> Change {
    by_hand(default, "pods on machines with different values cannot reach each other", SERVERS_FIRST)
}

pub const PACKET_FILTER: Change = by_hand(
    "false",
    "k3s leaves its old packet filter rules in place, and agents keep the old value",
    SERVERS_FIRST,
);
pub const TUNNELS: Change =
    by_hand("agent", "agents keep the old mode, and may refuse the API's connections to pods", SERVERS_FIRST);
pub const CLOUD_CONTROLLER: Change = by_hand(
    "false",
    "a Node keeps the provider ID with which it registered",
    "drain each machine, and let it leave and join again",
);
pub const LOAD_BALANCERS: Change = by_hand(
    "kube-system",
    "the old svclb pods would stay and keep their ports, so the new ones could not start",
    "delete the svclb DaemonSets in the old namespace once all servers have restarted",
);
pub const VPN: Change = by_hand(
    "",
    "the node would get another address than the cluster knows",
    "drain each machine, and let it leave and join again",
);

/// Arguments that k3s hands to a component, and that need more than a restart: k3s's flag, the argument, its change.
pub(super) const ARGUMENTS: [(&str, &str, Change); 7] = [
    (
        "kube-apiserver-arg",
        "encryption-provider-config",
        by_hand(
            "",
            "servers could not read each other's Secrets",
            "restart the servers while the file still writes with identity. Rewrite all Secrets before you remove it",
        ),
    ),
    (
        "kube-apiserver-arg",
        "service-account-issuer",
        by_hand(
            "",
            "the tokens of running pods could become invalid",
            "keep the old issuer as a second argument",
        ),
    ),
    (
        "kube-controller-manager-arg",
        "node-cidr-mask-size",
        by_hand("", "a Node keeps the pod network that it has", "let each machine leave and join again"),
    ),
    ("kubelet-arg", "cgroup-driver", runtime("")),
    (
        "kubelet-arg",
        "cpu-manager-policy",
        by_hand(
            "none",
            "the kubelet would not start",
            "on each machine: drain it, delete /var/lib/kubelet/cpu_manager_state, and reboot",
        ),
    ),
    (
        "kubelet-arg",
        "memory-manager-policy",
        by_hand(
            "None",
            "the kubelet would not start",
            "on each machine: drain it, delete /var/lib/kubelet/memory_manager_state, and reboot",
        ),
    ),
    (
        "kubelet-arg",
        "root-dir",
        by_hand("/var/lib/kubelet", "the kubelet would lose the volumes of running pods", DRAIN_AND_REBOOT),
    ),
];

/// A flag, or one argument of it, that a person must change by hand. The texts are those of
/// [`Change::ByHand`].
#[derive(Debug, Clone, Copy)]
pub struct Procedure {
    pub flag: &'static str,
    pub argument: Option<&'static str>,
    pub default: &'static str,
    pub harm: &'static str,
    pub steps: &'static str,
}

impl Procedure {
    /// Its name in `k3s.allow-change`.
    pub fn name(&self) -> &'static str {
        self.argument.unwrap_or(self.flag)
    }
}
