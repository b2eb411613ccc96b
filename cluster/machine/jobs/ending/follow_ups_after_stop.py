"""Starts the callbacks, workflow steps and compensations that wait for a cancelled attempt to
stop."""

from __future__ import annotations

from cluster.machine.base.yielding_generators import Steps
from cluster.machine.effects import Effects, Finished
from cluster.machine.jobs.ending.stopping_jobs_table import Stopping
from cluster.machine.jobs.links.job_end_watchers import notify_stopped
from cluster.machine.state import State
from cluster.machine.workflows.pausing import go_on


def start_waiting_work(state: State, row: Stopping, effects: Effects) -> Steps[None]:
    letter, tables = row.letter, state.tables
    if tables.watched:
        error = letter.error_type, letter.error_message
        finished = Finished(letter.job, letter.finished_ms, None, *error)
        yield from notify_stopped(state, row, finished, effects)
    flow = tables.workflows.by_id.get(row.workflow_id)
    if flow is not None and not tables.stopping.are_of(flow.id):
        yield from go_on(state, flow, effects)
