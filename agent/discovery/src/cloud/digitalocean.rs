//! DigitalOcean: reads this droplet's ID and region from the metadata service. With an API token that may read
//! droplets, it also lists those with a tag, and checks whether a droplet was deleted.

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, InstanceFilter};
use muster_core::types::url_encoded;
use muster_sys::edge::http::HttpResponse;
use serde_json::Value;

use super::{
    Api, CloudMachine, CloudRequest, Failure, InstanceState, Listing, MAX_PAGES, METADATA_URL, OwnInstance,
    Provider, base_url, bearer, ip_at, items_at, read_json, read_secret_file, require_json, require_success,
    text_at, too_many_pages,
};

const API: &str = "https://api.digitalocean.com";

pub(super) struct DigitalOcean {
    pub(super) settings: CloudSettings,
}

impl DigitalOcean {
    async fn get(&self, api: &Api, what: &str, url: String) -> Result<HttpResponse, Failure> {
        let token = bearer(&read_secret_file(&self.settings).await?);
        api.get_with_secret(("authorization", &token), what, url).await
    }
}

#[async_trait]
impl Provider for DigitalOcean {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let url = format!("{}/metadata/v1.json", base_url(&self.settings.metadata, METADATA_URL));
        let json = api.fetch_json(&CloudRequest::get("metadata", url)).await?;
        let id = json["droplet_id"].as_u64().ok_or_else(|| Failure::new("metadata: no droplet_id"))?;
        Ok(format!("digitalocean://{id}"))
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let url = format!("{}/metadata/v1.json", base_url(&self.settings.metadata, METADATA_URL));
        let json = api.fetch_json(&CloudRequest::get("metadata", url)).await?;
        Ok(OwnInstance::without_notice(text_at(&json, "/region").map(str::to_owned)))
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let InstanceFilter::Tag(tag, _) = self.settings.find.clone() else { return Ok(Listing::new()) };
        let base = base_url(&self.settings.endpoint, API).to_owned();
        let what = "droplets";
        let mut listing = Listing::new();
        // Droplets with GPUs are in a list of their own, which the API cannot filter by a tag.
        let by_tag = format!("tag_name={}", url_encoded(&tag));
        for filter in [by_tag.as_str(), "type=gpus"] {
            let has_tag =
                |droplet: &&Value| filter == by_tag || items_at(droplet, "/tags").any(|name| *name == tag);
            let mut pages = 1..=MAX_PAGES;
            loop {
                let Some(page) = pages.next() else { return Err(too_many_pages(what)) };
                let url = format!("{base}/v2/droplets?{filter}&per_page=200&page={page}");
                let json = require_json(what, self.get(api, what, url).await?)?;
                for machine in items_at(&json, "/droplets").filter(has_tag).filter_map(parse_machine) {
                    if !listing.machines.iter().any(|known| known.id == machine.id) {
                        listing.machines.push(machine);
                    }
                }
                if text_at(&json, "/links/pages/next").is_none() {
                    break;
                }
            }
        }
        Ok(listing)
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        let url = format!("{}/v2/droplets/{}", base_url(&self.settings.endpoint, API), url_encoded(id));
        let reply = self.get(api, "droplet", url).await?;
        if reply.status == 404 {
            return read_json("droplet", &reply).map(|json| text_at(&json, "/id") == Some("not_found"));
        }
        require_success("droplet", reply).map(|_| false)
    }
}

fn parse_machine(droplet: &Value) -> Option<CloudMachine> {
    let state = match text_at(droplet, "/status")? {
        "new" | "active" => InstanceState::Running,
        _ => InstanceState::Other,
    };
    let ipv4_addresses = |kind: &'static str| {
        let nets = items_at(droplet, "/networks/v4").filter(move |net| text_at(net, "/type") == Some(kind));
        nets.filter_map(|net| ip_at(net, "/ip_address")).collect::<Vec<_>>()
    };
    let mut ips = ipv4_addresses("private");
    if ips.is_empty() {
        ips = ipv4_addresses("public");
    }
    ips.extend(items_at(droplet, "/networks/v6").filter_map(|net| ip_at(net, "/ip_address")));
    Some(CloudMachine { id: droplet.pointer("/id")?.as_u64()?.to_string(), ips, state })
}
