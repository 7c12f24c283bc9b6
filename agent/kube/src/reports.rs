//! The ConfigMaps in which a server publishes its status, its settings and the last lines of its decision log.

use std::io::Read;
use std::time::UNIX_EPOCH;

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::objects::Object as _;
use crate::prelude::*;
use crate::{refused, says_not_found};

/// The key of the content, which is compressed because etcd keeps every version for some minutes.
const KEY: &str = "content.zst";
const MAX_CONTENT_BYTES: u64 = 32 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportKind {
    Status,
    Log,
    Settings,
}

impl ReportKind {
    fn name(self) -> &'static str {
        match self {
            Self::Status => "muster-status",
            Self::Log => "muster-log",
            Self::Settings => "muster-settings",
        }
    }
}

/// The content of one of these ConfigMaps.
pub struct PublishedReport {
    /// The name of the server that wrote it.
    pub server: String,
    pub content: Vec<u8>,
    /// When it was read, by the API's clock.
    pub read_unix: Option<i64>,
}

impl KubeReader<'_> {
    /// `None` if no server has published a report of this kind.
    pub async fn read_report(&self, kind: ReportKind) -> anyhow::Result<Option<PublishedReport>> {
        let what = format!("the ConfigMap kube-system/{}", kind.name());
        let response =
            self.fetch(&Collection::<ConfigMap>::in_system(), kind.name()).await.map_err(KubeError::from)?;
        match response.status {
            200 => {}
            404 if says_not_found(&response.body) => return Ok(None),
            _ => return Err(refused(&format!("a request for {what}"), &response).into()),
        }

        let read_unix = response.header("date").and_then(parse_date);
        parse_report(&response.body, read_unix).map(Some).with_context(|| format!("{what} cannot be read"))
    }
}

impl KubeApi<'_> {
    pub async fn publish_report(&self, kind: ReportKind, server: &str, content: &[u8]) -> anyhow::Result<()> {
        let name = kind.name();
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": name, "namespace": "kube-system" },
            "data": { "server": server },
            "binaryData": { KEY: STANDARD.encode(zstd::bulk::compress(content, 1)?) },
        });

        let config_maps = Collection::<ConfigMap>::in_system();
        match self.merge(&config_maps, name, &object).await {
            Err(KubeError::Status { status: 404, .. }) => Ok(self.create(&config_maps, &object).await?),
            result => Ok(result?),
        }
    }
}

fn parse_date(header: &str) -> Option<i64> {
    let since_epoch = httpdate::parse_http_date(header).ok()?.duration_since(UNIX_EPOCH).ok()?;
    since_epoch.as_secs().try_into().ok()
}

fn parse_report(body: &[u8], read_unix: Option<i64>) -> anyhow::Result<PublishedReport> {
    let object = ConfigMap::parse(body)?;
    let server = object.data.unwrap_or_default().remove("server").context("it names no server")?;
    let compressed = object.binary_data.unwrap_or_default().remove(KEY).context("it has no content")?.0;

    let mut content = Vec::new();
    let mut decoder = zstd::Decoder::new(&compressed[..])?.take(MAX_CONTENT_BYTES);
    decoder.read_to_end(&mut content)?;
    ensure!(decoder.limit() > 0, "it has more than {} MiB", MAX_CONTENT_BYTES >> 20);

    Ok(PublishedReport { server, content, read_unix })
}
