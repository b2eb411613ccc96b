"""Starts the attempts of assigned jobs, in whatever form they are stored.

A row is changed in place. Jobs of a block leave it together, as a slice or as new rows.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, repeat

from msgspec import Struct

from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.storage.bulk_fast_paths import may_stay_in_slice
from cluster.machine.reducers.limits.assignment_checks import admission_filter, consecutive_runs
from cluster.machine.reducers.locks import handover
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage import slices
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import NO_TIMING, Job, SpecRow
from cluster.machine.stored.jobs.storage.slices import Slice
from cluster.machine.stored.jobs.storage.table import JobTable
from cluster.machine.stored.time.replicated_timers import OVERDUE, OVERDUE_GRACE_MS
from cluster.timerwheel import Timer

SHARE_JOBS_MIN = 8  # With fewer jobs per worker, splitting a run by worker is no faster.
STATE_AFTER_ASSIGN = lifecycle.transitions("assign")

# Takes a spec, job ids and their workers, and returns the ids that may start.
Admit = Callable[[SpecRow, Sequence[int], Sequence[int]], Sequence[int]]


def start_attempts(
    state: State,
    ids: Sequence[int],
    worker_ids: Sequence[int],
    effects: Effects,
    over_budget: dict[int, str] | None = None,
) -> list[int]:
    """Start the next attempt of each job on its worker in `worker_ids`. Returns the refused job
    ids. For `over_budget`, see `admission_filter`."""
    table, index, overdue = state.tables.jobs, 0, _OverdueTimers(state)
    admit = admission_filter(state, len(ids), over_budget)
    refused: list[int] = []
    last_run_start = len(ids) - SHARE_JOBS_MIN if state.uses_fast_paths else -1
    previous = None  # While the specs of single rows alternate, a search for a run is wasted.
    while index < len(ids):
        job = table.find(ids[index])
        if index <= last_run_start and isinstance(job, Job):
            is_alike = previous is None or previous is job.spec_row
            if is_alike and admit is not None and admit.has_rate_limit(job.spec_row.lane):
                last_run_start = -1
                continue
            rows = _similar_rows(state, job, ids, worker_ids, index) if is_alike else []
            if len(rows) > 1:
                refused += _start_rows(state, rows, worker_ids[index], admit, overdue, effects)
                index += len(rows)
                previous = None
                continue
            previous = job.spec_row
        if isinstance(job, Block) and job.state in STATE_AFTER_ASSIGN:
            index += _start_in_block(
                state, job, ids, worker_ids, index, admit, overdue.timer, refused, effects
            )
            continue
        if (
            isinstance(job, Job)
            and job.state in STATE_AFTER_ASSIGN
            and (admit is None or admit.admits(job, worker_ids[index]))
        ):
            _start_attempt(state, job, worker_ids[index], overdue)
            effects.jobs_assigned.append(job)
            if state.tables.lock_queues.by_job:
                handover.acquire_locks(state, job, effects)
        else:
            refused.append(ids[index])
        index += 1
    if admit is not None:
        admit.record_repeats()
    return refused


class _OverdueTimers:
    """One overdue timer for all jobs of an assignment that share a timeout."""

    __slots__ = ("_by_timeout", "_state")

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_timeout: dict[int, Timer] = {}

    def timer(self, spec_row: SpecRow, job_ids: Sequence[int]) -> Timer:
        timeout_ms, timers = spec_row.spec.timeout_ms, self._state.timers
        timer = self._by_timeout.get(timeout_ms)
        if timer is not None:
            timers.join(timer, job_ids)
            return timer
        due_ms = self._state.now_ms + timeout_ms + OVERDUE_GRACE_MS
        timer = self._by_timeout[timeout_ms] = timers.add(due_ms, OVERDUE, job_ids)
        return timer


def _start_attempt(state: State, job: Job, worker_id: int, overdue: _OverdueTimers) -> None:
    """Begin the next attempt of a job."""
    job.state = STATE_AFTER_ASSIGN[job.state]
    if job.id < state.first_id_after_restore and job.attempt < state.attempts_from:
        job.attempt = state.attempts_from  # Skip the numbers that the old cluster may have used.
    job.attempt += 1
    job.worker_id = worker_id
    state.tables.workers[worker_id].running[job.id] = job.attempt
    job.started_ms = state.now_ms
    job.timer = overdue.timer(job.spec_row, range(job.id, job.id + 1))
    queue = job.spec_row.queue
    queue.ready -= 1
    queue.running += 1
    task = job.spec_row.task
    task.ready -= 1
    task.running += 1
    if state.tables.counts_lanes:
        state.tables.count_lane(job.spec_row, 1)
    if job.extra is not None and job.extra.timing.expire_timer is not None:
        state.timers.release_expiry(job.extra)


def _similar_rows(
    state: State, first: Job, ids: Sequence[int], worker_ids: Sequence[int], index: int
) -> list[Job]:
    """Return the rows from `ids[index]` on that can start together as the jobs of a block do: they
    are consecutive, have never started, need no lock, and share a spec, due time and worker."""
    if first.id < state.first_id_after_restore:
        return []  # The number of its first attempt may differ from that of the next job.
    tables = state.tables
    page = tables.jobs.rows.page_of(first.id)
    worker_id = worker_ids[index]
    rows: list[Job] = []
    for job_id, position in enumerate(range(index, len(ids)), first.id):
        job = page.get(job_id)
        if (
            job is None
            or ids[position] != job_id
            or worker_ids[position] != worker_id
            or job.spec_row is not first.spec_row
            or job.run_at_ms != first.run_at_ms
            or job.attempt
            or job.state != lifecycle.READY
            or job_id in tables.lock_queues.by_job
        ):
            break
        rows.append(job)
    return rows


def _start_rows(
    state: State,
    rows: list[Job],
    worker_id: int,
    admit: Admit | None,
    overdue: _OverdueTimers,
    effects: Effects,
) -> list[int]:
    """Start the result of `_similar_rows`, and return the ids that `admit` has refused."""
    spec_row = rows[0].spec_row
    ids: Sequence[int] = [job.id for job in rows]
    refused: list[int] = []
    if admit is not None:
        admitted = admit(spec_row, ids, [worker_id] * len(ids))
        if len(admitted) < len(ids):
            refused = sorted({*ids}.difference(admitted))
            rows = [rows[job_id - ids[0]] for job_id in admitted]
            ids = admitted
    if not rows:
        return refused
    timer = overdue.timer(spec_row, ids)
    for job in rows:
        job.state = lifecycle.RUNNING
        job.attempt = 1
        job.worker_id = worker_id
        job.started_ms = state.now_ms
        job.timer = timer
        if job.extra is not None and job.extra.timing is not NO_TIMING:
            state.timers.release_expiry(job.extra)
    state.tables.workers[worker_id].running.update(zip(ids, repeat(1)))
    effects.jobs_assigned.add_run(rows)
    _count_started(state, spec_row, len(rows))
    return refused


def _count_started(state: State, spec_row: SpecRow, count: int) -> None:
    spec_row.queue.ready -= count
    spec_row.queue.running += count
    spec_row.task.ready -= count
    spec_row.task.running += count
    if state.tables.counts_lanes:
        state.tables.count_lane(spec_row, count)


def _start_in_block(
    state: State,
    block: Block,
    ids: Sequence[int],
    worker_ids: Sequence[int],
    index: int,
    admit: Admit | None,
    overdue: Callable[[SpecRow, range], Timer],
    refused: list[int],
    effects: Effects,
) -> int:
    """Start the jobs from `ids[index]` on that are consecutive in the block, and return their
    number. Jobs that `admit` does not let start are added to `refused`."""
    run = block.run(ids, index)
    run_workers = worker_ids[index : index + len(run)]
    admitted = run if admit is None else admit(block.spec_row, run, run_workers)
    if len(admitted) < len(run):
        refused += sorted({*run}.difference(admitted))
    for admitted_run in consecutive_runs(admitted) if len(admitted) < len(run) else (run,):
        first = admitted_run[0] - run[0]
        for share, workers in _split_by_worker(
            admitted_run, run_workers[first : first + len(admitted_run)]
        ):
            timer = overdue(block.spec_row, range(share[0], share[0] + len(share)))
            _start_run(state, block, share, workers, timer, effects, of=ids)
    return len(run)


def _split_by_worker(
    ids: Sequence[int], worker_ids: Sequence[int]
) -> Iterator[tuple[Sequence[int], Sequence[int]]]:
    """Split consecutive jobs by worker, unless the parts would be too small to be worth it."""
    is_shared = worker_ids.count(worker_ids[0]) < len(worker_ids)
    if not is_shared or len(worker_ids) < SHARE_JOBS_MIN * len({*worker_ids}):
        yield ids, worker_ids
        return
    index = 0
    for _, run in groupby(worker_ids):
        start, index = index, index + len(list(run))
        yield ids[start:index], worker_ids[start:index]


def _start_run(
    state: State,
    block: Block,
    ids: Sequence[int],
    worker_ids: Sequence[int],
    timer: Timer,
    effects: Effects,
    *,
    of: Sequence[int] = (),
) -> None:
    """Start the first attempt of consecutive jobs of a block. `of` is all jobs of the command."""
    count = len(ids)
    workers = state.tables.workers
    attempt = state.first_attempt(ids[0])
    job_slice = None
    if (
        state.uses_fast_paths
        and (count >= slices.SLICE_JOBS_MIN or slices.is_edge(ids, of))
        and worker_ids.count(worker_ids[0]) == count
        and may_stay_in_slice(state.tables, ids)
    ):
        job_slice = block.start_together(ids, worker_ids[0], state.now_ms, timer, attempt)
    if job_slice is not None:
        state.tables.jobs.take_out(block, ids, job_slice, state.timers)
        workers[worker_ids[0]].slices[job_slice.template.id] = job_slice
        lazy_run = _StartedRun(state.tables.jobs, job_slice.ended(), ids)
        effects.jobs_assigned.add_lazy_run(job_slice.template, count, lazy_run)
    else:
        rows = block.start(ids, worker_ids, state.now_ms, timer, attempt)
        state.tables.jobs.take_out(block, ids, rows, state.timers)
        for job_id, worker_id in zip(ids, worker_ids, strict=True):
            workers[worker_id].running[job_id] = attempt
        effects.jobs_assigned.add_run(rows)
        for job in rows if block.extra is not None else ():
            if job.extra is not None:
                state.timers.release_expiry(job.extra)
    _count_started(state, block.spec_row, count)


class _StartedRun(Struct, frozen=True, gc=False):
    """A lazy entry of `StartedAttempts` for jobs of one slice, whose rows are built only on
    demand."""

    jobs: JobTable
    some: Slice
    ids: Sequence[int]

    def each(self) -> list[Job]:
        """Build the rows. A job that is no longer live has usually completed in the same batch."""
        rows = zip(self.ids, self.jobs.row_of_each(self.ids), strict=True)
        return [row or self.some.rows((job_id,), lifecycle.COMPLETED)[0] for job_id, row in rows]
