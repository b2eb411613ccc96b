"""Records the calls whose jobs stream to the readers of their caller.

The chunks are only in the leader's memory, under the id of the called job. This table tells every
leader which called jobs belong to a caller's stream, and in which order. Rows outlive their
callers, until newer rows need the room.

The leader keeps the chunks of a called job until one or two minutes after its caller has ended.
"""

from collections.abc import Callable, Collection
from itertools import islice

from msgspec import Struct

from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.durable.rows import Wait
from cluster.machine.stored.jobs.tables.streamed_jobs import EXAMINED_AT_ONCE, StreamedJobs

ALL_CALLS_MAX = 50_000  # Live callers and dead letters keep their rows beyond this limit.
CALLS_MAX = 1_000  # The latest calls of one caller.


class StreamedCall(Struct, array_like=True, frozen=True, gc=False):
    """One call. `name` and `name_digest` are as in `Wait`. `after` is the position of the caller's
    last chunk before the call. `repeats_job` is the job of the last call with the same name."""

    job_id: int
    name: bytes
    name_digest: str
    after: tuple[int, int]
    repeats_job: int

    @property
    def stable_name(self) -> bytes:
        return self.name_digest.encode() or self.name


class StreamingCaller(Struct, array_like=True, frozen=True, gc=False):
    """The streamed calls of one function. They are numbered from 0, in the order of the calls."""

    job_id: int
    queue: str
    calls: tuple[StreamedCall, ...] = ()
    first_number: int = 0  # Earlier calls were dropped.

    @property
    def next_number(self) -> int:
        return self.first_number + len(self.calls)

    def find(self, number: int) -> StreamedCall | None:
        is_kept = self.first_number <= number < self.next_number
        return self.calls[number - self.first_number] if is_kept else None


class StreamedCalls(KeyedTable[int, StreamingCaller]):
    section = "streamed_calls"
    row = StreamingCaller

    def __init__(self) -> None:
        super().__init__()
        self._callers: dict[int, set[int]] = {}  # by the id of the called job
        self._calls_count = 0

    def find(self, job_id: int) -> StreamingCaller | None:
        return self._rows.get(job_id)

    def callers_of(self, job_id: int) -> Collection[int]:
        """Return the functions whose readers get this job's chunks."""
        return self._callers.get(job_id, ())

    def put(self, row: StreamingCaller) -> None:
        self.drop(row.job_id)
        self._rows[row.job_id] = row
        self._calls_count += len(row.calls)
        for call in row.calls:
            self._callers.setdefault(call.job_id, set()).add(row.job_id)

    def drop(self, job_id: int) -> None:
        if (row := self._rows.pop(job_id, None)) is None:
            return
        self._calls_count -= len(row.calls)
        for called_id in dict.fromkeys(call.job_id for call in row.calls):
            self._callers[called_id].remove(job_id)
            if not self._callers[called_id]:
                del self._callers[called_id]

    def add(self, job_id: int, queue: str, wait: Wait, after: tuple[int, int]) -> None:
        """Record the call that has opened `wait`."""
        row = self._rows.get(job_id) or StreamingCaller(job_id, queue)
        namesakes = (each for each in reversed(row.calls) if each.stable_name == wait.stable_name)
        repeats_job = next((each.job_id for each in namesakes), 0)
        call = StreamedCall(wait.awaited_job, wait.name, wait.name_digest, after, repeats_job)
        calls = (*row.calls, call)[-CALLS_MAX:]
        self.put(StreamingCaller(job_id, queue, calls, row.next_number + 1 - len(calls)))

    def make_room(self, streamed: StreamedJobs, is_stored: Callable[[int], bool]) -> None:
        """Drop some rows of a full table, but none of a job for which `is_stored` is true."""
        if self._calls_count < ALL_CALLS_MAX:
            return
        for row in [*islice(self._rows.values(), EXAMINED_AT_ONCE)]:
            if is_stored(row.job_id):
                self._rows[row.job_id] = self._rows.pop(row.job_id)
            else:
                self.drop(row.job_id)
                attempt, _ = row.calls[-1].after
                streamed.add(row.job_id, attempt, is_stored)  # Readers get a gap.
