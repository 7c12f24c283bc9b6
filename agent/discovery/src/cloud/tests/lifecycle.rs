//! Tests the answers to a group, and the provider IDs.

use muster_core::decide::group::{GroupFailure, identify_group};
use muster_core::types::lock;
use serde_json::json;

use super::*;

const COMING: Answers = Answers { has_arrived: false, needs_time: true, is_ending: false, may_go: false };
const ARRIVED: Answers = Answers { has_arrived: true, ..COMING };
const LEAVING: Answers = Answers { is_ending: true, ..COMING };
const LEFT: Answers = Answers { may_go: true, ..LEAVING };

const HEARTBEAT: &str = "RecordLifecycleActionHeartbeat";
const COMPLETE: &str = "CompleteLifecycleAction";

#[derive(Default)]
struct GroupState {
    target: &'static str,
    state: &'static str,
    /// Names and transitions.
    hooks: Vec<[&'static str; 2]>,
    denied: &'static str,
    is_down: bool,
    has_spot_notice: bool,
    api_calls: usize,
    /// The calls that named a hook.
    answers: Vec<String>,
}

impl GroupState {
    fn respond(&mut self, seen: &Seen) -> Answer {
        if seen.path.ends_with("target-lifecycle-state") {
            return reply(200, self.target);
        }
        if seen.path.ends_with("instance-action") && self.has_spot_notice {
            return reply(200, r#"{"action":"terminate"}"#);
        }
        if let Some(answer) = imds(seen, "token") {
            return answer;
        }

        self.api_calls += 1;
        let field = |name: &str| seen.body.split('&').find_map(|pair| pair.strip_prefix(name)).unwrap();
        let body = match field("Action=") {
            _ if self.is_down => return reply(503, ""),
            action if action == self.denied => return reply(403, "<E><Code>AccessDenied</Code></E>"),
            "DescribeAutoScalingInstances" => format!(
                "<AutoScalingGroupName>web</AutoScalingGroupName><LifecycleState>{}</LifecycleState>",
                self.state
            ),
            "DescribeLifecycleHooks" => String::from_iter(self.hooks.iter().map(|[name, transition]| {
                format!(
                    "<member><LifecycleHookName>{name}</LifecycleHookName><HeartbeatTimeout>90</HeartbeatTimeout>\
                     <LifecycleTransition>autoscaling:EC2_INSTANCE_{transition}</LifecycleTransition></member>"
                )
            })),
            action => {
                assert_eq!([field("InstanceId="), field("AutoScalingGroupName=")], ["i-1", "web"]);
                self.answers.push(format!("{action} {}", field("LifecycleHookName=")));
                String::new()
            }
        };
        reply(200, format!("<R>{body}</R>"))
    }
}

struct Instance {
    group: Arc<Mutex<GroupState>>,
    cloud: Cloud,
    began: Instant,
    _server: Server,
}

impl Instance {
    async fn start(state: &'static str, target: &'static str) -> Self {
        let hooks = vec![
            ["other-launch", "LAUNCHING"],
            ["muster-launch", "LAUNCHING"],
            ["muster-terminate", "TERMINATING"],
            ["muster-terminate-logs", "TERMINATING"],
        ];
        let group = Arc::new(Mutex::new(GroupState { target, state, hooks, ..GroupState::default() }));
        let shared = Arc::clone(&group);
        let server = Server::start(None, move |seen| lock(&shared).respond(seen)).await;
        let cloud = cloud(settings(CloudKind::Aws, InstanceFilter::Group, &server));
        Self { group, cloud, began: Instant::now(), _server: server }
    }

    async fn answer_at(&mut self, second: u64, answers: Answers) -> GroupSeen {
        answer_group_at(&mut self.cloud, answers, self.began + Duration::from_secs(second)).await
    }

    fn take_answers(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.group).answers)
    }
}

#[tokio::test]
async fn the_launch_hook_gets_heartbeats_until_the_machine_has_arrived() {
    let mut instance = Instance::start("Pending:Wait", "InService").await;
    for second in [0, 10, 20, 30] {
        assert!(instance.answer_at(second, COMING).await.is_held_by_launch_hook);
    }
    assert_eq!(instance.take_answers(), vec![format!("{HEARTBEAT} muster-launch"); 2]);

    instance.answer_at(60, Answers::default()).await;
    assert!(instance.take_answers().is_empty(), "a machine that is stuck lets the hook run out");

    // The other tool's hook still waits.
    instance.answer_at(61, ARRIVED).await;
    assert_eq!(instance.take_answers(), [format!("{COMPLETE} muster-launch")]);

    lock(&instance.group).state = "InService";
    instance.answer_at(200, ARRIVED).await;
    lock(&instance.group).api_calls = 0;
    instance.answer_at(9_000, COMING).await;
    assert_eq!(lock(&instance.group).api_calls, 0);
}

#[tokio::test]
async fn the_termination_hook_holds_the_machine_until_it_may_go() {
    let mut instance = Instance::start("InService", "Terminated").await;
    assert!(
        !instance.answer_at(0, LEAVING).await.is_held_by_termination_hook,
        "the API does not confirm the notice"
    );

    for (second, state) in [(10, "Terminating"), (20, "Terminating:Wait")] {
        lock(&instance.group).state = state;
        assert!(instance.answer_at(second, LEAVING).await.is_held_by_termination_hook);
    }
    instance.answer_at(21, LEFT).await;
    assert_eq!(instance.take_answers(), [HEARTBEAT, COMPLETE].map(|call| format!("{call} muster-terminate")));
}

#[tokio::test]
async fn watching_completes_no_hook_and_a_consent_ends_with_its_reason() {
    let mut instance = Instance::start("Terminating:Wait", "Terminated").await;
    let seen = instance.cloud.watch_group(LEFT, instance.began).await.unwrap();
    assert!(seen.due_consent.is_some() && instance.take_answers().is_empty());

    lock(&instance.group).is_down = true;
    assert_eq!(instance.cloud.watch_group(LEAVING, instance.began).await.unwrap().due_consent, None);
}

#[tokio::test]
async fn a_hold_ends_with_its_last_heartbeat_or_a_spot_notice() {
    let mut instance = Instance::start("Terminating:Wait", "Terminated").await;
    instance.answer_at(0, LEAVING).await;

    lock(&instance.group).is_down = true;
    let seen = instance.answer_at(60, LEAVING).await;
    assert!(seen.is_held_by_termination_hook);
    assert_eq!(seen.hook_expires_in, Some(Duration::from_secs(30)), "the machine must leave in time");
    assert!(!instance.answer_at(90, LEAVING).await.is_held_by_termination_hook);

    lock(&instance.group).is_down = false;
    assert!(instance.answer_at(120, LEAVING).await.is_held_by_termination_hook);

    lock(&instance.group).has_spot_notice = true;
    let seen = instance.answer_at(121, LEAVING).await;
    assert!(!seen.is_held_by_termination_hook);
    assert_eq!(seen.notice_period, Some(Duration::from_secs(120)));

    instance.take_answers();
    instance.answer_at(3_600, LEAVING).await;
    assert!(instance.take_answers().is_empty());
}

#[tokio::test]
async fn hooks_of_other_tools_are_never_answered() {
    let mut instance = Instance::start("Terminating:Wait", "Terminated").await;
    lock(&instance.group).hooks = vec![["drain", "TERMINATING"], ["muster-launch", "TERMINATING"]];

    let seen = instance.answer_at(0, Answers { has_arrived: true, ..LEFT }).await;
    assert_eq!(
        seen,
        GroupSeen { has_lifecycle: true, id: Some(identify_group("web")), ..GroupSeen::default() }
    );
    assert!(instance.take_answers().is_empty());
}

#[tokio::test]
async fn each_missing_permission_is_named_until_it_is_granted() {
    for denied in ["DescribeAutoScalingInstances", "DescribeLifecycleHooks", HEARTBEAT, COMPLETE] {
        let mut instance = Instance::start("Terminating:Wait", "Terminated").await;
        let answers = if denied == COMPLETE { LEFT } else { LEAVING };
        lock(&instance.group).denied = denied;
        let failure = Some(GroupFailure::Denied { permission: format!("autoscaling:{denied}") });
        let id = (denied != "DescribeAutoScalingInstances").then(|| identify_group("web"));
        assert_eq!(
            instance.answer_at(0, answers).await,
            GroupSeen { has_lifecycle: true, id, failure, ..GroupSeen::default() }
        );

        lock(&instance.group).denied = "";
        assert_eq!(instance.answer_at(10, answers).await.failure, None);
    }
}

#[tokio::test]
async fn a_member_leaves_before_it_returns_to_the_warm_pool() {
    let mut instance = Instance::start("Warmed:Pending:Wait", "Warmed:Stopped").await;
    let api = instance.cloud.api.clone().unwrap();
    assert!(instance.cloud.provider.own_instance(&api).await.unwrap().termination_notice.unwrap().is_some());

    let seen = instance.answer_at(0, LEAVING).await;
    assert!(seen.in_warm_pool && seen.is_held_by_termination_hook);

    instance.answer_at(1, LEFT).await;
    assert!(instance.take_answers().contains(&format!("{COMPLETE} muster-terminate")));
}

#[tokio::test]
async fn a_new_machine_enters_the_warm_pool_although_it_may_also_go() {
    let mut instance = Instance::start("Warmed:Pending:Wait", "Warmed:Stopped").await;
    let launched = format!("{COMPLETE} muster-launch");

    instance.answer_at(0, LEFT).await;
    assert!(!instance.take_answers().contains(&launched), "it still fetches k3s");

    instance.answer_at(1, Answers { has_arrived: true, ..LEFT }).await;
    assert!(instance.take_answers().contains(&launched));
}

const AZURE_GROUP: &str = "/subscriptions/s/resourceGroups/My-Group/providers/Microsoft.Compute";

fn azure_instance(resource: &str) -> String {
    let compute = json!({
        "subscriptionId": "s", "resourceGroupName": "My-Group", "vmScaleSetName": "Web", "name": "Web_3",
        "resourceId": format!("{AZURE_GROUP}/{resource}"),
    });
    json!({ "compute": compute }).to_string()
}

#[tokio::test]
async fn azure_gets_approval_only_for_the_termination_of_this_machine_alone() {
    let server = Server::start(None, |seen| {
        assert_eq!(seen.header("metadata"), Some("true"));
        if seen.path.starts_with("/metadata/instance") {
            return reply(200, azure_instance("virtualMachineScaleSets/Web/virtualMachines/3"));
        }
        let event = |id: &str, kind: &str, machines: &[&str]| {
            json!({ "EventId": id, "EventType": kind, "EventStatus": "Scheduled", "Resources": machines })
        };
        let events = [
            event("another", "Terminate", &["Web_30"]),
            event("shared", "Terminate", &["Web_3", "Web_4"]),
            event("reboot", "Reboot", &["Web_3"]),
            event("own", "Terminate", &["Web_3"]),
        ];
        reply(200, json!({ "Events": events }).to_string())
    })
    .await;
    let mut cloud = cloud(settings(CloudKind::Azure, InstanceFilter::Metadata, &server));

    for answers in [LEAVING, LEFT] {
        assert_eq!(answer_group_at(&mut cloud, answers, Instant::now()).await.failure, None);
    }
    let seen = lock(&server.seen);
    let approvals = Vec::from_iter(seen.iter().filter(|one| one.method == "POST").map(|one| &*one.body));
    assert_eq!(approvals, [r#"{"StartRequests":[{"EventId":"own"}]}"#]);
}

#[tokio::test]
async fn azure_finds_a_flexible_scale_set_and_all_scale_sets_with_a_tag() {
    let server = Server::start(None, |seen| {
        let interface = |name: &str, address: &str| {
            json!({ "properties": {
                "virtualMachine": { "id": format!("{AZURE_GROUP}/virtualMachines/{name}") },
                "ipConfigurations": [{ "properties": { "privateIPAddress": address } }],
            } })
        };
        match &seen.path {
            path if path.starts_with("/metadata/instance") => {
                reply(200, azure_instance("virtualMachines/Web_3"))
            }
            path if path.starts_with("/metadata/") => reply(200, r#"{"access_token":"t"}"#),
            path if path.contains("Microsoft.Network/networkInterfaces") => {
                let cards = [interface("web_0a1b2c3d", "10.0.0.2"), interface("Web_old_0a1b2c3d", "10.0.0.3")];
                reply(200, json!({ "value": cards }).to_string())
            }
            path if path.contains("virtualMachineScaleSets?") => {
                let set = |name: &str, mode: &str, cluster: &str| {
                    json!({ "name": name, "tags": { "cluster": cluster }, "properties": { "orchestrationMode": mode } })
                };
                let sets = [set("Web", "Flexible", "a"), set("jobs", "Uniform", "a"), set("x", "Uniform", "b")];
                reply(200, json!({ "value": sets }).to_string())
            }
            path if path.contains("/jobs/networkInterfaces") => {
                reply(200, json!({ "value": [interface("0", "10.0.0.4")] }).to_string())
            }
            _ => reply(404, ""),
        }
    })
    .await;

    let found = lookup(&mut cloud(settings(CloudKind::Azure, InstanceFilter::Group, &server))).await.unwrap();
    assert_eq!(addresses(&found), "10.0.0.2");

    let found = lookup(&mut cloud(settings(CloudKind::Azure, tag("cluster", "a"), &server))).await.unwrap();
    assert_eq!(addresses(&found), "10.0.0.2 10.0.0.4");
}

#[tokio::test]
async fn google_and_azure_name_a_machines_group_in_their_metadata() {
    const MANAGER: &str = "projects/1/zones/us-a/instanceGroupManagers/web";
    let server = Server::start(None, |seen| {
        let google = |body: &str| header("Metadata-Flavor", "Google", body);
        match seen.path.split('?').next().unwrap() {
            "/computeMetadata/v1/project/project-id" => google("shop"),
            "/computeMetadata/v1/instance/" => google(
                &json!({"name": "web-x1", "zone": "us-a", "attributes": {"created-by": MANAGER}}).to_string(),
            ),
            _ => reply(200, azure_instance("virtualMachineScaleSets/Web/virtualMachines/3")),
        }
    })
    .await;

    for (kind, name) in [(CloudKind::Gcp, MANAGER), (CloudKind::Azure, "my-group/web")] {
        let mut cloud = cloud(settings(kind, InstanceFilter::Metadata, &server));
        cloud.read_provider_id().await.unwrap();

        let seen = answer_group_at(&mut cloud, Answers::default(), Instant::now()).await;
        assert_eq!(seen.id, Some(identify_group(name)));
    }
}

#[tokio::test]
async fn each_cloud_has_its_own_form_of_provider_id() {
    let server = Server::start(None, |seen| {
        let google = |body: &str| header("Metadata-Flavor", "Google", body);
        match seen.path.split('?').next().unwrap() {
            "/computeMetadata/v1/project/project-id" => google("shop"),
            "/computeMetadata/v1/instance/" => google(r#"{"name":"web-x1","zone":"projects/1/zones/us-a"}"#),
            "/metadata/instance" => {
                reply(200, azure_instance("virtualMachineScaleSets/Web/virtualMachines/3"))
            }
            "/hetzner/v1/metadata/instance-id" => reply(200, "42\n"),
            "/openstack/latest/meta_data.json" => reply(200, r#"{"uuid":"0a-1b"}"#),
            "/metadata/v1.json" => reply(200, r#"{"droplet_id":7}"#),
            _ => imds(seen, "token").unwrap(),
        }
    })
    .await;
    let portal = Server::start(None, |_| reply(200, "<html>Please log in</html>")).await;
    let azure = "azure:///subscriptions/s/resourceGroups/my-group/providers/Microsoft.Compute/\
                 virtualMachineScaleSets/Web/virtualMachines/3";

    for (kind, wanted) in [
        (CloudKind::Aws, "aws:///eu-west-1b/i-1"),
        (CloudKind::Gcp, "gce://shop/us-a/web-x1"),
        (CloudKind::Azure, azure),
        (CloudKind::Hetzner, "hcloud://42"),
        (CloudKind::OpenStack, "openstack:///0a-1b"),
        (CloudKind::DigitalOcean, "digitalocean://7"),
    ] {
        assert_eq!(
            cloud(settings(kind, InstanceFilter::Metadata, &server)).read_provider_id().await.unwrap(),
            wanted
        );
        assert!(cloud(settings(kind, InstanceFilter::Metadata, &portal)).read_provider_id().await.is_err());
    }
}

/// Makes every call to AWS. `tests/clouds/check-aws` is the server, and checks the requests.
#[tokio::test]
#[ignore = "needs moto: tests/run --only store"]
async fn aws_calls_work_against_moto() {
    let url = Some(std::env::var("MUSTER_MOTO_URL").unwrap());
    let connect = |find: InstanceFilter| {
        cloud(CloudSettings {
            kind: CloudKind::Aws,
            find,
            endpoint: url.clone(),
            metadata: url.clone(),
            region: None,
            token_file: None,
            credential: None,
        })
    };
    let both_groups = lookup(&mut connect(tag("muster-cluster", "lab"))).await.unwrap();
    assert_eq!(both_groups.addresses.len(), 5);

    let mut cloud = connect(InstanceFilter::Group);
    let own_group = lookup(&mut cloud).await.unwrap();
    assert_eq!(own_group.addresses.len(), 3);
    assert_eq!(own_group.facts.group_max, Some(6));

    let api = cloud.api.clone().unwrap();
    let provider_id = cloud.read_provider_id().await.unwrap();
    let instance = provider_id.rsplit('/').next().unwrap();
    assert_eq!(cloud.provider.is_gone(&api, instance).await, Ok(false));

    // The server ends the instance as soon as it is in service.
    for answers in [COMING, ARRIVED, LEAVING, LEFT] {
        let seen = answer_group_at(&mut cloud, answers, Instant::now()).await;
        assert_eq!(seen.failure, None);
        assert_eq!(seen.is_held_by_launch_hook, answers == COMING);
        assert_eq!(seen.is_held_by_termination_hook, answers.is_ending);
    }
    assert_eq!(cloud.provider.is_gone(&api, instance).await, Ok(true));
}

#[test]
fn an_event_of_azure_that_is_found_late_leaves_less_time() {
    let count_seconds = |kind: &str, now| {
        let event = json!({ "EventType": kind, "NotBefore": "Thu, 01 Jan 1970 00:10:00 GMT" });
        crate::cloud::azure::count_time_left(&event, now).map(|left| left.as_secs())
    };

    assert_eq!([0, 560, 700].map(|now| count_seconds("Terminate", now)), [300, 40, 0].map(Some));
    assert_eq!(count_seconds("Preempt", 0), Some(30));
    assert_eq!(count_seconds("Freeze", 0), None);
}
