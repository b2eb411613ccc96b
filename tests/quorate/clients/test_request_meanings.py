"""Tests that requests have the headers without which a node of release 0.7.0 gives them another
meaning. The values are those that a named application of that release sends."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from canned_node import CannedNode, Received, Reply
from client_runs import BOTH, call

from quorate import Client, NotFound
from quorate.clients.connection.fast_connection import FastClientConnection

KEYS = "keys-per-queue,expired-keys,waits-in-tenant"
DAYS = "2030-01-01", "2030-01-05"
STEP = {"id": "a", "name": "t"}
SUBMITTED = Reply({"job_id": "7", "status": "queued"}, 201)


def stated(request: Received) -> tuple[str | None, str | None]:
    return request.headers.get("X-Quorate-Meaning"), request.headers.get("X-Quorate-Strict")


CALLS: dict[str, tuple[Callable[[Client], Any], str | None, str | None]] = {
    "job": (lambda client: client.submit("t"), None, None),
    "keyed job": (lambda client: client.submit("t", key="k"), KEYS, None),
    "keyed batch": (lambda client: client.submit_many([("t", 1)], key="k"), KEYS, None),
    "list": (lambda client: client.jobs.list(name="t"), None, None),
    "list by key": (lambda client: client.jobs.list(name="t", key="k"), KEYS, None),
    "workflow": (lambda client: client.workflows.submit([STEP], name="w"), KEYS, None),
    "tenant": (lambda client: client.access.delete_tenant("red"), "existing-tenant", None),
    "backfill": (lambda client: client.schedules.backfill("s", *DAYS), KEYS, "true"),
    "dates": (lambda client: client.schedules.dates("s"), None, "true"),
    "mark": (lambda client: client.workflows.mark("7", "a", "completed"), KEYS, "true"),
}


@BOTH
@pytest.mark.parametrize("name", CALLS)
async def test_a_client_states_the_meaning(
    canned: CannedNode, name: str, is_blocking: bool
) -> None:
    send, *expected = CALLS[name]
    async with Client(canned.url) as client:
        with suppress(NotFound):
            await call(client, send(client), is_blocking)
    assert stated(canned.requests[-1]) == tuple(expected)


async def test_the_fast_connection_states_the_meaning(
    canned: CannedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[bytes] = []
    ask = FastClientConnection.ask

    def recording(connection: FastClientConnection, request: bytes, *args: Any) -> Any:
        sent.append(request)
        return ask(connection, request, *args)

    monkeypatch.setattr(FastClientConnection, "ask", recording)
    canned.on("POST jobs", SUBMITTED)
    async with Client(canned.url) as client:
        for key in "abc":
            await client.submit("t", key=key)
    assert sent
    assert [stated(request) for request in canned.to("POST jobs")] == [(KEYS, None)] * 3


async def test_dates_without_a_run_can_be_left_out(canned: CannedNode) -> None:
    statuses = ["completed", "missing", "superseded", "failed"]
    items = [{"date": DAYS[0], "nominal_at": "2030-01-01T00:00:00Z", "status": s} for s in statuses]
    canned.on("GET schedules/s/dates", {"items": items, "timezone": "UTC"})
    async with Client(canned.url) as client:
        whole = await client.schedules.dates("s")
        with_runs = await client.schedules.dates("s", missing=False)
    assert [item.status for item in whole.items] == statuses
    assert [item.status for item in with_runs.items] == ["completed", "failed"]
