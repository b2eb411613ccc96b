"""Turns the effects of one log entry into rows of the history.

Readers take the row with the highest log index as a job's outcome, and totals count every row. A
job can end more than once in one entry: it fails, is retried and is cancelled, say. Then only its
last end gets the entry's index. The earlier ends get the index before it, so they are counted but
never read, exactly as if each command had had an entry of its own.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.machine.effects import Effects, Ended, Finished

EntryRows = tuple[int, Sequence[Finished]]  # a log index and its rows


def rows_of_entry(effects: Effects, index: int) -> list[EntryRows]:
    """Returns the rows that entry `index` adds, as non-empty lists with earlier outcomes first."""
    if not (effects.has_replays or effects.jobs_undone or effects.jobs_dead_again):
        return [(index, effects.jobs_finished)] if effects.jobs_finished else []
    rows = Ended()
    rows.add_all(effects.jobs_undone)
    rows.add_all(effects.jobs_finished)
    rows.add_all([failure for _, failure in effects.jobs_dead_again])
    if len({*rows.job_ids()}) == len(rows):  # the usual case, in which lazy rows stay lazy
        return [(index, rows)] if rows else []
    last: dict[int, Finished] = {}
    earlier: list[Finished] = []
    for end in _in_order(effects):
        if (superseded := last.get(end.job.id)) is not None:
            earlier.append(superseded)
        last[end.job.id] = end
    return [(index - 1, earlier), (index, [*last.values()])]


def _in_order(effects: Effects) -> list[Finished]:
    """Returns all outcomes, ordered so that each job's final outcome comes last. Undone outcomes
    can come first: a job that does not finish again after an undo is live, and live jobs are not
    read from the history."""
    finished, ends, start = [*effects.jobs_finished], [*effects.jobs_undone], 0
    for position, failure in effects.jobs_dead_again:
        ends += [*finished[start:position], failure]
        start = position
    return ends + finished[start:]
