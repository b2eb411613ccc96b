"""Tests the commands that set and list adaptive concurrency limits."""

import asyncio

import pytest

from quorate import Scheduler, Worker
from quorate.cli import main
from quorate.testing import local_node


async def test_the_lists_show_the_current_value(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(command: str) -> str:
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        await asyncio.to_thread(main, [*command.split(), "--nodes", url])
        return "".join(capsys.readouterr())

    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(name="fetch", max_retries=0, keys={"host": "slow"})
        async def fetch() -> None:
            raise ConnectionError

        assert "together with `adaptive`" in await run("tasks limit fetch --adaptive")
        assert "runs 8 jobs at a time and runs fewer after outage errors" in await run(
            "tasks limit fetch --concurrency 8 --adaptive"
        )
        await run("limits set host --concurrency 6 --adaptive")
        async with Worker(app):
            await (await fetch.submit()).wait(60)
        assert "5 of 8 (adaptive)" in await run("tasks list")
        printed = await run("limits list")
        assert "up to 6 (adaptive)" in printed
        assert "4 (adaptive)" in printed
        assert '"concurrency":6' in (await run("limits list --json")).replace(" ", "")
        await run("tasks limit fetch --no-adaptive")
        assert "adaptive" not in await run("tasks list")
        await app.close()
