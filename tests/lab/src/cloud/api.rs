//! The responses of the mock. It knows a caller by its address, and checks no signature.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::json;

use super::{Account, HOOK_TIMEOUT, Instance, Lifecycle, SECOND_STACK};
use crate::bucket::{Answer, KEY_ID, Request, SECRET, answer, error, forged, plain};

const LAUNCH_HOOK: &str = "muster-launch";
const TERMINATION_HOOK: &str = "muster-terminate";
/// The hook of a tool that completes it at once.
const FOREIGN_HOOK: &str = "save-logs";

/// The parameters of a call.
struct Form(BTreeMap<String, String>);

impl Form {
    fn parse(body: &[u8]) -> Self {
        let text = String::from_utf8_lossy(body);
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        Self(pairs.map(|(name, value)| (plain(name), plain(value))).collect())
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn list(&self, prefix: &str) -> Vec<&str> {
        self.0.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, value)| value.as_str()).collect()
    }
}

pub(super) fn respond(
    account: &mut Account,
    from: IpAddr,
    request: &Request,
    is_inconsistent: bool,
) -> Answer {
    let address = from.to_string();
    let Some(number) = account.instances.iter().rposition(|instance| instance.address == address) else {
        return error(403, "AuthFailure");
    };
    let caller = &account.instances[number];
    if let Some(path) = request.path.strip_prefix("/latest/") {
        return read_metadata(caller, path).map_or_else(|| answer(404, ""), |text| answer(200, text));
    }

    let form = Form::parse(&request.body);
    let service = if form.get("Version") == "2016-11-15" { "ec2" } else { "autoscaling" };
    if let Some(code) = forged(request, service) {
        account
            .violations
            .push(format!("{address} called {:?} with a wrong signature: {code}", form.get("Action")));
        return error(403, code);
    }

    match form.get("Action") {
        "DescribeInstances" => describe_instances(account, caller, &form, is_inconsistent),
        "DescribeAutoScalingInstances" => describe_membership(caller),
        "DescribeLifecycleHooks" => describe_hooks(account),
        "CompleteLifecycleAction" | "RecordLifecycleActionHeartbeat" => answer_hook(account, number, &form),
        action => {
            account.violations.push(format!("{address} called {action:?}, which the mock does not have"));
            error(400, "InvalidAction")
        }
    }
}

fn read_metadata(caller: &Instance, path: &str) -> Option<String> {
    let target_state = match caller.state {
        Lifecycle::Warming | Lifecycle::Warm => "Warmed:Running",
        Lifecycle::Pending | Lifecycle::InService | Lifecycle::Stopped => "InService",
        Lifecycle::Held | Lifecycle::ShuttingDown | Lifecycle::Terminated => "Terminated",
    };
    Some(match path {
        "api/token" => "a-token-for-the-metadata".to_owned(),
        "dynamic/instance-identity/document" => {
            json!({ "accountId": "1", "instanceId": caller.id, "region": "eu-lab-1", "availabilityZone": caller.zone })
                .to_string()
        }
        "meta-data/iam/security-credentials/" => "muster".to_owned(),
        "meta-data/iam/security-credentials/muster" => {
            json!({ "AccessKeyId": KEY_ID, "SecretAccessKey": SECRET, "Token": "a-session" }).to_string()
        }
        "meta-data/autoscaling/target-lifecycle-state" => target_state.to_owned(),
        "meta-data/spot/instance-action" => {
            let left = 120 - i64::try_from(caller.spot_notice?.elapsed().as_secs()).ok()?;
            let time = muster_sys::edge::clock::utc(muster_sys::edge::clock::wall_seconds() + left);
            json!({ "action": "terminate", "time": time }).to_string()
        }
        _ => return None,
    })
}

fn element(name: &str, content: impl std::fmt::Display) -> String {
    format!("<{name}>{content}</{name}>")
}

/// An inconsistent answer misses every second instance.
fn describe_instances(account: &Account, caller: &Instance, form: &Form, is_inconsistent: bool) -> Answer {
    let known = account.instances.iter().step_by(if is_inconsistent { 2 } else { 1 });
    let is_second = |instance: &Instance| instance.group == SECOND_STACK;

    let ids = form.list("InstanceId.");
    if ids.iter().any(|id| known.clone().all(|instance| instance.id != *id)) {
        return error(400, "InvalidInstanceID.NotFound");
    }

    let values = form.list("Filter.1.Value.");
    let matches = |instance: &&Instance| match form.get("Filter.1.Name") {
        "tag:muster-cluster" => values == ["lab"] && is_second(instance) == is_second(caller),
        "instance-id" => values.contains(&instance.id.as_str()),
        _ => ids.contains(&instance.id.as_str()),
    };
    let skipped: usize = form.get("NextToken").parse().unwrap_or_default();
    let page_size: usize = form.get("MaxResults").parse().unwrap_or(1_000);
    let mut found = known.filter(matches).skip(skipped);

    let page: String = found.by_ref().take(page_size).map(render_reservation).collect();
    let next = found.next().map(|_| element("nextToken", skipped + page_size)).unwrap_or_default();
    answer(200, element("DescribeInstancesResponse", element("reservationSet", page) + &next))
}

fn render_reservation(instance: &Instance) -> String {
    let state = match instance.state {
        Lifecycle::Terminated => "terminated",
        Lifecycle::ShuttingDown => "shutting-down",
        Lifecycle::Stopped => "stopped",
        _ => "running",
    };
    let mut fields = element("instanceId", &instance.id) + &element("instanceState", element("name", state));
    if instance.state != Lifecycle::Terminated {
        fields += &element("privateIpAddress", &instance.address);
    }
    element("item", element("instancesSet", element("item", fields)))
}

fn describe_membership(caller: &Instance) -> Answer {
    let state = match caller.state {
        Lifecycle::Warming => "Warmed:Pending:Wait",
        Lifecycle::Warm => "Warmed:Running",
        Lifecycle::Pending => "Pending:Wait",
        Lifecycle::InService | Lifecycle::Stopped => "InService",
        Lifecycle::Held => "Terminating:Wait",
        Lifecycle::ShuttingDown => "Terminating:Proceed",
        Lifecycle::Terminated => "Terminated",
    };
    let fields = element("AutoScalingGroupName", caller.group) + &element("LifecycleState", state);
    answer(200, element("AutoScalingInstances", element("member", fields)))
}

fn describe_hooks(account: &Account) -> Answer {
    let render = |name: &str, transition: &str| {
        let fields = [
            element("LifecycleHookName", name),
            element("LifecycleTransition", format!("autoscaling:EC2_INSTANCE_{transition}")),
            element("HeartbeatTimeout", HOOK_TIMEOUT.as_secs()),
        ];
        element("member", fields.concat())
    };

    let mut hooks = render(FOREIGN_HOOK, "TERMINATING");
    if account.has_hooks {
        hooks += &render(LAUNCH_HOOK, "LAUNCHING");
        hooks += &render(TERMINATION_HOOK, "TERMINATING");
    }
    answer(200, element("LifecycleHooks", hooks))
}

fn answer_hook(account: &mut Account, number: usize, form: &Form) -> Answer {
    let Instance { id, group, state, .. } = account.instances[number].clone();
    let hook = form.get("LifecycleHookName");
    if hook == FOREIGN_HOOK || form.get("InstanceId") != id || form.get("AutoScalingGroupName") != group {
        account.violations.push(format!("{id} answered a hook that is not its own: {:?}", form.0));
    }

    let waiting_hook = if state == Lifecycle::Held { TERMINATION_HOOK } else { LAUNCH_HOOK };
    match state.after_hook() {
        Some(next) if hook == waiting_hook => {
            let is_completed = form.get("Action") == "CompleteLifecycleAction";
            account.set_state(number, if is_completed { next } else { state });
            answer(200, "<Response/>")
        }
        _ => {
            let message =
                element("Message", format!("No active Lifecycle Action found with instance ID {id}"));
            answer(400, element("Error", element("Code", "ValidationError") + &message))
        }
    }
}
