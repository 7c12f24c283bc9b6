//! The files that k3s's flags name, and those of `--file`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::UserDataArgs;
use super::first_boot::MachineFile;
use super::settings::read_users_file;
use crate::config::K3sSettings;
use crate::config::flag_files::{named_by_flags, named_by_registries};
use crate::edge::fs;

const K3S_DIRECTORY: &str = "/etc/rancher/k3s";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
/// A plain image has nothing there.
const EMPTY_DIRECTORIES: [&str; 4] =
    ["/etc/rancher/", "/etc/muster/", "/etc/kubernetes/", "/var/lib/rancher/"];

/// The files by their paths on the machines, which have slashes on every workstation.
struct Collector<'a> {
    args: &'a UserDataArgs,
    k3s: &'a K3sSettings,
    files: BTreeMap<String, MachineFile>,
    /// Files of `--file` without a path, by name. A setting may still give them one.
    unplaced: BTreeMap<String, PathBuf>,
    warnings: Vec<String>,
}

/// Returns the files, and a warning for each one that the machines must get in another way.
pub(super) fn collect(
    args: &UserDataArgs,
    k3s: &K3sSettings,
) -> anyhow::Result<(Vec<MachineFile>, Vec<String>)> {
    let mut collector =
        Collector { args, k3s, files: BTreeMap::new(), unplaced: BTreeMap::new(), warnings: Vec::new() };
    for option in &args.file {
        collector.add_option(option)?;
    }

    let of_servers = if args.worker { Vec::new() } else { named_by_flags(&k3s.server_config) };
    let named: Vec<_> = of_servers.into_iter().chain(named_by_flags(&k3s.agent_config)).collect();
    for file in &named {
        collector.add_named(&file.setting, file.path)?;
    }

    let registries =
        named.iter().find(|file| file.setting == "private-registry").map_or(REGISTRIES, |file| file.path);
    collector.add_files_of_registries(registries)?;

    for (name, source) in std::mem::take(&mut collector.unplaced) {
        let directory = if is_manifest(&read_users_file(&source)?) {
            format!("{}/server/manifests", k3s.data_dir.display())
        } else {
            K3S_DIRECTORY.to_owned()
        };
        collector.add(&format!("{directory}/{name}"), &source)?;
    }
    Ok((collector.files.into_values().collect(), collector.warnings))
}

/// Whether a text has objects for the API. The configuration of a component looks like one, but has no `metadata`.
fn is_manifest(text: &str) -> bool {
    let json = serde_json::Deserializer::from_str(text).into_iter::<Value>().next().and_then(Result::ok);
    let has = |key: &str| match &json {
        Some(Value::Object(object)) => object.contains_key(key),
        _ => text.lines().any(|line| line.strip_prefix(key).is_some_and(|rest| rest.starts_with(':'))),
    };

    has("apiVersion") && has("kind") && (has("metadata") || has("items"))
}

impl Collector<'_> {
    /// `FILE`, or `PATH=FILE`.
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

    /// The workstation's own file at that path, such as its resolv.conf, is never taken.
    fn add_named(&mut self, setting: &str, path: &str) -> anyhow::Result<()> {
        let data = &self.k3s.data_dir;
        let is_made_by_k3s = Path::new(path).starts_with(data)
            && Path::new(path).parent() != Some(&data.join("server"))
            || path == "/etc/rancher/k3s/k3s.yaml";
        if !path.starts_with('/') || is_made_by_k3s || self.files.contains_key(path) {
            return Ok(());
        }

        let name = path.rsplit('/').next().unwrap_or_default();
        let nearby = self.args.settings.as_deref().map_or(Path::new("."), fs::directory_of).join(name);
        if let Some(source) = self.unplaced.remove(name) {
            return self.add(path, &source);
        }
        if !fs::known_file(&nearby).is_absent() {
            return self.add(path, &nearby);
        }

        let cannot_be_there =
            self.args.from.is_some() && EMPTY_DIRECTORIES.iter().any(|directory| path.starts_with(directory));
        ensure!(
            !cannot_be_there || path == REGISTRIES,
            "{setting} names {path}, and k3s needs that file. Put it at {}, or add --file {path}=FILE",
            nearby.display()
        );
        self.warnings.push(format!(
            "Warning: {setting} names {path}, which the image must have. To include it: --file {path}=FILE"
        ));
        Ok(())
    }

    fn add_files_of_registries(&mut self, path: &str) -> anyhow::Result<()> {
        if !self.files.contains_key(path)
            && let Some(source) = self.unplaced.remove("registries.yaml")
        {
            self.add(path, &source)?;
        }
        let Some(file) = self.files.get(path) else { return Ok(()) };

        // The parser's error could quote a password.
        let registries: Value = serde_saphyr::from_str(&file.content)
            .ok()
            .with_context(|| format!("the file for {path} is not valid YAML"))?;
        for (key, path) in named_by_registries(&registries["configs"]) {
            self.add_named(&format!("{key} in registries.yaml"), path)?;
        }
        Ok(())
    }

    fn add(&mut self, path: &str, source: &Path) -> anyhow::Result<()> {
        ensure!(
            path.split('/').skip(1).all(|part| !["", ".", ".."].contains(&part)),
            "{path} must be the plain path of a file"
        );

        let file = MachineFile { path: path.into(), is_secret: true, content: read_users_file(source)? };
        ensure!(self.files.insert(path.to_owned(), file).is_none(), "two files are for {path}");
        Ok(())
    }
}
