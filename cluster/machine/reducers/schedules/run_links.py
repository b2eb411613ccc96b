"""Stores a schedule's callbacks, locks, keys and notes, and gives them to each of its runs."""

from cluster.machine.state import State
from cluster.machine.stored.jobs.tables.links import Callbacks
from cluster.machine.stored.schedules.commands import PutLinkedSchedule, PutSchedule
from cluster.machine.stored.schedules.tables.side_tables import ScheduleLinks


def store_links(state: State, command: PutSchedule, schedule_id: str) -> None:
    """Store the callbacks, locks, keys and notes that a schedule gives to its runs, or delete them
    if the command has none."""
    table = state.tables.schedule_links
    if isinstance(command, PutLinkedSchedule):
        links = command.on_success, command.on_failure, command.needs
        table.put(ScheduleLinks(schedule_id, *links))
    elif len(table):
        table.put(ScheduleLinks(schedule_id))


def attach_links(state: State, schedule_id: str, job_id: int) -> None:
    """Attach a schedule's callbacks, locks, keys and notes to a new run, before it can be
    assigned."""
    row = state.tables.schedule_links.find(schedule_id)
    if row.needs is not None and row.needs.keys is not None:
        state.tables.job_keys.put(job_id, row.needs.keys)
    if row.needs is not None and row.needs.notes:
        state.tables.job_notes.put(job_id, row.needs.notes)
    if row.needs is not None and row.needs.locks:
        state.tables.lock_queues.add(job_id, row.needs.locks)
    if row.on_success or row.on_failure:
        state.tables.callbacks.put(Callbacks(job_id, 1, 1, row.on_success, row.on_failure))
