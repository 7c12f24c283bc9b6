//! Stored and transmitted formats must outlive the version that wrote them. These tests open the samples of
//! every release in `testdata/released` with this version. `docs/development/formats.md` has the rules.

mod fields;
mod released;
mod vectors;

use std::path::{Path, PathBuf};

/// The samples of a release, by its commit.
fn samples(commit: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/released").join(commit)
}

fn sample(commit: &str, name: &str) -> String {
    muster_sys::edge::fs::read_text(&samples(commit).join(name))
        .unwrap()
        .unwrap_or_else(|| panic!("{commit}/{name}"))
}

/// The first release.
const FIRST: &str = "cc5b38d";
/// The second release.
const SECOND: &str = "659c1a1";
/// Version 0.5.0.
const SEVENTH: &str = "19546a3";
/// Version 0.6.0.
const EIGHTH: &str = "ff47d47";
/// Version 0.7.0.
const NINTH: &str = "4b81c0c";
