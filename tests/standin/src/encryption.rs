//! `k3s secrets-encrypt`: its stages, files and checks. Nothing is encrypted. A Secret carries the name of the key that wrote it, and a
//! server that did not start with that key cannot read it.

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

/// The keys with which this server started. The first one writes.
static LOADED: OnceLock<Vec<String>> = OnceLock::new();
static REWRITING: AtomicBool = AtomicBool::new(false);

fn keys(paths: &Paths) -> Result<Vec<String>, String> {
    serde_json::from_str(&paths::read(&paths.server(CONFIG))?).map_err(|e| e.to_string())
}

fn write(paths: &Paths, stage: &str, keys: &[String]) -> Result<(), String> {
    let config = json!(keys).to_string();
    paths::write_secret(&paths.server(CONFIG), &config)?;
    paths::write_secret(&paths.server(STATE), &format!("{stage}-{}", token::sha256_hex(config.as_bytes())))
}

pub fn load(paths: &Paths) -> Result<(), String> {
    if !paths.server(CONFIG).exists() {
        write(paths, "start", &["aescbckey".to_owned()])?;
    }
    LOADED.set(keys(paths)?).map_err(|_| "the keys are loaded already".to_owned())
}

pub fn seal(object: &mut Value) {
    if let Some(keys) = LOADED.get().filter(|_| object["kind"] == "Secret") {
        object[WRITTEN_WITH] = json!(keys.first());
    }
}

pub fn open(object: Value) -> Result<Value, Failure> {
    let key = &object[WRITTEN_WITH];
    if key.is_null() || LOADED.get().into_iter().flatten().any(|own| key == own) {
        return Ok(object);
    }
    Err(Failure::new(500, "no matching key was found for the provided AES transformer"))
}

/// What this server's Node shows.
pub fn annotation(paths: &Paths) -> Option<String> {
    let state = LOADED.get().and_then(|_| paths::read(&paths.server(STATE)).ok())?;
    Some(if REWRITING.load(Ordering::Relaxed) {
        state.replacen("rotate", "reencrypt_active", 1)
    } else {
        state
    })
}

pub fn status(paths: &Paths) -> Value {
    match annotation(paths).zip(keys(paths).ok()) {
        Some((state, keys)) => {
            json!({"stage": state.split('-').next(), "activekey": format!("AES-CBC {}", keys[0]), "enable": true})
        }
        None => json!({"stage": "", "activekey": ""}),
    }
}

pub async fn step(shared: &Shared, request: &[u8]) -> Result<(), String> {
    let request: Value = serde_json::from_slice(request).map_err(|e| e.to_string())?;
    let store = shared.store().ok_or("runtime core not ready")?;
    let own = annotation(&shared.paths).ok_or("missing annotation on node")?;
    let (nodes, _) = objects::list(store, &NODES, "").await.map_err(|e| e.message)?;
    if nodes
        .iter()
        .filter_map(|node| node["metadata"]["annotations"][ANNOTATION].as_str())
        .any(|state| state != own)
    {
        return Err("hash does not match".to_owned());
    }
    let mut keys = keys(&shared.paths)?;
    let stage = match (own.split('-').next().unwrap_or_default(), request["stage"].as_str()) {
        ("start" | "reencrypt_finished", Some("prepare")) => {
            keys.push(format!("aescbckey-{}", crate::clock::now()));
            "prepare"
        }
        ("prepare", Some("rotate")) => {
            keys.rotate_right(1);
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
            keys.pop();
            "reencrypt_finished"
        }
        (found, _) => return Err(format!("incorrect stage: {found} found")),
    };
    write(&shared.paths, stage, &keys)?;
    server::save_bootstrap(shared).await
}
