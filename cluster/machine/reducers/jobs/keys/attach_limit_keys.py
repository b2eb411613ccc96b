"""The reducers that attach limit keys to the jobs of the preceding submission in the same batch."""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.keys.debounced_options import replace_limit_keys
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyColumns, KeyJobs
from cluster.machine.stored.jobs.rows import KeySet, Needs
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow

SETS_PER_YIELD = 500  # key sets between yields, each with up to KEYS_MAX keys


@reduces(KeyJobs)
def key_jobs(state: State, command: KeyJobs, effects: Effects) -> Yielding[Result]:
    table = state.tables.job_keys
    rows: list[KeyRow] = []
    for start in range(0, len(command.sets), SETS_PER_YIELD):
        if start:
            yield
        rows += map(table.row_of, command.sets[start : start + SETS_PER_YIELD])
    job_rows = [rows[set_number - 1] if set_number else None for set_number in command.places]
    yield from _attach(state, job_rows, effects)
    table.forget_unused(rows)
    return DONE


@reduces(KeyColumns)
def key_columns(state: State, command: KeyColumns, effects: Effects) -> Yielding[Result]:
    rows: list[KeyRow] = []
    for start in range(0, len(command.values[0]), SETS_PER_YIELD):
        if start:
            yield
        chunk = [column[start : start + SETS_PER_YIELD] for column in command.values]
        rows += state.tables.job_keys.rows_of(command.names, chunk)
    if not (yield from _attach(state, rows, effects)):
        state.tables.job_keys.forget_unused(rows)
    return DONE


def _attach(state: State, rows: Sequence[KeyRow | None], effects: Effects) -> Yielding[bool]:
    """Attach key rows to the jobs of the latest submission. A job that already existed under its
    unique key keeps its keys, unless it is debounced. Returns True only if every row was
    attached."""
    submitted, table = state.submitted, state.tables.job_keys
    if submitted is None or submitted.replayed:
        return False
    new_ids = range(submitted.first, submitted.first + submitted.count)
    if state.tables.lock_queues.by_job:
        state.lanes_changed = new_ids
    if submitted.are_all_new and len(rows) == len(new_ids) and state.tables.jobs.holds_all(new_ids):
        present_rows = [row for row in rows if row is not None]
        if len(present_rows) == len(rows) and table.jobs.keys().isdisjoint(new_ids):
            table.attach_all(new_ids, present_rows)
            return True
    finished_keys: dict[int, KeySet] = {}
    for count, (job_id, row) in enumerate(zip(state.option_takers, rows, strict=False), 1):
        if not count % SETS_PER_YIELD:
            yield
        if row is None or not job_id:
            continue
        if job_id < submitted.first:
            replace_limit_keys(state, job_id, row.keys, effects)
        elif job_id in state.tables.jobs:
            table.drop(job_id)  # a unique key may be submitted twice in a batch
            table.put(job_id, row.keys)
        else:
            finished_keys[job_id] = row.keys
    if finished_keys:
        _attach_to_finished(finished_keys, effects)
    return False


def _attach_to_finished(finished_keys: dict[int, KeySet], effects: Effects) -> None:
    """Add keys to the `Finished` effects of jobs that were skipped as soon as they were
    submitted."""
    for index, finished in enumerate(effects.jobs_finished):
        if (keys := finished_keys.get(finished.job.id)) is not None:
            locks = finished.needs.locks if isinstance(finished.needs, Needs) else ()
            effects.jobs_finished[index] = replace(finished, needs=Needs(locks, keys))
