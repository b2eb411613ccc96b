"""Tests that bulk operations and forecasts have longer timeouts than other requests."""

import asyncio
from typing import Any

import pytest

from cluster.api.http.route_table import TABLE
from cluster.insight.forecast.forked_forecast_runner import TIME_S
from quorate.cli import main
from quorate.clients.client import Client
from quorate.clients.resources.base import MANY_SECONDS
from quorate.clients.transport import Transport
from quorate.errors import OutcomeUnknown, Unavailable

MANY = (
    *("/v1/jobs/cancel", "/v1/jobs/retry", "/v1/queues/{name}/purge"),
    *("/v1/dlq/replay", "/v1/dlq/purge", "/v1/undo/{undo_id}"),
)


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Makes every request fail, and records its timeout."""
    found: list[float] = []

    async def request(*_: Any, answer_seconds: float = 0, **__: Any) -> None:
        found.append(answer_seconds)
        raise OutcomeUnknown("gone")

    monkeypatch.setattr(Transport, "request", request)
    return found


async def test_bulk_requests_have_a_longer_timeout(patience: list[float]) -> None:
    few, many = ["1"], ["1"] * 1_001
    async with Client("http://127.0.0.1:1") as client:
        for ids in (few, many):
            for ask in (client.jobs.cancel_many, client.jobs.retry_many, client.dlq.purge):
                with pytest.raises(Unavailable):
                    await ask(ids)
        with pytest.raises(Unavailable):
            await client.jobs.cancel_many(tag="old")
    assert patience == [10.0] * 3 + [60.0] * 4


@pytest.mark.parametrize("verb", ["replay", "purge"])
async def test_the_dlq_command_uses_the_longer_timeout(
    patience: list[float], verb: str, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = ["dlq", verb, "--all", "--nodes", "http://127.0.0.1:1"]
    assert await asyncio.to_thread(main, argv) == 1
    assert patience == [MANY_SECONDS]
    assert "`quorate undo --list` shows how to undo the changes made" in capsys.readouterr().err


async def test_a_forecast_is_waited_for_as_long_as_a_node_takes(patience: list[float]) -> None:
    async with Client("http://127.0.0.1:1") as client:
        with pytest.raises(Unavailable):
            await client.forecasts.get()
    assert patience[0] > TIME_S


def test_forwarding_to_the_leader_uses_the_same_timeout_as_the_client() -> None:
    patience = {row.path: row.forward_timeout_s for row in TABLE if row.method == "POST"}
    assert [patience[path] for path in MANY] == [MANY_SECONDS] * len(MANY)
