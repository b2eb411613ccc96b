"""Describes the concurrency limit that holds a job back, for `why`."""

from cluster.machine.reducers.limits.assignment_checks import LimitCheck
from cluster.machine.state import State


def concurrency_text(state: State, check: LimitCheck) -> str:
    current = check.limit.concurrency
    if not check.limit.is_adaptive:
        return f"a concurrency limit of {current}"
    declared = state.tables.limits.declared(check.subject).concurrency
    if current == declared:
        return f"an adaptive concurrency limit of {current}, which is its highest value"
    return (
        f"an adaptive concurrency limit of {current}, which outage errors have lowered from "
        f"{declared}"
    )
