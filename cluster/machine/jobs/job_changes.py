"""Changes the payload, options or due time of a pending job.

A ready job is withdrawn and becomes ready again shortly afterwards. An assignment that is in
flight, and was based on the old values, is therefore refused.
"""

from __future__ import annotations

import zlib

import msgspec

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import at_once
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.durable.child_calls import cancel_calls
from cluster.machine.durable.steps_kept_on_retry import has_begun, repeat
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.change_commands import ChangeJob
from cluster.machine.jobs.keys.unique_and_idempotency_keys import leave_cache
from cluster.machine.jobs.links.priority_inheritance import (
    PENDING,
    SHORT_DELAY_MS,
    raise_priority,
    respec,
    waited_for,
    withdraw_ready_job,
)
from cluster.machine.shared_value_types import changed_spec
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.time.replicated_timers import DUE

_encode = msgspec.msgpack.Encoder().encode


def version_of(state: State, job: Job) -> int:
    """Return a job's version: a nonzero checksum of its changeable fields and its attempt
    number."""
    keys = state.tables.job_keys.jobs.get(job.id)
    # omitted if empty, to match older releases
    notes = filter(None, (state.tables.job_notes.of(job.id),))
    keyed = keys.keys if keys is not None else None
    fields = (job.kind.spec, job.run_at_ms, job.attempt, keyed, *notes)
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
    own = state.own(command.job_id)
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
    return repeat(state, job.id, forgets=True) and is_away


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
    respec(state, job, changed_spec(job.kind.spec, changes))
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
