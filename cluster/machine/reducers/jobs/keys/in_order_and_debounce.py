"""Submits jobs that share a unique key and run one after another.

With ON_CONFLICT_IN_ORDER all jobs run, in order of submission. With ON_CONFLICT_AFTER (debounce) at
most one job runs and one waits, and each new submission replaces the waiting job's payload and
options (see `debounced_options`).

The newest job holds the key. It starts when its predecessor has ended with any outcome, including
all retries. With ON_CONFLICT_IN_STRICT_ORDER it also waits while the predecessor is a dead letter.
The wait is an ordinary dependency: see `links`.
"""

from msgspec.structs import replace

from cluster.machine.base.clock_correction import is_user_chosen
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_16, LEVEL_18
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.create_cancel_expire import (
    attach_time_limits,
    cancel_one,
    create_group,
    extra_of,
)
from cluster.machine.reducers.jobs.keys.debounced_options import (
    attach_links,
    can_take_options,
    take_options,
)
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    acquire_unique,
    keep_until_expiry,
    next_predecessor,
)
from cluster.machine.reducers.jobs.links.priority_inheritance import (
    SHORT_DELAY_MS,
    change_spec,
    withdraw_ready_job,
)
from cluster.machine.reducers.journals.steps_kept_on_retry import has_begun
from cluster.machine.reducers.limits.argument_keys import change_keys, keys_for_payload
from cluster.machine.reducers.tenants.views import is_tenant
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_AFTER,
    ON_CONFLICT_IN_STRICT_ORDER,
    ON_CONFLICT_REPLACE,
    REQUEST,
    JobGroup,
)
from cluster.machine.stored.jobs.storage.rows import shared_number
from cluster.machine.stored.jobs.tables.keys import KeyRecord
from cluster.machine.stored.jobs.tables.links import Dependents
from cluster.machine.stored.time.replicated_timers import DUE
from cluster.machine.tables import Job
from quorate.wire.lost_work import IMPORT_DAYS_MAX
from quorate.wire.parsing.encoded_attributes import caller_in

WAKE = lifecycle.transitions("due")
DEBOUNCED_PREFIX = "\x1ddebounced "  # in the table of idempotency keys; users' keys are printable


def submit_in_order(
    state: State, group: JobGroup, key: str, payload: bytes, effects: Effects
) -> int:
    """Submit a job behind the current holder of the key, or debounce it into the waiting job.
    Returns the job's id. A cancelled predecessor is awaited until its attempt has stopped."""
    unique_record = state.tables.uniques.get(key)
    holder = state.tables.jobs.get(unique_record.job_id) if unique_record is not None else None
    holder_id = holder.id if holder is not None else 0
    if (
        group.on_conflict == ON_CONFLICT_AFTER
        and holder is not None
        and _is_unstarted(state, holder)
    ):
        job = state.mutable_job(holder_id)
        assert job is not None
        if state.level < LEVEL_18 or can_take_options(state, holder_id, group):
            _debounce(state, job, group, payload, effects)
            return holder_id
        cancel_one(state, job, "replaced", effects)
    is_strict = group.on_conflict == ON_CONFLICT_IN_STRICT_ORDER
    predecessor_id = next_predecessor(state, key, state.next_job_id, holder_id, is_strict=is_strict)
    job = _create(state, group, key, payload, predecessor_id, is_strict, effects)
    if is_debounced_whole(state, group):
        attach_links(state, job, group)
    return job.id


def is_debounced_whole(state: State, group: JobGroup) -> bool:
    """Return whether the group's jobs give all their options to the waiting jobs of their keys.
    Such a job gets its links in this module."""
    if group.on_conflict != ON_CONFLICT_AFTER or state.level < LEVEL_18:
        return False
    has_keys = group.unique_keys is not None and all(group.unique_keys)
    return has_keys and not getattr(group, "depends_on", ())


def _debounce(state: State, job: Job, group: JobGroup, payload: bytes, effects: Effects) -> None:
    was_ready = job.state == lifecycle.READY
    if state.level >= LEVEL_18:
        job = take_options(state, job, group, effects)
    else:
        job = _take_options_of_payload(state, job, group, payload, effects)
    job.payload = payload
    if state.level >= LEVEL_16:
        _set_creator(state, job, group.spec.created_by)
    state.tables.warm.jobs.add(job.id)
    if job.id < state.first_id_after_restore and state.level >= LEVEL_13:
        _note_debounced(state, job.id)
    # An assignment in flight, which was based on the old options, must find the job withdrawn.
    pause_ms = SHORT_DELAY_MS if was_ready and state.level >= LEVEL_18 else 0
    _defer(state, job, group, state.now_ms + pause_ms, effects)


def _take_options_of_payload(
    state: State, job: Job, group: JobGroup, payload: bytes, effects: Effects
) -> Job:
    """Below level 18, a debounce changes only the contract and the limit keys from arguments."""
    if job.spec_row.spec.contract != group.spec.contract:
        if job.state == lifecycle.READY:
            job = withdraw_ready_job(state, job, effects)
        change_spec(state, job, replace(job.spec_row.spec, contract=group.spec.contract))
    if key_changes := keys_for_payload(state, job.spec_row.spec, job.id, payload):
        if job.state == lifecycle.READY:
            job = withdraw_ready_job(state, job, effects)
        change_keys(state.tables.job_keys, job.id, key_changes)
    return job


def _set_creator(state: State, job: Job, creator: str | None) -> None:
    """Name the sender of a job's new payload. No lane, count or lock depends on the creator, so
    the job keeps its place, which it would lose with `change_spec`."""
    old = job.spec_row
    if old.spec.created_by != creator and not _needs_its_creator(state, job, creator):
        state.tables.replace_spec(job, old.spec.with_creator(creator))


def _needs_its_creator(state: State, job: Job, sender: str | None) -> bool:
    """Return whether the creator means more than a name. It links a called job to its caller, and
    decides whether a unique key covers all queues of a tenant."""
    spec = job.spec_row.spec
    if any(map(caller_in, spec.tags)):
        return True
    tenant, dot, _ = spec.queue.partition(".")
    if not (dot and is_tenant(state, tenant)):
        return False
    return _is_unlimited_key(state, spec.created_by) or _is_unlimited_key(state, sender)


def _is_unlimited_key(state: State, creator: str | None) -> bool:
    key_id = (creator or "").rpartition(" (")[2].removesuffix(")")
    key = state.tables.keys.find(key_id)
    return key is not None and not key.queues


def _note_debounced(state: State, job_id: int) -> None:
    """Record that a job from before a failover stands for a submission after it. Neither its id nor
    its payload need show that, and the import of lost work must yield to the submission."""
    first_id = state.first_id_after_restore
    if not was_debounced_since(state, job_id, first_id - 1):
        record = KeyRecord(0, first_id, 0, None, state.now_ms + IMPORT_DAYS_MAX * 86_400_000)
        keep_until_expiry(state, REQUEST, f"{DEBOUNCED_PREFIX}{job_id}", record)


def was_debounced_since(state: State, job_id: int, skipped_id: int) -> bool:
    """Return whether the job has taken a submission since the failover that skipped this id."""
    record = state.tables.requests.get(f"{DEBOUNCED_PREFIX}{job_id}")
    return record is not None and record.first > skipped_id


def create_behind(
    state: State,
    group: JobGroup,
    key: str,
    payload: bytes,
    predecessor_id: int,
    effects: Effects,
    *,
    is_strict: bool = False,
) -> int:
    """Create a job that waits for a predecessor, although its policy does not order jobs. Return
    the new id."""
    job = _create(state, group, key, payload, predecessor_id, is_strict, effects)
    extra_of(job).unique_ttl_ms = shared_number(group.unique_ttl_ms)
    return job.id


def _is_unstarted(state: State, job: Job) -> bool:
    """Return whether the job has done no work. A clone may have steps before its first attempt."""
    is_new = job.state in (lifecycle.SCHEDULED, lifecycle.READY) and not job.attempt
    return is_new and not has_begun(state, job.id)


def _create(
    state: State,
    group: JobGroup,
    key: str,
    payload: bytes,
    predecessor_id: int,
    is_strict: bool,
    effects: Effects,
) -> Job:
    due_ms, expires_at_ms = group.run_at_ms, group.expires_at_ms
    queue_timeout_ms = _queue_timeout_ms(state, group) if predecessor_id else 0
    if predecessor_id:
        due_ms, expires_at_ms = lifecycle.BLOCKED_DUE_MS, 0 if queue_timeout_ms else expires_at_ms
    single_job = JobGroup(group.spec, [payload], due_ms, expires_at_ms, group.deadline_ms)
    (job_id,) = create_group(state, single_job, effects)
    job = state.mutable_job(job_id)
    assert job is not None
    extra_of(job).unique_key = key
    acquire_unique(state, key, job_id)
    if predecessor_id:
        supersedes = group.on_conflict in (ON_CONFLICT_AFTER, ON_CONFLICT_REPLACE)
        state.tables.dependents.put(
            Dependents(
                job_id,
                1,
                (predecessor_id,),
                group.run_at_ms,
                queue_timeout_ms,
                in_order=True,
                is_strict=is_strict,
                supersedes=supersedes and state.level >= LEVEL_18,
            )
        )
    return job


def _queue_timeout_ms(state: State, group: JobGroup) -> int:
    """Return the job's queue timeout, or 0 if it has no expiry or an absolute one."""
    if not group.expires_at_ms or is_user_chosen(group.expires_at_ms):
        return 0
    return max(group.expires_at_ms - max(group.run_at_ms, state.now_ms), 1)


def _defer(state: State, job: Job, group: JobGroup, earliest_ms: int, effects: Effects) -> None:
    """Defer a debounced job to the new due time, at most `deferred_ms` after its first
    submission."""
    due_ms = group.run_at_ms
    if due_ms == lifecycle.BLOCKED_DUE_MS:
        return  # below level 18, a job that needs locks keeps the time of its first submission
    if group.deferred_ms:
        due_ms = min(due_ms, job.created_ms + group.deferred_ms)
    dependents = state.tables.dependents
    dependency_row = dependents.of(job.id)
    if dependency_row is not None and dependency_row.count > 1:
        return  # jobs that were submitted together keep their shared time
    queue_timeout_ms = _queue_timeout_ms(state, group) if dependency_row is not None else 0
    _reset_time_limits(
        state, job, 0 if queue_timeout_ms else group.expires_at_ms, group.deadline_ms
    )
    if dependency_row is not None:
        dependents.put(replace(dependency_row, run_at_ms=due_ms, queue_timeout_ms=queue_timeout_ms))
    elif job.state == lifecycle.SCHEDULED and job.run_at_ms != lifecycle.BLOCKED_DUE_MS:
        state.timers.release(job)  # it is not in a lock wait queue
        job.run_at_ms = max(due_ms, earliest_ms)
        if job.run_at_ms > state.now_ms:
            job.timer = state.timers.add(job.run_at_ms, DUE, [job.id])
        else:
            state.make_ready(job, WAKE[job.state], effects)


def _reset_time_limits(state: State, job: Job, expires_at_ms: int, deadline_ms: int) -> None:
    """Replace a debounced job's expiry and deadline with those of the newest submission. Otherwise
    a job that is deferred repeatedly would expire before it is due."""
    state.timers.release_extra(extra_of(job))
    attach_time_limits(state, expires_at_ms, deadline_ms, [job], [job.id])
