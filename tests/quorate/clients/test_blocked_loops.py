"""Tests that a blocking call inside an event loop logs one warning with the async alternative."""

from __future__ import annotations

import asyncio
import sys

import pytest

from quorate import Scheduler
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
