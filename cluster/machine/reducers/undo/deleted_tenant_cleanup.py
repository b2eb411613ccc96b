"""Removes a deleted tenant's jobs and schedules from the undo log.

An entry belongs to the tenant of whoever made the change. An admin's entry belongs to no tenant and
can hold jobs of many, so every page of every entry is checked. Otherwise an undo would hand a
deleted tenant's jobs to the next tenant of that name.
"""

from collections.abc import Iterator
from itertools import repeat

import msgspec

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.undo.before_image import queues_in
from cluster.machine.stored.undo.rows import UndoPage
from cluster.machine.stored.undo.tables import LIST_ONLY_KINDS, UndoLog


class _ScheduleHead(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a `ScheduleEntry`, which cannot be imported here without a cycle."""

    id: str
    spec: JobSpec


class _ScheduleBeforeImageHead(msgspec.Struct, array_like=True, gc=False):
    entry: _ScheduleHead


_decode_schedule = msgspec.msgpack.Decoder(_ScheduleBeforeImageHead).decode


def forget_tenant(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Remove a tenant's data from the undo log, yielding after each unit of work."""
    log = state.tables[UndoLog]
    for entry in [entry for entry in log.entries.values() if entry.tenant == tenant]:
        log.drop(entry.id)
        yield
    if state.level >= LEVEL_12:
        yield from remove_queues(log, (f"{tenant}.",))


def remove_queues(log: UndoLog, prefixes: tuple[str, ...]) -> Iterator[None]:
    """Remove the jobs and schedules whose names have any of these prefixes from all entries."""
    for undo_id in sorted(log.pages):
        yield from _remove_from_entry(log, undo_id, prefixes)


def _remove_from_entry(log: UndoLog, undo_id: int, prefixes: tuple[str, ...]) -> Iterator[None]:
    is_changed = False
    for number in sorted(log.pages.get(undo_id, ())):
        page = log.pages.get(undo_id, {}).get(number)  # it may have been evicted meanwhile
        if page is None or page.kind in LIST_ONLY_KINDS:
            continue
        if _matches_prefix(page, prefixes):
            is_changed = True
            if page.kind == "schedule":
                log.remove_schedule(page)
            else:
                log.remove_queues(page, prefixes, int(Rejected.TENANT_DELETED))
        yield from repeat(None, page.jobs)
    if is_changed:
        drop_lone_follow_ups(log, undo_id)


def drop_lone_follow_ups(log: UndoLog, undo_id: int) -> None:
    remaining_pages = log.restorable_pages(undo_id)
    if remaining_pages and all(page.kind == "followed" for page in remaining_pages):
        # No job can come back, so the jobs that followed from their ends must not be cancelled.
        for page in remaining_pages if not log.entries[undo_id].undone else ():
            log.take(undo_id, page.number)


def _matches_prefix(page: UndoPage, prefixes: tuple[str, ...]) -> bool:
    if page.kind != "schedule":
        return any(queue.startswith(prefixes) for queue in queues_in(bytes(page.data)))
    schedule = _decode_schedule(bytes(page.data)).entry
    return schedule.id.startswith(prefixes) or schedule.spec.queue.startswith(prefixes)
