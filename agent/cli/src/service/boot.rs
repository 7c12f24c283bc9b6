//! Fetches the configuration and the token from the URLs on the Linux kernel's command line into `/run/muster`,
//! once per boot, before the configuration is read.
//!
//! A file that was fetched in this boot is not fetched again, so a restart of Muster needs no boot server.
//! Until the file arrives, the node reports the wait and retries: nothing else can be decided without it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_config::{Flags, ToFetch, to_fetch};
use muster_core::types::{Rule, Why};
use muster_sys::edge::{fs, http};

use super::parked::{ParkedReporter, notify_ready_and_alive};
use muster_daemon::engine::report::metrics::Metrics;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How often systemd's watchdog is pinged during the backoff.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(2);

/// Fetches the missing files, however long it takes.
pub(crate) async fn fetch_missing_files(flags: &Flags) {
    let mut parking = ParkedReporter::of_flags(flags);
    for wanted in to_fetch(Path::new("/")) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            match fetch_if_missing(&wanted).await {
                Ok(false) => break,
                Ok(true) => {
                    if wanted.url.is_plain_http() {
                        tracing::warn!(url = %wanted.url, "fetched over plain http: anyone on that network can read it and change it");
                    }
                    tracing::info!(url = %wanted.url, file = %wanted.file.display(), "fetched for this boot");
                    break;
                }
                Err(cause) => parking.report(why(&wanted, &cause), &Metrics::start(None)),
            }
            let mut left = backoff;
            while !left.is_zero() {
                notify_ready_and_alive();
                let part = left.min(WATCHDOG_INTERVAL);
                tokio::time::sleep(part).await;
                left -= part;
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

fn why(wanted: &ToFetch, cause: &anyhow::Error) -> Why {
    let what = if wanted.secret { "muster.token-url" } else { "muster.config-url" };
    Why::new(
        Rule::BootUrlUnfetched,
        format!("{what}={} on the kernel's command line: {cause:#}", wanted.url),
        "have the boot server answer there; Muster asks again by itself, and needs it once a boot",
    )
}

/// Tries once. Returns false if the file was there already. The error never quotes the content.
async fn fetch_if_missing(wanted: &ToFetch) -> anyhow::Result<bool> {
    if fs::known_there(&wanted.file).into_result()?.is_some() {
        return Ok(false);
    }
    let bytes = get(wanted).await?;
    wanted.check_download(std::str::from_utf8(&bytes).ok().context("the content is not text")?)?;
    fs::create_directory(wanted.file.parent().unwrap_or(Path::new("/")), 0o755)?;
    fs::write_volatile(&wanted.file, &bytes, if wanted.secret { 0o600 } else { 0o644 })?;
    Ok(true)
}

async fn get(wanted: &ToFetch) -> anyhow::Result<zeroize::Zeroizing<Vec<u8>>> {
    let url = wanted.url.as_str();
    // Redirects are not followed, so that the content comes from the configured URL. No proxy is used, because the
    // boot server is on the local network.
    let response = http::web::get_direct(url, REQUEST_TIMEOUT).await;
    let response = response.map_err(|error| http::classify_error(url, REQUEST_TIMEOUT, &error))?;
    ensure!(response.status() == reqwest::StatusCode::OK, "it answered {}", response.status());
    let mut bytes = zeroize::Zeroizing::new(Vec::new());
    match http::read_body(response, url, REQUEST_TIMEOUT, wanted.max_bytes(), &mut bytes).await {
        Ok(_) => Ok(bytes),
        Err(http::HttpError::TooLong { most_bytes, .. }) => {
            bail!("the content is longer than {most_bytes} bytes")
        }
        Err(other) => Err(other.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt;

    use muster_config::to_fetch;

    use super::*;

    /// Starts a boot server that answers once with these bytes. Returns its port.
    fn server(answer: &'static [u8]) -> (u16, std::thread::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let thread = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut asked = [0; 1024];
            assert!(stream.read(&mut asked).unwrap() > 0);
            stream.write_all(answer).unwrap();
        });
        (port, thread)
    }

    fn wanted(port: u16, directory: &Path, secret: bool) -> ToFetch {
        let root = directory.join("root");
        fs::create_directory(&root.join("proc"), 0o755).unwrap();
        let line = format!(
            "quiet muster.token-url=http://127.0.0.1:{port}/t muster.config-url=http://127.0.0.1:{port}/c"
        );
        fs::write_volatile(&root.join("proc/cmdline"), line.as_bytes(), 0o644).unwrap();
        let one = to_fetch(&root).into_iter().find(|one| one.secret == secret).unwrap();
        ToFetch { file: directory.join("kept/file"), ..one }
    }

    async fn tried(answer: &'static [u8], secret: bool) -> (anyhow::Result<bool>, Option<String>, u32) {
        let directory = tempfile::tempdir().unwrap();
        let (port, thread) = server(answer);
        let wanted = wanted(port, directory.path(), secret);
        let outcome = fetch_if_missing(&wanted).await;
        thread.join().unwrap();
        let kept = fs::read_text(&wanted.file).unwrap();
        let mode =
            std::fs::metadata(&wanted.file).map(|at| at.permissions().mode() & 0o777).unwrap_or_default();
        if kept.is_some() {
            // The server is gone, but a file that exists is not fetched again.
            assert!(!fetch_if_missing(&wanted).await.unwrap());
        }
        (outcome, kept, mode)
    }

    #[tokio::test]
    async fn what_comes_is_kept_for_this_boot_and_a_token_is_for_root_alone() {
        let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 29\r\nConnection: close\r\n\r\ncorrect-horse-battery-staple\n";
        let (outcome, kept, mode) = tried(answer, true).await;
        assert_eq!(
            (outcome.unwrap(), kept.as_deref(), mode),
            (true, Some("correct-horse-battery-staple\n"), 0o600)
        );
        let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\nConnection: close\r\n\r\nservers = 3\n";
        let (outcome, kept, mode) = tried(answer, false).await;
        assert_eq!((outcome.unwrap(), kept.as_deref(), mode), (true, Some("servers = 3\n"), 0o644));
    }

    #[tokio::test]
    async fn what_is_no_answer_is_not_kept() {
        for (answer, words) in [
            (b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".as_slice(), "404"),
            (b"HTTP/1.1 302 Found\r\nLocation: http://1.1.1.1/\r\nContent-Length: 0\r\nConnection: close\r\n\r\n", "302"),
            (b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\nsecret", "6 characters"),
            (b"HTTP/1.1 200 OK\r\nContent-Length: 60\r\nConnection: close\r\n\r\ncut off", "no answer"),
        ] {
            let (outcome, kept, _) = tried(answer, true).await;
            let outcome = format!("{:#}", outcome.unwrap_err());
            assert!(outcome.contains(words), "{outcome}");
            assert!(!outcome.contains("secret") && kept.is_none(), "{outcome}");
        }
    }

    #[tokio::test]
    async fn a_boot_server_that_is_down_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let wanted = wanted(listener.local_addr().unwrap().port(), directory.path(), false);
        drop(listener);
        let cause = fetch_if_missing(&wanted).await.unwrap_err();
        let why = why(&wanted, &cause);
        assert_eq!(why.rule, "boot-url-unfetched");
        assert!(why.detail.contains("muster.config-url=http://127.0.0.1:"), "{}", why.detail);
    }
}
