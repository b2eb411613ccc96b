"""Accumulates the worker time, cost and resource use of a job's attempts until the job ends.

A job's worker time is the time in which its attempts held a slot. Only what the job's list of
attempts does not show is stored here: see `Use`.

The cost of a successful attempt is added at completion, so most jobs never have a row here. The row
is removed when the job ends, unless it becomes a dead letter. A replayed job starts at zero,
because its earlier cost was already reported.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_11, LEVEL_19
from cluster.machine.effects import Finished
from cluster.machine.state import State
from cluster.machine.stored.jobs.attempt_cost import Spent, Use
from cluster.machine.stored.jobs.rows import Attempt
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.tables import Job, Tables

ZERO_COST = Spent()


def slotless_ms(uses: tuple[Use, ...], attempt: int) -> int:
    """Return how long the attempt ran without a slot, which is not charged."""
    return uses[-1].slotless_ms if uses and uses[-1].attempt == attempt else 0


def estimate_slotless_ms(state: State, worker: WorkerRow) -> dict[int, int]:
    """Estimate the time without a slot for attempts that end without a report from their worker.

    If the worker had more attempts than slots, concurrent attempts are assumed to have shared the
    slots equally. The result maps each start time to milliseconds without a slot, and is empty if
    each attempt had its own. From level 11 on, it is computed once per batch and includes
    cancelled attempts that are still stopping. From level 19 on, it leaves out sleeping functions,
    and needs no price.
    """
    if (cached := state.slotless_ms.get(worker.id)) is not None:
        return cached
    slots, tables = worker.spec.slots, state.tables
    ids, stopping = worker.running, dict[int, int]()
    if state.level >= LEVEL_11:
        stopping = tables.stopping.attempts_on_worker(worker.id)
    slotless_by_start: dict[int, int] = {}
    is_recorded = state.level >= LEVEL_19 or worker.id in tables.workers.rates
    if len(ids) + len(stopping) > slots and is_recorded:
        jobs = [job for job in map(tables.jobs.row, ids) if job is not None]
        jobs = [job for job in jobs if not is_sleeping(state, job)]
        jobs += [tables.stopping.by_job[job_id].letter.job for job_id in stopping]
        slotless_by_start = _slotless_ms(
            Counter(job.started_ms for job in jobs), slots, state.now_ms
        )
    if state.level >= LEVEL_11:
        state.slotless_ms[worker.id] = slotless_by_start
    return slotless_by_start


def _slotless_ms(start_counts: Counter[int], slots: int, now_ms: int) -> dict[int, int]:
    slotless_by_start: dict[int, int] = {}
    running, until_ms, slot_time_us = start_counts.total(), now_ms, 0
    for started_ms in sorted(start_counts, reverse=True):
        took_us = max(until_ms - started_ms, 0) * 1_000
        slot_time_us += took_us * min(slots, running) // running
        slotless_by_start[started_ms] = max(now_ms - started_ms, 0) - slot_time_us // 1_000
        running, until_ms = running - start_counts[started_ms], started_ms
    return slotless_by_start


def is_sleeping(state: State, job: Job) -> bool:
    """Return whether a running job is a function that sleeps or waits, from level 19 on."""
    function = state.tables.functions.by_job.get(job.id)
    return function is not None and state.level >= LEVEL_19 and function.sleeps_at(state.now_ms)


def record_slotless_time(state: State, job: Job, slotless_ms: int) -> None:
    """Record the time without a slot of an attempt that ends now, unless more was reported."""
    if state.level >= LEVEL_19 and not slotless_ms:
        return
    if state.level >= LEVEL_10:
        spending = state.tables.spending
        reported = spending.use_of(job)
        use = replace(reported, slotless_ms=max(reported.slotless_ms, slotless_ms))
        spending.put_use(job.id, use, state.level)


def _record_open_wait(state: State, job: Job) -> None:
    """Record the wait in which a function's attempt ends. A worker reports only ended waits."""
    since_ms = state.tables.functions.by_job[job.id].sleeping_since_ms(state.now_ms)
    open_ms = max(state.now_ms - max(since_ms, job.started_ms), 0)
    record_slotless_time(state, job, state.tables.spending.use_of(job).slotless_ms + open_ms)


def record_unreported_time(state: State, job: Job) -> None:
    """Record the time without a slot of an attempt that ends without a report from its worker."""
    workers = state.tables.workers
    worker = workers.get(job.worker_id)
    is_recorded = state.level >= LEVEL_19 or (
        state.level >= LEVEL_11 and job.worker_id in workers.rates
    )
    if is_sleeping(state, job):
        _record_open_wait(state, job)
    elif worker is not None and is_recorded:
        estimated_ms = estimate_slotless_ms(state, worker).get(job.started_ms)
        if estimated_ms:
            record_slotless_time(state, job, estimated_ms)


def record_suspension(state: State, job: Job, slotless_ms: int) -> None:
    """Record the time of an attempt that suspends, which the job's list of attempts leaves out.
    `slotless_ms` is 0 if the worker has not reported it."""
    if state.level < LEVEL_19:
        return
    if slotless_ms:
        record_slotless_time(state, job, slotless_ms)
    elif is_sleeping(state, job):
        _record_open_wait(state, job)
    spending = state.tables.spending
    use = spending.use_of(job)
    took_ms = max(state.now_ms - job.started_ms, use.slotless_ms)
    use = replace(use, unlisted_ms=use.unlisted_ms + took_ms, has_suspended=True)
    spending.put_use(job.id, use, state.level)


def record_dropped_attempt(state: State, job: Job, dropped: Attempt) -> None:
    """Record the time of an attempt that the job's list of attempts has no more room for."""
    if state.level >= LEVEL_19:
        spending = state.tables.spending
        use = spending.use_of(job)
        took_ms = max(dropped.ended_ms - dropped.started_ms, 0)
        spending.put_use(job.id, replace(use, unlisted_ms=use.unlisted_ms + took_ms), state.level)


def charge_failed_attempt(state: State, job: Job, *, is_wasted: bool = False) -> None:
    """Charge a job for an attempt that ends without success."""
    rate = state.tables.workers.rates.get(job.worker_id)
    if rate is not None and state.level >= LEVEL_10:
        spending = state.tables.spending
        row = spending.of(job.id)
        took_ms = state.now_ms - job.started_ms - slotless_ms(row.uses, job.attempt)
        spent = rate.spent(took_ms, is_wasted=is_wasted)
        spending[job.id] = replace(row, spent=(row.spent or ZERO_COST) + spent)


def with_cost(tables: Tables, finished: Finished, *, is_dead: bool = False) -> Finished:
    """Return `finished` with the job's total cost and resource use."""
    spending, job_id = tables.spending, finished.job.id
    row = spending.get(job_id) if is_dead else spending.pop(job_id, None)
    return finished if row is None else replace(finished, spent=row.spent, uses=row.uses)


def attempt_costs(tables: Tables, jobs: Sequence[Job], now_ms: int) -> list[Spent | None]:
    """Return the cost of each running job's attempt if it ends now. Jobs that started together on
    one worker share the result."""
    rates, attempts = tables.workers.rates, [(job.worker_id, job.started_ms) for job in jobs]
    spent = {
        (worker_id, started_ms): None if rate is None else rate.spent(now_ms - started_ms)
        for worker_id, started_ms in dict.fromkeys(attempts)
        for rate in (rates.get(worker_id),)
    }
    return [*map(spent.__getitem__, attempts)]


def complete(tables: Tables, finished: list[Finished], count: int) -> None:
    """Add the total cost to the last `count` entries of `finished`, which have just completed."""
    rates, spending = tables.workers.rates, tables.spending
    start = len(finished) - count
    for index, entry in enumerate(finished[start:], start):
        job = entry.job
        rate, row = rates.get(job.worker_id), spending.pop(job.id, None)
        spent, uses = (None, ()) if row is None else (row.spent, row.uses)
        if rate is not None:
            took_ms = entry.finished_ms - job.started_ms
            attempt_cost = rate.spent(took_ms - slotless_ms(uses, job.attempt) if uses else took_ms)
            spent = attempt_cost if spent is None else spent + attempt_cost
        if spent is not None or uses:
            finished[index] = replace(entry, spent=spent, uses=uses)
