//! An S3-compatible store on the lab's switch. It checks every signature, honours conditional requests, and
//! can fail, deny access or truncate on purpose.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use muster_core::types::{Secret, lock};

use crate::net::{GATEWAY, Net};
use crate::outage::{Outage, Outages};
use crate::sigv4::{self, RequestSigner, SignedRequest};
use crate::wire::on_switch;
use crate::worker::Worker;

/// The only access key that is accepted.
pub const KEY_ID: &str = "AKIDLAB";
/// Its secret.
pub const SECRET: &str = "lab/secret+of=the/store";
pub const BUCKET: &str = "backups";
/// Keys in one page of a list: few, so that every list has several.
const PAGE: usize = 3;
/// In place of a status: the connection is closed without an answer.
pub(crate) const HANG_UP: u16 = 0;

/// How the store behaves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mood {
    /// Normal operation.
    #[default]
    Well,
    /// Every request is answered 503.
    Away,
    /// The credentials may only write.
    WriteOnly,
    /// The credentials may only read.
    ReadOnly,
    /// Headers need not be signed, as in many stores but not in Amazon's.
    Lenient,
    /// Conditions are ignored, as by some stores.
    Careless,
    /// Conditions are refused, as by some other stores.
    Unconditional,
    /// `If-Match` is true only for a tag without its quotes, as in Ceph.
    Ceph,
    /// `If-Match` is never true.
    Unmatched,
}

#[derive(Debug, Clone)]
struct Object {
    body: Vec<u8>,
    written: SystemTime,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, Object>,
    uploads: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
    mood: Mood,
    refused: Vec<String>,
    /// Errors that the next requests get, the last one first, each with its status; 0 lets a request pass.
    stumbles: Vec<(u16, &'static str)>,
}

/// A store that runs until it is dropped.
#[derive(Debug)]
pub struct Bucket {
    /// Its URL, without a trailing slash.
    pub url: String,
    pub outages: Outages,
    state: Arc<Mutex<State>>,
    _worker: Worker,
}

impl Bucket {
    /// Starts serving the lab's hosts.
    ///
    /// # Errors
    /// The switch's namespace cannot be entered, or no port is free.
    pub fn open(net: &Net) -> Result<Self> {
        let address: Ipv4Addr = GATEWAY.parse().context("the switch's address")?;
        Self::serve(on_switch(net, || Ok(TcpListener::bind(SocketAddrV4::new(address, 0))?))?)
    }

    /// Serves the clients of this listener.
    ///
    /// # Errors
    /// The listener is no longer usable.
    pub fn serve(listener: TcpListener) -> Result<Self> {
        let url = format!("http://{}", listener.local_addr().context("the store's address")?);
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let outages = Outages::default();
        let present = outages.clone();

        let worker = Worker::serve(listener, move |caller| {
            let Ok(peer) = caller.peer_addr() else { return };
            drop(converse(caller, |request| {
                let outage = present.of_caller(peer.ip());
                if let Some(refusal) = outage.and_then(|outage| outage.intercept("SlowDown", "AccessDenied"))
                {
                    return refusal;
                }
                let answer = said(request, &mut lock(&shared));
                if outage == Some(Outage::Inconsistent) { error(500, "InternalError") } else { answer }
            }));
        })?;
        Ok(Self { url, outages, state, _worker: worker })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the store's behaviour.
    pub fn feels(&self, mood: Mood) {
        self.state().mood = mood;
    }

    /// Makes all objects older. Their age is measured by the store's clock.
    pub fn ages(&self, by: Duration) {
        for object in self.state().objects.values_mut() {
            object.written -= by;
        }
    }

    /// Makes the next requests fail with these errors, the last one first. Status 0 lets a request pass.
    pub fn stumbles(&self, errors: &[(u16, &'static str)]) {
        self.state().stumbles = errors.to_vec();
    }

    /// The keys of all objects.
    pub fn keys(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// The content of an object.
    pub fn object(&self, key: &str) -> Option<Vec<u8>> {
        self.state().objects.get(key).map(|object| object.body.clone())
    }

    pub fn put(&self, key: &str, body: Vec<u8>) {
        self.state().objects.insert(key.to_owned(), Object { body, written: SystemTime::now() });
    }

    pub fn delete(&self, key: &str) {
        self.state().objects.remove(key);
    }

    /// Damages an object in its middle.
    pub fn damage(&self, key: &str) {
        if let Some(object) = self.state().objects.get_mut(key) {
            let middle = object.body.len() / 2;
            if let Some(byte) = object.body.get_mut(middle) {
                *byte ^= 1;
            }
        }
    }

    /// Requests that were refused for their signature.
    pub fn refused(&self) -> Vec<String> {
        self.state().refused.clone()
    }
}

pub(crate) struct Request {
    method: String,
    pub path: String,
    query: Vec<(String, String)>,
    headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Request {
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(one, _)| one == name).map(|(_, value)| value.as_str())
    }
}

pub(crate) struct Answer {
    status: u16,
    pub headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

pub(crate) fn answer(status: u16, body: impl Into<Vec<u8>>) -> Answer {
    Answer { status, headers: Vec::new(), body: body.into() }
}

pub(crate) fn error(status: u16, code: &str) -> Answer {
    error_with(status, code, "no")
}

fn error_with(status: u16, code: &str, message: &str) -> Answer {
    answer(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

/// Percent-decoded.
pub(crate) fn plain(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let digits: Option<[u8; 2]> = (byte == b'%').then(|| Some([rest.next()?, rest.next()?])).flatten();
        let decoded = digits.and_then(|two| hex::decode(two).ok()?.first().copied());
        bytes.push(decoded.unwrap_or(byte));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn read(lines: &mut impl BufRead) -> Result<Option<Request>> {
    let mut line = String::new();
    if lines.read_line(&mut line)? == 0 {
        return Ok(None);
    }
    let mut words = line.split(' ');
    let method = words.next().unwrap_or_default().to_owned();
    let target = words.next().context("half a request")?.to_owned();
    let mut headers = BTreeMap::new();
    loop {
        let mut line = String::new();
        ensure!(lines.read_line(&mut line)? > 0, "half a request");
        let Some((name, value)) = line.trim().split_once(':') else { break };
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    let length = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut body = vec![0; length];
    lines.read_exact(&mut body)?;
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let query = query.split('&').filter(|part| !part.is_empty()).map(|part| {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        // As in a form, a plus sign in a query is a space.
        (plain(name), plain(&value.replace('+', " ")))
    });
    Ok(Some(Request { method, path: path.to_owned(), query: query.collect(), headers, body }))
}

/// Serves one connection, which may carry several requests.
pub(crate) fn converse(caller: &TcpStream, respond: impl Fn(&Request) -> Answer) -> Result<()> {
    caller.set_nonblocking(false)?;
    caller.set_read_timeout(Some(Duration::from_secs(30)))?;
    let mut lines = BufReader::new(caller);
    while let Some(request) = read(&mut lines)? {
        let said = respond(&request);
        if said.status == HANG_UP {
            break;
        }
        let mut out = caller;
        let mut text = format!(
            "HTTP/1.1 {} x\r\nContent-Length: {}\r\nDate: {}\r\n",
            said.status,
            said.body.len(),
            date(SystemTime::now())
        );
        for (name, value) in &said.headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        out.write_all(format!("{text}\r\n").as_bytes())?;
        out.write_all(&said.body)?;
    }
    Ok(())
}

fn unix_seconds(at: SystemTime) -> i64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().try_into().unwrap_or_default()
}

/// Formats a time as an HTTP date.
fn date(at: SystemTime) -> String {
    const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
    const MONTHS: [&str; 12] =
        ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let unix = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let text = muster_sys::edge::clock::utc_short(i64::try_from(unix).unwrap_or_default());
    let month = text[4..6].parse::<usize>().map_or("Jan", |month| MONTHS[month - 1]);
    format!(
        "{}, {} {month} {} {}:{}:{} GMT",
        DAYS[(unix / 86_400 % 7) as usize],
        &text[6..8],
        &text[..4],
        &text[9..11],
        &text[11..13],
        &text[13..15]
    )
}

/// The reason why this request is not validly signed with the access key, if any.
pub(crate) fn forged(request: &Request, service: &str) -> Option<&'static str> {
    let header = |name: &str| request.headers.get(name).map(String::as_str).unwrap_or_default();
    let said = header("authorization");
    let part =
        |name: &str| said.split([' ', ',']).find_map(|part| part.strip_prefix(name)).unwrap_or_default();
    let scope: Vec<&str> = part("Credential=").split('/').collect();
    let [KEY_ID, _, region, _, "aws4_request"] = scope[..] else { return Some("InvalidAccessKeyId") };
    let sum = hex::encode(ring::digest::digest(&ring::digest::SHA256, &request.body));
    if service == "s3" && header("x-amz-content-sha256") != sum {
        return Some("XAmzContentSHA256Mismatch");
    }
    let old_sum = base64::engine::general_purpose::STANDARD.encode(md5::compute(&request.body).0);
    if request.method == "PUT" && header("content-md5") != old_sum {
        return Some("BadDigest");
    }
    let names: Vec<&str> = part("SignedHeaders=").split(';').collect();
    if !["host", "x-amz-date"].iter().all(|name| names.contains(name)) {
        return Some("SignatureDoesNotMatch");
    }
    let headers: Vec<(&str, &str)> = names.iter().map(|name| (*name, header(name))).collect();
    let query: Vec<(&str, &str)> =
        request.query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let near = |ago: i64| {
        muster_sys::edge::clock::utc_short(i64::try_from(unix).unwrap_or_default() - ago)
            == header("x-amz-date")
    };
    let Some(ago) = (-900..900).find(|ago| near(*ago)) else { return Some("RequestTimeTooSkewed") };
    let secret = Secret::new(SECRET.to_owned());
    let unix = i64::try_from(unix).unwrap_or_default() - ago;
    let signer = RequestSigner { key_id: KEY_ID, secret: &secret, region, service, unix };
    let signed = SignedRequest {
        method: &request.method,
        path: &request.path,
        query: &query,
        headers: &headers,
        body: &request.body,
    };
    (sigv4::authorization(&signer, &signed) != said).then_some("SignatureDoesNotMatch")
}

/// Amazon S3 refuses a request that has one of these headers outside its signature.
fn find_unsigned_header(request: &Request) -> Option<&String> {
    let parts = request.headers.get("authorization")?.split([' ', ',']);
    let signed: Vec<&str> = parts
        .filter_map(|part| part.strip_prefix("SignedHeaders="))
        .flat_map(|names| names.split(';'))
        .collect();

    let mut names =
        request.headers.keys().filter(|name| name.starts_with("x-amz-") || *name == "content-md5");
    names.find(|name| !signed.contains(&name.as_str()))
}

fn tag(body: &[u8]) -> String {
    format!("\"{}\"", &hex::encode(ring::digest::digest(&ring::digest::SHA256, body))[..32])
}

fn said(request: &Request, state: &mut State) -> Answer {
    if state.mood == Mood::Away {
        return error(503, "ServiceUnavailable");
    }
    if matches!(&*request.method, "PUT" | "POST") && !request.headers.contains_key("content-length") {
        return error(411, "MissingContentLength");
    }
    if let Some((status, code)) = state.stumbles.pop().filter(|(status, _)| *status > 0) {
        return error(status, code);
    }
    if let Some(code) = forged(request, "s3") {
        state.refused.push(format!("{} {}: {code}", request.method, request.path));
        return error(403, code);
    }
    if let Some(name) = find_unsigned_header(request).filter(|_| state.mood != Mood::Lenient) {
        state.refused.push(format!("{} {}: {name} is not signed", request.method, request.path));
        return error_with(403, "AccessDenied", &format!("The header {name} is not signed"));
    }
    let path = plain(&request.path);
    let path = path.trim_start_matches('/');
    let (BUCKET, key) = path.split_once('/').unwrap_or((path, "")) else { return error(404, "NoSuchBucket") };
    let query = |name: &str| request.parameter(name);
    let upload = query("uploadId");
    match (request.method.as_str(), upload) {
        ("GET" | "DELETE", _) if state.mood == Mood::WriteOnly => error(403, "AccessDenied"),
        ("PUT" | "POST" | "DELETE", _) if state.mood == Mood::ReadOnly => {
            error_with(403, "AccessDenied", "This key may only read")
        }
        ("GET", _) if key.is_empty() => {
            listed(state, query("prefix").unwrap_or_default(), query("continuation-token"))
        }
        ("GET", _) => match state.objects.get(key) {
            Some(object) => got(object, request.headers.get("range").map(String::as_str)),
            None => error(404, "NoSuchKey"),
        },
        ("POST", None) if query("uploads").is_some() => {
            let name = format!("upload-{}", state.uploads.len() + 1);
            state.uploads.insert(name.clone(), BTreeMap::new());
            answer(200, format!("<R><UploadId>{name}</UploadId></R>"))
        }
        ("PUT", Some(name)) => {
            let number = query("partNumber").and_then(|number| number.parse().ok()).unwrap_or(0);
            let Some(parts) = state.uploads.get_mut(name) else { return error(404, "NoSuchUpload") };
            parts.insert(number, request.body.clone());
            Answer { headers: vec![("ETag", tag(&request.body))], ..answer(200, "") }
        }
        ("POST", Some(name)) => {
            let Some(parts) = state.uploads.remove(name) else { return error(404, "NoSuchUpload") };
            let list = String::from_utf8_lossy(&request.body).replace("&quot;", "\"");
            let small = parts.values().rev().skip(1).any(|part| part.len() < 5 << 20);
            // This error comes with the status of a success.
            if small || parts.values().any(|part| !list.contains(&tag(part))) {
                return error(200, "InvalidPart");
            }
            let body = parts.into_values().flatten().collect();
            state.objects.insert(key.to_owned(), Object { body, written: SystemTime::now() });
            answer(200, "<R><Key>done</Key><ETag>whole</ETag></R>")
        }
        ("DELETE", Some(name)) => {
            state.uploads.remove(name);
            answer(204, "")
        }
        ("PUT", None) => {
            let found = state.objects.get(key).map(|object| tag(&object.body));
            let wanted = request.headers.get("if-match");
            let new = request.headers.contains_key("if-none-match");
            if state.mood == Mood::Unconditional && (new || wanted.is_some()) {
                return error(501, "NotImplemented");
            }
            let matching = match state.mood {
                Mood::Ceph => found.as_deref().map(|tag| tag.trim_matches('"')),
                Mood::Unmatched => None,
                _ => found.as_deref(),
            };
            if state.mood != Mood::Careless
                && (new && found.is_some() || wanted.is_some_and(|wanted| matching != Some(wanted.as_str())))
            {
                return error(412, "PreconditionFailed");
            }
            let object = Object { body: request.body.clone(), written: SystemTime::now() };
            state.objects.insert(key.to_owned(), object);
            Answer { headers: vec![("ETag", tag(&request.body))], ..answer(200, "") }
        }
        ("DELETE", None) => {
            state.objects.remove(key);
            answer(204, "")
        }
        _ => error(405, "MethodNotAllowed"),
    }
}

fn got(object: &Object, range: Option<&str>) -> Answer {
    let mut headers = vec![("ETag", tag(&object.body)), ("Last-Modified", date(object.written))];
    let part = range.and_then(|range| {
        let (from, to) = range.strip_prefix("bytes=")?.split_once('-')?;
        Some((from.parse::<usize>().ok()?, to.parse::<usize>().ok()?))
    });
    match part {
        None => Answer { headers, ..answer(200, object.body.clone()) },
        Some((from, to)) if from < object.body.len() => {
            let part = &object.body[from..object.body.len().min(to + 1)];
            headers.push((
                "Content-Range",
                format!("bytes {from}-{}/{}", from + part.len() - 1, object.body.len()),
            ));
            Answer { headers, ..answer(206, part) }
        }
        // An empty object has no part.
        Some(_) => error(416, "InvalidRange"),
    }
}

fn listed(state: &State, prefix: &str, after: Option<&str>) -> Answer {
    let mut left = state
        .objects
        .iter()
        .filter(|(key, _)| key.starts_with(prefix) && after.is_none_or(|after| key.as_str() > after));
    let page: Vec<_> = left.by_ref().take(PAGE).collect();
    let mut text = String::from(
        "<?xml version=\"1.0\"?><ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">",
    );
    for (key, object) in &page {
        let written = muster_sys::edge::clock::utc(unix_seconds(object.written));
        let size = object.body.len();
        text.push_str(&format!(
            "<Contents><Key>{key}</Key><LastModified>{written}Z</LastModified><Size>{size}</Size></Contents>"
        ));
    }
    if let (Some((last, _)), true) = (page.last(), left.next().is_some()) {
        text.push_str(&format!("<NextContinuationToken>{last}</NextContinuationToken>"));
    }
    answer(200, format!("{text}</ListBucketResult>"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use muster_backup::rule::name;
    use muster_backup::store::{ClaimResult, Store, StoredBackup};
    use muster_backup::{BackupHeader, Reason};
    use muster_core::backup::{Restorer, Roster, folder};
    use muster_core::config::testing::restoring_store;
    use muster_core::config::{StoreService, StoreSettings};
    use muster_core::founding::testing::certificate;
    use muster_core::identity::BackupKey;
    use muster_core::types::{CaHash, ClusterId};
    use muster_sys::edge::http::web::Web;
    use muster_sys::edge::store::StoreError;

    use super::*;

    const NOW: i64 = 1_797_714_000;
    const DAY: i64 = 86_400;

    struct Place {
        bucket: Bucket,
        room: tempfile::TempDir,
    }

    impl Place {
        fn new() -> Self {
            let bucket = Bucket::serve(TcpListener::bind("127.0.0.1:0").unwrap()).unwrap();
            let room = tempfile::tempdir().unwrap();
            let place = Self { bucket, room };
            place.write("keys", &format!("aws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n"));
            place
        }

        fn write(&self, file: &str, text: &str) {
            use std::os::unix::fs::PermissionsExt;
            let path = self.room.path().join(file);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }

        fn store(&self, token: &str) -> Store {
            self.store_in(BUCKET, "a folder/two", token)
        }

        fn store_in(&self, bucket: &str, folder: &str, token: &str) -> Store {
            let wanted = StoreSettings {
                service: StoreService::S3,
                bucket: bucket.to_owned(),
                folder: folder.to_owned(),
                endpoint: Some(self.bucket.url.clone()),
                region: None,
                credentials: Some(self.room.path().join("keys")),
                ca_file: None,
                restores_automatically: false,
            };
            let key = BackupKey::derive("lab", &Secret::new(token.to_owned()));
            Store::of(wanted, Web::new().unwrap(), "lab", &key)
        }

        async fn keep(
            &self,
            store: &Store,
            about: &BackupHeader,
            size: usize,
        ) -> Result<Vec<u8>, StoreError> {
            let mut bytes =
                format!("muster-backup 1\n{}\n", serde_json::to_string(about).unwrap()).into_bytes();
            bytes.extend((0..size).map(|n| (n * 7 / 3) as u8));
            let file = self.room.path().join("file");
            std::fs::write(&file, &bytes).unwrap();
            store.upload(about, &file).await.map(|()| bytes)
        }
    }

    fn about(ago: i64, why: Reason) -> BackupHeader {
        BackupHeader {
            id: name(NOW - ago, [1, 2, 3]),
            cluster: "lab".to_owned(),
            cluster_id: ClusterId::from_digest(&[1; 32]),
            era: 1,
            ca: CaHash::from_digest(&[1; 32]),
            taken_unix: NOW - ago,
            by: "node1".to_owned(),
            why,
            revision: 8,
            recovery: None,
            k3s: "v1.36.3+k3s1".to_owned(),
            salt: String::new(),
            token: None,
            settings: None,
            reserves_memory: false,
            sequence: None,
            key_mark: None,
        }
    }

    fn restorer(node: &str, ballot: u64) -> Restorer {
        Restorer { node: node.to_owned(), name: node.to_owned(), ballot, ..Restorer::default() }
    }

    /// Returns the age with which it is read again.
    async fn write_heartbeat(store: &Store) -> Duration {
        let BackupHeader { cluster_id, ca, .. } = about(0, Reason::Schedule);
        let roster = Roster { cluster: cluster_id, ca: Some(ca), ..Roster::of(&certificate(1)) };
        store.write_heartbeat(&roster).await.unwrap();

        let read = store.read_heartbeat().await.unwrap().unwrap();
        assert_eq!(read.roster, Some(roster));
        read.age
    }

    #[tokio::test]
    async fn a_line_is_read_and_pruned_across_restores() {
        let place = Place::new();
        let store = place.store("correct-horse-battery-staple");
        let expired = about(60 * DAY, Reason::Schedule);
        let yesterday = about(DAY, Reason::Schedule);
        let restored = BackupHeader {
            era: 2,
            cluster_id: ClusterId::from_digest(&[2; 32]),
            ..about(2 * DAY, Reason::Schedule)
        };
        let foreign = BackupHeader { ca: CaHash::from_digest(&[3; 32]), ..about(70 * DAY, Reason::Schedule) };
        for one in [&expired, &yesterday, &restored, &foreign] {
            place.keep(&store, one, 10).await.unwrap();
        }
        let torn = about(0, Reason::Schedule);
        place.write("torn", "muster-backup 1\n{");
        store.upload(&torn, &place.room.path().join("torn")).await.unwrap();

        store.prune(&restored.ca, NOW, None).await.unwrap();
        let contents = store.read_contents(None, &mut Default::default()).await.unwrap();
        assert_eq!(contents.lineage, [restored.info(), yesterday.info()]);
        assert_eq!(contents.foreign, [foreign.info()]);
        assert_eq!(contents.unreadable, [torn.id].into());
    }

    #[tokio::test]
    async fn pruning_keeps_the_last_backup_of_the_living_cluster_and_not_that_of_an_old_copy() {
        let place = Place::new();
        let store = place.store("correct-horse-battery-staple");
        let own = about(60 * DAY, Reason::Schedule);
        let copy = BackupHeader {
            era: 2,
            cluster_id: ClusterId::from_digest(&[2; 32]),
            ..about(70 * DAY, Reason::Schedule)
        };
        for one in [&own, &copy] {
            place.keep(&store, one, 10).await.unwrap();
        }
        write_heartbeat(&store).await;

        store.prune(&own.ca, NOW, None).await.unwrap();
        assert_eq!(ids(&store).await, [own.id]);
    }

    #[tokio::test]
    async fn an_archived_backup_blocks_only_a_restore_that_may_need_it() {
        let place = Place::new();
        let store = place.store("correct-horse-battery-staple");
        let (old, new) = (about(2 * DAY, Reason::Schedule), about(DAY, Reason::Schedule));
        for one in [&old, &new] {
            place.keep(&store, one, 10).await.unwrap();
        }
        let (well, archived) = ((0, ""), (403, "InvalidObjectState"));
        let read = async |answers: [(u16, &'static str); 2], named: Option<&str>| {
            // The heartbeat and the list are read first, then the old backup, then the new one.
            place.bucket.stumbles(&[answers[1], answers[0], well, well]);
            store.read_contents(named, &mut Default::default()).await
        };

        let contents = read([archived, well], None).await.unwrap();
        assert_eq!(contents.lineage, [new.info()]);
        assert_eq!(contents.unreadable, [old.id.clone()].into());

        let error = read([well, archived], None).await.unwrap_err();
        assert!(!matches!(error, StoreError::Denied(_)), "a denial may pass for an empty store: {error}");
        assert_eq!(read([well, archived], Some(&old.id)).await.unwrap().lineage, [old.info()]);
    }

    async fn ids(store: &Store) -> Vec<String> {
        store.list().await.unwrap().into_iter().map(|one| one.id).collect()
    }

    #[tokio::test]
    async fn backups_come_back_as_they_went_and_old_ones_go() {
        let place = Place::new();
        let store = place.store("correct-horse-battery-staple");
        assert!(store.list().await.unwrap().is_empty());
        let mut kept = Vec::new();
        for (days, why) in
            [(60, Reason::Schedule), (12, Reason::Hand), (11, Reason::Schedule), (10, Reason::Schedule)]
        {
            let about = about(days * DAY, why);
            place.keep(&store, &about, 10).await.unwrap();
            kept.push(about.id);
        }
        // A multipart upload with a small last part.
        let large = about(0, Reason::Schedule);
        let bytes = place.keep(&store, &large, 33 << 20).await.unwrap();
        kept.push(large.id.clone());
        assert_eq!(ids(&store).await, kept, "over several pages");
        let found = store.list().await.unwrap().pop().unwrap();
        let expected = StoredBackup {
            id: large.id.clone(),
            cluster: folder(&large.cluster_id),
            bytes: bytes.len() as u64,
        };
        assert_eq!(found, expected);
        assert_eq!(store.read_header(&found).await.unwrap().unwrap(), large);
        let path = place.room.path().join("again");
        store.fetch(&found, &mut std::fs::File::create(&path).unwrap()).await.unwrap();
        assert!(std::fs::read(&path).unwrap() == bytes, "it came back changed");

        // A request that fails on a stalled connection or a busy store is sent again.
        place.bucket.stumbles(&[(400, "BadDigest"), (400, "RequestTimeout")]);
        place.keep(&store, &large, 10).await.unwrap();
        let well = (0, "");
        place.bucket.stumbles(&[(200, "InternalError"), well, well, well, (503, "SlowDown")]);
        place.keep(&store, &large, 17 << 20).await.unwrap();
        assert!(place.bucket.state().stumbles.is_empty());

        // Another token sees none of them, and another cluster's are left alone.
        assert!(place.store("another-token-of-this-size").list().await.unwrap().is_empty());
        store.prune(&CaHash::from_digest(&[2; 32]), NOW, None).await.unwrap();
        assert_eq!(ids(&store).await.len(), 5);
        store.prune(&large.ca, NOW, Some(&kept[0])).await.unwrap();
        let rest = ids(&store).await;
        assert!(rest.contains(&kept[0]) && rest.contains(&kept[1]) && rest.contains(&large.id), "{rest:?}");
        store.prune(&large.ca, NOW, None).await.unwrap();
        assert!(!ids(&store).await.contains(&kept[0]));
        assert!(place.bucket.refused().is_empty());
    }

    #[tokio::test]
    async fn a_folder_with_an_empty_part_keeps_the_names_of_its_objects() {
        for odd in ["/folder", "one//two"] {
            let place = Place::new();
            let store = place.store_in(BUCKET, odd, "correct-horse-battery-staple");
            let about = about(0, Reason::Schedule);
            place.keep(&store, &about, 10).await.unwrap();

            assert!(place.bucket.keys()[0].starts_with(&format!("{odd}/lab-")));
            assert_eq!(store.read_header(&store.list().await.unwrap()[0]).await.unwrap().unwrap(), about);
        }
    }

    #[tokio::test]
    async fn a_missing_bucket_is_not_an_empty_one() {
        let place = Place::new();
        let store = place.store_in("another", "", "correct-horse-battery-staple");
        let error = store.read_heartbeat().await.unwrap_err();
        assert!(error.to_string().starts_with("there is no such bucket; "), "{error}");
    }

    #[tokio::test]
    async fn a_check_names_what_each_kind_of_store_lacks() {
        for (mood, wanted) in [
            (Mood::Well, &[][..]),
            (Mood::ReadOnly, &["write"]),
            (Mood::WriteOnly, &["read back", "list", "delete"]),
            (Mood::Ceph, &[]),
            (Mood::Unmatched, &["write with a condition"]),
            (Mood::Careless, &["write with a condition"]),
            (Mood::Unconditional, &["write with a condition"]),
        ] {
            let place = Place::new();
            place.bucket.feels(mood);
            let check = place.store("correct-horse-battery-staple").check().await;

            let lacks = check.list_missing_abilities(&restoring_store());
            assert_eq!(Vec::from_iter(lacks.iter().map(|lack| lack.ability.describe())), wanted, "{mood:?}");
            assert_eq!(place.bucket.keys().len(), usize::from(mood == Mood::WriteOnly), "{mood:?}");
        }
    }

    /// The same test against an independent implementation: see `tests/store/run`.
    #[tokio::test]
    #[ignore = "needs moto: tests/run --only store"]
    async fn another_server_takes_it() {
        let place = Place::new();
        let wanted = StoreSettings {
            service: StoreService::S3,
            bucket: BUCKET.to_owned(),
            folder: "a_folder/v1.0-two".to_owned(),
            endpoint: Some(std::env::var("MUSTER_STORE_URL").unwrap()),
            region: None,
            credentials: Some(std::env::var_os("MUSTER_STORE_KEYS").unwrap().into()),
            ca_file: None,
            restores_automatically: false,
        };
        let key = BackupKey::derive("lab", &Secret::new("correct-horse-battery-staple".to_owned()));
        let store = Store::of(wanted.clone(), Web::new().unwrap(), "lab", &key);
        let (old, new) = (about(60 * DAY, Reason::Schedule), about(0, Reason::Schedule));
        place.keep(&store, &old, 10).await.unwrap();
        let bytes = place.keep(&store, &new, 33 << 20).await.unwrap();
        assert_eq!(ids(&store).await, [old.id.clone(), new.id.clone()]);
        let found = store.list().await.unwrap().pop().unwrap();
        assert_eq!(store.read_header(&found).await.unwrap().unwrap(), new);
        let path = place.room.path().join("again");
        store.fetch(&found, &mut std::fs::File::create(&path).unwrap()).await.unwrap();
        assert!(std::fs::read(&path).unwrap() == bytes, "it came back changed");
        store.prune(&new.ca, NOW, None).await.unwrap();
        assert_eq!(ids(&store).await, [new.id]);
        assert!(write_heartbeat(&store).await < Duration::from_secs(60));
        let one = |node: &str| restorer(node, 1);
        let claim = async |node: &str, heard: &[&str]| {
            let heard = heard.iter().map(|node| (*node).to_owned()).collect();
            store.claim_restore("0011", &one(node), &heard, None).await.unwrap()
        };
        assert_eq!(claim("a", &[]).await, ClaimResult::Granted);
        assert_eq!(claim("x", &[]).await, ClaimResult::HeldBy(one("a")));
        assert_eq!(claim("b", &["a"]).await, ClaimResult::Granted);
        assert_eq!(store.seal_marker("0011", "b").await.unwrap(), ClaimResult::Granted);
        let strange = StoreSettings { credentials: Some(place.room.path().join("keys")), ..wanted };
        let strange = Store::of(strange, Web::new().unwrap(), "lab", &key);
        assert!(strange.list().await.is_err(), "a key that nobody knows is taken");
    }

    #[tokio::test]
    async fn one_nominee_brings_a_cluster_back_and_another_only_where_it_was_heard() {
        for mood in [Mood::Well, Mood::Ceph] {
            compete_for_the_marker(mood).await;
        }
    }

    async fn compete_for_the_marker(mood: Mood) {
        let place = Place::new();
        place.bucket.feels(mood);
        let store = place.store("correct-horse-battery-staple");
        let one = restorer;
        let claim = async |who: Restorer, heard: &[&str], replaces: Option<&str>| {
            let heard: BTreeSet<String> = heard.iter().map(|node| (*node).to_owned()).collect();
            store.claim_restore("0011", &who, &heard, replaces).await.unwrap()
        };
        assert_eq!(store.read_restorer("0011").await.unwrap(), None);
        assert_eq!(claim(one("a", 1), &[], None).await, ClaimResult::Granted);
        assert_eq!(claim(one("a", 1), &[], None).await, ClaimResult::Granted, "asked again after a crash");
        assert_eq!(
            claim(one("x", 9), &["y", "z"], None).await,
            ClaimResult::HeldBy(one("a", 1)),
            "the other half"
        );
        assert_eq!(
            claim(one("b", 2), &["a", "c"], None).await,
            ClaimResult::Granted,
            "its ballot is above, and it heard a"
        );
        assert_eq!(
            claim(one("a", 1), &["b", "c"], None).await,
            ClaimResult::HeldBy(one("b", 2)),
            "overtaken"
        );
        assert_eq!(
            claim(one("x", 9), &[], Some("a")).await,
            ClaimResult::HeldBy(one("b", 2)),
            "a word about another one"
        );
        assert_eq!(claim(one("x", 9), &[], Some("b")).await, ClaimResult::Granted);
        assert_eq!(store.read_restorer("0011").await.unwrap(), Some(one("x", 9)));
        // Once others may vote for its cluster, it remains the only restorer.
        assert_eq!(store.seal_marker("0011", "b").await.unwrap(), ClaimResult::HeldBy(one("x", 9)));
        assert_eq!(store.seal_marker("0011", "x").await.unwrap(), ClaimResult::Granted);
        let sealed = Restorer { sealed: true, ..one("x", 9) };
        assert_eq!(claim(one("y", 10), &["x"], None).await, ClaimResult::HeldBy(sealed));
        assert_eq!(claim(one("x", 9), &["y"], None).await, ClaimResult::Granted);
    }

    #[tokio::test]
    async fn where_a_store_cannot_tell_a_persons_word_brings_a_cluster_back() {
        for mood in [Mood::Careless, Mood::Unconditional] {
            let place = Place::new();
            place.bucket.feels(mood);
            let store = place.store("correct-horse-battery-staple");
            let one = |node: &str| restorer(node, 1);
            let claim = async |node: &str| {
                store.claim_restore("0011", &one(node), &BTreeSet::new(), None).await.unwrap()
            };
            for _ in 0..2 {
                assert_eq!(claim("a").await, ClaimResult::Unknown, "{mood:?}");
            }
            store.write_marker_unconditionally("0011", &one("a")).await.unwrap();
            assert_eq!(claim("b").await, ClaimResult::HeldBy(one("a")), "{mood:?}: its mark is left alone");
            assert!(matches!(
                store.seal_marker("0011", "a").await.unwrap(),
                ClaimResult::Granted | ClaimResult::Unknown
            ));
            assert!(store.read_restorer("0011").await.unwrap().unwrap().sealed, "{mood:?}");
        }
    }

    #[tokio::test]
    async fn a_store_that_matches_no_tag_lets_a_restorer_seal_and_cannot_judge_a_rival() {
        let place = Place::new();
        place.bucket.feels(Mood::Unmatched);
        let store = place.store("correct-horse-battery-staple");
        let heard = BTreeSet::from(["a".to_owned()]);

        assert_eq!(
            store.claim_restore("0011", &restorer("a", 1), &heard, None).await.unwrap(),
            ClaimResult::Granted
        );
        assert_eq!(
            store.claim_restore("0011", &restorer("b", 2), &heard, None).await.unwrap(),
            ClaimResult::Unknown
        );
        assert_eq!(store.seal_marker("0011", "a").await.unwrap(), ClaimResult::Unknown);
        assert!(store.read_restorer("0011").await.unwrap().unwrap().sealed);
    }

    #[tokio::test]
    async fn what_is_in_the_way_is_said_in_words() {
        let place = Place::new();
        let store = place.store("correct-horse-battery-staple");
        assert!(store.read_heartbeat().await.unwrap().is_none());
        assert!(write_heartbeat(&store).await < Duration::from_secs(60));
        place.bucket.feels(Mood::WriteOnly);
        assert!(matches!(store.list().await, Err(StoreError::Denied(_))));
        let about = about(0, Reason::Schedule);
        place.keep(&store, &about, 10).await.unwrap();
        store.prune(&about.ca, NOW, None).await.unwrap();
        place.bucket.feels(Mood::Well);
        place.write("keys", "aws_access_key_id = AKIDLAB\naws_secret_access_key = wrong\n");
        let error = store.list().await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "the credentials are not accepted; the bucket answers 403 SignatureDoesNotMatch: \"no\""
        );
        assert_eq!(place.bucket.refused().len(), 1);
        place.write("keys", "nothing\n");
        assert!(store.list().await.unwrap_err().to_string().contains("has no aws_access_key_id"));
    }
}
