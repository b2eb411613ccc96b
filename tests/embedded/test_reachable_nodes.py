"""Tests that a node that other machines can reach serves nobody without an API key. The nodes
listen on loopback, and advertise a public name, as they do behind a proxy."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace

from cluster.api.http.endpoint_framework import EndpointHandler
from quorate import Client
from quorate.node import Node, NodeStartError, Settings, SettingsError
from quorate.testing import free_port
from tests.embedded.region_site import Site, until

PUBLIC = "jobs.example.com:443"
KEY = "qrt_0_" + "5e" * 32


@pytest.fixture
async def site(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Site]:
    made = Site(tmp_path, capsys)
    yield made
    if hasattr(made, "client"):
        await made.client.close()
    for node in made.nodes:
        await node.stop()


def public_settings(folder: Path, **more: Any) -> Settings:
    http, listen = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    return Settings(
        http=http, listen=listen, advertise_http=PUBLIC, data=folder / "data", fsync=False, **more
    )


async def restart_as_public(site: Site, node: Node, **more: Any) -> Node:
    await node.stop()
    return await site.run(replace(node.settings, advertise_http=PUBLIC, **more))


async def status_of(node: Node, method: str, path: str, body: Any = None) -> int:
    url = f"http://{node.settings.http}{path}"
    async with aiohttp.ClientSession() as session, session.request(method, url, json=body) as got:
        return got.status


async def test_a_new_node_without_a_first_key_writes_nothing(tmp_path: Path) -> None:
    with pytest.raises(NodeStartError, match=r"advertise_http.*access-key-file.*cluster keygen"):
        await Node(public_settings(tmp_path)).start()
    assert not [*tmp_path.iterdir()]


async def test_one_message_names_all_missing_key_files(tmp_path: Path) -> None:
    files = {"access_key_file": tmp_path / "admin.key", "worker_key_file": tmp_path / "worker.key"}
    with pytest.raises(NodeStartError, match=r"admin\.key.*worker\.key.*cluster keygen"):
        await Node(public_settings(tmp_path, **files)).start()
    assert not [*tmp_path.iterdir()]
    with pytest.raises(SettingsError, match=r"secret'.*admin\.key.*worker\.key.*cluster keygen"):
        public_settings(tmp_path, cluster_secret_file=tmp_path / "secret", **files)


async def test_a_lone_node_with_data_and_no_keys_needs_a_first_key(site: Site) -> None:
    node = await site.start("")
    await site.client.submit("send")
    with pytest.raises(NodeStartError, match="its cluster has none"):
        await restart_as_public(site, node)
    (file := site.folder / "admin.key").write_text(KEY)
    keyed = await restart_as_public(site, node, access_key_file=file)
    assert await status_of(keyed, "GET", "/v1/jobs") == 401
    async with Client(keyed.settings.http, key=KEY) as admin:
        assert (await admin.jobs.get("1")).name == "send"


@pytest.mark.parametrize("size", [1, 3])
async def test_a_cluster_with_keys_needs_no_key_file(
    site: Site, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    nodes = [await site.start("eu", learner=False) for _ in range(size)]
    if size > 1:
        await nodes[-1].stop()  # It misses the first key.
    await site.require_keys(monkeypatch)
    node = await restart_as_public(site, nodes[-1], join=False)
    await asyncio.sleep(5)
    assert node.failure is None
    assert await status_of(node, "GET", "/readyz") == 200
    assert await status_of(node, "GET", "/v1/jobs") == 401


async def test_a_member_of_a_cluster_without_keys_stops(site: Site) -> None:
    nodes = [await site.start("eu", learner=False) for _ in range(3)]
    node = await restart_as_public(site, nodes[-1], join=False)
    assert "its cluster has none" in str(await asyncio.wait_for(node.ended(), 60))


async def test_a_joined_node_serves_nobody_until_its_cluster_has_keys(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await site.start("eu")
    node = await restart_as_public(site, await site.start("eu"))
    await node.ready()
    assert node.serving._runner is not None
    for route in node.serving._runner.app.router.routes():
        handler = route.handler.__self__
        assert isinstance(handler, EndpointHandler)
        await handler.load()
        if not handler.endpoint.need.is_open:
            path = route.resource.canonical.replace("{", "").replace("}", "")
            assert await status_of(node, route.method, path) == 401, path
    assert await status_of(node, "POST", "/v1/jobs", {"name": "send"}) == 401
    assert await status_of(node, "GET", "/v1/jobs/1?wait=1") == 401
    assert await status_of(node, "POST", "/v1/access/init") == 409
    assert await status_of(node, "GET", "/readyz") == 503
    assert await status_of(node, "GET", "/livez") == 200
    assert await status_of(leader, "GET", "/v1/jobs") == 200
    await site.require_keys(monkeypatch)
    await until(lambda: node.raft.state.tables.access.opening)
    assert await status_of(node, "GET", "/readyz") == 200
    async with Client(node.settings.http, follow_members=False) as client:
        assert await client.submit("send")
