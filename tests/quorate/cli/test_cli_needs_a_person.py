"""The command line shows pending alerts, bursts, and the pause of all queues."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from cluster.actors.alerts import evaluator
from quorate import Client
from quorate.testing import local_node
from tests.quorate.cli.cli_runner import typed

type Capture = pytest.CaptureFixture[str]


@pytest.fixture
async def url(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    monkeypatch.setattr(evaluator, "CHECK_INTERVAL_S", 0.05)
    async with local_node() as url:
        yield url


async def only_row(capsys: Capture, url: str, command: str) -> dict[str, str]:
    """Returns the cells of a table with one row, as a terminal shows it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdout.isatty", lambda: True)
        header, row = (await typed(capsys, url, *command.split())).out.splitlines()
    starts = {name.lower(): f" {header} ".index(f" {name} ") for name in header.split()}
    return {name: row[start:].partition("  ")[0] for name, start in starts.items()}


async def test_the_lists_show_bursts(capsys: Capture, url: str) -> None:
    await typed(capsys, url, "queues", "limit", "mail", "--rate", "10/s", "--burst", "20")
    await typed(capsys, url, "tasks", "limit", "send", "--rate", "10/s", "--burst", "30")
    assert (await only_row(capsys, url, "queues list"))["burst"] == "20"
    assert (await only_row(capsys, url, "tasks list"))["burst"] == "30"


async def test_the_lists_show_a_pending_alert(capsys: Capture, url: str) -> None:
    async with Client(url) as client, asyncio.timeout(30):
        send = client.transport.json
        await client.submit("send", queue="mail")
        await send("PUT", "/v1/alerts/full", {"watch": "waiting", "limit": 1, "for_seconds": 3600})
        while not (await send("GET", "/v1/alerts/full"))["open"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert (await only_row(capsys, url, "alerts list"))["pending"] == "1"
    assert (await only_row(capsys, url, "alerts incidents"))["fires"].startswith("in ")


async def test_a_resume_says_that_all_queues_are_still_paused(
    capsys: Capture, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    await typed(capsys, url, "queues", "pause", "*")
    resumed = await typed(capsys, url, "queues", "resume", "mail")
    assert "its jobs wait until `quorate queues resume '*'`" in resumed.out
    for queue in ("*", "mail"):
        resumed = await typed(capsys, url, "queues", "resume", queue)
        assert resumed.out == f"queue {queue} is resumed, with 0 jobs ready\n"
