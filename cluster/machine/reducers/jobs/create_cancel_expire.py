"""Job transitions that several reducers share: creation, cancellation and expiry."""

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cluster.machine.commands import JobGroup
from cluster.machine.effects import Effects, Finished
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.reducers.applications.own_calls import note_scheduled
from cluster.machine.reducers.jobs.ending.cancel_while_running import cancel_running
from cluster.machine.reducers.jobs.finishing import (
    finish_as_dead_letter,
    finish_job,
    release_worker,
)
from cluster.machine.reducers.jobs.storage import create_delay_discard
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import MixedGroup, StepGroup
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage.rows import NO_TIMING, JobTiming
from cluster.machine.stored.time.replicated_timers import DEADLINE, EXPIRE
from cluster.machine.tables import Job, JobEntry, JobExtra, SpecRow
from quorate.wire.schedule_logical_time import LogicalTime

CANCEL = lifecycle.transitions("cancel")


def create_job(state: State, options: JobGroup, payload: bytes, effects: Effects) -> Job:
    """Create one job with the spec and times of a group."""
    tables, now_ms, job_id = state.tables, state.now_ms, state.next_job_id
    spec_row = tables.intern_spec(options.spec)
    if options.spec.name in tables.own_calls.tasks:
        _note_caller(state, options)
    state.next_job_id = job_id + 1
    state.totals.submitted += 1
    spec_row.jobs += 1
    job = Job(job_id, spec_row, payload, lifecycle.READY, now_ms, now_ms)
    tables.jobs.add(job)
    if options.run_at_ms <= now_ms:
        spec_row.queue.ready += 1
        spec_row.task.ready += 1
        effects.jobs_ready.append(job)
    else:
        job.state, job.run_at_ms = lifecycle.SCHEDULED, options.run_at_ms
        spec_row.queue.scheduled += 1
        create_delay_discard.delay(state, job.run_at_ms, [job])
    if options.expires_at_ms or options.deadline_ms:
        ids = range(job_id, job_id + 1)
        attach_time_limits(state, options.expires_at_ms, options.deadline_ms, [job], ids)
    return job


def _note_caller(state: State, group: JobGroup) -> None:
    if not isinstance(group, StepGroup):
        state.tables.own_calls.note("task", group.spec.name, group.spec.queue)


def create_group(
    state: State, group: JobGroup, effects: Effects, extras: Iterable[JobExtra | None] | None = None
) -> range:
    """Create all jobs of a group; they share a spec, a due time and one timer. With `extras`, each
    job gets its own row with one of them, and the group must have several jobs of one priority."""
    tables, now_ms = state.tables, state.now_ms
    first_id, count = state.next_job_id, len(group.payloads)
    ids = range(first_id, first_id + count)
    if not count:
        return ids
    if group.spec.name in tables.own_calls.tasks:
        _note_caller(state, group)
    if isinstance(group, MixedGroup) and group.priorities:
        return _create_mixed(state, group, ids, effects)
    if count == 1:
        create_job(state, group, group.payloads[0], effects)
        return ids
    spec_row = tables.intern_spec(group.spec)
    state.next_job_id = first_id + count
    state.totals.submitted += count
    spec_row.jobs += count
    is_due = group.run_at_ms <= now_ms
    job_state = lifecycle.READY if is_due else lifecycle.SCHEDULED
    tables.count_by_spec(spec_row, job_state, count)
    due_ms = now_ms if is_due else group.run_at_ms
    template = Job(first_id, spec_row, b"", job_state, now_ms, due_ms)
    entries: Sequence[JobEntry]
    if extras is None:
        entries = create_delay_discard.create(state, template, group.payloads, effects)
    else:
        entries = create_delay_discard.create_rows(state, template, group.payloads, extras)
    if is_due:
        effects.jobs_ready += entries
    else:
        create_delay_discard.delay(state, due_ms, entries)
    if group.expires_at_ms or group.deadline_ms:
        attach_time_limits(state, group.expires_at_ms, group.deadline_ms, entries, ids)
    return ids


def _create_mixed(state: State, group: MixedGroup, ids: range, effects: Effects) -> range:
    """Create rows for a group with mixed priorities. Ready jobs are announced grouped by priority,
    because the ready queues take them in runs."""
    tables, now_ms = state.tables, state.now_ms
    state.next_job_id = ids.stop
    state.totals.submitted += len(ids)
    is_due = group.run_at_ms <= now_ms
    job_state = lifecycle.READY if is_due else lifecycle.SCHEDULED
    due_ms = now_ms if is_due else group.run_at_ms
    spec_rows: dict[int, SpecRow] = {}
    for priority, count in sorted(Counter(group.priorities).items()):
        spec_row = spec_rows[priority] = tables.intern_spec(replace(group.spec, priority=priority))
        spec_row.jobs += count
        tables.count_by_spec(spec_row, job_state, count)
    rows = [
        Job(job_id, spec_rows[priority], payload, job_state, now_ms, due_ms)
        for job_id, priority, payload in zip(ids, group.priorities, group.payloads, strict=True)
    ]
    tables.jobs.add_all(ids, rows)
    if is_due:
        for spec_row in spec_rows.values():
            effects.jobs_ready += [job for job in rows if job.spec_row is spec_row]
    else:
        create_delay_discard.delay(state, due_ms, rows)
    if group.expires_at_ms or group.deadline_ms:
        attach_time_limits(state, group.expires_at_ms, group.deadline_ms, rows, ids)
    return ids


def create_schedule_run(
    state: State, spec: JobSpec, payload: bytes, schedule_id: str, nominal_ms: int, effects: Effects
) -> Job:
    """Create one ready run of a schedule. This inlines `create_group`, because thousands of
    schedules may be due in the same second."""
    tables, now_ms, job_id = state.tables, state.now_ms, state.next_job_id
    spec_row = tables.intern_spec(spec)
    if spec.name in tables.own_calls.tasks:
        note_scheduled(state, "task", spec.name, spec.queue, schedule_id)
    state.next_job_id = job_id + 1
    state.totals.submitted += 1
    spec_row.jobs += 1
    spec_row.queue.ready += 1
    spec_row.task.ready += 1
    extra = JobExtra("", 0, None, JobTiming(schedule_id, nominal_ms))
    job = Job(job_id, spec_row, payload, lifecycle.READY, now_ms, now_ms, extra=extra)
    tables.jobs.add(job)
    tables.add_run(schedule_id, job_id)
    effects.jobs_ready.append(job)
    return job


def attach_time_limits(
    state: State,
    expires_at_ms: int,
    deadline_ms: int,
    entries: Sequence[JobEntry],
    ids: Sequence[int],
) -> None:
    """Attach expiry and deadline timers to the jobs `ids`, whose entries are `entries`."""
    expire = state.timers.add(expires_at_ms, EXPIRE, ids) if expires_at_ms else None
    deadline = state.timers.add(deadline_ms, DEADLINE, ids) if deadline_ms else None
    timing = JobTiming(
        schedule_id="",
        nominal_ms=0,
        expires_at_ms=expires_at_ms,
        deadline_ms=deadline_ms,
        expire_timer=expire,
        deadline_timer=deadline,
    )
    for entry in entries:
        extra = extra_of(entry)
        if extra.timing is NO_TIMING:
            extra.timing = timing
            continue
        extra.expires_at_ms, extra.expire_timer = expires_at_ms, expire
        extra.deadline_ms, extra.deadline_timer = deadline_ms, deadline


def attach_logical_time(state: State, ids: range, logical: LogicalTime) -> None:
    """Give a logical time to jobs that this command has just created."""
    for entry in map(state.tables.jobs.find, ids):
        if entry is not None:
            extra = extra_of(entry)
            extra.logical, extra.nominal_ms = logical, logical.nominal_ms


def logical_time_of(job: Job) -> LogicalTime | None:
    return None if job.extra is None else job.extra.logical


def extra_of(job: JobEntry) -> JobExtra:
    if job.extra is None:
        job.extra = JobExtra()
    return job.extra


def cancel_one(state: State, job: Job, reason: str, effects: Effects) -> None:
    """Cancel a job immediately, even if it is running. A late report is refused as stale."""
    next_state = CANCEL[job.state]
    if job.state == lifecycle.RUNNING and state.level >= LEVEL_9:
        state.totals.cancelled += 1
        cancel_running(state, job, reason, effects)
        return
    if job.state == lifecycle.RUNNING:
        effects.jobs_stopped.append((job.worker_id, job.id, job.attempt))
        release_worker(state, job)
    else:
        effects.jobs_withdrawn.append(job)
        state.timers.release(job)
    state.totals.cancelled += 1
    finished = Finished(job, state.now_ms, None, "cancelled", reason)
    finish_job(state, job, next_state, finished, effects)


def fail_pending_job(
    state: State, job: Job, error_type: str, message: str, effects: Effects
) -> None:
    """Fail a pending job that did not start in time, and keep it as a dead letter."""
    effects.jobs_withdrawn.append(job)
    state.timers.release(job)
    finished = Finished(job, state.now_ms, None, error_type, message)
    finish_as_dead_letter(state, job, finished, effects)


def move_expiry(state: State, job: Job, by_ms: int) -> None:
    """Let a job's queue timeout follow a change of its due time."""
    extra = job.extra
    if extra is not None and extra.expire_timer is not None:
        state.timers.drop(extra.expire_timer)
        extra.expires_at_ms += by_ms
        extra.expire_timer = state.timers.add(extra.expires_at_ms, EXPIRE, [job.id])
