"""Tests that requests have the headers without which a node of release 0.7.0 gives them another
meaning. The values are those that a named application of that release sends."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from canned_node import CannedNode, Received, Reply

from quorate import Client, NotFound
from quorate.clients.connection.fast_connection import FastClientConnection
from quorate.clients.submission_telemetry_hooks import WATCHERS, SubmissionWatcher

KEYS = "keys-per-queue,expired-keys,waits-in-tenant"
DAYS = "2030-01-01", "2030-01-05"
STEP = {"id": "a", "name": "t"}
SUBMITTED = Reply({"ids": ["7"], "errors": []}, 201)


def stated(request: Received) -> tuple[str | None, str | None]:
    return request.headers.get("X-Quorate-Meaning"), request.headers.get("X-Quorate-Strict")


CALLS: dict[str, tuple[Callable[[Client], Any], str | None, str | None]] = {
    "job": (lambda client: client.submit("t"), None, None),
    "keyed job": (lambda client: client.submit("t", key="k"), KEYS, None),
    "list": (lambda client: client.jobs.list(name="t"), None, None),
    "list by key": (lambda client: client.jobs.list(name="t", key="k"), KEYS, None),
    "workflow": (lambda client: client.workflows.submit("w", [STEP]), KEYS, None),
    "tenant": (lambda client: client.access.delete_tenant("red"), "existing-tenant", None),
    "backfill": (lambda client: client.schedules.backfill("s", *DAYS), KEYS, "true"),
    "dates": (lambda client: client.schedules.dates("s"), None, "true"),
    "mark": (lambda client: client.workflows.mark("7", "a", "completed"), KEYS, "true"),
}


@pytest.mark.parametrize("name", CALLS)
async def test_a_client_states_the_meaning(canned: CannedNode, name: str) -> None:
    send, *expected = CALLS[name]
    async with Client(canned.url) as client:
        with suppress(NotFound):
            await send(client)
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
    canned.on("POST jobs/batch", SUBMITTED)
    async with Client(canned.url) as client:
        for key in "abc":
            await client.submit("t", key=key)
    assert sent
    assert [stated(request) for request in canned.to("POST jobs/batch")] == [(KEYS, None)] * 3


async def test_a_definition_states_the_default_failure_rule(canned: CannedNode) -> None:
    steps = [STEP, {"id": "b", "name": "t", "after": [{"step": "a", "on": "failure"}]}]
    workflow = {"name": "w", "steps": steps}
    async with Client(canned.url) as client:
        for send in (
            client.workflows.submit("w", steps),
            client.templates.set("w", workflow=workflow),
            client.templates.set("w", schedule={"schedule": "@daily", "workflow": workflow}),
            client.templates.plan("w", {"workflow": workflow}),
        ):
            with suppress(NotFound):
                await send
    assert [b'"failure_rule":"declared"' in each.body for each in canned.requests] == [True] * 4


async def test_an_invalid_traceparent_of_a_watcher_is_not_sent(canned: CannedNode) -> None:
    watcher = SubmissionWatcher()
    watcher.traceparent = lambda: "01-abc"
    canned.on("POST jobs/batch", SUBMITTED)
    WATCHERS.append(watcher)
    try:
        async with Client(canned.url) as client:
            await client.submit("t")
    finally:
        WATCHERS.remove(watcher)
    assert canned.bodies("POST jobs/batch") == [[{"name": "t"}]]


async def test_dates_without_a_run_can_be_left_out(canned: CannedNode) -> None:
    statuses = ["completed", "missing", "superseded", "failed"]
    items = [{"date": DAYS[0], "nominal_at": "2030-01-01T00:00:00Z", "status": s} for s in statuses]
    canned.on("GET schedules/s/dates", {"items": items, "timezone": "UTC"})
    async with Client(canned.url) as client:
        whole = await client.schedules.dates("s")
        with_runs = await client.schedules.dates("s", missing=False)
    assert [item.status for item in whole.items] == statuses
    assert [item.status for item in with_runs.items] == ["completed", "failed"]
