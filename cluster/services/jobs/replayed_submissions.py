"""Answers a submission that a job repeats in a replay with the work that has its keys, even if the
end of that work has freed them. Nothing is proposed, so no job can end between check and answer."""

from collections.abc import Sequence

from cluster.machine import views
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import JobGroup
from cluster.machine.reducers.workflows.unique_keys import holder
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_CANCEL_PREVIOUS,
    ON_CONFLICT_REJECT,
    ON_CONFLICT_RETURN,
)
from cluster.services.access.sending_job import IS_REPLAY

REPLAYED_POLICIES = (ON_CONFLICT_RETURN, ON_CONFLICT_REJECT, ON_CONFLICT_CANCEL_PREVIOUS)


def replayed_jobs(state: State, groups: Sequence[JobGroup], request_key: str) -> Submitted | None:
    """Returns the result for a replay whose stored keys all have a holder, and otherwise None. A
    known idempotency key comes first, because a newer job may be the holder by now."""
    if not IS_REPLAY.get() or request_key in state.tables.requests:
        return None
    ids: list[int] = []
    for group in groups:
        holder_ids = [views.key_holder(state, key) for key in group.unique_keys or ("",)]
        if not all(holder_ids) or group.on_conflict not in REPLAYED_POLICIES:
            return None
        ids += holder_ids if group.on_conflict != ON_CONFLICT_REJECT else [0] * len(holder_ids)
    return Submitted(0, 0, ids)


def replayed_workflow(state: State, key: str) -> Submitted | None:
    """Returns the result for a replay whose stored key has a holder, and otherwise None."""
    holder_id = holder(state, key) if IS_REPLAY.get() else 0
    return Submitted(holder_id, 0) if holder_id else None
