//! Stored and transmitted formats must outlive the version that wrote them. These tests open the samples of
//! every release in `testdata/released` with this version. `docs/development/formats.md` has the rules.

mod fields;
mod released;
mod vectors;

use std::path::{Path, PathBuf};

/// The directory with the samples of the release at this commit.
fn samples(commit: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../agent/testdata/released").join(commit)
}

fn sample(commit: &str, name: &str) -> String {
    muster_sys::edge::fs::read_text(&samples(commit).join(name))
        .unwrap()
        .unwrap_or_else(|| panic!("{commit}/{name}"))
}

// The commits of the releases that have samples: the first two, and later ones by their version.
const FIRST: &str = "cc5b38d";
const SECOND: &str = "659c1a1";
const V0_5_0: &str = "19546a3";
const V0_6_0: &str = "ff47d47";
const V0_7_0: &str = "4b81c0c";
const V0_8_0: &str = "ef61e90";
