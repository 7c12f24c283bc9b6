//! Reports the cluster's health to an external monitor, such as Healthchecks.io or Uptime Kuma, every minute. The
//! URL in `monitor-url-file` is a secret, so no error contains it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_config::{TokenText, read_token};
use muster_core::config::Settings;
use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_core::status::monitor::{FindingAges, MonitorReport, is_sender};
use muster_core::types::{Instant, Rule, Why, url_encoded};
use muster_sys::edge::http::HttpError;
use muster_sys::edge::http::web::{Web, WebRequest};
use reqwest::{Method, Url};
use tokio::sync::Notify;

use crate::engine::tasks::Job;

const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// How often the findings (the problems to report) are computed. That takes long with thousands of machines.
const FINDINGS_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_ANSWER_BYTES: usize = 64 << 10;
/// How many failures in a row cause a warning. Before the first successful report, one failure is enough.
const MAX_FAILURES: u32 = 3;

#[derive(Default)]
pub(super) struct Monitor {
    ages: FindingAges,
    next_findings_at: Instant,
    next_report_at: Instant,
    job: Job<anyhow::Result<()>>,
    /// How many more failures it takes until `fault` is set. It starts at 0, and a success sets it to `MAX_FAILURES`.
    failures_left: u32,
    pub(super) fault: Option<Why>,
}

impl Monitor {
    /// Starts a report if one is due.
    pub(super) fn update(&mut self, now: Instant, status: &Status, settings: &Settings, wake: &Arc<Notify>) {
        if let Some(result) = self.job.poll() {
            self.note_result(result);
        }
        let url_file = match &settings.monitor_url_file {
            Some(url_file) if status.node.role == Role::Server => url_file.clone(),
            _ => {
                *self = Self::default();
                return;
            }
        };
        if now < self.next_findings_at {
            return;
        }

        self.next_findings_at = now + FINDINGS_INTERVAL;
        let report = self.ages.update(now, status);
        // Every server tracks the findings, but only one server sends the reports.
        if !is_sender(status) {
            self.fault = None;
        } else if let Some(report) = report
            && now >= self.next_report_at
        {
            // Subtract `FINDINGS_INTERVAL`, because a due report may wait that long for the next check.
            self.next_report_at = now + REPORT_INTERVAL - FINDINGS_INTERVAL;
            self.job.begin(wake, async move { send(read_url(&url_file)?, &report).await });
        }
    }

    fn note_result(&mut self, result: anyhow::Result<()>) {
        let Err(cause) = result else {
            self.failures_left = MAX_FAILURES;
            self.fault = None;
            return;
        };
        self.failures_left = self.failures_left.saturating_sub(1);
        if self.failures_left == 0 {
            self.fault = Some(Why::new(
                Rule::MonitorNotReached,
                format!("the monitor gets no reports: {cause:#}"),
                "check the URL in monitor-url-file, and that this server reaches it. Muster tries \
                 again every minute",
            ));
        }
    }
}

fn read_url(path: &Path) -> anyhow::Result<Url> {
    let shown = path.display();
    let text = match read_token(path) {
        TokenText::Text(text) => text,
        TokenText::Absent => bail!("there is no file {shown}"),
        TokenText::InsecureMode(_) => bail!("every user can read or replace {shown}: chmod 600 {shown}"),
        TokenText::Unreadable(error) => bail!("{shown} cannot be read: {error}"),
    };

    let is_one_word = !text.trim().contains(char::is_whitespace);
    Url::parse(text.trim())
        .ok()
        .filter(|url| is_one_word && ["http", "https"].contains(&url.scheme()))
        .with_context(|| format!("{shown} must have only a URL that begins with https:// or http://"))
}

fn build_request(mut url: Url, report: &MonitorReport) -> (Method, Url, Option<Vec<u8>>) {
    // Uptime Kuma reads the query, and its older versions take only GET. The URL that an operator copies
    // from it already has `status`, `msg` and `ping`, so those parameters are dropped.
    if url.path().contains("/api/push/") {
        let is_kept = |param: &&str| !matches!(param.split('=').next(), Some("" | "status" | "msg" | "ping"));
        let mut params: Vec<String> =
            url.query().unwrap_or_default().split('&').filter(is_kept).map(str::to_owned).collect();

        let status = if report.needs_person { "down" } else { "up" };
        params.push(format!("status={status}&msg={}", url_encoded(&report.message)));
        url.set_query(Some(&params.join("&")));
        return (Method::GET, url, None);
    }

    // Any other monitor is treated like Healthchecks.io.
    if report.needs_person {
        url.set_path(&format!("{}/fail", url.path().trim_end_matches('/')));
    }
    (Method::POST, url, Some(report.message.clone().into_bytes()))
}

async fn send(url: Url, report: &MonitorReport) -> anyhow::Result<()> {
    let (method, url, body) = build_request(url, report);
    let request = WebRequest {
        method,
        url: url.as_str(),
        headers: &[("content-type", "text/plain; charset=utf-8")],
        secrets: &[],
        body,
        timeout: TIMEOUT,
        max_body_bytes: MAX_ANSWER_BYTES,
    };

    let answer = Web::new()?.call(&request).await.map_err(|error| hide_url(error, &url))?;
    ensure!((200..300).contains(&answer.status), "it answers with HTTP status {}", answer.status);
    // Healthchecks.io gives this answer with status 200.
    ensure!(!answer.body.starts_with(b"OK (not found)"), "it knows no check with this URL");
    Ok(())
}

fn hide_url(error: HttpError, url: &Url) -> anyhow::Error {
    match error {
        HttpError::Refused { .. } => anyhow!("it refuses the connection"),
        HttpError::Timeout { .. } => anyhow!("it does not answer within {} s", TIMEOUT.as_secs()),
        HttpError::TooLong { .. } => anyhow!("its answer is too long"),
        HttpError::Tls { cause, .. } | HttpError::Prepare { cause, .. } | HttpError::Other { cause, .. } => {
            anyhow!(if cause.contains(url.path()) { "the request failed".to_owned() } else { cause })
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;
    use muster_sys::edge::fs;
    use muster_sys::edge::http::testing::{Server, reply};

    use super::*;

    fn report(needs_person: bool) -> MonitorReport {
        MonitorReport { needs_person, message: "a&b c".to_owned() }
    }

    #[tokio::test]
    async fn healthchecks_and_uptime_kuma_get_what_they_expect() {
        for (given, needs_person, expected) in [
            ("/uuid", false, "POST /uuid a&b c"),
            ("/uuid/", true, "POST /uuid/fail a&b c"),
            ("/key/slug?create=1", true, "POST /key/slug/fail?create=1 a&b c"),
            ("/api/push/key?status=up&msg=OK&ping=", true, "GET /api/push/key?status=down&msg=a%26b%20c "),
            ("/kuma/api/push/key?x=1", false, "GET /kuma/api/push/key?x=1&status=up&msg=a%26b%20c "),
        ] {
            let server = Server::start(None, |_| reply(200, "OK")).await;
            send(format!("http://{}{given}", server.at).parse().unwrap(), &report(needs_person))
                .await
                .unwrap();

            let seen = &server.seen.lock().unwrap()[0];
            assert_eq!(format!("{} {} {}", seen.method, seen.path, seen.body), expected);
        }
    }

    #[tokio::test]
    async fn a_failure_is_named_without_the_url() {
        for (status, body, cause) in [
            (200, "OK (not found)".to_owned(), "no check"),
            (404, "/canary".to_owned(), "404"),
            (302, String::new(), "302"),
            (200, "x".repeat(MAX_ANSWER_BYTES + 1), "too long"),
        ] {
            let server = Server::start(None, move |_| reply(status, body.clone())).await;
            let url = format!("http://{}/canary", server.at).parse().unwrap();

            let error = format!("{:#}", send(url, &report(false)).await.unwrap_err());
            assert!(error.contains(cause) && !error.contains("canary"), "{error}");
        }

        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["", "example.org/canary", "ftp://example.org/canary", "http://example.org/canary\nmore"]
        {
            fs::write_volatile(file.path(), text.as_bytes(), 0o600).unwrap();
            assert!(!format!("{:#}", read_url(file.path()).unwrap_err()).contains("canary"));
        }
    }

    #[tokio::test]
    async fn one_report_goes_out_each_minute_and_the_third_failure_is_a_finding() {
        let server = Server::start(None, |_| reply(200, "OK")).await;
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write_volatile(file.path(), format!("http://{}/uuid\n", server.at).as_bytes(), 0o600).unwrap();
        let settings = Settings {
            monitor_url_file: Some(file.path().to_owned()),
            ..muster_core::config::testing::settings(&[])
        };
        let (mut monitor, wake) = (Monitor::default(), Arc::new(Notify::new()));

        let mut has_fault_after = async |seconds: std::ops::Range<u64>| {
            for second in seconds {
                monitor.update(Instant::from_secs(second), &cluster(), &settings, &wake);
                if monitor.job.is_pending() {
                    wake.notified().await;
                }
            }
            monitor.fault.is_some()
        };

        assert!(!has_fault_after(0..150).await);
        assert_eq!(server.paths(), ["/uuid"; 3]);

        fs::write_volatile(file.path(), b"", 0o600).unwrap();
        assert!(!has_fault_after(150..250).await);
        assert!(has_fault_after(250..300).await);
    }
}
