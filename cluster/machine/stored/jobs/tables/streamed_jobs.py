"""Records which attempts have streamed chunks. The chunks are only in the leader's memory.

A leader that has no chunks of an attempt learns here whether a reader has missed any. A job that
never streams has no row. Rows outlive their jobs, until newer rows need the room.
"""

from collections.abc import Callable
from itertools import islice

from msgspec import Struct

from cluster.machine.base.table_protocols import KeyedTable

JOBS_MAX = 50_000  # Live jobs and dead letters keep their rows beyond this limit.
EXAMINED_AT_ONCE = 100
ATTEMPTS_MAX = 32  # per job


class StreamedJob(Struct, array_like=True, frozen=True, gc=False):
    job_id: int
    attempts: tuple[int, ...]  # the latest attempts that have streamed, in ascending order
    evicted_up_to_id: int = 0  # carries the table's value into snapshots


class StreamedJobs(KeyedTable[int, StreamedJob]):
    """Invariant: only completed or deleted jobs up to `evicted_up_to_id` have lost their rows."""

    section = "streamed_jobs"
    row = StreamedJob

    def __init__(self) -> None:
        super().__init__()
        self.evicted_up_to_id = 0

    def put(self, row: StreamedJob) -> None:
        self._rows[row.job_id] = row
        self.evicted_up_to_id = max(self.evicted_up_to_id, row.evicted_up_to_id)

    def attempts_of(self, job_id: int) -> tuple[int, ...]:
        row = self._rows.get(job_id)
        return () if row is None else row.attempts

    def add(self, job_id: int, attempt: int, is_stored: Callable[[int], bool]) -> None:
        """Record an attempt. A full table drops no job for which `is_stored` is true."""
        known = self.attempts_of(job_id)
        if not known and len(self._rows) >= JOBS_MAX:
            self._make_room(is_stored)
        attempts = tuple(sorted({*known, attempt})[-ATTEMPTS_MAX:])
        self.put(StreamedJob(job_id, attempts, self.evicted_up_to_id))

    def may_have_streamed(self, job_id: int, attempts: range, *, is_old: bool) -> bool:
        """Return False if all these attempts were silent. `is_old` says whether the job may have
        finished so long ago that its row was evicted."""
        known = self.attempts_of(job_id)
        if not known:
            return is_old and job_id <= self.evicted_up_to_id
        if len(known) == ATTEMPTS_MAX and attempts.start < known[0]:
            return True
        return any(attempt in attempts for attempt in known)

    def _make_room(self, is_stored: Callable[[int], bool]) -> None:
        for job_id in [*islice(self._rows, EXAMINED_AT_ONCE)]:
            row = self._rows.pop(job_id)
            if is_stored(job_id):
                self._rows[job_id] = row
            else:
                self.evicted_up_to_id = max(self.evicted_up_to_id, job_id)
