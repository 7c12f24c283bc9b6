//! Shows a page in a real browser, Debian's chromium. It has no network: requests for other resources are
//! recorded and go nowhere.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::run::Run;
use crate::setup::packages;

/// Without these flags Chromium contacts its vendor.
const QUIET: [&str; 9] = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--enable-logging=stderr",
];

/// A script that replaces the frame with a report about the page in it.
const TELLS: &str = "<script>onload = () => {
  const page = frames[0].document, root = page.documentElement;
  const requests = frames[0].performance.getEntriesByType('resource').length;
  const seen = { text: page.body.innerText, width: root.clientWidth, needs: root.scrollWidth, requests };
  document.body.textContent = 'seen:' + encodeURIComponent(JSON.stringify(seen)) + ':';
}</script>";

/// The rendered page.
#[derive(Debug, Deserialize)]
pub struct Seen {
    /// The visible text.
    pub text: String,
    /// The available width, in pixels.
    pub width: u32,
    /// The width that the page needs, in pixels.
    pub needs: u32,
    /// The number of other resources that it loaded.
    pub requests: u32,
    /// The browser's console output.
    #[serde(skip)]
    pub console: Vec<String>,
}

impl Seen {
    /// The faults of a page that must fit its width and load nothing else.
    pub fn faults(&self) -> Vec<String> {
        let mut faults = self.console.clone();
        if self.needs > self.width {
            faults.push(format!("it needs {} pixels of {}", self.needs, self.width));
        }
        if self.requests > 0 {
            faults.push(format!("it loads {} things", self.requests));
        }
        faults
    }
}

/// Renders a document in a frame that is `width` pixels wide.
///
/// # Errors
/// The browser is not available, or does not render the document.
pub fn look(html: &str, width: u32) -> Result<Seen> {
    packages::also(&[("chromium", "chromium")], &|line| eprintln!("{line}"))?;
    let room = tempfile::tempdir()?;
    let page = html.replace('&', "&amp;").replace('"', "&quot;");
    let frame = format!("<iframe width=\"{width}\" height=\"900\" srcdoc=\"{page}\"></iframe>");
    std::fs::write(
        room.path().join("page.html"),
        format!("<!doctype html><meta charset=\"utf-8\">{frame}{TELLS}"),
    )?;
    let done = Run::new("unshare")
        .args(["--net", "chromium"])
        .args(QUIET)
        .arg(format!("--user-data-dir={}", room.path().join("profile").display()))
        .arg("--dump-dom")
        .arg(format!("file://{}", room.path().join("page.html").display()))
        .within(Duration::from_secs(60))
        .output()?;
    let said = done.stdout.split(':').skip_while(|part| !part.ends_with("seen")).nth(1);
    let said = said.with_context(|| format!("chromium showed nothing: {}", done.stderr))?;
    let mut seen: Seen = serde_json::from_str(&decoded(said)).with_context(|| said.to_owned())?;
    let lines = done.stderr.lines().filter(|line| line.contains("CONSOLE"));
    seen.console = lines.map(str::to_owned).collect();
    Ok(seen)
}

/// Decodes percent escapes such as `%20`.
fn decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at(2.min(part.len()));
        bytes.extend(u8::from_str_radix(code, 16));
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_script_encodes_is_read() {
        assert_eq!(decoded("%7B%22a%22%3A%20%E2%9C%93x%7D"), "{\"a\": ✓x}");
    }
}
