//! Lookups by instance ID.

use muster_core::types::{Instance, InstanceStatus};

use super::*;

const NOT_FOUND: &str =
    "<Response><Errors><Error><Code>InvalidInstanceID.NotFound</Code></Error></Errors></Response>";

async fn fate_of(kind: CloudKind, server: &Server, instance: &str) -> Option<InstanceStatus> {
    let mut lookup = InstanceLookup::new(&[settings(kind, InstanceFilter::Group, server)]);
    lookup.run_round(&[Instance::from(instance)].into()).await;
    lookup.seen.statuses.into_values().next()
}

#[tokio::test]
async fn aws_proves_an_end_only_for_an_id_of_its_own_account_and_region() {
    let server = Server::start(None, |seen| {
        let listed = |id: &str, state: &str| reply(200, instances(&instance(id, "", state), ""));
        imds(seen, "t").unwrap_or_else(|| match seen.body.rsplit('=').next().unwrap() {
            "i-1" => listed("i-1", "running"),
            "i-2" => listed("i-2", "terminated"),
            "i-3" => listed("i-3", "stopped"),
            "i-4" => listed("i-4", "shutting-down"),
            "i-5" => reply(200, instances("", "")),
            "i-6" => reply(403, ""),
            _ => reply(400, NOT_FOUND),
        })
    })
    .await;

    for (instance, fate) in [
        ("aws/1/eu-west-1 i-2", Some(InstanceStatus::Terminated)),
        ("aws/1/eu-west-1 i-3", Some(InstanceStatus::Exists)),
        ("aws/1/eu-west-1 i-4", Some(InstanceStatus::Exists)),
        ("aws/1/eu-west-1 i-5", Some(InstanceStatus::Unlisted)),
        ("aws/1/eu-west-1 i-6", None),
        ("aws/1/eu-west-1 i-7", Some(InstanceStatus::Unlisted)),
        ("aws/1/us-east-1 i-7", None),
        ("aws/2/eu-west-1 i-7", None),
    ] {
        assert_eq!(fate_of(CloudKind::Aws, &server, instance).await, fate, "{instance}");
    }
}

#[tokio::test]
async fn an_api_that_does_not_know_this_machine_proves_nothing() {
    let server = Server::start(None, |seen| imds(seen, "t").unwrap_or_else(|| reply(400, NOT_FOUND))).await;
    assert_eq!(fate_of(CloudKind::Aws, &server, "aws/1/eu-west-1 i-7").await, None);
}

#[tokio::test]
async fn a_throttled_machine_still_knows_its_own_instance() {
    let server = Server::start(None, |seen| imds(seen, "t").unwrap_or_else(|| reply(503, ""))).await;
    let mut lookup = InstanceLookup::new(&[settings(CloudKind::Aws, InstanceFilter::Group, &server)]);
    lookup.run_round(&[].into()).await;
    assert_eq!(lookup.seen.own, Some("aws/1/eu-west-1 i-1".into()));
}

#[tokio::test]
async fn google_tells_a_machine_from_its_successor_of_the_same_name() {
    let server = Server::start(None, |seen| {
        let metadata = |body: &str| header("Metadata-Flavor", "Google", body);
        match seen.path.rsplit('/').next().unwrap() {
            "project-id" => metadata("p"),
            "token" => metadata(r#"{"access_token":"t","expires_in":3600}"#),
            "?recursive=true" => {
                metadata(r#"{"id":9223372036854775809,"name":"a","zone":"projects/1/zones/z"}"#)
            }
            "a" => reply(200, r#"{"id":"9223372036854775809"}"#),
            "b" => reply(200, r#"{"id":"2","status":"TERMINATED"}"#),
            _ => reply(404, r#"{"error":{"code":404}}"#),
        }
    })
    .await;

    for (id, fate) in [
        ("z/b/2", InstanceStatus::Exists),
        ("z/b/1", InstanceStatus::Terminated),
        ("z/c/3", InstanceStatus::Terminated),
    ] {
        assert_eq!(fate_of(CloudKind::Gcp, &server, &format!("gcp/p {id}")).await, Some(fate), "{id}");
    }
}

#[tokio::test]
async fn azure_tells_a_machine_from_its_successor_at_the_same_path() {
    let server = Server::start(None, |seen| match seen.path.split('?').next().unwrap() {
        "/metadata/instance" => {
            reply(200, r#"{"compute":{"subscriptionId":"s","resourceId":"/subscriptions/s/a","vmId":"a1"}}"#)
        }
        "/metadata/identity/oauth2/token" => reply(200, r#"{"access_token":"t","expires_in":"3600"}"#),
        "/subscriptions/s/a" => reply(200, r#"{"properties":{"vmId":"A1"}}"#),
        _ => reply(404, r#"{"error":{"code":"NotFound"}}"#),
    })
    .await;

    for (id, fate) in [
        ("/subscriptions/s/a#a1", Some(InstanceStatus::Exists)),
        ("/subscriptions/s/a#a0", Some(InstanceStatus::Terminated)),
        ("/subscriptions/s/b#b1", Some(InstanceStatus::Terminated)),
        ("/no-machine#c1", None),
    ] {
        assert_eq!(fate_of(CloudKind::Azure, &server, &format!("azure/s {id}")).await, fate, "{id}");
    }
}
