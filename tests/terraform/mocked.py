"""Applies the modules with OpenTofu's mock providers, which check each value against the real provider's schema."""

import base64
import json
import subprocess
import tomllib
from pathlib import Path

import yaml

# What each cloud's module has always needed, besides the variables in its mock.
PLACE = {"gcp": {"zone": "europe-west1-b"}, "azure": {}, "hetzner": {}}


class Machine:
    """The user-data of one machine."""

    def __init__(self, user_data):
        self.config = yaml.safe_load(user_data)
        self.files = {entry["path"]: entry for entry in self.config["write_files"]}
        self.settings = tomllib.loads(self.files["/etc/muster/conf.d/20-terraform.toml"]["content"])

    def list_manifests(self):
        return list(yaml.safe_load_all(self.files["/var/lib/rancher/k3s/server/manifests/storage-driver.yaml"]["content"]))


class State:
    """What one apply has left."""

    def __init__(self, values):
        self.outputs = {name: one["value"] for name, one in values["outputs"].items()}
        self.resources = {one["address"]: one["values"] for one in values["root_module"]["resources"] if one["mode"] == "managed"}

    def list(self, prefix):
        return [values for address, values in self.resources.items() if address.startswith(prefix)]

    def machine(self, role):
        if template := self.resources.get(f'google_compute_instance_template.muster["{role}"]'):
            return Machine(template["metadata"]["user-data"])
        if scale_set := self.resources.get(f'azurerm_linux_virtual_machine_scale_set.muster["{role}"]'):
            return Machine(base64.b64decode(scale_set["custom_data"]))
        return Machine(self.resources["hcloud_server.muster[0]" if role == "server" else "hcloud_server.workers[0]"]["user_data"])


class Applies:
    """Applies each set of variables over the state of the one before, until one fails. Then destroys everything."""

    def __init__(self, module, cloud, *steps):
        text = Path(f"tests/terraform/mocks/{cloud}.hcl").read_text()
        for number, variables in enumerate(steps):
            lines = "".join(f"{name} = {json.dumps(value)}\n" for name, value in variables.items())
            text += f'run "step{number}" {{\nvariables {{\n{lines}}}\n}}\n'
        (module.directory / "main.tftest.hcl").write_text(text)

        done = subprocess.run(["tofu", "test", "-verbose", "-json"], cwd=module.directory, capture_output=True, text=True)
        events = [json.loads(line) for line in done.stdout.splitlines()]
        passed = {event["@testrun"] for event in events if event.get("test_run", {}).get("status") == "pass"}
        diagnostics = [event["diagnostic"] for event in events if "diagnostic" in event]

        self.states = [State(event["test_state"]["values"]) for event in events if "test_state" in event and event["@testrun"] in passed]
        self.errors = "\n".join(f"{one['summary']}: {one['detail']}" for one in diagnostics if one["severity"] == "error")
        self.survivors = [one["instance"] for event in events for one in event.get("test_cleanup", {}).get("failed_resources", [])]
        self.is_complete = len(self.states) == len(steps)

    def succeeded(self):
        assert self.is_complete, self.errors
        return self.states
