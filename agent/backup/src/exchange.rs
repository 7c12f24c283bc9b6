//! Copies backups between the machines of one cluster. Plain HTTP is enough, because backups are encrypted. A
//! machine must prove that it has the cluster token.
//!
//! ```text
//! GET /backups/ID                                         --> 401, a single-use challenge
//! GET /backups/ID, Authorization: Muster CHALLENGE:PROOF  --> 200, the file
//! ```
//!
//! Without an ID, the answer is the list of IDs.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, Request, Response, StatusCode};
use muster_core::identity::BackupKey;
use muster_sys::edge::clock;
use muster_sys::edge::http::challenge::{self, Challenges};
use muster_sys::edge::http::serve::{Body, Handler, TRANSFER_TIMEOUT, respond_now, response};
use muster_sys::edge::http::{Credentials, Http, HttpRequest};

use super::BackupDir;

pub const PATH: &str = "/backups/";
/// Bytes between two checks of the free disk space.
const CHECK_EVERY_BYTES: u64 = 64 << 20;
/// The rate limit of a download, because etcd uses the same disk.
const MAX_BYTES_PER_SECOND: u64 = 40 << 20;
const MAX_LIST_BYTES: usize = 64 << 10;
const MAX_ERROR_BODY_BYTES: usize = 4_096;
/// The ID that requests the list instead of a backup.
const LIST_ID: &str = "";

fn signed_text(challenge: &str, id: &str) -> String {
    format!("{challenge} GET {PATH}{id}")
}

/// Serves the backups of this directory. Without a key it serves none.
pub fn request_handler(backup_dir: BackupDir, key: Option<BackupKey>) -> Handler {
    let challenges = Challenges::default();
    Arc::new(move |request| respond_now(answer(request, &backup_dir, key.as_ref(), &challenges)))
}

fn answer<T>(
    request: &Request<T>,
    backup_dir: &BackupDir,
    key: Option<&BackupKey>,
    challenges: &Challenges,
) -> Response<Body> {
    let id =
        request.uri().path().strip_prefix(PATH).filter(|id| *id == LIST_ID || backup_dir.path(id).is_some());
    let (Some(id), Some(key), &Method::GET) = (id, key, request.method()) else {
        return response(StatusCode::NOT_FOUND, "there are only backups\n");
    };
    let verified =
        challenges.verify(request, |challenge, proof| key.verifies(&signed_text(challenge, id), proof));
    if verified.is_none() {
        return challenges.issue();
    }
    // Only `LIST_ID` has no path here.
    let Some(path) = backup_dir.path(id) else { return answer_list(backup_dir) };
    match File::open(&path) {
        Ok(file) => Response::new(Body::from(tokio::fs::File::from_std(file))),
        Err(_) => response(StatusCode::NOT_FOUND, "there is no such backup\n"),
    }
}

fn answer_list(backup_dir: &BackupDir) -> Response<Body> {
    match backup_dir.list().into_result() {
        Ok(found) => {
            let ids: String =
                found.iter().flatten().flat_map(|(header, _)| [header.id.as_str(), "\n"]).collect();
            response(StatusCode::OK, ids)
        }
        Err(_) => response(StatusCode::SERVICE_UNAVAILABLE, "the backups cannot be listed\n"),
    }
}

async fn fetch_authorization(
    http: &Http,
    url: &str,
    id: &str,
    key: &BackupKey,
    timeout: Duration,
) -> anyhow::Result<String> {
    let challenge = challenge::request_challenge(http, url, timeout).await?;
    Ok(format!("Muster {challenge}:{}", key.proof(&signed_text(&challenge, id))))
}

/// The IDs of the backups that another machine says it has. The answer is not signed, so it is only for display.
pub async fn list(http: &Http, from: SocketAddr, key: &BackupKey) -> anyhow::Result<Vec<String>> {
    const TIMEOUT: Duration = Duration::from_secs(2);

    let url = format!("http://{from}{PATH}");
    let proof = fetch_authorization(http, &url, LIST_ID, key, TIMEOUT).await?;
    let credentials = Credentials::Proof(&proof);
    let request = HttpRequest { credentials, ..HttpRequest::anonymous(&url, TIMEOUT, MAX_LIST_BYTES) };
    let answer = http.get(&request).await?;
    anyhow::ensure!(answer.status == 200, "{url} answers {}", answer.status);
    Ok(String::from_utf8_lossy(&answer.body).lines().map(str::to_owned).collect())
}

/// Fetches a backup into a file. The caller checks whether it is complete.
pub async fn fetch(
    http: &Http,
    from: SocketAddr,
    id: &str,
    key: &BackupKey,
    backup_dir: &BackupDir,
    mut to: File,
) -> anyhow::Result<()> {
    let url = format!("http://{from}{PATH}{id}");
    let proof = fetch_authorization(http, &url, id, key, Duration::from_secs(10)).await?;
    let began = clock::now();
    let mut bytes = 0_u64;
    let mut next_check_bytes = 0_u64;
    let mut write = |part: &[u8]| {
        bytes += part.len() as u64;
        if bytes >= next_check_bytes {
            next_check_bytes = bytes + CHECK_EVERY_BYTES;
            backup_dir.ensure_room(CHECK_EVERY_BYTES).map_err(std::io::Error::other)?;
        }
        to.write_all(part)?;
        // Return how long to pause, to stay within the rate limit.
        let elapsed = clock::now() - began;
        Ok(Duration::from_millis(bytes * 1_000 / MAX_BYTES_PER_SECOND).saturating_sub(elapsed))
    };
    let credentials = Credentials::Proof(&proof);
    let request =
        HttpRequest { credentials, ..HttpRequest::anonymous(&url, TRANSFER_TIMEOUT, MAX_ERROR_BODY_BYTES) };
    let answer = http.stream(&request, /* body: */ None, &mut write).await?;
    anyhow::ensure!(answer.status == 200, "{url} answers {}: {}", answer.status, answer.excerpt());
    Ok(to.sync_all()?)
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;
    use muster_sys::edge::http::serve::HttpServer;

    use super::super::dir::verify_backup;
    use super::super::pack::testing::{about, backup, key};
    use super::super::rule;
    use super::*;

    #[tokio::test]
    async fn a_machine_with_the_token_gets_the_backup_and_nobody_else() {
        let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (backup_dir, theirs) = (BackupDir::new(directory.path()), BackupDir::new(other.path()));
        let token = "correct-horse-battery-staple";
        let said = about(&rule::name(1_797_714_000, [1, 2, 3]), 1_797_714_000);
        let scratch = backup_dir.scratch_dir().unwrap();
        backup(&scratch.path().join("one"), &said, token, 300_000);
        backup_dir.put(&said.id, &scratch.path().join("one")).unwrap();
        let answers = request_handler(backup_dir, Some(key(token)));
        let served = HttpServer::start(([127, 0, 0, 1], 0).into(), answers, TRANSFER_TIMEOUT);
        let at = served.address().await;
        let http = Http::new();
        let file = |name: &str| other.path().join(name);
        let get = async |id: &str, token: &str, name: &str| {
            let to = fs::create_new(&file(name)).unwrap();
            fetch(&http, at, id, &key(token), &theirs, to).await
        };
        assert_eq!(list(&http, at, &key(token)).await.unwrap(), [said.id.as_str()]);
        assert!(list(&http, at, &key("another-token-of-this-size")).await.is_err());
        get(&said.id, token, "one").await.unwrap();
        assert_eq!(verify_backup(&file("one"), &said.id, &said.cluster_id, &key(token)).unwrap(), said);
        assert!(
            get(&said.id, "another-token-of-this-size", "two").await.unwrap_err().to_string().contains("401")
        );
        assert!(get(&rule::name(5, [0; 3]), token, "three").await.unwrap_err().to_string().contains("404"));
        assert!(get("../../etc/passwd", token, "four").await.unwrap_err().to_string().contains("404"));
        for name in ["two", "three", "four"] {
            assert_eq!(std::fs::metadata(file(name)).unwrap().len(), 0, "{name}");
        }
    }
}
