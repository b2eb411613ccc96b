"""The reducers that attach limit keys to the jobs of the preceding submission in the same batch."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.command_results import DONE, Result
from cluster.machine.effects import Effects
from cluster.machine.jobs.keys.limit_key_table import KeyColumns, KeyJobs, KeyRow, KeySet
from cluster.machine.jobs.links.commands import Needs
from cluster.machine.state import State

SETS_AT_ONCE = 500  # key sets between yields, each with up to KEYS_MAX keys


@reduces(KeyJobs)
def key_jobs(state: State, command: KeyJobs, effects: Effects) -> Steps[Result]:
    table = state.tables.job_keys
    rows: list[KeyRow] = []
    for start in range(0, len(command.sets), SETS_AT_ONCE):
        if start:
            yield
        rows += map(table.row_of, command.sets[start : start + SETS_AT_ONCE])
    given = [rows[place - 1] if place else None for place in command.places]
    yield from _attach(state, given, effects)
    table.forget_unused(rows)
    return DONE


@reduces(KeyColumns)
def key_columns(state: State, command: KeyColumns, effects: Effects) -> Steps[Result]:
    rows: list[KeyRow] = []
    for start in range(0, len(command.values[0]), SETS_AT_ONCE):
        if start:
            yield
        some = [column[start : start + SETS_AT_ONCE] for column in command.values]
        rows += state.tables.job_keys.rows_of(command.names, some)
    if not (yield from _attach(state, rows, effects)):
        state.tables.job_keys.forget_unused(rows)
    return DONE


def _attach(state: State, rows: Sequence[KeyRow | None], effects: Effects) -> Steps[bool]:
    """Attach key rows to the jobs of the latest submission. A job that already existed under its
    unique key keeps its keys. Returns True only if every row was attached."""
    submitted, table = state.submitted, state.tables.job_keys
    if submitted is None or submitted.replayed:
        return False
    end = submitted.first + submitted.count
    new = range(submitted.first, end)
    if state.tables.lock_queues.by_job:
        state.lanes_changed = new
    if submitted.ids is None and len(rows) == len(new) and state.tables.jobs.holds_all(new):
        given = [row for row in rows if row is not None]
        if len(given) == len(rows) and table.jobs.keys().isdisjoint(new):
            table.attach_all(new, given)
            return True
    over: dict[int, KeySet] = {}
    for count, (job_id, row) in enumerate(zip(submitted.ids or new, rows, strict=False), 1):
        if not count % SETS_AT_ONCE:
            yield
        if row is None or not submitted.first <= job_id < end:
            continue
        if job_id in state.tables.jobs:
            table.drop(job_id)  # a unique key may be submitted twice in a batch
            table.put(job_id, row.keys)
        else:
            over[job_id] = row.keys
    if over:
        _attach_to_finished(over, effects)
    return False


def _attach_to_finished(over: dict[int, KeySet], effects: Effects) -> None:
    """Add keys to the `Finished` effects of jobs that were skipped as soon as they were
    submitted."""
    for at, each in enumerate(effects.jobs_finished):
        if (keys := over.get(each.job.id)) is not None:
            locks = each.needs.locks if isinstance(each.needs, Needs) else ()
            effects.jobs_finished[at] = replace(each, needs=Needs(locks, keys))
