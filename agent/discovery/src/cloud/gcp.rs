//! Google Compute Engine: uses the metadata server and the Compute API. The API needs a service account with
//! `compute.instances.list`, and `compute.autoscalers.list` for a group's largest size.

use std::time::Duration;

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, GCP_KUBELET_GRACE, InstanceFilter};
use muster_core::decide::group::{Answers, GroupSeen, identify_group};
use muster_core::types::{Instance, InstanceStatus, Secret, url_encoded};
use muster_sys::edge::http::HttpResponse;
use serde_json::Value;
use tokio::time::Instant;

use super::api::InstanceApi;
use super::{
    Api, CachedToken, CloudMachine, CloudRequest, Failure, InstanceState, Listing, MAX_PAGES, METADATA_URL,
    OwnInstance, Provider, base_url, bearer, ip_at, items_at, read_json, read_text, require_json, text_at,
    too_many_pages,
};

const API: &str = "https://compute.googleapis.com";
const PREEMPTION_NOTICE: Duration = Duration::from_secs(30);
/// What is left of the 90 seconds that Google allows for a shutdown, after the kubelet has stopped its pods.
const SHUTDOWN_PERIOD: Duration = Duration::from_secs(90).saturating_sub(GCP_KUBELET_GRACE);
pub(super) const LIST_FIELDS: &str = "nextPageToken,items/*/instances(id,name,status,zone,metadata/items,\
    networkInterfaces(networkIP,ipv6Address,ipv6AccessConfigs/externalIpv6))";

pub(super) struct Gcp {
    settings: CloudSettings,
    token: CachedToken,
    group_id: Option<Box<str>>,
}

/// Which of the project's instances to list.
enum Selection {
    /// Those with a label, written as the API's filter: `labels.<key>=<value>`.
    Label(String),
    /// Those that were created by the managed instance group with this path.
    Group(String),
}

impl Gcp {
    pub(super) fn new(settings: CloudSettings) -> Self {
        Self { settings, token: CachedToken::default(), group_id: None }
    }

    /// Reads a path of the metadata server. An answer in plain text becomes a JSON string.
    async fn metadata(&self, api: &Api, path: &str) -> Result<Value, Failure> {
        let base = base_url(&self.settings.metadata, METADATA_URL);
        let request = CloudRequest {
            headers: vec![("metadata-flavor", "Google")],
            ..CloudRequest::get("metadata", format!("{base}/computeMetadata/v1/{path}"))
        };
        let reply = api.send_checked(&request).await?;
        // A server that answers without the header is not Google's.
        if reply.header("metadata-flavor") != Some("Google") {
            return Err(Failure::new("metadata: the answer is not that of Google's server"));
        }
        match serde_json::from_slice(&reply.body) {
            Ok(json) => Ok(json),
            Err(_) => Ok(Value::String(read_text(&reply))),
        }
    }

    async fn token(&mut self, api: &Api) -> Result<Secret, Failure> {
        if let Some(token) = self.token.get_valid() {
            return Ok(token);
        }
        let (token, lifetime) = self.fetch_token(api).await?;
        Ok(self.token.store(bearer(&token), lifetime))
    }

    /// A token of the service account, and how long it is valid.
    pub(super) async fn fetch_token(&self, api: &Api) -> Result<(Secret, Duration), Failure> {
        let json = self.metadata(api, "instance/service-accounts/default/token").await?;
        let token = text_at(&json, "/access_token")
            .ok_or_else(|| Failure::new("the service account gives no token"))?;
        let lifetime = json.pointer("/expires_in").and_then(Value::as_u64).unwrap_or(0);
        Ok((Secret::new(token.to_owned()), Duration::from_secs(lifetime)))
    }

    async fn get(&mut self, api: &Api, what: &str, path: &str) -> Result<HttpResponse, Failure> {
        let url = format!("{}/compute/v1/{path}", base_url(&self.settings.endpoint, API));
        let token = self.token(api).await?;
        let reply = api.get_with_secret(("authorization", &token), what, url.clone()).await?;
        if reply.status != 401 {
            return Ok(reply);
        }
        // The cached token was rejected, so try once more with a new token.
        self.token.forget();
        let token = self.token(api).await?;
        api.get_with_secret(("authorization", &token), what, url).await
    }

    async fn project(&self, api: &Api) -> Result<String, Failure> {
        match self.metadata(api, "project/project-id").await? {
            Value::String(id) if !id.is_empty() => Ok(id),
            _ => Err(Failure::new("metadata: no project id")),
        }
    }

    /// The largest size of the managed instance group at the path `manager`, if it has an autoscaler.
    async fn group_max(&mut self, api: &Api, project: &str, manager: &str) -> Result<Option<u32>, Failure> {
        let segments: Vec<&str> = manager.split('/').collect();
        let [.., kind @ ("zones" | "regions"), location, "instanceGroupManagers", name] = segments[..] else {
            return Ok(None);
        };
        let path = format!("projects/{}/{kind}/{}/autoscalers", url_encoded(project), url_encoded(location));
        let what = "autoscalers.list";
        let json = require_json(what, self.get(api, what, &path).await?)?;
        let suffix = format!("/instanceGroupManagers/{name}");
        let autoscaler = items_at(&json, "/items")
            .find(|item| text_at(item, "/target").is_some_and(|target| target.ends_with(&suffix)));
        let max = autoscaler.and_then(|item| item.pointer("/autoscalingPolicy/maxNumReplicas")?.as_u64());
        Ok(max.and_then(|max| u32::try_from(max).ok()))
    }

    async fn list_instances(
        &mut self,
        api: &Api,
        project: &str,
        selection: &Selection,
    ) -> Result<Vec<CloudMachine>, Failure> {
        let what = "instances.list";
        // Accept partial results, so that one unresponsive zone does not fail the list.
        let mut first_page = format!(
            "projects/{}/aggregated/instances?maxResults=250&returnPartialSuccess=true&fields={}",
            url_encoded(project),
            url_encoded(LIST_FIELDS)
        );
        if let Selection::Label(filter) = selection {
            first_page.push_str(&format!("&filter={}", url_encoded(filter)));
        }

        let mut machines = Vec::new();
        let mut path = first_page.clone();
        for _ in 0..MAX_PAGES {
            let json = require_json(what, self.get(api, what, &path).await?)?;
            let zones = json.pointer("/items").and_then(Value::as_object).into_iter().flatten();
            for instance in zones.flat_map(|(_, zone)| items_at(zone, "/instances")) {
                let is_selected = match selection {
                    // The API has applied the filter.
                    Selection::Label(_) => true,
                    Selection::Group(group) => find_creator(instance) == Some(group.as_str()),
                };
                if is_selected {
                    machines.extend(parse_machine(instance));
                }
            }
            match text_at(&json, "/nextPageToken") {
                None | Some("") => return Ok(machines),
                Some(token) => path = format!("{first_page}&pageToken={}", url_encoded(token)),
            }
        }
        Err(too_many_pages(what))
    }
}

/// The path of the group that created a listed instance.
fn find_creator(instance: &Value) -> Option<&str> {
    let item =
        items_at(instance, "/metadata/items").find(|item| text_at(item, "/key") == Some("created-by"))?;
    text_at(item, "/value")
}

fn is_group_manager(path: &str) -> bool {
    path.contains("/instanceGroupManagers/")
}

fn last_segment(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[async_trait]
impl Provider for Gcp {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let project = self.project(api).await?;
        let json = self.metadata(api, "instance/?recursive=true").await?;
        let manager = text_at(&json, "/attributes/created-by").filter(|path| is_group_manager(path));
        self.group_id = manager.map(identify_group);

        let field =
            |pointer| text_at(&json, pointer).ok_or_else(|| Failure::new(format!("metadata: no {pointer}")));
        Ok(format!("gce://{project}/{}/{}", last_segment(field("/zone")?), field("/name")?))
    }

    async fn watch_group(&mut self, _: &Api, answers: Answers, _: Instant) -> Result<GroupSeen, Failure> {
        Ok(GroupSeen {
            id: self.group_id.clone(),
            notice_period: answers.is_ending.then_some(PREEMPTION_NOTICE),
            shutdown_period: Some(SHUTDOWN_PERIOD),
            ..GroupSeen::default()
        })
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let json = self.metadata(api, "instance/?recursive=true").await?;
        let zone = text_at(&json, "/zone").map(|zone| last_segment(zone).to_owned());
        let preempted = text_at(&json, "/preempted") == Some("TRUE");
        // After maintenance Google restarts the machine, unless that is disabled.
        let restarts = text_at(&json, "/scheduling/automaticRestart") != Some("FALSE");
        let notice = match text_at(&json, "/maintenanceEvent") {
            _ if preempted => Some("gcp: this instance is preempted".to_owned()),
            Some(event) if !restarts && event.starts_with("TERMINATE") => Some(format!("gcp: {event}")),
            _ => None,
        };
        Ok(OwnInstance { zone, termination_notice: Ok(notice) })
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let project = self.project(api).await?;
        let mut listing = Listing::new();
        let selection = match self.settings.find.clone() {
            InstanceFilter::Metadata => return Ok(listing),
            InstanceFilter::Tag(key, value) => {
                Selection::Label(format!("labels.{key}={}", value.unwrap_or_default()))
            }
            InstanceFilter::Group => {
                let group = match self.metadata(api, "instance/attributes/created-by").await? {
                    Value::String(path) if is_group_manager(&path) => path,
                    _ => return Err(Failure::new("this instance is in no managed instance group")),
                };
                listing.group_max = self.group_max(api, &project, &group).await;
                Selection::Group(group)
            }
        };
        listing.machines = self.list_instances(api, &project, &selection).await?;
        Ok(listing)
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        let project = self.project(api).await?;
        let [zone, name, numeric_id] = id.split('/').collect::<Vec<_>>()[..] else { return Ok(false) };
        let path = format!(
            "projects/{}/zones/{}/instances/{}",
            url_encoded(&project),
            url_encoded(zone),
            url_encoded(name)
        );
        let what = "instances.get";
        let reply = self.get(api, what, &path).await?;
        if reply.status == 404 {
            // Believe a 404 only if it has Google's error body, because a proxy may answer 404 too.
            return read_json(what, &reply).map(|json| json.pointer("/error/code").is_some());
        }
        // Compare the ids, because a group reuses a machine's name for its replacement.
        let json = require_json(what, reply)?;
        Ok(text_at(&json, "/id").is_some_and(|current_id| current_id != numeric_id))
    }
}

#[async_trait]
impl InstanceApi for Gcp {
    async fn identify(&mut self, api: &Api) -> Result<Instance, Failure> {
        let project = self.project(api).await?;
        let json = self.metadata(api, "instance/?recursive=true").await?;

        // The metadata server writes the ID as a number, and the API as a string.
        let (Some(zone), Some(name), Some(numeric_id)) =
            (text_at(&json, "/zone"), text_at(&json, "/name"), json["id"].as_u64())
        else {
            return Err(Failure::new("metadata: no zone, name or ID"));
        };
        let id = format!("{}/{name}/{numeric_id}", last_segment(zone));
        Ok(Instance::new(&format!("gcp/{project}"), &id))
    }

    async fn look_up(&mut self, api: &Api, id: &str) -> Result<InstanceStatus, Failure> {
        Ok(if self.is_gone(api, id).await? { InstanceStatus::Terminated } else { InstanceStatus::Exists })
    }
}

fn parse_machine(instance: &Value) -> Option<CloudMachine> {
    let zone = last_segment(text_at(instance, "/zone")?);
    let id = format!("{zone}/{}/{}", text_at(instance, "/name")?, text_at(instance, "/id")?);
    let state = match text_at(instance, "/status")? {
        "PROVISIONING" | "STAGING" | "RUNNING" => InstanceState::Running,
        // TERMINATED is a machine that was stopped, and may be started again.
        _ => InstanceState::Other,
    };
    let addresses = |interface: &Value| {
        let external_ipv6 = ip_at(interface, "/ipv6AccessConfigs/0/externalIpv6");
        [ip_at(interface, "/networkIP"), ip_at(interface, "/ipv6Address"), external_ipv6]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
    };
    Some(CloudMachine {
        id,
        ips: items_at(instance, "/networkInterfaces").flat_map(addresses).collect(),
        state,
    })
}
