//! Lets a test stand in for everything outside the process, on its own threads. A release has none of this.
//!
//! Each function of the edge asks here first. So the code above the edge runs unchanged, and needs no parameter for
//! the clock, the disk or the network.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub trait Seam: Send + Sync {
    fn since_boot(&self) -> Duration;
    fn wall_milliseconds(&self) -> i64;
    /// The directory that takes the place of `/`.
    fn root(&self) -> PathBuf;
    /// Comes before each change of a file. An error prevents the change.
    fn admit_change(&self, verb: &str, path: &Path) -> io::Result<()>;
    /// Returns the command's standard output.
    fn run_command(&self, line: &str) -> io::Result<String>;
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

/// Comes before the use of a socket or a network card, for which no test stands in.
pub fn refuse_network() -> io::Result<()> {
    match current() {
        Some(_) => Err(io::Error::other("this test has no network")),
        None => Ok(()),
    }
}

/// Only the library can make its errors, so a request without an answer gets the status 503.
pub(super) fn download(seam: &dyn Seam, url: &str) -> reqwest::Response {
    let request = http::Request::get(url).body(Vec::new()).expect("a valid URL");
    let unavailable = || http::Response::builder().status(503).body(Vec::new()).expect("a valid status");
    seam.answer(&request).unwrap_or_else(|_| unavailable()).into()
}
