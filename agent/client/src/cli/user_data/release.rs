//! Finds the Linux binaries of this Muster version's published release, so that new machines can download them.

use std::time::Duration;

use anyhow::{Context, ensure};
use muster_core::types::Sha256;

use super::program::{Download, download};
use crate::cli::runtime;

const LIST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_LIST_BYTES: usize = 1 << 16;

pub(super) struct ReleasePrograms {
    pub(super) amd64: Download,
    pub(super) arm64: Download,
}

/// The URL of the directory with the release's files. Only release builds have one.
pub(super) fn own_release_url() -> Option<&'static str> {
    option_env!("MUSTER_RELEASE_URL").filter(|url| !url.is_empty())
}

/// The binaries' URLs and checksums. The checksums come from `SHA256SUMS`, as a binary cannot contain its own.
pub(super) fn find_programs(release_url: &str) -> anyhow::Result<ReleasePrograms> {
    let list_url = format!("{release_url}/SHA256SUMS");
    let list = runtime()?.block_on(async { tokio::time::timeout(LIST_TIMEOUT, read_list(&list_url)).await? });
    let list = list.with_context(|| format!("{list_url} cannot be read"))?;

    let find = |processor: &str| {
        let name = format!("muster-{}-linux-{processor}", env!("CARGO_PKG_VERSION"));
        let line = list.lines().filter_map(|line| line.split_once("  ")).find(|(_, file)| *file == name);
        let sum = line.and_then(|(sum, _)| Sha256::parse(sum));
        let sum = sum.with_context(|| format!("{list_url} has no checksum of {name}"))?;
        anyhow::Ok(Download { url: format!("{release_url}/{name}"), sha256: sum.to_string() })
    };
    Ok(ReleasePrograms { amd64: find("amd64")?, arm64: find("arm64")? })
}

async fn read_list(url: &str) -> anyhow::Result<String> {
    let mut list = Vec::new();
    download(url, |chunk| {
        list.extend_from_slice(chunk);
        ensure!(list.len() <= MAX_LIST_BYTES, "it is larger than 64 KiB");
        Ok(())
    })
    .await?;
    Ok(String::from_utf8(list)?)
}
