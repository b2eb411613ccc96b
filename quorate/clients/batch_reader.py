"""Reads the completed jobs of one `submit_many` together.

A caller who waits for one job of a batch usually wants its neighbours next, so one request fetches
them too. Only completed jobs are read ahead, because a failed or cancelled job can be retried.
Every other job, and every error, comes from the job's own request.
"""

import asyncio
from collections.abc import Sequence
from functools import cached_property
from typing import ClassVar, NamedTuple

from ..errors import QuorateError
from ..wire.bulk_operations import PREFER_HEADER, WITH_JOBS, StatusAnswer
from ..wire.public_ids import CELL_SHIFT
from . import payloads
from .connection.sync_async_bridge import is_blocking, now
from .response_types import FINISHED, JobView, read
from .transport import Transport

JOBS_MIN = 8  # A read of fewer jobs is not worth a request.
REACH_MIN = 16  # How many neighbours on each side of a job a read asks for.
REACH_MAX = 250
REACH_PER_FOUND = 4
SKIPS_MAX = 64
KEPT_SECONDS = 1.0  # How long a job that was read ahead stands for the cluster's answer.
QUEUED_SECONDS_MAX = 1.0  # How long a caller waits for the reads of other callers.


class _ReadAhead(NamedTuple):
    view: JobView
    expires_at: float
    erasures: int  # `BatchReader.erasures` before the request


class BatchReader:
    """Shared by the handles of one batch, which are all that can reach its jobs."""

    erasures: ClassVar[int] = 0  # An erasure by this process discards what was read ahead.

    def __init__(self, transport: Transport, ids: Sequence[str]) -> None:
        self._transport = transport
        self._ids = ids
        self._completed: dict[str, _ReadAhead] = {}
        self._is_reading = False
        self._read_ended: asyncio.Future[None] | None = None  # of a read on an event loop
        self._reach = REACH_MIN
        # A read that finds little makes the next callers skip theirs, twice as many each time.
        self._skips = 1  # The first caller may be the only one.
        self._next_skips = 1

    @cached_property
    def _unread(self) -> dict[str, int]:
        """The position of each job that has not been seen finished."""
        return {str(job_id): position for position, job_id in enumerate(self._ids)}

    def take(self, job_id: str) -> JobView | None:
        """Returns the job if it was read ahead. A second call returns None."""
        found = self._completed.pop(job_id, None)
        if found is None or found.erasures != self.erasures or found.expires_at < now():
            return None
        return found.view

    def note_finished(self, job_id: str) -> None:
        self._unread.pop(job_id, None)

    async def read(self, job_id: str) -> JobView | None:
        """Returns the job if a read with its neighbours finds it completed."""
        if self._is_reading and not is_blocking():
            await self._wait_for_other_reads(job_id)
        position = self._unread.get(job_id)
        if position is None or self._is_reading:
            return self.take(job_id)
        if self._skips > 0:
            self._skips -= 1
        elif len(ids := self._unread_around(position)) >= JOBS_MIN:
            await self._read_exclusively(ids)
        return self.take(job_id)

    async def _wait_for_other_reads(self, job_id: str) -> None:
        deadline = now() + QUEUED_SECONDS_MAX
        while job_id in self._unread and (ended := self._read_ended) and now() < deadline:
            if ended.get_loop() is not asyncio.get_running_loop():
                return
            await asyncio.wait((ended,), timeout=deadline - now())

    def _unread_around(self, position: int) -> list[str]:
        """Leaves out the jobs of other cells, because a request goes to one cell."""
        cell = int(self._ids[position]) >> CELL_SHIFT
        near = map(str, self._ids[max(0, position - self._reach) : position + self._reach])
        return [each for each in near if each in self._unread and int(each) >> CELL_SHIFT == cell]

    async def _read_exclusively(self, ids: list[str]) -> None:
        ended = None if is_blocking() else asyncio.get_running_loop().create_future()
        self._is_reading = True
        self._read_ended = ended
        try:
            erasures = self.erasures
            self._keep(await self._request(ids), erasures)
        finally:
            self._read_ended = None
            self._is_reading = False
            if ended is not None:
                ended.set_result(None)

    async def _request(self, ids: list[str]) -> StatusAnswer:
        try:
            response = await self._transport.request(
                "POST",
                "/v1/jobs/status",
                payloads.encode_payload({"ids": ids}),
                params={"consistency": self._transport.consistency},
                headers={PREFER_HEADER: WITH_JOBS},
            )
            return read(response.body, StatusAnswer, "GET")
        except QuorateError:  # The cause may be a neighbour, so the job's own request decides.
            return StatusAnswer()

    def _keep(self, answer: StatusAnswer, erasures: int) -> None:
        read_at = now()
        for job_id, earlier in self._completed.copy().items():  # Other threads take jobs out.
            if earlier.expires_at < read_at:
                self._completed.pop(job_id, None)
        views = answer.jobs or []
        for view in views:
            self._completed[view.job_id] = _ReadAhead(view, read_at + KEPT_SECONDS, erasures)
        for item in answer.items:
            if item.status in FINISHED or not item.ok:
                self.note_finished(item.id)
        self._reach = max(REACH_MIN, min(REACH_PER_FOUND * len(views), REACH_MAX))
        if len(views) < JOBS_MIN // 2:
            self._skips = self._next_skips
            self._next_skips = min(2 * self._next_skips, SKIPS_MAX)
        else:
            self._next_skips = 1
