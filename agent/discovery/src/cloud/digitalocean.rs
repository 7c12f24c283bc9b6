//! DigitalOcean: reads the region from the metadata service, and lists the droplets with a tag. The list
//! needs a token that may read them.

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, InstanceFilter};
use muster_core::types::url_encoded;
use muster_sys::edge::http::HttpResponse;
use serde_json::Value;

use super::{
    Api, CloudMachine, CloudRequest, Failure, InstanceState, Listing, METADATA, MOST_PAGES, OwnInstance,
    Provider, accept, accept_json, base, bearer, endless, ip, items, read_json, secret_file, text,
};

const API: &str = "https://api.digitalocean.com";

pub(super) struct DigitalOcean {
    pub(super) settings: CloudSettings,
}

impl DigitalOcean {
    async fn get(&self, api: &Api, what: &str, url: String) -> Result<HttpResponse, Failure> {
        let token = bearer(&secret_file(&self.settings).await?);
        api.get_with(("authorization", &token), what, url).await
    }
}

#[async_trait]
impl Provider for DigitalOcean {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let url = format!("{}/metadata/v1.json", base(&self.settings.metadata, METADATA));
        let json = api.json(&CloudRequest::get("metadata", url)).await?;
        let id = json["droplet_id"].as_u64().ok_or_else(|| Failure::new("metadata: no droplet_id"))?;
        Ok(format!("digitalocean://{id}"))
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let url = format!("{}/metadata/v1.json", base(&self.settings.metadata, METADATA));
        let json = api.json(&CloudRequest::get("metadata", url)).await?;
        Ok(OwnInstance::of(text(&json, "/region").map(str::to_owned)))
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let InstanceFilter::Tag(tag, _) = self.settings.find.clone() else { return Ok(Listing::new()) };
        let base = base(&self.settings.endpoint, API).to_owned();
        let (what, mut listing) = ("droplets", Listing::new());
        // Droplets with GPUs are in a list of their own, which the API cannot filter by a tag.
        let (by_tag, with_gpus) = (format!("tag_name={}", url_encoded(&tag)), "type=gpus");
        for filter in [&by_tag, with_gpus] {
            let is_ours =
                |droplet: &&Value| filter == by_tag || items(droplet, "/tags").any(|one| *one == tag);
            let mut pages = 1..=MOST_PAGES;
            loop {
                let Some(page) = pages.next() else { return Err(endless(what)) };
                let url = format!("{base}/v2/droplets?{filter}&per_page=200&page={page}");
                let json = accept_json(what, self.get(api, what, url).await?)?;
                for machine in items(&json, "/droplets").filter(is_ours).filter_map(machine) {
                    if !listing.machines.iter().any(|known| known.id == machine.id) {
                        listing.machines.push(machine);
                    }
                }
                if text(&json, "/links/pages/next").is_none() {
                    break;
                }
            }
        }
        Ok(listing)
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        let url = format!("{}/v2/droplets/{}", base(&self.settings.endpoint, API), url_encoded(id));
        let reply = self.get(api, "droplet", url).await?;
        if reply.status == 404 {
            return read_json("droplet", &reply).map(|json| text(&json, "/id") == Some("not_found"));
        }
        accept("droplet", reply).map(|_| false)
    }
}

fn machine(droplet: &Value) -> Option<CloudMachine> {
    let state = match text(droplet, "/status")? {
        "new" | "active" => InstanceState::Running,
        _ => InstanceState::Other,
    };
    let of = |kind: &'static str| {
        let nets = items(droplet, "/networks/v4").filter(move |net| text(net, "/type") == Some(kind));
        nets.filter_map(|net| ip(net, "/ip_address")).collect::<Vec<_>>()
    };
    let mut ips = of("private");
    if ips.is_empty() {
        ips = of("public");
    }
    ips.extend(items(droplet, "/networks/v6").filter_map(|net| ip(net, "/ip_address")));
    Some(CloudMachine { id: droplet.pointer("/id")?.as_u64()?.to_string(), ips, state })
}
