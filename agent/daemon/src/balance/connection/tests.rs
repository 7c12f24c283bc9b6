//! The invariant: a client that sends one request after the other gets a response to each, whenever its connection
//! is told to close, and however late the proxy runs.

use tokio::io::{AsyncReadExt, DuplexStream, WriteHalf, duplex, split};
use tokio::time::sleep;

use super::*;

const CLOSING_TIMEOUT: Duration = Duration::from_secs(2);

impl ToClient for WriteHalf<DuplexStream> {
    // Nothing runs between two writes in a test.
    fn cork(&self) {}
}

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Runs the proxy's task only once in each `interval`, as on an overloaded machine.
async fn starve(task: impl Future<Output = io::Result<()>>, interval: Duration) {
    let mut task = pin!(task);
    while poll_fn(|context| Poll::Ready(task.as_mut().poll(context))).await.is_pending() {
        sleep(interval).await;
    }
}

/// Connects a client to a server through the proxy, which begins to close after `closes_after`.
async fn connect<T>(
    client: impl AsyncFnOnce(DuplexStream) -> T,
    server: impl AsyncFnOnce(DuplexStream),
    closes_after: Duration,
    starvation: Duration,
) -> T {
    let (client_end, front) = duplex(1 << 20);
    let (back, server_end) = duplex(1 << 20);
    let closes_at = Instant::now() + closes_after;
    let closing = async {
        sleep_until(closes_at).await;
        closes_at + CLOSING_TIMEOUT
    };
    let proxy = starve(forward(split(front), split(back), closing), starvation);
    tokio::join!(client(client_end), server(server_end), proxy).0
}

async fn echo(mut stream: DuplexStream, latency: Duration) {
    while let Ok(request) = stream.read_u8().await {
        sleep(latency).await;
        let _ = stream.write_u8(request).await;
    }
}

/// Sends requests until it sees the close, and returns whether each had a response. A request takes `pause` from the
/// client's last look at the connection until it reaches the proxy, so the client cannot react to a close meanwhile.
async fn send_until_closed(mut stream: DuplexStream, pause: Duration) -> bool {
    loop {
        let _ = stream.write_u8(1).await;
        if stream.read_u8().await.is_err() {
            return false;
        }
        if timeout(Duration::ZERO, stream.read_u8()).await.is_ok() {
            return true;
        }
        sleep(pause).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_of_a_busy_client_is_lost_whenever_the_close_begins() {
    for (pause, latency, starvation) in
        [(0, 2, 1), (45, 5, 1), (100, 5, 1), (100, 5, 70), (100, 5, 250), (400, 5, 20), (100, 800, 1)]
    {
        for closes_after in (0..3_000).step_by(97) {
            let client = async |stream| send_until_closed(stream, ms(pause)).await;
            let server = async |stream| echo(stream, ms(latency)).await;
            // Only a slow server's handshake can outlast the timeout.
            let closes_after = ms(closes_after + 3 * latency);

            let has_all_responses = connect(client, server, closes_after, ms(starvation)).await;
            assert!(has_all_responses, "{pause}, {latency} and {starvation} ms, after {closes_after:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_closes_although_its_events_continue() {
    let began = Instant::now();
    let client = async |mut stream: DuplexStream| {
        for _ in 0..=HANDSHAKE_ANSWERS {
            stream.write_u8(1).await.unwrap();
            stream.read_u8().await.unwrap();
        }
        stream.read_to_end(&mut Vec::new()).await.unwrap();
        began.elapsed()
    };
    let server = async |mut stream: DuplexStream| {
        while stream.write_u8(1).await.is_ok() {
            sleep(ms(100)).await;
        }
    };

    assert!(connect(client, server, ms(1_000), ms(1)).await < ms(1_100) + CLIENT_IDLE_TIME);
}

#[tokio::test(start_paused = true)]
async fn a_long_response_arrives_whole() {
    const LENGTH: usize = 5 * BUFFER_BYTES + 1;
    let client = async |mut stream: DuplexStream| {
        for _ in 0..HANDSHAKE_ANSWERS {
            stream.write_u8(1).await.unwrap();
            stream.read_u8().await.unwrap();
        }
        stream.write_u8(2).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap()
    };
    let server = async |mut stream: DuplexStream| {
        while let Ok(request) = stream.read_u8().await {
            stream.write_all(&vec![0; if request == 1 { 1 } else { LENGTH }]).await.unwrap();
        }
    };

    assert_eq!(connect(client, server, Duration::ZERO, ms(1)).await, LENGTH);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_never_answers_delays_the_close_only_until_the_deadline() {
    let began = Instant::now();
    let client = async |stream| (send_until_closed(stream, Duration::ZERO).await, began.elapsed());
    let server = async |mut stream: DuplexStream| drop(stream.read_to_end(&mut Vec::new()).await);

    let (has_response, waited) = connect(client, server, Duration::ZERO, ms(1)).await;
    assert!(
        !has_response && (CLOSING_TIMEOUT - LINGER_TIME..CLOSING_TIMEOUT).contains(&waited),
        "{waited:?}"
    );
}
