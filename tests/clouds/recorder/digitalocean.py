"""DigitalOcean's droplets."""
from pydo import Client

from .server import SERVER, Reply

TAG = "muster:lab"


def droplet(n, tag=TAG):
    networks = {"v4": [{"ip_address": f"10.0.0.{n}", "type": "private"}]}
    return {"id": n, "status": "active", "tags": [tag], "networks": networks}


def answer(request):
    if request.path == "/metadata/v1.json":
        return Reply({"droplet_id": 1, "region": "fra1"})
    if request.path == "/v2/droplets/1":
        return Reply({"droplet": droplet(1)})
    if request.parameters.get("type") == "gpus":
        return Reply({"droplets": [droplet(3), droplet(4, "another")], "links": {}})
    if request.parameters["page"] == "1":
        return Reply({"droplets": [droplet(1)], "links": {"pages": {"next": f"{SERVER}/v2/droplets?page=2"}}})
    return Reply({"droplets": [droplet(2)], "links": {}})


def record(recorder):
    with recorder.recording("digitalocean", answer, "pydo"):
        droplets = Client("secret", endpoint=recorder.tls_url, connection_verify=recorder.certificate).droplets
        # The SDK's manual forbids `tag_name` together with `type`.
        for page in (1, 2):
            droplets.list(tag_name=TAG, per_page=200, page=page)
        droplets.list(type="gpus", per_page=200, page=1)
        droplets.get(1)

        recorder.add_unrecorded("digitalocean/go-metadata", "/metadata/v1.json")
