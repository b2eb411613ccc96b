"""Changes the payload, options or due time of a pending job, or replaces its whole definition.

A ready job is withdrawn and becomes ready again shortly afterwards. An assignment that is in
flight, and was based on the old values, is therefore refused.
"""

import zlib
from typing import NamedTuple

from cluster.machine.base.command_results import DONE, PerJobCodes, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.effects import Effects
from cluster.machine.reducers.dead_letters.retry_and_purge import replay_refusal, revive_dead_letter
from cluster.machine.reducers.durable.child_calls import cancel_calls
from cluster.machine.reducers.jobs.create_cancel_expire import move_expiry
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    acquire_unique,
    drop_cache_key,
)
from cluster.machine.reducers.jobs.links.priority_inheritance import (
    PENDING,
    SHORT_DELAY_MS,
    awaited_jobs,
    change_spec,
    raise_priority,
    rejoin_lock_queues,
    withdraw_ready_job,
)
from cluster.machine.reducers.journals.repair_decisions import is_current_for_function
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    apply_trim,
    has_begun,
    trim_for_retry,
)
from cluster.machine.reducers.limits.argument_keys import change_keys
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import ChangeJob, HoldJobs, Remade, RemakeJobs, RetryJobs
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobChanges, JobKey, JobSpec, changed_spec
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.time.replicated_timers import DUE
from cluster.machine.tables import Job, JobExtra


def job_version(state: State, job: Job) -> int:
    """Return a job's version: a nonzero checksum of its changeable fields and its attempt
    number."""
    keys = state.tables.job_keys.jobs.get(job.id)
    # omitted if empty, to match older releases
    notes = filter(None, (state.tables.job_notes.of(job.id),))
    key_set = keys.keys if keys is not None else None
    fields = (job.spec_row.spec, job.run_at_ms, job.attempt, key_set, *notes)
    return (zlib.crc32(encode_stable(fields), zlib.crc32(bytes(job.payload))) >> 1) or 1


@reduces(ChangeJob)
def change_job(state: State, command: ChangeJob, effects: Effects) -> Result:
    job = state.tables.jobs.get(command.job_id)
    if job is None:
        was_created = 0 < command.job_id < state.next_job_id
        return Rejected.FINISHED if was_created else Rejected.UNKNOWN_JOB
    if job.state not in PENDING:
        return Rejected.NOT_READY
    if command.decision is not None:
        is_stopped = job.id in state.tables.functions.declarations.diverged
        if not (is_stopped and is_current_for_function(state, command.decision, job.id)):
            return Rejected.STALE_VERSION
    elif command.changes.payload is not None and has_begun(state, job.id):
        return Rejected.NOT_READY  # Its steps have acted on the old payload.
    if command.expected_version not in (0, job_version(state, job)):
        return Rejected.STALE_VERSION
    changes_time_or_queue = command.run_at_ms is not None or command.changes.queue is not None
    if changes_time_or_queue and job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        return Rejected.IN_USE  # it waits for other jobs or for locks
    mutable_job = state.mutable_job(command.job_id)
    assert mutable_job is not None
    _change(state, mutable_job, command, effects)
    return DONE


def replace_payload(state: State, job: Job, payload: bytes, effects: Effects) -> bool:
    """Replace a pending job's payload and reset its durable function's step journal. Returns
    whether the function was suspended."""
    _set_payload(state, job, payload)
    run_to_end(cancel_calls(state, job.id, "has got another payload", effects))
    is_suspended = state.tables.functions.is_suspended(job.id, job.attempt)
    return trim_for_retry(state, job.id, has_new_payload=True) and is_suspended


def _set_payload(state: State, job: Job, payload: bytes) -> None:
    job.payload = payload
    state.tables.warm.jobs.add(job.id)
    drop_cache_key(state, job.extra, job.id)


def set_due_time(state: State, job: Job, run_at_ms: int) -> None:
    """Set the due time of a pending job that is not ready, to at least `SHORT_DELAY_MS` from
    now."""
    state.timers.release(job)
    job.run_at_ms = max(run_at_ms, state.now_ms + SHORT_DELAY_MS)
    job.timer = state.timers.add(job.run_at_ms, DUE, [job.id])


def forget_last_worker(state: State, job: Job) -> None:
    """Keep a returning worker from continuing its lost attempt of an edited job."""
    attempts = job.extra.attempts if job.extra is not None else None
    if state.level >= LEVEL_14 and attempts and attempts[-1].outcome == "lost":
        job.worker_id = 0


def _change(state: State, job: Job, command: ChangeJob, effects: Effects) -> None:
    tables, changes = state.tables, command.changes
    if job.state == lifecycle.READY:
        job = withdraw_ready_job(state, job, effects)
    forget_last_worker(state, job)
    run_at_ms = command.run_at_ms
    if command.decision is not None:
        apply_trim(state, tables.functions.by_job[job.id], command.decision.trim)
        if changes.payload is not None:
            _set_payload(state, job, changes.payload)
    elif changes.payload is not None:
        was_suspended = replace_payload(state, job, changes.payload, effects)
        if was_suspended and run_at_ms is None:
            run_at_ms = 0  # its wait belonged to the old payload
    change_spec(state, job, changed_spec(job.spec_row.spec, changes, state.level))
    if changes.priority is not None:
        raise_priority(state, awaited_jobs(state, job.id), changes.priority, effects)
    if command.keys is not None:
        tables.job_keys.swap(job.id, command.keys)
    elif command.drops_keys:
        tables.job_keys.drop(job.id)
    change_keys(tables.job_keys, job.id, changes.keys)
    if (turn := tables.lock_queues.get(job.id)) is not None and turn.is_in_budget_queue:
        rejoin_lock_queues(state, job)  # Its keys may have changed.
    if command.notes is not None:
        tables.job_notes.put(job.id, command.notes)
    if run_at_ms is not None:
        due_ms = job.run_at_ms
        set_due_time(state, job, run_at_ms)
        if state.level >= LEVEL_15 and tables.functions.is_suspended(job.id, job.attempt):
            move_expiry(state, job, job.run_at_ms - due_ms)


# -- replace job definition ------------------------------------------------------------------------
# Gives pending or failed jobs a new definition, such as another version of their template.
#
# Each job changes atomically. A job that has started or was changed in the meantime is left as it
# is.

HOLDS_PER_YIELD, REMAKES_PER_YIELD = 500, 200


class CurrentDefinition(NamedTuple):
    """The current definition of a pending job or dead letter. `version` is for `Remade.before`."""

    spec: JobSpec
    payload: bytes
    keys: tuple[JobKey, ...]
    wants: Wants | None
    notes: bytes
    unique_key: str
    version: int


def current_definition(state: State, job_id: int) -> CurrentDefinition | None:
    """Return the definition of a pending job or dead letter, or None for any other job."""
    job, dead = state.tables.jobs.get(job_id), state.tables.dead.get(job_id)
    if job is not None and job.state not in PENDING:
        return None
    row: Job | None = job if job is not None or dead is None else dead.job
    if row is None:
        return None
    keys, wants = state.tables.job_keys.of(job_id), state.tables.job_keys.wants(job_id)
    unique_key = row.extra.unique_key if row.extra is not None else ""
    notes, version = state.tables.job_notes.of(job_id), job_version(state, row)
    return CurrentDefinition(
        spec=row.spec_row.spec,
        payload=bytes(row.payload),
        keys=keys,
        wants=wants,
        notes=notes,
        unique_key=unique_key,
        version=version,
    )


def spec_of(state: State, job_id: int) -> JobSpec | None:
    job = state.tables.jobs.get(job_id)
    return None if job is None else job.spec_row.spec


@reduces(HoldJobs)
def hold_jobs(state: State, command: HoldJobs, effects: Effects) -> Yielding[Result]:
    codes = list[int]()
    for job_id in command.job_ids:
        if codes and len(codes) % HOLDS_PER_YIELD == 0:
            yield
        job = state.tables.jobs.get(job_id)
        if job is not None and command.held_ms:
            is_target = job.state in PENDING and job.run_at_ms == command.held_ms
        else:
            is_target = job is not None and job.state == lifecycle.READY
        mutable_job = state.mutable_job(job_id) if is_target else None
        if mutable_job is not None:
            mutable_job = (
                withdraw_ready_job(state, mutable_job, effects)
                if mutable_job.state == lifecycle.READY
                else mutable_job
            )
            set_due_time(state, mutable_job, command.until_ms)
            forget_last_worker(state, mutable_job)
        codes.append(0 if mutable_job is not None else int(Rejected.NOT_READY))
    return PerJobCodes(codes)


@reduces(RemakeJobs)
def remake_jobs(state: State, command: RemakeJobs, effects: Effects) -> Yielding[Result]:
    codes = list[int]()
    for definition in command.jobs:
        if codes and len(codes) % REMAKES_PER_YIELD == 0:
            yield
        spec = command.specs[definition.spec]
        dead = state.tables.dead.get(definition.job_id)
        if dead is not None:
            rejection = _replay(state, dead, definition, spec, effects)
        else:
            rejection = _remake(state, definition, spec, effects)
        codes.append(int(rejection or 0))
    return PerJobCodes(codes)


def _remake(state: State, definition: Remade, spec: JobSpec, effects: Effects) -> Rejected | None:
    job = state.tables.jobs.get(definition.job_id)
    if job is None:
        was_created = 0 < definition.job_id < state.next_job_id
        return Rejected.FINISHED if was_created else Rejected.UNKNOWN_JOB
    if job.state not in PENDING or (definition.payload is not None and has_begun(state, job.id)):
        return Rejected.NOT_READY
    if job_version(state, job) != definition.before:
        return Rejected.STALE_VERSION
    old_spec = job.spec_row.spec
    if job.run_at_ms == lifecycle.BLOCKED_DUE_MS and spec.queue != old_spec.queue:
        return Rejected.IN_USE  # it waits for other jobs or for locks
    if not _can_change_unique_key(state, job, definition.unique_key):
        return Rejected.CONFLICT
    mutable_job = state.mutable_job(definition.job_id)
    assert mutable_job is not None
    if mutable_job.state == lifecycle.READY:
        mutable_job = withdraw_ready_job(state, mutable_job, effects)
    if definition.unique_key and mutable_job.extra is not None and mutable_job.extra.unique_key:
        _free_key(state, mutable_job.extra, mutable_job.id)
        mutable_job.extra.unique_key = definition.unique_key
        acquire_unique(state, definition.unique_key, mutable_job.id)
    was_suspended = definition.payload is not None and replace_payload(
        state, mutable_job, definition.payload, effects
    )
    if was_suspended or definition.is_held:
        set_due_time(state, mutable_job, 0)
    forget_last_worker(state, mutable_job)
    change_spec(state, mutable_job, spec)
    if spec.priority != old_spec.priority:
        raise_priority(state, awaited_jobs(state, mutable_job.id), spec.priority, effects)
    _attach_needs(state, definition)
    return None


def _replay(
    state: State, dead: DeadJob, definition: Remade, spec: JobSpec, effects: Effects
) -> Rejected | None:
    if job_version(state, dead.job) != definition.before:
        return Rejected.STALE_VERSION
    retry = RetryJobs([definition.job_id], 0, JobChanges(definition.payload))
    if (rejection := replay_refusal(state, dead, retry)) is not None:
        return rejection
    if not _can_change_unique_key(state, dead.job, definition.unique_key):
        return Rejected.CONFLICT
    extra, unique_key = dead.job.extra, ""
    if definition.unique_key and extra is not None and extra.unique_key:
        _free_key(state, extra, definition.job_id)
        unique_key = definition.unique_key
    revive_dead_letter(state, dead, retry, effects, spec, unique_key)
    _attach_needs(state, definition)
    return None


def _can_change_unique_key(state: State, job: Job, unique_key: str) -> bool:
    """Return whether the job can switch to this unique key. The key must be free, and no job may be
    queued before or behind this one under the old key."""
    if not unique_key:
        return True
    unique_record, dependents = state.tables.uniques.get(unique_key), state.tables.dependents
    is_free = unique_record is None or unique_record.job_id == job.id
    return is_free and not dependents.predecessor(job.id) and not dependents.queued_behind(job.id)


def _free_key(state: State, extra: JobExtra, job_id: int) -> None:
    record = state.tables.uniques.get(extra.unique_key)
    if record is not None and record.job_id == job_id:
        del state.tables.uniques[extra.unique_key]


def _attach_needs(state: State, definition: Remade) -> None:
    keys = state.tables.job_keys
    if keys.jobs:
        keys.drop(definition.job_id)
    if definition.keys is not None:
        keys.put(definition.job_id, definition.keys)
    if definition.notes is not None:
        state.tables.job_notes.put(definition.job_id, definition.notes)
