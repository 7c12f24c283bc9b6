"""Google's metadata server, Compute Engine, Secret Manager and Cloud Storage."""
import base64

from google.auth import compute_engine
from google.auth.compute_engine import _metadata
from google.auth.transport.requests import Request
from google.cloud import storage
from googleapiclient.discovery import build

from .server import PROGRAM, TOKEN, Reply

GROUPS = {place: f"projects/1/{place}/instanceGroupManagers/web" for place in ("zones/z", "regions/r")}
FIELDS = (
    "nextPageToken,items/*/instances(id,name,status,zone,metadata/items,"
    "networkInterfaces(networkIP,ipv6Address,ipv6AccessConfigs/externalIpv6))"
)
ACCOUNT = "instance/service-accounts/default/"


def instance(n, group):
    return {
        "id": str(n),
        "name": f"web-{n}",
        "status": "RUNNING",
        "zone": "https://www.googleapis.com/compute/v1/projects/p/zones/z",
        "metadata": {"items": [{"key": "created-by", "value": group}]},
        "networkInterfaces": [{"networkIP": f"10.0.0.{n}"}],
    }


def answer_as_member_of(group):
    metadata = {
        "instance/": {"id": 1, "name": "web-1", "zone": "projects/1/zones/z", "preempted": "FALSE"},
        "instance/attributes/created-by": group,
        "project/project-id": "p",
        ACCOUNT: {"email": "default", "scopes": []},
        f"{ACCOUNT}token": {"access_token": "access", "expires_in": 3599, "token_type": "Bearer"},
        "universe/universe-domain": "googleapis.com",
    }

    def answer(request):
        if request.path.startswith("/computeMetadata/v1/"):
            found = metadata.get(request.path.removeprefix("/computeMetadata/v1/"))
            return found and Reply(found, headers={"metadata-flavor": "Google"})
        if request.path.endswith("/aggregated/instances"):
            n, more = (2, {}) if "pageToken" in request.parameters else (1, {"nextPageToken": "a/b+c="})
            return Reply({"items": {"zones/z": {"instances": [instance(n, group)]}}, **more})
        if request.path.endswith("/autoscalers"):
            return Reply({"items": [{"target": group, "autoscalingPolicy": {"maxNumReplicas": 9}}]})
        if request.path.endswith("/instances/web-1"):
            return Reply(instance(1, group))
        if request.path.endswith(":access"):
            return Reply({"payload": {"data": base64.b64encode(TOKEN.encode()).decode()}})
        if request.path.endswith("muster"):
            return Reply(PROGRAM)
        if request.path == "/storage/v1/b/bucket":
            return Reply({"name": "bucket"})

    return answer


def connect(service, url):
    return build(service, "v1", credentials=compute_engine.Credentials(), client_options={"api_endpoint": url})


def list_instances(instances, **parameters):
    request = instances.aggregatedList(project="p", maxResults=250, fields=FIELDS, **parameters)
    while request:
        request = instances.aggregatedList_next(request, request.execute())


def read_own_instance():
    assert _metadata.get_project_id(Request()) == "p"
    _metadata.get(Request(), "instance/", recursive=True)
    _metadata.get(Request(), "instance/attributes/created-by")


def record(recorder):
    packages = "google-api-python-client", "google-auth"
    compute = f"{recorder.url}/compute/v1/"

    with recorder.recording("gcp", answer_as_member_of(GROUPS["zones/z"]), *packages):
        read_own_instance()
        api = connect("compute", compute)
        api.autoscalers().list(project="p", zone="z").execute()
        list_instances(api.instances())
        list_instances(api.instances(), filter="labels.muster-cluster=lab")
        api.instances().get(project="p", zone="z", instance="web-1").execute()

    with recorder.recording("gcp-regional", answer_as_member_of(GROUPS["regions/r"]), *packages):
        read_own_instance()
        api = connect("compute", compute)
        api.regionAutoscalers().list(project="p", region="r").execute()
        list_instances(api.instances())

    with recorder.recording("gcp-first-boot", answer_as_member_of(""), *packages, "google-cloud-storage"):
        project = _metadata.get_project_id(Request())
        versions = connect("secretmanager", recorder.url).projects().secrets().versions()
        versions.access(name=f"projects/{project}/secrets/muster-token/versions/latest").execute()

        client = storage.Client(project, compute_engine.Credentials(), client_options={"api_endpoint": recorder.url})
        assert client.bucket("bucket").blob("programs/muster").download_as_text() == PROGRAM
