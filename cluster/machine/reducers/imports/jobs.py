"""Imports one stored job: a live job continues, and a finished job goes to the history."""

from zlib import crc32

from msgspec.structs import replace

from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.attempts.failed_attempts import make_due_now, restart_attempt
from cluster.machine.reducers.dead_letters.retry_and_purge import delete_dead_letter
from cluster.machine.reducers.durable import event_retention
from cluster.machine.reducers.durable.step_and_wait_reducers import deliver_past_event
from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.jobs.checkpoints import move_checkpoint_to_letter
from cluster.machine.reducers.jobs.create_cancel_expire import (
    cancel_one,
    extra_of,
    fail_pending_job,
)
from cluster.machine.reducers.jobs.keys import unique_and_idempotency_keys
from cluster.machine.reducers.jobs.keys.dead_holders import is_free
from cluster.machine.reducers.jobs.keys.in_order_and_debounce import was_debounced_since
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import skip_dependents
from cluster.machine.reducers.jobs.watchers import notify_purged
from cluster.machine.reducers.journals.loose_ends import note_outlasting
from cluster.machine.reducers.journals.steps_kept_on_retry import has_begun
from cluster.machine.reducers.locks.retention import retain_again
from cluster.machine.reducers.mailboxes.delivery import is_receive, mailbox_limit_refusal
from cluster.machine.reducers.mailboxes.retention import start_retention
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Caller
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.imports.commands import ImportLost, StoredJob
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs import rows as jobs_rows
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_IN_ORDER,
    ON_CONFLICT_IN_STRICT_ORDER,
    ON_CONFLICT_REPLACE,
)
from cluster.machine.stored.jobs.tables.links import DEPENDENTS, Dependents
from cluster.machine.stored.mailboxes.tables import HEADROOM_FACTOR
from cluster.machine.stored.mailboxes.tables import WATCHER as MAILBOXES
from cluster.machine.stored.time.replicated_timers import DEADLINE, EXPIRE
from cluster.machine.tables import Job
from quorate.wire.lost_work import Refusal


def import_job(
    state: State, command: ImportLost, item: StoredJob, effects: Effects
) -> int | Refusal:
    """Return the job's id, the id of the job that supersedes it, or a refusal."""
    tables, letter = state.tables, item.letter()
    job, key = letter.job, ""
    if job.id in tables.jobs or (job.id in tables.dead and not item.is_rerun):
        return "id_in_use"
    if job.extra is not None and job.extra.unique_key:
        key = job.extra.unique_key = unique_and_idempotency_keys.form_in_use(
            state, item.origin.queue, job.extra.unique_key
        )
    record = tables.uniques.get(key) if key else None
    holder_id = 0 if record is None else record.job_id
    newer_id = receipts.repeated_as(state, command, item.origin)
    is_held_by_newer = receipts.is_newer(state, command, holder_id)
    if lifecycle.is_finished(job.state):
        _cancel_outdated(state, command, item, effects)
        _add_finished(state, item, letter, key, effects)
        if job.state != lifecycle.COMPLETED or item.mailbox is not None:
            return job.id
        # A duplicate that its keys would have prevented runs the follow-up jobs itself.
        is_unique = item.key_expires_ms > state.now_ms and item.on_conflict < ON_CONFLICT_REPLACE
        return newer_id or (holder_id if is_unique and is_held_by_newer else job.id)
    if newer_id:
        return newer_id
    yields = is_held_by_newer and _yields_to(state, item, holder_id)
    successor_id = item.superseded_by or receipts.resubmitted_as(state, command, item)
    if newer_id := holder_id if yields else successor_id:
        earlier = item.overwritten_requests()
        is_stale = any(receipts.repeated_as(state, command, each) == newer_id for each in earlier)
        return "older_request_repeated" if is_stale else newer_id
    if item.superseded_by is None:
        return "history_missing"
    if not _has_room(state, item):
        return "no_room"
    return _enqueue(state, command, item, job, holder_id, effects) or job.id


def _enqueue(
    state: State, command: ImportLost, item: StoredJob, job: Job, holder_id: int, effects: Effects
) -> Refusal | None:
    """Add a live job behind its dependencies, or behind the holder of its unique key."""
    tables, key = state.tables, "" if job.extra is None else job.extra.unique_key
    waits = item.waits_for or Dependents(job.id, 1, (), _due_ms(job, item))
    awaited = [receipts.imported_as(state, each) or each for each in waits.open]
    open_ids = tuple(dict.fromkeys(each for each in awaited if each in tables.jobs))
    outcomes = {each.job_id: each for each in command.ended}
    ended = [] if waits.in_order else [outcomes.get(i) for i in awaited if i not in open_ids]
    if None in ended:
        return "dependency_missing"
    has_dependencies = bool(open_ids) and not waits.in_order
    is_replacement = _replaces(state, command, item, holder_id)
    if has_dependencies and holder_id in tables.jobs and not is_replacement:
        return "key_in_use"

    if item.is_rerun and delete_dead_letter(state, job.id) is not None:
        notify_purged(state, job.id, job.payload)
    if is_replacement and (replaced := state.mutable_job(holder_id)) is not None:
        cancel_one(state, replaced, "replaced", effects)
    waits = replace(waits, first=job.id, count=1, open=open_ids)
    if key and not has_dependencies:  # Jobs with one key never run at the same time.
        is_strict = waits.is_strict or item.on_conflict == ON_CONFLICT_IN_STRICT_ORDER
        if before := unique_and_idempotency_keys.next_predecessor(
            state, key, job.id, holder_id, is_strict=is_strict
        ):
            waits = replace(waits, open=(before,), in_order=True, is_strict=is_strict)
    failed = next((each for each in ended if each and each.status != "completed"), None)
    _add_side_data(state, item)
    _add_live(state, command, job, waits, is_blocked=bool(waits.open or failed))
    if failed is not None:
        skip_dependents(state, waits, failed.reason, effects)
    else:
        _resume(state, item, job, waits, effects)
    return None


def _yields_to(state: State, item: StoredJob, holder_id: int) -> bool:
    """Return whether a newer holder of the job's unique key makes the job unnecessary."""
    if item.is_recipient and item.on_conflict == ON_CONFLICT_REPLACE:  # See `delivery.recipient`.
        return holder_id in state.tables.jobs or holder_id in state.tables.dead
    return item.on_conflict not in (ON_CONFLICT_IN_ORDER, ON_CONFLICT_IN_STRICT_ORDER)


def _due_ms(job: Job, item: StoredJob) -> int:
    """Return when a job is due, or 0 for now. A suspended function is due when it wakes."""
    waits_for_lock = job.state == lifecycle.SCHEDULED and job.run_at_ms == lifecycle.BLOCKED_DUE_MS
    return 0 if waits_for_lock or item.is_rerun else job.run_at_ms


def _has_room(state: State, item: StoredJob) -> bool:
    function, mailbox = item.function, item.mailbox
    if function and not state.tables.functions.has_room(function, function.size, state.level):
        return False
    return not (
        mailbox and mailbox_limit_refusal(state, None, mailbox.queue, mailbox.size, HEADROOM_FACTOR)
    )


def _untouched(state: State, command: ImportLost, job_id: int) -> Job | None:
    """Return a replicated job if it still waits, and has taken no newer submission."""
    job = state.tables.jobs.get(job_id)
    if job is None or job.state == lifecycle.RUNNING or has_begun(state, job_id):
        return None
    return None if was_debounced_since(state, job_id, command.first_lost_id) else job


def _replaces(state: State, command: ImportLost, item: StoredJob, holder_id: int) -> bool:
    """Return whether the item had replaced the holder of its key, and the holder has neither
    started nor got a newer payload, nor does other work need it."""
    if (holder := _untouched(state, command, holder_id)) is None:
        return False
    watchers = state.tables.watched.of(holder_id)
    if any(each.kind in (DEPENDENTS, CALLS, MAILBOXES) for each in watchers):
        return False
    return item.replaces == (holder_id, crc32(bytes(holder.payload)))


def _cancel_outdated(state: State, command: ImportLost, item: StoredJob, effects: Effects) -> None:
    """Cancel the replicated jobs that would otherwise run after their finished successor."""

    def cancel(job_id: int) -> None:
        if (job := state.mutable_job(job_id)) is not None:
            cancel_one(state, job, "replaced", effects)

    if item.replaces and _replaces(state, command, item, item.replaces[0]):
        cancel(item.replaces[0])
    for each in reversed(item.follows) if item.is_replaceable else ():
        job = _untouched(state, command, each.id)
        is_unchanged = job is not None and crc32(bytes(job.payload).strip()) == each.checksum
        if each.is_obsolete and is_unchanged and not state.tables.watched.of(each.id):
            cancel(each.id)


def _add_side_data(state: State, item: StoredJob) -> None:
    """Store the rows that a live job or a dead letter has in the side tables."""
    tables, job_id, needs = state.tables, item.origin.id, item.needs
    if needs.keys is not None:
        tables.job_keys.put(job_id, needs.keys)
    if needs.notes:
        tables.job_notes.put(job_id, needs.notes)
    if needs.locks:
        tables.lock_queues.add(job_id, needs.locks)
    if item.callbacks is not None:
        tables.callbacks.put(replace(item.callbacks, first=job_id, count=1, left=1))
    if item.checkpoint is not None:
        tables.checkpoints.load([item.checkpoint])
    if item.spent is not None:
        tables.spending[job_id] = item.spent
    if item.function is not None:
        tables.functions.load([item.function])
    if item.declaration is not None:
        tables.functions.declarations.load([item.declaration])
    for question in item.questions:
        tables.functions.questions.put(question)
    if item.calls:
        tables.callers.put(Caller(job_id, dict(item.calls)))
    _add_mailbox(state, item)


def _add_mailbox(state: State, item: StoredJob) -> None:
    table = state.tables.mailboxes
    if item.mailbox is not None:
        if (retired := table.by_job.get(item.origin.id)) is not None:
            table.drop(retired)
        table.put(replace(item.mailbox, expires_ms=0))


def _add_live(
    state: State, command: ImportLost, job: Job, waits: Dependents, *, is_blocked: bool
) -> None:
    tables, now_ms = state.tables, state.now_ms
    job.spec_row = tables.intern_spec(job.spec_row.spec)
    job.spec_row.jobs += 1
    job.worker_id = job.started_ms = 0
    job.run_at_ms = lifecycle.BLOCKED_DUE_MS if is_blocked else waits.run_at_ms or now_ms
    if job.run_at_ms <= now_ms:
        job.state = lifecycle.READY
    else:
        if is_blocked or job.state != lifecycle.RETRYING:
            job.state = lifecycle.SCHEDULED
        job.timer = state.timers.add_due(job.run_at_ms, job.id)
    state.totals.submitted += 1
    tables.jobs.add_restored(job)
    tables.count(job, job.state, +1)
    if waits.queue_timeout_ms and not is_blocked:
        extra_of(job).expires_at_ms = max(job.run_at_ms, now_ms) + waits.queue_timeout_ms
    if (extra := job.extra) is None:
        return
    extra.stop_by_ms = 0
    if extra.expires_at_ms > now_ms and not job.attempt:
        extra.expire_timer = state.timers.add(extra.expires_at_ms, EXPIRE, [job.id])
    if extra.deadline_ms:  # The total timeout does not count the time for which the job was lost.
        extra.deadline_ms = max(extra.deadline_ms + max(now_ms - command.lost_ms, 0), now_ms + 1)
        extra.deadline_timer = state.timers.add(extra.deadline_ms, DEADLINE, [job.id])
    if extra.unique_key:
        unique_and_idempotency_keys.acquire_unique(state, extra.unique_key, job.id)
    if extra.schedule_id:
        tables.add_run(extra.schedule_id, job.id)


def _resume(state: State, item: StoredJob, job: Job, waits: Dependents, effects: Effects) -> None:
    """Let a job that was just added react to what has happened while it was lost."""
    tables, function = state.tables, item.function
    if waits.open:  # Nothing wakes a function that waits for its turn, so it then resumes at once.
        tables.dependents.put(replace(waits, run_at_ms=0) if function else waits)
    if job.extra is not None and not job.attempt and 0 < job.extra.expires_at_ms <= state.now_ms:
        fail_pending_job(state, job, "expired", "nobody started it before expires_at", effects)
        return
    if item.holder is not None and function is not None and not waits.open:
        retain_again(state, item.holder)
    if job.state == lifecycle.READY:
        effects.jobs_ready.append(job)
    for child_id, called in item.calls.items():
        is_coming = child_id > job.id and not receipts.imported_as(state, child_id)
        if called.is_open and not is_coming and child_id not in tables.jobs:
            _repeat_call(state, tables.callers.get(job.id), child_id, effects)
    for caller in tables.callers.callers_of(job.id):
        if caller.calls[job.id].awaits_retry:
            note_outlasting(state, job.id, caller.job_id)
    if function is not None:
        for wait in function.waits:
            if wait.events and not is_receive(wait):
                event_retention.protect_topics(state, wait)
                deliver_past_event(state, function, wait, effects)


def repeat_calls_of(state: State, job_id: int, effects: Effects) -> None:
    """Make the functions that wait for a superseded job call it again. The job's unique key then
    leads them to the newer job."""
    for caller in state.tables.callers.callers_of(job_id):
        _repeat_call(state, caller, job_id, effects)


def _repeat_call(state: State, caller: Caller, child_id: int, effects: Effects) -> None:
    state.tables.callers.remove(caller, child_id)
    functions, job = state.tables.functions, state.mutable_job(caller.job_id)
    function = functions.find(caller.job_id)
    if function is None or job is None:
        return
    for wait in function.waits:
        if wait.awaited_job == child_id:
            functions.close(function, wait)
    if job.state == lifecycle.RUNNING:  # This attempt would wait for ever.
        restart_attempt(state, job, effects)
    elif job.state == lifecycle.RETRYING and functions.is_suspended(job.id, job.attempt):
        make_due_now(state, job, effects)


def _add_finished(
    state: State, item: StoredJob, letter: DeadJob, key: str, effects: Effects
) -> None:
    """Record a finished job without notifying its watchers, which have already seen its end."""
    tables, job, needs = state.tables, letter.job, item.needs
    status = lifecycle.STATUS[job.state]
    state.totals.submitted += 1
    setattr(state.totals, status, getattr(state.totals, status) + 1)
    if job.state == lifecycle.FAILED:
        tables.dead.drop(job.id)  # A rerun replaces the job's earlier failure.
        tables.dead.add(letter)
        _add_side_data(state, item)
        move_checkpoint_to_letter(state, job.id)
        if (flow := tables.workflows.by_id.get(item.origin.parent_id)) is not None:
            tables.workflows.update_hold(flow)
    else:
        _add_mailbox(state, item)
        start_retention(state, job.id)
        if item.function is not None:
            effects.functions_ended.append((job, item.function))
    if item.key_expires_ms > state.now_ms and is_free(state, tables.uniques.get(key)):
        has_completed = job.state == lifecycle.COMPLETED
        record = unique_and_idempotency_keys.ended_record(
            state, job.id, item.key_expires_ms, has_completed
        )
        unique_and_idempotency_keys.keep_until_expiry(state, jobs_rows.UNIQUE, key, record)
    finished = Finished(
        job=job,
        finished_ms=letter.finished_ms,
        output=item.output,
        error_type=letter.error_type,
        error_message=str(letter.error_message),
        log=str(letter.log),
        needs=needs if needs.locks or needs.keys else None,
        notes=needs.notes,
        output_types=item.output_types,
    )
    effects.jobs_dead_again = [*effects.jobs_dead_again, (len(effects.jobs_finished), finished)]
