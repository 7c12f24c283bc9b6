//! Finds peers on Amazon EC2. It uses IMDSv2, `autoscaling:DescribeAutoScalingInstances` and
//! `autoscaling:DescribeAutoScalingGroups` for a group, and `ec2:DescribeInstances` for addresses. Requests are
//! signed with the instance's role. It also reads termination notices, and looks up whether an instance still exists.

mod hooks;

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use muster_core::config::discovery::{CloudSettings, InstanceFilter};
use muster_core::decide::group::{Answers, Consent, GroupFailure, GroupSeen};
use muster_core::types::{Instance, InstanceStatus, Secret, url_encoded};
use muster_sys::edge::http::HttpResponse;
use muster_sys::edge::http::aws::{AccessKey, aws_domain};
use reqwest::Method;
use roxmltree::{Document, Node};
use serde_json::Value;
use tokio::time::Instant;

use super::api::InstanceApi;
use super::{
    Api, CachedToken, CloudMachine, CloudRequest, Failure, InstanceState, Listing, MAX_PAGES, METADATA_URL,
    OwnInstance, Provider, base_url, is_host_part, read_json, read_text, require_success, text_at,
    too_many_pages,
};

const TOKEN_LIFETIME: Duration = Duration::from_secs(300);
const TOKEN_LIFETIME_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";
/// AWS puts this tag, with the name of the autoscaling group, on each of the group's instances.
const GROUP_TAG: &str = "aws:autoscaling:groupName";
const MAX_IDS_PER_REQUEST: usize = 100;

pub(super) struct Aws {
    settings: CloudSettings,
    token: CachedToken,
    identity: Option<AwsInstance>,
    /// The instance's current move between two lifecycle states of its autoscaling group.
    transition: Option<hooks::Transition>,
    group_id: Option<Box<str>>,
}

/// Facts that never change on a machine.
#[derive(Clone)]
struct AwsInstance {
    instance: String,
    account: String,
    region: String,
    zone: String,
    /// The domain of the services: `amazonaws.com` in most regions.
    domain: String,
}

struct AwsGroup {
    name: String,
    max_size: Option<u32>,
    instance_ids_by_zone: BTreeMap<String, Vec<String>>,
}

type QueryParameters<'a> = Vec<(&'a str, String)>;

struct SpotNotice {
    /// When the instance ends, in UTC.
    time: Option<String>,
}

impl Aws {
    pub(super) fn new(settings: CloudSettings) -> Self {
        Self { settings, token: CachedToken::default(), identity: None, transition: None, group_id: None }
    }

    /// Reads a path of the metadata service; `None` if it does not exist. A rejected token is renewed once.
    async fn metadata(&mut self, api: &Api, path: &str) -> Result<Option<HttpResponse>, Failure> {
        let base = base_url(&self.settings.metadata, METADATA_URL).to_owned();
        for _ in 0..2 {
            let token = self.metadata_token(api, &base).await?;
            let request = CloudRequest {
                headers: Vec::new(),
                secret_headers: vec![("x-aws-ec2-metadata-token", &token)],
                ..CloudRequest::get("metadata", format!("{base}/latest/{path}"))
            };
            let reply = api.send(&request).await?;
            match reply.status {
                401 => self.token.forget(),
                404 => return Ok(None),
                _ => return require_success("metadata", reply).map(Some),
            }
        }
        Err(Failure::new("metadata: its tokens are not taken"))
    }

    /// The cached IMDSv2 token, or else a new one from the metadata service at `base`.
    async fn metadata_token(&mut self, api: &Api, base: &str) -> Result<Secret, Failure> {
        if let Some(token) = self.token.get_valid() {
            return Ok(token);
        }
        let requested_seconds = TOKEN_LIFETIME.as_secs().to_string();
        let request = CloudRequest {
            method: Method::PUT,
            headers: vec![(TOKEN_LIFETIME_HEADER, &requested_seconds)],
            ..CloudRequest::get("metadata token", format!("{base}/latest/api/token"))
        };
        let reply = api.send_checked(&request).await?;
        let granted_seconds = reply.header(TOKEN_LIFETIME_HEADER).and_then(|text| text.parse::<u64>().ok());
        let lifetime = granted_seconds.map_or(TOKEN_LIFETIME, Duration::from_secs);
        Ok(self.token.store(Secret::new(read_text(&reply)), lifetime))
    }

    /// This instance's identity, which is read once and then cached.
    async fn identity(&mut self, api: &Api) -> Result<AwsInstance, Failure> {
        if let Some(identity) = &self.identity {
            return Ok(identity.clone());
        }
        let reply = self.metadata(api, "dynamic/instance-identity/document").await?;
        let reply = reply.ok_or_else(|| Failure::new("metadata: no identity document"))?;
        let document = read_json("metadata", &reply)?;
        let field = |name: &str| {
            let found = text_at(&document, name).map(str::to_owned);
            found.ok_or_else(|| Failure::new(format!("metadata: the identity document has no {name}")))
        };
        let region = field("/region")?;
        let domain = match self.metadata(api, "meta-data/services/domain").await {
            Ok(Some(reply)) => read_text(&reply),
            Ok(None) | Err(_) => aws_domain(&region).to_owned(),
        };
        // Validate both, because they become part of the host name to which the role's credentials are sent.
        if !is_host_part(&region) || !is_host_part(&domain) {
            return Err(Failure::new("metadata: its region or domain cannot be part of a host name"));
        }
        let identity = AwsInstance {
            instance: field("/instanceId")?,
            account: field("/accountId").unwrap_or_default(),
            region,
            zone: field("/availabilityZone")?,
            domain,
        };
        self.identity = Some(identity.clone());
        Ok(identity)
    }

    pub(super) async fn read_role_credentials(&mut self, api: &Api) -> Result<AccessKey, Failure> {
        let AwsInstance { region, domain, .. } = self.identity(api).await?;
        let roles_path = "meta-data/iam/security-credentials/";
        let role = self.metadata(api, roles_path).await?.map(|reply| read_text(&reply));
        let role = role.filter(|role| !role.is_empty() && !role.contains(['/', '\n', '?', '#']));
        let role = role
            .ok_or_else(|| Failure::new("this instance has no role: give it one, see docs/discovery.md"))?;
        let reply = self.metadata(api, &format!("{roles_path}{role}")).await?;
        let reply = reply.ok_or_else(|| Failure::new("the role has no credentials"))?;
        let json = read_json("role credentials", &reply)?;
        let field = |name: &str| {
            let found = text_at(&json, name).map(str::to_owned);
            found.ok_or_else(|| Failure::new(format!("role credentials: no {name}")))
        };
        Ok(AccessKey {
            id: field("/AccessKeyId")?,
            secret: Secret::new(field("/SecretAccessKey")?),
            session: Some(Secret::new(field("/Token")?)),
            region: Some(region),
            domain: Some(domain),
        })
    }

    /// Calls an action of the `ec2` or `autoscaling` API, and returns the XML of a successful response.
    async fn query(
        &mut self,
        api: &Api,
        service: &str,
        action: &str,
        parameters: &[(&str, String)],
    ) -> Result<String, Failure> {
        let reply = self.send(api, service, action, parameters).await?;
        let reply = require_success(action, reply)?;
        String::from_utf8(reply.body).map_err(|_| Failure::new(format!("{action}: the answer is not text")))
    }

    async fn send(
        &mut self,
        api: &Api,
        service: &str,
        action: &str,
        parameters: &[(&str, String)],
    ) -> Result<HttpResponse, Failure> {
        let key = self.read_role_credentials(api).await?;
        let AwsInstance { region, domain, .. } = self.identity(api).await?;
        let region = self.settings.region.clone().unwrap_or(region);
        let default_endpoint = format!("https://{service}.{region}.{domain}");
        let url = format!("{}/", service_url(base_url(&self.settings.endpoint, &default_endpoint), service));
        let version = if service == "ec2" { "2016-11-15" } else { "2011-01-01" };
        let mut body = format!("Action={action}&Version={version}");
        for (name, value) in parameters {
            body.push_str(&format!("&{}={}", url_encoded(name), url_encoded(value)));
        }
        let headers = key.sign_form(service, &region, &url, &body).map_err(Failure::new)?;
        api.send(&CloudRequest {
            what: action,
            method: Method::POST,
            url,
            headers: Vec::new(),
            secret_headers: headers.iter().map(|(name, value)| (name.as_str(), value)).collect(),
            body: Some(body.into_bytes()),
        })
        .await
    }

    async fn read_group_name(&mut self, api: &Api) -> Result<String, Failure> {
        let identity = self.identity(api).await?;
        let what = "DescribeAutoScalingInstances";
        let xml =
            self.query(api, "autoscaling", what, &[("InstanceIds.member.1", identity.instance)]).await?;
        let name = find_text(&parse(what, &xml)?, "AutoScalingGroupName");
        name.ok_or_else(|| Failure::new("this instance is in no autoscaling group"))
    }

    async fn describe_group(&mut self, api: &Api, name: &str) -> Result<AwsGroup, Failure> {
        let what = "DescribeAutoScalingGroups";
        let parameters = [("AutoScalingGroupNames.member.1", name.to_owned())];
        let xml = self.query(api, "autoscaling", what, &parameters).await?;
        let document = parse(what, &xml)?;

        let mut instance_ids_by_zone: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for member in document.descendants().filter(|node| node.tag_name().name() == "member") {
            if let Some(zone) = child_text(member, "AvailabilityZone")
                && let Some(id) = child_text(member, "InstanceId")
            {
                instance_ids_by_zone.entry(zone).or_default().push(id);
            }
        }
        let max_size = find_text(&document, "MaxSize").and_then(|max| max.parse().ok());
        Ok(AwsGroup { name: name.to_owned(), max_size, instance_ids_by_zone })
    }

    /// Lists the machines with a tag. If a request fails, lists those of `fallback_group` instead, if there is one.
    async fn list_tagged(
        &mut self,
        api: &Api,
        key: &str,
        value: &str,
        fallback_group: Option<&AwsGroup>,
    ) -> Result<Vec<CloudMachine>, Failure> {
        let what = "DescribeInstances";
        let mut machines = Vec::new();
        let mut page_token: Option<String> = None;
        for _ in 0..MAX_PAGES {
            let mut parameters: QueryParameters = vec![
                ("Filter.1.Name", format!("tag:{key}")),
                ("Filter.1.Value.1", escape_wildcards(value)),
                ("MaxResults", "200".to_owned()),
            ];
            if let Some(token) = page_token {
                parameters.push(("NextToken", token));
            }
            let xml = match self.query(api, "ec2", what, &parameters).await {
                Ok(xml) => xml,
                Err(failure) => {
                    let Some(group) = fallback_group else { return Err(failure) };
                    let is_pause_requested = failure.retry_after.is_some();
                    if is_pause_requested || group.instance_ids_by_zone.is_empty() {
                        return Err(failure);
                    }
                    tracing::debug!(group = group.name, cause = failure.cause, "asked by ids, zone by zone");
                    return self.list_by_zone(api, group).await.map_err(|_| failure);
                }
            };

            let document = parse(what, &xml)?;
            machines.extend(parse_machines(&document));
            page_token = find_text(&document, "nextToken").filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(machines);
            }
        }
        Err(too_many_pages(what))
    }

    /// Lists the group's machines by their ids, zone by zone. It is the fallback for when a zone is down, because
    /// EC2 then fails every request that names no ids.
    async fn list_by_zone(&mut self, api: &Api, group: &AwsGroup) -> Result<Vec<CloudMachine>, Failure> {
        let what = "DescribeInstances";
        let mut found = Vec::new();
        let mut last_failure = None;
        for zone_ids in group.instance_ids_by_zone.values() {
            for ids in zone_ids.chunks(MAX_IDS_PER_REQUEST) {
                let names: Vec<String> = (1..=ids.len()).map(|n| format!("InstanceId.{n}")).collect();
                let parameters: QueryParameters =
                    names.iter().map(String::as_str).zip(ids.iter().cloned()).collect();
                match self.query(api, "ec2", what, &parameters).await {
                    Ok(xml) => found.extend(parse_machines(&parse(what, &xml)?)),
                    Err(failure) => last_failure = Some(failure),
                }
            }
        }
        match last_failure {
            Some(failure) if found.is_empty() => Err(failure),
            _ => Ok(found),
        }
    }

    async fn read_termination_notice(&mut self, api: &Api) -> Result<Option<String>, Failure> {
        if let Some(SpotNotice { time }) = self.read_spot_notice(api).await? {
            return Ok(Some(format!("spot: terminate at {}", time.as_deref().unwrap_or("any moment"))));
        }
        let fate = match self.read_target_state(api).await?.as_deref() {
            Some("Terminated" | "Warmed:Terminated") => "is to be terminated",
            Some(state) if state.starts_with("Warmed:") => "belongs in the warm pool",
            _ => return Ok(None),
        };
        Ok(Some(format!("autoscaling: this instance {fate}")))
    }

    async fn read_spot_notice(&mut self, api: &Api) -> Result<Option<SpotNotice>, Failure> {
        let reply = self.metadata(api, "meta-data/spot/instance-action").await?;
        let Some(reply) = reply else { return Ok(None) };
        let Ok(json) = serde_json::from_slice::<Value>(&reply.body) else { return Ok(None) };
        // After the other actions, `stop` and `hibernate`, the machine comes back.
        if text_at(&json, "/action") != Some("terminate") {
            return Ok(None);
        }
        Ok(Some(SpotNotice { time: text_at(&json, "/time").map(str::to_owned) }))
    }

    /// The state that the group is moving this instance to; `None` outside a group.
    async fn read_target_state(&mut self, api: &Api) -> Result<Option<String>, Failure> {
        let reply = self.metadata(api, "meta-data/autoscaling/target-lifecycle-state").await?;
        Ok(reply.as_ref().map(read_text))
    }
}

#[async_trait]
impl Provider for Aws {
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure> {
        let AwsInstance { zone, instance, .. } = self.identity(api).await?;
        Ok(format!("aws:///{zone}/{instance}"))
    }

    async fn watch_group(&mut self, api: &Api, answers: Answers, now: Instant) -> Result<GroupSeen, Failure> {
        self.watch_hooks(api, answers, now).await
    }

    async fn give_consent(&mut self, api: &Api, consent: &Consent) -> Result<bool, GroupFailure> {
        let Consent::CompleteHooks { group, hooks, .. } = consent else { return Ok(false) };
        for hook in hooks {
            self.complete_hook(api, group, hook).await?;
        }
        Ok(true)
    }

    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let zone = Some(self.identity(api).await?.zone);
        Ok(OwnInstance { zone, termination_notice: self.read_termination_notice(api).await })
    }

    async fn list(&mut self, api: &Api) -> Result<Listing, Failure> {
        let mut listing = Listing::new();
        match self.settings.find.clone() {
            InstanceFilter::Metadata => {}
            InstanceFilter::Tag(key, value) => {
                let value = value.unwrap_or_default();
                let no_fallback = None;
                listing.machines = self.list_tagged(api, &key, &value, no_fallback).await?;
            }
            InstanceFilter::Group => {
                let name = self.read_group_name(api).await?;
                // Continue after a failure, because listing the machines needs only the group's name.
                let group = self.describe_group(api, &name).await;
                listing.machines = self.list_tagged(api, GROUP_TAG, &name, group.as_ref().ok()).await?;
                listing.group_max = group.map(|group| group.max_size);
            }
        }
        Ok(listing)
    }

    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure> {
        Ok(self.look_up(api, id).await? == InstanceStatus::Terminated)
    }
}

#[async_trait]
impl InstanceApi for Aws {
    async fn identify(&mut self, api: &Api) -> Result<Instance, Failure> {
        let own = self.identity(api).await?;
        Ok(Instance::new(&format!("aws/{}/{}", own.account, own.region), &own.instance))
    }

    async fn look_up(&mut self, api: &Api, id: &str) -> Result<InstanceStatus, Failure> {
        let what = "DescribeInstances";
        let reply = self.send(api, "ec2", what, &[("InstanceId.1", id.to_owned())]).await?;
        if reply.status == 400
            && super::error_text(&reply.body).as_deref() == Some("InvalidInstanceID.NotFound")
        {
            return Ok(InstanceStatus::Unlisted);
        }
        let reply = require_success(what, reply)?;
        let xml = String::from_utf8_lossy(&reply.body).into_owned();
        let machines = parse_machines(&parse(what, &xml)?);
        Ok(match machines.iter().find(|machine| machine.id == id) {
            Some(machine) if machine.state == InstanceState::Gone => InstanceStatus::Terminated,
            Some(_) => InstanceStatus::Exists,
            None => InstanceStatus::Unlisted,
        })
    }
}

/// The URL of a service. The settings name only EC2's endpoint, so a leading `ec2` in the host name is replaced with
/// the service's name. Any other endpoint is used as it is.
fn service_url(endpoint: &str, service: &str) -> String {
    match endpoint.split_once("://ec2") {
        Some((scheme, rest)) if rest.starts_with(['.', '-']) => format!("{scheme}://{service}{rest}"),
        _ => endpoint.to_owned(),
    }
}

/// Escapes `*` and `?`, so that a filter does not treat them as wildcards.
fn escape_wildcards(value: &str) -> String {
    value.replace('\\', r"\\").replace('*', r"\*").replace('?', r"\?")
}

fn parse<'a>(what: &str, xml: &'a str) -> Result<Document<'a>, Failure> {
    // Reject a DTD, because its entities could expand without limit. AWS never sends a DTD.
    let options = roxmltree::ParsingOptions { allow_dtd: false, ..roxmltree::ParsingOptions::default() };
    Document::parse_with_options(xml, options)
        .map_err(|error| Failure::new(format!("{what}: not XML: {error}")))
}

fn children_named<'a, 'b>(node: Node<'a, 'b>, name: &'a str) -> impl Iterator<Item = Node<'a, 'b>> {
    node.children().filter(move |child| child.tag_name().name() == name)
}

fn child_text(node: Node<'_, '_>, name: &str) -> Option<String> {
    children_named(node, name).next()?.text().map(|text| text.trim().to_owned())
}

fn find_text(document: &Document<'_>, name: &str) -> Option<String> {
    let node = document.descendants().find(|node| node.tag_name().name() == name)?;
    node.text().map(|text| text.trim().to_owned())
}

fn parse_machines(document: &Document<'_>) -> Vec<CloudMachine> {
    let sets = document.descendants().filter(|node| node.tag_name().name() == "instancesSet");
    sets.flat_map(|set| children_named(set, "item"))
        .filter_map(|item| {
            let id = child_text(item, "instanceId")?;
            let state = match child_text(children_named(item, "instanceState").next()?, "name")?.as_str() {
                "pending" | "running" => InstanceState::Running,
                // A machine in `shutting-down` still runs its programs.
                "terminated" => InstanceState::Gone,
                _ => InstanceState::Other,
            };
            let ipv4 = child_text(item, "privateIpAddress").and_then(|ip| ip.parse().ok());
            let ipv6 = item
                .descendants()
                .filter(|node| node.tag_name().name() == "ipv6Address")
                .filter_map(|node| node.text()?.trim().parse().ok());
            Some(CloudMachine { id, ips: ipv4.into_iter().chain(ipv6).collect(), state })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn autoscaling_has_an_endpoint_of_the_same_form_as_ec2() {
        for (configured, wanted) in [
            ("https://ec2.eu-west-1.api.aws", "https://autoscaling.eu-west-1.api.aws"),
            ("https://ec2-fips.us-east-1.amazonaws.com", "https://autoscaling-fips.us-east-1.amazonaws.com"),
            ("http://127.0.0.1:8080", "http://127.0.0.1:8080"),
            ("https://ec2proxy.example.com", "https://ec2proxy.example.com"),
        ] {
            assert_eq!(service_url(configured, "autoscaling"), wanted);
            assert_eq!(service_url(configured, "ec2"), configured);
        }
        assert_eq!(escape_wildcards(r"a*b?c\d"), r"a\*b\?c\\d");
    }
}
