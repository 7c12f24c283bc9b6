//! A test seam: it lets a test replace everything outside the process, on the test's own threads. A release build
//! has none of this.
//!
//! Each function in `edge`, the layer that talks to the operating system, checks for a seam first. So all other
//! code runs unchanged in a test, and needs no parameter for the clock, the disk or the network.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub trait Seam: Send + Sync {
    fn since_boot(&self) -> Duration;
    /// The wall clock, in milliseconds since the Unix epoch.
    fn wall_milliseconds(&self) -> i64;
    /// The directory that takes the place of `/`.
    fn root(&self) -> PathBuf;
    /// Comes before each change of a file. An error prevents the change.
    fn admit_change(&self, verb: &str, path: &Path) -> io::Result<()>;
    /// Returns the command's standard output.
    fn run_command(&self, line: &str) -> io::Result<String>;
    /// Answers an HTTP request in place of the network.
    fn answer(&self, request: &http::Request<Vec<u8>>) -> io::Result<http::Response<Vec<u8>>>;
}

thread_local! {
    static INSTALLED: RefCell<Option<Arc<dyn Seam>>> = const { RefCell::new(None) };
}

/// `None` gives this thread the real system back.
pub fn install(seam: Option<Arc<dyn Seam>>) {
    INSTALLED.set(seam);
}

pub fn current() -> Option<Arc<dyn Seam>> {
    INSTALLED.with_borrow(Clone::clone)
}

/// Fails in a test. Call it before using a socket or a network interface, which the seam cannot replace.
pub fn refuse_network() -> io::Result<()> {
    match current() {
        Some(_) => Err(io::Error::other("this test has no network")),
        None => Ok(()),
    }
}

/// Answers a download from the seam. A failure becomes status 503, because a `reqwest::Error` cannot be
/// constructed.
pub(super) fn download(seam: &dyn Seam, url: &str) -> reqwest::Response {
    let request = http::Request::get(url).body(Vec::new()).expect("a valid URL");
    let unavailable = || http::Response::builder().status(503).body(Vec::new()).expect("a valid status");
    seam.answer(&request).unwrap_or_else(|_| unavailable()).into()
}
