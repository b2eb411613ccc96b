"""Tests calls whose first response is lost. The client must report the outcome of the call, not the
conflict that its retry runs into."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Client, Conflict, NotFound, OutcomeUnknown, Unavailable
from quorate.cli import main
from quorate.clients.transport import FailedTry, Response, Transport
from quorate.testing import local_node

STEPS = [{"id": "a", "name": "t"}]


class Wire:
    """Drops the next `loses` responses to writes, after the node has processed them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.loses = 0
        ask = Transport._send_once

        async def lossy(
            transport: Transport, node: str, method: str, path: str, **more: Any
        ) -> Any:
            outcome = await ask(transport, node, method, path, **more)
            if self.loses and method != "GET" and isinstance(outcome, Response):
                self.loses -= 1
                return FailedTry(Unavailable("the answer was lost"), may_have_applied=True)
            return outcome

        monkeypatch.setattr(Transport, "_send_once", lossy)


@pytest.fixture
def wire(monkeypatch: pytest.MonkeyPatch) -> Wire:
    return Wire(monkeypatch)


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        yield client


async def test_a_cancellation_whose_response_is_lost_succeeds(client: Client, wire: Wire) -> None:
    handle = await client.submit("t")
    wire.loses = 2
    assert (await handle.cancel()).status == "cancelled"
    with pytest.raises(Conflict):  # No response was lost, so this conflict is real.
        await handle.cancel()
    ids = [(await client.submit("t")).id for _ in range(2)]
    wire.loses = 1
    assert [item.ok for item in await client.jobs.cancel_many([*ids, handle.id])] == [True] * 3
    flow = await client.workflows.submit("w", STEPS)
    wire.loses = 1
    assert (await client.workflows.pause(flow.id)).status == "paused"
    wire.loses = 1
    assert (await client.workflows.resume(flow.id)).status == "running"
    wire.loses = 1
    assert (await client.workflows.cancel(flow.id)).status == "cancelled"
    with pytest.raises(Conflict):
        await client.workflows.cancel(flow.id)


async def test_the_cli_cancels_a_job_despite_a_lost_response(
    client: Client, wire: Wire, capsys: pytest.CaptureFixture[str]
) -> None:
    job = await client.submit("t")
    wire.loses = 1
    argv = ["jobs", "cancel", job.id, "--nodes", client.transport.nodes[0]]
    assert await asyncio.to_thread(main, argv) == 0
    assert '"cancelled"' in capsys.readouterr().out


async def test_a_deletion_whose_response_is_lost_succeeds(client: Client, wire: Wire) -> None:
    await client.schedules.create("t", "@daily", id="nightly")
    await client.calendars.create("days", ["2030-01-01"])
    await client.locks.acquire("door", "me")
    for delete in (
        lambda: client.schedules.delete("nightly"),
        lambda: client.calendars.delete("days"),
        lambda: client.locks.release("door", "me"),
    ):
        wire.loses = 1
        await delete()
        with pytest.raises((NotFound, Conflict)):
            await delete()


async def test_a_lost_count_raises_outcome_unknown(client: Client, wire: Wire) -> None:
    wire.loses = 1
    with pytest.raises(OutcomeUnknown):
        await client.jobs.cancel_many(tag="old")
    wire.loses = 1
    with pytest.raises(OutcomeUnknown):
        await client.dlq.purge()


async def test_a_job_that_started_may_have_been_changed_before(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = await client.submit("t")
    ask = Transport._send_once

    async def begun(transport: Transport, node: str, method: str, path: str, **more: Any) -> Any:
        """Loses the response to the change, and ends the job before the retry."""
        if method != "PATCH" or (await job.status()) == "cancelled":
            return await ask(transport, node, method, path, **more)
        await ask(transport, node, method, path, **more)
        await job.cancel()
        return FailedTry(Unavailable("the answer was lost"), may_have_applied=True)

    monkeypatch.setattr(Transport, "_send_once", begun)
    with pytest.raises(OutcomeUnknown, match="may have been changed"):
        await client.jobs.change(job.id, priority=1)
