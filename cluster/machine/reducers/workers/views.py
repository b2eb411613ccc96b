"""Read-only queries about workers."""

from collections.abc import Iterator
from itertools import islice

from msgspec import Struct

from cluster.machine.state import State
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE, QueueSet
from cluster.machine.stored.workers.rows import WorkerRow, WorkerSpec
from cluster.machine.stored.workers.tables.workers import is_notifier


class WorkerView(Struct, gc=False):
    id: int
    spec: WorkerSpec
    registered_ms: int
    running: list[int]
    draining: bool


def workers(
    state: State, after_id: int, limit: int, queues: QueueSet | None = None
) -> list[WorkerView]:
    """Return workers with ids above `after_id`, in order of registration. With `queues`, return
    only workers that serve no other queues."""
    rows = (
        row
        for row in state.tables.workers.values()
        if row.id > after_id
        and not is_notifier(row.spec)
        and (queues is None or all(map(queues.includes, row.spec.queues)))
    )
    return [_view(row) for row in islice(rows, limit)]


def first_workers(state: State, limit: int) -> Iterator[WorkerRow]:
    """Return the first `limit` worker rows, read-only. Views would copy their lists of running
    jobs."""
    return islice(state.tables.workers.values(), limit)


def worker(state: State, worker_id: int) -> WorkerView | None:
    row = state.tables.workers.get(worker_id)
    return None if row is None else _view(row)


def _view(row: WorkerRow) -> WorkerView:
    return WorkerView(row.id, row.spec, row.registered_ms, list(row.running), row.draining)


def worker_count(state: State) -> int:
    workers = state.tables.workers
    return len(workers) - workers.totals.serving_count(*NOTIFICATION_LANE)


def active_worker_count(state: State) -> int:
    """Return the number of workers that are not draining."""
    return state.tables.workers.totals.active


def total_slots(state: State) -> int:
    """Return the slots of all registered workers."""
    return state.tables.workers.totals.slots
