"""The table of child jobs that durable functions have called.

A call stays in the table for as long as it may have to be cancelled or undone (compensated).
"""

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import chain

from msgspec.structs import replace

from cluster.machine.base.cold_values import WarmRows
from cluster.machine.base.snapshot_record_splitting import (
    DictRecords,
    RecordsInParts,
    chunks_by_weight,
    encoded_rows,
)
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.durable.commands import Call
from cluster.machine.stored.durable.rows import ENDED, Called, Caller, Function, UnusedUndo
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.jobs.tables.watchers import WatcherIndex

# Watcher kinds. CALLS fires when a called job ends. CALLERS fires when a caller ends, and cancels
# its open calls. UNDOS fires once the caller's attempt has really stopped, and undoes its completed
# calls.
CALLS, CALLERS, UNDOS = "calls", "callers", "undos"


def _snapshot_rows(row: Caller) -> Iterator[Caller]:
    """Divide a function's calls among rows with the same job id, because a snapshot reads and
    writes each row in memory."""

    def size_of(job_ids: list[int]) -> int:
        return sum(len(row.calls[job_id].outcome) for job_id in job_ids)

    if not row.calls:
        yield row
    for job_ids in chunks_by_weight(row.calls, size_of):
        yield Caller(row.job_id, {job_id: row.calls[job_id] for job_id in job_ids})


class Callers(KeyedTable[int, Caller]):
    section = "callers"
    row = Caller

    def __init__(self, watched: WatcherIndex) -> None:
        super().__init__()
        self._watched = watched
        self.warm = WarmRows()  # shared with `Tables`
        self.public_jobs: dict[int, int] = {}  # `Called.public_job`, by the id of the called job
        self.repeating_jobs: dict[int, set[int]] = {}  # the reverse
        self._abandoning: set[int] = set()  # Invariant: has each caller with an abandoned call.

    def records_in_parts(self) -> RecordsInParts:
        return DictRecords([self._rows], self._records_of)

    def _records_of(self, rows: dict[int, Caller]) -> Iterable[object]:
        return encoded_rows(chain.from_iterable(map(_snapshot_rows, rows.values())))

    def load(self, rows: Iterable[Caller]) -> None:
        for row in rows:
            earlier = self._rows.get(row.job_id)
            self.put(row)
            if earlier is not None:
                row.calls = earlier.calls | row.calls

    def find(self, job_id: int) -> Caller | None:
        return self._rows.get(job_id)

    def get(self, job_id: int) -> Caller:
        return self._rows[job_id]

    def open_calls(self, job_id: int) -> list[int]:
        """Return the ids of the function's calls that have neither ended nor been abandoned."""
        row = self._rows.get(job_id)
        calls = row.calls.items() if row is not None else ()
        return [i for i, each in calls if each.is_open and not each.is_abandoned]

    def stopping_calls(self, job_id: int) -> list[int]:
        """Return the ids of the function's abandoned calls that may still complete."""
        row = self._rows.get(job_id) if job_id in self._abandoning else None
        calls = row.calls.items() if row is not None else ()
        return [i for i, each in calls if each.is_open and each.is_abandoned]

    def callers_of(self, job_id: int) -> list[Caller]:
        """Return the functions that watch for the end of this job, ordered by id."""
        return [self._rows[each.id] for each in self._watched.of(job_id) if each.kind == CALLS]

    def unused_undos(self, job_id: int) -> tuple[UnusedUndo, ...]:
        """Return the undos that a failure of this function would run, in the order of its calls."""
        row = self._rows.get(job_id)
        return tuple(
            UnusedUndo(each.wait, each.undo)
            for each in (row.calls.values() if row is not None else ())
            if each.undo is not None and each.outcome and not each.is_abandoned
        )

    def take_over(self, clone: Function, undos: Iterable[UnusedUndo]) -> None:
        """Give a clone the undos of the calls whose results it has copied."""
        outcomes = {each.name: each.value for each in clone.records if each.kind == ENDED}
        for each in undos:
            if outcome := outcomes.get(each.wait.name):
                job_id = each.wait.awaited_job
                self.add(clone.job_id, job_id, Called(each.wait, False, each.undo))
                self.complete(self._rows[clone.job_id], job_id, bytes(outcome))

    def abandon(self, row: Caller, job_id: int) -> None:
        called = row.calls[job_id]
        row.calls[job_id] = replace(called, wait=replace(called.wait, awaited_job=0))
        self._abandoning.add(row.job_id)

    def forget_calls(self, job_id: int) -> None:
        """Forgets the calls of this function, except those that are still to be undone."""
        if (row := self._rows.get(job_id)) is not None:
            self.keep_only(row, lambda each: each.is_abandoned)

    def keep_only(self, row: Caller, is_kept: Callable[[Called], bool]) -> None:
        for job_id in [i for i, each in row.calls.items() if not is_kept(each)]:
            self.remove(row, job_id)
        if not row.calls:
            self.drop(row.job_id)

    def put(self, row: Caller) -> None:
        self._rows[row.job_id] = row
        for kind in (CALLERS, UNDOS):
            self._watched.add(row.job_id, JobWatcher(kind, row.job_id))
        for job_id, called in row.calls.items():
            self._watched.add(job_id, JobWatcher(CALLS, row.job_id))
            self._index(row.job_id, job_id, called)
        if row.calls:
            self.warm.callers.add(row.job_id)

    def restore(self, row: Caller) -> None:
        """Put back the calls of a cancelled function, beside those that have outlasted it."""
        if (left := self._rows.get(row.job_id)) is not None:
            row.calls |= {i: each for i, each in left.calls.items() if each.awaits_retry}
        self.put(row)

    def add(self, caller: int, job_id: int, called: Called) -> None:
        if caller not in self._rows:
            self.put(Caller(caller, {}))
        calls = self._rows[caller].calls
        existing = calls.setdefault(job_id, called)  # A unique key may name a known job.
        if existing.is_abandoned:
            calls[job_id] = replace(called, is_own=existing.is_own, public_job=existing.public_job)
        self._watched.add(job_id, JobWatcher(CALLS, caller))
        self._index(caller, job_id, calls[job_id])

    def _index(self, caller: int, job_id: int, called: Called) -> None:
        if called.is_abandoned:
            self._abandoning.add(caller)
        if called.public_job and not called.outcome:
            self.public_jobs[job_id] = called.public_job
            self.repeating_jobs.setdefault(called.public_job, set()).add(job_id)

    def _unindex(self, job_id: int, called: Called) -> None:
        if called.public_job and self.public_jobs.pop(job_id, 0):
            self.repeating_jobs[called.public_job].remove(job_id)
            if not self.repeating_jobs[called.public_job]:
                del self.repeating_jobs[called.public_job]

    def complete(self, row: Caller, job_id: int, outcome: bytes) -> None:
        """Record that a call has completed. The call is kept only if it has an undo."""
        called = row.calls[job_id]
        self.remove(row, job_id)
        if called.undo is not None:
            row.calls[job_id] = replace(called, outcome=outcome)
            self.warm.callers.add(row.job_id)

    def fail(self, row: Caller, job_id: int) -> None:
        """Mark a call as failed. The job stays watched, because a dead letter can be retried."""
        row.calls[job_id] = replace(row.calls[job_id], has_failed=True)

    def forget_failed(self, caller: int) -> None:
        row = self._rows.get(caller)
        for job_id, called in [*row.calls.items()] if row is not None else ():
            if called.has_failed and not called.outcome:
                self.remove(self._rows[caller], job_id)

    def remove(self, row: Caller, job_id: int) -> None:
        self._unindex(job_id, row.calls.pop(job_id))
        self._watched.drop(job_id, JobWatcher(CALLS, row.job_id))

    def drop(self, job_id: int) -> None:
        row = self._rows.pop(job_id, None)
        if row is None:
            return
        self._abandoning.discard(job_id)
        for kind in (CALLERS, UNDOS):
            self._watched.drop(job_id, JobWatcher(kind, job_id))
        for each, called in row.calls.items():
            self._unindex(each, called)
            self._watched.drop(each, JobWatcher(CALLS, job_id))

    def check(self) -> None:
        for row in self._rows.values():
            for job_id, called in row.calls.items():
                assert row.job_id in self._abandoning or not called.is_abandoned, (
                    f"the abandoned call {job_id} is not indexed"
                )
                is_watched = JobWatcher(CALLS, row.job_id) in self._watched.of(job_id)
                assert is_watched or called.outcome, (
                    f"job {row.job_id} does not watch its call, job {job_id}"
                )


def with_payload_digest(move: Call) -> Call:
    """The job's own payload cannot be compared later, because a restart replaces it."""
    if move.wait.payload_digest:
        return move
    digest = digest_of(b"".join(move.groups[0].payloads))
    return replace(move, wait=replace(move.wait, payload_digest=digest))


def digest_of(payload: bytes) -> str:
    return blake2b(payload, digest_size=8).hexdigest()
