"""EC2 and Auto Scaling with boto3. The first boot with the command `aws`."""
import contextlib
import subprocess
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

from .server import PROGRAM, TOKEN, Reply
from .signature import check_signature

REGION = "eu-west-1"
SECRET = "secret"
SCRIPTS = Path(__file__).parents[3] / "agent/client/src/cli/user_data/scripts"
METADATA = {
    "api/token": "session",
    "dynamic/instance-identity/document": {
        "accountId": "1",
        "availabilityZone": f"{REGION}a",
        "instanceId": "i-1",
        "region": REGION,
    },
    "meta-data/autoscaling/target-lifecycle-state": "InService",
    "meta-data/iam/security-credentials/": "role",
    "meta-data/iam/security-credentials/role": {
        "Code": "Success",
        "AccessKeyId": "AKID",
        "SecretAccessKey": SECRET,
        "Token": "temporary",
        "Expiration": "2999-01-01T00:00:00Z",
    },
    "meta-data/placement/region": REGION,
    "meta-data/services/domain": "amazonaws.com",
    "meta-data/spot/instance-action": {"action": "stop", "time": "2999-01-01T00:00:00Z"},
}
MANUAL = "awsdocs/amazon-ec2-user-guide"
SESSION = {"x-aws-ec2-metadata-token": "session"}
MEMBER = "<member><InstanceId>i-%d</InstanceId><AvailabilityZone>eu-west-1a</AvailabilityZone></member>"
AUTO_SCALING = {
    "DescribeAutoScalingInstances": "<AutoScalingInstances><member><AutoScalingGroupName>web</AutoScalingGroupName>"
    "<LifecycleState>Pending:Wait</LifecycleState></member></AutoScalingInstances>",
    "DescribeAutoScalingGroups": "<AutoScalingGroups><member><MaxSize>9</MaxSize>"
    f"<Instances>{MEMBER % 1}{MEMBER % 2}</Instances></member></AutoScalingGroups>",
    "DescribeLifecycleHooks": "<LifecycleHooks><member><LifecycleHookName>muster-launch</LifecycleHookName>"
    "<LifecycleTransition>autoscaling:EC2_INSTANCE_LAUNCHING</LifecycleTransition>"
    "<HeartbeatTimeout>90</HeartbeatTimeout></member></LifecycleHooks>",
    "RecordLifecycleActionHeartbeat": "",
    "CompleteLifecycleAction": "",
}


def list_instances(numbers, more=""):
    items = "".join(
        f"<item><instanceId>i-{n}</instanceId><instanceState><name>running</name></instanceState>"
        f"<privateIpAddress>10.0.0.{n}</privateIpAddress></item>"
        for n in numbers
    )
    reservations = f"<reservationSet><item><instancesSet>{items}</instancesSet></item></reservationSet>"
    return Reply(f"<DescribeInstancesResponse>{reservations}{more}</DescribeInstancesResponse>")


def answer_ec2(form):
    if form.get("Filter.1.Name") == "tag:aws:autoscaling:groupName":
        # As while a zone is down. Muster then asks by IDs.
        return Reply("<Response><Errors><Error><Code>InternalError</Code></Error></Errors></Response>", 500)
    if ids := [value for value in form.values() if value.startswith("i-")]:
        return list_instances(id.removeprefix("i-") for id in ids)
    return list_instances([2]) if "NextToken" in form else list_instances([1], "<nextToken>a/b+c=</nextToken>")


def answer(request):
    if request.path.startswith("/latest/"):
        found = METADATA.get(request.path.removeprefix("/latest/"))
        return Reply(found) if found else Reply("", 404)

    check_signature(SECRET, request.method, request.target, request.headers, request.body)
    if request.path == "/bucket/programs/muster%2B1":
        return Reply(PROGRAM, headers={"etag": '"1"', "last-modified": "Thu, 01 Jan 2026 00:00:00 GMT"})
    if request.headers.get("x-amz-target") == "AmazonSSM.GetParameter":
        return Reply({"Parameter": {"Name": "/muster/token", "Type": "SecureString", "Value": TOKEN}})

    action = request.parameters["Action"]
    if action == "DescribeInstances":
        return answer_ec2(request.parameters)
    return Reply(f"<{action}Response><{action}Result>{AUTO_SCALING[action]}</{action}Result></{action}Response>")


def addresses(pages):
    reservations = [reservation for page in pages for reservation in page["Reservations"]]
    return [instance["PrivateIpAddress"] for one in reservations for instance in one["Instances"]]


def call_ec2(ec2):
    def list_tagged(key, value):
        filters = [{"Name": f"tag:{key}", "Values": [value]}]
        return addresses(ec2.get_paginator("describe_instances").paginate(Filters=filters, MaxResults=200))

    assert list_tagged("muster-cluster", "a b") == ["10.0.0.1", "10.0.0.2"]
    with contextlib.suppress(ClientError):
        list_tagged("aws:autoscaling:groupName", "web")
    assert addresses([ec2.describe_instances(InstanceIds=["i-1", "i-2"])]) == ["10.0.0.1", "10.0.0.2"]
    assert addresses([ec2.describe_instances(InstanceIds=["i-1"])]) == ["10.0.0.1"]


def call_auto_scaling(groups):
    [own] = groups.describe_auto_scaling_instances(InstanceIds=["i-1"])["AutoScalingInstances"]
    [group] = groups.describe_auto_scaling_groups(AutoScalingGroupNames=["web"])["AutoScalingGroups"]
    [hook] = groups.describe_lifecycle_hooks(AutoScalingGroupName="web")["LifecycleHooks"]
    assert (own["LifecycleState"], group["MaxSize"], hook["HeartbeatTimeout"]) == ("Pending:Wait", 9, 90)

    action = {"AutoScalingGroupName": "web", "LifecycleHookName": "muster-launch", "InstanceId": "i-1"}
    groups.record_lifecycle_action_heartbeat(**action)
    groups.complete_lifecycle_action(**action, LifecycleActionResult="CONTINUE")


def boot(command):
    """Runs the functions of the first boot on a machine that has this command, and no other."""
    script = (SCRIPTS / "aws.sh").read_text()
    functions = (SCRIPTS / "functions.sh").read_text().replace("/var/lib/cloud/muster/*.env", "/dev/null")
    machine = f"has() {{ [ $1 = {command} ]; }}; cloud-init() {{ echo {REGION}; }}; secret=/muster/token"
    calls = "download_private s3://bucket/programs/muster+1 && fetch_token"

    output = subprocess.check_output(["bash", "-c", "\n".join([functions, script, machine, calls])], text=True)
    assert output.strip() == PROGRAM + TOKEN, output


def record(recorder):
    with recorder.recording("aws", answer, "boto3", "botocore"):
        config = Config(region_name=REGION, retries={"total_max_attempts": 1})
        call_ec2(boto3.client("ec2", endpoint_url=recorder.url, config=config))
        call_auto_scaling(boto3.client("autoscaling", endpoint_url=recorder.url, config=config))
        for source, path in [
            (MANUAL, "dynamic/instance-identity/document"),
            (MANUAL, "meta-data/services/domain"),
            (MANUAL, "meta-data/spot/instance-action"),
            ("adamchainz/ec2-metadata", "meta-data/autoscaling/target-lifecycle-state"),
        ]:
            recorder.add_unrecorded(source, f"/latest/{path}", SESSION)

    with recorder.recording("aws-first-boot", answer, "awscli"):
        # `answer` checks the signatures of this machine's curl. Its requests are no part of the recording.
        boot("curl")
        recorder.exchanges.clear()

        boot("aws")
        recorder.add_unrecorded(MANUAL, "/latest/meta-data/placement/region", SESSION)
