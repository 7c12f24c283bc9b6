//! A server for plain HTTP, with limits on connections and time.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use muster_core::types::lock;
pub use reqwest::Body;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

use crate::edge::task::{Task, spawn};

/// Pause before a port that is in use is tried again.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The usual `timeout` for [`HttpServer::start`], which is enough for a small response.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest transfer of a backup or a binary between machines, whatever its size.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1_800);
const REQUEST_HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The most connections at one time. Others wait in the kernel.
const MAX_CONNECTIONS: usize = 32;

/// The client's address. Each request has it in its extensions.
#[derive(Debug, Clone, Copy)]
pub struct CallerAddress(pub SocketAddr);

/// A response that may not be ready yet.
pub type PendingResponse = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

pub type Handler = Arc<dyn Fn(&Request<Incoming>) -> PendingResponse + Send + Sync>;

pub fn respond_now(answer: Response<Body>) -> PendingResponse {
    Box::pin(std::future::ready(answer))
}

pub fn response(status: StatusCode, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
}

/// Serves until it is dropped.
#[derive(Debug)]
pub struct HttpServer {
    failure: Arc<Mutex<Option<String>>>,
    address: watch::Receiver<Option<SocketAddr>>,
    _task: Task,
}

impl HttpServer {
    /// Serves at an address as soon as it is free, and again after every failure. No connection lasts longer than
    /// `timeout`.
    pub fn start(listen: SocketAddr, handler: Handler, timeout: Duration) -> Self {
        let failure = Arc::new(Mutex::new(None));
        let (address_sender, address) = watch::channel(None);
        let last_failure = Arc::clone(&failure);
        let task = spawn(async move {
            loop {
                let error = match TcpListener::bind(listen).await {
                    Ok(listener) => {
                        *lock(&last_failure) = None;
                        address_sender.send_replace(listener.local_addr().ok());
                        accept(&listener, &handler, timeout).await
                    }
                    Err(error) => error,
                };
                *lock(&last_failure) = Some(format!("{listen}: {error}"));
                tokio::time::sleep(BIND_RETRY_DELAY).await;
            }
        });
        Self { failure, address, _task: Task(task) }
    }

    /// A server that serves nothing and reports this cause.
    pub fn failed(cause: String) -> Self {
        let (address_sender, address) = watch::channel(None);
        // The task only keeps the channel open, so that `address` waits instead of panicking.
        let task = spawn(async move { address_sender.closed().await });
        Self { failure: Arc::new(Mutex::new(Some(cause))), address, _task: Task(task) }
    }

    /// Waits until the server listens, and returns the address.
    ///
    /// # Panics
    /// When the serving task has ended, which only a drop causes.
    pub async fn address(&self) -> SocketAddr {
        let mut address = self.address.clone();
        let served = address.wait_for(Option::is_some).await.expect("it serves until it is dropped");
        served.expect("waited for")
    }

    /// Why the server does not serve, if it does not.
    pub fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }
}

/// Serves connections until the listener fails.
async fn accept(listener: &TcpListener, handler: &Handler, timeout: Duration) -> std::io::Error {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else {
            return std::io::Error::other("no more connections are taken");
        };
        match listener.accept().await {
            Ok((stream, from)) => {
                let handler = Arc::clone(handler);
                spawn(async move {
                    // A connection that ends early needs no handling.
                    let _ = tokio::time::timeout(timeout, serve(stream, from, handler)).await;
                    drop(slot);
                });
            }
            // The connection was closed before it was accepted.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
            Err(error) => return error,
        }
    }
}

async fn serve(stream: TcpStream, from: SocketAddr, handler: Handler) {
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(CallerAddress(from));
        let answer = handler(&request);
        async move { Ok::<_, Infallible>(answer.await) }
    });
    let io = TokioIo::new(stream);
    let mut server = http1::Builder::new();
    // Limit the wait for the request separately, so that a silent client cannot hold a slot for a long `timeout`.
    server.timer(TokioTimer::new()).header_read_timeout(REQUEST_HEADER_TIMEOUT);
    let _ = server.keep_alive(false).max_buf_size(16 * 1024).serve_connection(io, service).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::edge::http::testing::ask;

    fn page() -> Handler {
        Arc::new(|_| respond_now(Response::new("x 1".into())))
    }

    #[tokio::test]
    async fn whoever_finds_no_room_is_served_when_others_leave() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let task = tokio::spawn(async move { accept(&listener, &page(), CONNECTION_TIMEOUT).await });
        let mut silent = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            silent.push(TcpStream::connect(at).await.unwrap());
        }
        drop(silent);
        assert!(ask(at, "GET /metrics HTTP/1.0\r\n\r\n").await.contains("x 1"));
        task.abort();
    }

    #[tokio::test]
    async fn who_asks_nothing_is_sent_away() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let task = tokio::spawn(async move { accept(&listener, &page(), Duration::from_secs(3_600)).await });
        let mut silent = TcpStream::connect(at).await.unwrap();
        silent.write_all(b"GET /met").await.unwrap();
        tokio::time::pause();
        let mut text = String::new();
        tokio::time::timeout(Duration::from_secs(60), silent.read_to_string(&mut text))
            .await
            .unwrap()
            .unwrap();
        task.abort();
    }

    #[tokio::test]
    async fn a_taken_port_is_a_failure_that_is_told() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = taken.local_addr().unwrap();
        let served = HttpServer::start(at, page(), CONNECTION_TIMEOUT);
        while served.failure().is_none() {
            tokio::task::yield_now().await;
        }
        assert!(served.failure().unwrap().starts_with(&format!("{at}: ")), "{:?}", served.failure());
    }
}
