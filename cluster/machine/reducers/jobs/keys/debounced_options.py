"""Gives a debounced job all options of its latest submission, from level 18 on.

The job keeps its id and the jobs that it waits for. It keeps its position in its queue unless an
option changes that decides where or when it may start.

The limit keys and notes of a submission may arrive in later commands of the same batch. So the job
keeps its old limit keys until new ones arrive, or else until the batch ends.

The job's priority does not fall while other jobs wait for it. A job that was submitted in a batch
with another policy, and has other follow-up jobs, is cancelled and replaced instead.
"""

from msgspec.structs import replace

from cluster.machine.effects import Effects
from cluster.machine.reducers.applications.assigned_contracts import callback_with_contracts
from cluster.machine.reducers.jobs.create_cancel_expire import extra_of
from cluster.machine.reducers.jobs.links.priority_inheritance import (
    PENDING,
    SHORT_DELAY_MS,
    change_spec,
    withdraw_ready_job,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import DatedGroup
from cluster.machine.stored.jobs.rows import Callback, JobGroup, KeySet, LinkedGroup
from cluster.machine.stored.jobs.tables.links import CALLBACKS, IN_ORDER, Callbacks
from cluster.machine.stored.time.replicated_timers import DUE
from cluster.machine.tables import Job


def can_take_options(state: State, job_id: int, group: JobGroup) -> bool:
    """Return False if the job shares other callbacks with the jobs of its batch."""
    row = _callbacks_of_job(state, job_id)
    if row is None or row.count == 1:
        return True
    return (row.on_success, row.on_failure) == _callbacks_of_group(state, group)


def take_options(state: State, job: Job, group: JobGroup, effects: Effects) -> Job:
    """Give the job the group's options, except for its times and creator. Return its new row."""
    tables, old_spec = state.tables, job.spec_row.spec
    spec = group.spec.with_creator(old_spec.created_by)
    if any(each.kind not in (CALLBACKS, IN_ORDER) for each in tables.watched.of(job.id)):
        spec = replace(spec, priority=min(spec.priority, old_spec.priority))  # It is inherited.
    turn = tables.lock_queues.get(job.id)
    if spec != old_spec or _locks_of(group) != (() if turn is None else turn.locks):
        job = _withdraw(state, job, effects)
        change_spec(state, job, spec)
        turn = None
    _set_links(state, job, group, has_locks=turn is not None)
    tables.job_notes.take(job.id)
    if job.id in tables.job_keys.jobs:
        state.outdated_limit_keys.add(job.id)
    return job


def attach_links(state: State, job: Job, group: JobGroup) -> None:
    """Give a new job its own callbacks, locks and logical time, which a debounce can replace."""
    _set_links(state, job, group, has_locks=False)


def _set_links(state: State, job: Job, group: JobGroup, *, has_locks: bool) -> None:
    tables, extra = state.tables, extra_of(job)
    if not has_locks and (locks := _locks_of(group)):
        tables.lock_queues.add(job.id, locks)
    extra.logical = group.logical if isinstance(group, DatedGroup) else None
    extra.nominal_ms = 0 if extra.logical is None else extra.logical.nominal_ms
    old = _callbacks_of_job(state, job.id)
    if old is not None and old.count > 1:
        return  # See `can_take_options`.
    if old is not None:
        tables.callbacks.put(replace(old, left=0))
    if any(callbacks := _callbacks_of_group(state, group)):
        tables.callbacks.put(Callbacks(job.id, 1, 1, *callbacks))


def _withdraw(state: State, job: Job, effects: Effects) -> Job:
    """Take the job out of its ready queue, and forget its locks."""
    turn = state.tables.lock_queues.get(job.id)
    if turn is not None:
        state.tables.lock_queues.forget(job.id)
        for name in turn.wants:
            state.lock_changed(name)
    if job.state == lifecycle.READY:
        return withdraw_ready_job(state, job, effects)
    if turn is not None and turn.place:
        state.timers.release(job)
        job.run_at_ms = state.now_ms + SHORT_DELAY_MS
        job.timer = state.timers.add(job.run_at_ms, DUE, [job.id])
    return job


def _locks_of(group: JobGroup) -> tuple[str, ...]:
    return group.locks if isinstance(group, LinkedGroup) else ()


def _callbacks_of_group(state: State, group: JobGroup) -> tuple[Callback | None, Callback | None]:
    if not isinstance(group, LinkedGroup):
        return None, None
    on_success = callback_with_contracts(state, group.on_success)
    return on_success, callback_with_contracts(state, group.on_failure)


def _callbacks_of_job(state: State, job_id: int) -> Callbacks | None:
    rows = (each.id for each in state.tables.watched.of(job_id) if each.kind == CALLBACKS)
    return state.tables.callbacks.find(next(rows, 0))


def replace_limit_keys(state: State, job_id: int, keys: KeySet | None, effects: Effects) -> None:
    """Give a debounced job the limit keys and worker requirements of its latest submission."""
    state.outdated_limit_keys.discard(job_id)
    table, job = state.tables.job_keys, state.mutable_job(job_id)
    old = table.jobs.get(job_id)
    if job is None or job.state not in PENDING or keys == (None if old is None else old.keys):
        return
    if job.state == lifecycle.READY:
        withdraw_ready_job(state, job, effects)
    table.drop(job_id)
    if keys is not None:
        table.put(job_id, keys)


def drop_outdated_limit_keys(state: State, effects: Effects) -> None:
    """At the end of a batch, clear the limit keys of debounced jobs that have got no new ones."""
    for job_id in sorted(state.outdated_limit_keys):
        replace_limit_keys(state, job_id, None, effects)
