"""The fast paths of the state machine: operations on many similar jobs at once.

Each fast path has the signature of a plain function, which handles jobs one by one, and is attached
to that function as a decorator. Callers see only the plain function:

    @bulk_fast_paths.complete.with_fallback
    def _remove_completed(state, command, worker_ids, effects): ...

If any job needs individual handling, or `State.uses_fast_paths` is false, the fast path returns
None without any visible change, and the plain function runs.

Invariant: both paths give the same results, digest and state, because the replicas of one cluster
may take different paths.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping
from functools import cache, wraps
from itertools import chain, groupby, pairwise, repeat
from operator import sub
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.command_results import UndoResult
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import CancelJobs, CompleteJobs, CompleteMany
from cluster.machine.effects import UNDONE_ERROR_TYPE, Effects, EndedJobs, EndedRun, Finished
from cluster.machine.reducers.before_images.taking import restored_due_ms
from cluster.machine.reducers.jobs import cost_totals
from cluster.machine.reducers.jobs.ending.side_data_for_history import needs_lookup
from cluster.machine.reducers.jobs.keys.request_runs import release_completed
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import BlockRun
from cluster.machine.reducers.side_tables import LIMIT_KEYS, has_any, have_side_data
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import (
    DeadJob,
    encode_dead_letters,
    expand_dead_columns,
)
from cluster.machine.stored.jobs.rows import JobSpec, Needs
from cluster.machine.stored.jobs.storage import blocks, slices
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import NO_TIMING, Job
from cluster.machine.stored.jobs.storage.running_jobs import CompletionSummary, SpecRuns
from cluster.machine.stored.jobs.storage.slices import Slice
from cluster.machine.stored.jobs.storage.snapshot_columns import column_values
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.stored.time.replicated_timers import BLOCK_DUE, DUE
from cluster.machine.stored.undo.before_image import BeforeImage
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.rows import UndoPage
from cluster.machine.stored.undo.tables import PAGE_BYTES
from cluster.machine.tables import Tables

if TYPE_CHECKING:
    from cluster.machine.reducers.time.timer_handlers import TimeLimit
    from cluster.machine.reducers.undo.job_restoration import UndoPageData

BULK_JOBS_MIN = 8  # for fewer jobs, the bulk path is no faster
NOTED_RUN_JOBS_MIN = 4  # a shorter run costs the readers of the effects more than it saves
STATE_AFTER_COMPLETE = lifecycle.transitions("complete")
CANCEL = lifecycle.transitions("cancel")


class FastPath[**P, R]:
    """A function that returns the result of a plain function with less work, or None."""

    def __init__(self, attempt: Callable[P, R | None]) -> None:
        self.attempt = attempt

    def with_fallback(self, plain: Callable[P, R]) -> Callable[P, R]:
        """Decorate the plain function, so that it runs only if this fast path declines."""

        @wraps(plain)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            result = self.attempt(*args, **kwargs)
            return plain(*args, **kwargs) if result is None else result

        return wrapper

    def with_fallback_in_steps(self, plain: Callable[P, Yielding[R]]) -> Callable[P, Yielding[R]]:
        """Like `with_fallback`, for a plain function that yields to the event loop."""

        @wraps(plain)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> Yielding[R]:
            result = self.attempt(*args, **kwargs)
            return (yield from plain(*args, **kwargs)) if result is None else result

        return wrapper


# -- completing ------------------------------------------------------------------------------------


@FastPath
def complete(
    state: State, command: CompleteJobs | CompleteMany, worker_ids: list[int], effects: Effects
) -> CompletionSummary | None:
    """Remove completed jobs from the table and from their workers, and report them. The caller
    updates counters and side tables."""
    if len(worker_ids) < BULK_JOBS_MIN or not state.uses_fast_paths or command.output_types:
        return None
    jobs, ids = state.tables.jobs, command.job_ids
    if jobs.unordered.in_slices and ids[0] not in jobs.rows:
        if (runs := _complete_slices(state, command, worker_ids, effects)) is not None:
            return [], set(), runs, []
        jobs.unordered.make_rows(ids)
    return _complete_rows(state, command, worker_ids, effects)


def may_stay_in_slice(tables: Tables, job_ids: Collection[int]) -> bool:
    """Return whether these jobs can complete as a slice: no breaker or side table needs each of
    them."""
    return not (len(tables.breakers) or have_side_data(tables, job_ids))


def _complete_slices(
    state: State, command: CompleteJobs | CompleteMany, worker_ids: list[int], effects: Effects
) -> SpecRuns | None:
    """Complete jobs that are still in slices without creating rows. Returns (spec, timer, count)
    for each slice, or None, with nothing changed, if any job needs individual handling."""
    tables, ids = state.tables, command.job_ids
    unordered = tables.jobs.unordered
    slice_runs = unordered.slices_of(ids)
    if slice_runs is None or not may_stay_in_slice(tables, ids):
        return None
    index = 0
    for job_slice, count in slice_runs:
        start, index, worker_id = index, index + count, job_slice.template.worker_id
        reporters = worker_ids[start:index]
        if (
            command.attempts[start:index].count(job_slice.template.attempt) < count
            or reporters.count(worker_id) + reporters.count(0) < count
        ):
            return None
    index, outputs = 0, command.outputs or ()
    for job_slice, count in slice_runs:
        start, index = index, index + count
        part = ids[start:index]
        worker = tables.workers.get(job_slice.template.worker_id)
        if worker is not None:
            worker.end(job_slice, part, is_closed=job_slice.template.id in unordered.closed)
        rate = tables.workers.rates.get(job_slice.template.worker_id)
        spent = None if rate is None else rate.spent(state.now_ms - job_slice.template.started_ms)
        ended = EndedRun(job_slice.ended(), part, state.now_ms, outputs[start:index], spent=spent)
        if command.logs:
            ended = replace(ended, logs=[log or "" for log in command.logs[start:index]])
        effects.jobs_finished.add_lazy_run(ended.first(), count, ended)
    unordered.drop_slices(ids, slice_runs)
    return [
        (job_slice.template.spec_row, job_slice.template.timer, count)
        for job_slice, count in slice_runs
    ]


def _complete_rows(
    state: State, command: CompleteJobs | CompleteMany, worker_ids: list[int], effects: Effects
) -> CompletionSummary | None:
    """Complete ordinary rows column by column."""
    tables, ids = state.tables, command.job_ids
    rows = tables.jobs.part_holding(ids[0])
    try:  # all rows must be in one page, or the slow path is used
        jobs, id_set = [*map(rows.page_of(ids[0]).__getitem__, ids)], {*ids}
    except KeyError:
        return None
    extras = [job.extra for job in jobs if job.extra is not None]
    if (
        len(id_set) < len(ids)
        or has_any(tables.spending, id_set)
        or [extra for extra in extras if extra.timing is not NO_TIMING]
        or (extras and tables.dependents.has_any(range(min(ids), max(ids) + 1)))
    ):
        return None
    runs: SpecRuns = []
    spans: list[tuple[int, int, int]] = []  # (start, end, worker id)
    index = 0
    # A comprehension reads attributes in half the time that `attrgetter` takes.
    run_keys = [(j.spec_row, j.timer, j.worker_id, j.attempt, j.state, j.started_ms) for j in jobs]
    for (spec_row, timer, worker_id, attempt, job_state, _), run in groupby(run_keys):
        start, index = index, index + len(list(run))
        reporters, count = worker_ids[start:index], index - start
        if (
            job_state not in STATE_AFTER_COMPLETE
            or command.attempts[start:index].count(attempt) < count
            or reporters.count(worker_id) + (reporters.count(0) if worker_id else 0) < count
        ):
            return None
        runs.append((spec_row, timer, count))
        spans.append((start, index, worker_id))
    for start, index, worker_id in spans:
        worker = tables.workers.get(worker_id)
        if worker is not None:  # a zero-length deque consumes the map without a Python loop
            deque(map(worker.running.pop, ids[start:index], repeat(None)), maxlen=0)
    rows.drop(ids)
    for job in jobs:
        job.state = lifecycle.COMPLETED
    if extras:
        owners = ids if len(extras) == len(ids) else [j.id for j in jobs if j.extra is not None]
        release_completed(state, owners, extras)
    notes = tables.job_notes.take_each(ids) if has_any(tables.job_notes.by_job, id_set) else None
    have_needs = has_any(tables.lock_queues.by_job, id_set) or has_any(tables.job_keys.jobs, id_set)
    needs_of = needs_lookup(tables) if have_needs else None
    logs, has_prices = command.logs, bool(tables.workers.rates)
    ended = effects.jobs_finished
    for start, index, _ in spans:
        if index - start >= NOTED_RUN_JOBS_MIN:
            ended.note_run(len(ended) + start, index - start)
    has_details = command.outputs or logs or notes or needs_of is not None or has_prices
    if not has_details:  # the common case
        ended += map(Finished, jobs, repeat(state.now_ms))
    else:
        ended += map(
            Finished,
            jobs,
            repeat(state.now_ms),
            command.outputs or repeat(None),
            repeat(""),
            repeat(""),
            repeat("") if logs is None else [log or "" for log in logs],
            repeat(None) if needs_of is None else map(needs_of, ids),
            notes or repeat(b""),
            cost_totals.attempt_costs(tables, jobs, state.now_ms) if has_prices else repeat(None),
        )
    return jobs, id_set, runs, []


# -- cancelling ------------------------------------------------------------------------------------


@FastPath
def cancel(state: State, command: CancelJobs, effects: Effects) -> list[int] | None:
    """Record the jobs in the undo log and cancel them inside their blocks, which takes a third of
    the time. The state is the same as after `cancel_one`, down to the bytes of the undo log."""
    job_ids, reason = command.job_ids, command.reason
    tables, runs = state.tables, block_runs(state, job_ids)
    if not runs or (
        tables.undo_log.current_entry_id and not _record_for_undo(state, job_ids, runs)
    ):
        return None
    for block, ids in runs:
        job_slice = block.leave_together(ids)
        state.tables.jobs.take_out(block, ids, None, state.timers)
        tables.count_by_spec(block.spec_row, block.state, -len(ids))
        job_slice.template.state = next_state = CANCEL[block.state]
        effects.jobs_withdrawn += [job_slice.template] * len(ids)
        ended = EndedRun(
            job_slice,
            ids,
            state.now_ms,
            (),
            next_state,
            "cancelled",
            reason,
            needs=tables.job_keys.take(ids),
        )
        effects.jobs_finished.add_lazy_run(ended.first(), len(ids), ended)
    # Queues must become idle in the order of the command, because the oldest idle one is removed.
    is_descending = job_ids[0] > job_ids[-1] and state.level >= LEVEL_12
    for block, ids in runs[::-1] if is_descending else runs:
        block.spec_row.jobs -= len(ids)
        if not block.spec_row.jobs:
            tables.forget_spec(block.spec_row)
    state.totals.cancelled += len(job_ids)
    return [0] * len(job_ids)


def block_runs(state: State, job_ids: list[int]) -> list[BlockRun]:
    """Locate these jobs in blocks, by ascending id. Returns [] if any needs individual handling."""
    tables, found, index = state.tables, list[BlockRun](), 0
    ids = job_ids[::-1] if job_ids and job_ids[0] > job_ids[-1] else job_ids
    while index < len(ids):
        block = tables.jobs.block_of(ids[index])
        if block is None or (len(found) + 1) * blocks.BLOCK_JOBS_MIN > len(ids):
            return []
        run = range(ids[index], ids[index] + len(block.run(ids, index)))
        is_in_order = not found or run.start >= found[-1].ids.stop
        if not is_in_order or block.extra is not None or not _may_end_together(tables, block, run):
            return []
        found.append(BlockRun(block, run))
        index += len(run)
    is_plain = state.uses_fast_paths and not have_side_data(tables, ids, besides=(LIMIT_KEYS,))
    return found if is_plain else []


def _may_end_together(tables: Tables, block: Block, ids: range) -> bool:
    is_awaited = tables.watched.has_any(ids) or tables.dependents.has_any(ids)
    return block.is_plain(ids) and not is_awaited


def _record_for_undo(state: State, job_ids: list[int], runs: list[BlockRun]) -> bool:
    """Record the jobs for undo as `record_live` does. Returns False if they need several
    pages."""
    log = state.tables.undo_log
    payloads = [*chain.from_iterable(block.payloads_of(ids) for block, ids in runs)]
    if (
        runs[0].ids[0] < log.current_entry_id < runs[-1].ids[-1]
        or sum(map(len, payloads)) > PAGE_BYTES
    ):
        return False
    if job_ids[0] > job_ids[-1]:
        runs, payloads = runs[::-1], payloads[::-1]
    letters = [DeadJob(block.peek(ids[0]), state.now_ms, "", "") for block, ids in runs]
    for letter, (block, _) in zip(letters, runs, strict=True):
        letter.job.timer = block.timer
    counts = [len(ids) for _, ids in runs]
    columns = expand_dead_columns(encode_dead_letters(letters), counts, job_ids, payloads)
    log.write("cancelled", BeforeImage(columns, _needs(state.tables.job_keys.jobs, job_ids)))
    return True


def _needs(keyed: Mapping[int, KeyRow], job_ids: list[int]) -> dict[int, Needs]:
    """Return the `Needs` of the jobs that have keys. Jobs with equal keys share one object."""
    rows = {i: keyed[i] for i in filter(keyed.__contains__, job_ids)} if keyed else {}
    shared = {row: Needs((), row.keys) for row in dict.fromkeys(rows.values())}
    return dict(zip(rows, map(shared.__getitem__, rows.values()), strict=True))


@FastPath
def cancel_rows(
    state: State, command: CancelJobs, jobs: list[Job | None], cleaning: set[int], effects: Effects
) -> list[int] | None:
    """Cancel pending jobs as `cancel_one` would, but update shared counters once."""
    tables, now_ms, reason = state.tables, state.now_ms, command.reason
    rows = [
        job
        for job in jobs
        if job is not None
        and job.extra is None
        and job.state in lifecycle.REASON
        and job.run_at_ms != lifecycle.BLOCKED_DUE_MS
    ]
    id_set = {job.id for job in rows}
    if cleaning or len(id_set) < max(len(jobs), BULK_JOBS_MIN) or have_side_data(tables, id_set):
        return None
    table_part, ids = tables.jobs.part_holding(rows[0].id), [job.id for job in rows]
    if not state.uses_fast_paths or not table_part.page_of(ids[0]).keys() >= id_set:
        return None
    table_part.drop(ids)
    index = 0
    for _, run in groupby([(id(job.spec_row), job.state, id(job.timer)) for job in rows]):
        first, count = rows[index], len(list(run))
        index += count
        if first.timer is not None:
            state.timers.drop(first.timer, count)
        tables.count_by_spec(first.spec_row, first.state, -count)
        first.spec_row.jobs -= count
        if not first.spec_row.jobs:
            tables.forget_spec(first.spec_row)
    for job in rows:
        job.state, job.timer = CANCEL[job.state], None
    state.totals.cancelled += len(rows)
    effects.jobs_withdrawn += rows
    effects.jobs_finished += [Finished(job, now_ms, None, "cancelled", reason) for job in rows]
    return [0] * len(rows)


# -- expiring --------------------------------------------------------------------------------------


@FastPath
def expire(
    state: State, limit: TimeLimit, due_ms: int, job_ids: list[int], effects: Effects
) -> int | None:
    """Turn waiting jobs into dead letters inside their blocks. One entry can expire a whole
    backlog, and a row for each job would take thirty times the memory."""
    tables, runs = state.tables, _expiring_runs(state, limit, due_ms, job_ids)
    if not runs:
        return None
    for block, ids in runs:
        job_slice = block.leave_together(ids)
        tables.jobs.take_out(block, ids, None, state.timers)
        tables.count_by_spec(block.spec_row, block.state, -len(ids))
        template, extra = job_slice.template, job_slice.template.extra
        assert extra is not None
        setattr(extra, limit.timer_field, None)  # This timer has fired.
        for timer in filter(None, (extra.expire_timer, extra.deadline_timer)):
            state.timers.drop(timer, len(ids))
        extra.expire_timer = extra.deadline_timer = None
        template.state = lifecycle.FAILED
        error = limit.error_type, limit.message
        ended = EndedRun(job_slice, ids, state.now_ms, (), lifecycle.FAILED, *error)
        effects.jobs_withdrawn += [template] * len(ids)
        effects.jobs_finished.add_lazy_run(ended.first(), len(ids), ended)
        tables.dead.add_expired(ids, ended, block.spec_row)
        state.totals.failed += len(ids)
        block.spec_row.jobs -= len(ids)
        if not block.spec_row.jobs:
            tables.forget_spec(block.spec_row)
    return sum([len(ids) for _, ids in runs])


def _expiring_runs(
    state: State, limit: TimeLimit, due_ms: int, job_ids: list[int]
) -> list[BlockRun]:
    """Locate the live jobs among these sorted ids. Returns [] if any needs individual handling."""
    tables, found, index = state.tables, list[BlockRun](), 0
    while index < len(job_ids):
        job_id = job_ids[index]
        block = tables.jobs.block_of(job_id)
        if block is None and job_id not in tables.jobs:
            index += 1
            continue
        if block is None or block.extra is None or (found and job_id < found[-1].ids.stop):
            return []
        timer = getattr(block.extra, limit.timer_field)
        run = range(job_id, job_id + len(block.run(job_ids, index)))
        if timer is None or timer.due_ms != due_ms or not _may_end_together(tables, block, run):
            return []
        found.append(BlockRun(block, run))
        index += len(run)
    return found if state.uses_fast_paths and not have_side_data(tables, job_ids) else []


# -- undoing a cancellation ------------------------------------------------------------------------


@FastPath
def restore(
    state: State, command: Undo, page: UndoPage, before_image: BeforeImage, effects: Effects
) -> UndoResult | None:
    """Restore a page of cancelled jobs as blocks."""
    if page.kind != "cancelled" or not (runs := cancelled_runs(state, before_image)):
        return None
    for run in runs:
        lengths = [*map(len, run.payloads)]
        for start, end in pairwise(blocks.block_boundaries(lengths)):
            part = run._replace(ids=run.ids[start:end], payloads=run.payloads[start:end])
            block = _restore_block(state, part, lengths[start:end], effects)
            _report_undone(block, part, before_image.letters.finished_ms[0], effects)
    ids = sorted(before_image.letters.jobs.ids)
    # Many jobs share keys.
    table, row_of = state.tables.job_keys, cache(state.tables.job_keys.row_of)
    for job_id in filter(before_image.needs.__contains__, ids):
        if (keys := before_image.needs[job_id].keys) is not None:
            table.attach(job_id, row_of(keys))
    state.totals.submitted += len(ids)
    state.totals.uncancelled += len(ids)
    state.tables.undo_log.count_undone(page.undo_id, len(ids))
    return UndoResult(ids, [0] * len(ids))


class _CancelledRun(NamedTuple):
    """Jobs with consecutive ids that differ only in their payloads and keys."""

    ids: range
    payloads: list[ColdBytes]
    spec: JobSpec
    created_ms: int
    run_at_ms: int


def cancelled_runs(state: State, before_image: BeforeImage) -> list[_CancelledRun]:
    """Group a page's jobs into runs, by id. Return [] if any needs the plain path."""
    tables, jobs = state.tables, before_image.letters.jobs
    count = len(jobs.ids)
    has_run = jobs.attempts or jobs.failures or jobs.workers or jobs.started_ms
    is_plain = not (
        before_image.has_more or has_run or jobs.extras or any(before_image.letters.error_types)
    )
    if not is_plain or not state.uses_fast_paths:
        return []
    order = slice(None, None, -1 if jobs.ids[0] > jobs.ids[-1] else 1)
    ids, payloads = jobs.ids[order], jobs.payloads[order]
    shared = (jobs.specs, jobs.states, jobs.created_ms, jobs.run_at_ms)
    columns = [[*column_values(column, count)][order] for column in shared]
    found, index = list[_CancelledRun](), 0
    # Consecutive ids have the same difference between id and index.
    for (_, spec, job_state, created_ms, run_at_ms), group in groupby(
        zip(map(sub, ids, range(count)), *columns, strict=True)
    ):
        run = range(ids[index], ids[index] + len([*group]))
        if (
            (len(found) + 1) * blocks.BLOCK_JOBS_MIN > count
            or (found and run.start < found[-1].ids.stop)
            or job_state not in (lifecycle.READY, lifecycle.SCHEDULED)
            or run_at_ms == lifecycle.BLOCKED_DUE_MS
            or not tables.jobs.is_free(run)
        ):
            return []
        run_payloads = payloads[index : index + len(run)]
        found.append(
            _CancelledRun(
                run, run_payloads, before_image.letters.specs[spec], created_ms, run_at_ms
            )
        )
        index += len(run)
    return [] if has_any(tables.dead, ids) or has_any(tables.stopping.by_job, ids) else found


def _restore_block(state: State, run: _CancelledRun, lengths: list[int], effects: Effects) -> Block:
    tables, count, due_ms = state.tables, len(run.ids), restored_due_ms(state, run.run_at_ms)
    job_state = lifecycle.SCHEDULED if due_ms > state.now_ms else lifecycle.READY
    spec_row = tables.intern_spec(run.spec)
    spec_row.jobs += count
    tables.count_by_spec(spec_row, job_state, count)
    block = Block(
        id=run.ids.start,
        spec_row=spec_row,
        payloads=b"".join(map(bytes, run.payloads)),
        ends=slices.offsets_of(lengths),
        state=job_state,
        created_ms=run.created_ms,
        run_at_ms=due_ms,
        live=count,
        packed=count,
    )
    tables.jobs.add_block(block)
    if job_state == lifecycle.READY:
        effects.jobs_ready.append(block)
    else:
        block.timer = state.timers.add(due_ms, BLOCK_DUE, [block.id])
    return block


def _report_undone(block: Block, run: _CancelledRun, finished_ms: int, effects: Effects) -> None:
    """Report in the effects that the cancellation of these jobs was undone."""
    job_state = lifecycle.CANCELLED
    template = Job(
        id=block.id,
        spec_row=block.spec_row,
        payload=run.payloads[0],
        state=job_state,
        created_ms=run.created_ms,
        run_at_ms=run.run_at_ms,
    )
    job_slice = Slice(
        template=template, payloads=block.payloads, ends=block.ends, skipped=0, left=0, packed=0
    )
    ended = EndedRun(
        some=job_slice,
        ids=run.ids,
        finished_ms=finished_ms,
        outputs=(),
        state=job_state,
        error_type=UNDONE_ERROR_TYPE,
    )
    if not isinstance(effects.jobs_undone, EndedJobs):  # Most batches need only a plain list.
        effects.jobs_undone = EndedJobs(effects.jobs_undone)
    effects.jobs_undone.add_lazy_run(ended.first(), block.live, ended)


@FastPath
def restore_rows(
    state: State, page: UndoPage, letters: list[DeadJob], side_data: UndoPageData, effects: Effects
) -> dict[int, int] | None:
    """Restore cancelled jobs without side-table data as rows. They must be sorted by id."""
    if page.kind != "cancelled" or not state.uses_fast_paths:
        return None
    tables, jobs = state.tables, [letter.job for letter in letters]
    ids = [job.id for job in jobs]
    id_set = {*ids}
    if (
        side_data.before_image.has_more
        or side_data.before_image.needs
        or any(
            job.extra is not None
            or job.state not in lifecycle.REASON
            or job.run_at_ms == lifecycle.BLOCKED_DUE_MS
            for job in jobs
        )
        or any(tables.jobs.row_of_each(ids))
        or has_any(tables.dead, id_set)
        or has_any(tables.stopping.by_job, id_set)
    ):
        return None
    now_ms, index = state.now_ms, 0
    for _, run in groupby([(id(job.spec_row), job.run_at_ms) for job in jobs]):
        run_jobs = jobs[index : index + len(list(run))]
        index += len(run_jobs)
        spec_row, due_ms = (
            tables.intern_spec(run_jobs[0].spec_row.spec),
            restored_due_ms(state, run_jobs[0].run_at_ms),
        )
        spec_row.jobs += len(run_jobs)
        timer, next_state = None, lifecycle.READY
        if due_ms > now_ms:
            timer = state.timers.add(due_ms, DUE, [job.id for job in run_jobs])
            next_state = lifecycle.SCHEDULED
        for job in run_jobs:
            job.spec_row, job.state, job.timer = spec_row, next_state, timer
            job.run_at_ms, job.worker_id, job.started_ms = due_ms, 0, 0
        tables.count_by_spec(spec_row, next_state, len(run_jobs))
        if timer is None:
            effects.jobs_ready += run_jobs
    tables.jobs.unordered.put_run(ids, jobs)
    tables.warm.jobs.update(ids)
    state.totals.submitted += len(jobs)
    state.totals.uncancelled += len(jobs)
    return dict.fromkeys(ids, 0)
