"""What a node keeps and derives, fed with log entries in virtual time, without consensus or HTTP.

Machine, ready queues, metrics, archivist, and the history with its file and upkeep are the shipped
ones. The history is written after every entry, because an ordinary pace gives it no more.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, cast

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.history.archivist import Archivist
from cluster.clock import ManualClock
from cluster.history import History, PastEvent
from cluster.history.finished_job_conversion import FinishedBatch
from cluster.history.pruning_and_merging import Maintenance
from cluster.history.sqlite_store import Store
from cluster.machine.apply import apply
from cluster.machine.command_results import Rejected, Result
from cluster.machine.commands import Batch, Command, RaiseLevel
from cluster.machine.effects import Effects, EffectsListener, Finished
from cluster.machine.levels import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.projections.metrics import Metrics
from cluster.raft_state import RaftState

READER_CACHE_BYTES = 1 << 20  # small, so that a short run fills it, too


class RefusedError(AssertionError):
    """The machine refuses what a correct leader proposed."""


class _Log:
    """Stands for the replica: keeps who wants to hear of effects."""

    def __init__(self) -> None:
        self.listeners: list[EffectsListener] = []

    def on_effects(self, listener: EffectsListener, *kinds: str) -> None:
        self.listeners.append(listener)

    def on_restored(self, listener: Callable[[State], None]) -> None:
        """There is no snapshot."""

    def before_truncation(self, gate: Callable[[int], Awaitable[None]]) -> None:
        """The log is not kept."""


class _Archivist(Archivist):
    def count_workers_soon(self) -> None:
        """Nobody comes or goes here, and no event loop runs."""


class _Shelf:
    """Stands for the history's buffer: takes what an entry finished, until it is written."""

    def __init__(self) -> None:
        self.lots: list[tuple[int, Sequence[Finished]]] = []
        self.events: list[PastEvent] = []

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        self.lots.append((index, finished))

    def add_schedule_events(self, index: int, events: Sequence[PastEvent]) -> None:
        self.events += events


class FastNode:
    """`book` applies a log entry, of the moment that `clock` shows."""

    def __init__(self, folder: Path, clock: ManualClock, retention_ms: int) -> None:
        self.clock = clock
        self.state = State()
        self.ready = ReadyQueues()
        self.metrics = Metrics(lambda: self.state, dict)
        self.path = folder / "history.sqlite"
        self.writer = Store(self.path)
        self.reader = Store(self.path, READER_CACHE_BYTES)
        self.upkeep = Maintenance(self.path, self.writer, retention_ms, clock)
        self._backup_folder = _Shelf()
        log = _Log()
        _Archivist(cast(RaftState, log), cast(History, cast(Any, self._backup_folder)))
        self._listeners = log.listeners
        self._index = 0
        self.book(RaiseLevel(HIGHEST_LEVEL))

    def book(self, *commands: Command) -> tuple[list[Result], Effects]:
        """Raises RefusedError."""
        self._index += 1
        results, effects = apply(self.state, Batch(1, self.clock.now_ms(), list(commands)))
        if refused := [each for each in results if isinstance(each, Rejected)]:
            raise RefusedError(f"entry {self._index}, {commands}: {refused}")
        self.ready.feed(effects)
        self.metrics.feed(effects)
        for listener in self._listeners:
            listener(effects, self._index)
        self._write()
        return results, effects

    def _write(self) -> None:
        backup_folder = self._backup_folder
        if backup_folder.lots or backup_folder.events:
            ended = FinishedBatch.of(backup_folder.lots)
            self.writer.write(
                ended,
                self._index,
                durable=False,
                events=backup_folder.events,
                complete_to=self._index,
            )
            backup_folder.lots, backup_folder.events = [], []

    def tidy(self) -> None:
        """All that the upkeep of the history has to do by now."""
        while self.upkeep.step():
            pass

    def close(self) -> None:
        self.upkeep.close()
        self.reader.close()
        self.writer.close()
