//! Hetzner Cloud: reads the zone from the metadata service, and lists the servers with a label. The list
//! needs a project's read-only token.

use std::net::IpAddr;

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, InstanceFilter};
use muster_core::types::url_encoded;
use muster_sys::edge::http::HttpResponse;
use serde_json::Value;

use super::{
    Api, CloudMachine, CloudRequest, Failure, InstanceState, Listing, MAX_PAGES, METADATA_URL, OwnInstance,
    Provider, base_url, bearer, ip_at, items_at, read_json, read_secret_file, read_text, require_json,
    require_success, text_at, too_many_pages,
};

const API: &str = "https://api.hetzner.cloud";

pub(super) struct Hetzner {
    pub(super) settings: CloudSettings,
}

impl Hetzner {
    async fn get(&self, api: &Api, what: &str, path: &str) -> Result<HttpResponse, Failure> {
        let token = bearer(&read_secret_file(&self.settings).await?);
        let url = format!("{}/v1/{path}", base_url(&self.settings.endpoint, API));
        api.get_with_secret(("authorization", &token), what, url).await
    }

    async fn metadata(&self, api: &Api, name: &str) -> Result<String, Failure> {
        let url = format!("{}/hetzner/v1/metadata/{name}", base_url(&self.settings.metadata, METADATA_URL));
        let request = CloudRequest { headers: Vec::new(), ..CloudRequest::get("metadata", url) };
        Ok(read_text(&api.send_checked(&request).await?))
    }
}

#[async_trait]
impl Provider for Hetzner {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        Ok(format!("hcloud://{}", self.metadata(api, "instance-id").await?))
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let zone = self.metadata(api, "availability-zone").await?;
        let is_valid = (1..=64).contains(&zone.len())
            && zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        Ok(OwnInstance::without_notice(is_valid.then_some(zone)))
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let InstanceFilter::Tag(key, value) = self.settings.find.clone() else { return Ok(Listing::new()) };
        let selector = url_encoded(&format!("{key}=={}", value.unwrap_or_default()));
        let what = "servers";
        let mut listing = Listing::new();
        let mut page = 1_u64;
        for _ in 0..MAX_PAGES {
            let path = format!("servers?label_selector={selector}&per_page=50&page={page}");
            let json = require_json(what, self.get(api, what, &path).await?)?;
            listing.machines.extend(items_at(&json, "/servers").filter_map(parse_machine));
            match json.pointer("/meta/pagination/next_page").and_then(Value::as_u64) {
                Some(next) if next > page => page = next,
                _ => return Ok(listing),
            }
        }
        Err(too_many_pages(what))
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        let reply = self.get(api, "server", &format!("servers/{}", url_encoded(id))).await?;
        if reply.status == 404 {
            // Believe a 404 only if it has Hetzner's error body, because a proxy may answer 404 too.
            let error = read_json("server", &reply)?;
            return Ok(text_at(&error, "/error/code") == Some("not_found"));
        }
        require_success("server", reply)?;
        Ok(false)
    }
}

fn parse_machine(server: &Value) -> Option<CloudMachine> {
    let state = match text_at(server, "/status")? {
        "running" | "starting" | "initializing" => InstanceState::Running,
        _ => InstanceState::Other,
    };
    let mut ips: Vec<_> = items_at(server, "/private_net").filter_map(|net| ip_at(net, "/ip")).collect();
    if ips.is_empty() {
        ips.extend(ip_at(server, "/public_net/ipv4/ip"));
    }
    // The API gives a server's IPv6 network, such as `2001:db8::/64`. The server uses the address `::1` in it.
    let ipv6_prefix = text_at(server, "/public_net/ipv6/ip").and_then(|net| net.split('/').next());
    ips.extend(ipv6_prefix.and_then(|net| format!("{net}1").parse::<IpAddr>().ok()));
    Some(CloudMachine { id: server.pointer("/id")?.as_u64()?.to_string(), ips, state })
}
