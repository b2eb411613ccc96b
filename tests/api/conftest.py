from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from acceptor_rig import Served
from aiohttp import web
from api_fakes import Api, ScriptedNode, serving
from tenants_rig import Tenants

from cluster.api.swagger_ui import OpenApiDocument
from cluster.machine.apply import Strictness
from tests.api.openapi_document import encoded_document


@pytest.fixture(autouse=True)
def bugs_are_loud(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Strictness, "raise_bugs", True)


@pytest.fixture(autouse=True)
def one_document(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OpenApiDocument, "_build", lambda self: encoded_document())


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    """Yields a client of a new node that is the leader."""
    async with serving(tmp_path) as served:
        yield served


@pytest.fixture
def node(api: Api) -> ScriptedNode:
    return api.node


@pytest.fixture
async def pair(tmp_path):
    """Yields `(leader, follower)`. The follower's state stays empty, which shows who answered."""
    key = f"default={'cd' * 32}"
    async with (
        serving(tmp_path / "a", encryption_key=key) as leader,
        serving(tmp_path / "b", encryption_key=key) as follower,
    ):
        leader.node.rename("a", leader.url)
        leader.node.log.applied_index = 1000
        follower.node.rename("b", follower.url)
        follower.node.follow("a", leader.url)
        yield leader, follower


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    node = ScriptedNode(tmp_path)
    runner = web.AppRunner(node.app, access_log=None)
    await runner.setup()
    served = Served(node, runner)
    await served.acceptor.open("127.0.0.1", 0)
    yield served
    for client in served.clients:
        client.close()
    await served.acceptor.close(1.0)
    await runner.cleanup()
    await node.close()


@pytest.fixture
async def tenants(api: Api) -> Tenants:
    tenants = Tenants(api)
    await tenants.open()
    return tenants
