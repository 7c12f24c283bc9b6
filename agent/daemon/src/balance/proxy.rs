//! A TCP proxy in front of several API servers. It does not decrypt anything. When a server becomes unhealthy, the
//! proxy closes its connections between two requests, so that the clients reconnect to another server.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use muster_sys::edge::net::{sockets, tcp};
use muster_sys::edge::task::{Task, spawn};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pool::{CheckResult, ConnectionSlot, Pool};
use super::{connection, quiet};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a connection to an unhealthy server may stay busy before it is closed anyway.
const MOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an ending proxy still accepts the clients whose TCP handshake has begun.
const HANDSHAKE_TIME: Duration = Duration::from_millis(100);
/// Seconds without a sign of life after which the other side counts as dead.
const KEEPALIVE_SECONDS: u32 = 30;
const LISTEN_BACKLOG: u32 = 1_024;
const MIN_CONNECTIONS: usize = 64;
const MAX_CONNECTIONS: usize = 20_000;
/// File descriptors that are reserved for the rest of this program.
const RESERVED_FILES: u64 = 512;

/// The proxy. It runs until it is ended or dropped.
#[derive(Debug)]
pub struct Proxy {
    at: SocketAddr,
    listener: Arc<TcpListener>,
    /// The clients that k3s accepted at this address before the proxy listened there.
    direct_clients: BTreeSet<SocketAddr>,
    task: Task,
    /// When the proxy must have ended.
    deadline: watch::Sender<Option<Instant>>,
}

/// The port of a drained proxy. Until this is dropped, it ignores new clients and keeps them from reaching k3s.
#[derive(Debug)]
#[must_use]
pub struct DrainedPort {
    _listener: Arc<TcpListener>,
}

impl Proxy {
    /// Listens at an address, which need not exist yet. On a server, k3s listens on this port at every address
    /// with `SO_REUSEPORT`, so a second listener is allowed, and Linux prefers the one with the exact address.
    ///
    /// # Errors
    /// The kernel's error. A k3s from before 2024 allows no second listener.
    pub fn begin(listen: SocketAddr, pool: Arc<Pool>) -> io::Result<Self> {
        let socket = if listen.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        socket.bind(listen)?;
        let listener = Arc::new(socket.listen(LISTEN_BACKLOG)?);
        let at = listener.local_addr()?;
        let connections = sockets::list_activity(at).unwrap_or_default();
        let direct_clients = connections.iter().map(|connection| connection.client).collect();
        let (deadline, ending) = watch::channel(None);
        let task = Task(spawn(accept(Arc::clone(&listener), pool, ending)));
        Ok(Self { at, listener, direct_clients, task, deadline })
    }

    pub fn address(&self) -> SocketAddr {
        self.at
    }

    /// Disconnects all clients of an address that is about to move, within `timeout`. A client that connects
    /// meanwhile would be cut off by the move, so it gets no answer, and its next attempt reaches the new holder.
    pub async fn drain(mut self, timeout: Duration) -> DrainedPort {
        let port = DrainedPort { _listener: Arc::clone(&self.listener) };
        let direct_clients = std::mem::take(&mut self.direct_clients);
        let direct =
            quiet::disconnect_when_quiet(self.at, |client| direct_clients.contains(&client), timeout);
        tokio::join!(biased; self.end(timeout), direct);
        port
    }

    /// Closes the port and the proxy's connections, within `timeout`. On a server, clients then reach k3s directly.
    pub async fn end(self, timeout: Duration) {
        let Self { listener, mut task, deadline, .. } = self;
        // Without this, closing the port would reset the clients that wait to be accepted.
        if let Err(error) = tcp::ignore_new_clients(&listener) {
            tracing::warn!(%error, "clients that connect to the API just now may fail");
        }
        drop(listener);
        deadline.send_replace(Some(Instant::now() + timeout));
        let _ = (&mut task.0).await;
    }
}

/// How many connections are possible: each needs two file descriptors.
fn max_connections() -> usize {
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, _)| soft);
    let connections = files.saturating_sub(RESERVED_FILES) / 2;
    usize::try_from(connections).unwrap_or(MAX_CONNECTIONS).clamp(MIN_CONNECTIONS, MAX_CONNECTIONS)
}

/// Completes with the deadline once the proxy is told to end.
async fn await_end(mut ending: watch::Receiver<Option<Instant>>) -> Instant {
    let deadline = ending.wait_for(Option::is_some).await.ok().and_then(|deadline| *deadline);
    deadline.unwrap_or_else(Instant::now)
}

async fn accept(listener: Arc<TcpListener>, pool: Arc<Pool>, ending: watch::Receiver<Option<Instant>>) {
    let mut open = JoinSet::new();
    let permits = Arc::new(Semaphore::new(max_connections()));
    let mut accepting_ends = pin!(async {
        let deadline = await_end(ending.clone()).await;
        sleep_until(deadline.min(Instant::now() + HANDSHAKE_TIME)).await;
        deadline
    });
    let deadline = loop {
        let next = async {
            let permit = Arc::clone(&permits).acquire_owned().await;
            (listener.accept().await, permit)
        };
        tokio::select! {
            biased;
            deadline = &mut accepting_ends => break deadline,
            Some(_) = open.join_next() => {}
            (accepted, permit) = next => match accepted {
                Ok((client, _)) => {
                    let pool = Arc::clone(&pool);
                    let ending = ending.clone();
                    open.spawn(async move {
                        forward_connection(client, &pool, ending).await;
                        drop(permit);
                    });
                }
                // Closed before it was accepted.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "no connection can be taken now");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    };
    drop(listener);
    let _ = timeout_at(deadline, async { while open.join_next().await.is_some() {} }).await;
    open.shutdown().await;
}

/// Forwards one connection until it ends, or until its client should reconnect.
async fn forward_connection(
    mut client: TcpStream,
    pool: &Arc<Pool>,
    ending: watch::Receiver<Option<Instant>>,
) {
    let Some((mut server, slot)) = dial(pool).await else { return };
    for stream in [&client, &server] {
        if let Err(error) = set_socket_options(stream) {
            tracing::debug!(%error, "cannot set socket options, so this connection is forwarded without keepalive");
        }
    }
    let closing = async {
        tokio::select! {
            deadline = await_end(ending) => deadline,
            () = slot.await_move() => Instant::now() + MOVE_TIMEOUT,
        }
    };
    // If one side fails, the other one is closed, too.
    let _ = connection::forward(client.split(), server.split(), closing).await;
}

/// A connection to the best server that takes one.
async fn dial(pool: &Arc<Pool>) -> Option<(TcpStream, ConnectionSlot)> {
    for at in pool.members_by_preference() {
        let slot = pool.open(at);
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(at)).await {
            Ok(Ok(server)) => return Some((server, slot)),
            Ok(Err(_)) | Err(_) => pool.record_check(at, CheckResult::Failed),
        }
    }
    None
}

/// Sets the socket to send small responses at once and to detect a dead peer.
fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &(KEEPALIVE_SECONDS / 2))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &(KEEPALIVE_SECONDS / 6))?;
    setsockopt(stream, sockopt::TcpKeepCount, &3)?;
    setsockopt(stream, sockopt::TcpUserTimeout, &(KEEPALIVE_SECONDS * 1_000))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// An echo server that first sends its number.
    async fn server(number: u8) -> (SocketAddr, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut open = JoinSet::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                open.spawn(async move {
                    stream.write_all(&[number]).await.unwrap();
                    let (mut from, mut to) = stream.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        (at, task)
    }

    fn pool(members: &[SocketAddr]) -> Arc<Pool> {
        let pool = Arc::new(Pool::default());
        pool.set(members);
        members.iter().for_each(|at| pool.record_check(*at, CheckResult::Ready));
        pool
    }

    fn proxy(pool: &Arc<Pool>) -> Proxy {
        Proxy::begin(([127, 0, 0, 1], 0).into(), Arc::clone(pool)).unwrap()
    }

    async fn client(proxy: &Proxy) -> (u8, TcpStream) {
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        let number = stream.read_u8().await.unwrap();
        (number, stream)
    }

    #[tokio::test]
    async fn connections_are_spread_and_carry_everything() {
        let ((one, _one), (two, _two)) = (server(1).await, server(2).await);
        let pool = pool(&[one, two]);
        let proxy = proxy(&pool);
        let (first, mut stream) = client(&proxy).await;
        let (second, _stream) = client(&proxy).await;
        assert_ne!(first, second);
        let said: Vec<u8> = (0..3_000_000_u32).map(|n| (n / 7) as u8).collect();
        let mut heard = Vec::new();
        let (mut from, mut to) = stream.split();
        let speaks = async {
            to.write_all(&said).await.unwrap();
            to.shutdown().await.unwrap();
        };
        let ((), read) = tokio::join!(speaks, from.read_to_end(&mut heard));
        read.unwrap();
        assert!(heard == said, "{} of {} bytes came back", heard.len(), said.len());
    }

    #[tokio::test]
    async fn a_server_that_refuses_is_passed_over() {
        let (gone, task) = server(1).await;
        drop(task);
        let (two, _two) = server(2).await;
        let pool = pool(&[gone, two]);
        let proxy = proxy(&pool);
        for _ in 0..3 {
            assert_eq!(client(&proxy).await.0, 2);
        }
    }

    #[tokio::test]
    async fn connections_leave_a_server_that_is_about_to_stop() {
        let ((one, _one), (two, _two)) = (server(1).await, server(2).await);
        let pool = pool(&[one, two]);
        let proxy = proxy(&pool);
        let (first, mut stream) = client(&proxy).await;
        let (_, mut other) = client(&proxy).await;
        let (leaves, stays) = if first == 1 { (one, 2) } else { (two, 1) };
        pool.record_check(leaves, CheckResult::Draining);
        assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0, "the client is told");
        assert_eq!(client(&proxy).await.0, stays);
        other.write_all(b"x").await.unwrap();
        assert_eq!(other.read_u8().await.unwrap(), b'x', "nobody else is disturbed");
    }

    #[tokio::test]
    async fn who_waits_for_an_answer_is_not_sent_away() {
        let slow = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (one, (two, _two)) = (slow.local_addr().unwrap(), server(2).await);
        let pool = pool(&[one]);
        let proxy = proxy(&pool);
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        stream.write_all(b"asks").await.unwrap();
        let (mut serves, _) = slow.accept().await.unwrap();
        assert_eq!(serves.read(&mut [0; 8]).await.unwrap(), 4);
        pool.set(&[one, two]);
        pool.record_check(two, CheckResult::Ready);
        pool.record_check(one, CheckResult::Draining);
        // Far longer than a connection that waits for nothing stays.
        tokio::time::sleep(5 * quiet::SERVER_IDLE_TIME).await;
        serves.write_all(b"told").await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, b"told");
    }

    #[tokio::test]
    async fn clients_are_told_when_it_ends() {
        let (one, _one) = server(1).await;
        let proxy = proxy(&pool(&[one]));
        let at = proxy.address();
        let (_, mut stream) = client(&proxy).await;
        proxy.end(Duration::from_secs(1)).await;
        assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
        assert_eq!(TcpStream::connect(at).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn its_end_waits_for_a_response_of_another_listener_at_its_address() {
        let k3s = TcpSocket::new_v4().unwrap();
        k3s.set_reuseport(true).unwrap();
        k3s.bind(([0, 0, 0, 0], 0).into()).unwrap();
        let k3s = k3s.listen(8).unwrap();
        let at = SocketAddr::from(([127, 0, 0, 1], k3s.local_addr().unwrap().port()));
        let mut client = TcpStream::connect(at).await.unwrap();
        let (mut serves, _) = k3s.accept().await.unwrap();
        let proxy = Proxy::begin(at, pool(&[])).unwrap();
        tokio::time::sleep(quiet::SERVER_IDLE_TIME).await;
        client.write_all(b"?").await.unwrap();
        serves.read_u8().await.unwrap();

        let mut end = pin!(proxy.drain(Duration::from_secs(3_600)));
        assert!(tokio::time::timeout(5 * quiet::SERVER_IDLE_TIME, &mut end).await.is_err());
        serves.write_all(b"!").await.unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(60), end).await.is_ok());
    }

    // Some kernels let only a privileged process filter a TCP socket.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_client_that_connects_during_a_move_reaches_only_the_successor() {
        let listen = |at: SocketAddr| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseport(true).unwrap();
            socket.bind(at).unwrap();
            socket.listen(8).unwrap()
        };
        let k3s = listen(([0, 0, 0, 0], 0).into());
        let at = SocketAddr::from(([127, 0, 0, 1], k3s.local_addr().unwrap().port()));
        let port = Proxy::begin(at, pool(&[])).unwrap().drain(Duration::ZERO).await;

        let mut connecting = pin!(TcpStream::connect(at));
        assert!(tokio::time::timeout(HANDSHAKE_TIME, &mut connecting).await.is_err());
        drop((k3s, port));
        let successor = listen(at);
        let (stream, accepted) = tokio::join!(connecting, successor.accept());
        assert_eq!(stream.unwrap().local_addr().unwrap(), accepted.unwrap().1);
    }

    #[tokio::test]
    async fn it_listens_before_the_address_is_here() {
        for address in ["192.0.2.1:0", "[2001:db8::1]:0"] {
            // A machine without IPv6 has no such socket.
            if let Err(error) = Proxy::begin(address.parse().unwrap(), pool(&[])) {
                assert_eq!(error.raw_os_error(), Some(libc::EAFNOSUPPORT), "{address}: {error}");
            }
        }
    }

    #[tokio::test]
    async fn another_one_may_listen_at_every_address_of_the_port() {
        let (one, _one) = server(1).await;
        let every = TcpSocket::new_v4().unwrap();
        every.set_reuseaddr(true).unwrap();
        every.set_reuseport(true).unwrap();
        every.bind(([0, 0, 0, 0], 0).into()).unwrap();
        let every = every.listen(8).unwrap();
        let port = every.local_addr().unwrap().port();
        let proxy = Proxy::begin(([127, 0, 0, 1], port).into(), pool(&[one])).unwrap();
        let proxy_at = proxy.address();
        assert_eq!(client(&proxy).await.0, 1, "the exact address wins");
        proxy.end(Duration::ZERO).await;
        let (stream, accepted) = tokio::join!(TcpStream::connect(proxy_at), every.accept());
        assert!(stream.is_ok() && accepted.is_ok(), "the other one answers then");
    }
}
