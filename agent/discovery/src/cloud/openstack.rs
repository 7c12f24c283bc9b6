//! OpenStack: reads the zone from the metadata service, and lists Nova's servers by their metadata. The list
//! needs an application credential, which may be restricted to reading servers. Nova's URL comes from
//! Keystone's catalogue.

use std::time::Duration;

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, InstanceFilter};
use muster_core::types::{Secret, url_encoded};
use muster_sys::edge::http::HttpResponse;
use reqwest::Method;
use serde_json::{Value, json};

use super::{
    Api, CachedToken, CloudMachine, CloudRequest, Failure, InstanceState, Listing, MAX_PAGES, METADATA_URL,
    OwnInstance, Provider, base_url, ip_at, items_at, read_json, read_secret_file, require_json, text_at,
    too_many_pages,
};

/// How long a Keystone token is cached. Its stated expiry is ignored, because Keystone's clock may differ from
/// ours; a refused token is renewed.
const TOKEN_LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct OpenStack {
    settings: CloudSettings,
    token: CachedToken,
    nova_url: String,
}

impl OpenStack {
    pub(super) fn new(settings: CloudSettings) -> Self {
        Self { settings, token: CachedToken::default(), nova_url: String::new() }
    }

    /// Returns the cached token. Without one, logs in at Keystone, and stores the new token and Nova's URL.
    async fn ensure_logged_in(&mut self, api: &Api) -> Result<Secret, Failure> {
        if let Some(token) = self.token.get_valid() {
            return Ok(token);
        }
        let secret = read_secret_file(&self.settings).await?;
        let id = self.settings.credential.as_deref().unwrap_or_default();
        let credential = json!({ "id": id, "secret": secret.expose() });
        let identity = json!({ "methods": ["application_credential"], "application_credential": credential });
        let body = json!({ "auth": { "identity": identity } });

        let what = "keystone";
        let keystone_url = self.settings.endpoint.as_deref().unwrap_or_default();
        let request = CloudRequest {
            method: Method::POST,
            headers: vec![("content-type", "application/json"), ("accept", "application/json")],
            body: Some(body.to_string().into_bytes()),
            ..CloudRequest::get(what, format!("{keystone_url}/auth/tokens"))
        };
        let reply = api.send_checked(&request).await?;

        let token = reply.header("x-subject-token").ok_or_else(|| Failure::new("keystone gave no token"))?;
        let token = Secret::new(token.to_owned());
        let json = read_json(what, &reply)?;
        self.nova_url = find_nova_url(&json, self.settings.region.as_deref())
            .ok_or_else(|| Failure::new("keystone's catalogue has no public compute service here"))?;
        Ok(self.token.store(token, TOKEN_LIFETIME))
    }

    /// Requests a path from Nova. If Nova refuses the token, tries once more with a new one.
    async fn get(&mut self, api: &Api, what: &str, path: &str) -> Result<HttpResponse, Failure> {
        let reply = self.get_once(api, what, path).await?;
        if reply.status != 401 {
            return Ok(reply);
        }
        self.token.forget();
        self.get_once(api, what, path).await
    }

    async fn get_once(&mut self, api: &Api, what: &str, path: &str) -> Result<HttpResponse, Failure> {
        let token = self.ensure_logged_in(api).await?;
        let url = format!("{}{path}", self.nova_url);
        api.get_with_secret(("x-auth-token", &token), what, url).await
    }

    async fn fetch_metadata(&self, api: &Api) -> Result<Value, Failure> {
        let url =
            format!("{}/openstack/latest/meta_data.json", base_url(&self.settings.metadata, METADATA_URL));
        api.fetch_json(&CloudRequest::get("metadata", url)).await
    }
}

/// The public endpoint of the compute service, from the catalogue in Keystone's reply to a login.
fn find_nova_url(login: &Value, wanted_region: Option<&str>) -> Option<String> {
    let compute =
        items_at(login, "/token/catalog").find(|service| text_at(service, "/type") == Some("compute"))?;
    let endpoint = items_at(compute, "/endpoints").find(|endpoint| {
        text_at(endpoint, "/interface") == Some("public")
            && wanted_region.is_none_or(|region| text_at(endpoint, "/region") == Some(region))
    })?;
    let url = text_at(endpoint, "/url")?;
    Some(url.trim_end_matches('/').to_owned())
}

#[async_trait]
impl Provider for OpenStack {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let json = self.fetch_metadata(api).await?;
        let id = text_at(&json, "/uuid").ok_or_else(|| Failure::new("metadata: no uuid"))?;
        Ok(format!("openstack:///{id}"))
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let json = self.fetch_metadata(api).await?;
        Ok(OwnInstance::without_notice(text_at(&json, "/availability_zone").map(str::to_owned)))
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let InstanceFilter::Tag(key, value) = self.settings.find.clone() else { return Ok(Listing::new()) };
        let what = "servers";
        let mut listing = Listing::new();
        let mut marker = String::new();
        for _ in 0..MAX_PAGES {
            let reply = self.get(api, what, &format!("/servers/detail?limit=500{marker}")).await?;
            let json = require_json(what, reply)?;
            for server in items_at(&json, "/servers") {
                let tag_value =
                    server.get("metadata").and_then(|metadata| metadata.get(&key)).and_then(Value::as_str);
                if tag_value == value.as_deref() {
                    listing.machines.extend(parse_machine(server));
                }
            }
            // Build the next page's URL from the last id, because Nova's own link is wrong behind a proxy.
            let has_next_page =
                items_at(&json, "/servers_links").any(|link| text_at(link, "/rel") == Some("next"));
            let last = items_at(&json, "/servers").last().and_then(|server| text_at(server, "/id"));
            match last {
                Some(last) if has_next_page => marker = format!("&marker={}", url_encoded(last)),
                _ => return Ok(listing),
            }
        }
        Err(too_many_pages(what))
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        let reply = self.get(api, "server", &format!("/servers/{}", url_encoded(id))).await?;
        // Only Nova's own `itemNotFound` proves a deletion. A 404 without it may come from a proxy or a wrong URL.
        if reply.status == 404 {
            return read_json("server", &reply).map(|json| json.pointer("/itemNotFound").is_some());
        }
        let json = require_json("server", reply)?;
        Ok(text_at(&json, "/server/status") == Some("DELETED"))
    }
}

fn parse_machine(server: &Value) -> Option<CloudMachine> {
    let state = match text_at(server, "/status")? {
        "ACTIVE" | "BUILD" | "REBOOT" | "HARD_REBOOT" => InstanceState::Running,
        "DELETED" => InstanceState::Gone,
        _ => InstanceState::Other,
    };
    let nets = server.get("addresses").and_then(Value::as_object).into_iter().flatten();
    let addresses = nets.flat_map(|(_, addresses)| addresses.as_array().into_iter().flatten());
    let fixed = addresses.filter(|address| text_at(address, "/OS-EXT-IPS:type") != Some("floating"));
    let ips = fixed.filter_map(|address| ip_at(address, "/addr")).collect();
    Some(CloudMachine { id: text_at(server, "/id")?.to_owned(), ips, state })
}
