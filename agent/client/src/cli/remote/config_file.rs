//! Reads one context of a kubeconfig.

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_config::files::yaml;
use muster_core::types::Secret;
use muster_sys::edge::fs::{self, text};
use muster_sys::edge::http::ClientCertificate;
use serde_json::Value;

pub(super) struct Kubeconfig {
    pub(super) server: String,
    /// The name in the server's certificate, if it differs from the address.
    pub(super) server_name: Option<String>,
    /// A prefix for error messages, which names the chosen context. It is empty unless the file has several.
    pub(super) error_prefix: String,
    pub(super) server_ca: String,
    pub(super) certificate: ClientCertificate,
}

impl Kubeconfig {
    pub(super) fn read(path: &Path, context: Option<&str>) -> anyhow::Result<Self> {
        let read = || {
            let text = Secret::new(text::read(path, text::MAX_TEXT_BYTES)?.context("there is no such file")?);
            Self::parse(text.expose(), fs::directory_of(path), context)
        };

        read().map_err(|error| {
            anyhow!(
                "cannot use the kubeconfig {}: {error:#}. To get one: muster kubeconfig --server URL --token-file FILE",
                path.display()
            )
        })
    }

    fn parse(text: &str, directory: &Path, context: Option<&str>) -> anyhow::Result<Self> {
        ensure!(!text.trim().is_empty(), "it is empty");
        let documents = yaml::read_documents(text).context("it is not valid YAML")?;
        let file = documents.into_iter().next().unwrap_or_default();

        let name = context.map_or_else(|| file["current-context"].clone(), Value::from);
        let has_several_contexts = file["contexts"].as_array().is_some_and(|contexts| contexts.len() > 1);
        let error_prefix = if has_several_contexts {
            format!("with the context {name} (--context chooses another): ")
        } else {
            String::new()
        };

        let config = Self::of_context(&file, find_entry(&file, "context", &name)?, directory);
        let config = config.map_err(|error| anyhow!("{error_prefix}{error:#}"))?;
        Ok(Self { error_prefix, ..config })
    }

    fn of_context(file: &Value, context: &Value, directory: &Path) -> anyhow::Result<Self> {
        let cluster = find_entry(file, "cluster", &context["cluster"])?;
        let user = find_entry(file, "user", &context["user"])?;

        let server = cluster["server"].as_str().unwrap_or_default();
        ensure!(server.starts_with("https://"), "its server does not begin with https://");
        let server_name = cluster["tls-server-name"].as_str().filter(|name| !name.is_empty());
        let server_ca = read_pem(cluster, "certificate-authority", directory)?;
        let certificate = read_pem(user, "client-certificate", directory)
            .context("Muster logs in with a client certificate")?;
        let key = Secret::new(read_pem(user, "client-key", directory)?);

        Ok(Self {
            server: server.trim_end_matches('/').to_owned(),
            server_name: server_name.map(str::to_owned),
            error_prefix: String::new(),
            server_ca,
            certificate: ClientCertificate::new(&certificate, &key),
        })
    }
}

/// Looks up a named entry in the list of `kind`: a context, a cluster or a user.
fn find_entry<'a>(file: &'a Value, kind: &str, name: &Value) -> anyhow::Result<&'a Value> {
    ensure!(!name.is_null() && name != "", "it selects no {kind}");
    let mut entries = file[format!("{kind}s")].as_array().into_iter().flatten();
    let entry = entries.find(|entry| entry["name"] == *name);
    Ok(&entry.with_context(|| format!("it has no {kind} {name}"))?[kind])
}

/// Reads `FIELD-data`, or else the file that `FIELD` names.
fn read_pem(entry: &Value, field: &str, directory: &Path) -> anyhow::Result<String> {
    if let Some(data) = entry[format!("{field}-data")].as_str() {
        let bytes = STANDARD.decode(data.split_whitespace().collect::<String>()).ok();
        let pem = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        return pem.with_context(|| format!("{field}-data is not PEM in base64"));
    }

    let path = directory.join(entry[field].as_str().with_context(|| format!("it has no {field}"))?);
    let pem = text::read(&path, text::MAX_TEXT_BYTES)
        .with_context(|| format!("cannot read the file of {field}"))?;
    pem.with_context(|| format!("the file of {field} does not exist"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MERGED: &str = "current-context: b
contexts:
- {name: a, context: {cluster: a, user: a}}
- {name: b, context: {cluster: b, user: b}}
clusters:
- {name: a, cluster: {server: 'https://a', certificate-authority-data: YQ==}}
- {name: b, cluster: {server: 'https://b:6443/', certificate-authority: ca.crt}}
users:
- {name: a, user: {token: canary}}
- {name: b, user: {client-certificate-data: Yg==, client-key-data: Yg==}}
";

    fn read(content: &[u8]) -> anyhow::Result<Kubeconfig> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("ca.crt"), "the CA of b").unwrap();
        std::fs::write(directory.path().join("config"), content).unwrap();
        Kubeconfig::read(&directory.path().join("config"), None)
    }

    #[test]
    fn the_current_context_is_used_however_the_file_was_saved() {
        let windows = format!("\u{feff}{}", MERGED.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for content in [MERGED.as_bytes(), windows.as_bytes(), &utf16] {
            let config = read(content).unwrap();
            assert_eq!((&*config.server, &*config.server_ca), ("https://b:6443", "the CA of b"));
        }
    }

    #[test]
    fn another_context_can_be_chosen_and_an_error_names_the_one_in_use() {
        let text = MERGED.replace("context: b", "context: a");
        let text = text.replace(
            "certificate-authority: ca.crt",
            "certificate-authority-data: Yg==, tls-server-name: api",
        );

        let config = Kubeconfig::parse(&text, Path::new("."), Some("b")).unwrap();
        assert_eq!((&*config.server, config.server_name.as_deref()), ("https://b:6443", Some("api")));

        let error = Kubeconfig::parse(&text, Path::new("."), None).err().unwrap().to_string();
        assert!(error.contains("context \"a\" (--context"), "{error}");
    }

    #[test]
    fn an_error_names_its_cause_and_no_secret() {
        for (text, cause) in [
            (String::new(), "it is empty"),
            ("canary".to_owned(), "line 1: each setting needs the form key: value"),
            ("a: canary".to_owned(), "selects no context"),
            (MERGED.replace("canary}}", "canary"), "not valid YAML"),
            (MERGED.replace("context: b", "context: c"), "no context \"c\""),
            (MERGED.replace("context: b", "context: a"), "client certificate"),
            (MERGED.replace("https://b", "http://b"), "https://"),
        ] {
            let error = read(text.as_bytes()).err().unwrap().to_string();
            assert!(error.contains(cause) && !error.contains("canary"), "{error}");
        }
    }
}
