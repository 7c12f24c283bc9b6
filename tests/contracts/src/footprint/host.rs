//! The tables of Muster's changes to a machine, to the datastore and to other services, from which
//! `docs/footprint.md` is generated.

use std::path::{Path, PathBuf};

use muster_config::files::file_kinds::FileKind;
use muster_core::footprint::Purpose;
use muster_core::profile::{LOGIND_FILE, MODULES_FILE, NETWORK_MANAGER_FILE, SYSCTL_FILE};
use muster_k3s::Paths;

const UNINSTALL: &str = "`muster uninstall`";
const REVERT: &str = "`muster revert`";

fn quote_paths<P: AsRef<Path>>(paths: impl IntoIterator<Item = P>) -> String {
    let mut quoted: Vec<String> = Vec::new();
    for path in paths {
        let path = format!("`{}`", path.as_ref().display());
        if !quoted.contains(&path) {
            quoted.push(path);
        }
    }
    quoted.join(", ")
}

/// One row: what changes, why, which setting stops it, and how it is undone. An empty text is an empty cell.
fn row(what: impl Into<String>, [why, stopped_by, undone]: [&'static str; 3]) -> (String, Purpose) {
    (what.into(), Purpose { why, stopped_by, how_to_undo: undone })
}

pub(super) fn list_changes_of_a_machine() -> Vec<(String, Purpose)> {
    let paths = Paths::under(Path::new("/"));
    let has_fixed_location = |kind: &FileKind| !matches!(kind, FileKind::File | FileKind::ServerFile);
    let revision_file_locations: Vec<PathBuf> =
        FileKind::all().filter(has_fixed_location).map(|kind| kind.base_path(&paths)).collect();
    let host_config_files = quote_paths([MODULES_FILE, SYSCTL_FILE, NETWORK_MANAGER_FILE, LOGIND_FILE]);

    vec![
        row(
            format!(
                "Swap, kernel modules, sysctls, and routing rules that block the metadata service; `/etc/fstab`, {host_config_files}"
            ),
            ["[The host](host.md) is prepared. `muster plan` shows each change first", "`host.skip`", REVERT],
        ),
        row(
            "The iptables rules of pods' host ports, through k3s's plug-in `portmap`",
            [
                "They are [restored after a firewall has flushed them](host.md#while-k3s-runs)",
                "",
                "They end with their pod",
            ],
        ),
        row(
            "Packages, and rules of ufw or firewalld",
            ["k3s or your volumes need them", "Off without `host.packages` and `host.firewall`", REVERT],
        ),
        row(
            format!(
                "{}, its links `kubectl`, `crictl` and `ctr`, and the services `k3s` and `k3s-agent`",
                quote_paths([&paths.binary])
            ),
            ["k3s is installed. Another installer's k3s stays as it is until you adopt it", "", UNINSTALL],
        ),
        row(
            format!("{}, and the files `muster-*` next to it", quote_paths([paths.config()])),
            [
                "They hold k3s's role, flags and tokens. Your own `config.yaml` is kept as `config.user.yaml`",
                "",
                UNINSTALL,
            ],
        ),
        row(
            format!("Files `*muster*` in {}", quote_paths([paths.data_dir.join("agent/etc")])),
            ["They configure the kubelet and containerd", "Your own flags and files win", UNINSTALL],
        ),
        row(
            "k3s's copies `10-cli-config.conf` and `20-cli-config-dir` in `kubelet.conf.d`",
            [
                "They are moved aside, so that [an undone setting](configuration.md#undo-a-change) ends",
                "",
                "k3s copies what `kubelet-arg` names",
            ],
        ),
        row(
            format!("The mode of {}, from 0700 to 0755", quote_paths(paths.config_dir().ancestors().take(2))),
            ["A group must reach the kubeconfig", "Off without `write-kubeconfig-group`", "`chmod`"],
        ),
        row(
            format!("Archives in {}", quote_paths([paths.data_dir.join("agent/images")])),
            ["They have the images of the k3s release", "Off unless a source has such an archive", UNINSTALL],
        ),
        row(
            format!("{}, and files that a setting names", quote_paths(revision_file_locations)),
            [
                "`muster config put` carries your files to every machine",
                "Only that command, `config apply` and `up --settings` write them, and only `--prune` and `config unset` remove yours",
                "`muster config undo`",
            ],
        ),
        row(
            format!(
                "k3s's own files in {}, {}, and what its pods leave behind",
                quote_paths([&paths.data_dir]),
                quote_paths([paths.node_password()])
            ),
            [
                "Damaged or outdated data is moved aside to `discarded-N`, and a backup is restored. Your files and volumes stay",
                "`muster pause` holds repairs",
                "Muster deletes it later, if the cluster has the same data",
            ],
        ),
        row(
            format!("{} and its services", quote_paths([&paths.muster])),
            [
                "`muster up` installs the binary, and an upgrade replaces it",
                "Only those commands write it",
                UNINSTALL,
            ],
        ),
        row(
            "A local-path volume's directory on its old node gets the suffix `.moved-TIME`",
            [
                "No restore may start a pod on [the old copy](volumes.md#restore-a-cluster-after-a-move)",
                "Only `muster rebind` causes it",
                "Rename it back, or delete it",
            ],
        ),
        row(
            "An address on the machine's network interface",
            ["It is the floating address", "Off without `api.floating-address`", "Remove that setting"],
        ),
        row(
            "Drop-ins for `muster.service` in `/run` and `/etc`, and the service `muster-checks`",
            [
                "They keep [a site](api-address.md#web-traffic) reachable while Muster is stopped",
                "Off without a floating address and a balancer",
                "They go with the floating address, and after an hour without a balancer's check",
            ],
        ),
        row(
            "`/etc/haproxy/haproxy.cfg`, `/etc/keepalived/keepalived.conf`",
            [
                "A balancer uses these programs",
                "Off without `balancer.engine`",
                "Remove that setting. The earlier files come back",
            ],
        ),
    ]
}

pub(super) fn list_other_changes() -> Vec<(String, Purpose)> {
    vec![
        row(
            "etcd's members",
            [
                "Dead and surplus servers are removed",
                "`healing.mode = \"off\"`",
                "A machine that returns joins again",
            ],
        ),
        row("etcd's history and free space", ["A full database accepts no writes", "", ""]),
        row(
            "k3s's encrypted keys in the datastore",
            ["The token or the key for Secrets changes", "Only your commands change them", ""],
        ),
        row(
            "Muster's own rows in an external database, and its counter of changes after a restore",
            ["One machine creates the cluster there", "", "They go with the database"],
        ),
        row(
            "Objects in the folder of `backup.bucket`",
            [
                "They are the backups and the cluster's heartbeat",
                "Off without that setting",
                "Muster deletes expired backups",
            ],
        ),
        row(
            "Answers to the lifecycle hooks of an AWS group",
            ["The group waits until a machine has arrived or left", "A group without Muster's hooks", ""],
        ),
    ]
}
