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

    async fn metadata(&self, api: &Api) -> Result<Value, Failure> {
        let url = format!("{}/metadata/v1.json", base_url(&self.settings.metadata, METADATA_URL));
        api.fetch_json(&CloudRequest::get("metadata", url)).await
    }

    /// Reads all pages of the droplets that match a query, and keeps what `select` returns.
    async fn list_droplets(
        &self,
        api: &Api,
        query: &str,
        select: impl Fn(&Value) -> Option<CloudMachine>,
    ) -> Result<Vec<CloudMachine>, Failure> {
        let base = base_url(&self.settings.endpoint, API);
        let what = "droplets";
        let mut machines = Vec::new();
        for page in 1..=MAX_PAGES {
            let url = format!("{base}/v2/droplets?{query}&per_page=200&page={page}");
            let json = require_json(what, self.get(api, what, url).await?)?;
            machines.extend(items_at(&json, "/droplets").filter_map(&select));
            if text_at(&json, "/links/pages/next").is_none() {
                return Ok(machines);
            }
        }
        Err(too_many_pages(what))
    }
}

#[async_trait]
impl Provider for DigitalOcean {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let json = self.metadata(api).await?;
        let id = json["droplet_id"].as_u64().ok_or_else(|| Failure::new("metadata: no droplet_id"))?;
        Ok(format!("digitalocean://{id}"))
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let json = self.metadata(api).await?;
        Ok(OwnInstance::without_notice(text_at(&json, "/region").map(str::to_owned)))
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let InstanceFilter::Tag(tag, _) = self.settings.find.clone() else { return Ok(Listing::new()) };
        let tag_query = format!("tag_name={}", url_encoded(&tag));
        let without_gpus = self.list_droplets(api, &tag_query, parse_machine).await?;

        // Droplets with GPUs are in a list of their own, which the API cannot filter by a tag.
        let select_tagged = |droplet: &Value| {
            let has_tag = items_at(droplet, "/tags").any(|name| *name == tag);
            if has_tag { parse_machine(droplet) } else { None }
        };
        let with_gpus = self.list_droplets(api, "type=gpus", select_tagged).await?;

        let mut listing = Listing::new();
        for machine in without_gpus.into_iter().chain(with_gpus) {
            if !listing.machines.iter().any(|known| known.id == machine.id) {
                listing.machines.push(machine);
            }
        }
        Ok(listing)
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        let url = format!("{}/v2/droplets/{}", base_url(&self.settings.endpoint, API), url_encoded(id));
        let reply = self.get(api, "droplet", url).await?;
        if reply.status == 404 {
            // Believe a 404 only if it has DigitalOcean's error body, because a proxy may answer 404 too.
            let error = read_json("droplet", &reply)?;
            return Ok(text_at(&error, "/id") == Some("not_found"));
        }
        require_success("droplet", reply)?;
        Ok(false)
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
