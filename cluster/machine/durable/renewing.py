"""Functions without an end begin again, or they would have ever more steps behind them."""

from __future__ import annotations

from cluster.machine.base.steps import at_once
from cluster.machine.durable.calling import cancel_calls
from cluster.machine.durable.records import Function
from cluster.machine.durable.waking import functions
from cluster.machine.effects import Effects
from cluster.machine.jobs.ending.unfinished import step_aside
from cluster.machine.mailboxes import delivery
from cluster.machine.state import State
from cluster.machine.tables import Job


def renew(state: State, job: Job, row: Function, payload: bytes, effects: Effects) -> None:
    """What its calls have done stays, whatever becomes of it from now on."""
    table = functions(state)
    at_once(cancel_calls(state, job.id, "began again without it", effects))
    state.tables.callers.let_go(job.id)
    table.by_job[job.id] = row
    table.close_all(job.id)
    table.put_records(row, ())
    delivery.begin_again(state, job)
    row.restarts, row.away = row.restarts + 1, 0
    job.payload, job.failures = payload, 0
    step_aside(state, job, state.now_ms, effects)
