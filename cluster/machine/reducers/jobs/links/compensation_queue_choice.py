"""Chooses the queue for a job's undo (saga compensation) if the user named none.

The usual queue is `default`. If no worker serves the undo task there, it would never run, so it
goes to the queue of the job that it compensates.
"""

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_10
from cluster.machine.reducers.workers import remembered_pools
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import Callback

DEFAULT = "default"


def with_compensation_queue(state: State, undo: Callback, queue: str) -> Callback:
    """Return the undo job for a job of `queue`. It moves to `queue` only if workers serve it there
    and no known worker has served it in the default queue."""
    spec = undo.spec
    tenant_prefix = queue[: queue.find(".") + 1]
    if (
        spec.queue not in (DEFAULT, tenant_prefix + DEFAULT)
        or spec.queue == queue
        or state.level < LEVEL_10
        or remembered_pools.is_or_was_served(state, spec.queue, spec.name)
        or not remembered_pools.is_or_was_served(state, queue, spec.name)
    ):
        return undo
    return replace(undo, spec=replace(spec, queue=queue))
