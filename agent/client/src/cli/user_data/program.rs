//! The URL from which new machines download the Muster binary, and the checksum that they expect.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_core::types::{Sha256, first_cause};
use muster_sys::edge::fs;
use muster_sys::edge::http::web;
use ring::digest;

use super::cloud::Cloud;
use crate::cli::runtime;

const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_PROGRAM_BYTES: usize = 1 << 30;

pub(super) struct Download {
    pub(super) url: String,
    pub(super) sha256: String,
}

impl Download {
    /// Validates the URL. Without `sha256`, the running binary's checksum is expected, because hashing whatever
    /// the URL serves would prove nothing.
    pub(super) fn new(url: &str, sha256: Option<&Sha256>, cloud: Option<Cloud>) -> anyhow::Result<Self> {
        let is_private = cloud.is_some_and(|cloud| cloud.is_private_url(url));
        let advice = "--from needs a URL that the machines reach: http://, https://, s3:// with --cloud aws, or gs:// with --cloud gcp";
        let parsed = reqwest::Url::parse(url).ok().context(advice)?;
        ensure!(is_private || ["http", "https"].contains(&parsed.scheme()), advice);
        ensure!(parsed.password().is_none(), "--from cannot have a password: the machines log the URL");

        let sha256 = match sha256 {
            Some(sum) => sum.to_string(),
            None => {
                let own_binary =
                    fs::read(Path::new("/proc/self/exe"))?.context("this binary cannot be read")?;
                hex::encode(digest::digest(&digest::SHA256, &own_binary))
            }
        };

        let download = Self { url: parsed.into(), sha256 };
        // A private URL cannot be checked from here, because it is read with the machines' IAM identity.
        if !is_private {
            download.check()?;
        }
        Ok(download)
    }

    /// Fails if the URL serves a file with another checksum. An unreachable URL only warns, as the machines may
    /// reach it.
    fn check(&self) -> anyhow::Result<()> {
        // Hide the query, because it may be the signature of a presigned URL.
        let shown = self.url.split('?').next().unwrap_or_default();
        let wanted = &self.sha256;

        match runtime()?.block_on(hash_download(&self.url)) {
            Ok(found) if found == *wanted => {}
            Ok(found) => bail!(
                "{shown} has the SHA-256 {found}, and the machines would expect {wanted}. Put this binary there, or give the \
                 checksum from that file's release as --sha256"
            ),
            Err(cause) => eprintln!(
                "Warning: {shown} cannot be checked from here: {cause}. The machines need a file with the SHA-256 {wanted} there."
            ),
        }
        Ok(())
    }
}

/// A warning if the URL points to localhost, where the machines will not find the file.
pub(super) fn warn_of_localhost(url: &str) -> Option<String> {
    let url = reqwest::Url::parse(url).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    let is_localhost = host == "localhost"
        || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified());
    is_localhost.then(|| {
        format!(
            "Warning: on each machine, {host} is that machine itself. Give --from an address that they reach."
        )
    })
}

async fn hash_download(url: &str) -> anyhow::Result<String> {
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut length = 0;
    download(url, |chunk| {
        length += chunk.len();
        ensure!(length <= MAX_PROGRAM_BYTES, "it is larger than 1 GiB");
        hash.update(chunk);
        Ok(())
    })
    .await?;
    Ok(hex::encode(hash.finish()))
}

/// Passes a file to `take`, chunk by chunk. Errors do not show the URL, which may have a signature.
pub(super) async fn download(
    url: &str,
    mut take: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let hide_url = |error: reqwest::Error| anyhow::anyhow!(first_cause(&error.without_url()));
    let from_byte = 0;
    let mut response = web::download(url, from_byte, STALL_TIMEOUT).await.map_err(hide_url)?;
    ensure!(response.status().is_success(), "it answers {}", response.status());

    while let Some(chunk) = response.chunk().await.map_err(hide_url)? {
        take(&chunk)?;
    }
    Ok(())
}
