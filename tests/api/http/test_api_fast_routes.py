"""Tests that the broker's routes behave on a fast connection as on the ordinary server."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest
from acceptor_rig import Served, post
from api_fakes import until

from cluster.api.http.fast_routes import FAST_ROUTES, FastRoutes
from cluster.consensus import ProposalOutcome, ReadFailure

RECORDS, BROADCASTS = "/v1/broker/records", "/v1/broker/broadcasts"
READ = f"{RECORDS}/read"
PUT, GET = {"put": {"name": "a", "payload": [1], "final": True}}, {"versions": {"a": 0}}
ORDINARY = "X-Nobody-Knows: this"


@pytest.fixture
async def routes(served: Served) -> FastRoutes:
    found = served.node.app[FAST_ROUTES]
    for handler in found.handlers.values():
        await handler.load()
    return found


async def ask(served: Served, path: str, body: Any, *headers: str) -> tuple[int, set[str], Any]:
    client = await served.connect()
    raw = body if isinstance(body, bytes) else msgspec.json.encode(body)
    client.send(post(raw, *headers, path=path))
    status, fields, answer = await client.answer()
    return status, {*fields}, answer


async def ask_both(served: Served, *request: Any) -> tuple[int, Any]:
    fast = await ask(served, *request)
    assert fast == await ask(served, *request, ORDINARY)
    return fast[0], fast[2]


async def test_responses_are_those_of_the_ordinary_server(
    served: Served, routes: FastRoutes
) -> None:
    for path, body, status in (
        (RECORDS, PUT, 204),
        (READ, GET, 200),
        (BROADCASTS, {"items": [{"topic": "t", "payload": 1}]}, 204),
        (f"{BROADCASTS}/read", {"topics": {"t": ""}, "cursor": ""}, 200),
        (RECORDS, {"put": {"name": ""}}, 422),
        (RECORDS, b'{"put":{"name":"b","payload":"\xff"}}', 400),
        (READ, b"", 400),
        (READ, "{}".encode("utf-16"), 200),  # This one is declined.
    ):
        assert (await ask_both(served, path, body, "Idempotency-Key: k"))[0] == status
    assert routes.answered_total == 4


async def test_only_a_confirmed_leader_answers(served: Served, routes: FastRoutes) -> None:
    served.node.log.fate = ProposalOutcome.UNKNOWN
    assert (await ask_both(served, RECORDS, PUT))[1]["code"] == "outcome_unknown"
    served.node.log.read_failure = ReadFailure.BEHIND
    assert (await ask_both(served, READ, GET))[0] == 503


async def test_keys_and_tenants_apply(served: Served, routes: FastRoutes) -> None:
    bearer = "Authorization: Bearer {key}".format_map
    admin = bearer((await ask(served, "/v1/access/init", {"grace_seconds": 0}))[2])

    async def key(name: str, role: str = "submitter", **scope: Any) -> str:
        request = {"name": name, "role": role, **scope}
        return bearer((await ask(served, "/v1/keys", request, admin))[2])

    red, blue = await key("red", tenant="red"), await key("blue", tenant="blue")
    assert (await ask(served, RECORDS, PUT, red))[0] == 204
    found = [(await ask_both(served, READ, GET, each))[1]["items"] for each in (red, blue, admin)]
    assert ([*map(len, found)], routes.answered_total) == ([1, 0, 0], 4)
    assert (await ask_both(served, RECORDS, PUT))[0] == 401
    for refused in (await key("v", "viewer"), await key("q", tenant="red", queues=["mail"])):
        assert (await ask_both(served, RECORDS, PUT, refused))[0] == 403


async def test_a_wait_ends_with_a_write_or_with_its_client(
    served: Served, routes: FastRoutes
) -> None:
    client = await served.connect()
    client.send(post(b'{"wait_seconds":20}', path=READ))
    waiting = asyncio.create_task(ask(served, READ, GET | {"wait_seconds": 20}))
    await until(lambda: len(routes._calls) == 2)
    await ask(served, RECORDS, PUT, ORDINARY)
    assert (await waiting)[2]["items"][0]["payload"] == [1]
    (left,) = routes._calls.values()
    client.close()
    await left.task
    assert left.has_disconnected() and not routes._calls
