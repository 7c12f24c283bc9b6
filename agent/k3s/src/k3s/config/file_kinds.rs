//! The kinds of files that a revision can carry: their names, their places, and who gets them. The places are those
//! that k3s reads without a flag (`pkg/agent/config`, `pkg/agent/containerd`, `pkg/deploy`, `pkg/configfilearg`).

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::k3s::{K3sRole, Paths};
use crate::types::brief;

pub const REGISTRIES: &str = "registries.yaml";
pub const AUDIT: &str = "audit.yaml";
pub const DROP_INS: &str = "config.yaml.d/";
pub const CREDENTIAL_PROVIDERS: &str = "var/lib/rancher/credentialprovider/config.yaml";
/// Where a file that a setting names may lie. Other programs own the rest of the machine.
const NAMED_DIRECTORIES: [&str; 3] = ["etc/muster", "etc/rancher/k3s", "etc/kubernetes"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum FileKind {
    Registries,
    AuditPolicy,
    DropIn,
    Manifest,
    ServerPod,
    StaticPod,
    Containerd,
    Kubelet,
    ServerFile,
    File,
}

impl FileKind {
    pub fn all() -> impl Iterator<Item = Self> {
        <Self as clap::ValueEnum>::value_variants().iter().copied()
    }

    pub fn of(name: &str) -> Option<Self> {
        Self::all().find(|kind| name.starts_with(kind.prefix()))
    }

    /// How the name of such a file begins in a revision.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Registries => REGISTRIES,
            Self::AuditPolicy => AUDIT,
            Self::DropIn => DROP_INS,
            Self::Manifest => "manifests/",
            Self::ServerPod => "server-pods/",
            Self::StaticPod => "static-pods/",
            Self::Containerd => "containerd/",
            Self::Kubelet => "kubelet.conf.d/",
            Self::ServerFile => "server-files/",
            Self::File => "files/",
        }
    }

    /// The file or directory that the prefix stands for.
    pub fn place(self, paths: &Paths) -> PathBuf {
        match self {
            Self::Registries | Self::DropIn => paths.config_dir().join(self.prefix()),
            Self::AuditPolicy | Self::Manifest => paths.data_dir.join("server").join(self.prefix()),
            Self::ServerPod | Self::StaticPod => paths.data_dir.join("agent/pod-manifests"),
            Self::Containerd | Self::Kubelet => paths.data_dir.join("agent/etc").join(self.prefix()),
            Self::ServerFile | Self::File => paths.root.clone(),
        }
    }

    pub fn is_for_agents(self) -> bool {
        !matches!(self, Self::AuditPolicy | Self::Manifest | Self::ServerPod | Self::ServerFile)
    }

    /// Whether k3s reads every such file when it starts, and only then.
    pub fn is_read_at_start(self) -> bool {
        matches!(self, Self::Registries | Self::DropIn | Self::Containerd | Self::Kubelet)
    }

    /// Whether such a file counts only if a setting names it.
    pub fn needs_setting(self) -> bool {
        matches!(self, Self::AuditPolicy | Self::ServerFile | Self::File)
    }

    /// Whether a change on one machine stays until a revision changes the file. People edit these in place.
    pub fn keeps_edits(self) -> bool {
        !matches!(self, Self::Registries | Self::AuditPolicy | Self::DropIn | Self::Manifest)
    }

    /// The name in a revision of a file that lies where this kind belongs.
    pub fn name_of(self, paths: &Paths, file: &Path) -> Option<String> {
        let rest = file.strip_prefix(self.place(paths)).ok()?.to_str()?;
        self.accepts(paths, rest).then(|| format!("{}{rest}", self.prefix()))
    }

    /// Whether this may follow the prefix. Files that k3s or Muster writes are left out.
    fn accepts(self, paths: &Paths, rest: &str) -> bool {
        let parts: Vec<&str> = rest.split('/').collect();
        let is_file =
            |endings: &[&str]| parts.len() == 1 && endings.iter().any(|ending| rest.ends_with(ending));
        let is_musters = rest.contains("-muster");

        match self {
            Self::Registries | Self::AuditPolicy => rest.is_empty(),
            _ if !parts.iter().all(|part| is_plain(part)) => false,
            Self::DropIn => is_file(&[".yaml", ".yml"]),
            Self::Manifest => is_file(&[".yaml", ".yml", ".json", ".skip"]),
            Self::ServerPod | Self::StaticPod => parts.len() == 1,
            Self::Containerd => match parts[..] {
                ["config.toml.tmpl" | "config-v3.toml.tmpl"] | ["certs.d", _, _] => true,
                ["config.toml.d" | "config-v3.toml.d", file] => file.ends_with(".toml") && !is_musters,
                _ => false,
            },
            Self::Kubelet => {
                is_file(&[".conf"])
                    && !is_musters
                    && !["00-k3s-defaults.conf", "10-cli-config.conf"].contains(&rest)
            }
            Self::ServerFile | Self::File => may_carry(paths, rest),
        }
    }

    fn describe_names(self) -> &'static str {
        match self {
            Self::Registries | Self::AuditPolicy => "This kind of file has a fixed name",
            Self::DropIn | Self::Manifest | Self::ServerPod | Self::StaticPod => {
                "Use at most 100 letters, digits, - _ and . and end with .yaml"
            }
            Self::Containerd => "Use config-v3.toml.tmpl, config-v3.toml.d/NAME.toml or certs.d/HOST/NAME",
            Self::Kubelet => "Use NAME.conf, with letters, digits, - _ and .",
            Self::ServerFile | Self::File => {
                "Muster carries files in /etc/muster, /etc/rancher/k3s and /etc/kubernetes, except its own and k3s's"
            }
        }
    }
}

/// The colon is for the port of a registry.
fn is_plain(part: &str) -> bool {
    part.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && part.len() <= 105
        && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
}

/// Whether a revision may write a file that a setting names. `rest` is its path without the first slash.
fn may_carry(paths: &Paths, rest: &str) -> bool {
    let path = paths.root.join(rest);
    if path.parent() == Some(&paths.data_dir.join("server")) {
        // k3s's hardening guide puts policies there.
        return [".yaml", ".yml", ".json"].iter().any(|ending| rest.ends_with(ending))
            && !path.ends_with(AUDIT);
    }

    let tokens =
        [paths.token_file(K3sRole::Server), paths.token_file(K3sRole::Agent), paths.agent_password_file()];
    let is_of_k3s = rest
        .strip_prefix("etc/rancher/k3s/")
        .is_some_and(|name| name.starts_with("config.") || ["k3s.yaml", REGISTRIES].contains(&name));
    let is_of_muster = rest.strip_prefix("etc/muster/").is_some_and(|name| {
        name.ends_with(".toml") || ["conf.d", "token", "k3s-token", "k3s-agent-token"].contains(&name)
    });
    let is_inside = NAMED_DIRECTORIES.iter().any(|directory| rest.starts_with(&format!("{directory}/")));

    (is_inside || rest == CREDENTIAL_PROVIDERS) && !is_of_k3s && !is_of_muster && !tokens.contains(&path)
}

/// The place of a file of a revision.
pub fn path_of(paths: &Paths, name: &str) -> anyhow::Result<PathBuf> {
    let kind =
        FileKind::of(name).with_context(|| format!("this Muster knows no file like {:?}", brief(name)))?;
    let rest = &name[kind.prefix().len()..];
    ensure!(
        kind.accepts(paths, rest),
        "the name {:?} is not allowed. {}",
        brief(rest),
        kind.describe_names()
    );

    Ok(if rest.is_empty() { kind.place(paths) } else { kind.place(paths).join(rest) })
}

/// Muster 0.3.0 refuses a revision with any other file, and changes nothing.
pub fn is_known_to_0_3(name: &str) -> bool {
    use FileKind::{AuditPolicy, DropIn, Manifest, Registries};
    matches!(FileKind::of(name), Some(Registries | AuditPolicy | DropIn | Manifest))
        && (name.ends_with(".yaml") || name.ends_with(".yml"))
}

pub fn agents_need(name: &str) -> bool {
    FileKind::of(name).is_some_and(FileKind::is_for_agents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_reaches_a_file_of_the_system_of_k3s_or_of_muster() {
        let paths = Paths::under(Path::new("/"));
        for name in [
            "files/etc/shadow",
            "files/etc/muster/../shadow",
            "files//etc/muster/key",
            "files/etc/muster/token",
            "files/etc/muster/conf.d/a.toml",
            "files/etc/rancher/k3s/config.yaml.d/a.yaml",
            "server-files/var/lib/rancher/k3s/server/token",
            "containerd/config.toml",
            "kubelet.conf.d/05-muster.conf",
            "registries.yaml/a",
        ] {
            assert!(path_of(&paths, name).is_err(), "{name}");
        }

        for name in ["server-files/etc/muster/store-key", "containerd/certs.d/a:5000/hosts.toml", AUDIT] {
            let path = path_of(&paths, name).unwrap();
            assert_eq!(FileKind::of(name).unwrap().name_of(&paths, &path).unwrap(), name);
        }
    }
}
