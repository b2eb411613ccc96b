"""Stores the before-image of a deleted schedule, and restores the schedule from it."""

from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from cluster.machine.command_results import Rejected
from cluster.machine.jobs.stable_encoding import encode_stable
from cluster.machine.schedules.commands import Omissions, ScheduledWorkflow
from cluster.machine.schedules.ledger import Ledger
from cluster.machine.schedules.recent_history import record_event
from cluster.machine.schedules.run_outcome_tracking import catch_up_after_deletion
from cluster.machine.schedules.runs_by_occurrence import ScheduleRuns
from cluster.machine.schedules.side_tables import (
    ScheduleLinks,
    ScheduleOmissionTable,
)
from cluster.machine.schedules.snapshot_format import ScheduleEntry, schedule_entry, schedule_row
from cluster.machine.time.replicated_timers import BACKFILL, SCHEDULE
from cluster.machine.undo.log import UndoLog, UndoPage

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.tables import ScheduleRow


class ScheduleBeforeImage(Struct, array_like=True, gc=False):
    entry: ScheduleEntry
    links: ScheduleLinks
    omissions: Omissions | None = None
    workflow: ScheduledWorkflow | None = None
    runs: ScheduleRuns | None = None
    ledger: Ledger | None = None


# A page that needs none of the later fields leaves them out, so that old logs give the same bytes.
LEGACY_FIELD_COUNT = ScheduleEntry.__struct_fields__.index("starts")

_decode = msgspec.msgpack.Decoder(ScheduleBeforeImage).decode


def record_deleted_schedule(state: State, undo_id: int, row: ScheduleRow) -> None:
    """Write a schedule's before-image to the undo log before the schedule is deleted."""
    log, links = state.tables[UndoLog], state.tables.schedule_links.find(row.id)
    log.current_entry_id = undo_id
    entry, omissions = schedule_entry(row), state.tables[ScheduleOmissionTable].find(row.id)
    workflow = state.tables.schedule_workflows.find(row.id)
    runs = state.tables.run_index.by_id.get(row.id)
    if (ledger := state.tables.ledgers.by_id.get(row.id)) is not None:
        data = encode_stable(ScheduleBeforeImage(entry, links, omissions, workflow, runs, ledger))
    elif workflow or runs or entry.starts or entry.backfill_runs:
        data = encode_stable((entry, links, omissions, workflow, runs))
    else:
        legacy_fields = astuple(entry)[:LEGACY_FIELD_COUNT]
        data = encode_stable(
            (legacy_fields, links, omissions) if omissions else (legacy_fields, links)
        )
    log.write_page(UndoPage(0, 0, "schedule", 1, data))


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
