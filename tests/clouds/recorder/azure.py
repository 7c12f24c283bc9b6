"""Azure's managed identity, Resource Manager, Key Vault and Blob Storage."""
from azure.identity import ManagedIdentityCredential
from azure.keyvault.secrets import ApiVersion, SecretClient
from azure.mgmt.compute import ComputeManagementClient
from azure.mgmt.monitor import MonitorManagementClient
from azure.mgmt.network import NetworkManagementClient
from azure.storage.blob import BlobClient

from .server import PROGRAM, SERVER, TOKEN, Reply

PROVIDERS = "/subscriptions/s/resourceGroups/g/providers"
SINGLE = f"{PROVIDERS}/Microsoft.Compute/virtualMachines/single"
SCALE_SETS = f"{PROVIDERS}/Microsoft.Compute/virtualMachineScaleSets"
MEMBER = f"{SCALE_SETS}/web/virtualMachines/1"
TAGS = {"muster-cluster": "lab"}
EVENTS = "/metadata/scheduledevents?api-version=2020-07-01"
CHALLENGE = 'Bearer authorization="https://login.microsoftonline.com/t", resource="https://vault.azure.net"'


def card(machine, address):
    addresses = [{"properties": {"privateIPAddress": address}}]
    return {"tags": TAGS, "properties": {"virtualMachine": {"id": machine}, "ipConfigurations": addresses}}


AUTOSCALE = {"targetResourceUri": f"{SCALE_SETS}/web", "profiles": [{"capacity": {"maximum": "9"}}]}
ANSWERS = {
    "/metadata/identity/oauth2/token": {"access_token": "access", "expires_in": "86399", "token_type": "Bearer"},
    "/metadata/instance": {
        "compute": {
            "subscriptionId": "s",
            "resourceGroupName": "g",
            "vmScaleSetName": "web",
            "name": "web_1",
            "resourceId": MEMBER,
            "vmId": "one",
        }
    },
    "/metadata/scheduledevents": {
        "Events": [{"EventId": "e", "EventType": "Terminate", "EventStatus": "Scheduled", "Resources": ["web_1"]}]
    },
    f"{PROVIDERS}/Microsoft.Insights/autoscalesettings": {"value": [{"properties": AUTOSCALE}]},
    f"{PROVIDERS}/Microsoft.Network/networkInterfaces": {"value": [card(SINGLE, "10.0.0.3")]},
    SCALE_SETS: {"value": [{"name": "web", "tags": TAGS, "properties": {"orchestrationMode": "Uniform"}}]},
    f"{SCALE_SETS}/web/networkInterfaces": {
        "value": [card(MEMBER, "10.0.0.1")],
        "nextLink": f"{SERVER}/more?api-version=2018-10-01&$skiptoken=a%2Fb",
    },
    "/more": {"value": [card(f"{SCALE_SETS}/web/virtualMachines/2", "10.0.0.2")]},
    MEMBER: {"properties": {"vmId": "one"}},
    SINGLE: {"properties": {"vmId": "three"}},
}


def answer(request):
    if request.path.startswith("/secrets/"):
        if "authorization" not in request.headers:
            return Reply("", 401, {"www-authenticate": CHALLENGE})
        return Reply({"value": TOKEN, "id": "https://vault.vault.azure.net/secrets/muster-token/1"})
    if request.path.endswith("/programs/muster"):
        whole = f"bytes 0-{len(PROGRAM) - 1}/{len(PROGRAM)}"
        return Reply(PROGRAM, headers={"content-range": whole, "x-ms-blob-type": "BlockBlob"})
    path = request.path.replace("/resourcegroups/", "/resourceGroups/")
    return path in ANSWERS and Reply(ANSWERS[path])


def addresses(cards):
    return [card.ip_configurations[0].private_ip_address for card in cards if card.virtual_machine.id]


def call_resource_manager(connect):
    cards = connect(NetworkManagementClient).network_interfaces
    assert addresses(cards.list("g")) == ["10.0.0.3"]
    assert addresses(cards.list_virtual_machine_scale_set_network_interfaces("g", "web")) == ["10.0.0.1", "10.0.0.2"]

    compute = connect(ComputeManagementClient)
    assert [one.orchestration_mode for one in compute.virtual_machine_scale_sets.list("g")] == ["Uniform"]
    assert compute.virtual_machine_scale_set_vms.get("g", "web", "1").vm_id == "one"
    assert compute.virtual_machines.get("g", "single").vm_id == "three"

    [setting] = connect(MonitorManagementClient).autoscale_settings.list_by_resource_group("g")
    assert setting.profiles[0].capacity.maximum == "9"


def record(recorder):
    tls = {"connection_verify": recorder.certificate}

    packages = "azure-identity", "azure-mgmt-compute", "azure-mgmt-monitor", "azure-mgmt-network"
    with recorder.recording("azure", answer, *packages):
        identity = ManagedIdentityCredential()
        call_resource_manager(lambda client: client(identity, "s", base_url=recorder.tls_url, **tls))
        identity.get_token("https://storage.azure.com/.default")

        headers = {"metadata": "true"}
        recorder.add_unrecorded("Azure/azure-rest-api-specs", "/metadata/instance?api-version=2021-02-01", headers)
        source = "MicrosoftDocs/azure-compute-docs"
        recorder.add_unrecorded(source, EVENTS, headers)
        recorder.add_unrecorded(source, EVENTS, headers, "POST", '{"StartRequests": [{"EventId": "e"}]}')

    # The clients get the script's versions of the APIs. BlobClient refuses one that it does not support.
    assert "7.4" in [version.value for version in ApiVersion]
    packages = "azure-identity", "azure-keyvault-secrets", "azure-storage-blob"
    with recorder.recording("azure-first-boot", answer, *packages):
        identity = ManagedIdentityCredential()
        vault = SecretClient(recorder.tls_url, identity, api_version="7.4", verify_challenge_resource=False, **tls)
        assert vault.get_secret("muster-token").value == TOKEN

        blob = BlobClient(recorder.tls_url, "programs", "muster", credential=identity, api_version="2021-08-06", **tls)
        assert blob.download_blob().readall().decode() == PROGRAM
