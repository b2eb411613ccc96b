"""Tests that a submission gets the same response on every path ("door") into a node.

The doors are aiohttp ("ordinary"), a fast connection ("fast"), a fast connection that has been
handed to aiohttp before ("again"), and a follower.
"""

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from acceptor_rig import JOB, RawClient, Served, post
from aiohttp import web
from api_fakes import ScriptedNode

from cluster.history import HistoryError
from cluster.services.access import quota_enforcement

BATCH = "/v1/jobs/batch"
LIVE = b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n"
KEY = "Idempotency-Key: %s"  # %s becomes the name of the door
DOORS = ("ordinary", "fast", "again", "follower")
# Headers and fields that vary by job or by door, and are left out of comparisons.
OWN_HEADERS = ("Date", "X-Quorate-Index", "Content-Length", "Location")
OWN_FIELDS = re.compile(rb'"(?:job_id|public_id|id|ids|[a-z]+_at)":(?:"[^"]*"|\[[^]]*\])')

REQUESTS = {
    "a job": post(),
    "text of all kinds": post('{"name":"Größe","payload":"日本 🎉"}'.encode()),
    "notes": post(b'{"name":"t","metadata":{"a":"b"},"description":"for people"}'),
    "notes of one in a batch": post(b'[{"name":"t","metadata":{"a":"b"}},%b]' % JOB, path=BATCH),
    "notes that are too long": post(b'{"name":"t","description":"%b"}' % (b"x" * 1_200)),
    "a bad job": post(b'{"name":"t","colour":1}'),
    "whole numbers with a point": post(b'{"name":"t","priority":2.0}'),
    "another name of the node": post(JOB, host="jobs.example.com"),
    "an internal name of the node": post(JOB, host="node.internal:80"),
    "a batch for another name of the node": post(b"[%b]" % JOB, path=BATCH, host="a.example"),
    "an address instead of a path": post(JOB, path="http://here/v1/jobs"),
    "a query": post(JOB, path="/v1/jobs?dry=1"),
    "a batch": post(b"[%b,%b]" % (JOB, JOB), path=BATCH),
    "a batch with a bad job": post(b'[%b,{"name":1}]' % JOB, path=BATCH),
    "a batch that is too long": post(b"[%b]" % b",".join([JOB] * 100), path=BATCH),
    "a job that is too long": post(b'{"name":"%b"}' % (b"t" * 3_000)),
    "a repeated batch": post(b"[%b]" % JOB, KEY, path=BATCH) * 2,
    "a key for another batch": post(b"[%b]" % JOB, KEY, path=BATCH) + post(b"[]", KEY, path=BATCH),
    "several, one of them bad": post() + post(b"{") + post(),
    "old HTTP": post().replace(b"HTTP/1.1", b"HTTP/1.0"),
    "the last one": post(JOB, "Connection: close"),
}


class Doors:
    """A leader and a follower."""

    def __init__(self, leader: Served, follower: Served) -> None:
        self.leader = leader
        self._follower = follower

    async def through(self, door: str, request: bytes) -> list[Any]:
        """Sends `request` through a door on a new connection, and returns all responses."""
        client = await (self._follower if door == "follower" else self.leader).connect()
        if door == "ordinary":
            client.send(post(b"{"))  # a malformed request keeps the connection on aiohttp
            assert (await client.answer())[0] >= 400
        elif door == "again":
            client.send(LIVE)  # only aiohttp serves this route
            await client.answer()
        client.send(request.replace(b"%s", door.encode()))
        return [await shown(client) for _ in range(request.count(b"POST "))]

    async def key(self, **fields: Any) -> str:
        """Creates an API key and returns its Authorization header."""
        client = await self.leader.connect()
        client.send(post(msgspec.json.encode({"name": "k", **fields}), self.admin, path="/v1/keys"))
        return f"Authorization: Bearer {(await client.answer())[2]['key']}"

    async def ask_for_keys(self) -> None:
        client = await self.leader.connect()
        client.send(post(b"{}", path="/v1/access/init"))
        self.admin = f"Authorization: Bearer {(await client.answer())[2]['key']}"


async def shown(client: RawClient) -> Any:
    status, headers, body = await client.answer()
    for name in OWN_HEADERS:
        headers.pop(name, None)
    return status, headers, OWN_FIELDS.sub(b"", msgspec.json.encode(body))


@asynccontextmanager
async def serving(folder: Path) -> AsyncIterator[Served]:
    node = ScriptedNode(folder, request_max_bytes=2_048, payload_max_bytes=1_024)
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
async def doors(tmp_path: Path) -> AsyncIterator[Doors]:
    async with AsyncExitStack() as stack:
        leader, follower = [
            await stack.enter_async_context(serving(tmp_path / name)) for name in "ab"
        ]
        url = f"http://127.0.0.1:{leader.acceptor.port}"
        leader.node.rename("a", url)
        follower.node.raft.node_id = "b"
        follower.node.follow("a", url)
        yield Doors(leader, follower)


async def test_the_same_request_gets_the_same_response_on_every_path(doors: Doors) -> None:
    for name, request in REQUESTS.items():
        expected, *others = [await doors.through(door, request) for door in DOORS]
        assert others == [expected] * 3, name
    assert doors.leader.acceptor.submitted_total > 0  # so the fast path was taken


async def test_all_paths_agree_for_a_key_without_payload_access(doors: Doors) -> None:
    await doors.ask_for_keys()
    blind = await doors.key(role="operator")
    for request in (post(JOB, blind), post(b"[%b]" % JOB, blind, KEY, path=BATCH)):
        expected, *others = [await doors.through(door, request) for door in DOORS]
        assert expected[0][1]["X-Quorate-Payloads"] == "hidden"
        assert others == [expected] * 3


async def test_all_paths_agree_for_a_tenants_key(doors: Doors) -> None:
    await doors.ask_for_keys()
    key = await doors.key(role="submitter", tenant="shop")
    before = doors.leader.acceptor.submitted_total
    for body in (JOB, b'{"name":"t","queue":"mail","metadata":{"a":"b"}}'):
        for request in (
            post(body, key),
            post(b"[%b]" % body, key, f"{KEY}{len(body)}", path=BATCH),
        ):
            expected, *others = [await doors.through(door, request) for door in DOORS]
            assert expected[0][0] == 201, expected
            assert b"shop" not in expected[0][2]
            assert others == [expected] * 3
    assert doors.leader.acceptor.submitted_total == before + 4 * 2
    queues = {row.spec_row.spec.queue for row in doors.leader.node.raft.state.tables.jobs.values()}
    assert queues == {"shop.default", "shop.mail"}


async def test_the_quota_of_a_tenant_holds_on_every_path(doors: Doors) -> None:
    await doors.ask_for_keys()
    for door in DOORS:
        key = await doors.key(role="submitter", tenant=door)
        client = await doors.leader.connect()
        quota = post(b'{"jobs":2}', doors.admin, path=f"/v1/tenants/{door}")
        client.send(quota.replace(b"POST", b"PUT"))
        assert (await client.answer())[0] == 200
        request = post(JOB, key) * 3
        answers = await doors.through(door, request)
        assert [status for status, _, _ in answers][-2:] == [201, 429], door
        assert b"quota jobs of" in answers[-1][2]
    assert not doors.leader.node.parts.quota_reservations._counts


async def test_a_queue_limit_holds_for_concurrent_fast_connections(
    doors: Doors,
) -> None:
    clients = [await doors.leader.connect() for _ in range(9)]
    operator = await doors.leader.connect()
    operator.send(post(b'{"jobs_max":4}', path="/v1/queues/default").replace(b"POST", b"PATCH"))
    assert (await operator.answer())[0] == 200
    for client in clients:
        client.send(post(b"[%b,%b]" % (JOB, JOB), path=BATCH))
    assert sorted([(await client.answer())[0] for client in clients]) == [201] * 2 + [429] * 7
    assert doors.leader.acceptor.submitted_total == 2
    assert not doors.leader.node.parts.quota_reservations._counts


async def test_a_repeated_batch_is_counted_once_on_every_path(
    doors: Doors, monkeypatch: pytest.MonkeyPatch
) -> None:
    await doors.ask_for_keys()
    monkeypatch.setattr(quota_enforcement, "SUBMISSIONS_MAX", 4)
    for door in DOORS:
        key = await doors.key(role="submitter", tenant="red")
        request = post(b"[%b]" % JOB, key, KEY, path=BATCH) * 4
        answers = await doors.through(door, request + post(JOB, key))
        assert [status for status, _, _ in answers] == [201] * (len(answers) - 1) + [429], door


async def test_an_accepted_job_is_never_said_to_be_refused(
    doors: Doors, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the job has ended before its response is built, and the history is unreadable."""

    async def unreadable(*asked: object) -> None:
        raise HistoryError("the disk fails")

    monkeypatch.setattr("cluster.machine.views.job", lambda *asked: None)
    monkeypatch.setattr(
        "cluster.api.fast_connections.new_job_answer.NewJobAnswers.encode", lambda *asked: None
    )
    monkeypatch.setattr(
        "cluster.services.jobs.lookup_and_listing.find_job_in_any_queue", unreadable
    )
    for door in ("ordinary", "fast", "follower"):
        ((status, _, body),) = await doors.through(door, post())
        assert (status, b"outcome_unknown" in body) == (504, True), door
