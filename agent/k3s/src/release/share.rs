//! Serves this server's verified k3s binaries and image archives to other nodes at `GET /k3s/SHA256`. Plain HTTP is
//! enough, because the checksum is in the server's signed claim. Limits on concurrency and rate protect etcd, which
//! uses the same disk and network.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Bytes, Frame};
use hyper::{Request, Response, StatusCode};
use muster_core::gossip::ReleaseFile;
use muster_core::types::lock;
use muster_sys::edge::http::serve::{Body, response};
use muster_sys::edge::{fs, task};
use tokio::io::AsyncReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::MissedTickBehavior;

use super::peers::PATH;
use super::transfer::STALL_TIMEOUT;
use super::{Arch, archive, find_built_in_sum, verified};
use crate::Paths;
use crate::upgrade::kept;

/// The limit on concurrent transfers. Further clients get 503, and ask another server.
const MAX_TRANSFERS: usize = 2;
const CHUNK_BYTES: usize = 256 << 10;
/// 25 MiB/s for each transfer.
const CHUNK_INTERVAL: Duration = Duration::from_millis(10);

struct OfferedFile {
    file: ReleaseFile,
    path: PathBuf,
}

pub struct Share {
    offered: Mutex<Vec<OfferedFile>>,
    transfers: Arc<Semaphore>,
}

impl Default for Share {
    fn default() -> Self {
        Self { offered: Mutex::default(), transfers: Arc::new(Semaphore::new(MAX_TRANSFERS)) }
    }
}

impl Share {
    /// Serves the verified files that are still on the disk, and returns them for the claim.
    pub fn offer_files(&self, paths: &Paths, installed_release: &str, arch: Arch) -> Vec<ReleaseFile> {
        let mut files = verified::read_files(&paths.state_dir);
        let binary_name = arch.asset();
        // Muster before 0.4.0 recorded no checksum for the installed binary, so use the checksum built into Muster.
        if let Some(sum) = find_built_in_sum(installed_release, arch)
            && !files.iter().any(|file| file.release == installed_release && file.name == binary_name)
        {
            let sha256 = sum.to_string();
            files.push(ReleaseFile { release: installed_release.into(), name: binary_name.into(), sha256 });
        }

        let locate = |file: ReleaseFile| {
            let is_image_archive = file.name != binary_name;
            let path = if is_image_archive {
                archive::locate_staged(&paths.data_dir, &file.release, &file.name)
            } else if file.release == installed_release {
                paths.binary.clone()
            } else {
                kept::path(&paths.binary, &file.release)
            };
            fs::known_file(&path).assume_absent("the file is then not offered")?;
            Some(OfferedFile { file, path })
        };
        let stored: Vec<OfferedFile> = files.into_iter().filter_map(locate).collect();

        let files = stored.iter().map(|offer| offer.file.clone()).collect();
        *lock(&self.offered) = stored;
        files
    }

    /// `None` unless the request is for an offered file that can be opened.
    pub fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        let sum = request.uri().path().strip_prefix(PATH)?;
        let path = lock(&self.offered).iter().find(|offer| offer.file.sha256 == sum)?.path.clone();
        let Ok(permit) = Arc::clone(&self.transfers).try_acquire_owned() else {
            return Some(response(StatusCode::SERVICE_UNAVAILABLE, "busy\n"));
        };

        let file = std::fs::File::open(path).ok()?;
        let (sender, receiver) = mpsc::channel(1);
        task::spawn(send_file(file.into(), sender, permit));
        Some(Response::new(Body::wrap(Chunks(receiver))))
    }
}

/// Sends a file at a limited rate. It stops if a read fails or the client stalls, and the client's checksum then
/// fails.
async fn send_file(mut file: tokio::fs::File, to: mpsc::Sender<Bytes>, _permit: OwnedSemaphorePermit) {
    let mut pace = tokio::time::interval(CHUNK_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        pace.tick().await;
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let Ok(bytes_read) = file.read_buf(&mut chunk).await else { return };
        if bytes_read == 0 || to.send_timeout(chunk.into(), STALL_TIMEOUT).await.is_err() {
            return;
        }
    }
}

struct Chunks(mpsc::Receiver<Bytes>);

impl hyper::body::Body for Chunks {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(Frame::data).map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::Sha256;

    use super::*;

    const MEBIBYTES: usize = 5;

    fn share_binary(root: &tempfile::TempDir) -> Share {
        let paths = Paths::under(root.path());
        for directory in [&*paths.state_dir, fs::directory_of(&paths.binary)] {
            fs::create_directory(directory, 0o700).unwrap();
        }
        fs::write_atomic(&paths.binary, &vec![0; MEBIBYTES << 20], 0o600).unwrap();

        let share = Share::default();
        assert_eq!(share.offer_files(&paths, "v2", Arch::Amd64), [], "it was not verified");
        for (release, digit) in [("v1", "b"), ("v2", "a")] {
            verified::remember_file(
                &paths.state_dir,
                release,
                "k3s",
                &Sha256::parse(&digit.repeat(64)).unwrap(),
            );
        }
        assert_eq!(share.offer_files(&paths, "v2", Arch::Amd64).len(), 1, "v1 is gone");
        share
    }

    fn ask(share: &Share, name: &str) -> Option<Response<Body>> {
        share.answer(&Request::get(format!("{PATH}{name}")).body(()).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn two_of_fifty_machines_are_served_and_stalled_ones_lose_their_place() {
        let root = tempfile::tempdir().unwrap();
        let share = share_binary(&root);
        assert!(ask(&share, &"b".repeat(64)).is_none() && ask(&share, "k3s-verified").is_none());

        let answers = Vec::from_iter((0..50).map(|_| ask(&share, &"a".repeat(64)).unwrap()));
        assert_eq!(answers.iter().filter(|answer| answer.status() == 503).count(), 48);

        tokio::time::sleep(2 * STALL_TIMEOUT).await;
        assert_eq!(ask(&share, &"a".repeat(64)).unwrap().status(), 200);
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_client_gets_no_more_than_25_mib_a_second() {
        let root = tempfile::tempdir().unwrap();
        let began = tokio::time::Instant::now();
        let answer = ask(&share_binary(&root), &"a".repeat(64)).unwrap();

        assert_eq!(reqwest::Response::from(answer).bytes().await.unwrap().len(), MEBIBYTES << 20);
        assert!(began.elapsed() >= Duration::from_millis(200), "{:?}", began.elapsed());
    }
}
