//! Seals a machine image, and verifies that it is sealed. Sealing removes the secrets, identities and k3s data
//! that copies of the image must not share. Each "row" of `ROWS` describes one kind of such files.
//!
//! ```text
//! ROWS (data) --> scan (read only) --> violations --+--> verify: findings, and nothing is changed
//!                      ^                            |
//!                      +---- scan again <--- seal --+ (one action for each violation, the worst first)
//! ```
//!
//! No marker records that an image was sealed: only its content counts, each time. So an interrupted seal is
//! noticed, and the next one continues where it ended. An image is untrusted: [`ImageTree`] resolves every
//! path of it within its root.

mod live;
mod mounts;
mod render;
mod rows;
mod scan;
pub mod secrets;
mod tree;

use std::path::{Path, PathBuf};

use muster_core::types::chain;
use muster_sys::edge::fs;
use serde::Serialize;

pub use self::live::{RunningProcess, list_processes, refusal};
pub use self::mounts::ImageMounts;
pub use self::render::{render_sealed, render_verified};
pub use self::rows::{Class, ImageRow, PathPattern, ROWS, document_table};
pub use self::scan::{Scan, ScanOptions, SealAction, UninspectedPath, Violation, scan_image};
pub use self::tree::{EntryKind, ImageTree, TreeEntry, TreeError};

/// The most scans in one sealing.
const SCAN_LIMIT: usize = 16;

/// An image that cannot be judged or must not be sealed. Nothing was changed, unless the error states
/// otherwise.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Its files cannot be reached.
    #[error("{0}")]
    Tree(#[from] TreeError),
    /// A file of the building machine cannot be read.
    #[error(
        "cannot read {what}, so Muster cannot tell what is mounted or running in the tree; nothing was changed"
    )]
    Machine {
        what: &'static str,
        #[source]
        source: std::io::Error,
    },
    /// A directory of this machine is mounted in the tree.
    #[error("{} in the tree is also mounted elsewhere on this machine: unmount it and try again, nothing was changed", path.display())]
    Shared {
        /// The path within the tree.
        path: PathBuf,
    },
    /// The tree is in use, or is this machine's. The text has the reason and the advice.
    #[error("{0}")]
    Refused(String),
    /// `--keep` names a row that cannot be kept, or does not exist.
    #[error("--keep {name}: {reason}")]
    Keep { name: String, reason: String },
    /// The file with the secret to search for contains none.
    #[error("--secret-file {}: {reason}", path.display())]
    Secret { path: PathBuf, reason: String },
}

#[derive(Debug, Clone, Default)]
pub struct ImageOptions {
    /// The image's root.
    pub root: PathBuf,
    /// The names of the rows whose files may stay in the image.
    pub keep: Vec<String>,
    /// A file with a secret that must not be in the image.
    pub secret_file: Option<PathBuf>,
    /// Allows sealing the running machine's root.
    pub this_machine: bool,
}

/// One problem in an image. `what` describes it, and `next` is the advice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ImageFinding {
    pub row: &'static str,
    pub class: Class,
    /// The path within the image, or the first of several.
    pub path: PathBuf,
    /// How many more paths of the row there are.
    pub more: usize,
    pub what: String,
    pub next: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verified {
    /// The image's root.
    pub root: PathBuf,
    /// Empty if the image may be copied.
    pub findings: Vec<ImageFinding>,
    /// Rows that were left out.
    pub kept: Vec<&'static str>,
    /// Mounts in the tree that are not part of the image and were not scanned.
    pub volatile: Vec<PathBuf>,
}

/// The changes that sealing made, and the findings that remain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SealReport {
    /// Removed or replaced, in this order.
    pub done: Vec<SealedPath>,
    /// The result of verifying the image afterwards.
    pub verified: Verified,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SealedPath {
    pub row: &'static str,
    /// The path within the image.
    pub path: PathBuf,
    /// `removed` or `replaced`.
    pub what: &'static str,
}

/// A path that sealing could not remove or replace.
struct FailedChange {
    path: PathBuf,
    cause: String,
}

#[derive(Debug)]
struct OpenImage {
    tree: ImageTree,
    mounts: ImageMounts,
    keep: Vec<&'static ImageRow>,
    secret: Option<Vec<u8>>,
    is_running_root: bool,
}

impl OpenImage {
    fn of(options: &ImageOptions) -> Result<Self, ImageError> {
        let keep = options.keep.iter().map(|name| find_row_to_keep(name)).collect::<Result<_, _>>()?;
        let secret = options.secret_file.as_deref().map(read_secret).transpose()?;
        let tree = ImageTree::open(&options.root)?;
        let is_running_root =
            tree.device_and_inode()? == ImageTree::open(Path::new("/"))?.device_and_inode()?;
        let root = if is_running_root { Path::new("/") } else { tree.root() };
        let mountinfo = "/proc/self/mountinfo";
        let unreadable =
            |kind: std::io::ErrorKind| ImageError::Machine { what: mountinfo, source: kind.into() };
        let text = fs::read(Path::new(mountinfo)).map_err(|error| unreadable(error.io().kind()))?;
        let text = text.ok_or_else(|| unreadable(std::io::ErrorKind::NotFound))?;
        let mounts = ImageMounts::beneath(&text, root);
        Ok(Self { tree, mounts, keep, secret, is_running_root })
    }

    fn scan(&self) -> Scan {
        let options = ScanOptions {
            keep: &self.keep,
            secret: self.secret.as_deref(),
            is_running_root: self.is_running_root,
        };
        scan_image(&self.tree, &self.mounts, &options)
    }

    /// Scans the image. A violation that is among the `failed` changes is reported with the cause of that failure.
    fn verify(&self, failed: &[FailedChange]) -> Verified {
        Verified {
            root: self.tree.root().to_owned(),
            findings: list_findings(&self.scan(), failed),
            kept: self.keep.iter().map(|row| row.name).collect(),
            volatile: self.mounts.volatile.clone(),
        }
    }
}

/// Checks an image and changes nothing.
pub fn verify(options: &ImageOptions) -> Result<Verified, ImageError> {
    Ok(OpenImage::of(options)?.verify(/* failed: */ &[]))
}

/// Removes everything that must not be copied, then verifies the image. A path that cannot be removed becomes
/// a finding and does not stop the rest.
///
/// # Errors
/// When the image cannot or must not be sealed. Nothing was changed then.
pub fn seal(options: &ImageOptions) -> Result<SealReport, ImageError> {
    seal_with_sync(options, ImageTree::sync)
}

/// `seal`, with a replaceable sync. One sync at the end is enough: if a power cut brings removed files back, the
/// next verification finds them.
fn seal_with_sync(
    options: &ImageOptions,
    sync: impl FnOnce(&ImageTree) -> Result<(), TreeError>,
) -> Result<SealReport, ImageError> {
    let opened = OpenImage::of(options)?;
    ensure_safe_to_seal(&opened, options)?;

    let (done, failed) = fix_violations(&opened);
    let synced = sync(&opened.tree);

    let mut verified = opened.verify(&failed);
    if let Err(error) = synced {
        verified.findings.push(ImageFinding {
            row: "sync",
            class: Class::Secret,
            path: PathBuf::from("/"),
            more: 0,
            what: chain(&error),
            next: "what was removed may come back after a power cut: fix the disk and seal again".to_owned(),
        });
    }
    Ok(SealReport { done, verified })
}

/// Fails if the running processes forbid sealing this tree, or if a part of it is also mounted elsewhere.
fn ensure_safe_to_seal(opened: &OpenImage, options: &ImageOptions) -> Result<(), ImageError> {
    let processes = list_processes(Path::new("/proc"), opened.tree.device_and_inode()?)
        .map_err(|source| ImageError::Machine { what: "/proc", source })?;
    if let Some(reason) =
        refusal(opened.is_running_root, options.this_machine, std::process::id(), &processes)
    {
        return Err(ImageError::Refused(reason));
    }
    if let Some(path) = opened.mounts.shared.first() {
        return Err(ImageError::Shared { path: path.clone() });
    }
    Ok(())
}

/// Scans the image and acts on each violation. Returns all changes made, and those that failed in the last scan.
fn fix_violations(opened: &OpenImage) -> (Vec<SealedPath>, Vec<FailedChange>) {
    let mut done = Vec::new();
    let mut failed = Vec::new();
    // Repeat until nothing changes, because one removal, such as that of a link to a directory, can enable
    // another.
    for _ in 0..SCAN_LIMIT {
        let before = done.len();
        failed.clear();
        for violation in opened.scan().violations {
            match perform(&opened.tree, &violation) {
                Ok(Some(change)) => done.push(change),
                Ok(None) => {}
                Err(error) => failed.push(FailedChange { path: violation.path, cause: chain(&error) }),
            }
        }
        if done.len() == before {
            break;
        }
    }
    (done, failed)
}

/// Removes or replaces a violation's path. `None` if the violation is only reported.
fn perform(tree: &ImageTree, violation: &Violation) -> Result<Option<SealedPath>, TreeError> {
    let what = match violation.act {
        SealAction::Remove => {
            tree.remove(&violation.path)?;
            "removed"
        }
        SealAction::ReplaceWith(text) => {
            // The empty file is the machine ID, which is world-readable. The iSCSI initiator name is not.
            tree.put(&violation.path, text, if text.is_empty() { 0o444 } else { 0o600 })?;
            "replaced"
        }
        SealAction::Report(_) => return Ok(None),
    };
    Ok(Some(SealedPath { row: violation.row.name, path: violation.path.clone(), what }))
}

/// The findings for a scan's violations and unreadable paths.
fn list_findings(scan: &Scan, failed: &[FailedChange]) -> Vec<ImageFinding> {
    let mut all: Vec<ImageFinding> = Vec::new();
    for violation in &scan.violations {
        let (what, next) = describe_violation(violation, failed);
        // Merge a row's identical findings.
        let same = |other: &&mut ImageFinding| {
            other.row == violation.row.name && other.what == what && other.next == next
        };
        match all.iter_mut().find(same) {
            Some(finding) => finding.more += 1,
            None => all.push(ImageFinding {
                row: violation.row.name,
                class: violation.row.class,
                path: violation.path.clone(),
                more: 0,
                what: what.to_owned(),
                next: next.to_owned(),
            }),
        }
    }
    all.extend(scan.uninspected.iter().map(|uninspected| ImageFinding {
        row: uninspected.row.name,
        class: uninspected.row.class,
        path: uninspected.path.clone(),
        more: 0,
        what: uninspected.cause.clone(),
        next: "Muster cannot check this: fix it, and verify again".to_owned(),
    }));
    all
}

/// The problem and the advice.
fn describe_violation<'a>(violation: &Violation, failed: &'a [FailedChange]) -> (&'a str, &'static str) {
    if let Some(failure) = failed.iter().find(|failure| failure.path == violation.path) {
        return (failure.cause.as_str(), "fix that and seal again");
    }
    let SealAction::Report(text) = violation.act else {
        return (violation.row.reason, "`muster image seal` removes it");
    };
    // The text has the form "problem: advice", unless it only names the kind of token that was found.
    match text.split_once(": ") {
        Some((problem, advice)) => (problem, advice),
        None => (text, "take it out. Anyone who has had the image has the token: make a new one"),
    }
}

fn find_row_to_keep(name: &str) -> Result<&'static ImageRow, ImageError> {
    let fail = |reason: String| ImageError::Keep { name: name.to_owned(), reason };
    let keepable: Vec<&str> = ROWS.iter().filter(|row| row.class.may_be_kept()).map(|row| row.name).collect();
    match ROWS.iter().find(|row| row.name == name) {
        Some(row) if row.class.may_be_kept() => Ok(row),
        Some(row) => Err(fail(format!(
            "a {} is never kept in an image; {} may be",
            row.class.word(),
            keepable.join(", ")
        ))),
        None => Err(fail(format!("there is no such row; {} may be kept", keepable.join(", ")))),
    }
}

fn read_secret(path: &Path) -> Result<Vec<u8>, ImageError> {
    let fail = |reason: &str| ImageError::Secret { path: path.to_owned(), reason: reason.to_owned() };
    let bytes = fs::read(path).map_err(|error| fail(&error.io().to_string()))?;
    let bytes = bytes.ok_or_else(|| fail("there is no such file"))?;
    let secret = bytes.trim_ascii();
    // Refuse a short secret, because it would match many files by chance.
    if secret.len() < 8 {
        return Err(fail("it holds fewer than 8 characters, which may occur anywhere by chance"));
    }
    Ok(secret.to_vec())
}

#[cfg(test)]
mod tests;
