//! Remembers the checksums of the files of k3s that were verified here. Muster can then trust the installed
//! binary while its download source is unreachable. A server also offers its files to other nodes under these
//! checksums, so they reject a file that was damaged later.

use std::path::Path;

use muster_core::gossip::ReleaseFile;
use muster_core::types::{Sha256, chain};
use muster_sys::edge::fs;

/// Lines of `CHECKSUM RELEASE NAME`, the newest first. A line may have only the checksum.
const FILE: &str = "k3s-verified";
/// Enough for the running release, the previous one, and some that were only staged.
const MAX_FILES: usize = 32;

pub(super) fn read_files(directory: &Path) -> Vec<ReleaseFile> {
    let parse = |line: &str| {
        let mut words = line.split(' ');
        let mut next = || words.next().unwrap_or_default().to_owned();
        Some(ReleaseFile { sha256: Sha256::parse(&next())?.to_string(), release: next(), name: next() })
    };

    let text = fs::known_text(&directory.join(FILE))
        .assume_absent("the checksum is then fetched from the source again");
    text.unwrap_or_default().lines().filter_map(parse).collect()
}

/// Whether Muster has installed a release of k3s on this machine.
pub fn has_installed_k3s(state_dir: &Path) -> bool {
    !read_files(state_dir).is_empty()
}

/// Records a file's checksum. It replaces an earlier one for the same release and name.
pub(super) fn remember_file(directory: &Path, release: &str, name: &str, sum: &Sha256) {
    let file = ReleaseFile { release: release.to_owned(), name: name.to_owned(), sha256: sum.to_string() };
    let earlier = read_files(directory);
    if earlier.contains(&file) {
        return;
    }

    let others = earlier.iter().filter(|other| other.release != release || other.name != name);
    let render = |file: &ReleaseFile| format!("{} {} {}", file.sha256, file.release, file.name);
    let lines: Vec<String> = std::iter::once(&file).chain(others).take(MAX_FILES).map(render).collect();
    if let Err(error) = fs::write_atomic(&directory.join(FILE), lines.join("\n").as_bytes(), 0o600) {
        tracing::warn!(error = %chain(&error), "the checksum of k3s was not saved, so a repair needs its source");
    }
}
