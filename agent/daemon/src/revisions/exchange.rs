//! Transfers the cluster's settings (`Revisions`) between machines over HTTP. The answer is encrypted with a key
//! derived from the cluster token or, for workers, from the worker token. It is signed with a key that only members
//! (servers and spares) have, so a worker cannot forge it.
//!
//! ```text
//! GET /revisions           everything
//! GET /revisions/workers   only what agents need
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, ensure};
use hyper::body::Bytes;
use hyper::{Request, Response};
use muster_config::description::MAX_BYTES;
use muster_config::files::file_kinds::agents_need;
use muster_config::sources::revision::{FILE, is_for_workers};
use muster_core::config::Settings;
use muster_core::config::revisions::Revisions;
use muster_core::gossip::{Signer, signed};
use muster_core::identity::keys::SealingKey;
use muster_core::types::{NodeId, lock};
use muster_sys::edge::http::serve::Body;
use muster_sys::edge::http::{Http, HttpRequest};
use muster_sys::edge::{clock, fs};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::signature::Ed25519KeyPair;

/// The two audiences, as indices into the arrays of paths, keys and cached answers.
const MEMBERS: usize = 0;
const WORKERS: usize = 1;
const PATHS: [&str; 2] = ["/revisions", "/revisions/workers"];
const TIMEOUT: Duration = Duration::from_secs(30);

/// The copy for workers, without older revisions and without the values, files and history that only servers need.
fn for_workers(revisions: &Revisions) -> Revisions {
    let mut copy = Revisions { earlier: None, older: Vec::new(), is_partial: true, ..revisions.clone() };
    for revision in [&mut copy.before, &mut copy.after] {
        let whole = revision.clone();
        keep_for_workers(&mut revision.values);
        revision.files.retain(|name, _| agents_need(name));
        revision.described.clear();
        // A revision lists what it prunes among its values. Filtering drops those lists, so restore them.
        revision.copy_pruning(&whole);
        revision
            .set_pruned_files(whole.pruned_files().into_iter().filter(|name| agents_need(name)).collect());
    }
    if let Some(imported) = &mut copy.imported {
        keep_for_workers(&mut imported.values);
    }
    for change in &mut copy.history {
        change.lines.clear();
        change.names.clear();
        // Hide why a change was rolled back, because k3s's error may quote a server's flag.
        if let Some(failure) = &mut change.undone {
            failure.cause = "a server has the cause".to_owned();
        }
    }
    copy
}

fn keep_for_workers(values: &mut BTreeMap<String, serde_json::Value>) {
    let all: Vec<String> = values.keys().cloned().collect();
    values.retain(|name, _| is_for_workers(name, all.iter().map(String::as_str)));
}

/// A file's inode, and its modification time in seconds and nanoseconds.
type FileVersion = (u64, i64, i64);

pub struct Exchange {
    cluster: String,
    /// The encryption key for each audience. A worker lacks the members' key.
    keys: [Option<SealingKey>; 2],
    /// The identity of the members' signing key. Only answers with its signature are accepted.
    trusted_signer: NodeId,
    /// The members' signing key, which a worker lacks.
    signer: Option<Signer>,
    state_dir: PathBuf,
    /// The cached answer for each path, and the version of the file from which they were made.
    cache: Mutex<(FileVersion, [Option<Bytes>; 2])>,
}

fn cipher(key: &SealingKey) -> Option<LessSafeKey> {
    let secret = Salt::new(HKDF_SHA256, b"muster revisions v1").extract(key.expose());
    Some(LessSafeKey::new(UnboundKey::from(secret.expand(&[], &AES_256_GCM).ok()?)))
}

impl Exchange {
    pub fn new(settings: &Settings) -> Self {
        let members = settings.cluster_keys();
        let workers = settings.worker_keys();
        // Muster signs revisions with the `directory` key. Members have its seed, and workers only its public ID.
        let signing_seed = members.as_ref().map(|keys| keys.directory.expose());
        let signing_key = signing_seed.and_then(|seed| Ed25519KeyPair::from_seed_unchecked(seed).ok());
        Self {
            cluster: settings.cluster.clone(),
            keys: [members.map(|keys| keys.gossip), Some(workers.gossip)],
            trusted_signer: workers.directory,
            signer: signing_key.map(Signer::new),
            state_dir: settings.state_dir.clone(),
            cache: Mutex::default(),
        }
    }

    /// The encrypted answer for a path. It is cached until the file changes, because anybody may ask for it.
    fn sealed_answer(&self, audience: usize) -> Option<Bytes> {
        let file = fs::known_metadata(&FILE.path(&self.state_dir)).assume_absent("nothing is offered")?;
        let version = (file.ino(), file.mtime(), file.mtime_nsec());
        let mut cache = lock(&self.cache);
        let (cached_version, answers) = &mut *cache;
        if *cached_version != version {
            let all = FILE.read(&self.state_dir).assume_absent("nothing is offered")?;
            // A former worker may still have only the workers' copy, which members must not take for the whole.
            let for_members = if all.is_partial { None } else { self.seal(MEMBERS, &all) };
            *answers = [for_members, self.seal(WORKERS, &for_workers(&all))];
            *cached_version = version;
        }
        answers[audience].clone()
    }

    fn seal(&self, audience: usize, revisions: &Revisions) -> Option<Bytes> {
        let signer = self.signer.as_ref()?;
        let key = cipher(self.keys[audience].as_ref()?)?;
        let nonce: [u8; NONCE_LEN] = clock::random().ok()?;
        let mut bytes = serde_json::to_vec(revisions).ok()?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes).ok()?;
        Some(signer.sign(&self.cluster, PATHS[audience], &(hex::encode(nonce) + &hex::encode(bytes))).into())
    }

    /// Verifies, decrypts and parses an answer that `seal` made.
    fn open(&self, audience: usize, answer: &[u8]) -> Option<Revisions> {
        let text = std::str::from_utf8(answer).ok()?;
        let (signed_by, text) = signed::verify_signed(&self.cluster, PATHS[audience], text).ok()?;
        if signed_by != self.trusted_signer {
            return None;
        }
        let mut bytes = hex::decode(text).ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let key = cipher(self.keys[audience].as_ref()?)?;
        let plain = key.open_in_place(nonce, Aad::empty(), sealed).ok()?;
        serde_json::from_slice(plain).ok()
    }

    /// Serves a request for one of the two paths. `None` for any other request, and while there is no revision.
    pub fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        let audience = PATHS.iter().position(|path| *path == request.uri().path())?;
        Some(Response::new(Body::from(self.sealed_answer(audience)?)))
    }

    pub async fn fetch(&self, http: &Http, from: SocketAddr) -> anyhow::Result<Revisions> {
        let audience = if self.keys[MEMBERS].is_some() { MEMBERS } else { WORKERS };
        let url = format!("http://{from}{}", PATHS[audience]);
        // The answer is at most 4 times the size of a revision, and hexadecimal doubles that.
        let answer = http.get(&HttpRequest::anonymous(&url, TIMEOUT, 8 * MAX_BYTES)).await?;
        ensure!(answer.status == 200, "{url} answers {}", answer.status);
        self.open(audience, &answer.body).context("the answer is not from a member")
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::{Failure, Imported, Revision};
    use muster_core::founding::testing::certificate;
    use muster_core::gossip::testing::signer;

    use super::*;

    #[test]
    fn a_worker_gets_only_its_part_and_cannot_make_a_revision() {
        let state = tempfile::tempdir().unwrap();
        let settings =
            Settings { state_dir: state.path().to_owned(), ..muster_core::config::testing::settings(&[]) };
        let server = Exchange::new(&settings);
        let keys = [None, server.keys[WORKERS].clone()];
        let worker = Exchange { keys, signer: Some(signer(9)), ..Exchange::new(&settings) };
        let values = "k3s.server-config.etcd-s3-secret-key k3s.server-config.embedded-registry k3s.agent-config.v \
            backup.bucket k3s.datastore.user discovery.hetzner.find discovery.hetzner.token-file discovery.aws.find";
        let values = values.split(' ').map(|key| (key.to_owned(), 1.into())).collect();
        let files = [
            ("registries.yaml", "hunter2"),
            ("manifests/a.yaml", ""),
            ("audit.yaml", ""),
            ("server-files/etc/muster/key", ""),
        ];
        let files = files.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
        let after = Revision { values, files, ..Revision::default() };
        let all = Revisions::propose(None, &certificate(1).ca_hash, "a", after, 0).unwrap();
        let mut all = all.begin(vec!["backup.bucket: 1".into()], 0);
        all.imported = Some(Imported { values: all.after.values.clone(), at_unix: 0 });
        all.history[0].undone = Some(Failure { machine: "a".into(), cause: "bad flag hunter2".into() });
        FILE.write(state.path(), &all).unwrap();

        let [whole, part] = [MEMBERS, WORKERS].map(|audience| server.sealed_answer(audience).unwrap());
        assert!(server.open(MEMBERS, &whole) == Some(all.clone()));
        assert!(!String::from_utf8_lossy(&part).contains(&hex::encode("hunter2")));
        assert!(worker.open(MEMBERS, &whole).is_none() && worker.open(WORKERS, &whole).is_none());
        let Revisions { after: got, history, imported, .. } = worker.open(WORKERS, &part).unwrap();
        assert_eq!(imported.unwrap().values, got.values);
        assert!(history[0].lines.is_empty() && !format!("{history:?}").contains("hunter2"));
        assert_eq!(
            Vec::from_iter(got.differences(&Revision::default())),
            [
                "discovery.aws.find",
                "k3s.agent-config.v",
                "k3s.server-config.embedded-registry",
                "registries.yaml"
            ]
        );
        assert!(worker.open(WORKERS, &worker.seal(WORKERS, &all).unwrap()).is_none());
        FILE.write(state.path(), &worker.open(WORKERS, &part).unwrap()).unwrap();
        assert!(
            Exchange::new(&settings).sealed_answer(MEMBERS).is_none(),
            "a former worker offers its part as the whole"
        );
    }
}
