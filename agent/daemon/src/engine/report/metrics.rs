//! Serves Prometheus metrics and the status page at the configured address. Both show Muster's latest status.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use muster_core::status::Status;
use muster_core::status::findings::{FindingContext, findings};
use muster_core::types::{Rule, Why};
use muster_report::decisions::chain::Entry;
use muster_report::metrics;
use muster_sys::edge::clock;
use muster_sys::edge::http::serve::{Body, CONNECTION_TIMEOUT, Handler, HttpServer, respond_now, response};
use tokio::sync::watch;

use super::page;

const PATH: &str = "/metrics";

const PROMETHEUS_TEXT: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

#[derive(Debug)]
struct ShownStatus {
    status: Status,
    decisions: Arc<[Entry]>,
}

impl ShownStatus {
    fn page(&self) -> String {
        let now = clock::wall_seconds();
        let found = findings(&self.status, &FindingContext { now_unix: now, ..FindingContext::default() });
        muster_report::page::page(&self.status, &found, &self.decisions, now)
    }
}

#[derive(Debug, Default)]
pub struct Metrics {
    /// The channel for the latest status, and the listener that serves it. `None` if no address is configured.
    served: Option<(watch::Sender<Option<ShownStatus>>, HttpServer)>,
    /// A second listener on loopback, if the configured address excludes it. The page answers only local clients.
    _loopback_server: Option<HttpServer>,
}

impl Metrics {
    /// Starts the listeners. Must be called within a runtime.
    pub fn start(listen: Option<SocketAddr>) -> Self {
        let Some(listen) = listen else { return Self::default() };
        tracing::info!(%listen, path = PATH, "metrics");
        let (sender, receiver) = watch::channel(None);
        let handler = build_handler(receiver, listen.port());
        let excludes_loopback = !listen.ip().is_loopback() && !listen.ip().is_unspecified();
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port()));
        Self {
            _loopback_server: excludes_loopback
                .then(|| HttpServer::start(loopback, Arc::clone(&handler), CONNECTION_TIMEOUT)),
            served: Some((sender, HttpServer::start(listen, handler, CONNECTION_TIMEOUT))),
        }
    }

    /// Replaces the served status. `read_decisions` is called only if there are new decisions.
    pub fn show(&self, status: Status, read_decisions: impl FnOnce() -> Vec<Entry>) {
        let Some((sender, _)) = &self.served else { return };
        let cached = sender.borrow().as_ref().and_then(|shown| {
            let is_current = shown.status.decisions.last == status.decisions.last;
            is_current.then(|| Arc::clone(&shown.decisions))
        });
        let decisions = cached.unwrap_or_else(|| read_decisions().into());
        sender.send_replace(Some(ShownStatus { status, decisions }));
    }

    pub fn find_fault(&self) -> Option<Why> {
        let (_, server) = self.served.as_ref()?;
        let next = "free the port, or set metrics-listen; tried again by itself";
        Some(Why::new(Rule::MetricsNotServed, server.failure()?, next))
    }
}

fn build_handler(shown: watch::Receiver<Option<ShownStatus>>, port: u16) -> Handler {
    Arc::new(move |request: &Request<Incoming>| match request.uri().path() {
        page::PATH => {
            respond_now(page::answer(request, port, || shown.borrow().as_ref().map(ShownStatus::page)))
        }
        path => respond_now(answer(request.method(), path, || {
            shown.borrow().as_ref().map(|shown| metrics::text(&shown.status)).unwrap_or_default()
        })),
    })
}

fn answer(method: &Method, path: &str, render: impl FnOnce() -> String) -> Response<Body> {
    if path != PATH {
        let text = format!("there is nothing here; the metrics are at {PATH}\n");
        return response(StatusCode::NOT_FOUND, text);
    }
    let (mut answer, header, value) = match *method {
        Method::GET | Method::HEAD => (response(StatusCode::OK, render()), CONTENT_TYPE, PROMETHEUS_TEXT),
        _ => (response(StatusCode::METHOD_NOT_ALLOWED, ""), ALLOW, HeaderValue::from_static("GET, HEAD")),
    };
    answer.headers_mut().insert(header, value);
    answer
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::http::testing::ask;

    use super::*;

    #[tokio::test]
    async fn the_page_is_read_and_nothing_else_is_there() {
        let page: Handler = Arc::new(|request| {
            respond_now(answer(request.method(), request.uri().path(), || "muster_era 1\n".to_owned()))
        });
        let server = HttpServer::start((Ipv4Addr::LOCALHOST, 0).into(), page, CONNECTION_TIMEOUT);
        let at = server.address().await;
        for (request, status, body) in [
            ("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "HTTP/1.1 200 ", "muster_era 1\n"),
            ("GET /metrics?x=1 HTTP/1.0\r\n\r\n", "HTTP/1.0 200 ", "muster_era 1\n"),
            (
                "GET /none HTTP/1.1\r\nHost: x\r\n\r\n",
                "HTTP/1.1 404 ",
                "there is nothing here; the metrics are at /metrics\n",
            ),
            ("POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n", "HTTP/1.1 405 ", ""),
            ("no request at all\r\n\r\n", "HTTP/1.1 400 ", ""),
        ] {
            let text = ask(at, request).await;
            assert!(text.starts_with(status), "{request:?}: {text}");
            assert!(text.ends_with(&format!("\r\n\r\n{body}")), "{request:?}: {text}");
        }
    }

    #[tokio::test]
    async fn the_latest_status_is_served_and_the_log_is_read_only_when_it_has_grown() {
        let metrics = Metrics::start(Some((Ipv4Addr::LOCALHOST, 0).into()));
        let at = metrics.served.as_ref().unwrap().1.address().await;
        assert_eq!(metrics.find_fault(), None);

        for (era, last_decision, should_read) in [(1, 5, true), (2, 5, false), (3, 6, true)] {
            let mut status = muster_core::status::testing::cluster();
            (status.node.era, status.decisions.last) = (era, last_decision);
            let mut has_read = false;
            metrics.show(status, || {
                has_read = true;
                Vec::new()
            });

            let text = ask(at, "GET /metrics HTTP/1.0\r\n\r\n").await;
            assert!(text.contains(&format!("\nmuster_era {era}\n")), "{text}");
            assert_eq!(has_read, should_read);
        }
    }

    #[tokio::test]
    async fn the_page_has_the_status_and_a_port_that_is_taken_is_reported() {
        let metrics = Metrics::start(Some((Ipv4Addr::LOCALHOST, 0).into()));
        let at = metrics.served.as_ref().unwrap().1.address().await;
        assert!(metrics._loopback_server.is_none());
        metrics.show(muster_core::status::testing::cluster(), Vec::new);
        assert!(ask(at, "GET / HTTP/1.0\r\n\r\n").await.contains("node3"));

        let second = Metrics::start(Some(at));
        // Its task tries the port as soon as this one yields.
        tokio::task::yield_now().await;
        assert_eq!(second.find_fault().unwrap().rule, Rule::MetricsNotServed);
    }
}
