//! Tests whether a machine exists at an address, by connecting over TCP. Its kernel accepts or refuses the
//! connection, however busy or broken its programs are.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Enough that, with 30 % packet loss in each direction, all attempts fail only once in 700,000 probes.
const ATTEMPTS: u32 = 20;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(40);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It has accepted or refused a connection.
    Answers,
    Silent,
    /// This machine could not ask, for example because it has no free socket.
    Unknown,
}

/// Probes all addresses at once, alternating between the two TCP ports. A probe ends at its first answer.
pub async fn probe_all(addresses: Vec<IpAddr>, ports: [u16; 2]) -> BTreeMap<IpAddr, Presence> {
    let mut probes = JoinSet::new();
    for address in addresses {
        probes.spawn(async move { (address, probe(address, ports).await) });
    }
    probes.join_all().await.into_iter().collect()
}

async fn probe(address: IpAddr, ports: [u16; 2]) -> Presence {
    let mut attempts = JoinSet::new();
    for (number, port) in (0..ATTEMPTS).zip(ports.into_iter().cycle()) {
        attempts.spawn(async move {
            sleep(ATTEMPT_INTERVAL * number).await;
            connect(SocketAddr::new(address, port)).await.map_err(|error| error.kind())
        });
    }

    let mut presence = Presence::Silent;
    while let Some(attempt) = attempts.join_next().await {
        match attempt {
            Ok(Ok(()) | Err(ErrorKind::ConnectionRefused)) => return Presence::Answers,
            Ok(Err(ErrorKind::TimedOut | ErrorKind::HostUnreachable)) => {}
            Ok(Err(_)) | Err(_) => presence = Presence::Unknown,
        }
    }
    presence
}

async fn connect(at: SocketAddr) -> io::Result<()> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        let answer = seam.run_command(&format!("connect {}", at.ip()));
        return answer.map(drop).map_err(|_| ErrorKind::TimedOut.into());
    }
    timeout(ATTEMPT_TIMEOUT, TcpStream::connect(at)).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_shows_a_machine() {
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let at = closed.local_addr().unwrap();
        assert_eq!(probe(at.ip(), [at.port(); 2]).await, Presence::Answers);
    }
}
