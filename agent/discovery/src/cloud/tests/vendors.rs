//! Compares each call of the agent and of the first-boot scripts with what the cloud's own SDK sends.
//! `tests/clouds/record` makes the recordings, and a new call needs one.

mod replay;

use muster_core::config::StoreService;
use muster_core::types::{Instance, InstanceStatus};
use muster_sys::edge::exec::{Bounds, run_bounded};

use self::replay::{Replay, repository};
use super::*;

const TWO: &str = "10.0.0.1 10.0.0.2";

async fn list_addresses(settings: CloudSettings) -> String {
    addresses(&lookup(&mut cloud(settings)).await.unwrap())
}

/// Reads this machine's provider ID, and asks whether the machine `id` still exists.
async fn ask_about_machines(settings: CloudSettings, id: &str) {
    let mut cloud = cloud(settings);
    cloud.read_provider_id().await.unwrap();

    let api = cloud.api.clone().unwrap();
    assert_eq!(cloud.provider.is_gone(&api, id).await, Ok(false));
}

async fn look_up_instance(settings: CloudSettings, instance: &str) {
    let mut lookup = InstanceLookup::new(&[settings]);
    lookup.run_round(&[Instance::from(instance)].into()).await;
    assert_eq!(
        lookup.seen.statuses.into_values().next(),
        Some(InstanceStatus::Exists),
        "{:?}",
        lookup.seen.failure
    );
}

async fn answer_group(cloud: &mut Cloud, answers: Answers) {
    assert_eq!(answer_group_at(cloud, answers, Instant::now()).await.failure, None);
}

#[tokio::test]
async fn aws() {
    let replay = Replay::start("aws").await;
    let finding = |find| settings(CloudKind::Aws, find, &replay.server);

    assert_eq!(list_addresses(finding(tag("muster-cluster", "a b"))).await, TWO);
    assert_eq!(list_addresses(finding(InstanceFilter::Group)).await, TWO);
    ask_about_machines(finding(InstanceFilter::Group), "i-1").await;
    look_up_instance(finding(InstanceFilter::Group), "aws/1/eu-west-1 i-1").await;

    let mut member = cloud(finding(InstanceFilter::Group));
    answer_group(&mut member, Answers { needs_time: true, ..Answers::default() }).await;
    answer_group(&mut member, Answers { has_arrived: true, ..Answers::default() }).await;

    replay.assert_explained();
}

#[tokio::test]
async fn a_request_that_differs_from_the_recording_is_found() {
    let replay = Replay::start("aws").await;
    let usual = settings(CloudKind::Aws, tag("muster-cluster", "other"), &replay.server);

    list_addresses(CloudSettings { region: Some("us-east-1".to_owned()), ..usual }).await;

    let parts: Vec<String> = replay.list_unexplained().into_iter().map(|one| one.part).collect();
    for wanted in ["form Filter.1.Value.1", "credential", "call POST / Action=CompleteLifecycleAction"] {
        assert!(parts.iter().any(|part| part.starts_with(wanted)), "{wanted} is not among {parts:?}");
    }
}

#[tokio::test]
async fn gcp() {
    let replay = Replay::start("gcp").await;
    let finding = |find| settings(CloudKind::Gcp, find, &replay.server);

    assert_eq!(list_addresses(finding(tag("muster-cluster", "lab"))).await, TWO);
    assert_eq!(list_addresses(finding(InstanceFilter::Group)).await, TWO);
    ask_about_machines(finding(InstanceFilter::Group), "z/web-1/1").await;
    look_up_instance(finding(InstanceFilter::Group), "gcp/p z/web-1/1").await;

    replay.assert_explained();
}

#[tokio::test]
async fn gcp_with_a_regional_group() {
    let replay = Replay::start("gcp-regional").await;

    assert_eq!(list_addresses(settings(CloudKind::Gcp, InstanceFilter::Group, &replay.server)).await, TWO);

    replay.assert_explained();
}

#[tokio::test]
async fn azure() {
    let replay = Replay::start("azure").await;
    let finding = |find| settings(CloudKind::Azure, find, &replay.server);
    let single = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute/virtualMachines/single";

    assert_eq!(list_addresses(finding(tag("muster-cluster", "lab"))).await, format!("10.0.0.3 {TWO}"));
    assert_eq!(list_addresses(finding(InstanceFilter::Group)).await, TWO);
    ask_about_machines(finding(InstanceFilter::Group), single).await;
    look_up_instance(finding(InstanceFilter::Group), &format!("azure/s {single}#three")).await;

    let has_left = Answers { is_ending: true, may_go: true, ..Answers::default() };
    answer_group(&mut cloud(finding(InstanceFilter::Group)), has_left).await;

    let store = StoreService::Azure { account: "backups".to_owned() };
    let web = Arc::new(Web::new().unwrap());
    assert!(fetch_store_access(&store, &[finding(InstanceFilter::Metadata)], &web).await.is_ok());

    // A token is for the endpoint that it is used with, and the SDK was told the public cloud's.
    let own = url_encoded(&format!("http://{}", replay.server.at));
    for seen in replay.server.seen.lock().unwrap().iter_mut() {
        seen.path = seen.path.replace(&own, "https://management.azure.com");
    }
    replay.assert_explained();
}

#[tokio::test]
async fn clouds_with_a_token_in_a_file() {
    let token = secret("secret");
    for (kind, find, path, found) in [
        (CloudKind::Hetzner, tag("muster-cluster", "lab"), "", TWO),
        (CloudKind::OpenStack, tag("muster-cluster", "lab"), "/v3", TWO),
        (
            CloudKind::DigitalOcean,
            InstanceFilter::Tag("muster:lab".to_owned(), None),
            "",
            "10.0.0.1 10.0.0.2 10.0.0.3",
        ),
    ] {
        let replay = Replay::start(kind.config_name()).await;
        let settings = CloudSettings {
            endpoint: Some(format!("http://{}{path}", replay.server.at)),
            token_file: Some(token.path().to_owned()),
            credential: Some("id".to_owned()),
            ..settings(kind, find, &replay.server)
        };

        assert_eq!(list_addresses(settings.clone()).await, found);
        ask_about_machines(settings, "1").await;

        replay.assert_explained();
    }
}

async fn run_shell(script: String) -> Option<String> {
    let bounds = Bounds { timeout: Duration::from_secs(120), most_bytes: 1 << 20 };
    run_bounded("sh", &["-c".to_owned(), script], &[], bounds).await.ok()
}

/// Downloads the program and the token on a machine that has only curl.
async fn boot(cloud: &str, program: &str, secret: &str, server: &Server) -> Option<String> {
    let scripts = repository().join("agent/client/src/cli/user_data/scripts");
    let read = |name: &str| std::fs::read_to_string(scripts.join(format!("{name}.sh"))).unwrap();
    let functions = read("functions").replace("/var/lib/cloud/muster/*.env", "/dev/null");
    let of_cloud = read(cloud).replace("https://", "http://");

    // Whatever host a URL names, curl connects to the server.
    let machine =
        format!("curl() {{ command curl -q --connect-to ::{} \"$@\"; }}; has() {{ false; }}", server.at);
    let calls = format!("secret={secret}; download_private {program} && fetch_token");
    run_shell([functions, of_cloud, machine, calls].join("\n")).await
}

#[tokio::test]
#[ignore = "needs curl 7.86 or later"]
async fn the_first_boot() {
    for (cloud, recording, program, secret) in [
        ("aws", "aws-first-boot", "s3://bucket/programs/muster+1", "/muster/token"),
        ("gcp", "gcp-first-boot", "gs://bucket/programs/muster", "muster-token"),
        (
            "azure",
            "azure-first-boot",
            "http://blob.test/programs/muster",
            "http://vault.test/secrets/muster-token",
        ),
    ] {
        let replay = Replay::start(recording).await;

        let output = boot(cloud, program, secret, &replay.server).await;

        replay.assert_explained();
        assert_eq!(output.as_deref().map(str::trim), Some("the programthe-token"), "{cloud}");
    }
}
