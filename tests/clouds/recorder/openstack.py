"""Keystone and Nova."""
import openstack

from .server import SERVER, Reply

NOVA = f"{SERVER}/nova/v2.1"
METADATA = "/openstack/latest/meta_data.json"
CATALOG = [{"type": "compute", "endpoints": [{"interface": "public", "region": "r", "region_id": "r", "url": NOVA}]}]
VERSION = {
    "id": "v2.1",
    "status": "CURRENT",
    "min_version": "2.1",
    "version": "2.95",
    "links": [{"rel": "self", "href": NOVA}],
}


def server(n):
    addresses = {"net": [{"addr": f"10.0.0.{n}", "OS-EXT-IPS:type": "fixed"}]}
    return {"id": str(n), "status": "ACTIVE", "metadata": {"muster-cluster": "lab"}, "addresses": addresses}


def answer(request):
    if request.path == "/v3/auth/tokens":
        token = {"expires_at": "2999-01-01T00:00:00Z", "methods": ["application_credential"], "catalog": CATALOG}
        return Reply({"token": token}, 201, {"x-subject-token": "access"})
    if request.path == "/nova/v2.1":
        return Reply({"version": VERSION})
    if request.path == "/nova/v2.1/servers/1":
        return Reply({"server": server(1)})
    if request.path == METADATA:
        return Reply({"uuid": "1", "availability_zone": "nova"})
    if request.path == "/nova/v2.1/servers/detail":
        more = [{"rel": "next", "href": f"{NOVA}/servers/detail?limit=500&marker=1"}]
        pages = {None: {"servers": [server(1)], "servers_links": more}, "1": {"servers": [server(2)]}}
        return Reply(pages.get(request.parameters.get("marker"), {"servers": []}))


def record(recorder):
    with recorder.recording("openstack", answer, "openstacksdk", "keystoneauth1"):
        compute = openstack.connect(
            auth_url=f"{recorder.url}/v3",
            auth_type="v3applicationcredential",
            application_credential_id="id",
            application_credential_secret="secret",
            region_name="r",
        ).compute
        assert [one.addresses["net"][0]["addr"] for one in compute.servers(limit=500)] == ["10.0.0.1", "10.0.0.2"]
        assert compute.get_server("1").status == "ACTIVE"

        recorder.add_unrecorded("kubernetes/cloud-provider-openstack", METADATA)
