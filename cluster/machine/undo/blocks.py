"""Fast path that restores a homogeneous page of never-started jobs as blocks, without rows."""

from __future__ import annotations

from functools import cache
from itertools import groupby, pairwise
from operator import sub
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.effects import UNDONE, Ended, EndedSlice
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.side_tables import has_any
from cluster.machine.jobs.storage.blocks import BLOCK_JOBS_MIN, Block, cuts
from cluster.machine.jobs.storage.columns import spread
from cluster.machine.jobs.storage.rows import Job
from cluster.machine.jobs.storage.slices import Slice, ends_of
from cluster.machine.time.wheel import BLOCK_DUE
from cluster.machine.undo.before_image import due_again_ms

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.model import JobSpec
    from cluster.machine.state import State
    from cluster.machine.undo.before_image import Former


class Run(NamedTuple):
    """Jobs with consecutive ids that differ only in their payloads and keys."""

    ids: range
    payloads: list[bytes]
    spec: JobSpec
    created_ms: int
    run_at_ms: int


def runs_of(state: State, former: Former) -> list[Run]:
    """Group a page's cancelled jobs into runs, by id. Return [] if any needs the general path."""
    tables, jobs = state.tables, former.letters.jobs
    count = len(jobs.ids)
    has_run = jobs.attempts or jobs.failures or jobs.workers or jobs.started_ms
    if former.has_more or has_run or jobs.extras or any(former.letters.error_types):
        return []
    order = slice(None, None, -1 if jobs.ids[0] > jobs.ids[-1] else 1)
    ids, payloads = jobs.ids[order], jobs.payloads[order]
    shared = (jobs.specs, jobs.states, jobs.created_ms, jobs.run_at_ms)
    columns = [[*spread(column, count)][order] for column in shared]
    found, at = list[Run](), 0
    # Consecutive ids have the same difference between id and index.
    for (_, spec, was, created_ms, run_at_ms), like in groupby(
        zip(map(sub, ids, range(count)), *columns, strict=True)
    ):
        run = range(ids[at], ids[at] + len([*like]))
        if (
            (len(found) + 1) * BLOCK_JOBS_MIN > count
            or (found and run.start < found[-1].ids.stop)
            or was not in (lifecycle.READY, lifecycle.SCHEDULED)
            or run_at_ms == lifecycle.FOR_JOBS_MS
            or not tables.jobs.is_free(run)
        ):
            return []
        some = payloads[at : at + len(run)]
        found.append(Run(run, some, former.letters.specs[spec], created_ms, run_at_ms))
        at += len(run)
    return [] if has_any(tables.dead, ids) or has_any(tables.stopping.by_job, ids) else found


def return_blocks(state: State, former: Former, effects: Effects) -> list[int]:
    """Restore all jobs of a page as blocks and return their ids. Return [], with nothing changed,
    if any job needs the general path."""
    runs = runs_of(state, former)
    for run in runs:
        lengths = [*map(len, run.payloads)]
        for start, end in pairwise(cuts(lengths)):
            part = run._replace(ids=run.ids[start:end], payloads=run.payloads[start:end])
            block = _add(state, part, lengths[start:end], effects)
            _report_undone(block, part, former.letters.finished_ms[0], effects)
    ids = sorted(former.letters.jobs.ids) if runs else []
    # Many jobs share keys.
    table, row_of = state.tables.job_keys, cache(state.tables.job_keys.row_of)
    for job_id in filter(former.needs.__contains__, ids):
        if (keys := former.needs[job_id].keys) is not None:
            table.give(job_id, row_of(keys))
    state.totals.submitted += len(ids)
    state.totals.uncancelled += len(ids)
    return ids


def _add(state: State, run: Run, lengths: list[int], effects: Effects) -> Block:
    tables, count, due_ms = state.tables, len(run.ids), due_again_ms(state, run.run_at_ms)
    waiting = lifecycle.SCHEDULED if due_ms > state.now_ms else lifecycle.READY
    kind = tables.intern(run.spec)
    kind.jobs += count
    tables.count_kind(kind, waiting, count)
    block = Block(
        run.ids.start, kind, b"".join(run.payloads), ends_of(lengths), waiting, run.created_ms,
        due_ms, count, count,
    )  # fmt: skip
    tables.jobs.add_block(block)
    if waiting == lifecycle.READY:
        effects.jobs_ready.append(block)
    else:
        block.timer = state.timers.add(due_ms, BLOCK_DUE, [block.id])
    return block


def _report_undone(block: Block, run: Run, finished_ms: int, effects: Effects) -> None:
    """Report in the effects that the cancellation of these jobs was undone."""
    was = lifecycle.CANCELLED
    like = Job(block.id, block.kind, run.payloads[0], was, run.created_ms, run.run_at_ms)
    some = Slice(like, block.payloads, block.ends, 0, 0, 0)
    ended = EndedSlice(some, run.ids, finished_ms, (), was, UNDONE)
    if not isinstance(effects.jobs_undone, Ended):  # Most batches need only a plain list.
        effects.jobs_undone = Ended(effects.jobs_undone)
    effects.jobs_undone.add_lazy_run(ended.first(), block.live, ended)
