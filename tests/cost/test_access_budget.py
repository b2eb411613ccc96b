"""Tests how much API keys, idempotency keys and declared options add to a submission's cost."""

from pathlib import Path
from uuid import uuid4

import msgspec
import pytest
from acceptor_rig import JOB, Served, post
from aiohttp import web
from api_fakes import ScriptedNode
from steps import Steps

from cluster.services.access import quota_enforcement
from tests.stopped_clock import stopped_clock

pytestmark = pytest.mark.real


BATCH = msgspec.json.encode([{"name": "t", "payload": {"n": n}} for n in range(1_000)])


async def measured(
    folder: Path,
    path: str,
    body: bytes,
    *,
    has_key: bool = False,
    is_repeatable: bool = False,
    options: bytes = b"",
) -> float:
    """Returns the instructions that the node and its client execute for five submissions."""
    node = ScriptedNode(folder)
    runner = web.AppRunner(node.app, access_log=None)
    await runner.setup()
    served, head = Served(node, runner), []
    await served.acceptor.open("127.0.0.1", 0)
    client = await served.connect()
    if options:
        client.send(post(b'{"queues":["default"],"tasks":{"t":%b}}' % options, path="/v1/tasks"))
        assert (await client.answer())[0] == 200
        client = await served.connect()
    if has_key:
        client.send(post(b"{}", path="/v1/access/init"))
        head = [f"Authorization: Bearer {(await client.answer())[2]['key']}"]
        client = await served.connect()

    async def submit(count: int) -> None:
        for _ in range(count):
            own = [f"Idempotency-Key: {uuid4().hex}"] if is_repeatable else []
            client.send(post(body, *head, *own, path=path))
            assert (await client.answer())[0] == 201

    with stopped_clock():
        await submit(2)
        with (taken := Steps()).counting():
            await submit(5)
    for each in served.clients:
        each.close()
    await served.acceptor.close(1.0)
    await runner.cleanup()
    await node.close()
    return taken.total


@pytest.mark.parametrize(
    ("path", "body", "most"), [("/v1/jobs", JOB, 1.06), ("/v1/jobs/batch", BATCH, 1.03)]
)
async def test_asking_for_keys_costs_little(
    tmp_path: Path, path: str, body: bytes, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota_enforcement, "SUBMISSIONS_MAX", 1_000_000)
    without = await measured(tmp_path / "a", path, body, has_key=False)
    asked = await measured(tmp_path / "b", path, body, has_key=True)
    assert asked <= most * without


async def test_a_job_of_the_client_library_costs_no_more_than_a_plain_one(tmp_path: Path) -> None:
    plain = await measured(tmp_path / "a", "/v1/jobs", JOB)
    path, body = "/v1/jobs/batch", b"[%b]" % JOB
    sent = await measured(tmp_path / "b", path, body, is_repeatable=True)
    assert sent <= plain


@pytest.mark.parametrize(
    ("path", "body", "most"),
    [("/v1/jobs", JOB, 1.08), ("/v1/jobs/batch", BATCH, 1.04)],
    ids=["one job", "batch"],
)
async def test_declared_options_cost_little(
    tmp_path: Path, path: str, body: bytes, most: float
) -> None:
    plain = await measured(tmp_path / "plain", path, body)
    declared = await measured(tmp_path / "declared", path, body, options=b'{"max_retries":20}')
    assert declared <= plain * most
