//! The flags and files that k3s needs to read a backup's data in the sandbox where backups are tested. They come
//! from the backup, because the machine that tests it may be an agent, or have newer settings.
//!
//! Few flags matter. The CAs, the keys of service accounts and k3s's own keys for Secrets are in the snapshot.
//! The networks never change, and Muster refuses `etcd-prefix` and `etcd-servers-overrides`. The other flags that must
//! match the data concern tokens, Nodes and pods, which the sandbox does not use. That leaves encryption and NodePorts.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use muster_config::files::file_kinds::FileKind;
use muster_config::files::yaml;
use muster_config::sources::revision;
use muster_core::k3s::K3sRole;
use muster_core::types::Secret;
use muster_sys::edge::fs;
use serde_json::{Value, json};

use crate::pack::Manifest;
use crate::snapshot::Encryption;
use muster_k3s::Paths;
use muster_k3s::config::config_file::musters_keys;
use muster_k3s::config::render::WantedFile;
use muster_k3s::config::{held, own};
use muster_k3s::secrets::{encryption, key_file};

const API_ARG: &str = "kube-apiserver-arg";
pub(crate) const PROVIDER: &str = "encryption-provider-config";
/// This flag matters because the API server checks the stored Services against the range when it starts.
const NODE_PORTS: &str = "service-node-port-range";

#[derive(Default)]
pub(super) struct SandboxFlags {
    has_k3s_keys: bool,
    node_ports: Option<Value>,
    /// A copy of the operator's own configuration of encryption.
    pub(super) provider: Option<WantedFile>,
}

impl SandboxFlags {
    /// Reads the backup that is unpacked in `dir`.
    ///
    /// # Errors
    /// If the sandbox lacks something that it needs to decrypt the objects. That does not mean that the backup is bad.
    pub(super) fn read(dir: &Path, manifest: &Manifest, stored_as: Encryption) -> anyhow::Result<Self> {
        // The backup's files mirror the root file system of the server that made it.
        let server = Paths { root: dir.join("files"), ..Paths::new(dir, dir) };
        // If the flag is given several times, its last value counts.
        let provider_path = held::read_written_flags(&server, K3sRole::Server)
            .and_then(|mut flags| flags.remove(PROVIDER)?.pop());

        let provider = match (stored_as, provider_path) {
            (Encryption::None, _) | (Encryption::K3s, None) => None,
            (Encryption::Other, None) => bail!(
                "its objects are encrypted with keys that k3s did not make, and no file in it sets {PROVIDER}. \
                 `muster backup show` lists the files that it lacks"
            ),
            (_, Some(path)) => {
                let content = read_provider(&server, manifest, Path::new(&path))?;
                Some(WantedFile { path: dir.join(PROVIDER), content, mode: 0o600 })
            }
        };

        let ports_of_last_drop_in =
            own::drop_ins(&server).into_iter().rev().find_map(|mut file| file.keys.remove(NODE_PORTS));
        Ok(Self {
            has_k3s_keys: stored_as == Encryption::K3s || encryption::as_configured(&server) == Some(true),
            node_ports: ports_of_last_drop_in.or_else(|| musters_keys(&server)?.remove(NODE_PORTS)),
            provider,
        })
    }

    /// Adds the flags to k3s's configuration, `keys`. A port range that is already in `keys` is being
    /// tested, so it stays. If the backup needs encryption, that is turned on whatever `keys` says.
    pub(super) fn add_to(&self, keys: &mut Value) {
        if self.has_k3s_keys {
            keys[key_file::FLAG] = Value::Bool(true);
        }
        if keys.get(NODE_PORTS).is_none()
            && let Some(ports) = &self.node_ports
        {
            keys[NODE_PORTS] = ports.clone();
        }
        if let Some(provider) = &self.provider {
            let mut arguments = keys[API_ARG].as_array().cloned().unwrap_or_default();
            arguments.push(json!(format!("{PROVIDER}={}", provider.path.display())));
            keys[API_ARG] = arguments.into();
        }
    }
}

/// Reads the server's encryption configuration at `path`. Fails if the backup lacks it, or if it needs a KMS.
fn read_provider(server: &Paths, manifest: &Manifest, path: &Path) -> anyhow::Result<Secret> {
    let shown = path.display();
    let content = read_file(server, manifest, path)?.with_context(|| {
        let omitted = manifest.omitted.iter().find(|(name, _)| path.starts_with(name));
        let cause = omitted.map(|(_, cause)| format!(" ({cause})")).unwrap_or_default();
        format!(
            "its objects are encrypted with the keys in {shown}, and it lacks that file{cause}. A restore needs \
             the file, so keep a copy. Backups contain the regular files in /etc/rancher/k3s"
        )
    })?;

    // A file that cannot be parsed passes here, and is left for k3s to refuse.
    let documents = yaml::read_documents(content.expose()).unwrap_or_default();
    let resources = documents.iter().filter_map(|document| document["resources"].as_array()).flatten();
    let mut providers = resources.filter_map(|resource| resource["providers"].as_array()).flatten();
    ensure!(
        providers.all(|provider| provider["kms"].is_null()),
        "{shown} names a key service (KMS), which the sandbox cannot reach"
    );
    Ok(content)
}

/// A file of the server: from the backup's files, or from the cluster's settings in it.
fn read_file(server: &Paths, manifest: &Manifest, path: &Path) -> anyhow::Result<Option<Secret>> {
    let Ok(path) = path.strip_prefix("/") else { return Ok(None) };

    // Only names from the manifest are opened, so `..` cannot lead to a file of this machine.
    let packed = Path::new("files").join(path);
    if manifest.files.keys().any(|name| Path::new(name) == packed) {
        return Ok(fs::known_text(&server.root.join(path)).into_result()?.map(Secret::new));
    }

    let Some(revisions) = revision::FILE.read(&server.root).into_result()? else { return Ok(None) };
    let names = [FileKind::ServerFile, FileKind::File].map(|kind| PathBuf::from(kind.prefix()).join(path));
    let from_revision =
        revisions.in_force().files.iter().find(|(name, _)| names.contains(&PathBuf::from(name)));
    Ok(from_revision.map(|(_, text)| Secret::new(text.clone())))
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::{Revision, Revisions};
    use muster_core::founding::testing::certificate;

    use super::*;

    const CONFIG: &str = "etc/rancher/k3s/config.yaml";
    const DROP_IN: &str = "etc/rancher/k3s/config.yaml.d/10.yaml";
    const KEYS: &str = "resources:\n  - providers: [{aescbc: {keys: [{name: kms, secret: canary}]}}]\n";
    const KEY_SERVICE: &str = r#"{"resources":[{"providers":[{"identity":{}},{"kms":{"name":"vault"}}]}]}"#;

    struct Unpacked {
        open: tempfile::TempDir,
        manifest: Manifest,
    }

    impl Unpacked {
        fn with_config(keys: &str) -> Self {
            let empty = Self { open: tempfile::tempdir().unwrap(), manifest: Manifest::default() };
            empty.with(CONFIG, &format!("# Written by muster\n{keys}\n"))
        }

        fn naming(provider: &str) -> Self {
            Self::with_config(&format!("{API_ARG}: [audit-log-path=/var/log/audit, {PROVIDER}={provider}]"))
        }

        fn with(mut self, name: &str, text: &str) -> Self {
            let path = self.open.path().join("files").join(name);
            fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
            fs::write_volatile(&path, text.as_bytes(), 0o600).unwrap();
            self.manifest.files.insert(format!("files/{name}"), String::new());
            self
        }

        fn read(&self, stored_as: Encryption) -> anyhow::Result<SandboxFlags> {
            SandboxFlags::read(self.open.path(), &self.manifest, stored_as)
        }

        fn configure(&self, stored_as: Encryption, mut keys: Value) -> Value {
            self.read(stored_as).unwrap().add_to(&mut keys);
            keys
        }

        fn provider(&self) -> String {
            self.read(Encryption::Other).unwrap().provider.unwrap().content.expose().to_owned()
        }

        fn lack(&self) -> String {
            self.read(Encryption::Other).err().unwrap().to_string()
        }
    }

    #[test]
    fn the_sandbox_gets_its_own_copy_of_the_provider_next_to_the_rehearsed_arguments() {
        let backup = Unpacked::naming("/etc/rancher/k3s/keys.yaml").with("etc/rancher/k3s/keys.yaml", KEYS);

        let keys = backup.configure(Encryption::Other, json!({ API_ARG: ["v=2"] }));

        let copy = backup.read(Encryption::Other).unwrap().provider.unwrap();
        assert_eq!(keys, json!({ API_ARG: ["v=2", format!("{PROVIDER}={}", copy.path.display())] }));
        assert!(copy.path.starts_with(backup.open.path()));
        assert_eq!((copy.content.expose(), copy.mode), (KEYS, 0o600));
    }

    #[test]
    fn a_drop_in_wins_over_musters_file() {
        let drop_in = format!("{API_ARG}+: [--{PROVIDER}=/etc/muster//keys]\n{NODE_PORTS}: 80-90\n");
        let backup = Unpacked::naming("/etc/old").with(DROP_IN, &drop_in).with("etc/muster/keys", KEYS);

        assert_eq!(backup.provider(), KEYS);
        assert_eq!(backup.configure(Encryption::None, json!({})), json!({ NODE_PORTS: "80-90" }));
    }

    #[test]
    fn a_provider_in_another_directory_comes_from_the_clusters_settings() {
        let files = [("server-files/etc/kubernetes/keys".to_owned(), KEYS.to_owned())].into();
        let revision = Revision { files, ..Revision::default() };
        let proposed = Revisions::propose(None, &certificate(1).ca_hash, "node1", revision, 0).unwrap();
        let revisions = serde_json::to_string(&proposed.begin(Vec::new(), 0).end(Ok(()))).unwrap();

        let backup = Unpacked::naming("/etc/kubernetes/keys").with(revision::FILE.name, &revisions);

        assert_eq!(backup.provider(), KEYS);
    }

    #[test]
    fn what_the_sandbox_lacks_is_named() {
        let key_service = Unpacked::naming("/etc/muster/keys").with("etc/muster/keys", KEY_SERVICE);
        assert!(key_service.lack().starts_with("/etc/muster/keys names a key service"));

        let mut linked = Unpacked::naming("/etc/muster/link/keys");
        linked.manifest.omitted.insert("/etc/muster/link".to_owned(), "it is not a regular file".to_owned());
        assert!(linked.lack().contains("link/keys, and it lacks that file (it is not a regular file)"));

        assert!(Unpacked::naming("/srv/keys").lack().contains("/srv/keys, and it lacks that file."));
        assert!(Unpacked::with_config("secrets-encryption: true").lack().contains("no file in it sets"));
    }

    #[test]
    fn no_file_of_this_machine_stands_in_for_one_of_the_backup() {
        let backup = Unpacked::naming("/../keys");
        fs::write_volatile(&backup.open.path().join("keys"), KEYS.as_bytes(), 0o600).unwrap();

        assert!(backup.lack().contains("it lacks that file"));
    }

    #[test]
    fn plain_objects_need_no_provider() {
        let backup = Unpacked::naming("/etc/muster/keys").with("etc/muster/keys", KEY_SERVICE);

        assert_eq!(backup.configure(Encryption::None, json!({})), json!({}));
    }

    #[test]
    fn a_rehearsal_may_try_other_ports_but_keeps_the_keys_of_k3s() {
        let backup = Unpacked::with_config(&format!("{NODE_PORTS}: 80-90"));
        let tried = json!({ NODE_PORTS: "1-9", "secrets-encryption": "false" });

        let keys = backup.configure(Encryption::K3s, tried);

        assert_eq!(keys, json!({ NODE_PORTS: "1-9", "secrets-encryption": true }));
        assert_eq!(backup.configure(Encryption::None, json!({})), json!({ NODE_PORTS: "80-90" }));
    }
}
