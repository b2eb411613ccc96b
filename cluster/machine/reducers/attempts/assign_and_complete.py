"""The reducers that assign jobs to workers and complete them. This is the hot path.

A job's `attempt` is its fencing token. It grows with every assignment, and a report for any other
attempt is refused.
"""

from collections.abc import Sequence
from itertools import chain, compress, groupby, repeat

from cluster.machine.base.command_results import (
    NONE_REFUSED,
    PerJobCodes,
    Rejected,
    Result,
    Settled,
)
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import AssignJobs, AssignMany, CompleteJobs, CompleteMany
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.jobs import cost_totals
from cluster.machine.reducers.jobs.create_cancel_expire import fail_pending_job
from cluster.machine.reducers.jobs.ending.cancel_while_running import record_stopped
from cluster.machine.reducers.jobs.ending.side_data_for_history import needs_lookup
from cluster.machine.reducers.jobs.finishing import end_functions
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import release_unique
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.reducers.jobs.storage.attempt_start import start_attempts
from cluster.machine.reducers.limits import adaptive_concurrency, circuit_breakers
from cluster.machine.reducers.limits.budgets import BUDGET_SPENT
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.side_tables import has_any
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import NO_TIMING
from cluster.machine.stored.jobs.storage.running_jobs import CompletionSummary
from cluster.machine.tables import Job

JOBS_PER_YIELD = 2_000  # jobs between yields
LOCK_JOBS_PER_YIELD = 250  # jobs between yields while any job needs a lock, which is slower

STATE_AFTER_COMPLETE = lifecycle.transitions("complete")


@reduces(AssignJobs)
def assign_in_steps(
    state: State, command: AssignJobs, effects: Effects
) -> Result | Yielding[Result]:
    """Assign jobs, and yield to the event loop whenever the batch has assigned many."""
    assigned, assigned_before = effects.jobs_assigned, len(effects.jobs_assigned)
    result = assign_jobs(state, command, effects)
    per_yield = LOCK_JOBS_PER_YIELD if state.tables.lock_queues.by_job else JOBS_PER_YIELD
    return (
        result
        if len(assigned) // per_yield == assigned_before // per_yield
        else _yield_then_return(result)
    )


def _yield_then_return(result: Result) -> Yielding[Result]:
    yield
    return result


def assign_jobs(state: State, command: AssignJobs, effects: Effects) -> Result:
    worker, ids = state.tables.workers.get(command.worker_id), command.job_ids
    if worker is None or worker.draining:
        return Rejected.UNKNOWN_WORKER
    over_budget: dict[int, str] = {}
    refused = start_attempts(state, ids, [command.worker_id] * len(ids), effects, over_budget)
    if over_budget:
        _fail_over_budget(state, over_budget, effects)
    return Settled(refused) if refused else NONE_REFUSED


@reduces(AssignMany)
def assign_many(state: State, command: AssignMany, effects: Effects) -> Result:
    workers, ids = state.tables.workers, command.job_ids
    worker_ids = _worker_id_per_job(command.worker_ids, command.counts)
    unavailable = [i for i in command.worker_ids if (row := workers.get(i)) is None or row.draining]
    unassigned: list[int] = []
    if unavailable:
        is_available = [worker not in unavailable for worker in worker_ids]
        unassigned = [
            job_id for job_id, has_worker in zip(ids, is_available, strict=True) if not has_worker
        ]
        ids, worker_ids = (
            list(compress(ids, is_available)),
            list(compress(worker_ids, is_available)),
        )
    over_budget: dict[int, str] = {}
    refused = start_attempts(state, ids, worker_ids, effects, over_budget)
    if over_budget:
        _fail_over_budget(state, over_budget, effects)
    return Settled(unassigned + refused) if unassigned or refused else NONE_REFUSED


def _fail_over_budget(state: State, messages: dict[int, str], effects: Effects) -> None:
    for job in filter(None, state.mutable_jobs([*messages])):
        fail_pending_job(state, job, BUDGET_SPENT, messages[job.id], effects)


def _worker_id_per_job(worker_ids: Sequence[int], counts: Sequence[int]) -> list[int]:
    """Expand per-worker counts into a list with the worker id of each job."""
    return list(chain.from_iterable(map(repeat, worker_ids, counts)))


@reduces(CompleteJobs)
def complete_jobs(
    state: State, command: CompleteJobs, effects: Effects
) -> Result | Yielding[Result]:
    """Complete the jobs whose success one worker has reported."""
    worker_ids = [command.worker_id] * len(command.job_ids)
    if len(worker_ids) > JOBS_PER_YIELD:
        return _complete_in_steps(state, command, worker_ids, effects)
    return _completion_result(command, _complete_and_clean_up(state, command, worker_ids, effects))


def _complete_and_clean_up(
    state: State, command: CompleteJobs | CompleteMany, worker_ids: list[int], effects: Effects
) -> list[int]:
    """Complete jobs, clean up their side tables, and update the counters once per run of similar
    jobs. Returns the refused indexes."""
    jobs, ids, counts, refused = _remove_completed(state, command, worker_ids, effects)
    tables = state.tables
    # These tables belong to optional features. An ordinary job is in none of them.
    if has_any(tables.checkpoints.states, ids):
        for job in jobs:
            tables.checkpoints.drop(job.id)
    if has_any(tables.functions.by_job, ids):
        end_functions(state, jobs, effects)
    if len(tables.breakers):
        for job in jobs:
            circuit_breakers.record_success(state, job)
    if tables.limits.lowered:
        lane_counts = [(spec_row.lane, count) for spec_row, _, count in counts]
        keyed_jobs = jobs if has_any(tables.job_keys.jobs, ids) else ()
        adaptive_concurrency.record_successes(state, lane_counts, keyed_jobs)
    if has_any(tables.job_keys.jobs, ids):
        tables.declared_limits.count_completed(jobs)
        tables.job_keys.complete(jobs)
    for spec_row, timer, count in counts:
        if timer is not None:
            state.timers.drop(timer, count)
        spec_row.queue.running -= count
        spec_row.task.running -= count
        if tables.freed_lanes is not None:
            tables.freed_lanes[spec_row.lane] = None
        if tables.counts_lanes:
            tables.count_lane(spec_row, -count)
        spec_row.jobs -= count
        state.totals.completed += count
        if not spec_row.jobs:
            tables.forget_spec(spec_row)
    return refused


@bulk_fast_paths.complete.with_fallback  # That fast path takes only reports of many jobs.
def _remove_completed(
    state: State, command: CompleteJobs | CompleteMany, worker_ids: list[int], effects: Effects
) -> CompletionSummary:
    """Remove each job whose report matches its current attempt and worker, and add a `Finished` to
    the effects. The worker id 0 matches any worker."""
    tables, timers, now_ms = state.tables, state.timers, state.now_ms
    job_table, workers, noted = tables.jobs, tables.workers, tables.job_notes.by_job
    outputs, logs, needs_of = command.outputs, command.logs, needs_lookup(tables)
    output_types = command.output_types if state.level >= LEVEL_19 else None
    finished = effects.jobs_finished
    refused: list[int] = []
    completed: list[Job] = []
    worker_id, worker = -1, None
    rows = job_table.row_of_each(command.job_ids)
    for index, (job_id, attempt, reporter_id, job) in enumerate(
        zip(command.job_ids, command.attempts, worker_ids, rows, strict=True)
    ):
        if (
            job is None
            or job.attempt != attempt
            or job.state not in STATE_AFTER_COMPLETE
            or (reporter_id and job.worker_id != reporter_id)
        ):
            refused.append(index)
            if tables.stopping.by_job:
                record_stopped(state, job_id, attempt, reporter_id)
            continue
        # `release_worker` and `finish_job` are inlined, because this loop is the hot path.
        job.state = lifecycle.COMPLETED
        if job.worker_id != worker_id:  # neighbours mostly ran on the same worker
            worker_id = job.worker_id
            worker = workers.get(worker_id)
        if worker is not None:
            worker.running.pop(job_id, None)
        extra = job.extra
        if extra is not None:
            if extra.timing is not NO_TIMING:
                timers.release_extra(extra)
                if extra.schedule_id:
                    state.runs_ended.append(job)
            if extra.unique_key:
                release_unique(state, extra, job_id, has_completed=True)
        job_table.remove(job_id)
        completed.append(job)
        output = outputs[index] if outputs is not None else None
        log = (logs[index] or "") if logs is not None else ""
        needs = needs_of(job_id) if needs_of is not None else None
        notes = tables.job_notes.take(job_id) if job_id in noted else b""
        types = (output_types[index] or "") if output_types is not None else ""
        end = Finished(job, now_ms, output, "", "", log, needs, notes, output_types=types)
        finished.append(end)
    runs = groupby([(job.spec_row, job.timer) for job in completed])
    counts = [(spec_row, timer, len(list(run))) for (spec_row, timer), run in runs]
    if workers.rates or tables.spending:
        cost_totals.complete(tables, finished, len(completed))
    return completed, {job.id for job in completed}, counts, refused


@reduces(CompleteMany)
def complete_many(
    state: State, command: CompleteMany, effects: Effects
) -> Result | Yielding[Result]:
    worker_ids = _worker_id_per_job(command.worker_ids, command.counts)
    if len(worker_ids) > JOBS_PER_YIELD:
        return _complete_in_steps(state, command, worker_ids, effects)
    return _completion_result(command, _complete_and_clean_up(state, command, worker_ids, effects))


def _completion_result(command: CompleteJobs | CompleteMany, refused: list[int]) -> Result:
    """Build the result of a completion. `refused` holds indexes into the command's lists."""
    if not refused:
        return NONE_REFUSED
    if isinstance(command, CompleteJobs):
        return Settled([command.job_ids[index] for index in refused])
    codes = [0] * len(command.job_ids)
    for index in refused:
        codes[index] = Rejected.STALE_ATTEMPT
    return PerJobCodes(codes)


def _complete_in_steps(
    state: State, command: CompleteJobs | CompleteMany, worker_ids: list[int], effects: Effects
) -> Yielding[Result]:
    refused: list[int] = []
    for start in range(0, len(worker_ids), JOBS_PER_YIELD):
        if start:
            yield
        chunk = slice(start, start + JOBS_PER_YIELD)
        part = CompleteJobs(
            worker_id=0,
            job_ids=command.job_ids[chunk],
            attempts=command.attempts[chunk],
            outputs=command.outputs and command.outputs[chunk],
            logs=command.logs and command.logs[chunk],
            output_types=command.output_types and command.output_types[chunk],
        )
        refused += [
            start + index
            for index in _complete_and_clean_up(state, part, worker_ids[chunk], effects)
        ]
    return _completion_result(command, refused)
