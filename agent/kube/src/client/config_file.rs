//! One context of a user's kubeconfig. `kube` parses and merges the files, and logs in. This module follows kubectl
//! where `kube` does not: missing files, tokens with a line break, and `NO_PROXY`.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use kube::Config;
use kube::client::ConfigExt as _;
use kube::config::{self, AuthInfo, Cluster, KubeconfigError};
use muster_config::Env;
use muster_core::types::{Secret, url_host};
use muster_sys::edge::fs::text;
use secrecy::ExposeSecret as _;

use super::connection::{Pool, Session, describe, parse_authorities};

pub struct Kubeconfig {
    /// The URL of the API.
    pub server: String,
    /// A prefix for error messages. It names the context if there are several, and the proxy if there is one.
    pub error_prefix: String,
    pub(super) session: Arc<Session>,
}

impl Kubeconfig {
    /// Merges the files as kubectl does with `KUBECONFIG`, and runs the context's exec plugin if it has one.
    pub fn read(files: &[PathBuf], context: Option<&str>, env: &Env) -> anyhow::Result<Self> {
        let merged = merge(files)?;
        let name = context.or(merged.current_context.as_deref()).context("it selects no context")?;
        let entry = merged.contexts.iter().find(|entry| entry.name == name);
        let context = entry.and_then(|entry| entry.context.as_ref());
        let context = context.with_context(|| format!("it has no context {name:?}"))?;

        let mut error_prefix = String::new();
        if merged.contexts.len() > 1 {
            error_prefix = format!("with the context {name:?} (--context chooses another): ");
        }
        let session =
            open_session(&merged, context, env).map_err(|error| anyhow!("{error_prefix}{error:#}"))?;
        if let Some(proxy) = session.config.proxy_url.as_ref().and_then(Uri::host) {
            error_prefix += &format!("through the proxy {proxy}: ");
        }

        let server = session.config.cluster_url.to_string().trim_end_matches('/').to_owned();
        Ok(Self { server, error_prefix, session: Arc::new(session) })
    }
}

/// The first file that sets a value wins. A file that does not exist is skipped.
fn merge(files: &[PathBuf]) -> anyhow::Result<config::Kubeconfig> {
    let mut merged: Option<config::Kubeconfig> = None;
    for path in files {
        let subject = if files.len() > 1 { path.display().to_string() } else { "it".to_owned() };
        let mut file = match config::Kubeconfig::read_from(path) {
            Ok(file) => file,
            Err(KubeconfigError::ReadConfig(error, _)) if error.kind() == ErrorKind::NotFound => continue,
            // The parser's own message quotes the file, which has secrets.
            Err(KubeconfigError::Parse(error)) => {
                let place = error.location().map(|at| format!(" in line {}", at.line())).unwrap_or_default();
                bail!("{subject} is not valid YAML, or no kubeconfig{place}")
            }
            Err(KubeconfigError::ReadConfig(error, _)) => bail!("{subject} cannot be read: {error}"),
            Err(error) => bail!("{error}"),
        };
        file.current_context.take_if(|name| name.is_empty());
        merged = Some(merged.unwrap_or_default().merge(file)?);
    }
    merged.context("there is no such file")
}

/// `kube`'s own loader is not used, because it matches `NO_PROXY` against the proxy and not against the server.
fn open_session(file: &config::Kubeconfig, context: &config::Context, env: &Env) -> anyhow::Result<Session> {
    let cluster = file.clusters.iter().find(|entry| entry.name == context.cluster);
    let cluster = cluster.and_then(|entry| entry.cluster.as_ref());
    let cluster = cluster.with_context(|| format!("it has no cluster {:?}", context.cluster))?;
    let user_name = context.user.as_deref().filter(|name| !name.is_empty()).context("it selects no user")?;
    let user = file.auth_infos.iter().find(|entry| entry.name == user_name);
    let user = user.and_then(|entry| entry.auth_info.clone());
    let mut user = user.with_context(|| format!("it has no user {user_name:?}"))?;

    trim_token(&mut user)?;
    if let Some(plugin) = user.exec.as_mut().filter(|plugin| plugin.provide_cluster_info) {
        plugin.cluster = Some(cluster.try_into()?);
    }
    let has_plugin = user.exec.is_some();

    let server = cluster.server.as_deref().unwrap_or_default();
    ensure!(server.starts_with("https://"), "its server does not begin with https://");
    let mut config = Config::new(server.parse().context("its server is no valid URL")?);
    config.root_cert = read_authorities(cluster)?;
    config.accept_invalid_certs = cluster.insecure_skip_tls_verify == Some(true);
    config.tls_server_name = cluster.tls_server_name.clone().filter(|name| !name.is_empty());
    config.proxy_url = choose_proxy(cluster, &config.cluster_url, env)?;
    config.auth_info = user;

    let token = config.auth_layer().map_err(|error| anyhow!(describe(&error)))?;
    if token.is_some() {
        let user = &mut config.auth_info;
        (user.exec, user.auth_provider, user.token_file) = (None, None, None);
        (user.token, user.password) = (None, None);
    }
    if config.auth_info.exec.is_none() {
        // Report a bad certificate or key now, as a fault of the file.
        config.rustls_client_config().map_err(|error| anyhow!(describe(&error)))?;
    }
    Ok(Session { config, token, has_plugin, pool: Pool::default() })
}

fn read_file(path: &str, field: &str) -> anyhow::Result<String> {
    let content = text::read(Path::new(path), text::MAX_TEXT_BYTES);
    let content = content.with_context(|| format!("cannot read the file of {field}"))?;
    content.with_context(|| format!("the file of {field} does not exist"))
}

/// `None` stands for the authorities of the system.
fn read_authorities(cluster: &Cluster) -> anyhow::Result<Option<Vec<Vec<u8>>>> {
    let pem = match (&cluster.certificate_authority_data, &cluster.certificate_authority) {
        (Some(data), _) => {
            let data = data.split_whitespace().collect::<String>();
            STANDARD.decode(data).context("certificate-authority-data is not base64")?
        }
        (None, Some(path)) => read_file(path, "certificate-authority")?.into_bytes(),
        (None, None) => return Ok(None),
    };
    Ok(Some(parse_authorities(&pem).map_err(anyhow::Error::msg)?))
}

/// Removes the line break after a token, with which `kube` would fail or panic. It then no longer rereads `tokenFile`,
/// but the files that Kubernetes rotates have none.
fn trim_token(user: &mut AuthInfo) -> anyhow::Result<()> {
    user.token.take_if(|token| token.expose_secret().is_empty());
    let token = match (&user.token, &user.token_file) {
        (Some(token), _) => Secret::new(token.expose_secret().to_owned()),
        (None, Some(path)) => Secret::new(read_file(path, "tokenFile")?),
        (None, None) => return Ok(()),
    };
    let trimmed = token.expose().trim();
    ensure!(
        trimmed.bytes().all(|byte| byte.is_ascii_graphic()),
        "its token has characters that no token has"
    );
    if trimmed != token.expose() {
        user.token = Some(trimmed.into());
    }
    Ok(())
}

/// `kube` would connect to a SOCKS proxy without the login, and the proxy's refusal would not say why.
fn parse_proxy(text: &str, source: &str) -> anyhow::Result<Uri> {
    let url: Uri = text.parse().with_context(|| format!("{source} is no valid URL"))?;
    let has_login = url.authority().is_some_and(|authority| authority.as_str().contains('@'));
    ensure!(
        !has_login || url.scheme_str() != Some("socks5"),
        "{source} has a login, which socks5 cannot use here"
    );
    Ok(url)
}

/// The cluster's `proxy-url`. Otherwise `HTTPS_PROXY`, unless the server is on loopback or in `NO_PROXY`.
fn choose_proxy(cluster: &Cluster, server: &Uri, env: &Env) -> anyhow::Result<Option<Uri>> {
    if let Some(url) = cluster.proxy_url.as_deref().filter(|url| !url.is_empty()) {
        return Ok(Some(parse_proxy(url, "its proxy-url")?));
    }
    let Some(proxy) = env.https_proxy.as_ref().map(Secret::expose) else { return Ok(None) };
    let server_text = server.to_string();
    let host = url_host(&server_text);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let rules = Matcher::builder().https(proxy).no(env.no_proxy.clone().unwrap_or_default()).build();
    if is_loopback || rules.intercept(server).is_none() {
        return Ok(None);
    }

    let url = if proxy.contains("://") { proxy.to_owned() } else { format!("http://{proxy}") };
    Ok(Some(parse_proxy(&url, "HTTPS_PROXY")?))
}

#[cfg(test)]
mod tests;
