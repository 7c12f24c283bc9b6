//! Forwards one connection, and closes it without losing a request.
//!
//! Watching for a pause is not enough for that: the client may send its next request before it learns of the close,
//! and the later this process or the client runs, the likelier that is. So a connection that must close holds the
//! server's response back, and delivers it together with the close. A client that is still waiting for its response
//! has no next request on the way, however late anybody runs.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::task::{Poll, ready};
use std::time::Duration;

use muster_core::types::lock;
use muster_sys::edge::net::tcp;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use super::quiet::{CLIENT_IDLE_TIME, SERVER_IDLE_TIME};

/// How long the client gets to receive the last bytes and close its side.
const LINGER_TIME: Duration = Duration::from_millis(200);
/// The server's first answers may belong to the TLS handshake, after which the client still has a request to send.
const HANDSHAKE_ANSWERS: u32 = 2;
const BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// One buffer for all connections of a thread, so that idle connections need none.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

/// The stream to a client.
pub(super) trait ToClient: AsyncWrite + Unpin {
    /// Makes the end of the next write travel together with the shutdown that follows it.
    fn cork(&self);
}

impl ToClient for tokio::net::tcp::WriteHalf<'_> {
    fn cork(&self) {
        if let Err(error) = tcp::cork(self.as_ref()) {
            tracing::debug!(%error, "the last response is sent apart from the close");
        }
    }
}

/// Whose turn it is on a connection. The bytes are encrypted, so any from the server count as an answer.
#[derive(Debug, Default)]
struct Exchange {
    /// `None` while the client waits. That includes a new connection, whose client is about to send a request.
    answered_at: Option<Instant>,
    last_from_server_at: Option<Instant>,
    answers: u32,
}

impl Exchange {
    fn note_request(&mut self) {
        self.answered_at = None;
    }

    fn note_response(&mut self, now: Instant) {
        if self.answered_at.is_none() {
            self.answers = self.answers.saturating_add(1);
        }
        // Later bytes do not count as a new answer, or the events of a watch would keep the connection open.
        if self.answered_at.is_none() || !self.may_hold_response() {
            self.answered_at = Some(now);
        }
        self.last_from_server_at = Some(now);
    }

    fn may_hold_response(&self) -> bool {
        self.answers > HANDSHAKE_ANSWERS
    }

    /// When to close, unless more bytes arrive. By then a busy client has sent a request whose response is held.
    fn find_closing_time(&self, holding_since: Instant) -> Option<Instant> {
        let client_idle_at = self.answered_at?.max(holding_since) + CLIENT_IDLE_TIME;
        Some(client_idle_at.max(self.last_from_server_at? + SERVER_IDLE_TIME))
    }
}

#[derive(PartialEq, Eq)]
enum ClosedBy {
    Server,
    Proxy,
}

/// Forwards both directions until they have ended. Once `closing` yields a deadline, it closes the connection by then.
pub(super) async fn forward(
    (mut from_client, mut to_client): (impl AsyncRead + Unpin, impl ToClient),
    (mut from_server, mut to_server): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    closing: impl Future<Output = Instant>,
) -> io::Result<()> {
    let exchange = Mutex::new(Exchange::default());
    let (begin_closing, close_by) = oneshot::channel();
    let cut_off = async {
        let deadline = closing.await;
        let _ = begin_closing.send(deadline - LINGER_TIME);
        sleep_until(deadline).await;
    };

    let work = async {
        {
            let mut requests = pin!(forward_requests(&mut from_client, &mut to_server, &exchange));
            let mut responses =
                pin!(forward_responses(&mut from_server, &mut to_client, &exchange, close_by));
            // Requests come first, so that one that has arrived is seen before the decision to close.
            tokio::select! {
                biased;
                ended = &mut requests => {
                    ended?;
                    return responses.await.map(drop);
                }
                ended = &mut responses => if ended? == ClosedBy::Server { return requests.await },
            }
        }
        // Closing a socket with unread bytes would reset the connection, and might discard the last response.
        let _ = timeout(LINGER_TIME, tokio::io::copy(&mut from_client, &mut tokio::io::sink())).await;
        Ok(())
    };

    tokio::select! {
        biased;
        result = work => result,
        () = cut_off => Ok(()),
    }
}

async fn forward_requests(
    client: &mut (impl AsyncRead + Unpin),
    server: &mut (impl AsyncWrite + Unpin),
    exchange: &Mutex<Exchange>,
) -> io::Result<()> {
    while let Some(bytes) = read(client).await? {
        lock(exchange).note_request();
        server.write_all(&bytes).await?;
    }
    server.shutdown().await
}

async fn forward_responses(
    server: &mut (impl AsyncRead + Unpin),
    client: &mut impl ToClient,
    exchange: &Mutex<Exchange>,
    mut close_by: oneshot::Receiver<Instant>,
) -> io::Result<ClosedBy> {
    loop {
        let bytes = tokio::select! {
            biased;
            at = &mut close_by => {
                let close_by = at.unwrap_or_else(|_| Instant::now());
                close_with_response(server, client, exchange, close_by).await?;
                return Ok(ClosedBy::Proxy);
            }
            bytes = read(server) => bytes?,
        };
        let Some(bytes) = bytes else {
            client.shutdown().await?;
            return Ok(ClosedBy::Server);
        };
        lock(exchange).note_response(Instant::now());
        client.write_all(&bytes).await?;
    }
}

/// Holds the server's bytes back until the client waits for nothing else, and then sends them with the close.
async fn close_with_response(
    server: &mut (impl AsyncRead + Unpin),
    client: &mut impl ToClient,
    exchange: &Mutex<Exchange>,
    close_by: Instant,
) -> io::Result<()> {
    let holding_since = Instant::now();
    let closing_time =
        || lock(exchange).find_closing_time(holding_since).map_or(close_by, |at| at.min(close_by));
    let mut held = Vec::new();

    loop {
        let bytes = tokio::select! {
            biased;
            bytes = read(server) => bytes?,
            // A request may have arrived during the sleep.
            () = sleep_until(closing_time()) => if Instant::now() >= closing_time() { None } else { continue },
        };
        let Some(bytes) = bytes else { break };

        lock(exchange).note_response(Instant::now());
        // Of a long response, only the end needs to be held.
        if held.len() >= BUFFER_BYTES {
            client.write_all(&std::mem::take(&mut held)).await?;
        }
        let may_hold = lock(exchange).may_hold_response();
        if may_hold {
            held.extend(bytes);
        } else {
            client.write_all(&bytes).await?;
        }
    }

    client.cork();
    client.write_all(&held).await?;
    client.shutdown().await
}

/// The next bytes, or `None` at the end of the stream. Cancel-safe.
async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    poll_fn(|context| {
        BUFFER.with_borrow_mut(|buffer| {
            let mut buffer = ReadBuf::new(buffer);
            ready!(Pin::new(&mut *from).poll_read(context, &mut buffer))?;
            let bytes = buffer.filled();
            Poll::Ready(Ok((!bytes.is_empty()).then(|| bytes.to_vec())))
        })
    })
    .await
}
