//! Azure: reads the instance metadata service, and lists the network interfaces of the scale set, or of the
//! resource group by tag. The list needs a managed identity that may read them.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;

use super::instances::InstanceApi;
use super::{
    Api, CachedToken, CloudMachine, CloudRequest, Failure, InstanceState, Listing, METADATA, MOST_PAGES,
    OwnInstance, Provider, accept, accept_json, base, bearer, endless, ip, items, next_page, read_json, text,
};
use crate::config::{CloudSettings, Find};
use crate::edge::http::HttpResponse;
use crate::types::{Fate, Instance, Secret, url_encoded};

const API: &str = "https://management.azure.com";

pub(super) struct Azure {
    settings: CloudSettings,
    token: CachedToken,
    /// Whether the scheduled events ever answered.
    was_reported: bool,
}

struct AzureInstance {
    subscription: String,
    resources: String,
    scale_set: Option<String>,
    name: String,
    zone: Option<String>,
}

impl Azure {
    pub(super) fn new(settings: CloudSettings) -> Self {
        Self { settings, token: CachedToken::default(), was_reported: false }
    }

    async fn metadata(&self, api: &Api, path: &str) -> Result<Value, Failure> {
        let base = base(&self.settings.metadata, METADATA);
        let url = format!("{base}/metadata/{path}");
        let request =
            CloudRequest { headers: vec![("metadata", "true")], ..CloudRequest::get("metadata", url) };
        api.json(&request).await
    }

    async fn identity(&self, api: &Api) -> Result<AzureInstance, Failure> {
        let json = self.metadata(api, "instance?api-version=2021-02-01").await?;
        let field = |place: &str| text(&json, place).filter(|text| !text.is_empty()).map(str::to_owned);
        let needed = |place: &str| field(place).ok_or_else(|| Failure::new(format!("metadata: no {place}")));
        // A zone is a number within its location.
        let zone = match (field("/compute/location"), field("/compute/zone")) {
            (Some(location), Some(zone)) => Some(format!("{location}-{zone}")),
            (location, _) => location,
        };
        Ok(AzureInstance {
            subscription: needed("/compute/subscriptionId")?,
            resources: needed("/compute/resourceGroupName")?,
            scale_set: field("/compute/vmScaleSetName"),
            name: needed("/compute/name")?,
            zone,
        })
    }

    async fn token(&mut self, api: &Api) -> Result<Secret, Failure> {
        if let Some(token) = self.token.good() {
            return Ok(token);
        }
        // Sovereign clouds have their own URL, and tokens for it.
        let resource = url_encoded(&format!("{}/", base(&self.settings.endpoint, API)));
        let path = format!("identity/oauth2/token?api-version=2018-02-01&resource={resource}");
        let json = self.metadata(api, &path).await?;
        let token = text(&json, "/access_token")
            .ok_or_else(|| Failure::new("the managed identity gives no token"))?;
        let life = text(&json, "/expires_in").and_then(|life| life.parse().ok()).unwrap_or(0);
        Ok(self.token.keep(bearer(&Secret::new(token.to_owned())), Duration::from_secs(life)))
    }

    async fn get(&mut self, api: &Api, what: &str, url: &str) -> Result<HttpResponse, Failure> {
        let reply = api.get_with(("authorization", &self.token(api).await?), what, url.to_owned()).await?;
        if reply.status != 401 {
            return Ok(reply);
        }
        self.token.forget();
        api.get_with(("authorization", &self.token(api).await?), what, url.to_owned()).await
    }

    /// `None` if Azure itself, and not a proxy, reports that there is no such machine.
    async fn read_machine(&mut self, api: &Api, path: &str) -> Result<Option<HttpResponse>, Failure> {
        let what = "virtual machine";
        let url = format!("{}{path}?api-version=2023-09-01", base(&self.settings.endpoint, API));
        let reply = self.get(api, what, &url).await?;
        if reply.status == 404 && read_json(what, &reply)?.pointer("/error/code").is_some() {
            return Ok(None);
        }
        accept(what, reply).map(Some)
    }

    /// The largest size that an autoscale setting allows the scale set.
    async fn group_max(&mut self, api: &Api, top: &str, scale_set: &str) -> Result<Option<u32>, Failure> {
        let url = format!("{top}/providers/Microsoft.Insights/autoscalesettings?api-version=2022-10-01");
        let what = "autoscale settings";
        let json = accept_json(what, self.get(api, what, &url).await?)?;
        let end = format!("/virtualmachinescalesets/{}", scale_set.to_ascii_lowercase());
        let ours = items(&json, "/value").filter(|setting| {
            let target = text(setting, "/properties/targetResourceUri").unwrap_or_default();
            target.to_ascii_lowercase().ends_with(&end)
        });
        let profiles = ours.flat_map(|setting| items(setting, "/properties/profiles"));
        Ok(profiles.filter_map(|profile| text(profile, "/capacity/maximum")?.parse().ok()).max())
    }

    /// The notice that this machine will be taken away.
    async fn ending(&mut self, api: &Api, name: &str) -> Result<Option<String>, Failure> {
        let events = self.metadata(api, "scheduledevents?api-version=2020-07-01").await;
        // The first request enables the events, which takes up to two minutes.
        let first = if self.was_reported { "" } else { "; Azure may still be switching them on" };
        let events = events.map_err(|failure| Failure {
            cause: format!("scheduled events: {}{first}", failure.cause),
            ..failure
        })?;
        self.was_reported = true;
        Ok(items(&events, "/Events").find_map(|event| {
            let kind = text(event, "/EventType").filter(|kind| matches!(*kind, "Preempt" | "Terminate"))?;
            let ours = items(event, "/Resources").any(|resource| resource.as_str() == Some(name));
            let when = text(event, "/NotBefore").filter(|when| !when.is_empty()).unwrap_or("any moment");
            ours.then(|| format!("azure: {kind}, not before {when}"))
        }))
    }
}

#[async_trait]
impl Provider for Azure {
    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let identity = self.identity(api).await?;
        Ok(OwnInstance { ending: self.ending(api, &identity.name).await, zone: identity.zone })
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let identity = self.identity(api).await?;
        let base = base(&self.settings.endpoint, API).to_owned();
        let top = format!(
            "{base}/subscriptions/{}/resourceGroups/{}",
            url_encoded(&identity.subscription),
            url_encoded(&identity.resources)
        );
        let mut listing = Listing::new();
        let (mut url, tag) = match self.settings.find.clone() {
            Find::Metadata => return Ok(listing),
            Find::Group => {
                let set =
                    identity.scale_set.ok_or_else(|| Failure::new("this machine is in no scale set"))?;
                listing.group_max = self.group_max(api, &top, &set).await;
                let compute = "providers/Microsoft.Compute/virtualMachineScaleSets";
                (
                    format!("{top}/{compute}/{}/networkInterfaces?api-version=2018-10-01", url_encoded(&set)),
                    None,
                )
            }
            Find::Tag(key, value) => (
                format!("{top}/providers/Microsoft.Network/networkInterfaces?api-version=2023-09-01"),
                Some((key, value)),
            ),
        };
        let what = "network interfaces";
        for _ in 0..MOST_PAGES {
            let json = accept_json(what, self.get(api, what, &url).await?)?;
            for card in items(&json, "/value") {
                let tags = card.pointer("/tags");
                let wanted = tag.as_ref().is_none_or(|(key, value)| {
                    tags.and_then(|tags| tags.get(key)).and_then(Value::as_str) == value.as_deref()
                });
                if wanted {
                    listing.machines.extend(machine(card));
                }
            }
            match next_page(&base, text(&json, "/nextLink"))? {
                Some(next) => url = next,
                None => return Ok(listing),
            }
        }
        Err(endless(what))
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        Ok(self.read_machine(api, id).await?.is_none())
    }
}

/// An ID is `PATH#VM-ID`, because a later machine may have the same path.
#[async_trait]
impl InstanceApi for Azure {
    async fn identify(&mut self, api: &Api) -> Result<Instance, Failure> {
        let json = self.metadata(api, "instance?api-version=2021-02-01").await?;
        let field = |name: &str| {
            json["compute"][name].as_str().ok_or_else(|| Failure::new(format!("metadata: no {name}")))
        };

        let id = format!("{}#{}", field("resourceId")?, field("vmId")?);
        Ok(Instance::new(&format!("azure/{}", field("subscriptionId")?), &id))
    }

    async fn look_up(&mut self, api: &Api, id: &str) -> Result<Fate, Failure> {
        let parts = id.split_once('#').filter(|(path, _)| is_machine_path(path));
        let (path, vm_id) = parts.ok_or_else(|| Failure::new("the ID is not that of a virtual machine"))?;
        let Some(reply) = self.read_machine(api, path).await? else { return Ok(Fate::Terminated) };

        let json = read_json("virtual machine", &reply)?;
        let is_replaced = text(&json, "/properties/vmId").is_some_and(|now| !now.eq_ignore_ascii_case(vm_id));
        Ok(if is_replaced { Fate::Terminated } else { Fate::Exists })
    }
}

fn is_machine_path(id: &str) -> bool {
    id.starts_with("/subscriptions/") && !id.contains(['?', '#', ' '])
}

fn machine(card: &Value) -> Option<CloudMachine> {
    // The id becomes part of a later request, so it must be the path of a machine.
    let id = text(card, "/properties/virtualMachine/id")?;
    if !is_machine_path(id) {
        return None;
    }
    let addresses = items(card, "/properties/ipConfigurations");
    let ips = addresses.filter_map(|address| ip(address, "/properties/privateIPAddress")).collect();
    Some(CloudMachine { id: id.to_owned(), ips, state: InstanceState::Running })
}
