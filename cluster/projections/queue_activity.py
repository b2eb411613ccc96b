"""Counts jobs by what they do, and not by their status.

A durable function that sleeps or waits holds no slot and needs none. It stays on its worker for a
while with the status running, and is then suspended with the status pending. Both count as
sleeping, and as nothing else.
"""

from collections import Counter
from collections.abc import Callable, Iterable

from msgspec import Struct

from cluster.machine.state import State
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.tables import QueueRow


class QueueActivity(Struct, gc=False):
    name: str
    scheduled: int = 0
    ready: int = 0
    retrying: int = 0
    running: int = 0
    sleeping: int = 0

    @property
    def waiting(self) -> int:
        """The backlog: the jobs that have yet to start, or to be retried."""
        return self.scheduled + self.ready + self.retrying


def sleeping_ids(state: State, running_ids: Iterable[int], now_ms: int) -> list[int]:
    """Returns those of these running jobs that are functions which sleep or wait."""
    functions = state.tables.functions.by_job
    if not functions:
        return []
    function_ids = filter(functions.__contains__, running_ids)
    return [job_id for job_id in function_ids if functions[job_id].sleeps_at(now_ms)]


def used_slots(state: State, worker: WorkerRow, now_ms: int) -> int:
    """Returns how many of a worker's slots are used. The jobs of a batch share one slot, so a
    worker can have more jobs than slots."""
    jobs = len(worker.running) - len(sleeping_ids(state, worker.running, now_ms))
    jobs += len(state.tables.stopping.attempts_on_worker(worker.id))
    return min(jobs, worker.spec.slots)


def total_used_slots(state: State, now_ms: int) -> int:
    return sum([used_slots(state, worker, now_ms) for worker in state.tables.workers.values()])


def queues(state: State, now_ms: int, names: Iterable[str] | None = None) -> list[QueueActivity]:
    """Returns the counts of these queues, or of all. Those of an unknown queue are zero."""
    if names is None:
        return queues_later(state, now_ms)()
    on_workers = sleeping_on_workers(state, now_ms)
    rows = (state.tables.queues.get(name) or QueueRow(name) for name in names)
    return [_activity(row, on_workers) for row in rows]


def queues_later(state: State, now_ms: int) -> Callable[[], list[QueueActivity]]:
    """Returns a function that computes `queues` in another thread. There may be ten thousand
    queues, and the event loop may change their counts meanwhile."""
    rows = list(state.tables.queues.values())
    on_workers = sleeping_on_workers(state, now_ms)
    return lambda: [_activity(row, on_workers) for row in rows]


def total_suspended(state: State) -> int:
    if not state.tables.functions.by_job:
        return 0
    return sum([len(queue.suspended) for queue in state.tables.queues.values()])


def sleeping_on_workers(state: State, now_ms: int) -> Counter[str]:
    """Counts the sleeping functions that are not suspended yet, by queue."""
    tables = state.tables
    counts = Counter[str]()
    if tables.functions.by_job:
        for worker in tables.workers.values():
            jobs = tables.jobs.rows_of(sleeping_ids(state, worker.running, now_ms))
            counts.update(job.spec_row.spec.queue for job in jobs)
    return counts


def _activity(row: QueueRow, on_workers: Counter[str]) -> QueueActivity:
    suspended = len(row.suspended)
    on_worker = on_workers.get(row.name, 0)
    return QueueActivity(
        row.name,
        scheduled=row.scheduled,
        ready=row.ready,
        retrying=max(row.retrying - suspended, 0),
        running=max(row.running - on_worker, 0),
        sleeping=suspended + on_worker,
    )
