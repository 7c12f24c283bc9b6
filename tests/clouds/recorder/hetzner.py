"""Hetzner Cloud's servers."""
from hcloud import Client

from .server import Reply

METADATA = {"/hetzner/v1/metadata/availability-zone": "fsn1-dc14", "/hetzner/v1/metadata/instance-id": "1"}


def server(n):
    card = {"network": 1, "ip": f"10.0.0.{n}", "alias_ips": [], "mac_address": ""}
    return {"id": n, "status": "running", "private_net": [card]}


def answer(request):
    if request.path == "/v1/servers":
        page = int(request.parameters["page"])
        pagination = {"page": page, "per_page": 50, "next_page": 2 if page == 1 else None}
        return Reply({"servers": [server(page)], "meta": {"pagination": pagination}})
    if request.path == "/v1/servers/1":
        return Reply({"server": server(1)})
    return request.path in METADATA and Reply(METADATA[request.path])


def record(recorder):
    with recorder.recording("hetzner", answer, "hcloud"):
        url = f"{recorder.url}/v1"
        servers = Client("secret", api_endpoint=url, api_endpoint_hetzner=url).servers
        found = servers.get_all(label_selector="muster-cluster==lab")
        assert [one.private_net[0].ip for one in found] == ["10.0.0.1", "10.0.0.2"]
        assert servers.get_by_id(1).status == "running"

        for path in METADATA:
            recorder.add_unrecorded("hetznercloud/hcloud-go", path)
