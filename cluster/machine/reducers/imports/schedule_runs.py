"""Shows an imported run in the ledger of its schedule."""

from cluster.machine.reducers.ledgers.capacity import trim_ledger
from cluster.machine.reducers.ledgers.updates import record_run, stored_ledger
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import StoredJob, StoredWorkflow
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import TRIGGERED, Interval
from cluster.machine.tables import JobExtra


def record_imported_run(state: State, item: StoredJob | StoredWorkflow) -> None:
    """The run counts as triggered, so that it replaces no run of the new primary."""
    if isinstance(item, StoredWorkflow):
        flow = item.row
        schedule_id, logical, run_state = flow.schedule_id, flow.logical, flow.state
        started_ms, ended_ms = flow.created_ms, flow.ended_ms
        nominal_ms = logical.nominal_ms if logical else started_ms
    else:
        letter = item.letter()
        extra, started_ms = letter.job.extra or JobExtra(), letter.job.created_ms
        schedule_id, logical, nominal_ms = extra.schedule_id, extra.logical, extra.nominal_ms
        run_state, ended_ms = max(letter.job.state, lifecycle.RUNNING), letter.finished_ms
    row = state.tables.schedules.get(schedule_id)
    ledger = None if row is None else stored_ledger(state, row)
    if row is None or ledger is None or ledger.find_run(item.origin.id, nominal_ms):
        return
    interval = Interval(
        nominal_ms=nominal_ms,
        start_ms=logical.start_ms if logical else 0,
        timezone=row.plan.timezone,
        state=run_state,
        run_id=item.origin.id,
        kind=TRIGGERED,
        started_ms=started_ms,
        count=1,
        is_workflow=isinstance(item, StoredWorkflow),
        ended_ms=ended_ms,
    )
    record_run(ledger, interval)
    trim_ledger(state, ledger)
