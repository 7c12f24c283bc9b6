//! The table of Muster's writes to the Kubernetes API, from which `docs/footprint.md` is generated. Each entry
//! says why Muster writes, what stops it, and how to undo it. The helpers are `whole(verbs, resource, object)`
//! for whole objects, and `patch(resource, object, fields)`. An empty `stopped_by` means that no setting stops it.

use muster_core::footprint::Field::{Annotation, Condition, Finalizers, Label, Spec};
use muster_core::footprint::Verb::{Create, Delete, Patch, Update};
use muster_core::footprint::{Purpose, Write, patch, whole};
use muster_core::types::labels::{CORDONED, DESTROYED, IDENTITY, INSTANCE, ORDER, SCALE_DOWN_DISABLED};
use muster_kube::{CONTROL_PLANE, ENCRYPTION_HASH, ETCD_ADDRESS, ETCD_NAME, former_server, orders};
use muster_policies::stale_copies::MOVED_VOLUMES;

use muster_daemon::engine::report::events::CONDITION;

const NO_HEALING: &str = "`healing.mode = \"off\"`";

/// The writes of the core and the commands, then those of each feature.
pub fn list_writes() -> Vec<&'static Write> {
    WRITES.iter().chain(muster_policies::list().writes()).collect()
}

const WRITES: &[Write] = &[
    Write {
        requests: &[
            whole(&[Create, Update], "leases", "kube-system/muster"),
            whole(&[Create, Update], "leases", "kube-system/muster-*"),
        ],
        purpose: Purpose {
            why: "One machine at a time heals, restarts or runs a drill",
            stopped_by: "",
            how_to_undo: "Delete them after Muster has gone",
        },
    },
    Write {
        requests: &[
            whole(&[Create, Patch], "configmaps", "kube-system/muster-status"),
            whole(&[Create, Patch], "configmaps", "kube-system/muster-log"),
            whole(&[Create, Patch], "configmaps", "kube-system/muster-settings"),
        ],
        purpose: Purpose {
            why: "Commands with `--kubeconfig` read them",
            stopped_by: "",
            how_to_undo: "Delete them after Muster has gone",
        },
    },
    Write {
        requests: &[
            whole(&[Create], "events", "default/*.muster-*"),
            patch("nodes/status", "*", &[Condition(CONDITION)]),
        ],
        purpose: Purpose {
            why: "`kubectl` shows what Muster did, and whether it needs an operator",
            stopped_by: "",
            how_to_undo: "Events expire. The condition goes with its Node",
        },
    },
    Write {
        requests: &[patch(
            "nodes",
            "*",
            &[Annotation(IDENTITY), Annotation(INSTANCE), Annotation(former_server::FORMER_SERVER)],
        )],
        purpose: Purpose {
            why: "They tell a machine from a later one of the same name",
            stopped_by: "",
            how_to_undo: "They go with their Node",
        },
    },
    Write {
        requests: &[patch("nodes", "*", &[Annotation(SCALE_DOWN_DISABLED)])],
        purpose: Purpose {
            why: "The cluster autoscaler must not remove a server",
            stopped_by: "A value of your own",
            how_to_undo: "It goes when the server becomes an agent",
        },
    },
    Write {
        requests: &[patch(
            "nodes",
            "*",
            &[
                Label(CONTROL_PLANE),
                Label("node-role.kubernetes.io/etcd"),
                Label("node-role.kubernetes.io/master"),
                Annotation(ETCD_NAME),
                Annotation(ETCD_ADDRESS),
            ],
        )],
        purpose: Purpose {
            why: "A machine keeps its Node when its role changes",
            stopped_by: NO_HEALING,
            how_to_undo: "With the next change of its role",
        },
    },
    Write {
        requests: &[
            patch("nodes", "*", &[Label(ORDER), Label(CORDONED), Spec("unschedulable")]),
            whole(&[Create], "pods/eviction", "*/*"),
        ],
        purpose: Purpose {
            why: "A machine is drained before it reboots or leaves. The labels also carry the order to become a server",
            stopped_by: "`healing.mode = \"off\"` and `healing.notices = \"ignore\"`, apart from your commands",
            how_to_undo: "Muster removes its cordon afterwards, and leaves yours",
        },
    },
    Write {
        requests: &[patch("nodes", "*", &[Annotation(orders::LEAVE), Annotation(orders::REBOOT)])],
        purpose: Purpose {
            why: "They carry the requests of `muster remove` and `muster reboot`",
            stopped_by: "Only those commands write them",
            how_to_undo: "`muster reboot --cancel`. They go after the reboot, or with their Node",
        },
    },
    Write {
        requests: &[
            patch("nodes/status", "*", &[Condition("Ready")]),
            patch("nodes", "*", &[Label(DESTROYED), Spec("taints")]),
        ],
        purpose: Purpose {
            why: "The taint `out-of-service` frees the pods and volumes of a machine that you or its cloud declare gone",
            stopped_by: "`healing.mode = \"off\"`, apart from `muster recover --destroyed`",
            how_to_undo: "Muster removes both if the machine returns",
        },
    },
    Write {
        requests: &[
            whole(&[Delete], "nodes", "*"),
            whole(&[Delete], "secrets", "kube-system/*.node-password.k3s"),
        ],
        purpose: Purpose {
            why: "Its machine has left or is gone, or a new machine has its name",
            stopped_by: "`healing.mode = \"off\"` keeps the Nodes of machines that are gone",
            how_to_undo: "A machine that returns registers a new Node",
        },
    },
    Write {
        requests: &[
            whole(&[Create, Delete], "secrets", "kube-system/muster-repair-*"),
            whole(&[Update], "secrets", "*/*"),
            patch("nodes", "*", &[Annotation(ENCRYPTION_HASH)]),
        ],
        purpose: Purpose {
            why: "`muster secrets repair` saves Secrets again, so that every server can read them",
            stopped_by: "Only that command writes them",
            how_to_undo: "Their content does not change",
        },
    },
    Write {
        requests: &[
            whole(&[Create, Patch, Delete], "configmaps", "kube-system/muster-rebind-*"),
            patch("persistentvolumes", "*", &[Spec("persistentVolumeReclaimPolicy"), Finalizers]),
            whole(&[Create, Delete], "persistentvolumes", "*"),
            whole(&[Delete], "pods", "*/*"),
        ],
        purpose: Purpose {
            why: "`muster rebind` replaces a volume with one on another node, and restarts the pods that wait for it. \
                  Before Muster deletes a Node, it replaces local-path's `hostPath` volumes there with ones whose \
                  pods wait for a missing directory. Meanwhile a ConfigMap with the label `muster.internal/rebind` has a copy of the old one",
            stopped_by: "Nothing else writes them",
            how_to_undo: "Run `muster rebind` on the old node",
        },
    },
    Write {
        requests: &[patch("nodes", "*", &[Annotation(MOVED_VOLUMES)])],
        purpose: Purpose {
            why: "It tells a node which volumes `muster rebind` has moved away from it",
            stopped_by: "Nothing else writes it",
            how_to_undo: "It goes with its Node, or when the volumes move back",
        },
    },
];
