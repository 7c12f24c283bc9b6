//! Gives a new machine the name, the token, the settings and the files of a backup's cluster.
//!
//! Settings and files that the machine already has stay as they are. Settings made with `muster config` arrive
//! later, with the restore itself. Only those for discovery are copied now, so that Muster can find out
//! before the restore whether the cluster still runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use muster_backup::{BackupHeader, Manifest};
use muster_client::cli::context::Invocation;
use muster_client::cli::terminal::screen::Detail;
use muster_client::cli::user_data::new_machine::TOKEN_FILE;
use muster_config::files::file_kinds::path_of;
use muster_config::sources::revision;
use muster_config::{Env, ExplicitSetting, Flags};
use muster_core::config::Settings;
use muster_core::config::discovery::is_public;
use muster_core::config::k3s_flags::describes_one_machine;
use muster_core::gossip::WantedRole;
use muster_core::identity::token;
use muster_core::types::{Secret, server_url};
use muster_k3s::Paths;
use muster_k3s::config::config_file::find_deciding_argument;
use muster_k3s::config::own::operators_files;
use muster_k3s::config::permanent::Permanent;
use muster_k3s::settings::{explicit_settings, load_without_token};
use muster_sys::edge::fs::{self, text};
use muster_sys::edge::net::netif;
use serde_json::{Value as Json, json};

use crate::backup::WORKER_REFUSAL;
use crate::invite::remove_machine_flags;
use crate::up::install_and_start;

const DROP_IN: &str = "/etc/muster/conf.d/40-restored.toml";
/// Settings that concern only the lost cluster's creation, or that are passed to `muster up` as flags.
const NOT_COPIED: [&str; 5] = ["founders", "machines", "founding-until", "cluster", "seeds"];
/// How many of the old machines become seeds. The other machines learn of the restore from those through gossip.
const MAX_SEEDS: usize = 32;
const SCANNED_NETWORKS: &str = "discovery.sweep.networks";

/// A backup that was decrypted into a temporary directory.
pub(super) struct Unpacked<'a> {
    pub(super) header: &'a BackupHeader,
    pub(super) manifest: &'a Manifest,
    /// The directory with the files of the machine that made the backup, laid out like that machine's `/`.
    pub(super) root: &'a Path,
    /// The cluster's other machines.
    pub(super) machines: BTreeSet<IpAddr>,
}

impl Unpacked<'_> {
    /// The URLs at which the cluster may still answer: those of its machines, its floating address and
    /// `api.addresses`. If the cluster was already restored on other machines, it would answer at the last two.
    pub(super) fn list_api_urls(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut urls = BTreeSet::from_iter(self.machines.iter().copied().map(server_url));
        for setting in self.read_file_settings().into_iter().chain(self.read_effective_settings()?) {
            match (setting.key, setting.value) {
                ("api.floating-address", Json::String(address)) => {
                    urls.extend(address.parse().map(server_url))
                }
                ("api.addresses", Json::Array(all)) => {
                    urls.extend(all.iter().filter_map(Json::as_str).map(str::to_owned))
                }
                _ => {}
            }
        }
        Ok(urls)
    }

    /// The settings for the new machine: those in the old machine's files. Only the discovery settings also include
    /// the changes made with `muster config`.
    fn read_settings(&self) -> anyhow::Result<Vec<ExplicitSetting>> {
        let mut settings = self.read_file_settings();
        settings.retain(|setting| !is_discovery(setting));
        settings.extend(self.read_effective_settings()?.into_iter().filter(is_discovery));
        Ok(settings)
    }

    fn read_file_settings(&self) -> Vec<ExplicitSetting> {
        explicit_settings(self.root, &Env::default().without_cluster(), &Flags::default())
    }

    /// The settings that were in force on the old machine: its files plus the changes made with `muster config`.
    fn read_effective_settings(&self) -> anyhow::Result<Vec<ExplicitSetting>> {
        let revisions = revision::FILE.read(self.root).into_result()?;
        let revision = revisions.map(|all| all.in_force().clone()).unwrap_or_default();
        Ok(explicit_settings(self.root, &Env::default().with_revision(revision), &Flags::default()))
    }

    /// Whether the machine that made the backup discovered its peers by scanning the network.
    fn has_scanned(&self) -> bool {
        let settings = load_without_token(self.root, &Env::default().without_cluster(), &Flags::default());
        settings.is_ok_and(|settings| settings.discovery.sweep.is_some())
    }
}

/// Everything that will be installed on this machine before the restore.
pub(super) struct Setup {
    flags: Flags,
    token: Secret,
    /// The settings to write, by their dotted names.
    values: BTreeMap<String, Json>,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// What the machine does not get, and why.
    warnings: Vec<String>,
}

/// The backup's token, from `--token-file` or else from the settings. That file may be anywhere, as it is copied.
pub(super) fn read_token(ctx: &Invocation) -> anyhow::Result<Secret> {
    let Some(file) = &ctx.flags.token_file else {
        // Report other mistakes in the settings first, so that an error below can only mean the token.
        load_without_token(Path::new("/"), &Env::of_command(), &ctx.flags)?;
        let settings =
            ctx.settings().map_err(|_| anyhow!("the backup needs its token: add --token-file FILE"))?;
        return settings.token.cluster().cloned().context(WORKER_REFUSAL);
    };
    let text =
        text::read(Path::new(file), text::MAX_TEXT_BYTES).with_context(|| format!("cannot read {file}"))?;
    let text = Secret::new(text.with_context(|| format!("--token-file: there is no file {file}"))?);
    token::parse(text.expose()).map_err(|cause| anyhow!("the token in {file} cannot be used: {cause}"))
}

impl Setup {
    pub(super) fn plan(ctx: &Invocation, backup: &Unpacked<'_>, token: Secret) -> anyhow::Result<Self> {
        let env = Env::of_command().without_cluster();
        let settings_here = load_without_token(Path::new("/"), &env, &ctx.flags)?;
        ensure!(
            settings_here.role != WantedRole::Agent,
            "the role of this machine allows no server. Use another machine"
        );
        let cluster = &backup.header.cluster;
        ensure!(
            ctx.flags.cluster.as_ref().is_none_or(|name| name == cluster),
            "the cluster keeps its name, {cluster}. Leave out --cluster"
        );

        let explicit_here = explicit_settings(Path::new("/"), &env, &ctx.flags);
        let backup_settings = backup.read_settings()?;
        let flags = Flags {
            cluster: Some(cluster.clone()),
            // Otherwise Muster would create an empty cluster before it receives the order to restore.
            founding: Some("never".to_owned()),
            seeds: list_seeds(explicit_here.iter().chain(&backup_settings), &backup.machines),
            ..ctx.flags.clone()
        };
        let mut setup =
            Self { flags, token, values: BTreeMap::new(), files: BTreeMap::new(), warnings: Vec::new() };
        setup.add_files(backup)?;

        let is_set_here = |key: &str| explicit_here.iter().any(|setting| setting.key == key);
        for setting in backup_settings {
            let is_excluded = setting.is_per_machine() || NOT_COPIED.contains(&setting.key);
            if !is_excluded && !is_set_here(setting.key) {
                setup.add_setting(setting)?;
            }
        }

        // The seeds above switch the default network scan off, but only the scan finds a cluster that was restored
        // at a new address. So the scan is configured explicitly, except where it would cover a public network.
        let would_scan = settings_here.discovery.sweep.is_some() && !is_set_here(SCANNED_NETWORKS);
        if backup.has_scanned() && would_scan && !has_public_ipv4()? {
            setup.values.entry(SCANNED_NETWORKS.to_owned()).or_insert(json!(["local"]));
        }

        setup.keep_cluster_networks(backup, &settings_here, is_set_here)?;
        Ok(setup)
    }

    /// Takes over the cluster's networks, which must not change. Fails if this machine explicitly sets other ones.
    fn keep_cluster_networks(
        &mut self,
        backup: &Unpacked<'_>,
        settings_here: &Settings,
        is_set_here: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        // If the backup has no record of the networks, `record_keys` reads them from k3s's configuration in the
        // backup, which has them no matter where they were set.
        let mut permanent = Permanent::read(backup.root, &backup.header.ca);
        permanent.record_keys(&Paths::under(backup.root), /* pod_cidrs */ &[]);
        let backup_values = permanent.into_keys().unwrap_or_default();
        let has_backup_values = !backup_values.is_empty();
        for (flag, local_value) in settings_here.k3s.shared_flags() {
            let key = format!("k3s.{flag}");
            let backup_value = backup_values.get(flag).map_or("", String::as_str);
            // Empty means unknown, except for `cluster-dns`, where it can mean that k3s chose the address.
            let is_known = !backup_value.is_empty() || (has_backup_values && flag == "cluster-dns");
            if is_known && backup_value != local_value {
                ensure!(
                    !is_set_here(&key),
                    "{key} is {local_value:?} here, and {backup_value:?} in the backup. Remove it here"
                );
                self.values.insert(key, backup_value.into());
            }
        }
        Ok(())
    }

    fn add_setting(&mut self, mut setting: ExplicitSetting) -> anyhow::Result<()> {
        let key = setting.key;
        if let Some(file) = setting.file()
            && !self.files.contains_key(file)
            && fs::known_there(file).is_absent()
        {
            let problem = format!("{key} names {}, which is not in the backup", file.display());
            if matches!(key, "k3s.token-file" | "k3s.agent-token-file" | "backup.ca-file") {
                bail!("{problem}. Put that file on this machine first");
            }
            self.warnings.push(format!("{problem}. Put that file on this machine."));
        }
        remove_machine_flags(&mut setting.value);
        self.values.insert(key.to_owned(), setting.value);
        Ok(())
    }

    /// Selects the operator's files from the backup that this machine lacks and that suit another machine.
    fn add_files(&mut self, backup: &Unpacked<'_>) -> anyhow::Result<()> {
        let paths = Paths::under(backup.root);
        let revisions = revision::FILE.read(backup.root).into_result()?;
        let revision_files = revisions.iter().flat_map(|all| all.in_force().files.keys());
        let revision_files: Vec<PathBuf> =
            revision_files.filter_map(|name| path_of(&paths, name).ok()).collect();
        let k3s_files = operators_files(&paths);

        for name in backup.manifest.files.keys().filter_map(|name| name.strip_prefix("files/")) {
            let from = backup.root.join(name);
            let to = Path::new("/").join(name);
            let comes_with_revision = revision_files.contains(&from) && from.starts_with(paths.config_dir());
            if !is_operators_file(name) || comes_with_revision || !fs::known_there(&to).is_absent() {
                continue;
            }

            let mut keys = k3s_files.iter().filter(|file| file.path == from).flat_map(|file| &file.keys);
            if let Some((key, _)) = keys.find(|(key, value)| is_of_old_machine(key, value)) {
                self.warnings.push(format!(
                    "/{name} is left out, because its {key} is for the old machine. To read it: muster backup get"
                ));
            } else {
                self.files.insert(to, fs::read(&from)?.context("a file of the backup is missing")?);
            }
        }
        Ok(())
    }

    pub(super) fn show(&self) {
        println!("Muster runs here as a service, with the name and the token of that cluster.");
        if !self.values.is_empty() {
            let keys = Vec::from_iter(self.values.keys().cloned()).join(", ");
            paragraph!("Settings from the backup: {keys}.");
        }
        for file in self.files.keys() {
            println!("From the backup: {}", file.display());
        }
        for warning in &self.warnings {
            paragraph!("{warning}");
        }
    }

    /// Writes the token, the files and the settings, and starts Muster.
    pub(super) fn install(&self, ctx: &Invocation) -> anyhow::Result<()> {
        let mut flags = self.flags.clone();
        let has_token =
            ctx.settings().is_ok_and(|settings_here| settings_here.token.cluster() == Some(&self.token));
        if !has_token {
            flags.token_file = Some(self.save_token()?);
        }
        for (file, content) in &self.files {
            write_private(file, content)?;
        }

        // An earlier run of this command may have written some settings.
        let earlier = fs::read_text(Path::new(DROP_IN))?.unwrap_or_default();
        let mut document: Json = toml::from_str(&earlier).map_err(|_| anyhow!("{DROP_IN} is not TOML"))?;
        for (key, value) in &self.values {
            // Turn the dotted key into nested tables.
            *key.split('.').fold(&mut document, |table, name| &mut table[name]) = value.clone();
        }
        if document != json!({}) {
            // The error is dropped, because it could quote a secret.
            let text =
                toml::to_string(&document).map_err(|_| anyhow!("the settings cannot be written as TOML"))?;
            write_private(Path::new(DROP_IN), format!("# Written by muster recover.\n{text}").as_bytes())?;
        }
        install_and_start(&ctx.local(flags, ctx.json), Detail::default()).map(drop)
    }

    /// Saves the token and returns its path. A file with another token is not overwritten: backups may need that token.
    fn save_token(&self) -> anyhow::Result<String> {
        let mut file = TOKEN_FILE.to_owned();
        while fs::read(Path::new(&file))?
            .is_some_and(|other| other.trim_ascii() != self.token.expose().as_bytes())
        {
            file.push_str("-restored");
        }
        let line = Secret::new(format!("{}\n", self.token.expose()));
        write_private(Path::new(&file), line.expose().as_bytes())?;
        Ok(file)
    }
}

fn is_discovery(setting: &ExplicitSetting) -> bool {
    setting.key == "seeds" || setting.key.starts_with("discovery.")
}

/// Whether this machine is on a public IPv4 network, which a configured scan covers and the default scan skips.
fn has_public_ipv4() -> anyhow::Result<bool> {
    Ok(netif::addresses()?.iter().any(|address| address.ip.is_ipv4() && is_public(address.ip)))
}

fn write_private(file: &Path, content: &[u8]) -> anyhow::Result<()> {
    fs::create_directory(fs::directory_of(file), 0o755)?;
    Ok(fs::write_atomic(file, content, 0o600)?)
}

/// The configured seeds plus the old machines, because surviving agents know only the lost servers.
fn list_seeds<'a>(
    settings: impl Iterator<Item = &'a ExplicitSetting>,
    machines: &BTreeSet<IpAddr>,
) -> Option<Vec<String>> {
    let lists =
        settings.filter(|setting| setting.key == "seeds").filter_map(|setting| setting.value.as_array());
    let mut seeds: BTreeSet<String> = lists.flatten().filter_map(Json::as_str).map(str::to_owned).collect();
    seeds.extend(machines.iter().take(MAX_SEEDS).map(IpAddr::to_string));
    (!seeds.is_empty()).then(|| seeds.into_iter().collect())
}

/// Whether an operator wrote this file. Muster's TOML settings do not count, because they are copied key by key.
fn is_operators_file(name: &str) -> bool {
    if let Some(name) = name.strip_prefix("etc/rancher/k3s/") {
        return !matches!(name, "config.yaml" | "config.edited.yaml" | "k3s.yaml")
            && !name.starts_with("muster-");
    }
    name.starts_with("etc/muster/") && !name.ends_with(".toml")
}

/// Whether a k3s flag describes the old machine, or decides which cluster it is in.
fn is_of_old_machine(flag: &str, value: &Json) -> bool {
    describes_one_machine(flag)
        || matches!(flag, "node-name" | "node-ip")
        || find_deciding_argument(flag, value).is_some()
}
