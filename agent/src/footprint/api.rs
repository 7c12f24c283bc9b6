//! Muster's writes to the Kubernetes API.

use Field::{Annotation, Condition, ConfiguredLabels, Label, Spec};
use Verb::{Create, Delete, Patch, Update};
use muster_core::types::labels::{
    CORDONED, DESTROYED, IDENTITY, INSTANCE, LOCAL_CLAIMS, ORDER, SCALE_DOWN_DISABLED,
};
use muster_kube::{
    CONTROL_PLANE, ENCRYPTION_HASH, ETCD_ADDRESS, ETCD_NAME, add_ons, former_server, local_volumes, orders,
    test_pod,
};

use super::Purpose;
use crate::engine::report::events::CONDITION;

/// The verbs of Kubernetes's audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
    Patch,
    Delete,
}

impl Verb {
    pub fn word(self) -> &'static str {
        match self {
            Create => "create",
            Update => "update",
            Patch => "patch",
            Delete => "delete",
        }
    }
}

/// A part of an object that belongs to somebody else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field<'a> {
    Label(&'a str),
    /// Those that the settings name.
    ConfiguredLabels,
    Annotation(&'a str),
    Spec(&'a str),
    Condition(&'a str),
}

#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub verbs: &'static [Verb],
    /// With its subresource, such as `nodes/status`.
    pub resource: &'static str,
    /// `namespace/name`, or the name alone if the resource has no namespace. `*` stands for any text.
    pub object: &'static str,
    /// What a patch may change; empty if the whole object is Muster's.
    pub fields: &'static [Field<'static>],
}

#[derive(Debug, Clone, Copy)]
pub struct Write {
    pub requests: &'static [Request],
    pub purpose: Purpose,
}

const fn whole(verbs: &'static [Verb], resource: &'static str, object: &'static str) -> Request {
    Request { verbs, resource, object, fields: &[] }
}

const fn patch(resource: &'static str, object: &'static str, fields: &'static [Field<'static>]) -> Request {
    Request { verbs: &[Patch], resource, object, fields }
}

const NO_SPREADING: &str = "`healing.spread-add-ons = \"off\"`";
const NO_HEALING: &str = "`healing.mode = \"off\"`";

pub const WRITES: &[Write] = &[
    Write {
        requests: &[
            whole(&[Create, Update], "leases", "kube-system/muster"),
            whole(&[Create, Update], "leases", "kube-system/muster-*"),
        ],
        purpose: Purpose {
            why: "One machine at a time heals, restarts or runs a drill",
            stopped_by: "",
            undone: "Delete them after Muster has gone",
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
            undone: "Delete them after Muster has gone",
        },
    },
    Write {
        requests: &[
            whole(&[Create], "events", "default/*.muster-*"),
            patch("nodes/status", "*", &[Condition(CONDITION)]),
        ],
        purpose: Purpose {
            why: "`kubectl` shows what Muster did, and whether it needs a person",
            stopped_by: "",
            undone: "Events expire. The condition goes with its Node",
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
            undone: "They go with their Node",
        },
    },
    Write {
        requests: &[patch("nodes", "*", &[Annotation(SCALE_DOWN_DISABLED)])],
        purpose: Purpose {
            why: "The cluster autoscaler must not remove a server",
            stopped_by: "A value of your own",
            undone: "It goes when the server becomes an agent",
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
                Spec("taints"),
            ],
        )],
        purpose: Purpose {
            why: "A machine keeps its Node when its role changes. Only the taints of `node-taint` are exchanged",
            stopped_by: NO_HEALING,
            undone: "With the next change of its role",
        },
    },
    Write {
        requests: &[patch("nodes", "*", &[Label(muster_core::types::zones::LABEL), ConfiguredLabels])],
        purpose: Purpose {
            why: "A kubelet may not set every label itself",
            stopped_by: NO_HEALING,
            undone: "Change the setting, then remove the label",
        },
    },
    Write {
        requests: &[
            patch("nodes", "*", &[Label(ORDER), Label(CORDONED), Spec("unschedulable")]),
            whole(&[Create], "pods/eviction", "*/*"),
        ],
        purpose: Purpose {
            why: "A machine is drained before it changes its role, reboots or leaves",
            stopped_by: "`healing.mode = \"off\"` and `healing.notices = \"ignore\"`, apart from your commands",
            undone: "Muster removes its cordon afterwards, and leaves yours",
        },
    },
    Write {
        requests: &[patch("nodes", "*", &[Annotation(orders::LEAVE), Annotation(orders::REBOOT)])],
        purpose: Purpose {
            why: "They carry the requests of `muster remove` and `muster reboot`",
            stopped_by: "Only those commands write them",
            undone: "`muster reboot --cancel`. Each names one boot or one machine, and has no effect afterwards",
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
            undone: "Muster removes both if the machine returns",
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
            undone: "A machine that returns registers a new Node",
        },
    },
    Write {
        requests: &[
            whole(&[Create, Delete], "pods", "kube-system/muster-test-*"),
            patch("nodes/status", "*", &[Annotation(test_pod::MARK)]),
        ],
        purpose: Purpose {
            why: "A machine shows that it can run a pod",
            stopped_by: "`healing.pod-test = \"off\"`",
            undone: "Muster removes both after the test",
        },
    },
    Write {
        requests: &[
            patch("nodes", "*", &[Label(LOCAL_CLAIMS), Annotation(LOCAL_CLAIMS)]),
            patch("persistentvolumes", "*", &[Annotation(INSTANCE)]),
        ],
        purpose: Purpose {
            why: "They say which volumes would be lost with a machine",
            stopped_by: "",
            undone: "They go with the volumes",
        },
    },
    Write {
        requests: &[
            patch(
                "persistentvolumes",
                "*",
                &[Annotation(local_volumes::REPLACEMENT), Spec("persistentVolumeReclaimPolicy")],
            ),
            whole(&[Delete], "persistentvolumes", "*"),
            whole(&[Create, Delete], "persistentvolumeclaims", "*/*"),
            whole(&[Delete], "pods", "*/*"),
        ],
        purpose: Purpose {
            why: "An expendable claim whose machine is gone is replaced by an empty one, and its pod starts again",
            stopped_by: "No annotation `muster.internal/expendable`, or `healing.mode = \"off\"`",
            undone: "It cannot be: the data went with the machine",
        },
    },
    Write {
        requests: &[patch("namespaces", "kube-system", &[Annotation(add_ons::MARK)])],
        purpose: Purpose {
            why: "It marks a cluster whose add-ons get two pods by default",
            stopped_by: "",
            undone: "Remove the annotation",
        },
    },
    Write {
        requests: &[
            patch(
                "deployments",
                "kube-system/coredns",
                &[Annotation(add_ons::MARK), Spec("replicas"), Spec("template")],
            ),
            whole(&[Create, Delete], "secrets", "kube-system/muster-traefik-values"),
            patch("helmcharts", "kube-system/traefik", &[Spec("valuesSecrets")]),
            whole(&[Create, Delete], "poddisruptionbudgets", "kube-system/muster-*"),
            whole(&[Create], "pods/eviction", "kube-system/*"),
        ],
        purpose: Purpose {
            why: "CoreDNS and Traefik get two pods on different machines, and a pause before they stop",
            stopped_by: NO_SPREADING,
            undone: "By that setting, or by values of your own for Traefik",
        },
    },
    Write {
        requests: &[whole(&[Delete], "helmchartconfigs", "kube-system/traefik")],
        purpose: Purpose {
            why: "Muster 0.5.0 kept its values in the place for yours",
            stopped_by: "Any change that you have made to it",
            undone: "The values move to the Secret above",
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
            undone: "Their content does not change",
        },
    },
];
