//! The table of things that must not be in a machine image. Each row has its paths, its reason, and what sealing
//! (`muster image seal`, which cleans an image before it is copied) does about it.

use std::fmt::Write;

/// The kind of harm that a row's files do in an image, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// A secret: anyone who has the image has the cluster.
    Secret,
    /// A machine's identity, which all copies would share.
    Identity,
    /// Data of k3s: copies would be members of a cluster that they never joined.
    K3s,
    /// Traces that a machine leaves behind. An operator may want to keep them.
    Trace,
}

impl Class {
    pub fn word(self) -> &'static str {
        match self {
            Class::Secret => "secret",
            Class::Identity => "identity",
            Class::K3s => "k3s",
            Class::Trace => "trace",
        }
    }

    /// Whether `--keep` may excuse it.
    pub fn may_be_kept(self) -> bool {
        self == Class::Trace
    }
}

/// A place in an image, and its allowed content. `*` matches any characters within one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathPattern {
    /// Nothing may be here; a file, a link and a directory with all that is in it are removed.
    Absent(&'static str),
    /// A directory that must be empty, except for the listed paths.
    EmptyExcept(&'static str, &'static [&'static str]),
    /// A directory may be here, with directories in it, but no file.
    NoFiles(&'static str),
    /// A file that must be absent, empty or the word `uninitialized`. Anything else is replaced by an empty file.
    Blank(&'static str),
    /// The first path must be absent, or a link to the second. Anything else is removed.
    LinkTo(&'static str, &'static str),
    /// (path, placeholder, unit file), for a file that the distribution regenerates at boot. If the unit exists, it
    /// does that, so the file is removed. Otherwise the file gets the placeholder text, which requests a new one.
    Regenerated(&'static str, &'static str, &'static str),
    /// k3s's configuration directory. Settings for all machines may stay, but nothing from one machine or cluster.
    K3sSettings(&'static str),
    /// A registries.yaml, which is removed if it has a name or password for a registry.
    NoLogin(&'static str),
    /// The token files that the image's own Muster configuration names.
    ConfiguredTokens,
    /// The files of Muster's state and k3s's data where the image's own configuration puts them.
    ConfiguredState,
    /// Text in any of the image's files that can only be a token. Sealing reports such files and does not
    /// edit them.
    TokenText,
}

#[derive(Debug, PartialEq, Eq)]
pub struct ImageRow {
    /// Its name, for `--keep` and for people.
    pub name: &'static str,
    pub class: Class,
    pub patterns: &'static [PathPattern],
    /// Why it must not be in an image.
    pub reason: &'static str,
}

/// The k3s data that an image may contain: air-gap images and the operator's manifests.
pub const K3S_STAYS: &[&str] = &["agent/images", "agent/pod-manifests", "server/manifests", "server/static"];
/// The state that an image may contain: the journal that undoes its preparation.
pub const STATE_STAYS: &[&str] = &["host-journal.jsonl"];

use PathPattern::{
    Absent, Blank, ConfiguredState, ConfiguredTokens, EmptyExcept, K3sSettings, LinkTo, NoFiles, NoLogin,
    Regenerated, TokenText,
};

const fn row(
    name: &'static str,
    class: Class,
    patterns: &'static [PathPattern],
    reason: &'static str,
) -> ImageRow {
    ImageRow { name, class, patterns, reason }
}

/// The rows in sealing order, most dangerous first. The text search comes last, so that it reports nothing
/// that is removed anyway.
pub const ROWS: &[ImageRow] = &[
    row(
        "token",
        Class::Secret,
        &[
            Absent("/etc/muster/token"),
            Absent("/var/lib/muster/token"),
            Absent("/etc/credstore/muster.token"),
            Absent("/etc/credstore.encrypted/muster.token"),
            Absent("/usr/lib/credstore/muster.token"),
            ConfiguredTokens,
        ],
        "anyone who can read the image, a snapshot or a backup of it owns the cluster; the token comes at \
         boot",
    ),
    row(
        "kubeconfig",
        Class::Secret,
        &[K3sSettings("/etc/rancher/k3s"), Absent("/root/.kube"), Absent("/home/*/.kube")],
        "a kubeconfig gives full access to the cluster, and tokens are next to it; Muster writes k3s's \
         config.yaml again on each machine",
    ),
    row(
        "ledger",
        Class::Identity,
        &[
            EmptyExcept("/var/lib/muster", STATE_STAYS),
            ConfiguredState,
            Absent("/etc/systemd/system/muster.service.d/answer-checks.conf"),
        ],
        "the node's key, cluster and counters: two machines with one ledger are one node to the others, and park (identity-cloned)",
    ),
    row(
        "node-password",
        Class::Identity,
        &[Absent("/etc/rancher/node")],
        "k3s knows a node by name and this password: copies would replace each other, or be refused",
    ),
    row(
        "k3s-data",
        Class::K3s,
        &[
            // List these separately and first, because each may link to its own disk.
            Absent("/var/lib/rancher/k3s/server/db/etcd"),
            Absent("/var/lib/rancher/k3s/server/db"),
            Absent("/var/lib/rancher/k3s/server/tls"),
            Absent("/var/lib/rancher/k3s/server/cred"),
            EmptyExcept("/var/lib/rancher/k3s", K3S_STAYS),
            Absent("/var/lib/rancher/k3s-discarded-*"),
        ],
        "a copy would be a member of a cluster that it never joined; Muster creates and joins no cluster \
         over such data",
    ),
    row(
        "k3s-units",
        Class::K3s,
        &[
            Absent("/etc/systemd/system/k3s.service"),
            Absent("/etc/systemd/system/k3s-agent.service"),
            Absent("/etc/systemd/system/k3s.service.env"),
            Absent("/etc/systemd/system/k3s-agent.service.env"),
            Absent("/etc/systemd/system/*.wants/k3s.service"),
            Absent("/etc/systemd/system/*.wants/k3s-agent.service"),
            Absent("/etc/init.d/k3s"),
            Absent("/etc/init.d/k3s-agent"),
            Absent("/etc/runlevels/*/k3s"),
            Absent("/etc/runlevels/*/k3s-agent"),
        ],
        "a k3s that starts by itself on an empty data directory is a cluster of its own; Muster makes the units once it knows the role",
    ),
    row(
        "kubelet",
        Class::K3s,
        &[
            Absent("/var/lib/kubelet"),
            Absent("/var/lib/cni"),
            Absent("/var/log/pods"),
            Absent("/var/log/containers"),
        ],
        "pods, volumes and addresses of another node",
    ),
    row(
        "machine-id",
        Class::Identity,
        &[Blank("/etc/machine-id"), LinkTo("/var/lib/dbus/machine-id", "/etc/machine-id")],
        "copies would get one DHCP address and one name in logs; an empty file has systemd make a new id at boot, on a read-only root too",
    ),
    row(
        "ssh-host-keys",
        Class::Identity,
        &[Absent("/etc/ssh/ssh_host_*")],
        "anyone who has the image could pose as every machine made from it; cloud-init or `ssh-keygen -A` at \
         boot makes new ones",
    ),
    row(
        "random-seed",
        Class::Identity,
        &[
            Absent("/var/lib/systemd/random-seed"),
            Absent("/var/lib/urandom/random-seed"),
            Absent("/var/lib/seedrng"),
            Absent("/boot/loader/random-seed"),
            Absent("/boot/efi/loader/random-seed"),
            Absent("/efi/loader/random-seed"),
        ],
        "copies would begin with the same entropy, and might make the same keys",
    ),
    row(
        "credential-secret",
        Class::Identity,
        &[Absent("/var/lib/systemd/credential.secret")],
        "it decrypts the credentials that systemd sealed for one machine",
    ),
    row(
        "cloud-init",
        Class::Identity,
        &[
            EmptyExcept("/var/lib/cloud", &[]),
            Absent("/var/log/cloud-init*.log"),
            Absent("/etc/cloud/cloud.cfg.d/99-installer.cfg"),
        ],
        "an instance that is known is not set up again; user-data with a token stays in it; `cloud-init clean` leaves some",
    ),
    row(
        "dhcp",
        Class::Identity,
        &[
            EmptyExcept("/var/lib/dhcp", &[]),
            EmptyExcept("/var/lib/dhclient", &[]),
            EmptyExcept("/var/lib/dhcpcd", &[]),
            Absent("/etc/dhcpcd.duid"),
            EmptyExcept("/var/lib/systemd/network", &[]),
            Absent("/var/lib/NetworkManager/*.lease"),
            Absent("/var/lib/NetworkManager/secret_key"),
            Absent("/var/lib/NetworkManager/timestamps"),
        ],
        "leases and client ids: copies would ask for one address",
    ),
    row(
        "network-names",
        Class::Identity,
        &[
            Absent("/etc/udev/rules.d/70-persistent-net.rules"),
            // The files that `cloud-init clean --configs network` removes.
            Absent("/etc/netplan/50-cloud-init.yaml"),
            Absent("/etc/NetworkManager/conf.d/99-cloud-init.conf"),
            Absent("/etc/NetworkManager/conf.d/30-cloud-init-ip6-addr-gen-mode.conf"),
            Absent("/etc/NetworkManager/system-connections/cloud-init-*.nmconnection"),
            Absent("/etc/systemd/network/10-cloud-init-*.network"),
            Absent("/etc/network/interfaces.d/50-cloud-init.cfg"),
        ],
        "they may hold the hardware address of the machine that the image was made on: copies come up without a network",
    ),
    row(
        "storage-names",
        Class::Identity,
        &[
            Regenerated(
                "/etc/iscsi/initiatorname.iscsi",
                "GenerateName=yes\n",
                "/usr/lib/systemd/system/iscsi-init.service",
            ),
            Absent("/etc/nvme/hostnqn"),
            Absent("/etc/nvme/hostid"),
        ],
        "two initiators of one name corrupt the volumes that they share",
    ),
    row(
        "host-name",
        Class::Identity,
        &[Absent("/etc/hostname")],
        "two machines of one name replace each other in Kubernetes; mmdebstrap copies the builder's",
    ),
    row(
        "authorized-keys",
        Class::Trace,
        &[Absent("/root/.ssh"), Absent("/home/*/.ssh")],
        "keys of the person who made the image open every machine made from it",
    ),
    row(
        "registry-login",
        Class::Trace,
        &[NoLogin("/etc/rancher/k3s/registries.yaml")],
        "anyone who has the image can use the login; write the file when a machine boots, or keep it: --keep \
         registry-login",
    ),
    row(
        "logs",
        Class::Trace,
        &[
            EmptyExcept("/var/log/journal", &[]),
            NoFiles("/var/log"),
            EmptyExcept("/var/lib/systemd/coredump", &[]),
            EmptyExcept("/var/crash", &[]),
        ],
        "they describe another machine, and may hold what was typed or dumped there",
    ),
    row(
        "histories",
        Class::Trace,
        &[
            Absent("/root/.*_history"),
            Absent("/home/*/.*_history"),
            Absent("/root/.viminfo"),
            Absent("/home/*/.viminfo"),
            Absent("/root/.lesshst"),
            Absent("/home/*/.lesshst"),
            Absent("/root/.wget-hsts"),
        ],
        "a token that was once typed",
    ),
    row(
        "temporary",
        Class::Trace,
        &[EmptyExcept("/tmp", &[]), EmptyExcept("/var/tmp", &[])],
        "scripts and copies of the person who made the image",
    ),
    row(
        "token-text",
        Class::Secret,
        &[TokenText],
        "a token in an environment file, a script, a log or a drop-in is as open as the image; sealing does not edit your files",
    ),
];

impl PathPattern {
    fn describe(&self) -> String {
        let list =
            |names: &[&str]| names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        match self {
            Absent(path) => format!("`{path}`"),
            EmptyExcept(path, []) => format!("what is in `{path}`"),
            EmptyExcept(path, exceptions) => format!("what is in `{path}`, except {}", list(exceptions)),
            NoFiles(path) => format!("files below `{path}`"),
            Blank(path) => format!("`{path}`, unless it is empty or `uninitialized`: becomes empty"),
            LinkTo(path, target) => format!("`{path}`, unless it is a link to `{target}`"),
            Regenerated(path, text, unit_file) => {
                format!("`{path}`: becomes `{}`, or is removed where `{unit_file}` exists", text.trim_end())
            }
            K3sSettings(path) => format!(
                "what is in `{path}`, except `registries.yaml` and, unless they contain a secret, `config.yaml` and \
                 `config.user.yaml` that an operator wrote, what is in `config.yaml.d`, and files that the image's `muster.toml` names"
            ),
            NoLogin(path) => format!("`{path}`, if it holds a name or password for a registry"),
            ConfiguredTokens => "the files that the image's configuration names as `token-file`, `previous-token-file`, \
                                 `k3s.token-file` and `k3s.agent-token-file`"
                .to_owned(),
            ConfiguredState => "the same where its `state-dir` and `k3s.data-dir` are elsewhere".to_owned(),
            TokenText => "in files up to 4 MiB outside of `/usr` (but in `/usr/local` and `/usr/lib/muster`): a full k3s token, a worker \
                          token, a line that gives `MUSTER_TOKEN`, `K3S_TOKEN` or `K3S_AGENT_TOKEN` a value: named, not removed"
                .to_owned(),
        }
    }
}

/// The table of `docs/images.md`, made from [`ROWS`].
pub fn document_table() -> String {
    let mut text = String::from("| row | kind | what `seal` removes |\n|---|---|---|\n");
    for row in ROWS {
        let patterns: Vec<String> = row.patterns.iter().map(PathPattern::describe).collect();
        let _ = writeln!(text, "| `{}` | {} | {} |", row.name, row.class.word(), patterns.join("; "));
    }
    text
}
