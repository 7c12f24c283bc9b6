//! Clients for the local etcd's HTTP gateway: its status, keys, members and leader, snapshots, and k3s's bootstrap
//! entries (the CAs and passwords that the servers share).

pub mod bolt;
pub mod bootstrap;
pub mod learner;
pub(super) mod parts;
pub mod space;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_core::types::{Known, brief};
use muster_sys::edge::http::{BodySink, Http, HttpError, HttpResponse, MutualTls, WriteMode};
use serde_json::{Value, json};

use self::bootstrap::Entries;
use self::parts::SnapshotDecoder;
use super::facts::{ListedMember, parse_members};
use super::vitals::EtcdState;
use super::{Paths, loopbacks};

/// k3s serves etcd's HTTP gateway on a separate port (`listen-client-http-urls`). The second port is for an
/// etcd that serves both on one.
const PORTS: [u16; 2] = [2382, 2379];
/// Long enough for a member's removal, which must wait for a quorum.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The base timeout of a snapshot. The caller adds time for the database's size.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// A client that can only read the etcd on this machine.
pub struct EtcdReader<'a> {
    http: &'a Http,
    /// The addresses to try, in order.
    at: Vec<SocketAddr>,
    tls: MutualTls,
}

impl<'a> EtcdReader<'a> {
    /// The local etcd, with the certificates that k3s made for it.
    pub fn local(http: &'a Http, paths: &Paths) -> Known<Self> {
        Self::at(http, paths, PORTS.into_iter().flat_map(loopbacks).collect())
    }

    fn at(http: &'a Http, paths: &Paths, at: Vec<SocketAddr>) -> Known<Self> {
        Self::with_certificates(http, paths, at, "server-ca", "client")
    }

    fn with_certificates(
        http: &'a Http,
        paths: &Paths,
        at: Vec<SocketAddr>,
        ca: &str,
        client: &str,
    ) -> Known<Self> {
        let directory = paths.data_dir.join("server/tls/etcd");
        let files = [(ca, "crt"), (client, "crt"), (client, "key")]
            .map(|(name, kind)| directory.join(name).with_extension(kind));
        MutualTls::read(files).map(|tls| Self { http, at, tls })
    }

    /// The cluster's revision, as this member knows it.
    pub async fn revision(&self) -> anyhow::Result<u64> {
        let revision = |body: &[u8]| {
            let value: Value = serde_json::from_slice(body).ok()?;
            value["header"]["revision"].as_str()?.parse().ok()
        };
        self.status(revision).await
    }

    /// etcd's leader and alarms, as this member knows them.
    pub async fn state(&self) -> anyhow::Result<EtcdState> {
        self.status(EtcdState::parse).await
    }

    async fn status<T>(&self, parse: impl Fn(&[u8]) -> Option<T>) -> anyhow::Result<T> {
        let mut last_error = anyhow!("no address of etcd is known");
        for at in &self.at {
            let url = format!("https://{at}/v3/maintenance/status");
            let request = self.tls.request(&url, REQUEST_TIMEOUT, /* max_body_bytes: */ 64 << 10);
            let answer = self.http.write(WriteMode::Create, &request, b"{}".to_vec()).await;
            match answer.ok().and_then(|answer| parse(&answer.body)) {
                Some(found) => return Ok(found),
                None => last_error = anyhow!("etcd at {at} does not report its status"),
            }
        }
        Err(last_error)
    }

    /// Writes a snapshot of the database, with its checksum at the end, to a file. The caller must verify it.
    pub async fn snapshot(&self, to: std::fs::File, copy_time: Duration) -> anyhow::Result<()> {
        let mut decoder = SnapshotDecoder::new(std::io::BufWriter::with_capacity(1 << 20, to));
        let no_throttling = Duration::ZERO;
        let mut write = |bytes: &[u8]| decoder.push(bytes).map(|()| no_throttling);
        let timeout = SNAPSHOT_TIMEOUT + copy_time;
        self.send_within(timeout, "v3/maintenance/snapshot", &json!({}), Some(&mut write)).await?;
        Ok(decoder.finish()?)
    }

    /// The keys from `from` up to, but excluding, `to` whose values match.
    ///
    /// # Errors
    /// etcd does not answer. No partial list is returned.
    pub async fn keys_where(
        &self,
        from: &str,
        to: &str,
        matches: fn(&[u8]) -> bool,
    ) -> anyhow::Result<Vec<String>> {
        let mut found = Vec::new();
        let mut from = from.as_bytes().to_vec();
        loop {
            let range =
                json!({ "key": STANDARD.encode(&from), "range_end": STANDARD.encode(to), "limit": 20 });
            let page = self.range(&range).await?;
            for entry in page["kvs"].as_array().into_iter().flatten() {
                let field = |name: &str| STANDARD.decode(entry[name].as_str().unwrap_or_default());
                let key = field("key")?;
                if matches(&field("value")?) {
                    found.push(String::from_utf8_lossy(&key).into_owned());
                }
                // The next page starts just after this key.
                from = [key, vec![0]].concat();
            }
            if page["more"] != true {
                return Ok(found);
            }
        }
    }

    /// The keys below a `prefix` that ends with `/`, and their values, as this member has applied them. It needs no
    /// quorum.
    pub async fn entries_below(&self, prefix: &str) -> anyhow::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        // `0` is the character after `/`, so the range covers exactly the prefix.
        let end = format!("{}0", prefix.trim_end_matches('/'));
        let range = json!({ "key": STANDARD.encode(prefix), "range_end": STANDARD.encode(end), "serializable": true });

        let mut entries = BTreeMap::new();
        for entry in self.range(&range).await?["kvs"].as_array().into_iter().flatten() {
            let field = |name: &str| STANDARD.decode(entry[name].as_str().unwrap_or_default());
            entries.insert(field("key")?, field("value")?);
        }
        Ok(entries)
    }

    async fn range(&self, range: &Value) -> anyhow::Result<Value> {
        for at in &self.at {
            let url = format!("https://{at}/v3/kv/range");
            let request = self.tls.request(&url, REQUEST_TIMEOUT, /* max_body_bytes: */ 64 << 20);
            let answer = self.http.write(WriteMode::Create, &request, range.to_string().into_bytes()).await;
            let answer = answer.ok().filter(|answer| answer.status == 200);
            if let Some(page) = answer.and_then(|answer| serde_json::from_slice(&answer.body).ok()) {
                return Ok(page);
            }
        }
        bail!("etcd on this server does not list its keys")
    }

    pub async fn members(&self) -> anyhow::Result<Vec<ListedMember>> {
        let (_, answer) = self.send("v3/cluster/member/list", &json!({})).await?;
        Ok(parse_members(&answer.body)?)
    }

    /// k3s's bootstrap entries as this member has applied them. It needs no quorum.
    pub async fn bootstrap_entries(&self) -> anyhow::Result<Entries> {
        // `0` is the character after `/`, so the range covers exactly the prefix.
        let end = format!("{}0", bootstrap::PREFIX.trim_end_matches('/'));
        let range = json!({ "key": STANDARD.encode(bootstrap::PREFIX), "range_end": STANDARD.encode(end), "serializable": true });
        let answer = self.post("kv/range", &range).await?;
        let entry = |kv: &Value| {
            let field = |name: &str| STANDARD.decode(kv[name].as_str().unwrap_or_default()).ok();
            let id = String::from_utf8(field("key")?).ok()?.strip_prefix(bootstrap::PREFIX)?.to_owned();
            Some((id, field("value")?))
        };
        let entries: Option<Entries> = answer["kvs"].as_array().into_iter().flatten().map(entry).collect();
        entries.context("etcd lists k3s's keys in an unknown form")
    }

    async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let (at, answer) = self.send(&format!("v3/{path}"), body).await?;
        serde_json::from_slice(&answer.body).map_err(|_| anyhow!("etcd at {at} does not answer in JSON"))
    }

    /// Sends one request, to the first address that takes a connection.
    async fn send(&self, path: &str, body: &Value) -> anyhow::Result<(SocketAddr, HttpResponse)> {
        self.send_within(REQUEST_TIMEOUT, path, body, /* sink: */ None).await
    }

    /// Like `send`, with a timeout. With a `sink`, the response's body is streamed to it instead of returned.
    async fn send_within(
        &self,
        timeout: Duration,
        path: &str,
        body: &Value,
        mut sink: Option<BodySink<'_>>,
    ) -> anyhow::Result<(SocketAddr, HttpResponse)> {
        let mut last_error = anyhow!("no address of etcd is known");
        for at in &self.at {
            let url = format!("https://{at}/{path}");
            let body = body.to_string().into_bytes();
            let max_body_bytes = if sink.is_some() { 64 << 10 } else { 1 << 20 };
            let request = self.tls.request(&url, timeout, max_body_bytes);
            let answer = match &mut sink {
                Some(sink) => self.http.stream(&request, Some(body), &mut **sink).await,
                None => self.http.write(WriteMode::Create, &request, body).await,
            };
            match answer {
                Ok(answer) if answer.status == 200 => return Ok((*at, answer)),
                Ok(answer) => {
                    let excerpt = brief(&String::from_utf8_lossy(&answer.body));
                    bail!("etcd at {at} answers {}: {excerpt}", answer.status);
                }
                // Nothing was sent, so try the next address. `Other` is the error for `::1` without IPv6.
                Err(error @ (HttpError::Refused { .. } | HttpError::Other { connected: false, .. })) => {
                    last_error = error.into();
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(last_error)
    }
}

/// A client that can change etcd. It has all methods of [`EtcdReader`], too.
pub struct EtcdApi<'a>(EtcdReader<'a>);

impl<'a> Deref for EtcdApi<'a> {
    type Target = EtcdReader<'a>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'a> EtcdApi<'a> {
    /// See [`EtcdReader::local`].
    pub fn local(http: &'a Http, paths: &Paths) -> Known<Self> {
        EtcdReader::local(http, paths).map(Self)
    }

    /// Removes a member. Returns false if etcd has none with this id.
    ///
    /// # Errors
    /// etcd refuses, as it does if the others would have no quorum, or does not answer. Whether the member is
    /// removed is then unknown.
    pub async fn remove_member(&self, id: u64) -> anyhow::Result<bool> {
        // Send it as a string, because JSON numbers cannot hold 64 bits.
        match self.post("cluster/member/remove", &json!({ "ID": id.to_string() })).await {
            Err(error) if error.to_string().contains("member not found") => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    /// Makes another voter the leader. Only the leader accepts this.
    pub async fn move_leader(&self, id: u64) -> anyhow::Result<()> {
        self.post("maintenance/transfer-leadership", &json!({ "targetID": id.to_string() })).await.map(drop)
    }

    /// Creates a bootstrap entry, unless another server was faster.
    pub async fn add_bootstrap_entry(&self, id: &str, value: &[u8]) -> anyhow::Result<()> {
        let key = bootstrap_key(id);
        let is_new = json!({ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" });
        let put = json!({ "request_put": { "key": key, "value": STANDARD.encode(value) } });
        self.post("kv/txn", &json!({ "compare": [is_new], "success": [put] })).await.map(drop)
    }

    /// Deletes bootstrap entries, but only while the entry `required_id` exists.
    pub async fn remove_bootstrap_entries(&self, ids: &[String], required_id: &str) -> anyhow::Result<()> {
        let exists = json!({ "key": bootstrap_key(required_id), "target": "CREATE", "result": "GREATER", "create_revision": "0" });
        let deletions: Vec<Value> =
            ids.iter().map(|id| json!({ "request_delete_range": { "key": bootstrap_key(id) } })).collect();
        self.post("kv/txn", &json!({ "compare": [exists], "success": deletions })).await.map(drop)
    }

    /// Adds an entry to the Raft log that changes neither a key nor the revision, by deleting a key that never exists.
    pub async fn add_empty_entry(&self) -> anyhow::Result<()> {
        self.post("kv/deleterange", &json!({ "key": STANDARD.encode("muster/none") })).await.map(drop)
    }
}

fn bootstrap_key(id: &str) -> String {
    STANDARD.encode(format!("{}{id}", bootstrap::PREFIX))
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs::{create_directory, write_atomic};
    use muster_sys::edge::http::testing::{Authority, Reply, Server, closed_port, reply};

    use super::*;

    fn placed(ca: &Authority, client: (String, String)) -> (tempfile::TempDir, Paths) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::under(directory.path());
        let tls = paths.data_dir.join("server/tls/etcd");
        create_directory(&tls, 0o755).unwrap();
        for (name, text) in [("server-ca.crt", ca.pem()), ("client.crt", client.0), ("client.key", client.1)]
        {
            write_atomic(&tls.join(name), text.as_bytes(), 0o600).unwrap();
        }
        (directory, paths)
    }

    async fn removes(
        answer: fn() -> Reply,
    ) -> (anyhow::Result<bool>, Vec<muster_sys::edge::http::testing::Seen>) {
        let ca = Authority::new("etcd");
        let (_kept, paths) = placed(&ca, ca.client("client"));
        let server = Server::start(Some(ca.server(&["127.0.0.1"], Some(&ca))), move |_| answer()).await;
        let http = Http::new();
        // Nothing listens on the first port, so the second is used.
        let at = vec![SocketAddr::from(([127, 0, 0, 1], closed_port())), server.at];
        let Known::Yes(api) = EtcdReader::at(&http, &paths, at).map(EtcdApi) else {
            panic!("no certificates")
        };
        let result = api.remove_member(u64::MAX - 1).await;
        let seen = server.seen.lock().unwrap().clone();
        (result, seen)
    }

    #[tokio::test]
    async fn a_member_is_removed_by_its_id_and_a_refusal_is_quoted() {
        let (removed, seen) = removes(|| reply(200, r#"{"header":{},"members":[]}"#)).await;
        assert!(removed.unwrap());
        assert_eq!((seen[0].path.as_str(), seen[0].certified), ("/v3/cluster/member/remove", true));
        assert_eq!(seen[0].body, r#"{"ID":"18446744073709551614"}"#);
        let (gone, _) = removes(|| reply(404, r#"{"error":"etcdserver: member not found","code":5}"#)).await;
        assert!(!gone.unwrap());
        let (refused, _) = removes(|| reply(503, r#"{"error":"etcdserver: unhealthy cluster"}"#)).await;
        assert!(refused.unwrap_err().to_string().contains("etcdserver: unhealthy cluster"));
    }

    #[tokio::test]
    async fn a_machine_without_etcds_certificates_asks_nobody() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::under(directory.path());
        assert!(EtcdApi::local(&Http::new(), &paths).is_absent());
    }
}
