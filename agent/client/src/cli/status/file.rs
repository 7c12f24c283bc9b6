//! Reads the status that this machine's agent has written.

use std::path::Path;

use anyhow::Context;
use muster_core::status::{Status, StatusSummary};
use muster_sys::edge::fs;

use crate::cli::advice;

pub fn read_at(path: &Path) -> anyhow::Result<Status> {
    let text = fs::read_text(path)?.with_context(advice::not_running)?;
    serde_json::from_slice(text.as_bytes()).with_context(|| match StatusSummary::read(&text) {
        Some(summary) if summary.short => format!(
            "{}: {}. The status is incomplete, because there is no space in {}: free some",
            summary.name,
            summary.phase_name,
            path.parent().unwrap_or(Path::new("/")).display()
        ),
        Some(summary) => format!(
            "{}: {}. The service runs Muster {}. This binary is {}, and cannot read the rest of {}: use the version of the service, or restart it",
            summary.name,
            summary.phase_name,
            summary.version,
            env!("CARGO_PKG_VERSION"),
            path.display()
        ),
        None => format!("{} is not a status", path.display()),
    })
}
