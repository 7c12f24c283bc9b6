//! The kinds of file that Muster distributes to all machines as part of a revision: their names there, their paths
//! on a machine, and which machines get them. The paths are those that k3s reads without a flag (in k3s's source:
//! `pkg/agent/config`, `pkg/agent/containerd`, `pkg/deploy`, `pkg/configfilearg`). The kinds `File` and `ServerFile`
//! are the exception: they are files to which a setting refers by path.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use muster_core::types::brief;

pub const REGISTRIES: &str = "registries.yaml";
pub const AUDIT: &str = "audit.yaml";
pub const DROP_INS: &str = "config.yaml.d/";
pub const CREDENTIAL_PROVIDERS: &str = "var/lib/rancher/credentialprovider/config.yaml";
/// k3s writes these manifests at every start.
pub const PACKAGED_ADD_ONS: [&str; 7] =
    ["ccm", "coredns", "gateway-api-crd", "local-storage", "rolebindings", "runtimes", "traefik"];
/// The directories in which a revision may write a `File` or `ServerFile`. Other programs own the rest of the machine.
const WRITABLE_DIRECTORIES: [&str; 3] = ["etc/muster", "etc/rancher/k3s", "etc/kubernetes"];
/// The files with k3s's tokens, which Muster writes.
const TOKEN_FILES: [&str; 2] = ["muster-server-token", "muster-agent-token"];

/// The directories of a machine that decide where its files are.
pub trait Directories {
    /// The directory that stands for `/`.
    fn root(&self) -> &Path;
    /// k3s's data directory.
    fn k3s_data(&self) -> &Path;
}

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
    pub fn base_path(self, paths: &impl Directories) -> PathBuf {
        match self {
            Self::Registries | Self::DropIn => paths.root().join("etc/rancher/k3s").join(self.prefix()),
            Self::AuditPolicy | Self::Manifest => paths.k3s_data().join("server").join(self.prefix()),
            Self::ServerPod | Self::StaticPod => paths.k3s_data().join("agent/pod-manifests"),
            Self::Containerd | Self::Kubelet => paths.k3s_data().join("agent/etc").join(self.prefix()),
            Self::ServerFile | Self::File => paths.root().to_owned(),
        }
    }

    pub fn is_for_agents(self) -> bool {
        !matches!(self, Self::AuditPolicy | Self::Manifest | Self::ServerPod | Self::ServerFile)
    }

    /// Whether k3s reads every such file when it starts, and only then.
    pub fn is_read_at_start(self) -> bool {
        matches!(self, Self::Registries | Self::DropIn | Self::Containerd | Self::Kubelet)
    }

    /// Whether such a file has an effect only if a setting refers to it.
    pub fn needs_setting(self) -> bool {
        matches!(self, Self::AuditPolicy | Self::ServerFile | Self::File)
    }

    /// Whether a local edit of such a file stays until a revision changes the file. People often edit these in
    /// place.
    pub fn keeps_edits(self) -> bool {
        !matches!(self, Self::Registries | Self::AuditPolicy | Self::DropIn | Self::Manifest)
    }

    /// The file's name in a revision. `given` is a file name, or the full path of a `File` or `ServerFile`.
    pub fn name_for(self, given: &str) -> String {
        let suffix = match self {
            Self::Registries | Self::AuditPolicy => String::new(),
            Self::Kubelet => Path::new(given).with_extension("conf").display().to_string(),
            _ => given.to_owned(),
        };
        format!("{}{}", self.prefix(), suffix.trim_start_matches('/'))
    }

    /// The name in a revision of a file on this machine. `None` if this kind cannot have that path.
    pub fn name_of(self, paths: &impl Directories, file: &Path) -> Option<String> {
        let suffix = file.strip_prefix(self.base_path(paths)).ok()?.to_str()?;
        self.accepts(paths, suffix).then(|| format!("{}{suffix}", self.prefix()))
    }

    /// Whether `suffix` is a valid name after this kind's prefix. Files that k3s or Muster writes are refused.
    fn accepts(self, paths: &impl Directories, suffix: &str) -> bool {
        let parts: Vec<&str> = suffix.split('/').collect();
        let has_fixed_name = matches!(self, Self::Registries | Self::AuditPolicy);
        if !has_fixed_name && !parts.iter().all(|part| is_safe_component(part)) {
            return false;
        }
        let is_file_ending_in =
            |endings: &[&str]| parts.len() == 1 && endings.iter().any(|ending| suffix.ends_with(ending));
        let is_written_by_muster = suffix.contains("-muster");

        match self {
            Self::Registries | Self::AuditPolicy => suffix.is_empty(),
            Self::DropIn => is_file_ending_in(&[".yaml", ".yml"]),
            Self::Manifest => is_file_ending_in(&[".yaml", ".yml", ".json", ".skip"]),
            Self::ServerPod | Self::StaticPod => parts.len() == 1,
            Self::Containerd => match parts[..] {
                ["config.toml.tmpl" | "config-v3.toml.tmpl"] | ["certs.d", _, _] => true,
                ["config.toml.d" | "config-v3.toml.d", file] => {
                    file.ends_with(".toml") && !is_written_by_muster
                }
                _ => false,
            },
            Self::Kubelet => {
                is_file_ending_in(&[".conf"])
                    && !is_written_by_muster
                    && !["00-k3s-defaults.conf", "10-cli-config.conf"].contains(&suffix)
            }
            Self::ServerFile | Self::File => may_write(paths, suffix),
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

/// Whether this is a harmless part of a path. The colon is allowed for the port of a registry.
fn is_safe_component(part: &str) -> bool {
    const MAX_LENGTH: usize = 100 + ".yaml".len();
    part.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && part.len() <= MAX_LENGTH
        && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
}

/// Whether a revision may write this `File` or `ServerFile`. `suffix` is its path without the first slash.
fn may_write(paths: &impl Directories, suffix: &str) -> bool {
    let path = paths.root().join(suffix);
    if path.parent() == Some(&paths.k3s_data().join("server")) {
        // Allow policy files directly in `server`, because k3s's hardening guide puts them there.
        return [".yaml", ".yml", ".json"].iter().any(|ending| suffix.ends_with(ending))
            && !path.ends_with(AUDIT);
    }

    let is_k3s_file = suffix.strip_prefix("etc/rancher/k3s/").is_some_and(|name| {
        name.starts_with("config.") || ["k3s.yaml", REGISTRIES].contains(&name) || TOKEN_FILES.contains(&name)
    });
    let is_muster_file = suffix.strip_prefix("etc/muster/").is_some_and(|name| {
        name.ends_with(".toml") || ["conf.d", "token", "k3s-token", "k3s-agent-token"].contains(&name)
    });
    let is_in_writable_directory =
        WRITABLE_DIRECTORIES.iter().any(|directory| suffix.starts_with(&format!("{directory}/")));

    (is_in_writable_directory || suffix == CREDENTIAL_PROVIDERS) && !is_k3s_file && !is_muster_file
}

/// The path on a machine for a file's name in a revision.
pub fn path_of(paths: &impl Directories, name: &str) -> anyhow::Result<PathBuf> {
    let kind =
        FileKind::of(name).with_context(|| format!("this Muster knows no file like {:?}", brief(name)))?;
    let suffix = &name[kind.prefix().len()..];
    let advice = kind.describe_names();
    ensure!(kind.accepts(paths, suffix), "the name {:?} is not allowed. {advice}", brief(suffix));

    Ok(if suffix.is_empty() { kind.base_path(paths) } else { kind.base_path(paths).join(suffix) })
}

pub fn agents_need(name: &str) -> bool {
    FileKind::of(name).is_some_and(FileKind::is_for_agents)
}
