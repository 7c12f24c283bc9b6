//! Checks that the floating address (virtual IP) can be reached, by connecting to it as a client would.

use std::future::pending;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use muster_policies::address::election::{Answer, CHECK_TIMEOUT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The probe. Every version of Muster answers it at once, with a refusal, which is enough.
const REQUEST: &[u8] = b"GET /address HTTP/1.0\r\n\r\n";
/// The head start that Muster's port gets over the API's.
const API_DELAY: Duration = Duration::from_millis(150);

/// Tries Muster's port, and then the API's, because a firewall may admit only the API's port.
pub async fn check(muster_endpoint: SocketAddr, api_port: u16) -> Answer {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    let api = async {
        sleep(API_DELAY).await;
        connect(SocketAddr::new(muster_endpoint.ip(), api_port)).await
    };
    let stream = tokio::select! {
        biased;
        stream = connect(muster_endpoint) => stream,
        _ = api => None,
        () = sleep_until(deadline) => return Answer::Missing,
    };
    // A refused connection, or any answer at the API's port, already shows that the address can be reached.
    let Some(mut stream) = stream else { return Answer::Given };

    let exchange = async {
        stream.write_all(REQUEST).await?;
        stream.read(&mut [0; 512]).await
    };
    if timeout_at(deadline, exchange).await.is_ok() { Answer::Given } else { Answer::Stalled }
}

/// Completes only if a machine answers, and returns `None` if that machine refuses the connection.
async fn connect(to: SocketAddr) -> Option<TcpStream> {
    match TcpStream::connect(to).await {
        Ok(stream) => Some(stream),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => None,
        Err(_) => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_shows_a_machine_and_a_connection_without_an_answer_is_stalled() {
        // Virtual time stands still while a blocking task runs.
        let (resume, paused) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || paused.recv());

        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let closed = socket.local_addr().unwrap();
        assert_eq!(check(closed, closed.port()).await, Answer::Given);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let read_without_answering = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_exact(&mut [0; REQUEST.len()]).await.unwrap();
            drop(resume);
            stream
        };
        let (answer, _stream) =
            tokio::join!(check(listener.local_addr().unwrap(), closed.port()), read_without_answering);
        assert_eq!(answer, Answer::Stalled);
    }
}
