"""Ends an attempt or a job. Every reducer that does so calls these functions, or inlines them."""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.jobs.checkpoints import move_checkpoint_to_letter
from cluster.machine.reducers.jobs.cost_totals import with_cost
from cluster.machine.reducers.jobs.ending.side_data_for_history import with_side_data
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import release_unique
from cluster.machine.reducers.journals.clean_up import note_cancelled_waits
from cluster.machine.reducers.journals.loose_ends import end_loose_end
from cluster.machine.reducers.limits.circuit_breakers import end_probe
from cluster.machine.reducers.side_tables import JOURNALS, LOCK_REQUESTS, drop_side_data
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.tables import Job


def release_worker(state: State, job: Job) -> None:
    """End a running job's attempt: release its timer, its key limits and its worker's slot."""
    if state.tables.lock_queues.by_job:
        state.attempts_ended.append(job.id)
    if state.tables.run_times_ms is not None:
        took_ms = state.now_ms - job.started_ms
        if state.tables.spending:
            took_ms -= state.tables.spending.use_of(job).slotless_ms
        state.tables.run_times_ms.append((job.id, took_ms))
    state.timers.release(job)
    if state.tables.job_keys.jobs:
        state.tables.job_keys.end(job.id, job.worker_id)
        if state.tables.limits.has_keys_in_code:
            state.tables.declared_limits.count_keys(job.spec_row.lane, (job.id,), -1)
    if state.tables.breakers.probes:
        end_probe(state, job.id)
    worker = state.tables.workers.get(job.worker_id)
    if worker is not None:
        worker.running.pop(job.id, None)


def finish_job(
    state: State, job: Job, state_after: int, finished: Finished, effects: Effects
) -> None:
    """Remove a job from the live tables in its final state, and report it. This must not
    fail."""
    tables = state.tables
    if tables.job_keys.jobs or tables.lock_queues.by_job or tables.job_notes.by_job:
        finished = with_side_data(tables, finished)
    if tables.spending:
        finished = with_cost(tables, finished, is_dead=state_after == lifecycle.FAILED)
    tables.count_by_spec(job.spec_row, job.state, -1)
    job.state = state_after
    if job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        job.run_at_ms = state.now_ms  # it was waiting for other jobs
    extra = job.extra
    if extra is not None:
        state.timers.release_extra(extra)
        if extra.unique_key:
            release_unique(state, extra, job.id, state_after == lifecycle.COMPLETED)
        if extra.schedule_id:
            state.runs_ended.append(job)
    if state_after != lifecycle.FAILED:  # a dead letter keeps its side data
        # The job's locks are handed over after the command.
        drop_side_data(tables, job.id, besides=(JOURNALS, LOCK_REQUESTS))
        if tables.functions.by_job:
            end_functions(state, [job], effects)
    elif tables.functions.by_job:
        note_cancelled_waits(state, job.id)
        tables.functions.close_all(job.id)
        job.spec_row.queue.suspended.discard(job.id)
        tables.lock_holders.drop(job.id)
    tables.jobs.remove(job.id)
    tables.release_spec(job.spec_row)
    effects.jobs_finished.append(finished)


def end_functions(state: State, jobs: Sequence[Job], effects: Effects) -> None:
    """Remove the step journals of these finished jobs and report them as effects."""
    functions = state.tables.functions
    for job in jobs:
        if job.spec_row.queue.suspended:
            job.spec_row.queue.suspended.discard(job.id)
        if job.id in functions.by_job and functions.by_job[job.id].waits:
            note_cancelled_waits(state, job.id)
        if job.id in functions.by_job and (ended := functions.drop(job.id)) is not None:
            if state.level >= LEVEL_15 and (undos := state.tables.callers.unused_undos(job.id)):
                ended = replace(ended, unused_undos=undos)
            if job.id in state.tables.loose_ends.by_job:
                end_loose_end(state, job, ended)
            effects.functions_ended.append((job, ended))


def finish_as_dead_letter(state: State, job: Job, finished: Finished, effects: Effects) -> None:
    """Finish a job as failed and keep it as a dead letter. The leader's pruner limits their
    number."""
    finish_job(state, job, lifecycle.FAILED, finished, effects)
    state.totals.failed += 1
    letter = DeadJob(
        job, finished.finished_ms, finished.error_type, finished.error_message, finished.log
    )
    state.tables.dead.add(letter)
    if job.id in state.tables.loose_ends.by_job:
        end_loose_end(state, job, state.tables.functions.find(job.id))
    if state.tables.checkpoints.states:
        move_checkpoint_to_letter(state, job.id)
