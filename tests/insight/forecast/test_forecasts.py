"""Tests the forked forecast process: concurrent requests, cancellation, limits and caching."""

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Any, cast

import pytest

from cluster.history import History
from cluster.insight.forecast import forked_forecast_runner
from cluster.insight.forecast.forked_forecast_runner import (
    ForecastError,
    ForecastParameters,
    ForecastService,
    HistoryInput,
)
from cluster.insight.forecast.results_and_slot_search import ForecastResult
from cluster.machine.state import State
from cluster.raft_state import RaftState

pytestmark = pytest.mark.real


ONE, OTHER = ForecastParameters(1), ForecastParameters(2)


class Node:
    """Stands in for both `RaftState` and `History`, and records the forked child processes."""

    now_ms = 1

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.state, self.forecasts = State(), ForecastService()
        self.children: list[int] = []
        self.has_begun = asyncio.Event()
        fork = os.fork

        def noted() -> int:
            child = fork()
            if child:
                self.children.append(child)
                self.has_begun.set()
            return child

        monkeypatch.setattr(os, "fork", noted)

    async def before_fork(self) -> None:
        """Returns immediately, because no entry is ever partly applied here."""

    async def search(self, look: Callable[..., object]) -> HistoryInput:
        return HistoryInput([], [], {})

    def ask(self, question: ForecastParameters) -> asyncio.Task[ForecastResult]:
        asked = self.forecasts.ask(question, cast(RaftState, self), cast(History, self))
        return asyncio.create_task(asked)


def for_ever(*_: object) -> Any:
    signal.pause()


async def test_a_forecast_ends_when_its_last_caller_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forked_forecast_runner, "compute_forecast", for_ever)
    node = Node(monkeypatch)
    first, second = node.ask(ONE), node.ask(ONE)
    await node.has_begun.wait()
    with pytest.raises(ForecastError, match="another forecast"):
        await node.ask(OTHER)
    first.cancel()
    await asyncio.wait([first])
    os.kill(node.children[0], 0)  # the child is still alive
    second.cancel()
    await asyncio.wait([second])
    while True:  # until the waiting thread has reaped the child
        try:
            os.kill(node.children[0], 0)
        except ProcessLookupError:
            break
        await asyncio.sleep(0)
    assert len(node.children) == 1
    monkeypatch.undo()
    assert (await node.ask(OTHER)).horizon_ms == 2


async def test_a_forecast_that_takes_too_long_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forked_forecast_runner, "compute_forecast", for_ever)
    monkeypatch.setattr(forked_forecast_runner, "TIME_S", 0.6)
    with pytest.raises(ForecastError, match="longer than 1 second"):
        await Node(monkeypatch).ask(ONE)


async def test_a_forecast_that_needs_too_much_memory_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forked_forecast_runner, "compute_forecast", lambda *_: bytes(1 << 30))
    with pytest.raises(ForecastError, match="MemoryError"):
        await Node(monkeypatch).ask(ONE)


@pytest.mark.parametrize(("times", "made"), [(0, 2), (1_000_000, 1)])
async def test_a_result_is_cached_for_a_multiple_of_its_computing_time(
    monkeypatch: pytest.MonkeyPatch, times: int, made: int
) -> None:
    monkeypatch.setattr(forked_forecast_runner, "KEPT_TIMES", times)
    node = Node(monkeypatch)
    assert await node.ask(ONE) == await node.ask(ONE)
    assert len(node.children) == made
