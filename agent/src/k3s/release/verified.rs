//! Remembers the checksums of the k3s programs that were verified here, so that they start without their source.

use std::path::Path;

use super::Sha256;
use crate::edge::fs;
use crate::types::chain;

/// One checksum on each line, the newest first.
const FILE: &str = "k3s-verified";
/// Enough for the running release, the previous one, and some that were only staged.
const MOST_SUMS: usize = 16;

pub(super) fn read_sums(directory: &Path) -> Vec<Sha256> {
    let text = fs::known_text(&directory.join(FILE)).assume_absent("the source is then needed");
    text.unwrap_or_default().lines().filter_map(Sha256::parse).collect()
}

pub(super) fn remember_sum(directory: &Path, sum: &Sha256) {
    let earlier = read_sums(directory);
    if earlier.contains(sum) {
        return;
    }

    let lines: Vec<&str> = std::iter::once(sum).chain(&earlier).take(MOST_SUMS).map(Sha256::as_str).collect();
    if let Err(error) = fs::write_atomic(&directory.join(FILE), lines.join("\n").as_bytes(), 0o600) {
        tracing::warn!(error = %chain(&error), "the checksum of k3s was not saved, so a repair needs its source");
    }
}
