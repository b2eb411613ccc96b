"""What workers say that attempts have used: it enters the log before the results of these."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cluster.actors.proposals.proposer import Part
from cluster.actors.services import NotLeader, Overloaded, Services
from cluster.machine.jobs.measures import AMOUNT_MAX, MeasureJobs
from cluster.machine.levels import COMMAND_LEVELS
from cluster.raft_state import RaftState
from quorate.wire.frames.from_worker import MeasuredItem
from quorate.wire.workers import EndRequest

HELD_MAX = 20_000  # of one worker, whose results may never come


class _Measures:
    """The command is made when its turn has come: only then it is known how long it took until the
    cluster hears of an attempt's end, for which those that shared a slot must not pay one each."""

    __slots__ = ("_items", "_raft", "_worker_id")

    def __init__(self, raft: RaftState, worker_id: int, items: Sequence[MeasuredItem]) -> None:
        self._raft, self._worker_id, self._items = raft, worker_id, items

    def parts(self) -> list[Part]:
        items, jobs = self._items, self._raft.state.tables.jobs
        rows = [jobs.row(item.job_id) if item.took_ms else None for item in items]
        now_ms = self._raft.now_ms  # as late as can be, since the entry's time is taken after it
        ways_ms = [
            0 if job is None else max(now_ms - job.started_ms - item.took_ms, 0)
            for item, job in zip(items, rows, strict=True)
        ]
        command = MeasureJobs(
            self._worker_id,
            [item.job_id for item in items],
            [item.attempt for item in items],
            [min(item.cpu_us, AMOUNT_MAX) for item in items],
            [min(item.memory_bytes, AMOUNT_MAX) for item in items],
            [min(i.slotless_ms + ms, AMOUNT_MAX) for i, ms in zip(items, ways_ms, strict=True)],
        )
        return [(command, None)]

    def failed(self, error: Exception) -> None:
        """What is lost is not known then, and no job depends on it."""


def measure(services: Services, worker_id: int, items: Sequence[MeasuredItem]) -> None:
    """Waits for nothing."""
    if services.raft.feature_level < COMMAND_LEVELS[MeasureJobs] or not items:
        return
    services.registry.completions.begin_anew()
    try:
        services.proposer.propose_late(_Measures(services.raft, worker_id, items))
    except (NotLeader, Overloaded):
        return


class StreamMeasures:
    """Those of one connection. What is said of an attempt that shared a slot waits for its result,
    to enter the log together with it: each would pay for all the time between the two."""

    __slots__ = ("_held", "_services", "_worker_id")

    def __init__(self, services: Services, worker_id: int) -> None:
        self._services, self._worker_id = services, worker_id
        self._held: dict[int, MeasuredItem] = {}

    def take(self, items: Sequence[MeasuredItem]) -> None:
        if len(self._held) < HELD_MAX:
            self._held.update((item.job_id, item) for item in items if item.took_ms)
            items = [item for item in items if not item.took_ms]
        measure(self._services, self._worker_id, items)

    def before_ends(self, job_ids: Iterable[int]) -> None:
        """Their results are proposed next."""
        if held := self._held:
            items = [held.pop(job_id) for job_id in job_ids if job_id in held]
            measure(self._services, self._worker_id, items)


def measure_end(
    services: Services, worker_id: int, job_id: int, attempt: int, said: EndRequest
) -> None:
    """The same of an attempt that ends with this request. `worker_id` 0: whoever runs it."""
    if said.cpu_seconds is said.memory_bytes is said.slotless_seconds is None:
        return
    job = services.raft.state.tables.jobs.row(job_id)
    if job is not None:
        cpu_us = round((said.cpu_seconds or 0) * 1e6)
        times_ms = (round((each or 0) * 1e3) for each in (said.slotless_seconds, said.took_seconds))
        item = MeasuredItem(job_id, attempt, cpu_us, said.memory_bytes or 0, *times_ms)
        measure(services, worker_id or job.worker_id, [item])
