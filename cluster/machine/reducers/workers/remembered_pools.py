"""Records the pool of a worker that leaves."""

from cluster.machine.base.feature_levels import LEVEL_10
from cluster.machine.state import State
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workers.tables.remembered_pools import PastPool, PastPools


def is_or_was_served(state: State, queue: str, name: str) -> bool:
    """Return whether a current worker or a remembered pool serves this queue and task."""
    return state.tables.workers.active.offers(queue, name) or any(
        name in spec.tasks and (queue in spec.queues or "*" in spec.queues)
        for spec in (row.spec for row in state.tables[PastPools].rows())
    )


def remember_pool(state: State, spec: WorkerSpec) -> None:
    """Record the pool of a worker that has left."""
    if state.level >= LEVEL_10:
        state.tables[PastPools].put(PastPool(spec, state.now_ms))
        state.tables[PastPools].make_room(state)
