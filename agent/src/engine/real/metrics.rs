//! The metrics and the status page of a running agent: what it knew last, served where the configuration says.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hyper::Request;
use hyper::body::Incoming;
use tokio::sync::watch;

use super::page;
use crate::core::{Rule, Why};
use crate::edge::clock;
use crate::edge::serve::{AT_MOST, Handler, HttpServer, PATH, now, only};
use crate::report::decisions::chain::Entry;
use crate::report::findings::{FindingContext, findings};
use crate::report::{Status, metrics};

#[derive(Debug)]
struct ShownStatus {
    status: Status,
    decisions: Arc<[Entry]>,
}

impl ShownStatus {
    fn page(&self) -> String {
        let now = clock::wall_seconds();
        let found = findings(&self.status, &FindingContext { now_unix: now, ..FindingContext::default() });
        crate::report::page::page(&self.status, &found, &self.decisions, now)
    }
}

/// Serves the latest status, if an address is configured.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    served: Option<(watch::Sender<Option<ShownStatus>>, HttpServer)>,
    /// A separate server for the page, if the metrics listen on more than loopback.
    _page: Option<HttpServer>,
}

impl Metrics {
    /// Begins to serve. Must be called within a runtime.
    pub(crate) fn begin(listen: Option<SocketAddr>) -> Self {
        let Some(listen) = listen else { return Self::default() };
        tracing::info!(%listen, path = PATH, "metrics");
        let (sender, receiver) = watch::channel(None);
        let answers = answers(receiver, listen.port());
        let elsewhere = !listen.ip().is_loopback() && !listen.ip().is_unspecified();
        let own = SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port()));
        Self {
            _page: elsewhere.then(|| HttpServer::start(own, Arc::clone(&answers), AT_MOST)),
            served: Some((sender, HttpServer::start(listen, answers, AT_MOST))),
        }
    }

    /// Shows a status. The last decisions are read when there are new ones.
    pub(crate) fn show(&self, status: Status, recent: impl FnOnce() -> Vec<Entry>) {
        let Some((sender, _)) = &self.served else { return };
        let before = sender.borrow().as_ref().and_then(|shown| {
            let same = shown.status.decisions.last == status.decisions.last;
            same.then(|| Arc::clone(&shown.decisions))
        });
        let decisions = before.unwrap_or_else(|| recent().into());
        sender.send_replace(Some(ShownStatus { status, decisions }));
    }

    /// Why they are not served, if they should be.
    pub(crate) fn why(&self) -> Option<Why> {
        let (_, served) = self.served.as_ref()?;
        let next = "free the port, or set metrics-listen; tried again by itself";
        Some(Why::new(Rule::MetricsNotServed, served.failure()?, next))
    }
}

/// Answers with the page at its path, and with the metrics at theirs.
fn answers(shown: watch::Receiver<Option<ShownStatus>>, port: u16) -> Handler {
    let of_metrics = shown.clone();
    let text =
        move || of_metrics.borrow().as_ref().map(|shown| metrics::text(&shown.status)).unwrap_or_default();
    let metrics = only(Arc::new(text));
    Arc::new(move |request: &Request<Incoming>| match request.uri().path() {
        page::PATH => now(page::answer(request, port, || shown.borrow().as_ref().map(ShownStatus::page))),
        _ => metrics(request),
    })
}
