"""Real nginx with `config/nginx/quorate.conf`. The production rig runs it with real nodes."""

import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from canned_node import SILENCE, CannedNode, Reply, canned_node

from chaos.live.processes import free_ports
from chaos.live.production.nginx import configure
from chaos.live.testbed import NotPossibleError
from tests.quorate.clients.real_proxies import serving, write_certificates

pytestmark = pytest.mark.real

CHECK = "HEAD /readyz"
LIVENESS = "HEAD /livez"
WRITE = "POST jobs"


@pytest.fixture
async def nodes() -> AsyncIterator[list[CannedNode]]:
    async with AsyncExitStack() as stack:
        started = [await stack.enter_async_context(canned_node()) for _ in range(3)]
        for node in started:
            node.on(CHECK, b"")
            node.on(LIVENESS, b"")
            node.on(WRITE, b"id")
        yield started


@pytest.fixture
def check_timeout() -> str:
    return "400ms"


@pytest.fixture
async def session(
    nodes: list[CannedNode], tmp_path: Path, check_timeout: str
) -> AsyncIterator[aiohttp.ClientSession]:
    """A client of nginx that repeats no request."""
    tls = write_certificates(tmp_path)
    tls["tls_key"].rename(tls["tls_cert"].with_suffix(".key"))
    (port,) = free_ports(1)
    addresses = [node.url.removeprefix("http://") for node in nodes]
    try:
        argv = configure(tmp_path, port, addresses, tls["tls_cert"], None)
    except NotPossibleError as error:
        pytest.skip(str(error))
    config = tmp_path / "quorate.conf"
    config.write_text(config.read_text().replace("400ms", check_timeout))
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=tls["tls_ca"]))
    with serving(port, *argv):
        async with aiohttp.ClientSession(
            f"https://127.0.0.1:{port}", connector=connector
        ) as opened:
            yield opened


async def write(session: aiohttp.ClientSession) -> bytes:
    async with session.post("/v1/jobs", data=b"job") as response:
        return await response.read()


@pytest.mark.parametrize("check_timeout", ["3s"])  # The healthy nodes may stall too.
async def test_no_write_goes_to_a_frozen_node(
    nodes: list[CannedNode], session: aiohttp.ClientSession
) -> None:
    frozen = nodes[0]
    frozen.on(CHECK, SILENCE)
    for _ in range(40):
        assert await write(session) == b"id"
    assert {*frozen.routes} == {CHECK}


@pytest.mark.parametrize("check_timeout", ["3s"])
async def test_no_write_goes_to_a_node_that_is_not_ready(
    nodes: list[CannedNode], session: aiohttp.ClientSession
) -> None:
    nodes[0].on(CHECK, Reply(b"", status=503))
    for _ in range(40):
        assert await write(session) == b"id"
    assert {*nodes[0].routes} == {CHECK}


@pytest.mark.parametrize("check_timeout", ["3s"])
async def test_without_a_ready_node_a_frozen_one_is_still_left_out(
    nodes: list[CannedNode], session: aiohttp.ClientSession
) -> None:
    for node in nodes:
        node.on(CHECK, Reply(b"", status=503))
    nodes[0].on(LIVENESS, SILENCE)
    for _ in range(40):
        assert await write(session) == b"id"
    assert {*nodes[0].routes} == {CHECK, LIVENESS}


@pytest.mark.parametrize("slow_route", [CHECK, WRITE])
async def test_a_slow_cluster_gets_each_write_once(
    nodes: list[CannedNode], session: aiohttp.ClientSession, slow_route: str
) -> None:
    for node in nodes:
        node.on(LIVENESS, SILENCE)
        node.on(slow_route, Reply(b"id", seconds=0.6))
    assert [await write(session), await write(session)] == [b"id"] * 2
    assert [each.body for node in nodes for each in node.to(WRITE)] == [b"job"] * 2


async def test_the_health_check_is_the_one_that_fast_connections_answer(
    nodes: list[CannedNode], session: aiohttp.ClientSession
) -> None:
    await write(session)
    check, *_ = [each for node in nodes for each in node.to(CHECK)]
    assert [*check.headers.items()] == [("Host", "quorate"), ("Quorate-Probe", "proxy")]
