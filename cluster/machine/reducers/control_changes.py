"""The reducer that changes the controls of a queue or task, with its consequences for jobs."""

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.links.priority_inheritance import withdraw_ready_job
from cluster.machine.reducers.queues.controls import set_control
from cluster.machine.reducers.queues.window_exemptions import passes_windows
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.workflows.tables.workflows import job_ids_of

JOBS_PER_YIELD = 1_000


@reduces(SetControl)
def change_control(
    state: State, command: SetControl, effects: Effects
) -> Result | Yielding[Result]:
    had_windows = command.name in state.tables.controls.windowed
    result = set_control(state, command, effects)
    if command.windows and not had_windows and result == DONE:
        return _requeue_exempt_jobs(state, command.name, effects)
    return result


def _requeue_exempt_jobs(state: State, queue: str, effects: Effects) -> Yielding[Result]:
    """Let the ready jobs that pass a queue's first windows return in lines that these do not
    block."""
    tables = state.tables
    job_ids = {*tables.functions.by_job}
    for caller in tables.callers.rows():
        job_ids.update(caller.calls)
    for row in tables.loose_ends.rows():
        job_ids.update(row.undo_ids)
    for flow in tables.workflows.by_id.values():
        for step_index in tables.workflows.graphs[flow.id].teardowns:
            job_ids.update(job_ids_of(flow.steps[step_index]))
    for count, job_id in enumerate(sorted(job_ids), 1):
        if not count % JOBS_PER_YIELD:
            yield
        entry = tables.jobs.find(job_id)
        if entry is None or entry.state != lifecycle.READY or entry.spec_row.spec.queue != queue:
            continue
        if passes_windows(tables, job_id) and (job := state.mutable_job(job_id)) is not None:
            withdraw_ready_job(state, job, effects)
    return DONE
