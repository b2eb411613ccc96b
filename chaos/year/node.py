"""The real node as a replica that applies the test's log entries, without consensus or HTTP.

The node never leads, so none of its actors runs. Its history is a real file with the real upkeep,
and is written after every entry, as it would be at an ordinary pace.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from chaos.sim.history import SimHistory
from cluster.clock import ManualClock
from cluster.history import ScheduleEventRecord
from cluster.history.job_rows_to_records import FinishedBatch
from cluster.history.pruning_and_merging import HistoryMaintenance
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.commands import Batch, Command, RaiseLevel, encode_batch
from cluster.machine.effects import Effects, Finished
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.settings import Settings
from quorate.testing.node_without_raft import SingleNode

READER_CACHE_BYTES = 1 << 20  # Small, so that even a short run fills it.


class RefusedError(AssertionError):
    """The state machine rejected a command that a correct leader would propose."""


class _Buffer(SimHistory):
    """Holds the jobs that an entry has finished, until the node writes them."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop(), {}, {})
        self.batches: list[tuple[int, Sequence[Finished]]] = []
        self.events: list[ScheduleEventRecord] = []

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        self.batches.append((index, finished))

    def add_schedule_events(self, index: int, events: Sequence[ScheduleEventRecord]) -> None:
        self.events += events

    def stats(self) -> dict[str, int]:
        return {}


class FastNode(SingleNode):
    """`book` applies a log entry at the time of `wall`. Create the node inside an event loop."""

    def __init__(self, folder: Path, clock: ManualClock, retention_ms: int) -> None:
        super().__init__(Settings(data=folder), clock)
        self.wall, self._buffer = clock, _Buffer()
        self.assemble(seed=0)
        self.state = self.raft.state
        self.metrics.is_catching_up = False  # Otherwise `/metrics` would leave out the queues.
        self.raft.on_effects(self._write)
        path = folder / "history.sqlite"
        self.writer, self.reader = HistoryDatabase(path), HistoryDatabase(path, READER_CACHE_BYTES)
        self.upkeep = HistoryMaintenance(path, self.writer, retention_ms, clock)
        self.book(RaiseLevel(HIGHEST_LEVEL))

    def open_history(self, *unused: object) -> _Buffer:  # type: ignore[override]
        return self._buffer

    def book(self, *commands: Command) -> Effects:
        """Apply the commands as one entry. Raises RefusedError if one is rejected."""
        index = self.raft.applied_index + 1
        entry = encode_batch(Batch(1, self.wall.now_ms(), list(commands)))
        results = cast(list[Result], self.raft.apply(entry, index))
        if refused := [each for each in results if isinstance(each, Rejected)]:
            raise RefusedError(f"entry {index}, {commands}: {refused}")
        assert not self.raft.listener_errors_total, "a listener raised an exception: see the log"
        return self._effects

    def _write(self, effects: Effects, index: int) -> None:
        self._effects, buffer = effects, self._buffer
        if buffer.batches or buffer.events:
            ended = FinishedBatch.of(buffer.batches)
            self.writer.write(ended, index, durable=False, events=buffer.events, complete_to=index)
            buffer.batches, buffer.events = [], []

    def tidy(self) -> None:
        """Run all pending maintenance of the history."""
        while self.upkeep.step():
            pass

    def close(self) -> None:
        self.upkeep.close()
        self.reader.close()
        self.writer.close()
