//! Encryption of Secrets: whether a cluster has it, and what `k3s secrets-encrypt` asks of the server on this
//! machine (`pkg/server/handlers/secrets-encrypt.go`).
//!
//! A server that starts with `secrets-encryption` and finds no keys makes its own, which no other server gets.
//! One that starts without it cannot read encrypted Secrets. So the settings decide only for a new cluster.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::config_file::{is_false, read_mapping};
use super::own::{drop_ins, is_musters};
use super::probe::ca_of_servers;
use super::spec::server_url;
use super::{CaBundle, Paths};
use crate::config::{K3sSettings, plain_key};
use crate::core::{KeyState, KeyStep, Known, Rule, Secret, Why};
use crate::edge::fs;
use crate::edge::http::{Credentials, Http, HttpRequest, Trust, WriteMode};

/// The annotation with a server's [`KeyState`].
pub const ANNOTATION: &str = "k3s.io/encryption-config-hash";
/// k3s's flag.
pub const FLAG: &str = "secrets-encryption";
const TIMEOUT: Duration = Duration::from_secs(20);

fn keys_path(paths: &Paths) -> PathBuf {
    paths.data_dir.join("server/cred/encryption-config.json")
}

/// Whether the operator asks for encryption. `settings` include the operator's `config.yaml`.
#[must_use]
pub fn is_wanted(settings: &K3sSettings, paths: &Paths) -> bool {
    let later = drop_ins(paths).into_iter().rev().find_map(|(_, mut keys)| keys.remove(FLAG));
    let own = settings.server_config.iter().find(|(key, _)| plain_key(key) == FLAG);
    later.as_ref().or(own.map(|(_, value)| value)).is_some_and(|value| !is_false(value))
}

/// Whether the server's data on this disk needs the flag. `None` until a server has started on this disk.
#[must_use]
pub fn of_data(paths: &Paths) -> Option<bool> {
    // k3s writes the passwords before it makes keys, and the token afterwards. A restore begins with the token.
    let has = |name: &&str| fs::known_there(&paths.data_dir.join(name)).yes().is_some();
    let has_started = ["server/cred/passwd", "server/token"].iter().all(has);
    match fs::known_there(&keys_path(paths)) {
        Known::Yes(()) => Some(true),
        Known::Absent => has_started.then_some(false),
        Known::Unknown(_) => None,
    }
}

/// The flag in the configuration that Muster last wrote here.
#[must_use]
pub fn as_configured(paths: &Paths) -> Option<bool> {
    let text = fs::known_text(&paths.config());
    let keys = read_mapping(text.yes().filter(|text| is_musters(text))?).ok()?;
    Some(keys.get(FLAG).is_some_and(|value| !is_false(value)))
}

/// Asks a server whether it runs with the flag. k3s refuses a joining server that differs from it.
pub async fn of_server(
    http: &Http,
    base: &str,
    ca: &CaBundle,
    agent_password: &Secret,
) -> Result<bool, String> {
    #[derive(Deserialize)]
    struct Config {
        #[serde(rename = "EncryptSecrets")]
        encrypts: bool,
    }
    let (url, trust) = (format!("{base}/v1-k3s/config"), Trust::Only(ca.pinned()));
    let credentials = Credentials::Password { user: "node", password: agent_password };
    let deadline = super::supervisor::DEADLINE;
    let request = HttpRequest { url: &url, trust: &trust, credentials, deadline, most_bytes: 1 << 20 };
    let config = match http.get(&request).await {
        Ok(answer) if answer.status == 200 => {
            serde_json::from_slice::<Config>(&answer.body).map_err(|error| error.to_string())
        }
        Ok(answer) => Err(format!("it answers {}: {}", answer.status, answer.excerpt())),
        Err(error) => Err(error.to_string()),
    };
    config
        .map(|config| config.encrypts)
        .map_err(|cause| format!("cannot ask {base} whether the cluster encrypts Secrets: {cause}"))
}

/// Reports settings that differ from what the cluster does.
#[must_use]
pub fn kept(wanted: bool, encrypts: bool) -> Option<Why> {
    let (detail, next) = match (wanted, encrypts) {
        (true, false) => (
            "secrets-encryption is set, and this cluster was created without it",
            "k3s keeps running without it, because each server would make a key of its own. Remove the setting",
        ),
        (false, true) => (
            "secrets-encryption is not set, and this cluster encrypts Secrets",
            "k3s keeps running with it, because it could not read the Secrets otherwise. Put it back under \
             [k3s.server-config]: secrets-encryption = true",
        ),
        _ => return None,
    };
    Some(Why::new(Rule::ClusterKeeps, detail, next))
}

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

#[cfg(test)]
mod tests {
    use super::super::own::tests::{host, write};
    use super::super::own::with_users_keys;
    use super::super::testing::settings;
    use super::*;

    #[test]
    fn the_last_file_that_k3s_reads_says_what_is_wanted() {
        let (_root, paths) = host("secrets-encryption: true\n");
        let wanted = || is_wanted(&with_users_keys(&settings(), &paths).0, &paths);
        assert!(wanted());
        write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", "secrets-encryption: \"false\"\n");
        assert!(!wanted());
        write(&paths, "etc/rancher/k3s/config.yaml.d/20.yaml", "secrets-encryption: true\n");
        assert!(wanted());
    }

    #[test]
    fn a_disk_says_nothing_before_a_server_has_started_on_it() {
        let (_root, paths) = host("");
        for (file, expected) in
            [("cred/passwd", None), ("token", Some(false)), ("cred/encryption-config.json", Some(true))]
        {
            write(&paths, &format!("var/lib/rancher/k3s/server/{file}"), "x");
            assert_eq!(of_data(&paths), expected, "with {file}");
        }
    }
}
