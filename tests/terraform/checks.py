"""The checks of tests/terraform/run. It ends with `N passed, N failed`."""

import argparse
import base64
import functools
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
import urllib.request
from pathlib import Path

import boto3
from moto import settings as moto_settings
from moto.ec2.models import ec2_backends
from moto.server import ThreadedMotoServer
from moto.ssm.responses import SimpleSystemManagerResponse

from mocked import PLACE, Applies

REGION = "eu-central-1"
CANONICAL = "099720109477"
OWN_IMAGE = "/subscriptions/1/resourceGroups/shop/providers/Microsoft.Compute/images/muster"
CLOUDS = ["aws", "gcp", "azure", "hetzner", "openstack"]
# conda-forge has no usable provider for the others.
VALIDATED = ["aws", "gcp", "azure"]
# moto reports fixed values for these, whatever it was given.
WRONG_IN_MOTO = {
    "aws_autoscaling_group": {"instance_maintenance_policy", "capacity_reservation_specification"},
    "aws_autoscaling_lifecycle_hook": {"notification_target_arn", "role_arn"},
}

# moto does not know which parameter a call is about, and would refuse every policy that names one.
SimpleSystemManagerResponse._determine_resource = lambda call: (
    f"arn:aws:ssm:{call.region}:{call.current_account}:parameter{json.loads(call.body).get('Name')}"
)


def run(*command, cwd=None, env=None):
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    return done.stdout


class Module:
    def __init__(self, source):
        self.directory = Path(tempfile.mkdtemp(dir=work))
        self.load(source)

    def load(self, source):
        shutil.copytree(source, self.directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*", "*.tfstate*", "*.tfvars*"))
        self.tofu("init", f"-plugin-dir={args.plugins}")

    def tofu(self, verb, *options):
        return run("tofu", verb, "-no-color", *options, cwd=self.directory)

    def set(self, **variables):
        (self.directory / "terraform.tfvars.json").write_text(json.dumps(variables))

    def apply(self):
        return self.tofu("apply", "-auto-approve")

    def plan(self):
        self.tofu("plan", "-out=plan")
        changes = json.loads(self.tofu("show", "-json", "plan"))["resource_changes"]
        return [one for one in changes if one["change"]["actions"] not in (["no-op"], ["read"])]


@functools.cache
def load(cloud):
    return Module(f"cloud-init/{cloud}")


def client(service):
    return boto3.client(service, region_name=REGION)


def list_groups():
    return client("autoscaling").describe_auto_scaling_groups()["AutoScalingGroups"]


def list_hooks(group):
    hooks = client("autoscaling").describe_lifecycle_hooks(AutoScalingGroupName=group["AutoScalingGroupName"])
    return sorted(hook["LifecycleHookName"] for hook in hooks["LifecycleHooks"])


def publish_stock_image():
    ec2 = client("ec2")
    name = "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-20990101"
    image = ec2.register_image(Name=name)["ImageId"]
    ec2_backends["123456789012"][REGION].amis[image].owner_id = CANONICAL
    return image


def create_subnets():
    """Two subnets in one zone, of which a load balancer accepts only one."""
    ec2 = client("ec2")
    vpc = ec2.create_vpc(CidrBlock="10.77.0.0/16")["Vpc"]["VpcId"]
    create = lambda cidr: ec2.create_subnet(VpcId=vpc, CidrBlock=cidr, AvailabilityZone=REGION + "a")
    return [create(cidr)["Subnet"]["SubnetId"] for cidr in ["10.77.1.0/24", "10.77.2.0/24"]]


def the_examples_are_valid():
    for cloud in CLOUDS:
        run("tflint", f"--chdir=cloud-init/{cloud}")
    for cloud in VALIDATED:
        load(cloud).tofu("validate")


def google_and_azure_store_backups():
    for cloud in ["gcp", "azure"]:
        place = PLACE[cloud] | {"workers": 1}
        applies = Applies(
            load(cloud),
            cloud,
            place | {"image": OWN_IMAGE, "image_is_current": True},
            place | {"program": args.muster, "settings": '[backup]\nbucket = "own"'},
            place | {"program": args.muster},
        )
        older_image, own_store, state = applies.succeeded()

        assert state.machine("server").settings["backup"] == {"bucket": state.outputs["bucket"] + "/backups", "restore": "latest"}
        for machine in [state.machine("worker"), older_image.machine("server"), own_store.machine("server")]:
            assert "backup" not in machine.settings
        assert older_image.outputs["bucket"] == state.outputs["bucket"]

        if cloud == "azure":
            assert "azurerm_storage_container.backups" in applies.survivors, applies.survivors
        else:
            assert not state.resources["google_storage_bucket.backups"]["force_destroy"]


def the_module_applies_with_only_a_program():
    global module
    token_file = work / "token"
    token_file.touch(0o600)
    token_file.write_text(run(args.muster, "token", "new", env={}))
    worker_token = run(args.muster, "token", "worker", "--token-file", token_file, env={})
    tokens = {"/muster/token": token_file.read_text(), "/muster/worker-token": worker_token}
    for name, value in tokens.items():
        client("ssm").put_parameter(Name=name, Type="SecureString", Value=value)

    publish_stock_image()
    module = Module("cloud-init/aws")
    module.set(program=args.muster, workers=1, destroy_backups=True)
    output = module.apply()

    assert "Warning" not in output, output[-2000:]
    assert [list_hooks(group) for group in list_groups()] == [["muster-launch", "muster-terminate"]] * 2


def nothing_is_open_to_the_world():
    groups = client("ec2").describe_security_groups()["SecurityGroups"]
    sources = {one["CidrIp"] for group in groups for rule in group["IpPermissions"] for one in rule["IpRanges"]}
    assert sources == {"172.31.0.0/16"}, sources
    assert [one["Scheme"] for one in client("elbv2").describe_load_balancers()["LoadBalancers"]] == ["internal"]


def a_second_plan_changes_nothing():
    differences = []
    for resource in module.plan():
        change = resource["change"]
        assert change["actions"] == ["update"], resource
        for key in change["after"].keys() - WRONG_IN_MOTO.get(resource["type"], set()):
            if change["before"][key] != change["after"][key]:
                differences.append((resource["address"], key, change["before"][key], change["after"][key]))
    assert not differences, differences


def describe_machines():
    """Gives the groups' instances the addresses of lab hosts, and returns what each learns from its metadata."""
    machines = []
    for group in sorted(list_groups(), key=lambda group: -group["MinSize"]):
        template = group.get("LaunchTemplate") or group["MixedInstancesPolicy"]["LaunchTemplate"]["LaunchTemplateSpecification"]
        versions = client("ec2").describe_launch_template_versions(LaunchTemplateId=template["LaunchTemplateId"])
        data = versions["LaunchTemplateVersions"][-1]["LaunchTemplateData"]
        profile = client("iam").get_instance_profile(InstanceProfileName=data["IamInstanceProfile"]["Arn"].split("/")[-1])
        role = profile["InstanceProfile"]["Roles"][0]["Arn"]
        keys = client("sts").assume_role(RoleArn=role, RoleSessionName="instance")["Credentials"]

        for instance in group["Instances"]:
            card = ec2_backends["123456789012"][REGION].get_instance(instance["InstanceId"]).nics[0]
            card.private_ip_address = f"10.77.0.{len(machines) + 1}"
            card.private_ip_addresses = [{"Primary": True, "PrivateIpAddress": card.private_ip_address}]
            identity = {"instanceId": instance["InstanceId"], "region": REGION, "availabilityZone": REGION + "a"}
            credentials = {"AccessKeyId": keys["AccessKeyId"], "SecretAccessKey": keys["SecretAccessKey"], "Token": keys["SessionToken"]}
            metadata = {
                "api/token": "a-session",
                "dynamic/instance-identity/document": json.dumps(identity),
                "meta-data/placement/region": REGION,
                "meta-data/iam/security-credentials/": "role",
                "meta-data/iam/security-credentials/role": json.dumps(credentials, indent=2, separators=(",", " : ")),
            }
            machines.append({"user_data": base64.b64decode(data["UserData"]).decode(), "metadata": metadata})
    return machines


def the_rendered_user_data_boots():
    outputs = {name: one["value"] for name, one in json.loads(module.tofu("output", "-json")).items()}
    deployment = {"moto": moto_address, "token": (work / "token").read_text(), "machines": describe_machines(), **outputs}
    (work / "deployment.json").write_text(json.dumps(deployment))
    env = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    env["MUSTER_LAB_DEPLOYMENT"] = str(work / "deployment.json")

    # moto then checks each signature, and the role's policy.
    moto_settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
    try:
        output = run(args.lab, "scenario", "terraform-aws", "--muster", args.muster, "--k3s", args.k3s, env=env)
    finally:
        moto_settings.INITIAL_NO_AUTH_ACTION_COUNT = float("inf")

    assert any(line.startswith("ok ") for line in output.splitlines()), output
    stored = client("s3").list_objects_v2(Bucket=outputs["bucket"], Prefix="backups/").get("Contents", [])
    assert any(one["Size"] > 1000 for one in stored), stored


def the_module_is_destroyed():
    module.tofu("destroy", "-auto-approve")
    assert not list_groups() and not client("s3").list_buckets()["Buckets"]


def a_released_state_keeps_its_machines():
    urllib.request.urlopen(f"http://{moto_address}/moto-api/reset", data=b"")
    group = client("ec2").create_security_group(GroupName="own", Description="own")["GroupId"]
    released = {"image": publish_stock_image(), "subnets": create_subnets(), "security_groups": [group], "founding": "never"}
    old = Module("tests/terraform/released")
    old.set(**released)
    old.apply()

    old.load("cloud-init/aws")
    for more in [{}, {"program": args.muster, "workers": 1}]:
        old.set(**released, **more)
        changes = {one["address"]: one["change"] for one in old.plan()}
        assert not [address for address, change in changes.items() if "delete" in change["actions"]], changes.keys()
        # The released program completes no hook, so nothing may wait for it or replace its machines.
        assert bool(changes["aws_autoscaling_group.muster"]["after"]["instance_refresh"]) == bool(more)
        assert any("lifecycle_hook" in address for address in changes) == bool(more)


CHECKS = [
    the_examples_are_valid,
    google_and_azure_store_backups,
    the_module_applies_with_only_a_program,
    nothing_is_open_to_the_world,
    a_second_plan_changes_nothing,
    the_rendered_user_data_boots,
    the_module_is_destroyed,
    a_released_state_keeps_its_machines,
]

parser = argparse.ArgumentParser()
for option in ["--plugins", "--muster", "--lab", "--k3s"]:
    parser.add_argument(option, required=True, type=os.path.abspath)
parser.add_argument("--skip", action="append", default=[], help="leave out the checks with this word in their name")
args = parser.parse_args()

run("ip", "link", "set", "lo", "up")
logging.getLogger("werkzeug").setLevel(logging.ERROR)
moto = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
moto.start()
moto_address = "%s:%d" % moto.get_host_and_port()
for name in [name for name in os.environ if name.startswith(("AWS_", "TF_"))]:
    del os.environ[name]
os.environ.update(
    AWS_ENDPOINT_URL=f"http://{moto_address}",
    AWS_REGION=REGION,
    AWS_ACCESS_KEY_ID="test",
    AWS_SECRET_ACCESS_KEY="test",
    AWS_EC2_METADATA_DISABLED="true",
    AWS_MAX_ATTEMPTS="2",
    TF_INPUT="0",
    no_proxy="127.0.0.1",
)

chosen = [check for check in CHECKS if not any(word in check.__name__ for word in args.skip)]
failed = 0
with tempfile.TemporaryDirectory() as directory:
    work = Path(directory)
    for check in chosen:
        try:
            check()
            print("ok  ", check.__name__.replace("_", " "))
        except Exception:
            failed += 1
            print("FAIL", check.__name__.replace("_", " "), traceback.format_exc())
print(f"{len(chosen) - failed} passed, {failed} failed")
sys.exit(1 if failed else 0)
