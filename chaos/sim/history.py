"""A job history without SQLite. Records become durable after a delay; a crash loses the rest."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from cluster.history import FinishedJob, ScheduleEventRecord
from cluster.history.hourly_and_daily_totals import JobTotals, TotalsKey
from cluster.history.job_rows_to_records import to_history_record
from cluster.history.pool_size_samples import WorkerCountHistory
from cluster.history.step_journals import JournalCopies
from cluster.machine.effects import Finished
from cluster.vitals.budgets import Budgets

SYNC_S = 0.3


class SimHistory:
    """The part of a history that the leader's actors use.

    `durable` belongs to the node's disk and survives a crash; the buffer does not."""

    is_complete = True
    copies = JournalCopies(Path(), Budgets)  # It is unused, because no gaps are fetched.

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        durable: dict[int, dict[int, FinishedJob]],
        totals: dict[TotalsKey, JobTotals],
    ) -> None:
        self.worker_counts = WorkerCountHistory()
        self._loop = loop
        self._durable = durable
        self._totals = totals
        self._buffer: list[tuple[int, Sequence[Finished]]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    def retain(self, retention: object) -> None:
        """Nothing expires within a simulation."""

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        self._buffer.append((index, finished))
        if self._timer is None:
            self._timer = self._loop.call_later(SYNC_S, self._sync)

    def add_schedule_events(self, index: int, events: Sequence[ScheduleEventRecord]) -> None:
        """Discard schedule events, because no job depends on them."""

    def skip_to(self, index: int, until_ms: int) -> None:
        """Does nothing, because the node's storage tracks skipped entries in `gaps`."""

    def on_gap(self, listener: Callable[[], None]) -> None:
        """Does nothing, because gaps are not fetched from other nodes."""

    async def totals(self, *query: object) -> dict[TotalsKey, JobTotals]:
        return self._totals

    def _sync(self) -> None:
        self._timer = None
        buffer, self._buffer = self._buffer, []
        for index, lot in buffer:
            for finished in lot:
                self._durable.setdefault(finished.job.id, {})[index] = to_history_record(
                    finished, index
                )
        waiting, self._waiting = self._waiting, []
        for _, future in waiting:
            if not future.done():
                future.set_result(None)

    async def flushed(self, index: int) -> None:
        """Returns when all that was added up to `index` is durable."""
        if any(position <= index for position, _ in self._buffer):
            future: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append((index, future))
            await future
