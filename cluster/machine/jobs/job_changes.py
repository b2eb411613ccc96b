"""Changes the payload, options or due time of a pending job, or replaces its whole definition.

A ready job is withdrawn and becomes ready again shortly afterwards. An assignment that is in
flight, and was based on the old values, is therefore refused.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import at_once
from cluster.machine.command_results import DONE, PerJob, Rejected, Result
from cluster.machine.durable.child_calls import cancel_calls
from cluster.machine.durable.steps_kept_on_retry import has_begun, trim_for_retry
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.commands import ChangeJob, HoldJobs, Remade, RemakeJobs
from cluster.machine.jobs.dead_letters import RetryJobs, replay_refusal, revive
from cluster.machine.jobs.keys.unique_and_idempotency_keys import hold_unique, leave_cache
from cluster.machine.jobs.links.priority_inheritance import (
    PENDING,
    SHORT_DELAY_MS,
    raise_priority,
    respec,
    waited_for,
    withdraw_ready_job,
)
from cluster.machine.shared_value_types import JobChanges, changed_spec
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.time.replicated_timers import DUE

if TYPE_CHECKING:
    from cluster.machine.base.yielding_generators import Steps
    from cluster.machine.jobs.dead_letters import DeadJob
    from cluster.machine.jobs.keys.limit_key_table import JobKey
    from cluster.machine.shared_value_types import JobSpec
    from cluster.machine.tables import JobExtra
    from cluster.machine.workers.job_requirements import Wants


_encode = msgspec.msgpack.Encoder().encode


def version_of(state: State, job: Job) -> int:
    """Return a job's version: a nonzero checksum of its changeable fields and its attempt
    number."""
    keys = state.tables.job_keys.jobs.get(job.id)
    # omitted if empty, to match older releases
    notes = filter(None, (state.tables.job_notes.of(job.id),))
    keyed = keys.keys if keys is not None else None
    fields = (job.spec_row.spec, job.run_at_ms, job.attempt, keyed, *notes)
    return (zlib.crc32(_encode(fields), zlib.crc32(job.payload)) >> 1) or 1


@reduces(ChangeJob)
def change_job(state: State, command: ChangeJob, effects: Effects) -> Result:
    job = state.tables.jobs.get(command.job_id)
    if job is None:
        known = 0 < command.job_id < state.next_job_id
        return Rejected.FINISHED if known else Rejected.UNKNOWN_JOB
    if job.state not in PENDING:
        return Rejected.NOT_READY
    if command.changes.payload is not None and has_begun(state, job.id):
        return Rejected.NOT_READY  # Its steps have acted on the old payload.
    if command.expected_version not in (0, version_of(state, job)):
        return Rejected.STALE_VERSION
    moves = command.run_at_ms is not None or command.changes.queue is not None
    if moves and job.run_at_ms == lifecycle.FOR_JOBS_MS:
        return Rejected.IN_USE  # it waits for other jobs or for locks
    own = state.mutable_job(command.job_id)
    assert own is not None
    _change(state, own, command, effects)
    return DONE


def repay(state: State, job: Job, payload: bytes, effects: Effects) -> bool:
    """Replace a pending job's payload and reset its durable function's step journal. Returns
    whether the function was suspended."""
    job.payload = payload
    leave_cache(state, job.extra, job.id)
    at_once(cancel_calls(state, job.id, "has got another payload", effects))
    is_away = state.tables.functions.is_away(job.id, job.attempt)
    return trim_for_retry(state, job.id, forgets=True) and is_away


def run_at(state: State, job: Job, run_at_ms: int) -> None:
    """Set the due time of a pending job that is not ready, to at least `SHORT_DELAY_MS` from
    now."""
    state.timers.release(job)
    job.run_at_ms = max(run_at_ms, state.now_ms + SHORT_DELAY_MS)
    job.timer = state.timers.add(job.run_at_ms, DUE, [job.id])


def _change(state: State, job: Job, command: ChangeJob, effects: Effects) -> None:
    tables, changes = state.tables, command.changes
    if job.state == lifecycle.READY:
        job = withdraw_ready_job(state, job, effects)
    run_at_ms = command.run_at_ms
    if changes.payload is not None:
        was_away = repay(state, job, changes.payload, effects)
        if was_away and run_at_ms is None:
            run_at_ms = 0  # its wait belonged to the old payload
    respec(state, job, changed_spec(job.spec_row.spec, changes))
    if changes.priority is not None:
        raise_priority(state, waited_for(state, job.id), changes.priority, effects)
    if command.keys is not None or command.drops_keys:
        tables.job_keys.drop(job.id)
    if command.keys is not None:
        tables.job_keys.put(job.id, command.keys)
    if command.notes is not None:
        tables.job_notes.put(job.id, command.notes)
    if run_at_ms is not None:
        run_at(state, job, run_at_ms)


# -- replace job definition ------------------------------------------------------------------------
# Gives pending or failed jobs a new definition, such as another version of their template.
#
# Each job changes atomically. A job that has started or was changed in the meantime is left as it
# is.

HELD_AT_ONCE, REMADE_AT_ONCE = 500, 200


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
    notes, version = state.tables.job_notes.of(job_id), version_of(state, row)
    return CurrentDefinition(
        row.spec_row.spec, row.payload, keys, wants, notes, unique_key, version
    )


def spec_of(state: State, job_id: int) -> JobSpec | None:
    job = state.tables.jobs.get(job_id)
    return None if job is None else job.spec_row.spec


@reduces(HoldJobs)
def hold_jobs(state: State, command: HoldJobs, effects: Effects) -> Steps[Result]:
    codes = list[int]()
    for job_id in command.job_ids:
        if codes and len(codes) % HELD_AT_ONCE == 0:
            yield
        job = state.tables.jobs.get(job_id)
        if job is not None and command.held_ms:
            is_meant = job.state in PENDING and job.run_at_ms == command.held_ms
        else:
            is_meant = job is not None and job.state == lifecycle.READY
        own = state.mutable_job(job_id) if is_meant else None
        if own is not None:
            own = withdraw_ready_job(state, own, effects) if own.state == lifecycle.READY else own
            run_at(state, own, command.until_ms)
        codes.append(0 if own is not None else int(Rejected.NOT_READY))
    return PerJob(codes)


@reduces(RemakeJobs)
def remake_jobs(state: State, command: RemakeJobs, effects: Effects) -> Steps[Result]:
    codes = list[int]()
    for each in command.jobs:
        if codes and len(codes) % REMADE_AT_ONCE == 0:
            yield
        spec = command.specs[each.spec]
        dead = state.tables.dead.get(each.job_id)
        if dead is not None:
            refused = _replay(state, dead, each, spec, effects)
        else:
            refused = _remake(state, each, spec, effects)
        codes.append(int(refused or 0))
    return PerJob(codes)


def _remake(state: State, each: Remade, spec: JobSpec, effects: Effects) -> Rejected | None:
    job = state.tables.jobs.get(each.job_id)
    if job is None:
        known = 0 < each.job_id < state.next_job_id
        return Rejected.FINISHED if known else Rejected.UNKNOWN_JOB
    if job.state not in PENDING or (each.payload is not None and has_begun(state, job.id)):
        return Rejected.NOT_READY
    if version_of(state, job) != each.before:
        return Rejected.STALE_VERSION
    old = job.spec_row.spec
    if job.run_at_ms == lifecycle.FOR_JOBS_MS and spec.queue != old.queue:
        return Rejected.IN_USE  # it waits for other jobs or for locks
    if not _can_rename(state, job, each.unique_key):
        return Rejected.CONFLICT
    own = state.mutable_job(each.job_id)
    assert own is not None
    if own.state == lifecycle.READY:
        own = withdraw_ready_job(state, own, effects)
    if each.unique_key and own.extra is not None and own.extra.unique_key:
        _free_key(state, own.extra, own.id)
        own.extra.unique_key = each.unique_key
        hold_unique(state, each.unique_key, own.id)
    was_away = each.payload is not None and repay(state, own, each.payload, effects)
    if was_away or each.is_held:
        run_at(state, own, 0)
    respec(state, own, spec)
    if spec.priority != old.priority:
        raise_priority(state, waited_for(state, own.id), spec.priority, effects)
    _attach_needs(state, each)
    return None


def _replay(
    state: State, dead: DeadJob, each: Remade, spec: JobSpec, effects: Effects
) -> Rejected | None:
    if version_of(state, dead.job) != each.before:
        return Rejected.STALE_VERSION
    retry = RetryJobs([each.job_id], 0, JobChanges(each.payload))
    if (refused := replay_refusal(state, dead, retry)) is not None:
        return refused
    if not _can_rename(state, dead.job, each.unique_key):
        return Rejected.CONFLICT
    extra, unique_key = dead.job.extra, ""
    if each.unique_key and extra is not None and extra.unique_key:
        _free_key(state, extra, each.job_id)
        unique_key = each.unique_key
    revive(state, dead, retry, effects, spec, unique_key)
    _attach_needs(state, each)
    return None


def _can_rename(state: State, job: Job, unique_key: str) -> bool:
    """Return whether the job can switch to this unique key. The key must be free, and no job may be
    queued before or behind this one under the old key."""
    if not unique_key:
        return True
    held, dependents = state.tables.uniques.get(unique_key), state.tables.dependents
    is_free = held is None or held.job_id == job.id
    return is_free and not dependents.before(job.id) and not dependents.queued_behind(job.id)


def _free_key(state: State, extra: JobExtra, job_id: int) -> None:
    record = state.tables.uniques.get(extra.unique_key)
    if record is not None and record.job_id == job_id:
        del state.tables.uniques[extra.unique_key]


def _attach_needs(state: State, each: Remade) -> None:
    keys = state.tables.job_keys
    if keys.jobs:
        keys.drop(each.job_id)
    if each.keys is not None:
        keys.put(each.job_id, each.keys)
    if each.notes is not None:
        state.tables.job_notes.put(each.job_id, each.notes)
