"""Tests that a blocking call inside an event loop logs one warning with the async alternative."""

import asyncio
import socket
import sys

import pytest

from quorate import Scheduler, Unavailable
from quorate.clients import sync


@pytest.mark.real
async def test_a_blocking_call_in_a_coroutine_warns_once(
    app: Scheduler, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync, "_warned", set())
    await asyncio.to_thread(app.sync_parts()[1].run, asyncio.sleep(0))  # a thread has no loop
    line = sys._getframe().f_lineno + 1
    app.sync_parts()[1].run(asyncio.sleep(0))
    app.sync_parts()[1].run(asyncio.sleep(0))
    (record,) = caplog.records
    assert "sleep() blocks the event loop" in record.getMessage()
    assert f"test_blocked_loops.py, line {line}" in record.getMessage()
    assert "await task.submit" in record.getMessage()


def test_without_a_loop_nothing_is_said(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync, "_warned", set())
    app = Scheduler("http://127.0.0.1:1", name="shop")
    app.sync_parts()[1].run(asyncio.sleep(0))
    app.sync_parts()[1].stop()
    assert caplog.records == []


@pytest.mark.real
async def test_the_warning_names_the_call_that_the_user_has_written(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync, "_warned", set())
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{refusing.getsockname()[1]}"
        app = Scheduler(url, name="shop", retry_seconds=0)

        @app.task()
        def ship() -> None: ...

        with pytest.raises(Unavailable):
            ship.submit_sync()
        await app.close()
    assert caplog.messages[0].startswith("submit_sync() blocks the event loop")
