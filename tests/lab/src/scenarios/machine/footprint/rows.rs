//! For each row of `docs/footprint.md`: how it ends, and the modes of its files.

pub(super) struct Row {
    /// The beginning of its column `why`.
    pub why: &'static str,
    pub end: End,
    /// Modes, and patterns for a shell. Every machine has these files, and root owns them.
    pub modes: &'static [(&'static str, &'static str)],
}

pub(super) enum End {
    /// One script leaves it behind without its reason. The other one must then come to succeed.
    Removed { plant: &'static str, is_gone: &'static str },
    /// Its files go with `muster uninstall`.
    Uninstalled,
    /// This scenario takes the reason away.
    PlayedBy(&'static str),
    /// Muster does not remove it.
    Stays,
}

const fn row(why: &'static str, end: End) -> Row {
    Row { why, end, modes: &[] }
}

const fn removed(why: &'static str, plant: &'static str, is_gone: &'static str) -> Row {
    row(why, End::Removed { plant, is_gone })
}

/// Muster uses it as long as it runs.
const IN_USE: End = End::Stays;
/// Muster makes nothing.
const DELETION: End = End::Stays;

/// The scripts run on the server, and `$NODE` is the agent's Node.
pub(super) const SHELL_FUNCTIONS: &str = r#"
set -e
NODE=api/v1/nodes/node2
CORE=api/v1/namespaces/kube-system
BUDGETS=apis/policy/v1/namespaces/kube-system/poddisruptionbudgets
cd /var/lib/rancher/k3s/server/tls
api() {
  path=$1; shift
  curl -sS --fail-with-body --cacert server-ca.crt --cert client-admin.crt --key client-admin.key "https://127.0.0.1:6443/$path" "$@"
}
create() { api "$1" -H 'Content-Type: application/json' -d "$2"; }
patch() { api "$1" -X PATCH -H 'Content-Type: application/merge-patch+json' -d "$2"; }
lacks() { api "$1" >/run/answer.json; if grep -E "$2" /run/answer.json; then exit 1; fi; }
"#;

pub(super) const ROWS: &[Row] = &[
    row("One machine at a time heals", IN_USE),
    row("Commands with `--kubeconfig`", IN_USE),
    row("`kubectl` shows what Muster did", IN_USE),
    row("They tell a machine from a later one", IN_USE),
    row("The cluster autoscaler", End::PlayedBy("heal-surplus")),
    row("A machine keeps its Node", End::PlayedBy("heal-surplus")),
    removed(
        "A machine is drained",
        r#"patch $NODE '{"metadata":{"labels":{"muster.internal/cordoned":"muster"}},"spec":{"unschedulable":true}}'"#,
        r#"lacks $NODE '"muster.internal/cordoned|"unschedulable": ?true'"#,
    ),
    removed(
        "They carry the requests",
        r#"patch $NODE '{"metadata":{"annotations":{"muster.internal/reboot":"an-earlier-boot"}}}'"#,
        "lacks $NODE an-earlier-boot",
    ),
    row("The taint `out-of-service`", End::PlayedBy("volumes-of-a-dead-agent")),
    row("Its machine has left", DELETION),
    removed(
        "`muster secrets repair`",
        r#"create $CORE/secrets '{"metadata":{"name":"muster-repair-node1"}}'"#,
        "lacks $CORE/secrets muster-repair",
    ),
    row("`muster rebind`", End::PlayedBy("volume-recipe")),
    row("It tells a node which volumes", IN_USE),
    row("It marks a cluster that has fast failover", IN_USE),
    // Kubernetes undoes it, as `cargo lab bench failover` checks.
    row("A dead machine's pods", End::Stays),
    row("It identifies a worker", IN_USE),
    row("It gives all rights to the administrators", IN_USE),
    row("It lists the kubeconfigs", IN_USE),
    row("It lists the identities", IN_USE),
    removed(
        "They say which volumes",
        r#"patch $NODE '{"metadata":{"labels":{"muster.internal/local-claims":"true"},
            "annotations":{"muster.internal/local-claims":"default/deleted"}}}'"#,
        r#"lacks $NODE '"muster.internal/local-claims'"#,
    ),
    row("An expendable claim", End::PlayedBy("volumes-of-an-emptied-disk")),
    row("It marks a cluster whose add-ons", IN_USE),
    removed(
        "CoreDNS and Traefik get two pods",
        r#"create $BUDGETS '{"metadata":{"name":"muster-traefik"},"spec":{"maxUnavailable":1}}'"#,
        "lacks $BUDGETS muster-traefik",
    ),
    row("Removes Muster's own values for Traefik", DELETION),
    row("Two variables make CoreDNS", End::PlayedBy("add-ons")),
    row("[k3s's add-ons stay off workers]", IN_USE),
    row("It marks an agent that has the cluster token", IN_USE),
    row("Earlier pods of those add-ons", End::Stays),
    removed(
        "A machine shows that it can run a pod",
        r#"patch $NODE/status '{"metadata":{"annotations":{"muster.internal/pod-test":"an-old-answer"}}}'
           create $CORE/pods '{"metadata":{"name":"muster-test-gone","labels":{"muster.internal/pod-test":"1"}},
             "spec":{"schedulerName":"none","containers":[{"name":"pause","image":"lab.invalid/pause:1"}]}}'"#,
        "lacks $NODE an-old-answer; lacks $CORE/pods muster-test-gone",
    ),
    row("Every five minutes", DELETION),
    row("[No agent may give orders]", IN_USE),
    row("Orders from a time without that policy", DELETION),
    // The label is the user's, and pods may select it.
    row("A kubelet may not set every label", End::Stays),
    Row {
        why: "[The host](host.md) is prepared",
        end: End::Uninstalled,
        modes: &[("644", "/etc/systemd/logind.conf.d/*muster* /etc/*.d/*muster.conf")],
    },
    row("They are [restored after", End::PlayedBy("pods-ingress")),
    row("k3s or your volumes need them", End::PlayedBy("package-on-request")),
    Row {
        why: "k3s is installed",
        end: End::Uninstalled,
        modes: &[("755", "/usr/local/bin/k3s"), ("644", "/etc/systemd/system/k3s*.service")],
    },
    Row {
        why: "They hold k3s's role",
        end: End::Uninstalled,
        modes: &[("600", "/etc/rancher/k3s/config.yaml /etc/rancher/k3s/muster-*")],
    },
    Row {
        why: "They configure the kubelet",
        end: End::Uninstalled,
        modes: &[
            ("700", "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d"),
            ("600", "/var/lib/rancher/k3s/agent/etc/*/*muster*"),
        ],
    },
    row("They are moved aside", End::PlayedBy("kubelet-undo")),
    Row {
        why: "A group must reach the kubeconfig",
        // It is the mode that k3s alone gives them.
        end: End::Stays,
        modes: &[("755", "/etc/rancher /etc/rancher/k3s")],
    },
    row("They have the images", End::PlayedBy("uplink-once")),
    row("`muster config put`", End::PlayedBy("file-modes")),
    row("Damaged or outdated data", End::PlayedBy("discarded-bounded")),
    Row {
        why: "`muster up` installs the binary",
        end: End::Uninstalled,
        modes: &[("755", "/usr/local/bin/muster"), ("644", "/etc/systemd/system/muster*.service")],
    },
    // It is the user's data.
    row("No restore may start a pod", End::Stays),
    removed(
        "It is the floating address",
        "ip address add 10.77.0.100/32 dev host0; printf 10.77.0.100 >/run/muster/floating-address",
        "test -z \"$(ip address show to 10.77.0.100)\"",
    ),
    removed(
        "They keep [a site]",
        "install -D -m 644 /dev/null /run/systemd/system/muster.service.d/keep-address.conf",
        "test ! -e /run/systemd/system/muster.service.d/keep-address.conf",
    ),
    removed(
        "A balancer uses these programs",
        "mkdir -p /etc/haproxy /etc/keepalived
         echo '# from the package' >/etc/haproxy/haproxy.cfg.before-muster
         echo '# Muster keeps this file: what you write here is overwritten.' |
           tee /etc/haproxy/haproxy.cfg /etc/keepalived/keepalived.conf",
        "grep 'from the package' /etc/haproxy/haproxy.cfg; test ! -e /etc/keepalived/keepalived.conf",
    ),
    row("Dead and surplus servers", DELETION),
    row("A full database", DELETION),
    // k3s needs them.
    row("The token or the key for Secrets changes", End::Stays),
    row("One machine creates the cluster there", IN_USE),
    // They must outlast the cluster.
    row("They are the backups", End::Stays),
    // An answer leaves nothing.
    row("The group waits", End::Stays),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_of_the_page_has_one_here() {
        let page = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/footprint.md"));
        let cells = page.lines().filter_map(|line| line.split(" | ").nth(1));
        let reasons: Vec<&str> = cells.filter(|why| *why != "why").collect();

        assert_eq!(reasons.len(), ROWS.len());
        for (why, row) in reasons.iter().zip(ROWS) {
            assert!(why.starts_with(row.why), "{why}");
            if let End::PlayedBy(name) = row.end {
                assert!(crate::scenarios::every().any(|scenario| scenario.name == name), "{name}");
            }
        }
    }
}
