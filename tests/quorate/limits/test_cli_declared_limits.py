"""Tests the commands that override declared limits, and the lists that show both values."""

import asyncio
import json

import pytest

from quorate import Scheduler, Worker
from quorate.cli import main
from quorate.testing import local_node


async def test_the_lists_show_both_values(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(command: str) -> str:
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        await asyncio.to_thread(main, [*command.split(), "--nodes", url])
        return "".join(capsys.readouterr())

    async with local_node() as url:
        app = Scheduler(url, name="shop")
        app.limit("host", concurrency=6, adaptive=True)
        app.task("fetch", concurrency=2, rate="9/s")(lambda: None)
        async with Worker(app) as worker:
            await worker.registered.wait()
        assert "9/s (shop)" in await run("tasks list")
        assert await run("tasks limit fetch --concurrency 5 --rate unlimited") == (
            "fetch runs 5 jobs at a time and has no rate limit; declared: concurrency 2 (shop, "
            "overridden), rate 9/s (shop, overridden)\n"
        )
        listed = await run("tasks list")
        assert "5; 2 (shop, overridden)" in listed
        assert "unlimited; 9/s (shop, overridden)" in listed
        printed = await run("tasks limit fetch --concurrency none --rate none")
        assert printed == "fetch has no override; declared: concurrency 2 (shop), rate 9/s (shop)\n"
        await run("limits set host slow --concurrency unlimited")
        listed = await run("limits list")
        assert "up to 6 (adaptive) (shop)" in listed
        assert "unlimited; up to 6 (adaptive) (shop, overridden)" in listed
        assert "has no override; declared: concurrency" in await run("limits delete host slow")
        await app.close()


async def test_the_commands_show_and_override_a_budget(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(command: str) -> str:
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        await asyncio.to_thread(main, [*command.split(), "--nodes", url])
        return "".join(capsys.readouterr())

    async with local_node() as url:
        app = Scheduler(url, name="shop")
        app.limit("customer", budget="1000/month", timezone="Asia/Tokyo")
        ask = app.task("ask", keys={"customer": "ann"}, costs={"customer": 321})(lambda: None)
        async with Worker(app):
            await (await ask.submit()).result()
        for command in ("limits list", "limits show customer ann"):
            shown = await run(command)
            assert "1000/month in Asia/Tokyo (shop)" in shown
            assert {"321", "679"} <= {*shown.split()}
        printed = await run("limits set customer ann --budget 2000/month --when-spent fail")
        assert "has a budget of 2000/month in Asia/Tokyo that fails further jobs" in printed
        assert json.loads(await run("limits show customer ann --json"))["left"] == 1679
        assert "has a budget of 2000/month" in await run("limits set customer ann --concurrency 5")
        assert "need --budget" in await run("limits set customer ann --when-spent wait")
        printed = await run("limits set customer ann --concurrency none --budget 5/d")
        assert "nothing was changed" in printed
        view = json.loads(await run("limits set customer ann --budget none --json"))
        assert (view["budget"], view["concurrency"]) == (None, 5)
        await app.close()
