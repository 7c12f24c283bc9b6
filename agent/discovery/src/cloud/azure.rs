//! Azure: reads the instance metadata service, and lists the network interfaces of the scale set, or of the
//! resource group by tag. The list needs a managed identity that may read them. It also reads termination notices
//! (Azure's "scheduled events"), approves them once this machine may go, and looks up whether a machine still exists.

use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, InstanceFilter};
use muster_core::decide::group::{Answers, Consent, GroupFailure, GroupSeen, identify_group};
use muster_core::types::{Instance, InstanceStatus, Secret, url_encoded};
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::api::InstanceApi;
use super::{
    Api, CachedToken, CloudMachine, CloudRequest, Failure, InstanceState, Listing, MAX_PAGES, METADATA_URL,
    OwnInstance, Provider, base_url, bearer, ip_at, items_at, next_page, read_json, require_json,
    require_success, text_at, too_many_pages,
};

const API: &str = "https://management.azure.com";
const EVENTS: &str = "scheduledevents?api-version=2020-07-01";
const INTERFACES: &str = "providers/Microsoft.Network/networkInterfaces?api-version=2023-09-01";
const SCALE_SETS: &str = "providers/Microsoft.Compute/virtualMachineScaleSets";
const PREEMPTION_NOTICE: Duration = Duration::from_secs(30);
/// The shortest notice of a termination that a scale set can be configured with.
const TERMINATION_NOTICE: Duration = Duration::from_secs(300);

pub(super) struct Azure {
    settings: CloudSettings,
    token: CachedToken,
    /// Whether a request for the scheduled events has ever succeeded.
    has_read_events: bool,
    group_id: Option<Box<str>>,
}

struct AzureInstance {
    subscription: String,
    resource_group: String,
    scale_set: Option<String>,
    resource_id: Option<String>,
    name: String,
    zone: Option<String>,
}

struct ScaleSet {
    name: String,
    is_flexible: bool,
}

fn names_machine(event: &Value, name: &str) -> bool {
    items_at(event, "/Resources").any(|resource| resource.as_str() == Some(name))
}

/// The approval for a termination event that names only this machine. Shared events are not approved, because an
/// approval counts for all their machines, and the others may not have left the cluster yet.
fn find_own_termination(name: &str, events: &Value) -> Option<Consent> {
    let event = items_at(events, "/Events").find(|event| {
        event["EventType"] == "Terminate"
            && event["EventStatus"] == "Scheduled"
            && event["Resources"] == json!([name])
    })?;
    Some(Consent::ApproveEvent { id: text_at(event, "/EventId")?.to_owned() })
}

/// The time until an event terminates its machines; `None` for an event that they survive, such as a reboot.
pub(super) fn count_time_left(event: &Value, now_unix: i64) -> Option<Duration> {
    let notice_period = match event["EventType"].as_str()? {
        "Preempt" => PREEMPTION_NOTICE,
        "Terminate" => TERMINATION_NOTICE,
        _ => return None,
    };
    let not_before = event["NotBefore"].as_str().unwrap_or_default();
    let Ok(end) = httpdate::parse_http_date(not_before) else { return Some(notice_period) };

    let now = UNIX_EPOCH + Duration::from_secs(now_unix.unsigned_abs());
    Some(end.duration_since(now).unwrap_or_default().min(notice_period))
}

impl Azure {
    pub(super) fn new(settings: CloudSettings) -> Self {
        Self { settings, token: CachedToken::default(), has_read_events: false, group_id: None }
    }

    async fn metadata(&self, api: &Api, path: &str) -> Result<Value, Failure> {
        let base = base_url(&self.settings.metadata, METADATA_URL);
        let url = format!("{base}/metadata/{path}");
        let request =
            CloudRequest { headers: vec![("metadata", "true")], ..CloudRequest::get("metadata", url) };
        api.fetch_json(&request).await
    }

    async fn own_metadata(&self, api: &Api) -> Result<AzureInstance, Failure> {
        let json = self.metadata(api, "instance?api-version=2021-02-01").await?;
        let field =
            |pointer: &str| text_at(&json, pointer).filter(|text| !text.is_empty()).map(str::to_owned);
        let required_field =
            |pointer: &str| field(pointer).ok_or_else(|| Failure::new(format!("metadata: no {pointer}")));
        // Some regions answer with capitals, but the disk driver reports the zone in lower case, and the kubelet
        // compares the two.
        let location = field("/compute/location").map(|location| location.to_ascii_lowercase());
        // A zone is a number within its location.
        let zone = match (location, field("/compute/zone")) {
            (Some(location), Some(zone)) => Some(format!("{location}-{zone}")),
            (location, _) => location,
        };
        Ok(AzureInstance {
            subscription: required_field("/compute/subscriptionId")?,
            resource_group: required_field("/compute/resourceGroupName")?,
            scale_set: field("/compute/vmScaleSetName"),
            resource_id: field("/compute/resourceId"),
            name: required_field("/compute/name")?,
            zone,
        })
    }

    async fn token(&mut self, api: &Api) -> Result<Secret, Failure> {
        if let Some(token) = self.token.get_valid() {
            return Ok(token);
        }
        // A token is valid for one API URL, and sovereign clouds have their own.
        let (token, lifetime) = self.fetch_token(api, base_url(&self.settings.endpoint, API)).await?;
        Ok(self.token.store(bearer(&token), lifetime))
    }

    /// A token of the managed identity for this service, and how long it is valid.
    pub(super) async fn fetch_token(&self, api: &Api, service: &str) -> Result<(Secret, Duration), Failure> {
        let resource = url_encoded(service);
        let path = format!("identity/oauth2/token?api-version=2018-02-01&resource={resource}");
        let json = self.metadata(api, &path).await?;
        let token = text_at(&json, "/access_token")
            .ok_or_else(|| Failure::new("the managed identity gives no token"))?;
        let lifetime = text_at(&json, "/expires_in").and_then(|lifetime| lifetime.parse().ok()).unwrap_or(0);
        Ok((Secret::new(token.to_owned()), Duration::from_secs(lifetime)))
    }

    async fn get(&mut self, api: &Api, what: &str, url: &str) -> Result<HttpResponse, Failure> {
        let token = self.token(api).await?;
        let reply = api.get_with_secret(("authorization", &token), what, url.to_owned()).await?;
        if reply.status != 401 {
            return Ok(reply);
        }
        // The cached token was rejected, so try once more with a new token.
        self.token.forget();
        let token = self.token(api).await?;
        api.get_with_secret(("authorization", &token), what, url.to_owned()).await
    }

    /// Requests a virtual machine. `None` if Azure itself, and not a proxy, reports that it does not exist.
    async fn read_machine(&mut self, api: &Api, path: &str) -> Result<Option<HttpResponse>, Failure> {
        let what = "virtual machine";
        let url = format!("{}{path}?api-version=2023-09-01", base_url(&self.settings.endpoint, API));
        let reply = self.get(api, what, &url).await?;
        if reply.status == 404 && read_json(what, &reply)?.pointer("/error/code").is_some() {
            return Ok(None);
        }
        require_success(what, reply).map(Some)
    }

    /// Reads all pages of a list, and keeps what `select` returns.
    async fn read_pages<T>(
        &mut self,
        api: &Api,
        what: &str,
        mut url: String,
        select: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>, Failure> {
        let mut selected = Vec::new();
        for _ in 0..MAX_PAGES {
            let json = require_json(what, self.get(api, what, &url).await?)?;
            selected.extend(items_at(&json, "/value").filter_map(&select));
            match next_page(base_url(&self.settings.endpoint, API), text_at(&json, "/nextLink"))? {
                Some(next) => url = next,
                None => return Ok(selected),
            }
        }
        Err(too_many_pages(what))
    }

    async fn list_scale_set(
        &mut self,
        api: &Api,
        resource_group_url: &str,
        set: &ScaleSet,
    ) -> Result<Vec<CloudMachine>, Failure> {
        let what = "network interfaces";
        if !set.is_flexible {
            let name = url_encoded(&set.name);
            let url =
                format!("{resource_group_url}/{SCALE_SETS}/{name}/networkInterfaces?api-version=2018-10-01");
            return self.read_pages(api, what, url, parse_machine).await;
        }

        // A scale set in Flexible mode has no list of its own, so select its machines by name: `<set>_<suffix>`.
        let select = |interface: &Value| {
            let machine = parse_machine(interface)?;
            let (prefix, _) = machine.id.rsplit('/').next()?.rsplit_once('_')?;
            prefix.eq_ignore_ascii_case(&set.name).then_some(machine)
        };
        self.read_pages(api, what, format!("{resource_group_url}/{INTERFACES}"), select).await
    }

    /// The machines whose network interface or scale set has the tag.
    async fn list_tagged(
        &mut self,
        api: &Api,
        resource_group_url: &str,
        has_tag: &(dyn Fn(&Value) -> bool + Sync),
    ) -> Result<Vec<CloudMachine>, Failure> {
        let select = |interface: &Value| if has_tag(interface) { parse_machine(interface) } else { None };
        let mut machines = self
            .read_pages(api, "network interfaces", format!("{resource_group_url}/{INTERFACES}"), select)
            .await?;

        let select = |set: &Value| {
            let name = text_at(set, "/name")?.to_owned();
            let is_flexible = text_at(set, "/properties/orchestrationMode") == Some("Flexible");
            has_tag(set).then_some(ScaleSet { name, is_flexible })
        };
        let url = format!("{resource_group_url}/{SCALE_SETS}?api-version=2023-09-01");
        let sets = match self.read_pages(api, "scale sets", url, select).await {
            Ok(sets) => sets,
            // A cluster of single machines needs no permission for scale sets.
            Err(_) if !machines.is_empty() => Vec::new(),
            Err(failure) => return Err(failure),
        };

        for set in sets {
            let mut members = self.list_scale_set(api, resource_group_url, &set).await?;
            // Skip the machines that were already found by their own tag.
            members.retain(|member| machines.iter().all(|known| known.ips != member.ips));
            machines.extend(members);
        }
        Ok(machines)
    }

    /// The largest size that an autoscale setting allows the scale set.
    async fn group_max(
        &mut self,
        api: &Api,
        resource_group_url: &str,
        scale_set: &str,
    ) -> Result<Option<u32>, Failure> {
        let url = format!(
            "{resource_group_url}/providers/Microsoft.Insights/autoscalesettings?api-version=2022-10-01"
        );
        let what = "autoscale settings";
        let json = require_json(what, self.get(api, what, &url).await?)?;
        let suffix = format!("/virtualmachinescalesets/{}", scale_set.to_ascii_lowercase());
        let own_settings = items_at(&json, "/value").filter(|setting| {
            let target = text_at(setting, "/properties/targetResourceUri").unwrap_or_default();
            target.to_ascii_lowercase().ends_with(&suffix)
        });
        let profiles = own_settings.flat_map(|setting| items_at(setting, "/properties/profiles"));
        Ok(profiles.filter_map(|profile| text_at(profile, "/capacity/maximum")?.parse().ok()).max())
    }

    /// Lets Azure delete this machine before its notice has run out.
    async fn approve_event(&self, api: &Api, id: &str) -> Result<(), Failure> {
        let url = format!("{}/metadata/{EVENTS}", base_url(&self.settings.metadata, METADATA_URL));
        let approval = json!({ "StartRequests": [{ "EventId": id }] });
        let request = CloudRequest {
            method: Method::POST,
            headers: vec![("metadata", "true"), ("content-type", "application/json")],
            body: Some(approval.to_string().into_bytes()),
            ..CloudRequest::get("approval of the notice", url)
        };
        api.send_checked(&request).await.map(drop)
    }

    async fn read_termination_notice(&mut self, api: &Api, name: &str) -> Result<Option<String>, Failure> {
        let events = self.metadata(api, EVENTS).await.map_err(|failure| {
            // The first request enables the events, which takes up to two minutes.
            let hint = if self.has_read_events { "" } else { "; Azure may still be switching them on" };
            Failure { cause: format!("scheduled events: {}{hint}", failure.cause), ..failure }
        })?;
        self.has_read_events = true;

        for event in items_at(&events, "/Events").filter(|event| names_machine(event, name)) {
            if let Some(kind @ ("Preempt" | "Terminate")) = text_at(event, "/EventType") {
                let when =
                    text_at(event, "/NotBefore").filter(|when| !when.is_empty()).unwrap_or("any moment");
                return Ok(Some(format!("azure: {kind}, not before {when}")));
            }
        }
        Ok(None)
    }
}

#[async_trait]
impl Provider for Azure {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let AzureInstance { resource_group, scale_set, resource_id, .. } = self.own_metadata(api).await?;
        self.group_id =
            scale_set.map(|name| identify_group(&format!("{resource_group}/{name}").to_lowercase()));

        // The ID is `/subscriptions/<subscription>/resourceGroups/<group>/<path of the machine>`.
        let id = resource_id.unwrap_or_default();
        match id.splitn(6, '/').collect::<Vec<_>>()[..] {
            // Azure does not keep the case of a resource group's name, so its Kubernetes controllers use lower case.
            ["", "subscriptions", subscription, _, group, machine] => Ok(format!(
                "azure:///subscriptions/{subscription}/resourceGroups/{}/{machine}",
                group.to_lowercase()
            )),
            _ => Err(Failure::new("metadata: no /compute/resourceId")),
        }
    }

    async fn watch_group(&mut self, api: &Api, answers: Answers, _: Instant) -> Result<GroupSeen, Failure> {
        let mut seen = GroupSeen { id: self.group_id.clone(), ..GroupSeen::default() };
        let has_termination_notice = answers.is_ending;
        if !has_termination_notice {
            return Ok(seen);
        }

        let name = self.own_metadata(api).await?.name;
        let events = self.metadata(api, EVENTS).await?;
        let own_events = items_at(&events, "/Events").filter(|event| names_machine(event, &name));
        let periods = own_events.filter_map(|event| count_time_left(event, clock::wall_seconds()));
        seen.notice_period = Some(periods.min().unwrap_or(TERMINATION_NOTICE));

        if answers.may_go {
            seen.due_consent = find_own_termination(&name, &events);
        }
        Ok(seen)
    }

    async fn give_consent(&mut self, api: &Api, consent: &Consent) -> Result<bool, GroupFailure> {
        let Consent::ApproveEvent { id } = consent else { return Ok(false) };
        self.approve_event(api, id).await?;
        Ok(true)
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let own_metadata = self.own_metadata(api).await?;
        Ok(OwnInstance {
            termination_notice: self.read_termination_notice(api, &own_metadata.name).await,
            zone: own_metadata.zone,
        })
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let own_metadata = self.own_metadata(api).await?;
        let base = base_url(&self.settings.endpoint, API).to_owned();
        let resource_group_url = format!(
            "{base}/subscriptions/{}/resourceGroups/{}",
            url_encoded(&own_metadata.subscription),
            url_encoded(&own_metadata.resource_group)
        );
        let mut listing = Listing::new();
        match self.settings.find.clone() {
            InstanceFilter::Metadata => {}
            InstanceFilter::Tag(key, value) => {
                let has_tag = |resource: &Value| resource["tags"][&key].as_str() == value.as_deref();
                listing.machines = self.list_tagged(api, &resource_group_url, &has_tag).await?;
            }
            InstanceFilter::Group => {
                let name =
                    own_metadata.scale_set.ok_or_else(|| Failure::new("this machine is in no scale set"))?;
                // In Flexible mode, a machine's ID is that of a standalone virtual machine.
                let is_flexible = own_metadata
                    .resource_id
                    .is_some_and(|id| id.contains("Microsoft.Compute/virtualMachines/"));
                listing.group_max = self.group_max(api, &resource_group_url, &name).await;
                listing.machines =
                    self.list_scale_set(api, &resource_group_url, &ScaleSet { name, is_flexible }).await?;
            }
        }
        Ok(listing)
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        Ok(self.read_machine(api, id).await?.is_none())
    }
}

/// An instance's ID is `<resource path>#<vmId>`, because a later machine may have the same path.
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

    async fn look_up(&mut self, api: &Api, id: &str) -> Result<InstanceStatus, Failure> {
        let (path, vm_id) = match id.split_once('#') {
            Some((path, vm_id)) if is_machine_path(path) => (path, vm_id),
            _ => return Err(Failure::new("the ID is not that of a virtual machine")),
        };
        let Some(reply) = self.read_machine(api, path).await? else { return Ok(InstanceStatus::Terminated) };

        let json = read_json("virtual machine", &reply)?;
        let is_replaced =
            text_at(&json, "/properties/vmId").is_some_and(|current| !current.eq_ignore_ascii_case(vm_id));
        Ok(if is_replaced { InstanceStatus::Terminated } else { InstanceStatus::Exists })
    }
}

fn is_machine_path(id: &str) -> bool {
    id.starts_with("/subscriptions/") && !id.contains(['?', '#', ' '])
}

fn parse_machine(interface: &Value) -> Option<CloudMachine> {
    // The id becomes part of a later request, so it must be the path of a machine.
    let id = text_at(interface, "/properties/virtualMachine/id")?;
    if !is_machine_path(id) {
        return None;
    }
    let addresses = items_at(interface, "/properties/ipConfigurations");
    let ips = addresses.filter_map(|address| ip_at(address, "/properties/privateIPAddress")).collect();
    Some(CloudMachine { id: id.to_owned(), ips, state: InstanceState::Running })
}
