"""Applies the commands that record facts about single dates: their inputs, and skips."""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.ledgers.lineage import record_sensed_input
from cluster.machine.reducers.ledgers.unmet_waits import record_wait
from cluster.machine.reducers.ledgers.updates import record_gaps, stored_ledger
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import NoteInput, SkipIntervals
from cluster.machine.stored.schedules.rows import Input, Ledger, UnmetWait


@reduces(NoteInput)
def note_input(state: State, command: NoteInput, effects: Effects) -> Result:
    ledger = state.tables.ledgers.by_id.get(command.schedule_id)
    interval = ledger.find_date(command.nominal_ms) if ledger is not None else None
    if ledger is None or interval is None or not interval.run_id:
        return DONE  # A triggered or forgotten run stands for no date.
    used = Input(command.upstream_id, command.from_ms, command.until_ms, command.step)
    if command.waiting_job_id:
        record_wait(state, (ledger, interval), UnmetWait(used, command.waiting_job_id))
        return DONE
    return DONE if record_sensed_input(state, (ledger, interval), used) else Rejected.TOO_MANY


@reduces(SkipIntervals)
def skip_intervals(state: State, command: SkipIntervals, effects: Effects) -> Result:
    row = state.tables.schedules.get(command.schedule_id)
    if row is None or (ledger := stored_ledger(state, row)) is None:
        return Rejected.UNKNOWN_SCHEDULE
    record_gaps(state, row, command.gaps)
    for interval in map(ledger.find, command.nominals):
        if interval is not None and interval.is_skippable:
            interval.note(is_skipped=True)
    for gap in command.bounds:
        _skip_trimmed(ledger, min(gap.bounds, default=0), max(gap.bounds, default=0))
    ledger.recount_failures()
    state.schedules_freed[row.id] = None  # With `depends_on_past`, the next date may start.
    return DONE


def _skip_trimmed(ledger: Ledger, from_ms: int, until_ms: int) -> None:
    for each in ledger.unsettled:
        if each.is_skippable and each.overlaps(from_ms, until_ms):
            part = each.part(from_ms, until_ms)
            part.note(is_skipped=True)
            ledger.record_trimmed(part)
