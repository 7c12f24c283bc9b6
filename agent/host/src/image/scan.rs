//! Scans a machine image for files that its copies must not share, as listed in the table `ROWS`. It only reads.
//! Verifying reports the violations, and sealing (cleaning the image) also performs their actions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context;
use muster_config::sources::inherited;
use muster_k3s::config::config_file::MARK;
use muster_k3s::config::permanent;

use crate::image::rows::{Class, ImageRow, K3S_STAYS, PathPattern, ROWS};
use crate::image::secrets::{self, ConfiguredPaths};
use crate::image::{EntryKind, ImageMounts, ImageTree, TreeEntry, TreeError};

/// Largest file that is searched for the text of a token.
const TOKEN_SEARCH_BYTES: u64 = 4 << 20;
/// The most bytes that are read from a file whose whole content is compared, such as the machine ID.
const SMALL_FILE_BYTES: u64 = 64 << 10;
/// Top-level directories that are not searched for tokens, except for the paths in the second list.
const NOT_SEARCHED: [&str; 8] = ["usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32", "lost+found"];
const SEARCHED_IN_USR: [&str; 2] = ["/usr/local", "/usr/lib/muster"];
const DEPTH_LIMIT: usize = 64;
const CONFIG_FILE: &str = "/etc/muster/muster.toml";
const CONFIG_DIRS: [&str; 3] = ["/usr/lib/muster/conf.d", "/etc/muster/conf.d", "/run/muster/conf.d"];
/// The files in Muster's state directory, in addition to the ledger and the cluster's settings.
const STATE_FILES: [&str; 6] =
    ["lock", "token", "annul.json", "host.lock", permanent::FILE.name, inherited::FILE.name];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SealAction {
    /// It is removed, with everything in it.
    Remove,
    /// A file with this text takes its place.
    ReplaceWith(&'static str),
    /// The path is only reported, with this text, because an operator must act.
    Report(&'static str),
}

/// One path that violates a row of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub row: &'static ImageRow,
    /// The path within the image.
    pub path: PathBuf,
    pub act: SealAction,
}

/// A path that could not be read, so the image is not known to be clean.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UninspectedPath {
    pub row: &'static ImageRow,
    /// The path within the image.
    pub path: PathBuf,
    /// The cause and the advice.
    pub cause: String,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// In the order of the table.
    pub violations: Vec<Violation>,
    pub uninspected: Vec<UninspectedPath>,
}

#[derive(Debug, Default)]
pub struct ScanOptions<'a> {
    /// Rows that are not scanned, from `--keep`.
    pub keep: &'a [&'static ImageRow],
    /// A secret that must not be anywhere in the image.
    pub secret: Option<&'a [u8]>,
    /// Whether the tree is the running machine's root. Files under a volatile mount (such as a tmpfs) then cannot be
    /// seen, which is not an error.
    pub is_running_root: bool,
}

pub fn scan_image(tree: &ImageTree, mounts: &ImageMounts, options: &ScanOptions) -> Scan {
    let mut scanner = Scanner {
        tree,
        mounts,
        options,
        row: &ROWS[0],
        found: Scan::default(),
        configured: ConfiguredPaths::default(),
        allowed_paths: resolve_allowed_paths(tree),
    };
    scanner.read_configuration();
    for row in ROWS.iter().filter(|row| !options.keep.iter().any(|skipped| skipped.name == row.name)) {
        scanner.row = row;
        for pattern in row.patterns {
            scanner.check_pattern(pattern);
        }
    }
    scanner.found
}

/// The resolved paths that some row allows to stay. No other row may remove them when it gets there through a
/// link.
fn resolve_allowed_paths(tree: &ImageTree) -> Vec<PathBuf> {
    let mut allowed_paths = Vec::new();
    for pattern in ROWS.iter().flat_map(|row| row.patterns) {
        if let PathPattern::EmptyExcept(directory, stays) = pattern {
            allowed_paths.extend(
                stays.iter().filter_map(|stay| resolve_parent(tree, &Path::new(directory).join(stay))),
            );
        }
    }
    allowed_paths
}

/// Follows all links of a path, except its last component.
fn resolve_parent(tree: &ImageTree, path: &Path) -> Option<PathBuf> {
    Some(tree.canonicalize(path.parent()?).ok()??.join(path.file_name()?))
}

/// If one of its methods cannot read a path, it records that path as uninspected, and goes on as if it were absent.
struct Scanner<'a> {
    tree: &'a ImageTree,
    mounts: &'a ImageMounts,
    options: &'a ScanOptions<'a>,
    /// The row that is being checked. Everything that is found is recorded under it.
    row: &'static ImageRow,
    found: Scan,
    configured: ConfiguredPaths,
    allowed_paths: Vec<PathBuf>,
}

impl Scanner<'_> {
    fn add_violation(&mut self, path: PathBuf, act: SealAction) {
        // Do not report a path inside one that is removed anyway.
        let covers = |other: &Violation| other.act == SealAction::Remove && path.starts_with(&other.path);
        if !self.found.violations.iter().any(covers) {
            self.found.violations.push(Violation { row: self.row, path, act });
        }
    }

    fn add_uninspected(&mut self, path: &Path, cause: String) {
        self.found.uninspected.push(UninspectedPath { row: self.row, path: path.to_owned(), cause });
    }

    /// Returns the value, or records the path as uninspected.
    fn note_failure<T>(&mut self, path: &Path, outcome: Result<Option<T>, TreeError>) -> Option<T> {
        match outcome {
            Ok(value) => value,
            Err(error) => {
                self.add_uninspected(path, format!("{error}: {}", error.source));
                None
            }
        }
    }

    fn kind(&mut self, path: &Path) -> Option<EntryKind> {
        self.note_failure(path, self.tree.kind(path))
    }

    fn list_entries(&mut self, path: &Path) -> Vec<TreeEntry> {
        self.note_failure(path, self.tree.list_entries(path)).unwrap_or_default()
    }

    /// Whether a volatile mount hides the path. If so, it is also recorded as uninspected, unless the image is the
    /// running machine.
    fn note_if_hidden(&mut self, path: &Path) -> bool {
        if !self.mounts.is_on_volatile_mount(path) {
            return false;
        }
        if !self.options.is_running_root {
            let cause = "a temporary file system is mounted over it; unmount it and verify again".to_owned();
            self.add_uninspected(path, cause);
        }
        true
    }

    /// Reads the image's configuration. This runs while `row` is the first row, that of tokens, so a file that cannot
    /// be read is reported under that row.
    fn read_configuration(&mut self) {
        let mut files = vec![PathBuf::from(CONFIG_FILE)];
        for directory in CONFIG_DIRS.map(Path::new) {
            let entries = self.list_entries(directory);
            files.extend(entries.into_iter().map(|entry| directory.join(entry.name)));
        }
        for file in files.iter().filter(|file| file.extension().is_some_and(|end| end == "toml")) {
            let Some(bytes) = self.note_failure(file, self.tree.read(file, TOKEN_SEARCH_BYTES)) else {
                continue;
            };
            let text = std::str::from_utf8(&bytes).context("it is not UTF-8");
            if let Err(cause) = text.and_then(|text| self.configured.add(text)) {
                self.add_uninspected(
                    file,
                    format!("it is not TOML, so Muster cannot tell where its token is: {cause}"),
                );
            }
        }
    }

    fn check_pattern(&mut self, pattern: &PathPattern) {
        match *pattern {
            PathPattern::Absent(glob) => {
                for path in self.expand_pattern(glob) {
                    self.require_absent(path);
                }
            }
            PathPattern::EmptyExcept(path, stays) => {
                self.require_only(Path::new(path), /* prefix: */ "", stays)
            }
            PathPattern::NoFiles(path) => self.require_no_files(Path::new(path), /* depth: */ 0),
            PathPattern::Blank(path) => self.require_blank(Path::new(path)),
            PathPattern::LinkTo(path, target) => self.check_link(Path::new(path), Path::new(target)),
            PathPattern::Regenerated(path, text, unit_file) => {
                self.check_regenerated(Path::new(path), text, Path::new(unit_file))
            }
            PathPattern::K3sSettings(path) => self.check_k3s_settings(Path::new(path)),
            PathPattern::NoLogin(path) => {
                let path = Path::new(path);
                if self.file_matches(path, secrets::login_in) {
                    self.require_absent(path.to_owned());
                }
            }
            PathPattern::ConfiguredTokens => self.check_configured_tokens(),
            PathPattern::ConfiguredState => self.check_configured_state(),
            PathPattern::TokenText => self.search_for_tokens(),
        }
    }

    /// Every path of the image that a pattern matches. Its last component may be anything, links included.
    fn expand_pattern(&mut self, pattern: &'static str) -> Vec<PathBuf> {
        let mut paths = vec![PathBuf::from("/")];
        for part in pattern.split('/').filter(|part| !part.is_empty()) {
            let Some((before, after)) = part.split_once('*') else {
                paths.iter_mut().for_each(|path| path.push(part));
                continue;
            };
            let mut next = Vec::new();
            for directory in paths {
                for entry in self.list_entries(&directory) {
                    let name = entry.name.as_encoded_bytes();
                    let fits = name.len() >= before.len() + after.len()
                        && name.starts_with(before.as_bytes())
                        && name.ends_with(after.as_bytes());
                    if fits {
                        next.push(directory.join(&entry.name));
                    }
                }
            }
            paths = next;
        }
        paths
    }

    fn require_absent(&mut self, path: PathBuf) {
        if self.note_if_hidden(&path) {
            return;
        }
        let Some(kind) = self.kind(&path) else { return };
        if kind == EntryKind::Link && self.row.class != Class::Trace {
            self.add_link_violation(path, SealAction::Remove);
        } else {
            self.add_violation(path, SealAction::Remove);
        }
    }

    /// Records a link that must go, and checks its target, which would otherwise stay in the image.
    fn add_link_violation(&mut self, link: PathBuf, act: SealAction) {
        if let Some(target) = self.note_failure(&link, self.tree.canonicalize(&link)) {
            let is_beside_link = link.parent().is_some_and(|parent| target.starts_with(parent));
            let is_secret_or_identity = matches!(self.row.class, Class::Secret | Class::Identity);
            match self.kind(&target) {
                // The file is the secret or identity itself, so it is removed before the link that leads to it.
                Some(EntryKind::File) if is_secret_or_identity && !self.note_if_hidden(&target) => {
                    self.add_violation(target, SealAction::Remove);
                }
                // A directory elsewhere may hold anything, so it is left to the operator. The link stays too, because
                // the next scan would find nothing without it.
                Some(EntryKind::Directory) if !is_beside_link => {
                    self.add_violation(
                        link,
                        SealAction::Report("a link to a directory elsewhere: remove both"),
                    );
                    return;
                }
                _ => {}
            }
        }
        self.add_violation(link, act);
    }

    fn is_allowed(&self, path: &Path) -> bool {
        resolve_parent(self.tree, path).is_some_and(|real| self.allowed_paths.contains(&real))
    }

    fn contains_allowed(&self, directory: &Path) -> bool {
        resolve_parent(self.tree, directory)
            .is_some_and(|real| self.allowed_paths.iter().any(|allowed| allowed.starts_with(&real)))
    }

    /// Checks a directory that may contain only `stays`, which are relative paths such as `agent/images`. `prefix` is
    /// the part of such a path that leads to this directory, such as `agent`. It is empty at the top.
    fn require_only(&mut self, path: &Path, prefix: &str, stays: &[&str]) {
        if self.note_if_hidden(path) {
            return;
        }
        for entry in self.list_entries(path) {
            let name = entry.name.to_string_lossy();
            let relative = if prefix.is_empty() { name.into_owned() } else { format!("{prefix}/{name}") };
            let child = path.join(&entry.name);
            if stays.contains(&relative.as_str()) || self.is_allowed(&child) {
                continue;
            }
            let leads_to_allowed = stays
                .iter()
                .any(|stay| stay.strip_prefix(relative.as_str()).is_some_and(|rest| rest.starts_with('/')));
            if entry.kind == EntryKind::Directory && (leads_to_allowed || self.contains_allowed(&child)) {
                self.require_only(&child, &relative, stays);
            } else {
                self.require_absent(child);
            }
        }
    }

    /// Checks k3s's configuration directory. An operator's own settings may stay, as long as they hold no secret.
    fn check_k3s_settings(&mut self, path: &Path) {
        let Some(kind) = self.kind(path) else { return };
        if kind != EntryKind::Directory {
            self.require_absent(path.to_owned());
            return;
        }
        if self.note_if_hidden(path) {
            return;
        }
        for entry in self.list_entries(path) {
            let child = path.join(&entry.name);
            let is_directory = entry.kind == EntryKind::Directory;
            // The row `registry-login` checks this file.
            if entry.name == "registries.yaml" && !is_directory {
                continue;
            }
            if entry.name == "config.yaml.d" && is_directory {
                for drop_in in self.list_entries(&child) {
                    self.require_file_without_secret(child.join(&drop_in.name), drop_in.kind);
                }
                continue;
            }
            let is_operators_config = match entry.name.to_str() {
                Some("config.user.yaml") => true,
                // The config.yaml that Muster writes begins with `MARK`.
                Some("config.yaml") => !self.file_matches(&child, |bytes| bytes.starts_with(MARK.as_bytes())),
                _ => false,
            };
            let is_named_by_configuration =
                self.configured.paths.iter().any(|path| path_in_image(path) == child);
            if is_operators_config || is_named_by_configuration {
                self.require_file_without_secret(child, entry.kind);
            } else {
                self.require_absent(child);
            }
        }
    }

    fn require_file_without_secret(&mut self, path: PathBuf, kind: EntryKind) {
        if kind != EntryKind::File || self.file_matches(&path, secrets::k3s_secret_in) {
            self.require_absent(path);
        }
    }

    /// Whether a file matches. One that cannot be read is reported, and stays.
    fn file_matches(&mut self, path: &Path, test: fn(&[u8]) -> bool) -> bool {
        self.note_failure(path, self.tree.read(path, TOKEN_SEARCH_BYTES)).is_some_and(|bytes| test(&bytes))
    }

    fn require_no_files(&mut self, path: &Path, depth: usize) {
        if self.note_if_hidden(path) {
            return;
        }
        if depth > DEPTH_LIMIT {
            self.add_uninspected(
                path,
                format!("it lies more than {DEPTH_LIMIT} directories deep; remove it"),
            );
            return;
        }
        for entry in self.list_entries(path) {
            let child = path.join(&entry.name);
            match entry.kind {
                _ if self.is_allowed(&child) => {}
                EntryKind::Directory => self.require_no_files(&child, depth + 1),
                EntryKind::Link => {}
                EntryKind::File | EntryKind::Other => self.add_violation(child, SealAction::Remove),
            }
        }
    }

    /// Checks a file that must be empty, like the machine ID.
    fn require_blank(&mut self, path: &Path) {
        // systemd follows a link there, so its target counts.
        let Some(real) = self.note_failure(path, self.tree.canonicalize(path)) else { return };
        if self.note_if_hidden(&real) {
            return;
        }
        // If the link leads to a file into which another row writes a text, the two rows would overwrite each other
        // forever. So replace the link itself with an empty file.
        if self.is_regenerated(&real) {
            self.add_violation(path.to_owned(), SealAction::ReplaceWith(""));
            return;
        }
        let Some(kind) = self.kind(&real) else { return };
        if kind != EntryKind::File {
            self.add_uninspected(&real, "it is not a regular file; put an empty one there".to_owned());
            return;
        }
        let Some(bytes) = self.note_failure(&real, self.tree.read(&real, SMALL_FILE_BYTES)) else { return };
        if !matches!(bytes.as_slice(), b"" | b"uninitialized" | b"uninitialized\n") {
            self.add_violation(real, SealAction::ReplaceWith(""));
        }
    }

    /// Whether some row writes its own text to this file. A row whose path cannot be resolved reports that
    /// itself.
    fn is_regenerated(&self, real: &Path) -> bool {
        ROWS.iter().flat_map(|row| row.patterns).any(|pattern| match pattern {
            PathPattern::Regenerated(path, ..) => {
                self.tree.canonicalize(Path::new(path)).is_ok_and(|file| file.as_deref() == Some(real))
            }
            _ => false,
        })
    }

    /// Checks a path that may only be a link to `target`.
    fn check_link(&mut self, path: &Path, target: &Path) {
        let Some(kind) = self.kind(path) else { return };
        if kind == EntryKind::Link {
            let real = self.note_failure(path, self.tree.canonicalize(path));
            let real_target = self.tree.canonicalize(target).ok().flatten();
            let resolves_to_target = real.is_some() && real == real_target;
            // If the target does not exist, only the text of the link can be compared.
            let names_target = self.tree.target(path).ok().flatten().as_deref() == Some(target);
            if resolves_to_target || names_target {
                return;
            }
        }
        self.require_absent(path.to_owned());
    }

    /// Checks a file that must be absent if the image has `unit_file` to regenerate it, and else have exactly `text`.
    fn check_regenerated(&mut self, path: &Path, text: &'static str, unit_file: &Path) {
        let Some(kind) = self.kind(path) else { return };
        if self.kind(unit_file).is_some() {
            self.require_absent(path.to_owned());
            return;
        }
        let replace = SealAction::ReplaceWith(text);
        match kind {
            EntryKind::File => {
                let content = self.note_failure(path, self.tree.read(path, SMALL_FILE_BYTES));
                if content.as_deref() != Some(text.as_bytes()) {
                    self.add_violation(path.to_owned(), replace);
                }
            }
            EntryKind::Link => self.add_link_violation(path.to_owned(), replace),
            EntryKind::Other => self.add_violation(path.to_owned(), replace),
            EntryKind::Directory => self.add_violation(path.to_owned(), SealAction::Remove),
        }
    }

    fn check_configured_tokens(&mut self) {
        for path in self.configured.tokens.clone() {
            let path = path_in_image(&path);
            // Skip directories, so that an image's configuration cannot have a whole tree removed as a "token".
            if matches!(self.kind(&path), Some(EntryKind::File | EntryKind::Link | EntryKind::Other)) {
                self.require_absent(path);
            }
        }
    }

    fn check_configured_state(&mut self) {
        for path in self.configured.state_dirs.clone() {
            // Remove only known names, so that an image whose configuration names `/etc` does not have its
            // `/etc` emptied.
            let state = path_in_image(&path);
            for entry in self.list_entries(&state) {
                let name = entry.name.to_string_lossy();
                if name.starts_with("ledger.json")
                    || name.starts_with("revision")
                    || STATE_FILES.contains(&&*name)
                {
                    self.require_absent(state.join(&entry.name));
                }
            }
        }
        for path in self.configured.data_dirs.clone() {
            let data = path_in_image(&path);
            for part in ["server", "agent"] {
                self.require_only(&data.join(part), part, K3S_STAYS);
            }
        }
    }

    /// Walks the image, and searches its files for tokens and for the secret of `--secret-file`.
    fn search_for_tokens(&mut self) {
        // Each directory that is still to be searched, with its depth.
        let mut todo: BTreeMap<PathBuf, usize> =
            SEARCHED_IN_USR.iter().chain(&["/"]).map(|path| (PathBuf::from(path), 0)).collect();
        let mut visited: BTreeSet<PathBuf> = BTreeSet::new();
        while let Some((directory, depth)) = todo.pop_first() {
            if self.mounts.is_on_volatile_mount(&directory) || !visited.insert(directory.clone()) {
                continue;
            }
            if depth > DEPTH_LIMIT {
                self.add_uninspected(
                    &directory,
                    format!("it lies more than {DEPTH_LIMIT} directories deep; remove it"),
                );
                continue;
            }
            for entry in self.list_entries(&directory) {
                let child = directory.join(&entry.name);
                let is_system_directory =
                    directory == Path::new("/") && NOT_SEARCHED.iter().any(|name| entry.name == *name);
                match entry.kind {
                    // With a known secret the whole image is searched.
                    EntryKind::Directory if !is_system_directory || self.options.secret.is_some() => {
                        todo.insert(child, depth + 1);
                    }
                    EntryKind::File if entry.size > 0 => self.search_file(&child, entry.size),
                    _ => {}
                }
            }
        }
    }

    fn search_file(&mut self, path: &Path, size: u64) {
        if let Some(secret) = self.options.secret
            && self.file_contains(path, secret)
        {
            self.add_violation(path.to_owned(), SealAction::Report("the secret of --secret-file: remove it"));
            return;
        }
        // Tokens are not searched for in most of `/usr`, nor in large files such as k3s's binaries and images.
        let is_system_file =
            path.starts_with("/usr") && !SEARCHED_IN_USR.iter().any(|dir| path.starts_with(dir));
        if is_system_file || size > TOKEN_SEARCH_BYTES {
            return;
        }
        let Some(bytes) = self.note_failure(path, self.tree.read(path, TOKEN_SEARCH_BYTES)) else { return };
        if let Some(kind_of_token) = secrets::token_in(&bytes) {
            self.add_violation(path.to_owned(), SealAction::Report(kind_of_token));
        }
    }

    /// Whether a file of any size contains the secret.
    fn file_contains(&mut self, path: &Path, secret: &[u8]) -> bool {
        let Some(file) = self.note_failure(path, self.tree.file(path)) else { return false };
        let outcome = secrets::stream_holds(file, secret).map_err(|source| TreeError::read(path, source));
        self.note_failure(path, outcome.map(Some)) == Some(true)
    }
}

/// A configured path as an absolute path inside the image. The kernel resolves `..` within the image.
fn path_in_image(path: &str) -> PathBuf {
    Path::new("/").join(path.trim_start_matches('/'))
}
