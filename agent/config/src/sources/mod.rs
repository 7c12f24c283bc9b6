//! Finds and reads the sources of the configuration: drop-ins, kernel command line, environment and flags.
//! The only place that reads the environment.

pub(super) mod fingerprint;
pub(super) mod flags;
pub(super) mod fragment;
pub mod inherited;
pub(super) mod k3s_files;
pub(super) mod kernel;
pub mod revision;
pub(super) mod syntax;
pub(super) mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use muster_core::config::revisions::{Imported, Revision};
use muster_core::types::{Known, Secret};
use muster_sys::edge::fs::{self, text};
use muster_sys::edge::os::{self, MetadataExt};

use self::fingerprint::{SourceStamps, is_drop_in};
use self::flags::Flags;
use self::fragment::{inline_secret, unknown_hint};
use self::kernel::{CommandLine, ToFetch};
use self::trust::Trusted;
use super::keys::{Key, Value, ValueKind};
use super::merge::{Merged, SetBy};
use super::problem::ConfigError;

/// A copy of the cluster's settings that releases up to 0.7.0 wrote. It is never read, and the service deletes it.
pub const RETIRED_DROP_IN: &str = "zz-for-older-muster.toml";

/// Name of the systemd credential that holds the cluster token.
pub(super) const CREDENTIAL: &str = "muster.token";

/// Variables of the agent's environment that set no key.
const OTHER_VARIABLES: [&str; 5] =
    ["MUSTER_TOKEN", "MUSTER_CONFIG_DIR", "MUSTER_LOG", "MUSTER_OUTPUT", "MUSTER_SSH"];

/// The part of the environment that configures the agent. Its token is never shown.
#[derive(Clone, Default)]
pub struct Env {
    variables: BTreeMap<String, String>,
    non_utf8_names: BTreeSet<String>,
    pub(super) token: Option<Secret>,
    pub(super) credentials: Option<PathBuf>,
    config_dir: Option<PathBuf>,
    /// The files of `KUBECONFIG`.
    pub kubeconfigs: Vec<PathBuf>,
    /// `HTTPS_PROXY`, which may have a password.
    pub https_proxy: Option<Secret>,
    pub no_proxy: Option<String>,
    /// A revision to use in place of the saved one.
    revision: Option<Revision>,
    /// Values imported from the servers' files, to use in place of the saved ones.
    imported: Option<Imported>,
    is_without_cluster: bool,
}

impl Env {
    pub fn of_process() -> Self {
        let mut env = Self::default();
        for (name, value) in std::env::vars_os() {
            let Ok(name) = name.into_string() else { continue };
            match value.into_string() {
                Ok(value) => env.set(name, value),
                Err(_) if name.starts_with("MUSTER_") => {
                    env.non_utf8_names.insert(name);
                }
                Err(_) => {}
            }
        }
        env
    }

    pub fn of(variables: &[(&str, &str)]) -> Self {
        let mut env = Self::default();
        for (name, value) in variables {
            env.set((*name).to_owned(), (*value).to_owned());
        }
        env
    }

    /// The environment of a command that runs outside the unit, and needs the agent's token.
    pub fn of_command() -> Self {
        Self::of_process().with_credentials_of_the_unit(Path::new("/"))
    }

    /// Adds the token that systemd would pass to the unit: the system's credential first, then the file in the
    /// credential store. A directory that this user may not read might hold the token, so it is chosen unless
    /// `MUSTER_TOKEN` is set.
    pub(super) fn with_credentials_of_the_unit(mut self, root: &Path) -> Self {
        let places = ["/run/credentials/@system", "/etc/credstore"];
        let file = |place: &str| root.join(place.trim_start_matches('/')).join(CREDENTIAL);
        let given = places.into_iter().find(|place| match fs::known_there(&file(place)) {
            Known::Yes(()) => true,
            Known::Absent => false,
            Known::Unknown(_) => self.token.is_none(),
        });
        self.credentials = self.credentials.or_else(|| given.map(PathBuf::from));
        self
    }

    pub fn with_import(self, imported: Imported) -> Self {
        Self { imported: Some(imported), ..self }
    }

    pub fn with_revision(self, revision: Revision) -> Self {
        Self { revision: Some(revision), ..self }
    }

    /// Makes a load leave out the cluster-wide settings, and this machine's exceptions from them in
    /// `override.toml`.
    pub fn without_cluster(self) -> Self {
        Self { is_without_cluster: true, ..self }
    }

    /// The output format from MUSTER_OUTPUT, empty if unset.
    pub fn output(&self) -> String {
        self.variables.get("MUSTER_OUTPUT").map_or_else(String::new, |text| text.trim().to_owned())
    }

    pub fn ssh(&self) -> Option<&str> {
        // A value that cannot be read must not count as unset, or the command would change this computer. No
        // destination has a space, so this one is refused.
        if self.non_utf8_names.contains("MUSTER_SSH") {
            return Some("not UTF-8");
        }
        self.variables.get("MUSTER_SSH").map(|text| text.trim()).filter(|text| !text.is_empty())
    }

    /// Whether a variable names the configuration, the state or the status of a Muster on this computer.
    pub fn names_directory(&self) -> bool {
        self.config_dir.is_some()
            || ["MUSTER_STATE_DIR", "MUSTER_RUN_DIR"].iter().any(|name| self.variables.contains_key(*name))
    }

    fn set(&mut self, name: String, value: String) {
        match name.as_str() {
            "MUSTER_TOKEN" => self.token = Some(Secret::new(value)),
            "MUSTER_CONFIG_DIR" => self.config_dir = (!value.trim().is_empty()).then(|| value.into()),
            "KUBECONFIG" => {
                self.kubeconfigs =
                    std::env::split_paths(&value).filter(|file| !file.as_os_str().is_empty()).collect();
            }
            // As in Go, the name in capitals wins.
            "HTTPS_PROXY" if !value.is_empty() => self.https_proxy = Some(Secret::new(value)),
            "https_proxy" if !value.is_empty() && self.https_proxy.is_none() => {
                self.https_proxy = Some(Secret::new(value))
            }
            "NO_PROXY" if !value.is_empty() => self.no_proxy = Some(value),
            "no_proxy" if self.no_proxy.is_none() => self.no_proxy = Some(value),
            "CREDENTIALS_DIRECTORY" => self.credentials = Some(value.into()),
            name if name.starts_with("MUSTER_") => {
                self.variables.insert(name.to_owned(), value);
            }
            _ => {}
        }
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Show only the names, because the value of a misspelt `MUSTER_TOKEN` would be a secret.
        f.debug_struct("Env")
            .field("variables", &self.variables.keys().collect::<Vec<_>>())
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

/// The places of configuration files beneath a root, in order of precedence: the later wins.
#[derive(Debug, Clone)]
pub struct Places {
    root: PathBuf,
    places: Vec<Place>,
    /// The directory that replaces the standard locations, and the flag or variable that named it.
    custom_dir: Option<(PathBuf, SetBy)>,
    trusted: Trusted,
}

#[derive(Debug, Clone)]
enum Place {
    File(PathBuf),
    /// A directory of drop-ins.
    Directory(PathBuf),
}

#[derive(Default)]
pub(super) struct SourceValues {
    /// The values of the files, the kernel's command line, the environment and the flags.
    pub(super) local: Merged,
    /// The first problem of each file and of the environment.
    pub(super) problems: Vec<ConfigError>,
    /// Probable mistakes that do not show in the values.
    pub(super) doubts: Vec<ConfigError>,
    /// Remarks that need no action.
    pub(super) notes: Vec<String>,
    /// The cluster-wide settings in force.
    pub(super) revision: Revision,
    pub(super) imported: Option<Imported>,
    /// The values of `override.toml`.
    pub(super) overrides: BTreeMap<String, serde_json::Value>,
}

impl Places {
    /// The four standard locations, or the one directory that the command line or the environment names.
    pub(super) fn of(root: &Path, env: &Env, flags: &Flags) -> Self {
        let flag = flags.config_dir.as_ref().map(|path| (path, SetBy::Flag("--config-dir".into())));
        let variable = || Some((env.config_dir.as_ref()?, SetBy::Environment("MUSTER_CONFIG_DIR".into())));
        let custom_dir = flag
            .or_else(variable)
            .map(|(path, place)| (std::path::absolute(path).unwrap_or_else(|_| path.clone()), place));
        let places = match &custom_dir {
            Some((custom_dir, _)) => {
                vec![Place::File(custom_dir.join("muster.toml")), Place::Directory(custom_dir.join("conf.d"))]
            }
            None => vec![
                Place::Directory("/usr/lib/muster/conf.d".into()),
                Place::File("/etc/muster/muster.toml".into()),
                Place::Directory("/etc/muster/conf.d".into()),
                Place::Directory("/run/muster/conf.d".into()),
            ],
        };
        let custom_under_root =
            custom_dir.as_ref().map(|(path, _)| root.join(path.strip_prefix("/").unwrap_or(path)));
        let trusted = Trusted::of(root, custom_under_root.as_deref());
        Self { root: root.to_owned(), places, custom_dir, trusted }
    }

    /// The users and groups who may change the configuration.
    pub(super) fn trusted(&self) -> Trusted {
        self.trusted
    }

    pub(super) fn under_root(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// A snapshot of the files and directories, by which a later change is detected.
    pub(super) fn fingerprint(&self) -> SourceStamps {
        let (mut directories, mut files) = (Vec::new(), Vec::new());
        for place in &self.places {
            match place {
                Place::File(path) => files.push(self.under_root(path)),
                Place::Directory(path) => directories.push(self.under_root(path)),
            }
        }
        SourceStamps::read(directories, files)
    }

    fn directories(&self) -> BTreeSet<PathBuf> {
        let directory_of = |place: &Place| match place {
            Place::File(path) => path.parent().map(Path::to_owned),
            Place::Directory(path) => Some(path.clone()),
        };
        self.places.iter().filter_map(directory_of).collect()
    }

    /// The problems of the directories: one that was named but does not exist, and those in which others can
    /// put files.
    fn check_directories(&self, stamps: &mut SourceStamps) -> Vec<ConfigError> {
        let mut doubts = Vec::new();
        if let Some((custom_dir, place)) = &self.custom_dir {
            stamps.watch(&self.under_root(custom_dir));
            let directory = fs::known_directory(&self.under_root(custom_dir));
            if directory.assume_absent("an unreadable directory is reported like a missing one").is_none() {
                doubts.push(ConfigError::NoDirectory { place: place.clone(), path: custom_dir.clone() });
            }
        }
        for path in self.directories() {
            let rooted_path = self.under_root(&path);
            let metadata = fs::known_metadata(&rooted_path).assume_absent("listing the directory fails, too");
            let Some(metadata) = metadata else { continue };
            // A container's configuration is often a volume that everybody could write to, and that is
            // mounted read-only.
            if os::is_read_only(&rooted_path) {
                continue;
            }
            if let Some(insecure) = self.trusted.check(&metadata) {
                stamps.watch(&rooted_path);
                let what = format!("the directory {}", path.display());
                let mode = metadata.mode();
                doubts.push(ConfigError::InsecurePermissions { what, path, mode, wanted: 0o755, insecure });
            }
        }
        doubts
    }

    /// The files to read in order of precedence, named as they are without the root. A file in a later
    /// directory replaces the one of the same name in an earlier directory.
    fn files(&self, problems: &mut Vec<ConfigError>) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut taken_names = BTreeSet::new();
        // Go from the last place to the first, so that the file that wins is the first to take its name.
        for place in self.places.iter().rev() {
            match place {
                Place::File(path) => files.push(path.clone()),
                Place::Directory(directory) => match fs::known_names(&self.under_root(directory)) {
                    Known::Absent => {}
                    Known::Unknown(unread) => problems.push(ConfigError::Unreadable {
                        path: directory.clone(),
                        source: io::Error::other(unread.cause),
                    }),
                    Known::Yes(names) => {
                        for name in names.into_iter().rev() {
                            let is_read = is_drop_in(Path::new(&name)) && name != RETIRED_DROP_IN;
                            if is_read && !taken_names.contains(&name) {
                                files.push(directory.join(&name));
                                taken_names.insert(name);
                            }
                        }
                    }
                },
            }
        }
        files.reverse();
        files
    }

    /// Files that hold settings and are not read, because of their names.
    fn find_misnamed_files(&self, stamps: &mut SourceStamps) -> Vec<ConfigError> {
        let mut found = Vec::new();
        for place in &self.places {
            // Beside a missing `muster.toml`, only `muster.*` can be meant. Among drop-ins, any name can.
            let (directory, required_stem) = match place {
                Place::File(path) if fs::known_there(&self.under_root(path)).is_absent() => {
                    (path.parent(), Some("muster"))
                }
                Place::File(_) => continue,
                Place::Directory(path) => (Some(path.as_path()), None),
            };
            let Some(directory) = directory else { continue };
            let names = fs::known_names(&self.under_root(directory))
                .assume_absent("in an unreadable directory, misnamed files go unreported")
                .unwrap_or_default();
            let has_stem = |name: &&String| {
                required_stem.is_none_or(|required| stem(name).eq_ignore_ascii_case(required))
            };
            for name in names.iter().filter(has_stem) {
                let Some(fixed) = correct_file_name(name).filter(|fixed| !names.contains(fixed)) else {
                    continue;
                };
                let path = directory.join(name);
                let rooted_path = self.under_root(&path);
                stamps.watch(&rooted_path);
                let Ok(Some(text)) = text::read(&rooted_path, text::MAX_TEXT_BYTES) else { continue };
                // A note for people, or another program's file, sets nothing.
                if fragment::parse(&path, &text).is_ok_and(|fragment| !fragment.is_empty()) {
                    found.push(ConfigError::Misnamed { to: directory.join(fixed), path });
                }
            }
        }
        found
    }

    /// Reads the kernel's command line. It is empty in a container, where it is the host's, and without
    /// `/proc`.
    fn command_line(&self) -> Result<CommandLine, ConfigError> {
        let path = self.under_root(Path::new(kernel::COMMAND_LINE));
        // Fail if it is unknown whether this is a container: a wrong guess would drop this machine's settings, or
        // take those of its host.
        let container = fs::known_there(&self.under_root(Path::new(kernel::CONTAINER))).into_result();
        let container = container.map_err(|unread| ConfigError::Unreadable {
            path: kernel::CONTAINER.into(),
            source: io::Error::other(unread.cause),
        })?;
        if container.is_some() {
            return Ok(CommandLine::default());
        }
        match fs::read(&path) {
            // Invalid UTF-8 belongs to some other parameter.
            Ok(bytes) => Ok(CommandLine::parse(&String::from_utf8_lossy(&bytes.unwrap_or_default()))),
            Err(error) => Err(ConfigError::Unreadable {
                path: kernel::COMMAND_LINE.into(),
                source: io::Error::new(error.io().kind(), error.io().to_string()),
            }),
        }
    }

    /// Merges everything that is set over the defaults, and collects the problems.
    pub(super) fn merge(&self, env: &Env, flags: &Flags, stamps: &mut SourceStamps) -> SourceValues {
        let mut values = SourceValues { doubts: self.check_directories(stamps), ..SourceValues::default() };
        values.doubts.extend(self.find_misnamed_files(stamps));
        for path in self.files(&mut values.problems) {
            self.apply_file(path, &mut values);
        }
        match self.command_line() {
            Ok(line) => {
                values.problems.extend(line.problems);
                for (key, value, origin) in line.values {
                    values.local.set(key, value, origin);
                }
            }
            Err(problem) => values.problems.push(problem),
        }
        apply_environment(&mut values, env);
        for (key, value) in flags.values() {
            values.local.set(key, value, SetBy::Flag(key.flag()));
        }
        revision::read(self, env, &mut values, stamps);
        values
    }

    /// Merges one file into `values`. A link to /dev/null reads as an empty file, so it masks an earlier file.
    fn apply_file(&self, path: PathBuf, values: &mut SourceValues) {
        let SourceValues { local, problems, doubts, .. } = values;
        let rooted_path = self.under_root(&path);
        let read = text::read_if(&rooted_path, text::MAX_TEXT_BYTES, |metadata| {
            if metadata.is_file()
                && let Some(insecure) = self.trusted.check(metadata)
            {
                let what = format!("the configuration {}", path.display());
                let mode = metadata.mode();
                let path = path.clone();
                doubts.push(ConfigError::InsecurePermissions { what, path, mode, wanted: 0o644, insecure });
            }
            true // Read the file whatever its permissions are.
        });

        match read {
            Ok(Some(text)) => match fragment::parse(&path, &text) {
                Ok(fragment) => local.apply_file(&path, fragment),
                Err(problem) => problems.push(problem),
            },
            Ok(None) => {
                let link = fs::known_link(&rooted_path);
                if let Some(target) = link.assume_absent("without a link, the file is simply missing") {
                    doubts.push(ConfigError::DeadLink { path, target });
                }
            }
            Err(source) => problems.push(ConfigError::Unreadable { path, source }),
        }
    }
}

fn stem(name: &str) -> &str {
    name.split('.').next().unwrap_or_default()
}

/// The corrected name of a file that was probably meant to be read: `10-a.conf`, `10-a.toml.txt`,
/// `10-a.TOML`. Backups and disabled files (`.bak`, `.off`) do not count.
fn correct_file_name(name: &str) -> Option<String> {
    const LIKELY_ENDINGS: [&str; 6] = [".toml.txt", ".toml", ".conf", ".cfg", ".ini", ".txt"];
    let lower = name.to_ascii_lowercase();
    let ending = LIKELY_ENDINGS.iter().find(|ending| lower.ends_with(*ending))?;
    let correct_name = format!("{}.toml", name.get(..name.len() - ending.len())?);
    (!name.starts_with('.') && correct_name != name).then_some(correct_name)
}

/// The files that the kernel's command line names for fetching before the configuration is read. Errors in
/// the line are reported when the configuration is read.
pub fn to_fetch(root: &Path) -> Vec<ToFetch> {
    let line = Places::of(root, &Env::default(), &Flags::default()).command_line();
    line.map(|line| ToFetch::of(&line)).unwrap_or_default()
}

/// Applies the `MUSTER_*` environment variables over the values from the files.
fn apply_environment(values: &mut SourceValues, env: &Env) {
    let SourceValues { local, problems, notes, .. } = values;
    let wrong_kind = |name: &str, wanted: &str, found: &str| ConfigError::Kind {
        place: SetBy::Environment(name.to_owned()),
        key: name.to_owned(),
        wanted: wanted.to_owned(),
        found: found.to_owned(),
    };
    for name in &env.non_utf8_names {
        problems.push(wrong_kind(name, "UTF-8", "other bytes"));
    }
    for (name, text) in &env.variables {
        if OTHER_VARIABLES.contains(&name.as_str()) {
            continue;
        }
        let place = SetBy::Environment(name.clone());
        let Some(&key) = Key::ALL.iter().find(|key| key.variable() == *name) else {
            problems.push(unknown_variable(name, place));
            continue;
        };
        // An empty variable was left unfilled, so it does not override a file. It can only empty a default list.
        let is_empty = text.trim().is_empty();
        let is_default_list = key.kind() == ValueKind::List && local.origin(key) == SetBy::Default;
        if is_empty && !is_default_list {
            notes.push(format!("the environment variable {name} is empty, and counts as not set"));
            continue;
        }
        match key.kind() {
            ValueKind::Text => local.set(key, Value::Text(text.clone()), place),
            ValueKind::Whole => match text.trim().parse() {
                Ok(number) => local.set(key, Value::Whole(number), place),
                Err(_) => problems.push(wrong_kind(name, key.kind().describe(), "other characters")),
            },
            ValueKind::List => local.set(key, Value::parse_list(text), place),
            ValueKind::WholeOrList => local.set(key, Value::parse_number_or_list(text), place),
            ValueKind::Table => {
                problems.push(wrong_kind(name, "a section in a file", "an environment variable"))
            }
        }
    }
}

fn unknown_variable(name: &str, place: SetBy) -> ConfigError {
    let plain = name.trim_start_matches("MUSTER_").to_ascii_lowercase().replace('_', "-");
    let dotted = match plain.split_once('-') {
        Some((section, rest)) if Key::is_section(section) => format!("{section}.{rest}"),
        _ => plain.clone(),
    };
    if let Some(hint) = inline_secret(&dotted) {
        return ConfigError::InlineSecret { place, key: name.to_owned(), hint };
    }

    const MAX_EDITS: usize = 4;
    let edits = |candidate: &String| strsim::damerau_levenshtein(candidate, name);
    let nearest_key = Key::nearest(&plain).and_then(Key::named).map(Key::variable);
    let candidates = OTHER_VARIABLES.map(str::to_owned).into_iter().chain(nearest_key);
    let hint = match candidates.min_by_key(edits) {
        Some(nearest) if edits(&nearest) <= MAX_EDITS => format!("did you mean `{nearest}`?"),
        _ => unknown_hint(&dotted),
    };
    ConfigError::UnknownKey { place, key: name.to_owned(), hint }
}
