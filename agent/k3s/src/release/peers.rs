//! Fetches a k3s release file from the cluster's servers, and verifies it with the checksum in their claims.

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use muster_core::decide::suppliers::{Need, Offer, Suppliers, Supply};
use muster_core::types::Sha256;
use muster_sys::edge::http::{Http, HttpRequest};
use muster_sys::edge::task::blocking;
use muster_sys::edge::{clock, fs};
use ring::digest::{Context, SHA256};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::transfer::{AttemptError, MAX_DOWNLOAD_BYTES, Progress, STALL_TIMEOUT, unreadable, write_error};
use muster_sys::edge::http::serve::TRANSFER_TIMEOUT;

pub(super) const PATH: &str = "/k3s/";
/// The name of this source in messages.
pub(super) const NAME: &str = "the cluster's servers";
const SHORTEST_PAUSE: Duration = Duration::from_millis(200);
/// The longest backoff while all servers are busy. It is long, because thousands of agents may be asking.
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// The latest view of which servers offer which files.
pub type Peers = watch::Receiver<Suppliers>;

enum Transfer {
    Verified,
    Busy,
}

/// The downloads that have failed so far.
#[derive(Default)]
struct Failures {
    servers: Vec<SocketAddr>,
    last_error: Option<AttemptError>,
}

/// The result of asking each server once.
enum Round {
    Verified,
    SomeBusy,
    AllFailed,
}

/// Writes the verified file to `temp_path`. Returns `None` if the servers do not supply it.
/// A server that fails is not asked again.
pub(super) async fn fetch_file(
    peers: &Peers,
    need: &Need<'_>,
    temp_path: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<Option<Offer>, AttemptError> {
    let started_at = Instant::now();
    let http = Http::new();
    let mut failures = Failures::default();
    let report_and_wait = |reason: String, pause: Duration| {
        let waiting = Progress { source: NAME.into(), wait_reason: Some(reason), ..Progress::default() };
        progress.send_replace(waiting);
        sleep(pause)
    };

    loop {
        let supply = peers.borrow().choose_supply(need, started_at.elapsed());
        let mut offer = match supply {
            Supply::Fetch(offer) => offer,
            // The caller uses this machine's configured download sources instead.
            Supply::OwnSources => break,
            Supply::Wait(reason) => {
                report_and_wait(reason, SHORTEST_PAUSE).await;
                continue;
            }
        };

        // Start at a random server, to spread the load.
        let [random_byte] = clock::random::<1>().unwrap_or_default();
        let first = usize::from(random_byte) % offer.from.len();
        offer.from.rotate_left(first);
        offer.from.retain(|server| !failures.servers.contains(server));

        match ask_each_server(&http, &offer, temp_path, progress, &mut failures).await {
            Round::Verified => return Ok(Some(offer)),
            Round::AllFailed => break,
            Round::SomeBusy => {
                // The pause grows with the time already spent.
                let pause = (started_at.elapsed() / 10).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
                let reason = "waits for its turn: the servers send k3s to other machines";
                report_and_wait(reason.into(), pause).await;
            }
        }
    }
    match failures.last_error {
        Some(error) => Err(error),
        None => Ok(None),
    }
}

/// Tries the offer's servers in order, until one supplies the file. Adds those that fail to `failures`.
async fn ask_each_server(
    http: &Http,
    offer: &Offer,
    temp_path: &Path,
    progress: &watch::Sender<Progress>,
    failures: &mut Failures,
) -> Round {
    let mut is_any_busy = false;
    for server in &offer.from {
        match download(http, *server, &offer.sha256, temp_path, progress).await {
            Ok(Transfer::Verified) => return Round::Verified,
            Ok(Transfer::Busy) => is_any_busy = true,
            Err(error) => {
                failures.servers.push(*server);
                failures.last_error = Some(error);
            }
        }
        let _ = fs::remove(temp_path);
    }
    if is_any_busy { Round::SomeBusy } else { Round::AllFailed }
}

async fn download(
    http: &Http,
    server: SocketAddr,
    wanted: &Sha256,
    temp_path: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<Transfer, AttemptError> {
    let place = format!("http://{server}{PATH}{wanted}");
    let file = fs::remove(temp_path).and_then(|()| fs::create_new(temp_path));
    let mut file = file.map_err(|error| write_error(temp_path, error.io()))?;
    progress.send_replace(Progress { source: format!("the server {}", server.ip()), ..Progress::default() });

    let mut digest = Context::new(&SHA256);
    let mut write = |chunk: &[u8]| {
        progress.send_modify(|progress| progress.done += chunk.len() as u64);
        if progress.borrow().done > MAX_DOWNLOAD_BYTES {
            return Err(std::io::Error::other("the download is too large"));
        }
        digest.update(chunk);
        let pause_before_next_chunk = Duration::ZERO;
        file.write_all(chunk).map(|()| pause_before_next_chunk)
    };
    let mut received = progress.subscribe();
    // Completes when no chunk has arrived for `STALL_TIMEOUT`.
    let stall = async { while timeout(STALL_TIMEOUT, received.changed()).await.is_ok() {} };

    let request = HttpRequest::anonymous(&place, TRANSFER_TIMEOUT, /* most_bytes: */ 4_096);
    let answer = tokio::select! {
        answer = http.stream(&request, /* body: */ None, &mut write) => answer,
        () = stall => return Err(unreadable(&place, "the server has stopped sending")),
    };
    let answer = answer.map_err(|error| unreadable(&server.to_string(), error))?;

    let found = hex::encode(digest.finish());
    match answer.status {
        200 if found == wanted.as_str() => {}
        200 => return Err(AttemptError::WrongChecksum { place, wanted: wanted.clone(), found }),
        503 => return Ok(Transfer::Busy),
        _ => return Err(AttemptError::Missing { place }),
    }

    blocking(move || file.sync_all()).await.map_err(|error| write_error(temp_path, error))?;
    Ok(Transfer::Verified)
}
