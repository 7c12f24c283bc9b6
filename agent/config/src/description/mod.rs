//! Reads a cluster's description: a TOML file in the form of `muster.toml`, and the files next to it that it
//! names. `muster user-data`, `muster up` and `muster config apply` all read it here. A running cluster stores the
//! same content as a revision.

mod cluster;
mod pruning;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use muster_sys::edge::fs::{self, text};
use serde_json::Value as Json;
use toml::de::{DeTable, DeValue};

pub use self::cluster::{Applied, Cluster, Mode, insert_value};
pub use self::pruning::{RECORD_FILE, SETTINGS_DROP_IN};
use crate::SetBy;
use crate::effective::{SettingsByName, Sources};
use crate::files::content::{Flaw, check_content, check_referenced_file, detect_kind};
use crate::files::file_kinds::{DROP_INS, Directories, REGISTRIES, path_of};
use crate::files::yaml;
use crate::flag_files::{NamedFile, NamedFiles};
use crate::keys::{Key, Scope};
use crate::sources::fragment;
use crate::sources::revision::masked;

/// The key that lists a description's files and directories.
pub const FILES_KEY: &str = "files";
/// The most that a description or a revision may hold. Each file has at most [`text::MAX_TEXT_BYTES`].
pub const MAX_BYTES: usize = 4 << 20;
const MAX_FILES: usize = 500;
const MAX_SETTINGS: usize = 2_000;
/// The deepest directory that is searched. The limit also ends a loop of symbolic links.
const MAX_LEVELS: usize = 10;
/// What `muster config export` prints in place of a secret.
const MASK: &str = "***";
/// What `muster config export` writes in place of a file that may hold a secret.
pub const MASKED_FILE: &str = "# This file may hold a secret, so it was not exported.\n\
                               # The next line tells muster config apply to keep the cluster's file.\n\
                               ***\n";

pub struct DescribedFile {
    /// Its path in the description's directory, with slashes.
    pub source: String,
    /// Its path on the machines.
    pub path: PathBuf,
    /// Its name in a revision. `None` if no revision may write to that path.
    pub name: Option<String>,
    pub text: String,
}

impl DescribedFile {
    /// Whether it only stands for the file that the cluster has.
    fn is_masked(&self) -> bool {
        self.text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).eq([MASK])
    }
}

pub struct Description {
    /// The name of the TOML file, which tells the descriptions of one cluster apart.
    pub name: String,
    /// The TOML text without the key `files`, as a machine reads it. Every line keeps its number.
    pub settings: String,
    pub files: Vec<DescribedFile>,
    values: SettingsByName,
    directory: PathBuf,
    data_dir: PathBuf,
}

impl Directories for Description {
    fn root(&self) -> &Path {
        Path::new("/")
    }

    fn k3s_data(&self) -> &Path {
        &self.data_dir
    }
}

pub fn read_file(file: &Path) -> anyhow::Result<String> {
    let text = match text::read(file, text::MAX_TEXT_BYTES) {
        Err(error) if error.kind() == ErrorKind::FileTooLarge => bail!(
            "{} is larger than 1 MiB. For a large manifest, use a HelmChart that installs it, or kubectl apply \
             --server-side",
            file.display()
        ),
        text => text.with_context(|| format!("cannot read {}", file.display()))?,
    };
    text.with_context(|| format!("there is no file {}", file.display()))
}

impl Description {
    /// Reads the TOML file, the files that it lists, and those next to it that its settings name.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let mut description = Self::read_listed(path)?;
        description.add_named_files()?;
        Ok(description)
    }

    /// Like [`Self::read`], but without the files that the settings name, for a caller that looks for them
    /// elsewhere too.
    pub fn read_listed(path: &Path) -> anyhow::Result<Self> {
        let (settings, entries) =
            split_off_files(&read_file(path)?).with_context(|| path.display().to_string())?;
        let fragment = fragment::parse(path, &settings).map_err(|problem| anyhow!(problem.line()))?;

        let mut sources = Sources::default();
        sources.local.apply_file(path, fragment);
        let data_dir = sources.local.text(Key::K3sDataDir).unwrap_or_default().into();
        let mut values = sources.resolve_for_cluster(&Default::default());
        values.retain(|_, setting| setting.origin != SetBy::Default);
        ensure!(values.len() <= MAX_SETTINGS, "{} has more than {MAX_SETTINGS} settings", path.display());

        let directory = fs::directory_of(path).to_owned();
        let mut description = Self {
            name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            settings,
            files: Vec::new(),
            values,
            directory,
            data_dir,
        };
        for entry in entries {
            description.add_entry(&entry).with_context(|| format!("{FILES_KEY} in {}", path.display()))?;
        }
        Ok(description)
    }

    /// Fails if a value or a file is `MASK`. A running cluster knows the real secret, but a new one would use the mask as
    /// the secret.
    pub fn refuse_masks(&self) -> anyhow::Result<()> {
        for (name, setting) in &self.values {
            ensure!(!is_masked(&setting.value), "{}: {name} has {MASK} in place of a secret", setting.origin);
        }
        for file in &self.files {
            ensure!(
                !file.is_masked(),
                "{} has {MASK} in place of its content. Put the real file there",
                file.source
            );
        }
        Ok(())
    }

    pub fn has_secrets(&self) -> bool {
        self.values.iter().any(|(name, setting)| masked(name, &setting.value) != setting.value)
    }

    /// Refuses a file that k3s could never use.
    pub fn check_files(&self) -> anyhow::Result<()> {
        for file in &self.files {
            let Some(name) = &file.name else { continue };
            let no_other_files = [].into_iter();
            if let Err(Flaw::Unusable(cause)) = check_content(name, &file.text, no_other_files) {
                bail!("{}: {cause}", file.source);
            }
        }
        Ok(())
    }

    /// The release of k3s, if the description names one.
    pub fn k3s_version(&self) -> Option<&str> {
        self.values.get(Key::K3sVersion.name())?.value.as_str()
    }

    pub fn source_of(&self, file: &DescribedFile) -> PathBuf {
        self.directory.join(&file.source)
    }

    /// Adds one entry of the list `files`, which may be written as a Windows path.
    fn add_entry(&mut self, entry: &str) -> anyhow::Result<()> {
        let entry = entry.replace('\\', "/");
        let parts: Vec<&str> = entry.split('/').filter(|part| !["", "."].contains(part)).collect();
        let is_absolute = entry.starts_with('/') || parts.first().is_some_and(|drive| drive.ends_with(':'));
        let is_inside = !is_absolute && !parts.is_empty() && !parts.contains(&"..");
        ensure!(is_inside, "{entry:?} must be a file or a directory inside the description's directory");

        let file_count = self.add_tree(&parts.join("/"))?;
        ensure!(file_count > 0, "the directory {entry} has no files. Remove it from the list");
        Ok(())
    }

    /// Adds a file, or all files below a directory except hidden ones and Markdown. Returns their number.
    fn add_tree(&mut self, source: &str) -> anyhow::Result<usize> {
        let local_path = self.directory.join(source);
        let is_directory = fs::known_directory(&local_path).into_result()?.is_some();
        if !is_directory {
            let text = read_file(&local_path)?;
            let name = self.choose_name(source, &text).with_context(|| source.to_owned())?;
            let path = path_of(self, &name).with_context(|| source.to_owned())?;
            self.add(DescribedFile { source: source.to_owned(), path, name: Some(name), text })?;
            return Ok(1);
        }

        ensure!(source.split('/').count() < MAX_LEVELS, "{source} has too many levels of directories");
        let mut file_count = 0;
        for name in fs::known_names(&local_path).into_result()?.unwrap_or_default() {
            if !name.starts_with('.') && !name.ends_with(".md") {
                file_count += self.add_tree(&format!("{source}/{name}"))?;
            }
        }
        Ok(file_count)
    }

    /// The file's name in a revision. Its kind follows from a path such as `static-pods/a.yaml`, or from its content.
    fn choose_name(&self, source: &str, text: &str) -> anyhow::Result<String> {
        if path_of(self, source).is_ok() {
            return Ok(source.to_owned());
        }

        let file_name = source.rsplit('/').next().unwrap_or(source);
        let kind = detect_kind(file_name, text)?.context(
            "Muster cannot tell what kind of file this is. If a setting names it, keep it next to the description, \
             and do not list it. For other kinds, see docs/configuration-reference.md#kinds-of-file",
        )?;
        Ok(kind.name_for(file_name))
    }

    fn add(&mut self, file: DescribedFile) -> anyhow::Result<()> {
        if let Some(other) = self.files.iter().find(|other| other.path == file.path) {
            let place = file.path.display();
            ensure!(other.source == file.source, "{} and {} are both for {place}", other.source, file.source);
            return Ok(());
        }

        self.files.push(file);
        let bytes: usize = self.files.iter().map(|file| file.text.len()).sum();
        let fits = self.files.len() <= MAX_FILES && bytes <= MAX_BYTES;
        ensure!(fits, "a description may have {MAX_FILES} files, with 4 MiB in all");
        Ok(())
    }

    /// The files to which the settings, the drop-ins and `registries.yaml` refer by path, such as `/etc/x/ca.pem`.
    fn list_named_files(&self) -> Vec<NamedFile> {
        let mut named = NamedFiles::new(self);
        for (name, setting) in self.values.iter().filter(|(_, setting)| setting.scope == Scope::Cluster) {
            // A name that is not a key of Muster is a k3s flag, as `TABLE.FLAG`.
            if Key::named(name).is_none()
                && let Some((table, flag)) = name.rsplit_once('.')
            {
                let flags = BTreeMap::from([(flag.to_owned(), setting.value.clone())]);
                let reaches_agents = table != Key::K3sServerConfig.name();
                named.add_flags(&flags, reaches_agents);
            } else {
                named.add_key(name, &setting.value);
            }
        }
        for file in &self.files {
            match file.name.as_deref() {
                Some(REGISTRIES) => named.add_registries(&file.text),
                Some(name) if name.starts_with(DROP_INS) => {
                    let reaches_agents = true;
                    named.add_flags(&yaml::read_flags(&file.text).unwrap_or_default(), reaches_agents);
                }
                _ => {}
            }
        }
        named.finish()
    }

    /// Adds each of those files for which the description's directory has a file of the same name, such as `ca.pem`.
    /// The workstation's own file at the full path is never taken.
    fn add_named_files(&mut self) -> anyhow::Result<()> {
        for file in self.list_named_files() {
            let source = file.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let local_path = self.directory.join(&source);
            let is_listed = self.files.iter().any(|listed| listed.path == file.path);
            if is_listed || fs::known_file(&local_path).is_absent() {
                continue;
            }

            ensure!(file.path.iter().all(|part| part != ".."), "{} cannot have .. in its path", file.setting);
            let name = file.name_in_revision(self);
            let text = read_file(&local_path)?;
            check_referenced_file(&file.setting, &text).with_context(|| source.clone())?;
            self.add(DescribedFile { source, path: file.path, name, text })?;
        }
        Ok(())
    }
}

fn is_masked(value: &Json) -> bool {
    value.to_string().contains(MASK)
}

/// Blanks the key `files` out of the text, and returns its entries.
fn split_off_files(text: &str) -> anyhow::Result<(String, Vec<String>)> {
    // Pass invalid TOML on unchanged, because the parser of the settings explains the error better.
    let Ok(document) = DeTable::parse(text) else { return Ok((text.to_owned(), Vec::new())) };
    let Some((key, list)) = document.get_ref().iter().find(|(key, _)| **key.get_ref() == *FILES_KEY) else {
        return Ok((text.to_owned(), Vec::new()));
    };

    let advice = "files must be a list of paths, such as [\"manifests\", \"registries.yaml\"]";
    let DeValue::Array(items) = list.get_ref() else { bail!(advice) };
    let mut entries = Vec::new();
    for item in items.iter() {
        let DeValue::String(entry) = item.get_ref() else { bail!(advice) };
        entries.push(entry.to_string());
    }

    let (start, end) = (key.span().start, list.span().end);
    let line_ends = "\n".repeat(text[start..end].matches('\n').count());
    Ok((format!("{}{line_ends}{}", &text[..start], &text[end..]), entries))
}
