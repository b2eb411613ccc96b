"""Cancels jobs inside their blocks without creating rows, which takes a third of the time.

The resulting state is the same as if each job were cancelled alone, down to the bytes of the undo
log.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.effects import EndedSlice
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.dead_letters.table import DeadJob, columns_of, for_many
from cluster.machine.jobs.links.requests import Needs
from cluster.machine.jobs.side_tables import have_side_data
from cluster.machine.jobs.storage.blocks import BLOCK_JOBS_MIN, Block
from cluster.machine.undo.before_image import Former
from cluster.machine.undo.log import PAGE_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cluster.machine.effects import Effects
    from cluster.machine.jobs.keys.table import KeyRow
    from cluster.machine.state import State

CANCEL = lifecycle.transitions("cancel")


class Run(NamedTuple):
    """Consecutive jobs of one block."""

    block: Block
    ids: range


def runs_of(state: State, job_ids: list[int]) -> list[Run]:
    """Locate these jobs in blocks, by ascending id. Returns [] if any needs individual handling."""
    tables, found, at = state.tables, list[Run](), 0
    ids = job_ids[::-1] if job_ids and job_ids[0] > job_ids[-1] else job_ids
    while at < len(ids):
        block = tables.jobs.block_of(ids[at])
        if block is None or (len(found) + 1) * BLOCK_JOBS_MIN > len(ids):
            return []
        run = range(ids[at], ids[at] + len(block.run(ids, at)))
        if (
            (found and run.start < found[-1].ids.stop)
            or not block.is_plain(run)
            or tables.watched.has_any(run)
            or tables.dependents.has_any(run)
        ):
            return []
        found.append(Run(block, run))
        at += len(run)
    return [] if have_side_data(tables, ids, keys=False) else found


def cancel_in_blocks(state: State, job_ids: list[int], reason: str, effects: Effects) -> bool:
    """Record the jobs in the undo log and cancel them as `cancel_one` would. Returns False, with
    nothing changed, if any job needs individual handling."""
    tables, runs = state.tables, runs_of(state, job_ids)
    if not runs or (tables.undo_log.writes_to and not _record_for_undo(state, job_ids, runs)):
        return False
    for block, ids in runs:
        some = block.leave_together(ids)
        state.take_out(block, ids, None)
        tables.count_kind(block.kind, block.state, -len(ids))
        block.kind.jobs -= len(ids)
        if not block.kind.jobs:
            tables.forget_spec(block.kind)
        some.like.state = after = CANCEL[block.state]
        effects.jobs_withdrawn += [some.like] * len(ids)
        ended = EndedSlice(
            some, ids, state.now_ms, (), after, "cancelled", reason, needs=tables.job_keys.take(ids)
        )
        effects.jobs_finished.add_lazy_run(ended.first(), len(ids), ended)
    state.totals.cancelled += len(job_ids)
    return True


def _record_for_undo(state: State, job_ids: list[int], runs: list[Run]) -> bool:
    """Record the jobs for undo as `UndoLog.keep_live` does. Returns False if they need several
    pages."""
    log = state.tables.undo_log
    payloads = [*chain.from_iterable(block.payloads_of(ids) for block, ids in runs)]
    if runs[0].ids[0] < log.writes_to < runs[-1].ids[-1] or sum(map(len, payloads)) > PAGE_BYTES:
        return False
    if job_ids[0] > job_ids[-1]:
        runs, payloads = runs[::-1], payloads[::-1]
    letters = [DeadJob(block.look(ids[0]), state.now_ms, "", "") for block, ids in runs]
    for letter, (block, _) in zip(letters, runs, strict=True):
        letter.job.timer = block.timer
    times = [len(ids) for _, ids in runs]
    columns = for_many(columns_of(letters), times, job_ids, payloads)
    log.write("cancelled", Former(columns, _needs(state.tables.job_keys.jobs, job_ids)))
    return True


def _needs(keyed: Mapping[int, KeyRow], job_ids: list[int]) -> dict[int, Needs]:
    """Return the `Needs` of the jobs that have keys. Jobs with equal keys share one object."""
    rows = {i: keyed[i] for i in filter(keyed.__contains__, job_ids)} if keyed else {}
    shared = {row: Needs((), row.keys) for row in dict.fromkeys(rows.values())}
    return dict(zip(rows, map(shared.__getitem__, rows.values()), strict=True))
