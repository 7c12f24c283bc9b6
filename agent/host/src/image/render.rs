//! Renders the output of `muster image verify` and `muster image seal`, one line for each finding or change.

use std::fmt::Write;

use muster_core::types::brief;

use crate::image::{ImageFinding, SealReport, Verified};

pub fn render_verified(verified: &Verified) -> String {
    let mut text = String::new();
    for finding in &verified.findings {
        let _ = writeln!(text, "{}", render_finding(finding));
    }
    for path in &verified.volatile {
        let _ = writeln!(text, "not looked at: {} (every boot recreates it)", printable(path));
    }
    for row in &verified.kept {
        let _ = writeln!(text, "not looked at: the row {row} (--keep)");
    }
    let root = verified.root.display();
    let _ = match verified.findings.len() {
        0 => writeln!(text, "{root}: clean, it may be copied"),
        1 => writeln!(text, "{root}: refused, 1 finding"),
        many => writeln!(text, "{root}: refused, {many} findings"),
    };
    text
}

pub fn render_sealed(sealed: &SealReport) -> String {
    let mut text = String::new();
    for done in &sealed.done {
        let _ = writeln!(text, "{:<8} {} ({})", done.what, printable(&done.path), done.row);
    }
    if sealed.done.is_empty() {
        text.push_str("nothing to remove\n");
    }
    text + &render_verified(&sealed.verified)
}

fn render_finding(finding: &ImageFinding) -> String {
    let more = match finding.more {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let ImageFinding { row, class, path, what, next, .. } = finding;
    format!("{} {row}: {}{more}: {}; {next}", class.word(), printable(path), brief(what))
}

/// A path with its control characters replaced, because a file name in an image may contain even newlines.
fn printable(path: &std::path::Path) -> String {
    path.to_string_lossy().chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}
