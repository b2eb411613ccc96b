"""Converts a job's view into the facts that the dispatch gates use to decide whether it may
start."""

from cluster.machine.views import JobView
from cluster.policy.dispatch import GateInputs
from cluster.policy.queue_windows import closed_until_ms


def gate_inputs_of(
    view: JobView, *, is_held_for_memory: bool = False, now_ms: int = 0
) -> GateInputs:
    """Without `now_ms`, time windows are checked at the time of the last log entry."""
    is_closed = (
        view.windows is not None and closed_until_ms(view.windows, now_ms or view.seen_ms) > 0
    )
    return GateInputs(
        is_queue_paused=view.is_queue_paused,
        is_name_paused=view.is_name_paused,
        is_offered=view.is_offered,
        is_queue_full=view.is_queue_full,
        is_name_full=view.is_name_full,
        is_key_full=view.is_key_full,
        is_broken=view.is_broken,
        is_room=view.is_room,
        is_tenant_full=view.is_tenant_full,
        is_held_for_memory=is_held_for_memory,
        waits_for_budget=view.waits_for_budget,
        is_outside_window=is_closed,
    )
