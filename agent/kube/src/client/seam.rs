//! A client whose requests the test seam answers.

use std::io;
use std::time::Duration;

use futures_util::stream;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Bytes, Frame};
use kube::Client;
use kube::client::Body;
use muster_sys::edge::seam;
use tokio::time::{Instant, sleep};

use super::node_watch::ROUND;

const WATCH_POLL_INTERVAL: Duration = Duration::from_millis(500);

type AnswerBody = UnsyncBoxBody<Bytes, io::Error>;

pub(super) fn build_client(url: String) -> Client {
    Client::new(tower::service_fn(move |request| answer(url.clone(), request)), "default")
}

async fn answer(url: String, request: Request<Body>) -> io::Result<Response<AnswerBody>> {
    let (mut head, body) = request.into_parts();
    // `kube` writes an empty query as `?`, and begins any other with `?&`.
    let target = format!("{url}{}", head.uri).replace("?&", "?");
    head.uri = target.trim_end_matches('?').parse().map_err(io::Error::other)?;
    let request = Request::from_parts(head, body.collect_bytes().await.map_err(io::Error::other)?.to_vec());

    let response = ask(&request).await?;
    if target.contains("watch=true") && response.status().is_success() {
        return Ok(Response::new(stream_events(request)));
    }
    Ok(response.map(|body| Full::new(Bytes::from(body)).map_err(|never| match never {}).boxed_unsync()))
}

/// A test answers `102 Processing` to make a request hang.
async fn ask(request: &Request<Vec<u8>>) -> io::Result<Response<Vec<u8>>> {
    let response = seam::current().ok_or(io::ErrorKind::ConnectionRefused)?.answer(request)?;
    if response.status() == StatusCode::PROCESSING {
        std::future::pending::<()>().await;
    }
    Ok(response)
}

/// The seam answers a watch at once, with all events so far. So it is asked repeatedly, and the new ones are sent.
fn stream_events(request: Request<Vec<u8>>) -> AnswerBody {
    let end = Instant::now() + ROUND;
    let frames = stream::try_unfold((request, 0), move |(request, sent)| async move {
        if Instant::now() >= end {
            return Ok(None);
        }
        sleep(WATCH_POLL_INTERVAL).await;
        let response = ask(&request).await?;
        if !response.status().is_success() {
            return Err(io::Error::from(io::ErrorKind::ConnectionReset));
        }
        let events = response.into_body();
        let news = Bytes::copy_from_slice(events.get(sent..).unwrap_or_default());
        Ok(Some((Frame::data(news), (request, events.len()))))
    });
    StreamBody::new(frames).boxed_unsync()
}
