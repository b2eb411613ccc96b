"""Who did what, on real nodes. The oracle of the access log is a real nginx in front of them."""

import asyncio
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import aiohttp
import pytest
from region_site import Site, audited, until

from cluster.api.access_log.entries import NAMING_PARAMETERS
from cluster.api.http.endpoint_framework import route_locations
from cluster.api.http.forwarding import RELAY_HEADER
from cluster.vitals import Vitals
from quorate import Client
from quorate.cli import main
from quorate.errors import AccessDenied
from quorate.node import Node, NodeStartError, Settings
from quorate.testing import free_port
from tests.quorate.clients.real_proxies import serving

pytestmark = pytest.mark.real

PRIVATE = "privatetext"
JOB = {"name": "t", "payload": {"text": PRIVATE}}
NGINX = """
daemon off; master_process off; pid nginx.pid;
events {}
http {
  log_format lines escape=json '["$request_id", "$request_method", "$request_uri", "$status",'
    '"$http_authorization", "$upstream_http_location"]';
  access_log nginx.jsonl lines;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
  uwsgi_temp_path tmp; scgi_temp_path tmp;
  map $http_upgrade $upgrades { default upgrade; "" ""; }
  upstream node { server NODE; keepalive 4; }
  server {
    listen 127.0.0.1:PORT;
    location / {
      proxy_pass http://node;
      proxy_http_version 1.1;
      proxy_buffering off;
      proxy_set_header Host $http_host;
      proxy_set_header Upgrade $http_upgrade;
      proxy_set_header Connection $upgrades;
      proxy_set_header X-Forwarded-For $request_id;  # It pairs the lines of the two logs.
    }
  }
}
"""


def lines_of(path: Path) -> list[Any]:
    *complete, _ = path.read_text().split("\n")
    return [*map(json.loads, complete)]


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"}


async def send_requests(session: aiohttp.ClientSession, admin: str, viewer: str) -> None:
    async def send(method: str, path: str, body: Any = None, key: str = admin) -> bytes:
        headers = bearer(key) if key else {}
        async with session.request(method, path, json=body, headers=headers) as response:
            return await response.read()

    for _ in range(40):
        job = "/v1/jobs/" + json.loads(await send("POST", "/v1/jobs", JOB))["id"]
    await send("POST", "/v1/jobs/batch", {"jobs": [JOB, JOB]})
    await send("GET", f"{job}?wait=0.01")
    for path in (f"{job}?wait=60", f"{job}/result?wait=60"):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(send("GET", path), 0.5)
    await asyncio.gather(*(send("POST", "/v1/jobs", JOB) for _ in range(20)))
    for _ in range(3):
        await send("POST", "/v1/broker/records/read", {"names": [PRIVATE]})
    await send("POST", "/v1/jobs", {"name": "t", "priority": PRIVATE})
    await send("POST", f"{job}/messages", {"payload": PRIVATE})
    await send("POST", "/v1/events/paid%2F%C3%A4%22", {"payload": PRIVATE})
    await send("POST", "/v1/cluster/backup")
    await send("POST", "/v1/jobs", JOB, key=viewer)
    await send("POST", "/v1/jobs", JOB, key=f"qrt_abc_{PRIVATE}")
    await send("DELETE", "/v1/jobs")
    await send("HEAD", "/readyz", key="")
    for key in (admin, viewer, ""):
        for path in (
            job,
            "/",
            "/dashboard/job.js",
            "/metrics",
            "/v1/jobs/99999",
            f"/v1/jobs?metadata=user:{PRIVATE}",
            f"/v1/limits/user/{PRIVATE}",
            f"/v1/checkins/nightly/{PRIVATE}",
            f"/v1/answers/{PRIVATE}",
            f"/answer/{PRIVATE}",
            f"/nowhere/{PRIVATE}",
        ):
            await send("GET", path, key=key)
    async with session.get("/v1/stats/stream", headers=bearer(viewer)) as stream:
        await stream.content.readline()
    relayed = bearer(admin) | {RELAY_HEADER: "1"}
    async with session.ws_connect("/v1/workers/stream", headers=relayed):
        pass
    await send("GET", "/livez")


def path_of(line: dict[str, Any]) -> str:
    """Puts the object into the route, and PRIVATE where the line has left a parameter out."""
    return re.sub(r"{(\w+)}", lambda found: line["object"].get(found[1], PRIVATE), line["route"])


@pytest.mark.parametrize("fast_paths", [True, False])
@pytest.mark.parametrize("target", ["leader", "follower"])
async def test_the_log_equals_that_of_nginx(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, fast_paths: bool
) -> None:
    nodes = {
        name: await site.start("eu", access_log_file=tmp_path / name, fast_paths=fast_paths)
        for name in ("leader", "follower")
    }
    await site.require_keys(monkeypatch)
    admin = await site.client.access.create("ann", "admin")
    viewer = await site.client.access.create("bob", "viewer")
    # A follower can name only the keys that it has applied.
    await until(lambda: nodes[target].raft.state.tables.keys.find(viewer.id) is not None)
    port = free_port()
    config = tmp_path / "nginx.conf"
    config.write_text(NGINX.replace("NODE", nodes[target].settings.http).replace("PORT", str(port)))
    with serving(port, "nginx", "-e", "stderr", "-p", tmp_path, "-c", config):
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
            await send_requests(session, admin.key, viewer.key)
        await until(lambda: (tmp_path / "nginx.jsonl").read_text().count("/stream") == 2)
    has_merged = "quorate_submissions_merged 0.0" not in await site.metrics(nodes["leader"])
    assert has_merged == (fast_paths and target == "follower")
    for node in reversed(nodes.values()):
        await node.stop()

    expected = lines_of(tmp_path / "nginx.jsonl")
    own = [line for line in lines_of(tmp_path / target) if "forwarded_for" in line]
    assert Counter(line["forwarded_for"] for line in own) == Counter(row[0] for row in expected)
    assert {line["status"] for line in own} >= {101, 200, 201, 401, 403, 404, 405, 422, 499}
    by_request = {line["forwarded_for"]: line for line in own}
    key_ids = {f"Bearer {each.key}": each.id for each in (admin, viewer)}
    for request_id, method, uri, status, authorization, location in expected:
        line = by_request[request_id]
        assert (line["method"], line["status"]) == (method, int(status)), uri
        assert line["key"] == key_ids.get(authorization), uri
        if status == "405" or uri.startswith("/nowhere"):
            assert line["route"] is None
        else:
            assert path_of(line) == unquote(uri.partition("?")[0])
        assert {*re.findall(r"/(\d+)", location)} <= {*line["object"].values()}
    assert [line["unknown_key"] for line in own if "unknown_key" in line] == ["abc"]
    if target == "follower":
        second_hops = [line for line in lines_of(tmp_path / "leader") if "forwarded_for" in line]
        assert {line["forwarded_by"] for line in second_hops} == {nodes[target].raft.node_id}
    for name in nodes:
        text = (tmp_path / name).read_text()
        assert not re.search(f"{PRIVATE}|qr[tn]_|{admin.key[-20:]}", text)


async def exchange(node: Node, data: bytes, responses: int = 1) -> None:
    host, port = node.settings.http.split(":")
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(data)
    for _ in range(responses):
        await reader.readuntil(b"\r\n\r\n")
    writer.close()


async def test_requests_that_no_proxy_would_pass_on(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await site.start("eu", access_log_file=tmp_path / "log")
    await site.client.submit("t")
    post = b'POST /v1/jobs HTTP/1.1\r\nHost: localhost\r\nContent-Length: 12\r\n\r\n{"name":"t"}'
    await exchange(node, post * 2, responses=2)
    await exchange(node, b"HEAD /livez HTTP/1.1\r\nHost: quorate\r\n\r\n")
    await exchange(node, PRIVATE.encode() + b"\xff\r\n\r\n")
    odd = b"X-Forwarded-For: \xff\r\nX-Quorate-Key: qrt_\xff\r\n\r\n"
    await exchange(node, b"GET /v1/jobs/%ff%0a HTTP/1.1\r\nHost: localhost\r\n" + odd)
    monkeypatch.setattr(Vitals, "note_descriptor", lambda *_: False)
    await exchange(node, post)
    await node.stop()
    lines = [line for line in lines_of(tmp_path / "log") if "cluster" not in str(line["route"])]
    assert [(line["method"], line["route"], line["status"]) for line in lines[-6:]] == [
        ("POST", "/v1/jobs", 201),
        ("POST", "/v1/jobs", 201),
        ("HEAD", "/livez", 200),
        (None, None, 400),
        ("GET", "/v1/jobs/{job_id}", 404),
        ("POST", "/v1/jobs", 503),
    ]


async def test_a_line_names_the_tenant_the_jobs_and_a_key_that_revokes_itself(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await site.start("eu", access_log_file=tmp_path / "log")
    await site.require_keys(monkeypatch)
    key = await site.client.access.create("ann", "admin", tenant="red")
    async with Client(node.settings.http, key=key.key) as red:
        await red.transport.json("POST", "/v1/jobs/status", {"ids": ["1", 2, PRIVATE]})
        await red.access.revoke(key.id)
    await node.stop()
    lines = {line["route"]: line for line in lines_of(tmp_path / "log") if line["key"] == key.id}
    assert lines["/v1/jobs/status"]["job_ids"] == ["1", "2"]
    revocation = lines["/v1/keys/{key_id}"]
    assert (revocation["key_name"], revocation["tenant"]) == ("ann", "red")


def test_each_path_parameter_is_known_to_name_an_object_or_to_be_private() -> None:
    names = {name for each in route_locations() for name in re.findall(r"{(\w+)}", each.path)}
    others = {name for name in names if not name.endswith("_id")} - NAMING_PARAMETERS
    assert others == {"secret", "link", "value", "ending"}


async def test_a_node_does_not_start_without_its_access_log(tmp_path: Path) -> None:
    settings = Settings(
        http=f"127.0.0.1:{free_port()}",
        listen=f"127.0.0.1:{free_port()}",
        data=tmp_path / "data",
        access_log_file=tmp_path / "missing" / "log",
    )
    with pytest.raises(NodeStartError, match="cannot open access_log_file"):
        await Node(settings).start()


async def download(node: Node, key: str, method: str, path: str) -> None:
    url = f"http://{node.settings.http}/v1/cluster/{path}"
    async with aiohttp.request(method, url, headers=bearer(key)) as response:
        assert response.status == 200
        assert await (response.content.readany() if "entries" in path else response.read())


async def test_downloads_are_audited_and_still_served_without_a_majority(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await site.start("eu")
    standby = await site.start("us")
    await site.require_keys(monkeypatch)
    key = await site.client.access.create("ann", "admin")
    for node in (leader, standby):
        await download(node, key.key, "POST", "backup")
        await download(node, key.key, "GET", "log")
        await download(node, key.key, "GET", f"log/entries?after={node.raft.applied_index}")
    await until(lambda: len(audited(leader, "download")) == 6)
    assert {(entry.by, entry.target) for entry in audited(leader, "download")} == {
        (f"ann ({key.id})", f"{kind} of node {node.raft.node_id}")
        for kind in ("backup", "log", "log entries")
        for node in (leader, standby)
    }
    with pytest.raises(AccessDenied):
        notice = {"by": "bob", "kind": "log", "node": "n"}
        await site.client.transport.json("POST", "/v1/cluster/downloads", notice)
    await leader.stop()
    await download(standby, key.key, "POST", "backup?consistency=stale")
    await until(lambda: f"backup by ann ({key.id}) may be missing" in caplog.text)


async def test_the_command_line_lists_the_jobs_of_a_key(
    site: Site, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    node = await site.start("eu")
    await site.require_keys(monkeypatch)
    key = await site.client.access.create("ann", "submitter")
    await site.client.submit("t")
    async with Client(node.settings.http, key=key.key) as ann:
        await ann.submit("t")
    argv = ["jobs", "list", "--nodes", node.settings.http, "--json", "--created-by", "ann"]
    assert await asyncio.to_thread(main, [*argv, "--created-before", "2999-01-01"]) == 0
    (job,) = map(json.loads, capfd.readouterr().out.splitlines())
    assert job["created_by"] == f"ann ({key.id})"


async def test_a_public_id_is_resolved_and_clock_readings_are_omitted(
    site: Site, tmp_path: Path
) -> None:
    node = await site.start("eu", access_log_file=tmp_path / "log")
    job = await site.client.transport.json("POST", "/v1/jobs", JOB)
    await site.client.transport.json("GET", "/v1/cluster/clock/reading")
    await site.client.jobs.get(job["public_id"])
    await node.stop()
    lines = lines_of(tmp_path / "log")
    assert not [line for line in lines if "clock" in line["route"]]
    (read,) = (line for line in lines if line["object"].get("job_id") == job["public_id"])
    assert read["job_ids"] == [job["id"]]
