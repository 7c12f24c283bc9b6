//! Encryption of Secrets: whether a cluster has it, and the requests that `k3s secrets-encrypt` sends to the
//! server on this machine (`pkg/server/handlers/secrets-encrypt.go`).
//!
//! A server that starts with `secrets-encryption` and finds no keys makes its own, which no other server gets. A
//! server that starts without the flag cannot read encrypted Secrets. So a server with keys keeps the flag, and a
//! server of an existing cluster gets the flag only together with a [key file that has no keys](super::key_file),
//! which keeps k3s from making its own.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::k3s::step::Release;
use muster_core::types::{KeyStep, Known, Rule, Secret, Why, server_url};
use muster_sys::edge::fs;
use muster_sys::edge::http::{Credentials, Http, HttpRequest, Trust, WriteMode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::key_file::{self, FLAG, KeyFile};
use crate::config::config_file::{is_false, musters_keys};
use crate::config::held::{self, FlagValues};
use crate::config::own::drop_ins;
use crate::probe::ca_of_servers;
use crate::{CaBundle, Paths};

const TIMEOUT: Duration = Duration::from_secs(20);

/// The value of a server flag. A k3s drop-in wins over Muster's settings.
fn find_server_flag(name: &str, settings: &K3sSettings, paths: &Paths) -> Option<Value> {
    let from_drop_in = drop_ins(paths).into_iter().rev().find_map(|mut file| file.keys.remove(name));
    let from_settings = settings.server_config.iter().find(|(key, _)| plain_key(key) == name);
    from_drop_in.or_else(|| from_settings.map(|(_, value)| value.clone()))
}

/// Whether the operator asks for encryption.
pub fn is_wanted(settings: &K3sSettings, paths: &Paths) -> bool {
    find_server_flag(FLAG, settings, paths).is_some_and(|value| !is_false(&value))
}

/// Whether a new cluster gets encryption. By default only with an external database, because others can read that
/// database and its dumps. With etcd, encryption would protect little, because the key is on the same disk.
pub fn is_wanted_when_new(settings: &K3sSettings, paths: &Paths) -> bool {
    find_server_flag(FLAG, settings, paths).map_or(settings.datastore.is_some(), |value| !is_false(&value))
}

/// Why this k3s cannot rotate keys while Secrets stay readable. `None` if it can.
pub fn find_rotation_obstacle(settings: &K3sSettings, paths: &Paths, release: &str) -> Option<&'static str> {
    let provider = find_server_flag("secrets-encryption-provider", settings, paths);
    if provider.is_some_and(|provider| provider != "aescbc") {
        return Some(
            "k3s can add only aescbc keys while Secrets stay readable. Remove secrets-encryption-provider",
        );
    }
    if Release::parse(release).is_some_and(Release::survives_key_rotation) {
        return None;
    }
    Some("this needs k3s v1.33.10, v1.34.6, v1.35.3 or later. Run: muster upgrade k3s RELEASE")
}

/// Whether the server on this disk has keys. `None` until a server has started here.
pub fn has_keys(paths: &Paths) -> Option<bool> {
    // k3s writes `passwd` before the keys and `token` after them, but a restore writes `token` first. So only both
    // files together prove that the server has no keys.
    let exists = |name: &&str| {
        fs::known_there(&paths.data_dir.join(name)).assume_absent("the result is then `None`").is_some()
    };
    match key_file::count_keys(paths) {
        Known::Yes(1..) => Some(true),
        Known::Yes(0) | Known::Absent => {
            let has_started = ["server/cred/passwd", "server/token"].iter().all(exists);
            if has_started { Some(false) } else { None }
        }
        Known::Unknown(_) => None,
    }
}

/// Whether `secrets-encryption` is on in the configuration that Muster last wrote here.
pub fn as_configured(paths: &Paths) -> Option<bool> {
    Some(musters_keys(paths)?.get(FLAG).is_some_and(|value| !is_false(value)))
}

/// The flags that a joining server takes from the server that it joins, because k3s refuses it otherwise.
pub struct ServerFlags {
    pub encrypts: bool,
    /// The flags whose change needs a manual procedure.
    pub manual_change_flags: FlagValues,
}

pub async fn fetch_server_flags(
    http: &Http,
    base: &str,
    ca: &CaBundle,
    agent_password: &Secret,
) -> anyhow::Result<ServerFlags> {
    let url = format!("{base}/v1-k3s/config");
    let trust = Trust::Only(ca.pinned_pem());
    let credentials = Credentials::Password { user: "node", password: agent_password };
    let timeout = crate::supervisor::TIMEOUT;
    let request = HttpRequest { url: &url, trust: &trust, credentials, timeout, max_body_bytes: 1 << 20 };
    let failed = format!("cannot ask {base} for the cluster's flags");
    let answer = http.get(&request).await.with_context(|| failed.clone())?;
    ensure!(answer.status == 200, "{failed}: it answers {}: {}", answer.status, answer.excerpt());
    let config: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let Some(encrypts) = config["EncryptSecrets"].as_bool() else {
        bail!("{failed}: its answer has another form")
    };
    Ok(ServerFlags { encrypts, manual_change_flags: held::parse_server_values(&config) })
}

/// Reports that the setting was removed from a cluster that has keys.
pub fn warn_if_setting_removed(settings: &K3sSettings, paths: &Paths) -> Option<Why> {
    if has_keys(paths) != Some(true) || is_wanted_when_new(settings, paths) {
        return None;
    }
    Some(Why::new(
        Rule::ClusterKeeps,
        "secrets-encryption is not set, and this cluster has keys for Secrets",
        "k3s keeps running with it, because it could not read the Secrets otherwise. Put it \
         back under [k3s.server-config]: secrets-encryption = true",
    ))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EncryptionStatus {
    pub enable: bool,
    pub stage: String,
    /// The active key's kind and name, such as `AES-CBC aescbckey`.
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
    pub async fn status(&self) -> anyhow::Result<EncryptionStatus> {
        let body = self.call("encrypt/status", /* body: */ None).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Runs one stage of a key rotation. k3s refuses it while the servers' keys differ, or if it was already done.
    ///
    /// A cluster's first key is special: k3s encrypts with it as soon as `Prepare` adds it, before the other servers
    /// have it. So Muster disables encryption again after that `Prepare`. Disabling changes the key file, whose hash
    /// k3s checks, so the following `Rotate` must be forced. With a single key, repeating `Rotate` does no harm.
    pub async fn run_step(&self, step: KeyStep) -> anyhow::Result<()> {
        let key_count = key_file::count_keys(self.paths).into_result()?;
        let force = step == KeyStep::Rotate && key_count == Some(1);
        self.call("encrypt/config", Some(json!({ "stage": step, "force": force }))).await?;
        if step == KeyStep::Prepare && key_count == Some(0) {
            self.call("encrypt/config", Some(json!({ "enable": false }))).await?;
        }
        Ok(())
    }

    /// The keys in the datastore, which every server takes when it starts.
    pub async fn stored_keys(&self) -> anyhow::Result<Option<KeyFile>> {
        const UNREADABLE: &str = "k3s's bootstrap data cannot be read";
        let body = self.call("server-bootstrap", /* body: */ None).await?;
        let files: Value = serde_json::from_slice(&body).ok().context(UNREADABLE)?;
        let Some(content) = files["EncryptionConfig"]["Content"].as_str() else { return Ok(None) };
        let file = STANDARD.decode(content).ok().and_then(|text| KeyFile::parse(&text));
        file.context(UNREADABLE).map(Some)
    }

    /// Sends a PUT with `body`, or a GET without one.
    async fn call(&self, path: &str, body: Option<Value>) -> anyhow::Result<Vec<u8>> {
        let ca = ca_of_servers(self.paths);
        let trust = Trust::Only(ca.yes().context("k3s's CA cannot be read")?.pem().to_vec());
        let url = format!("{}/v1-k3s/{path}", server_url(self.loopback));
        let credentials = Credentials::Password { user: "server", password: self.password };
        let request =
            HttpRequest { url: &url, trust: &trust, credentials, timeout: TIMEOUT, max_body_bytes: 1 << 20 };
        let answer = match body {
            Some(body) => {
                self.http.write(WriteMode::Replace, &request, body.to_string().into_bytes()).await?
            }
            None => self.http.get(&request).await?,
        };
        ensure!(answer.status == 200, "k3s answers: {}. For the cause: journalctl -u k3s", answer.excerpt());
        Ok(answer.body)
    }
}

#[cfg(test)]
mod tests {
    use super::super::key_file::tests::{FILE, ONE_KEY};
    use super::*;
    use crate::config::own::tests::{host, write};
    use crate::testing::settings;

    #[test]
    fn the_last_file_that_k3s_reads_says_what_is_wanted() {
        let (_root, paths) = host("");
        let configured = K3sSettings { server_config: [(FLAG.to_owned(), true.into())].into(), ..settings() };
        let wanted = || is_wanted(&configured, &paths);
        assert!(wanted());
        write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", "secrets-encryption: \"false\"\n");
        assert!(!wanted());
        write(&paths, "etc/rancher/k3s/config.yaml.d/20.yaml", "secrets-encryption: true\n");
        assert!(wanted());
    }

    #[test]
    fn a_disk_says_nothing_before_a_server_has_started_on_it() {
        let (_root, paths) = host("");
        key_file::prevent_key_generation(&paths).unwrap();
        for (file, expected) in [("cred/passwd", None), ("token", Some(false))] {
            write(&paths, &format!("var/lib/rancher/k3s/server/{file}"), "x");
            assert_eq!(has_keys(&paths), expected, "with {file}");
        }
    }

    #[test]
    fn a_server_with_keys_reports_a_removed_setting() {
        let (_root, paths) = host("");
        assert_eq!(warn_if_setting_removed(&settings(), &paths), None);
        write(&paths, FILE, ONE_KEY);
        assert!(
            warn_if_setting_removed(&settings(), &paths).unwrap().next.contains("secrets-encryption = true")
        );
    }

    #[tokio::test]
    async fn no_step_is_taken_with_a_key_file_that_cannot_be_read() {
        let (_root, paths) = host("");
        write(&paths, FILE, "{");
        let (http, password) = (&Http::new(), &Secret::new("password".to_owned()));
        let api = EncryptionApi { http, paths: &paths, loopback: [127, 0, 0, 1].into(), password };
        let error = api.run_step(KeyStep::Prepare).await.unwrap_err();
        assert!(error.is::<muster_core::types::Unread>(), "{error}");
    }

    #[test]
    fn an_old_k3s_and_secretbox_get_no_first_key() {
        let (_root, paths) = host("");
        let blocks = |release| find_rotation_obstacle(&settings(), &paths, release).is_some();
        assert!(!blocks("v1.36.3+k3s1") && blocks("v1.34.5+k3s1"));
        write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", "secrets-encryption-provider: secretbox\n");
        assert!(blocks("v1.36.3+k3s1"));
    }
}
