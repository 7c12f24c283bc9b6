"""The checks of tests/terraform/run. It ends with `N passed, N failed, N skipped`."""

import argparse
import base64
import datetime
import functools
import hashlib
import json
import logging
import os
import re
import shutil
import subprocess
import sys
import tempfile
import traceback
import urllib.request
from pathlib import Path

import boto3
import yaml
from moto import settings as moto_settings
from moto.autoscaling.responses import AutoScalingResponse
from moto.core.responses import ActionResult
from moto.ec2.models import ec2_backends
from moto.ec2.models.instance_types import INSTANCE_TYPE_OFFERINGS
from moto.server import ThreadedMotoServer
from moto.ssm.responses import SimpleSystemManagerResponse

from mocked import PLACE, Applies, Machine

REGION = "eu-central-1"
CANONICAL = "099720109477"
OWN_IMAGE = "/subscriptions/1/resourceGroups/shop/providers/Microsoft.Compute/images/muster"
CLOUDS = ["aws", "gcp", "azure", "hetzner", "openstack"]
# New subscriptions cannot order the first B series, or a D series before v4.
AZURE_OPEN_SIZES = r"Standard_(B\w+_v[2-9]|D\w+_v[4-9])"
RELEASE_0_5 = "19546a38"
RELEASE_0_7 = "4b81c0c4"
RELEASE_0_8 = "ef61e902"
SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIB8eHRwbGhkYFxYVFBMSERAPDg0MCwoJCAcGBQQDAgEA me@example.org"
OPTIONAL_INPUTS = {"k3s_version": "v1.36.3", "storage_driver": True, "web_cidrs": ["0.0.0.0/0"], "ssh_keys": [SSH_KEY]}
POOLS = {
    "pools": {"db": {"workers": 1, "type": "m5.large", "spot": False}, "gpu": {"workers": 2, "type": "g4dn.xlarge", "spot": True}},
    "settings": '[pools.db]\n[pools.gpu]\ntaints = ["gpu=true:NoSchedule"]',
}
# What a state of 0.8.0 has with another value. None of these changes replaces a server.
CHANGED_SINCE_0_8 = {
    "google_compute_instance_template": {"metadata"},
    "google_compute_instance_group_manager": {"auto_healing_policies", "update_policy"},
    "azurerm_linux_virtual_machine_scale_set": {"custom_data", "termination_notification"},
    "hcloud_server": {"user_data"},
}
# moto reports fixed values for these, whatever it was given.
WRONG_IN_MOTO = {
    "aws_autoscaling_group": {"instance_maintenance_policy", "capacity_reservation_specification"},
    "aws_autoscaling_lifecycle_hook": {"notification_target_arn", "role_arn"},
}

# moto does not know which parameter a call is about, and would refuse every policy that names one.
SimpleSystemManagerResponse._determine_resource = lambda call: (
    f"arn:aws:ssm:{call.region}:{call.current_account}:parameter{json.loads(call.body).get('Name')}"
)

# As at AWS, a zone lacks the default machine type, and a group reports a launch that it has retried.
offerings = INSTANCE_TYPE_OFFERINGS["availability-zone"][REGION]
offerings[:] = [one for one in offerings if (one["Location"], one["InstanceType"]) != (REGION + "c", "t3.medium")]
AutoScalingResponse.describe_scaling_activities = lambda call: ActionResult(
    {"Activities": [{"ActivityId": "1", "StatusCode": "Failed", "StatusMessage": "no capacity", "Progress": 100, "StartTime": datetime.datetime.now(datetime.UTC)}]}
)
# moto has no refreshes.
AutoScalingResponse.start_instance_refresh = lambda call: ActionResult({"InstanceRefreshId": "1"})


class Skipped(Exception):
    pass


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


def list_mocked_clouds():
    has_hcloud = Path(args.plugins, "registry.opentofu.org/hetznercloud/hcloud").exists()
    return ["gcp", "azure", "hetzner"] if has_hcloud else ["gcp", "azure"]


def export(release, cloud):
    directory = Path(tempfile.mkdtemp(dir=work))
    run("git", "archive", f"--output={directory}/module.tar", release, f"cloud-init/{cloud}")
    shutil.unpack_archive(directory / "module.tar", directory)
    return directory / "cloud-init" / cloud


def reset_aws():
    """Returns the stock image of an empty account."""
    urllib.request.urlopen(f"http://{moto_address}/moto-api/reset", data=b"")
    return publish_stock_image()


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
    """The first zone has two subnets, of which a load balancer accepts only one."""
    ec2 = client("ec2")
    vpc = ec2.create_vpc(CidrBlock="10.77.0.0/16")["Vpc"]["VpcId"]
    create = lambda number, zone: ec2.create_subnet(VpcId=vpc, CidrBlock=f"10.77.{number}.0/24", AvailabilityZone=REGION + zone)
    return [create(number, zone)["Subnet"]["SubnetId"] for number, zone in enumerate("aabc")]


def list_zones(stack):
    """The last letters of each group's zones."""
    subnets = {one["SubnetId"]: one["AvailabilityZone"][-1] for one in client("ec2").describe_subnets()["Subnets"]}
    zones = {one["AutoScalingGroupName"]: {subnets[subnet] for subnet in one["VPCZoneIdentifier"].split(",")} for one in list_groups()}
    return {key: "".join(sorted(zones[name])) for key, name in json.loads(stack.tofu("output", "-json", "groups")).items()}


def the_examples_are_valid():
    for cloud in CLOUDS:
        run("tflint", f"--chdir=cloud-init/{cloud}")
    for cloud in ["aws", *list_mocked_clouds()]:
        load(cloud).tofu("validate")


def google_and_azure_store_backups():
    for cloud in ["gcp", "azure"]:
        place = PLACE[cloud] | {"workers": 1}
        applies = Applies(
            load(cloud),
            cloud,
            place | {"image": OWN_IMAGE},
            place | {"program": args.muster, "settings": '[backup]\nbucket = "own"'},
            place | {"program": args.muster, "restore": "ask"},
            place | {"program": args.muster},
        )
        own_image, own_store, asking, state = applies.succeeded()

        assert asking.machine("server").settings["backup"]["restore"] == "ask"
        for one in [state, own_image]:
            assert one.machine("server").settings["backup"] == {"bucket": state.outputs["bucket"] + "/backups", "restore": "latest"}
        for machine in [state.machine("worker"), own_store.machine("server")]:
            assert "backup" not in machine.settings
        assert own_image.resources.keys() == {address for address in state.resources if ".program" not in address}

        if cloud == "azure":
            assert "azurerm_storage_container.backups" in applies.survivors, applies.survivors
        else:
            assert not state.resources["google_storage_bucket.backups"]["force_destroy"]


def the_modules_of_a_release_need_no_program():
    files, url = work / "release", "https://example.com/v9.9.9"
    files.mkdir()
    for processor in ["amd64", "arm64"]:
        (files / f"muster-9.9.9-linux-{processor}").write_text(processor)
    run("images/packages/modules", files, "9.9.9", url)
    shutil.unpack_archive(files / "muster-9.9.9-terraform.tar.gz", files)

    for cloud in list_mocked_clouds():
        place = PLACE[cloud] | ({"program_url": ""} if cloud == "hetzner" else {})
        (state,) = Applies(Module(files / cloud), cloud, place).succeeded()

        server = state.machine("server")
        script = server.files["/var/lib/cloud/muster/20-terraform.env"]["content"] + '\necho "$download_with $program_url $program_sha256"'
        assert run("sh", "-c", script).split() == ["download", f"{url}/muster-9.9.9-linux-amd64", hashlib.sha256(b"amd64").hexdigest()]
        assert cloud == "hetzner" or server.settings["backup"]["restore"] == "latest"


def check_storage_driver(server, on_host_network):
    """Renders the chart with the module's values. `on_host_network` has the kinds of workload that need the metadata service."""
    objects = server.list_manifests()
    for chart in [one["spec"] for one in objects if one["kind"] == "HelmChart"]:
        if not args.charts:
            return print(f"skipped: the chart {chart['chart']}, it needs --charts")
        source = Path(args.charts, chart["chart"])
        assert yaml.safe_load((source / "Chart.yaml").read_text())["version"].lstrip("v") == chart["version"]
        (work / "values.json").write_text(chart["valuesContent"])
        rendered = run("helm", "template", "storage-driver", source, "--namespace=kube-system", "--no-hooks", f"--values={work}/values.json")
        objects += filter(None, yaml.safe_load_all(rendered))

    (storage_class,) = [one for one in objects if one["kind"] == "StorageClass"]
    (driver,) = [one for one in objects if one["kind"] == "CSIDriver"]
    assert storage_class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true"
    assert (storage_class["provisioner"], storage_class["volumeBindingMode"]) == (driver["metadata"]["name"], "WaitForFirstConsumer")

    pods = {one["kind"]: one["spec"]["template"]["spec"] for one in objects if one["kind"] in ("Deployment", "DaemonSet")}
    assert {kind for kind, pod in pods.items() if pod.get("hostNetwork")} == on_host_network
    if "Deployment" in on_host_network:
        # Only servers have the permissions.
        assert "node-role.kubernetes.io/control-plane" in json.dumps([pods["Deployment"].get(key) for key in ("nodeSelector", "affinity")])

    secrets = {one["metadata"]["name"]: one["stringData"] for one in objects if one["kind"] == "Secret"}
    for variable in [one for pod in pods.values() for container in pod["containers"] for one in container.get("env", [])]:
        if (wanted := variable.get("valueFrom", {}).get("secretKeyRef")) and not wanted.get("optional"):
            assert wanted["key"] in secrets[wanted["name"]]


def check_settings(machine):
    """Lets Muster read the settings, with the files that they name in a directory of the test."""
    directory = Path(tempfile.mkdtemp(dir=work))
    (directory / "conf.d").mkdir()
    files = {path: entry["content"] for path, entry in machine.files.items() if path.startswith("/etc/muster/")}
    for path, content in (files | {"/etc/muster/token": run(args.muster, "token", "new", env={})}).items():
        file = directory / path.removeprefix("/etc/muster/")
        file.touch(0o600)
        # This machine has no such address.
        file.write_text("" if "node-ip" in path else content.replace("/etc/muster", str(directory)))
    run(args.muster, "config", "check", "--config-dir", directory, env={})


def apply_every_input(cloud, **inputs):
    """Applies a second cluster with every input, and then tries to rename it."""
    inputs = OPTIONAL_INPUTS | {"program": args.muster, "name": "shop", "servers": 5, "workers": 2} | inputs
    applies = Applies(load(cloud), cloud, inputs, inputs | {"name": "blog"})
    assert len(applies.states) == 1 and "This change would destroy the cluster" in applies.errors, applies.errors

    (state,) = applies.states
    names = [values[key] for values in state.resources.values() for key in ("name", "account_id", "role_id") if values.get(key)]
    assert not [name for name in names if name in ("muster", "muster-api", "muster-worker", "muster discovery", "musterDiscovery")], names
    assert state.outputs["web_address"]
    assert [state.machine(role).settings["k3s"]["version"] for role in ("server", "worker")] == ["v1.36.3"] * 2
    return state


def google_takes_every_input():
    zones = ["europe-west1-b", "europe-west1-c", "europe-west1-d"]
    state = apply_every_input("gcp", zones=zones)

    sizes = lambda groups: [(one["zone"], one["target_size"]) for one in state.list(f"google_compute_instance_group_manager.{groups}")]
    assert (sizes("muster"), sizes("workers")) == (list(zip(zones, [2, 2, 1])), list(zip(zones, [1, 1])))
    assert state.machine("worker").config["ssh_authorized_keys"] == [SSH_KEY]
    open_ports = [one["allow"][0]["ports"] for one in state.list("google_compute_firewall") if "0.0.0.0/0" in (one["source_ranges"] or [])]
    assert open_ports == [["80", "443"]]
    check_storage_driver(state.machine("server"), {"Deployment", "DaemonSet"})
    check_settings(state.machine("server"))


def azure_takes_every_input():
    state = apply_every_input("azure", public=True, location="West Europe")

    (secret,) = [one for one in state.machine("server").list_manifests() if one["kind"] == "Secret"]
    assert json.loads(secret["stringData"]["cloud-config"])["location"] == "westeurope"
    for scale_set in state.list("azurerm_linux_virtual_machine_scale_set"):
        assert re.fullmatch(AZURE_OPEN_SIZES, scale_set["sku"]), scale_set["sku"]
        assert len(scale_set["boot_diagnostics"]) == 1
        assert scale_set["zones"] == ["1", "2", "3"]
        assert SSH_KEY in [key["public_key"] for key in scale_set["admin_ssh_key"]]
    assert [one["destination_port_ranges"] for one in state.list("azurerm_network_security_rule")] == [["443", "80"]]
    check_storage_driver(state.machine("server"), {"Deployment", "DaemonSet"})
    check_settings(state.machine("server"))


def hetzner_takes_every_input():
    if "hetzner" not in list_mocked_clouds():
        raise Skipped("it needs Hetzner's provider")
    store = {"backup_store": {"bucket": "shop", "endpoint": "https://s3.example.org"}, "backup_key": {"id": "key-id", "secret": "key-secret"}}
    state = apply_every_input("hetzner", ssh_keys=["me"], storage_token="api-token", **store)

    servers = state.list("hcloud_server.muster")
    assert [one["location"] for one in servers] == ["nbg1", "fsn1", "hel1", "nbg1", "fsn1"]
    for one in state.list("hcloud_server"):
        assert Machine(one["user_data"]).files["/etc/muster/conf.d/15-node-ip.toml"]["content"] == f'node-ip = "{one["network"][0]["ip"]}"'
    for secret in ["key-secret", "api-token"]:
        modes = lambda role: [entry.get("permissions") for entry in state.machine(role).files.values() if secret in entry["content"]]
        assert (modes("server"), modes("worker")) == (["0600"], [])
    assert not state.resources["hcloud_load_balancer_network.api"]["enable_public_interface"]
    check_storage_driver(state.machine("server"), {"DaemonSet"})
    check_settings(state.machine("server"))

    first = {"program": args.muster}
    (state,) = Applies(load("hetzner"), "hetzner", first | {"locations": ["hel1", "nbg1"]}).succeeded()
    assert [one["location"] for one in state.list("hcloud_server.muster")] == ["hel1", "nbg1", "hel1"]

    changes = {"server_type": "cx33", "location": "fsn1", "settings": "servers = 3", "protect_servers": False}
    before, after = [one.list("hcloud_server") for one in Applies(load("hetzner"), "hetzner", first, first | changes).succeeded()]
    assert after == [one | {"delete_protection": False, "rebuild_protection": False} for one in before]


def states_of_0_8_keep_their_resources():
    for cloud in list_mocked_clouds():
        inputs = PLACE[cloud] | {"image": OWN_IMAGE} | ({"program_url": ""} if cloud == "hetzner" else {})
        # With a custom image, 0.8.0 refused workers on Azure.
        inputs |= {"program": args.muster} | POOLS if cloud == "azure" else {"workers": 1}
        (old,) = Applies(Module(export(RELEASE_0_8, cloud)), cloud, inputs).succeeded()
        (new,) = Applies(load(cloud), cloud, inputs).succeeded()

        for address, before in old.resources.items():
            changed = {key for key in before if before[key] != new.resources[address][key]}
            # The provider makes up the ID of each terraform_data.
            allowed = {"id"} if address.startswith("terraform_data") else CHANGED_SINCE_0_8.get(address.split(".")[0], set())
            assert changed <= allowed, (address, changed)


def an_azure_stack_of_0_5_keeps_its_server_type():
    # Mock providers keep no state between two versions of a module, and these two files need no provider.
    source = Path(tempfile.mkdtemp(dir=work))
    shutil.copy("cloud-init/azure/variables.tf", source)
    (source / "fixed-inputs.tf").write_text(run("git", "show", f"{RELEASE_0_5}:cloud-init/azure/fixed-inputs.tf"))
    stack = Module(source)
    stack.set(resource_group="shop", location="westeurope", subnet="main", vault="shop", ssh_key=SSH_KEY, program=args.muster)
    stack.apply()

    shutil.copy("cloud-init/azure/fixed-inputs.tf", stack.directory)
    (stack.directory / "permissions.tf").write_text("locals { is_new_stack = false }")
    (stack.directory / "outputs.tf").write_text('output "server_type" { value = local.server_type }')
    stack.apply()
    assert stack.tofu("output", "-raw", "server_type") == "Standard_B2s"


def only_a_new_stack_changes_its_default_storage():
    def list_storage_files(state):
        return [Path(path).name for path in state.machine("server").files if "/server/manifests/" in path]

    for cloud in ["gcp", "azure"]:
        inputs = PLACE[cloud] | {"program": args.muster}
        without_driver = inputs | {"storage_driver": False}
        states = Applies(load(cloud), cloud, inputs, without_driver, without_driver | {"local_path": True}).succeeded()
        skip = "local-storage.yaml.skip"
        assert [list_storage_files(state) for state in states] == [["storage-driver.yaml", skip], [skip], []]


def an_aws_stack_of_0_7_keeps_its_storage():
    reset_aws()
    old = Module(export(RELEASE_0_7, "aws"))
    old.set(program=args.muster)
    old.apply()

    old.load("cloud-init/aws")
    changes = {one["address"]: one["change"] for one in old.plan()}
    assert not [address for address, change in changes.items() if "delete" in change["actions"] or "volumes" in address], changes.keys()
    old.apply()
    assert not [path for path in Machine(describe_machines()[0]["user_data"]).files if "/server/manifests/" in path]


def google_and_azure_create_pools():
    for cloud, kind in [("gcp", "google_compute_instance_template"), ("azure", "azurerm_linux_virtual_machine_scale_set")]:
        inputs = PLACE[cloud] | POOLS | {"program": args.muster}
        applies = Applies(load(cloud), cloud, inputs, inputs | {"settings": "[pools.gpu]"})
        assert len(applies.states) == 1 and "Add the section [pools.db]" in applies.errors, applies.errors

        (state,) = applies.states
        for name, pool in POOLS["pools"].items():
            group, machine = state.resources[f'{kind}.muster["pool-{name}"]'], state.machine(f"pool-{name}")
            check_pool(machine, name)
            assert group.get("machine_type", group.get("sku")) == pool["type"]
            assert bool(group.get("scheduling") or group.get("spot_restore")) == pool["spot"]
        assert sorted(state.outputs["identities"]) == ["server", "worker"]
        assert {"pool-db", "pool-gpu"} <= state.outputs["groups"].keys()
        assert cloud != "gcp" or [one["target_size"] for one in state.list("google_compute_instance_group_manager.pools")] == [1, 2]


def azure_gives_notice_to_all_but_spot_machines():
    (state,) = Applies(load("azure"), "azure", POOLS | {"program": args.muster, "workers": 1}).succeeded()

    notices = {one["name"]: [notice["timeout"] for notice in one["termination_notification"]] for one in state.list("azurerm_linux_virtual_machine_scale_set")}
    assert notices == {"muster": ["PT15M"], "muster-pool-db": ["PT15M"], "muster-pool-gpu": [], "muster-worker": []}, notices


def google_gets_templates_that_fit_the_machine_types():
    expected = {
        "e2-medium": ([], "pd-balanced"),
        "g1-small": ([], "pd-balanced"),
        "n4-standard-2": ([], "hyperdisk-balanced"),
        "g2-standard-4": (["TERMINATE"], "pd-balanced"),
        "a2-highgpu-1g": (["TERMINATE"], "pd-balanced"),
        "g4-standard-48": (["TERMINATE"], "hyperdisk-balanced"),
        "c3-standard-192-metal": (["TERMINATE"], "hyperdisk-balanced"),
    }
    pools = {kind[:2]: {"workers": 1, "type": kind, "spot": False} for kind in expected}
    zones = ["europe-west1-b", "europe-west1-c", "europe-west1-d"]
    inputs = {"program": args.muster, "zones": zones, "pools": pools, "settings": "".join(f"[pools.{name}]\n" for name in pools)}
    (state,) = Applies(load("gcp"), "gcp", inputs).succeeded()

    found = {
        one["machine_type"]: ([rule["on_host_maintenance"] for rule in one["scheduling"]], one["disk"][0]["disk_type"])
        for one in state.list("google_compute_instance_template")
    }
    assert found == expected, found
    assert {one["zone"] for one in state.list("google_compute_instance_group_manager.pools")} == {zones[0]}


def check_pool(machine, name):
    assert machine.files["/etc/muster/conf.d/25-pool.toml"]["content"] == f'pool = "{name}"'
    assert machine.settings["role"] == "agent" and "backup" not in machine.settings
    assert "worker-token" in machine.files["/var/lib/cloud/muster/20-terraform.env"]["content"]


def an_aws_stack_of_0_7_keeps_its_workers_next_to_new_pools():
    reset_aws()
    for name in ["/muster/token", "/muster/worker-token"]:
        client("ssm").put_parameter(Name=name, Type="SecureString", Value="unused")
    old = Module(export(RELEASE_0_7, "aws"))
    old.set(program=args.muster, workers=1)
    old.apply()

    old.load("cloud-init/aws")
    old.set(program=args.muster, workers=1, **POOLS)
    assert not [one["address"] for one in old.plan() if "delete" in one["change"]["actions"]]
    old.apply()

    names = json.loads(old.tofu("output", "-json", "groups"))
    groups = {group["AutoScalingGroupName"]: group for group in list_groups()}
    assert len(groups) == 4 and all(list_hooks(group) == ["muster-launch", "muster-terminate"] for group in groups.values())
    for name, pool in POOLS["pools"].items():
        group = groups[names[f"pool-{name}"]]
        template = group["MixedInstancesPolicy"]["LaunchTemplate"]["LaunchTemplateSpecification"]["LaunchTemplateId"]
        data = client("ec2").describe_launch_template_versions(LaunchTemplateId=template)["LaunchTemplateVersions"][-1]["LaunchTemplateData"]
        assert (group["MinSize"], data["InstanceType"]) == (pool["workers"], pool["type"])
        check_pool(Machine(base64.b64decode(data["UserData"])), name)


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
    assert Machine(describe_machines()[0]["user_data"]).list_manifests()[0]["spec"]["chart"] == "aws-ebs-csi-driver"
    assert [list_hooks(group) for group in list_groups()] == [["muster-launch", "muster-terminate"]] * 2
    assert list_zones(module) == {"server": "ab", "worker": "a"}, list_zones(module)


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


def aws_takes_every_input():
    inputs = OPTIONAL_INPUTS | {"program": args.muster, "workers": 1, "destroy_backups": True}
    module.set(**inputs)
    module.apply()

    groups = client("ec2").describe_security_groups()["SecurityGroups"]
    rules = [rule for group in groups for rule in group["IpPermissions"]]
    list_ports = lambda cidr: sorted(rule["FromPort"] for rule in rules if cidr in [one["CidrIp"] for one in rule["IpRanges"]])
    assert (list_ports("0.0.0.0/0"), list_ports("172.31.0.0/16")) == ([80, 443], [22, 6443])
    listeners = client("elbv2").describe_listeners(LoadBalancerArn=json.loads(module.tofu("output", "-json", "balancer")))["Listeners"]
    servers = max(list_groups(), key=lambda group: group["MinSize"])
    assert sorted(one["DefaultActions"][0]["TargetGroupArn"] for one in listeners) == sorted(servers["TargetGroupARNs"])
    assert sorted(one["Port"] for one in listeners) == [80, 443, 6443]

    server = Machine(describe_machines()[0]["user_data"])
    assert server.config["ssh_authorized_keys"] == [SSH_KEY]
    check_storage_driver(server, {"Deployment"})

    module.set(**inputs, name="shop")
    refusal = subprocess.run(["tofu", "plan", "-no-color", "-refresh=false"], cwd=module.directory, capture_output=True, text=True)
    module.set(**inputs)
    assert refusal.returncode and "This change would destroy the cluster" in refusal.stderr, refusal.stderr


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


def an_aws_group_gets_no_more_zones_than_machines():
    reset_aws()
    stack = Module("cloud-init/aws")
    stack.set(program=args.muster, server_type="m5.large", subnets=create_subnets(), workers=3, **POOLS)
    stack.apply()

    # The third zone lacks the workers' type.
    assert list_zones(stack) == {"server": "abc", "worker": "ab", "pool-db": "a", "pool-gpu": "ab"}, list_zones(stack)


def an_aws_stack_of_0_8_keeps_its_machines_and_their_zones():
    reset_aws()
    source = export(RELEASE_0_8, "aws")
    # New first-boot scripts start a refresh. Nothing else may.
    shutil.copy("cloud-init/aws/user-data.yaml", source)
    old = Module(source)
    pools = {"db": {"workers": 1, "type": "m5.large"}, "web": {"workers": 1, "max_workers": 4, "type": "m5.large"}}
    old.set(program=args.muster, server_type="m5.large", pools=pools, settings="[pools.db]\n[pools.web]")
    old.apply()
    # A refresh has taken one pool to the last zone, and an autoscaler has spread the other.
    for key, zones in {"pool-db": "c", "pool-web": "bc"}.items():
        move_machines(f"muster-{key}", zones)

    old.load("cloud-init/aws")
    changes = {one["address"]: one["change"]["actions"] for one in old.plan()}
    assert not [address for address, actions in changes.items() if "delete" in actions or "launch_template" in address], changes
    old.apply()
    assert list_zones(old) == {"server": "abc", "pool-db": "c", "pool-web": "bc"}, list_zones(old)

    move_machines("muster-pool-db", "")
    old.apply()
    assert list_zones(old)["pool-db"] == "c"


def move_machines(name, zones):
    """Leaves one machine with this name in each zone. The group's own machines only lose the name, or moto would replace them."""
    ec2 = client("ec2")
    for reservation in ec2.describe_instances(Filters=[{"Name": "tag:Name", "Values": [name]}])["Reservations"]:
        ec2.delete_tags(Resources=[one["InstanceId"] for one in reservation["Instances"]], Tags=[{"Key": "Name"}])
    tags = [{"Key": "Name", "Value": name}, {"Key": "muster-cluster", "Value": "muster"}]
    for subnet in ec2.describe_subnets()["Subnets"]:
        if subnet["AvailabilityZone"][-1] in zones:
            ec2.run_instances(MinCount=1, MaxCount=1, SubnetId=subnet["SubnetId"], TagSpecifications=[{"ResourceType": "instance", "Tags": tags}])


def an_aws_stack_of_0_8_with_a_custom_image_gains_backups():
    old = Module(export(RELEASE_0_8, "aws"))
    old.set(image=reset_aws())
    old.apply()

    old.load("cloud-init/aws")
    assert not [one["address"] for one in old.plan() if "delete" in one["change"]["actions"]]
    old.apply()

    server = Machine(describe_machines()[0]["user_data"])
    assert server.settings["backup"]["bucket"] == old.tofu("output", "-raw", "bucket") + "/backups"
    assert server.list_manifests()[0]["spec"]["chart"] == "aws-ebs-csi-driver"
    assert [list_hooks(group) for group in list_groups()] == [["muster-launch", "muster-terminate"]]


CHECKS = [
    the_examples_are_valid,
    google_and_azure_store_backups,
    the_modules_of_a_release_need_no_program,
    google_takes_every_input,
    azure_takes_every_input,
    hetzner_takes_every_input,
    google_and_azure_create_pools,
    azure_gives_notice_to_all_but_spot_machines,
    google_gets_templates_that_fit_the_machine_types,
    states_of_0_8_keep_their_resources,
    an_azure_stack_of_0_5_keeps_its_server_type,
    only_a_new_stack_changes_its_default_storage,
    the_module_applies_with_only_a_program,
    nothing_is_open_to_the_world,
    a_second_plan_changes_nothing,
    aws_takes_every_input,
    the_rendered_user_data_boots,
    the_module_is_destroyed,
    an_aws_group_gets_no_more_zones_than_machines,
    an_aws_stack_of_0_8_keeps_its_machines_and_their_zones,
    an_aws_stack_of_0_8_with_a_custom_image_gains_backups,
    an_aws_stack_of_0_7_keeps_its_storage,
    an_aws_stack_of_0_7_keeps_its_workers_next_to_new_pools,
]

parser = argparse.ArgumentParser()
for option in ["--plugins", "--muster", "--lab", "--k3s"]:
    parser.add_argument(option, required=True, type=os.path.abspath)
parser.add_argument("--charts", type=os.path.abspath, help="a directory with the storage drivers' unpacked charts")
parser.add_argument("--only", action="append", help="run only the checks with this word in their name")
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

is_named = lambda check, words: any(word in check.__name__ for word in words)
chosen = [check for check in CHECKS if is_named(check, args.only or [""]) and not is_named(check, args.skip)]
if not chosen:
    sys.exit("no check has such a name")
failed = skipped = 0
with tempfile.TemporaryDirectory() as directory:
    work = Path(directory)
    for check in chosen:
        try:
            check()
            print("ok  ", check.__name__.replace("_", " "))
        except Skipped as why:
            skipped += 1
            print(f"skipped: {check.__name__.replace('_', ' ')}, {why}")
        except Exception:
            failed += 1
            print("FAIL", check.__name__.replace("_", " "), traceback.format_exc())
print(f"{len(chosen) - failed - skipped} passed, {failed} failed, {skipped} skipped")
sys.exit(1 if failed else 0)
