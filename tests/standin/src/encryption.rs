//! `k3s secrets-encrypt`: its stages, files and checks. Nothing is encrypted. A stored Secret begins with the
//! name and the hash of the key that wrote it, and a server without that key cannot read it.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::api::resources::{NODES, SECRETS};
use crate::api::{Failure, objects};
use crate::paths::{self, Paths};
use crate::shared::Shared;
use crate::{server, token};

pub const ANNOTATION: &str = "k3s.io/encryption-config-hash";
pub const CONFIG: &str = "cred/encryption-config.json";
pub const STATE: &str = "cred/encryption-state.json";
const WRITTEN_WITH: &str = "standinKey";
const PREFIX: &str = "k8s:enc:aescbc:v1:";

/// The file with the keys, if this server started with the flag. It is read at every use; k3s reads it once a
/// minute.
static LOADED: OnceLock<PathBuf> = OnceLock::new();
static REWRITING: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct Keys {
    all: Vec<Value>,
    /// Whether writes use the first key. Otherwise Secrets are written unencrypted.
    enabled: bool,
}

impl Keys {
    fn read() -> Result<Self, String> {
        let Some(path) = LOADED.get() else { return Ok(Self::default()) };
        let file: Value = serde_json::from_str(&paths::read(path)?).map_err(|e| e.to_string())?;
        let providers = file["resources"][0]["providers"].as_array().ok_or("no providers")?;
        let all = providers.iter().filter_map(|provider| provider["aescbc"]["keys"].as_array()).flatten();
        let enabled = providers.first().is_some_and(|first| first.get("aescbc").is_some());
        Ok(Self { all: all.cloned().collect(), enabled })
    }

    fn add(&mut self, name: &str) {
        self.all.push(json!({"name": name, "secret": hex::encode(rand::random::<[u8; 16]>())}));
    }

    /// Writes the file, and with a stage the state.
    fn write(&self, paths: &Paths, stage: Option<&str>) -> Result<(), String> {
        let mut providers = [json!({"aescbc": {"keys": self.all}}), json!({"identity": {}})];
        if !self.enabled {
            providers.reverse();
        }
        let config = json!({"resources": [{"resources": ["secrets"], "providers": providers}]});
        paths::write_secret(&paths.server(CONFIG), &config.to_string())?;
        stage.map_or(Ok(()), |stage| write_state(paths, stage))
    }
}

fn file_hash(paths: &Paths) -> Result<String, String> {
    Ok(token::sha256_hex(paths::read(&paths.server(CONFIG))?.as_bytes()))
}

fn write_state(paths: &Paths, stage: &str) -> Result<(), String> {
    paths::write_secret(&paths.server(STATE), &format!("{stage}-{}", file_hash(paths)?))
}

fn label(key: &Value) -> String {
    format!(
        "{}:{}",
        key["name"].as_str().unwrap_or_default(),
        &token::sha256_hex(key.to_string().as_bytes())[..8]
    )
}

/// Loads the keys. A server without the file generates its own key, even in an existing cluster.
pub fn load(paths: &Paths) -> Result<(), String> {
    if !paths.server(CONFIG).exists() {
        let mut keys = Keys { all: Vec::new(), enabled: true };
        keys.add("aescbckey");
        keys.write(paths, Some("start"))?;
    } else if !paths.server(STATE).exists() {
        write_state(paths, "start")?;
    }
    LOADED.set(paths.server(CONFIG)).map_err(|_| "the keys are loaded already".to_owned())
}

/// Encodes an object for the datastore.
pub fn seal(mut object: Value) -> String {
    if object["kind"] != "Secret" {
        return object.to_string();
    }
    object.as_object_mut().and_then(|fields| fields.remove(WRITTEN_WITH));
    match Keys::read().ok().filter(|keys| keys.enabled).and_then(|keys| keys.all.first().map(label)) {
        Some(label) => format!("{PREFIX}{label}:{object}"),
        None => object.to_string(),
    }
}

/// The object in a value of the datastore, with the key that wrote it.
pub fn parse(stored: &str) -> Value {
    let Some((label, text)) = stored.strip_prefix(PREFIX).and_then(|rest| rest.split_once(":{")) else {
        return serde_json::from_str(stored).unwrap_or(Value::Null);
    };
    let mut object: Value = serde_json::from_str(&format!("{{{text}")).unwrap_or(Value::Null);
    object[WRITTEN_WITH] = json!(label);
    object
}

pub fn open(object: Value) -> Result<Value, Failure> {
    let key = &object[WRITTEN_WITH];
    if key.is_null() || Keys::read().is_ok_and(|keys| keys.all.iter().any(|own| *key == label(own))) {
        return Ok(object);
    }
    Err(Failure::new(500, "no matching key was found for the provided AES transformer"))
}

/// Whether an update that changes nothing is still written, because writes now use another key, or none.
pub fn is_stale(object: &Value) -> bool {
    object["kind"] == "Secret" && parse(&seal(object.clone()))[WRITTEN_WITH] != object[WRITTEN_WITH]
}

/// The annotation on this server's Node.
pub fn annotation(paths: &Paths) -> Option<String> {
    let state = LOADED.get().and_then(|_| paths::read(&paths.server(STATE)).ok())?;
    Some(if REWRITING.load(Ordering::Relaxed) {
        state.replacen("rotate", "reencrypt_active", 1)
    } else {
        state
    })
}

pub fn status(paths: &Paths) -> Value {
    match annotation(paths).zip(Keys::read().ok()) {
        Some((state, keys)) => {
            let active = keys.all.first().filter(|_| keys.enabled).and_then(|key| key["name"].as_str());
            let active = active.map(|name| format!("AES-CBC {name}")).unwrap_or_default();
            json!({"stage": state.split('-').next(), "activekey": active, "enable": keys.enabled})
        }
        None => json!({"stage": "", "activekey": ""}),
    }
}

pub async fn step(shared: &Shared, request: &[u8]) -> Result<(), String> {
    let request: Value = serde_json::from_slice(request).map_err(|e| e.to_string())?;
    let store = shared.store().ok_or("runtime core not ready")?;
    let own = annotation(&shared.paths).ok_or("missing annotation on node")?;
    let mut keys = Keys::read()?;
    if request["enable"] == false {
        keys.enabled = false;
        keys.write(&shared.paths, None)?;
        return server::save_bootstrap(shared, true).await;
    }
    let (nodes, _) = objects::list(store, &NODES, "").await.map_err(|e| e.message)?;
    let mut shown = nodes.iter().filter_map(|node| node["metadata"]["annotations"][ANNOTATION].as_str());
    if request["force"] != true {
        if shown.any(|state| state != own) {
            return Err("hash does not match".to_owned());
        }
        if !own.ends_with(&file_hash(&shared.paths)?) {
            return Err("invalid hash".to_owned());
        }
    }
    let stage = match (own.split('-').next().unwrap_or_default(), request["stage"].as_str()) {
        ("start" | "reencrypt_finished", Some("prepare")) => {
            keys.add(&format!("aescbckey-{}", crate::clock::now()));
            "prepare"
        }
        ("prepare", Some("rotate")) => {
            keys.all.rotate_right(1);
            "rotate"
        }
        ("rotate", Some("reencrypt_active")) => {
            REWRITING.store(true, Ordering::Relaxed);
            for secret in objects::list(store, &SECRETS, "").await.map_err(|e| e.message)?.0 {
                let secret = open(secret).map_err(|e| e.message)?;
                let [namespace, name] =
                    ["namespace", "name"].map(|key| secret["metadata"][key].as_str().unwrap_or_default());
                match objects::renew(store, &SECRETS, namespace, name, &secret).await {
                    Err(failure) if failure.code != 409 => return Err(failure.message),
                    _ => {}
                }
            }
            REWRITING.store(false, Ordering::Relaxed);
            keys.all.truncate(keys.all.len().saturating_sub(1).max(1));
            "reencrypt_finished"
        }
        (found, _) => return Err(format!("incorrect stage: {found} found")),
    };
    keys.enabled = true;
    keys.write(&shared.paths, Some(stage))?;
    server::save_bootstrap(shared, true).await
}
