//! A directory of `cloud-init/stacks`, with only the changes that a lab without internet needs.

mod check;
mod git;
mod objects;
mod rows;

use std::fs;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

pub use self::check::keep_cluster_logs;
pub(super) use self::rows::Rows;
use super::schedule::SERVERS;
use crate::add_ons;
use crate::host::Host;
use crate::net::{self, GATEWAY, NETWORK, Net};
use crate::run::Run;
use crate::scenarios::address::floating::ADDRESS;
use crate::scenarios::install::first_boot;
use crate::scenarios::{Context, install_packages};
use crate::setup::binaries::workspace;
use crate::setup::layer;
use crate::shelf::{Files, Shelf};
use crate::worker::Worker;

/// The names of the directories.
pub const NAMES: [&str; 3] = ["metallb-longhorn", "cilium", "kube-vip-postgres"];
/// The network in which the stacks have their addresses.
const EXAMPLE_NETWORK: &str = "10.0.0";
/// The address that a stack without ServiceLB gives to Traefik.
const INGRESS_ADDRESS: &str = "10.77.0.200";
const CHART_PORT: u16 = 8000;
const GIT_PORT: u16 = 8001;
/// Debian's names of the values of `host.packages`.
const PACKAGES: [(&str, &str); 2] = [("iscsi", "open-iscsi"), ("nfs", "nfs-common")];
/// Cilium sets two switches that all hosts share with this machine, one of them until the next reboot. It gets
/// files instead.
const CILIUM_UNIT: &str = "[Unit]\nDefaultDependencies=no\nBefore=k3s.service k3s-agent.service\n\
    [Service]\nType=oneshot\nRemainAfterExit=yes\n\
    ExecStart=/bin/sh -ec 'for name in unprivileged_bpf_disabled timer_migration; do \
    cp /proc/sys/kernel/$$name /run/$$name; mount --bind /run/$$name /proc/sys/kernel/$$name; done'\n";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Settings {
    host: HostSettings,
    k3s: K3sSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HostSettings {
    packages: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct K3sSettings {
    disable: Vec<String>,
    server_config: toml::Table,
}

#[derive(Debug)]
pub struct Stack {
    /// The number of machines at the start.
    pub machines: u8,
    /// The lab's copy of the directory.
    copy: TempDir,
    settings: Settings,
    /// The objects of all manifests.
    objects: Vec<Value>,
    charts: Files,
    first_token: String,
}

/// The servers that replace the internet, until this is dropped.
pub(super) struct Mocks {
    _charts: Shelf,
    _git: Worker,
}

impl Stack {
    /// Copies a stack. `files` is the directory with its charts, and with changes of its objects.
    ///
    /// # Errors
    /// A file cannot be read, or a chart is missing.
    pub fn load(name: &str, files: &Path, machines: u8) -> Result<Self> {
        let original = workspace().join("cloud-init/stacks").join(name);
        let read = |path: &Path| -> Result<String> {
            let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
            Ok(text.replace(&format!("{EXAMPLE_NETWORK}."), &format!("{NETWORK}.")))
        };
        let description = read(&original.join("cluster.toml"))?;
        let mut stack = Self {
            machines,
            copy: tempfile::tempdir()?,
            settings: toml::from_str(&description)?,
            objects: Vec::new(),
            charts: Files::new(),
            first_token: layer::token(),
        };
        fs::write(stack.copy.path().join("cluster.toml"), description)?;
        let manifests = stack.copy.path().join("manifests");
        fs::create_dir(&manifests)?;

        for entry in fs::read_dir(original.join("manifests"))? {
            let entry = entry?;
            let mut objects: Vec<Value> = serde_saphyr::from_multiple(&read(&entry.path())?)?;
            for object in &mut objects {
                if let Some(archive) = objects::point_at_lab(object) {
                    let path = files.join(&archive);
                    ensure!(path.exists(), "the stack {name} needs the chart {}", path.display());
                    stack.charts.insert(format!("/{archive}"), path);
                }
                objects::fit_to_machines(object, machines);
                objects::merge_change(object, files)?;
            }
            let documents: String = objects.iter().map(|object| format!("---\n{object}\n")).collect();
            fs::write(manifests.join(entry.file_name()), documents)?;
            stack.objects.extend(objects);
        }
        Ok(stack)
    }

    pub(super) fn count_servers(&self) -> u8 {
        self.machines.min(SERVERS)
    }

    pub(super) fn has_service_lb(&self) -> bool {
        !self.settings.k3s.disable.iter().any(|add_on| add_on == "servicelb")
    }

    /// The lines of its `[k3s.server-config]`.
    pub(super) fn format_server_flags(&self) -> String {
        self.settings.k3s.server_config.iter().map(|(flag, value)| format!("{flag} = {value}\n")).collect()
    }

    pub(super) fn ingress_address(&self) -> &'static str {
        if self.has_service_lb() { ADDRESS } else { INGRESS_ADDRESS }
    }

    /// Its `Cluster` of CloudNativePG.
    pub(super) fn find_database(&self) -> Option<&Value> {
        self.objects.iter().find(|object| objects::is_database(object))
    }

    pub(super) fn start_mocks(&self, net: &Net) -> Result<Mocks> {
        let at = |port| GATEWAY.parse().map(|address| SocketAddrV4::new(address, port));
        Ok(Mocks {
            _charts: Shelf::open_at(net, at(CHART_PORT)?, self.charts.clone())?,
            _git: git::serve(net, at(GIT_PORT)?)?,
        })
    }

    /// Prepares a host that is off, so that it boots with the stack's user-data. `token` is a rotated one.
    pub(super) fn install(&self, ctx: &Context, host: &Host, token: Option<&str>) -> Result<()> {
        self.install_packages(ctx, host)?;
        first_boot::blank(ctx, host, false)?;

        let missing = add_ons::WITH_IMAGES.into_iter().filter(|name| !ctx.binaries.add_ons.contains(name));
        let mut disabled =
            Vec::from_iter(self.settings.k3s.disable.iter().map(String::as_str).chain(missing));
        disabled.sort_unstable();
        disabled.dedup();
        let version = &ctx.binaries.version;
        let limits = format!(
            "[host]\nmax-fsync-ms = 10000\n[k3s]\nversion = \"{version}\"\ndisable = {}\n",
            json!(disabled)
        );
        host.write("/etc/muster/conf.d/10-lab.toml", limits)?;

        host.write("/etc/systemd/system/lab-cilium.service", CILIUM_UNIT)?;
        for unit in ["k3s", "k3s-agent"] {
            let path = format!("/usr/lib/systemd/system/{unit}.service.d/60-lab-cilium.conf");
            host.write(&path, "[Unit]\nRequires=lab-cilium.service\n")?;
        }
        first_boot::seed(host, &self.generate_user_data(ctx, token.unwrap_or(&self.first_token))?, "first")
    }

    /// The hosts reach no mirror, so their image has the packages.
    fn install_packages(&self, ctx: &Context, host: &Host) -> Result<()> {
        let wanted =
            PACKAGES.iter().filter(|(key, _)| self.settings.host.packages.iter().any(|one| one == key));
        let names = Vec::from_iter(wanted.map(|(_, name)| *name));
        if names.is_empty() {
            return Ok(());
        }
        host.start()?;
        host.booted(ctx.limit(60))?;
        install_packages(host, &names.join(" "))?;
        host.power_off()
    }

    fn generate_user_data(&self, ctx: &Context, token: &str) -> Result<String> {
        let token_file = tempfile::NamedTempFile::new()?;
        fs::write(&token_file, token)?;
        let founders = Vec::from_iter((1..=self.count_servers()).map(net::address));

        let muster = Run::new(&std::path::absolute(&ctx.binaries.muster)?.display().to_string());
        let muster = muster.without_env(&["MUSTER_"]).dir(self.copy.path());
        muster
            .args(["user-data", "--settings", "cluster.toml", "--token-file"])
            .arg(token_file.path())
            .args(["--servers", &founders.len().to_string(), "--founders", &founders.join(",")])
            .ok()
    }
}

/// The directory into which [`keep_cluster_logs`] writes.
pub fn log_directory(name: &str) -> PathBuf {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace().join("target"), PathBuf::from);
    target.join("lab-logs").join(format!("{name}-cluster"))
}
