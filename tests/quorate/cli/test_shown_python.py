"""Tests that the command line shows the Python of each node and worker."""

import asyncio
import platform
import sys

import pytest

from quorate import Client, Scheduler, Worker
from quorate.cli import main
from quorate.testing import local_node


@pytest.mark.parametrize("command", ["cluster status", "workers list"])
async def test_the_table_has_the_python(
    command: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    async with local_node() as url, Worker(Scheduler(url, name="shop")) as worker:
        await worker.registered.wait()
        assert await asyncio.to_thread(main, [*command.split(), "--nodes", url]) == 0
    output = capsys.readouterr().out
    assert "PYTHON" in output
    assert platform.python_version() in output


async def test_a_worker_that_reports_no_python_has_none() -> None:
    async with local_node() as url, Client(url) as client:
        await client.transport.json("POST", "/v1/workers", {"tasks": ["mail"], "speaks": []})
        (view,) = await client.workers.list()
    assert view.python is None
