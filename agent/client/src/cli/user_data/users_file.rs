//! Reads a file that the user has named.

use std::path::Path;

use anyhow::Context;
use muster_sys::edge::fs::text;
use zeroize::Zeroizing;

pub(super) fn read_users_file(path: &Path) -> anyhow::Result<Zeroizing<String>> {
    let content =
        text::read(path, text::MAX_TEXT_BYTES).with_context(|| format!("cannot read {}", path.display()))?;
    content.map(Zeroizing::new).with_context(|| format!("there is no file {}", path.display()))
}
