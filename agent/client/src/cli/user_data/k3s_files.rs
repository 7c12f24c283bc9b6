//! Collects k3s's files for the user-data: those that k3s's flags refer to, those of `--file`, and those that the
//! description (the `--settings` file) lists. It decides each file's path on the machines, and checks its content.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use muster_config::description::Description;
use muster_config::files::content::{Flaw, check_content, check_flags, check_referenced_file, detect_kind};
use muster_config::files::file_kinds::{Directories, FileKind, path_of};
use muster_config::files::yaml;
use muster_config::flag_files::{named_by_flags, named_by_registries};
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::is_for_agents;
use muster_sys::edge::fs;
use serde_json::Value;

use super::UserDataArgs;
use super::first_boot::MachineFile;
use super::users_file::read_users_file;
use super::workers::filter_flags;

const K3S_DIRECTORY: &str = "/etc/rancher/k3s";
pub(super) const CONFIG: &str = "/etc/rancher/k3s/config.yaml";
pub(super) const DROP_INS: &str = "/etc/rancher/k3s/config.yaml.d/";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";

/// The files found so far, by their paths on the machines. Paths are strings, so they keep their slashes on
/// Windows.
struct Collector<'a> {
    args: &'a UserDataArgs,
    k3s: &'a K3sSettings,
    files: BTreeMap<String, MachineFile>,
    /// Where each of the files is on the workstation.
    sources: BTreeMap<String, PathBuf>,
    /// Files of `--file` without a target path, by name. A setting that refers to a file of that name gives the path.
    unplaced: BTreeMap<String, PathBuf>,
    /// The path at which k3s reads `registries.yaml`.
    registries_path: String,
    /// The paths that k3s's flags refer to on the machines that get this user-data.
    referenced_paths: BTreeSet<String>,
    /// In user-data for workers: the paths that servers' flags refer to. Those files are left out.
    server_paths: BTreeSet<String>,
    warnings: Vec<String>,
}

impl Directories for Collector<'_> {
    fn root(&self) -> &Path {
        Path::new("/")
    }

    fn k3s_data(&self) -> &Path {
        &self.k3s.data_dir
    }
}

/// Returns the files, and warnings about those that are missing or will probably not work.
pub(super) fn collect(
    args: &UserDataArgs,
    description: Option<&Description>,
    k3s: &K3sSettings,
) -> anyhow::Result<(Vec<MachineFile>, Vec<String>)> {
    let mut collector = Collector {
        args,
        k3s,
        files: BTreeMap::new(),
        sources: BTreeMap::new(),
        unplaced: BTreeMap::new(),
        registries_path: REGISTRIES.to_owned(),
        referenced_paths: BTreeSet::new(),
        server_paths: BTreeSet::new(),
        warnings: Vec::new(),
    };
    if let Some(description) = description {
        collector.add_files_of_description(description)?;
    }
    for option in &args.file {
        collector.add_option(option)?;
    }

    collector.add_files_of_settings()?;
    collector.add_files_of_config()?;
    collector.add_files_of_registries()?;
    for (name, source) in std::mem::take(&mut collector.unplaced) {
        if collector.server_paths.iter().any(|path| file_name(path) == name) {
            collector.note_left_out(&source);
        } else {
            collector.add_by_content(&name, &source)?;
        }
    }

    let flaws = collector.check_files()?;
    collector.warnings.extend(flaws);
    if args.worker {
        collector.remove_servers_parts()?;
    }
    Ok((collector.files.into_values().collect(), collector.warnings))
}

/// Whether a text that does not parse was probably meant as a Kubernetes manifest.
fn resembles_manifest(text: &str) -> bool {
    let has = |key: &str| {
        text.contains(&format!("\"{key}\":")) || text.lines().any(|line| line.starts_with(&format!("{key}:")))
    };
    has("apiVersion") && has("kind") && (has("metadata") || has("items"))
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

fn is_k3s_config(path: &str) -> bool {
    path == CONFIG || path.starts_with(DROP_INS)
}

impl Collector<'_> {
    fn add_files_of_description(&mut self, description: &Description) -> anyhow::Result<()> {
        for file in &description.files {
            let source = description.source_of(file);
            match file.name.as_deref().and_then(FileKind::of) {
                Some(kind) if self.args.worker && !kind.is_for_agents() => self.note_left_out(&source),
                // Leave out a static pod for servers, because agents get the same user-data and would run it too.
                Some(FileKind::ServerPod) => self.warnings.push(format!(
                    "Warning: {} is only for servers, so it is left out. Run muster config apply once the cluster exists.",
                    source.display()
                )),
                _ => self.add(&file.path.to_string_lossy().replace('\\', "/"), &source)?,
            }
        }
        Ok(())
    }

    /// Adds one `--file` value: `FILE`, or `PATH=FILE`.
    fn add_option(&mut self, option: &str) -> anyhow::Result<()> {
        if let Some((path, source)) = option.split_once('=').filter(|(path, _)| path.starts_with('/')) {
            return self.add(path, Path::new(source));
        }

        let name = Path::new(option).file_name().with_context(|| format!("--file {option} is not a file"))?;
        let earlier = self.unplaced.insert(name.to_string_lossy().into_owned(), option.into());
        ensure!(
            earlier.is_none(),
            "two files have the name of {option}. Give their places: --file PATH=FILE"
        );
        Ok(())
    }

    fn add_files_of_settings(&mut self) -> anyhow::Result<()> {
        let k3s = self.k3s;
        for file in named_by_flags(&k3s.server_config) {
            if self.args.worker {
                self.server_paths.insert(file.path.to_owned());
            } else {
                self.add_referenced(&file.setting, file.path, self.find_beside_settings(file.path))?;
            }
        }
        for file in named_by_flags(&k3s.agent_config) {
            self.add_referenced(&file.setting, file.path, self.find_beside_settings(file.path))?;
        }
        Ok(())
    }

    /// Adds the files that `config.yaml` and its drop-ins refer to. They come only from `--file`, never from next
    /// to the settings, because a `token-file` flag could otherwise pull in the cluster token.
    fn add_files_of_config(&mut self) -> anyhow::Result<()> {
        if let Some(source) = self.unplaced.remove(file_name(CONFIG)) {
            self.add(CONFIG, &source)?;
        }

        let configs = self.files.iter().filter(|(path, _)| is_k3s_config(path));
        // Skip files that do not parse, because `check_files` reports them.
        let configs: Vec<_> = configs.filter_map(|(_, file)| yaml::entries(&file.content).ok()).collect();

        for flags in configs.into_iter().map(BTreeMap::from_iter) {
            for file in named_by_flags(&flags) {
                if self.args.worker && !is_for_agents(file.flag) {
                    self.server_paths.insert(file.path.to_owned());
                } else {
                    self.add_referenced(&file.setting, file.path, /* nearby */ None)?;
                }
            }
        }
        Ok(())
    }

    fn add_files_of_registries(&mut self) -> anyhow::Result<()> {
        let path = self.registries_path.clone();
        if !self.files.contains_key(&path) {
            let names = ["registries.yaml", "registries.yml"];
            let Some(source) = names.iter().find_map(|name| self.unplaced.remove(*name)) else {
                return Ok(());
            };
            self.add(&path, &source)?;
        }

        let documents = yaml::read_documents(&self.files[&path].content).unwrap_or_default();
        let configs = documents.first().map_or(&Value::Null, |document| &document["configs"]);
        for (key, path) in named_by_registries(configs) {
            self.add_referenced(&format!("{key} in registries.yaml"), path, self.find_beside_settings(path))?;
        }
        Ok(())
    }

    /// The file of this name next to the settings. The workstation's own file at that path, such as its
    /// resolv.conf, is never taken.
    fn find_beside_settings(&self, path: &str) -> Option<PathBuf> {
        let nearby =
            self.args.settings.as_deref().map_or(Path::new("."), fs::directory_of).join(file_name(path));
        (!fs::known_file(&nearby).is_absent()).then_some(nearby)
    }

    /// Adds the file that a setting refers to, from `--file` or else from `nearby`. Warns if there is none.
    fn add_referenced(&mut self, setting: &str, path: &str, nearby: Option<PathBuf>) -> anyhow::Result<()> {
        self.referenced_paths.insert(path.to_owned());
        if setting == "private-registry" {
            path.clone_into(&mut self.registries_path);
        }

        // k3s generates its kubeconfig and its data directory, but operators put files directly into `server/`.
        let data_dir = &self.k3s.data_dir;
        let is_in_server_dir = Path::new(path).parent() == Some(&data_dir.join("server"));
        let is_k3s_data = Path::new(path).starts_with(data_dir) && !is_in_server_dir;
        let is_made_by_k3s = is_k3s_data || path == "/etc/rancher/k3s/k3s.yaml";
        if !path.starts_with('/') || is_made_by_k3s || self.files.contains_key(path) {
            return Ok(());
        }
        if let Some(source) = self.unplaced.remove(file_name(path)).or(nearby) {
            self.add(path, &source)?;
            return check_referenced_file(setting, &self.files[path].content)
                .with_context(|| source.display().to_string());
        }

        // Only warn, because the image may have the file, or the user may append it to the user-data.
        self.warnings.push(format!(
            "Warning: {setting} names {path}, which the image must have. To include it: --file {path}=FILE"
        ));
        Ok(())
    }

    /// Places a file that no setting refers to: a manifest where k3s applies it, anything else in `K3S_DIRECTORY`.
    fn add_by_content(&mut self, name: &str, source: &Path) -> anyhow::Result<()> {
        let text = read_users_file(source)?;
        let kind = detect_kind(name, &text);
        let is_manifest = match &kind {
            Ok(kind) => *kind == Some(FileKind::Manifest),
            Err(_) => resembles_manifest(&text),
        };
        if is_manifest {
            return self.add(&format!("{}/{name}", self.directory_for(FileKind::Manifest)), source);
        }

        let path = format!("{K3S_DIRECTORY}/{name}");
        let given = source.display();
        let advice = match kind {
            Err(cause) => format!("It is no manifest either: {cause}"),
            Ok(Some(FileKind::Registries)) => format!("To use it: --file {}={given}", self.registries_path),
            Ok(Some(kind @ (FileKind::DropIn | FileKind::Containerd))) => {
                format!("To use it: --file {}/{name}={given}", self.directory_for(kind))
            }
            Ok(_) => format!("Name it in a flag of k3s, or give its place: --file PATH={given}"),
        };
        self.warnings.push(format!("Warning: {given} goes to {path}, which no flag of k3s names. {advice}"));
        self.add(&path, source)
    }

    fn add(&mut self, path: &str, source: &Path) -> anyhow::Result<()> {
        ensure!(
            path.split('/').skip(1).all(|part| !["", ".", ".."].contains(&part)),
            "{path} must be the plain path of a file"
        );

        let file = MachineFile { path: path.into(), is_secret: true, content: read_users_file(source)? };
        ensure!(!self.files.contains_key(path), "two files are for {path}");
        self.files.insert(path.to_owned(), file);
        self.sources.insert(path.to_owned(), source.to_owned());
        Ok(())
    }

    /// Leaves out the files and flags that only a server reads.
    fn remove_servers_parts(&mut self) -> anyhow::Result<()> {
        let servers_directory = self.k3s.data_dir.join("server");
        for (path, mut file) in std::mem::take(&mut self.files) {
            let source = self.sources[&path].clone();
            let is_server_file =
                file.path.starts_with(&servers_directory) || self.server_paths.contains(&path);
            if is_server_file && !self.referenced_paths.contains(&path) {
                self.note_left_out(&source);
                continue;
            }
            if is_k3s_config(&path) {
                file.content = filter_flags(&file.content).with_context(|| source.display().to_string())?;
            }
            self.files.insert(path, file);
        }
        Ok(())
    }

    fn note_left_out(&mut self, source: &Path) {
        self.warnings.push(format!("Workers do not get {}, because only servers read it.", source.display()));
    }

    fn directory_for(&self, kind: FileKind) -> String {
        kind.base_path(self).display().to_string().replace('\\', "/").trim_end_matches('/').to_owned()
    }

    /// The name that `muster config put` gives a file at this path, if k3s reads it there.
    fn name_in_revision(&self, path: &str) -> Option<String> {
        use muster_config::files::file_kinds::FileKind::{
            AuditPolicy, Containerd, DropIn, Kubelet, Manifest, Registries, StaticPod,
        };
        if path == self.registries_path {
            return Some(Registries.prefix().to_owned());
        }

        [AuditPolicy, DropIn, Manifest, StaticPod, Containerd, Kubelet].into_iter().find_map(|kind| {
            let base_path = self.directory_for(kind);
            if path == base_path {
                return Some(kind.prefix().to_owned());
            }
            let relative_path = path.strip_prefix(&format!("{base_path}/"))?;
            // k3s also reads manifests in subdirectories, but their names follow other rules, so they get no name.
            if kind == Manifest && relative_path.contains('/') {
                return None;
            }
            Some(format!("{}{relative_path}", kind.prefix()))
        })
    }

    /// Refuses a file that k3s could never use, and returns warnings about the others.
    fn check_files(&self) -> anyhow::Result<Vec<String>> {
        let names: BTreeMap<&String, String> =
            self.files.keys().filter_map(|path| Some((path, self.name_in_revision(path)?))).collect();
        let mut warnings = Vec::new();

        for (path, file) in &self.files {
            let checked = match names.get(path) {
                Some(name) => path_of(self, name)
                    .map_err(|cause| Flaw::Ignored(cause.to_string()))
                    .and_then(|_| check_content(name, &file.content, names.values())),
                None if path == CONFIG => check_flags(&file.content),
                None => Ok(()),
            };

            let source = self.sources[path].display();
            match checked {
                Err(Flaw::Unusable(cause)) => bail!("{source}: {cause}"),
                // Flags of one machine are judged for the whole user-data, which may be for that machine.
                Err(Flaw::Harmful(_)) if is_k3s_config(path) => {}
                Err(flaw) => warnings.push(format!("Warning: {source}: {flaw}.")),
                Ok(()) => {}
            }
        }
        Ok(warnings)
    }
}
