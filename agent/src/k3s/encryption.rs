//! What `k3s secrets-encrypt` asks of the server on this machine (`pkg/server/handlers/secrets-encrypt.go`).

use std::net::IpAddr;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::Paths;
use super::probe::ca_of_servers;
use super::spec::server_url;
use crate::core::{KeyState, KeyStep, Known, Secret};
use crate::edge::fs;
use crate::edge::http::{Credentials, Http, HttpRequest, Trust, WriteMode};

/// The annotation with a server's [`KeyState`].
pub const ANNOTATION: &str = "k3s.io/encryption-config-hash";
const TIMEOUT: Duration = Duration::from_secs(20);

/// Absent where k3s does not encrypt Secrets.
#[must_use]
pub fn state(paths: &Paths) -> Known<KeyState> {
    let text = fs::known_text(&paths.data_dir.join("server/cred/encryption-state.json"));
    text.map(|text| KeyState(text.trim().to_owned()))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EncryptionStatus {
    pub enable: bool,
    /// Its kind and its name, such as `AES-CBC aescbckey`.
    #[serde(rename = "activekey")]
    pub active_key: String,
}

pub struct EncryptionApi<'a> {
    pub http: &'a Http,
    pub paths: &'a Paths,
    pub loopback: IpAddr,
    pub password: &'a Secret,
}

impl EncryptionApi<'_> {
    pub async fn status(&self) -> Result<EncryptionStatus, String> {
        serde_json::from_slice(&self.call("status", None).await?).map_err(|error| error.to_string())
    }

    /// Never forced: k3s refuses a step while the servers' keys differ, or if it was taken already.
    pub async fn take(&self, step: KeyStep) -> Result<(), String> {
        self.call("config", Some(json!({ "stage": step }))).await.map(drop)
    }

    async fn call(&self, path: &str, body: Option<Value>) -> Result<Vec<u8>, String> {
        let ca = ca_of_servers(self.paths);
        let trust = Trust::Only(ca.yes().ok_or("k3s's CA cannot be read")?.pem().to_vec());
        let url = format!("{}/v1-k3s/encrypt/{path}", server_url(self.loopback));
        let credentials = Credentials::Password { user: "server", password: self.password };
        let request =
            HttpRequest { url: &url, trust: &trust, credentials, deadline: TIMEOUT, most_bytes: 64 << 10 };
        let answer = match body {
            Some(body) => self.http.write(WriteMode::Replace, &request, body.to_string().into_bytes()).await,
            None => self.http.get(&request).await,
        };
        match answer.map_err(|error| error.to_string())? {
            answer if answer.status == 200 => Ok(answer.body),
            answer => Err(format!("k3s answers: {}. For the cause: journalctl -u k3s", answer.excerpt())),
        }
    }
}
