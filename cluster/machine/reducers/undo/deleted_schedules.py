"""Restores a deleted schedule from its before-image."""

import msgspec

from cluster.machine.base.command_results import Rejected
from cluster.machine.effects import Effects
from cluster.machine.reducers.schedules.recent_history import record_event
from cluster.machine.reducers.schedules.run_outcome_tracking import catch_up_after_deletion
from cluster.machine.state import State
from cluster.machine.stored.schedules.snapshot_format import ScheduleEntry, schedule_row
from cluster.machine.stored.schedules.tables.side_tables import ScheduleOmissionTable
from cluster.machine.stored.time.replicated_timers import BACKFILL, SCHEDULE
from cluster.machine.stored.undo.before_image import ScheduleBeforeImage

_decode = msgspec.msgpack.Decoder(ScheduleBeforeImage).decode


def decode_schedule(data: bytes) -> ScheduleEntry:
    return _decode(data).entry


def restore_schedule(state: State, data: bytes, effects: Effects) -> Rejected | None:
    """Restore a deleted schedule. The leader decides about the occurrences it has missed."""
    before_image = _decode(data)
    row, calendars = schedule_row(before_image.entry), state.tables.calendars
    if row.id in state.tables.schedules:
        return Rejected.CONFLICT
    if any(name not in calendars for name in row.plan.calendars):
        return Rejected.UNKNOWN_CALENDAR
    row.version, row.changed_ms = max(row.version + 1, state.first_version), state.now_ms
    state.tables.schedules[row.id] = row
    state.tables.schedule_links.put(before_image.links)
    state.tables[ScheduleOmissionTable].store(row.id, before_image.omissions)
    state.tables.schedule_workflows.store(row.id, before_image.workflow)
    catch_up_after_deletion(state, row, before_image.runs, before_image.ledger)
    for name in row.plan.calendars:
        calendars[name].users[row.id] = None
    if row.next_fire_ms > state.now_ms:
        row.timer = state.timers.add(row.next_fire_ms, SCHEDULE, (row.id,))
    elif row.next_fire_ms:
        state.due_schedules[row.id] = None
        effects.schedules_due.append((row.id, row.next_fire_ms))
    for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
        if backfill.next_ms:
            backfill.next_ms = max(backfill.next_ms, state.now_ms + 1)
            backfill.timer = state.timers.add(backfill.next_ms, BACKFILL, [row.id])
    state.schedules_freed[row.id] = None
    record_event(state, row, effects, "changed", reason="its deletion was undone")
    return None
