"""Applies `Undo`: restores cancelled, purged and replayed jobs that nobody has changed since.

A restored job counts as submitted again in the totals, as a clone would.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cluster.machine.base.clock_correction import is_user_chosen, mark_as_computed
from cluster.machine.base.command_results import CreatedId, Rejected, Result, UndoResult
from cluster.machine.base.feature_levels import LEVEL_11, LEVEL_14, LEVEL_15, LEVEL_18, LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import UNDONE_ERROR_TYPE, Effects, Finished, note_returning
from cluster.machine.reducers.before_images.taking import restored_due_ms
from cluster.machine.reducers.jobs.checkpoints import move_checkpoint_to_letter
from cluster.machine.reducers.jobs.cost_totals import with_cost
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import outcome_status
from cluster.machine.reducers.jobs.ending.side_data_for_history import with_side_data
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    acquire_unique,
    can_reacquire,
    live_predecessor,
    release_unique,
)
from cluster.machine.reducers.jobs.links.priority_inheritance import PENDING
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.reducers.jobs.watchers import notify_revived
from cluster.machine.reducers.journals.repair_decisions import restoration_checksum
from cluster.machine.reducers.journals.steps_kept_on_retry import apply_trim, plan_trim
from cluster.machine.reducers.ledgers.updates import job_refusal, record_reopening, workflow_refusal
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.side_tables import COSTS, drop_side_data
from cluster.machine.reducers.undo.deleted_schedules import restore_schedule
from cluster.machine.reducers.workflows.compensation import add_outcomes
from cluster.machine.reducers.workflows.teardowns import scopes_to_repeat
from cluster.machine.reducers.workflows.unique_keys import has_lost_key
from cluster.machine.reducers.workflows.which_failures_are_handled import would_begin_without
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import (
    JOB_UNSUCCESSFUL,
    Caller,
    Decision,
    Declaration,
    Function,
    Trim,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.stored.jobs.rows import Checkpoint, JobWatcher
from cluster.machine.stored.jobs.tables.links import CALLBACKS, Callbacks, Dependents
from cluster.machine.stored.mailboxes.tables import WATCHER as MAILBOXES
from cluster.machine.stored.time.replicated_timers import DEADLINE, EXPIRE
from cluster.machine.stored.undo.before_image import (
    SKIPPED,
    BeforeImage,
    interrupted_calls,
    job_checksum,
)
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.undo.rows import UndoEntry, UndoPage
from cluster.machine.stored.undo.tables import PREFIX, RETENTION_MS, UndoLog
from cluster.machine.stored.workflows.rows import RUNNING, WAITING, Step, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job, JobExtra

JOBS_PER_YIELD = 100  # jobs handled before yielding to the event loop
RESTORE = lifecycle.transitions("undo")
RESTORE_LATER = lifecycle.transitions("undo_later")
EXPIRED = lifecycle.transitions("expire")


@reduces(BeginUndo)
def begin_undo(state: State, command: BeginUndo, effects: Effects) -> Result:
    undo_id = state.next_job_id
    state.next_job_id += 1  # Undo entries take their ids from the sequence of job ids.
    entry = UndoEntry(
        undo_id, state.now_ms, command.action, command.by, command.tenant, covered=command.covered
    )
    state.tables[UndoLog].open(entry, state.level)
    state.timers.expire_key(f"{PREFIX}{undo_id}", state.now_ms + RETENTION_MS)
    return CreatedId(undo_id)


@reduces(Undo)
def undo(state: State, command: Undo, effects: Effects) -> Yielding[Result]:
    log = state.tables[UndoLog]
    page = log.take(command.undo_id, command.page)
    if page is None or page.kind == "left":
        if page is not None:
            log.restore(page)
        return Rejected.UNKNOWN
    if page.kind == "schedule":
        rejection = restore_schedule(state, bytes(page.data), effects)
        if rejection:
            log.restore(page)
        log.count_undone(page.undo_id, not rejection)
        return rejection or UndoResult([], [])
    if page.kind == "followed":
        codes = yield from _cancel_follow_ups(state, page.named(), effects)
        return _result_of(log, page, codes)
    before_image = page.before_image()
    if _is_outdated(state, command, before_image):
        log.restore(page)
        return Rejected.STALE_VERSION
    state.tables.warm.size += len(page.data)
    if page.kind == "cancelled":
        note_returning(effects, before_image.letters.jobs.ids)
    return (yield from _restore_page(state, command, page, before_image, effects))


@bulk_fast_paths.restore.with_fallback_in_steps
def _restore_page(
    state: State, command: Undo, page: UndoPage, before_image: BeforeImage, effects: Effects
) -> Yielding[UndoResult]:
    """Restore the jobs of a page. Jobs that cannot be restored yet stay in the undo log."""
    log = state.tables[UndoLog]
    side_data = UndoPageData.of(state, page, before_image, command.completed)
    side_data.decisions.update(command.decisions or {})
    letters = sorted(before_image.jobs(), key=lambda letter: letter.job.id)
    if _RESTORERS[page.kind] is _revert_replay and state.level >= LEVEL_11:
        missing_ids = {
            letter.job.id for letter in letters if letter.job.id not in state.tables.jobs
        }
        if missing_ids:
            side_data.cancelled.update((yield from log.cancelled(missing_ids)))
    codes = yield from _restore_jobs(state, page, letters, side_data, effects)
    _report_undone(page, codes, effects, state.level)
    deferred_ids = {job_id for job_id, code in codes.items() if code in TEMPORARY_REJECTIONS}
    restored_count = [*codes.values()].count(0)
    log.count_undone(page.undo_id, restored_count, len(codes) - restored_count - len(deferred_ids))
    if deferred_ids:
        log.put_back(page, before_image, deferred_ids)
    return _result_of(log, page, codes | dict.fromkeys(side_data.started, int(Rejected.NOT_READY)))


@bulk_fast_paths.restore_rows.with_fallback_in_steps
def _restore_jobs(
    state: State, page: UndoPage, letters: list[DeadJob], side_data: UndoPageData, effects: Effects
) -> Yielding[dict[int, int]]:
    """Restore each job, and return the result codes by job id."""
    codes, restorer = dict[int, int](), _RESTORERS[page.kind]
    for letter in letters:
        codes[letter.job.id] = int(restorer(state, letter, side_data, effects) or 0)
        if side_data.to_cancel:
            yield from _cancel_follow_ups(state, side_data.to_cancel, effects)
            side_data.to_cancel.clear()
        if len(codes) % JOBS_PER_YIELD == 0:
            yield
    return codes


def _report_undone(page: UndoPage, codes: dict[int, int], effects: Effects, level: int) -> None:
    """Add an effect for each restored job that retracts its cancellation or skip. The effects use
    fresh copies of the jobs' rows."""
    for letter in page.before_image().jobs() if page.kind == "cancelled" else ():
        job = letter.job
        if codes[job.id]:
            continue
        attempts = job.extra.attempts if job.extra is not None else None
        is_listed = any(each.number == job.attempt for each in attempts or ())
        if job.state == lifecycle.RUNNING or (level >= LEVEL_19 and not is_listed):
            job.started_ms = 0  # This attempt took place, and the job's next end will not list it.
        if job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
            job.run_at_ms = letter.finished_ms
        is_skipped = letter.error_type == SKIPPED
        job.state = lifecycle.SKIPPED if is_skipped else lifecycle.CANCELLED
        effects.jobs_undone.append(Finished(job, letter.finished_ms, error_type=UNDONE_ERROR_TYPE))


def _result_of(log: UndoLog, page: UndoPage, codes: dict[int, int]) -> UndoResult:
    unrestorable = {
        job_id: code for job_id, code in codes.items() if code and code not in TEMPORARY_REJECTIONS
    }
    log.record_unrestorable(page.undo_id, unrestorable)
    return UndoResult([*codes], [*codes.values()])


def _cancel_follow_ups(state: State, ids: list[int], effects: Effects) -> Yielding[dict[int, int]]:
    """Cancel the follow-up jobs that have not started, without triggering their callbacks."""
    codes = dict[int, int]()
    for job_id in ids:
        if started_jobs(state, (job_id,)):
            codes[job_id] = int(Rejected.NOT_READY)
        else:
            job = state.mutable_job(job_id)
            assert job is not None
            _forget_callbacks(state, job_id)
            cancel_one(state, job, "what it followed was undone", effects)
            codes[job_id] = 0
        if len(codes) % JOBS_PER_YIELD == 0:
            yield
    return codes


def _forget_callbacks(state: State, job_id: int) -> None:
    table = state.tables.callbacks
    for watcher in state.tables.watched.of(job_id):
        if watcher.kind == CALLBACKS:
            row = table.get(watcher.id)
            table.put(replace(row, left=row.left - 1))


# -- cancelled jobs --------------------------------------------------------------------------------


def _restore_cancelled(
    state: State, letter: DeadJob, side_data: UndoPageData, effects: Effects
) -> Rejected | None:
    job, tables = letter.job, state.tables
    dependency_row = side_data.dependency_row_of(state, job)
    if rejection := why_not_restorable(state, letter, side_data):
        return rejection
    cancelled_for_ms = state.now_ms - letter.finished_ms
    due_ms = job.run_at_ms if job.state != lifecycle.RUNNING else state.now_ms
    if due_ms == lifecycle.BLOCKED_DUE_MS:  # It waited for a lock or for other jobs.
        due_ms = dependency_row.run_at_ms if dependency_row is not None else 0
    function = side_data.functions.get(job.id)
    if function is not None and function.waits and function.away == job.attempt:
        due_ms = 0  # It was suspended, and only its next attempt can reopen its waits.
    since_ms = (
        restored_due_ms(state, _due_since_ms(state, job, cancelled_for_ms))
        if due_ms
        else state.now_ms
    )
    if dependency_row is not None:
        dependency_row = _restore_dependency_row(state, dependency_row)
    spec_row = tables.intern_spec(job.spec_row.spec)
    spec_row.jobs += 1
    job.spec_row, job.worker_id, job.started_ms = spec_row, 0, 0
    state.totals.submitted += 1
    if letter.error_type == SKIPPED:
        state.totals.unskipped += 1
    else:
        state.totals.uncancelled += 1
    if job.extra is not None:
        _restore_timers(state, job, job.extra, cancelled_for_ms)
    job.state = lifecycle.CANCELLED
    tables.jobs.add_restored(job)
    _restore_side_tables(state, job.id, side_data)
    if dependency_row is not None or due_ms > state.now_ms:
        job.state = RESTORE_LATER[job.state]
        job.run_at_ms = lifecycle.BLOCKED_DUE_MS if dependency_row is not None else due_ms
        job.timer = state.timers.add_due(job.run_at_ms, job.id)
    else:
        job.state, job.run_at_ms = RESTORE[job.state], since_ms
        effects.jobs_ready.append(job)
    tables.count(job, job.state, +1)
    return None


def _due_since_ms(state: State, job: Job, cancelled_for_ms: int) -> int:
    """Return the time since which a restored job counts as due. The queue timeout is derived from
    this time and the expiry, so both move together."""
    due_ms, extra = job.run_at_ms, job.extra
    if extra is not None and extra.expires_at_ms and not is_user_chosen(extra.expires_at_ms):
        due_ms = state.now_ms if job.state == lifecycle.RUNNING else due_ms + cancelled_for_ms
    return min(due_ms, state.now_ms)


def _is_held_behind(state: State, key: str, job_id: int) -> bool:
    record = state.tables.uniques.get(key)
    return record is not None and record.job_id in state.tables.dependents.queued_behind(job_id)


def _restore_dependency_row(state: State, dependency_row: Dependents) -> Dependents | None:
    """Restore a dependency row and return it. Return None if all dependencies have ended."""
    table = state.tables.dependents
    if table.of(dependency_row.first) is not None:
        return dependency_row
    live_ids = tuple(job_id for job_id in dependency_row.open if job_id in state.tables.jobs)
    if live_ids:
        table.put(replace(dependency_row, open=live_ids))
        return dependency_row
    return None


def _restore_timers(state: State, job: Job, extra: JobExtra, cancelled_for_ms: int) -> None:
    """Restore a job's timers, unique key and schedule run. Timeouts are extended by the time that
    the job was cancelled, but an expiry that was given as a timestamp stays."""
    extra.stop_by_ms = 0
    expires_ms, was_running = extra.expires_at_ms, job.state == lifecycle.RUNNING
    if expires_ms and not is_user_chosen(expires_ms):
        extension_ms = state.now_ms - job.run_at_ms if was_running else cancelled_for_ms
        expires_ms = mark_as_computed(max(expires_ms + extension_ms, state.now_ms + 1))
        extra.expires_at_ms = expires_ms
    if expires_ms > state.now_ms:
        extra.expire_timer = state.timers.add(expires_ms, EXPIRE, [job.id])
    if extra.deadline_ms:
        extra.deadline_ms = max(extra.deadline_ms + cancelled_for_ms, state.now_ms + 1)
        extra.deadline_timer = state.timers.add(extra.deadline_ms, DEADLINE, [job.id])
    if (key := extra.unique_key) and not _is_held_behind(state, key, job.id):
        acquire_unique(state, key, job.id)
    if extra.schedule_id:
        record_reopening(state, extra.schedule_id, job.id, extra.nominal_ms, extra.logical)


def _records_to_keep(function: Function, since_ms: int | None) -> int:
    """Return how many records a restored function keeps. Records of calls that the same operation
    cancelled are dropped, so that the function makes those calls again."""
    count = len(function.records)
    while count and since_ms is not None:
        record = function.records[count - 1]
        if (
            record.kind != JOB_UNSUCCESSFUL
            or record.at_ms < since_ms
            or outcome_status(bytes(record.value)) != "cancelled"
        ):
            break
        count -= 1
    return count


def plan_restoration(state: State, function: Function, side_data: UndoPageData) -> Trim:
    """Decide how a cancelled function goes on, and change nothing."""
    function = _with_settled_calls(function, side_data)
    keep_count = _records_to_keep(function, side_data.since_ms)
    if state.level < LEVEL_15:
        return plan_trim(state, function, keep_count)
    declaration = side_data.declarations.get(function.job_id)
    return plan_trim(
        state, function, keep_count, new_keys=(), keeps_round=True, declaration=declaration
    )


def _with_settled_calls(function: Function, side_data: UndoPageData) -> Function:
    """A call that has completed all the same was undone, and needs new keys."""
    seeds = dict(function.call_seeds or {})
    for name, called_id in interrupted_calls(function).items():
        if called_id in side_data.completed:
            del seeds[name]
        else:
            seeds[name] = replace(seeds[name], undoable_job=0)
    return replace(function, call_seeds=seeds)


def _is_outdated(state: State, command: Undo, before_image: BeforeImage) -> bool:
    decisions = command.decisions or {}
    return any(
        decisions[row.job_id].read != restoration_checksum(state, row)
        for row in before_image.functions
        if row.job_id in decisions
    )


def _restore_side_tables(state: State, job_id: int, side_data: UndoPageData) -> None:
    """Restore a job's side-table data, which left the state with the job."""
    tables, before_image = state.tables, side_data.before_image
    if (needs := before_image.needs.get(job_id)) is not None:
        if needs.keys is not None:
            tables.job_keys.put(job_id, needs.keys)
        tables.job_notes.put(job_id, needs.notes)
        if needs.locks:
            tables.lock_queues.add(job_id, needs.locks)
    if (spent := before_image.spent.get(job_id)) is not None:
        tables.spending[job_id] = spent
    if (checkpoint := side_data.checkpoints.get(job_id)) is not None:
        tables.checkpoints.restore(state, checkpoint)
    function = side_data.functions.get(job_id)
    tables.mailboxes.reactivate(job_id, () if function is None else function.records)
    if function is not None:
        decision = side_data.decisions.get(job_id)
        trim = plan_restoration(state, function, side_data) if decision is None else decision.trim
        function.waits = ()  # The next attempt reopens them.
        function.size = sum(record.size for record in function.records)
        tables.functions.load([function])
        if (declaration := side_data.declarations.get(job_id)) is not None:
            tables.functions.declarations.load([declaration])
        apply_trim(state, tables.functions.by_job[job_id], trim)
    if (caller := side_data.callers.get(job_id)) is not None:
        side_data.to_cancel.extend(state.tables.undo_log.compensation_ids(job_id))
        tables.callers.restore(caller)
    if (row := side_data.callbacks.get(job_id)) is not None:
        existing = tables.callbacks.find(row.first)
        remaining = existing.left if existing is not None else 0
        tables.callbacks.put(replace(row, left=remaining + 1))
    if job_id in before_image.steps:
        to_cancel, started = rejoin_workflow(state, job_id, *before_image.steps[job_id])
        side_data.to_cancel.extend(to_cancel)
        side_data.started.extend(started)


# -- dead letters ----------------------------------------------------------------------------------


def _restore_purged(
    state: State, letter: DeadJob, side_data: UndoPageData, effects: Effects
) -> Rejected | None:
    """Restore a purged dead letter."""
    job_id, tables = letter.job.id, state.tables
    if job_id in tables.jobs or job_id in tables.dead:
        return Rejected.STALE_VERSION
    step = side_data.before_image.steps.pop(job_id, None)
    if step is not None and not reattach_dead_letter(state, job_id, *step):
        return Rejected.UNDONE
    tables.dead.add(letter)
    if step is not None:
        tables.workflows.update_hold(tables.workflows.by_id[step[0]])
    _restore_side_tables(state, job_id, side_data)
    move_checkpoint_to_letter(state, job_id)
    for call in side_data.failed_calls.get(job_id, ()):
        ((child_id, called),) = call.calls.items()
        if call.job_id in tables.dead and child_id in tables.dead:
            tables.callers.add(call.job_id, child_id, called)
    return None


def _revert_replay(
    state: State, letter: DeadJob, side_data: UndoPageData, effects: Effects
) -> Rejected | None:
    """Turn a replayed job back into its dead letter, without triggering callbacks."""
    job_id, tables = letter.job.id, state.tables
    if rejection := why_replay_not_revertible(state, letter, side_data):
        return rejection
    job = tables.jobs.row(job_id)
    assert job is not None
    effects.jobs_withdrawn.append(job)
    state.timers.release(job)
    extra = job.extra
    if extra is not None:
        state.timers.release_extra(extra)
        if extra.unique_key:
            release_unique(state, extra, job_id)
        if extra.schedule_id:
            state.runs_ended.append(job)
    tables.count(job, job.state, -1)
    job.state = EXPIRED[job.state]
    tables.jobs.remove(job_id)
    tables.release_spec(job.spec_row)
    state.totals.revived -= 1
    drop_side_data(tables, job_id, besides=(COSTS,))
    tables.dead.add(letter)
    _restore_side_tables(state, job_id, side_data._replace(callbacks={}))
    move_checkpoint_to_letter(state, job_id)
    _report_dead_again(state, letter, effects)
    return None


def _report_dead_again(state: State, letter: DeadJob, effects: Effects) -> None:
    """Report the original failure to the history again.

    The history may hold a later end of the job, which was undone too. The failure must be its last
    row again, because readers see that row once the dead letter is purged.
    """
    failure = Finished(
        job=letter.job,
        finished_ms=letter.finished_ms,
        output=None,
        error_type=letter.error_type,
        error_message=str(letter.error_message),
        log=str(letter.log),
        is_repeat=True,
    )
    failure = with_cost(state.tables, with_side_data(state.tables, failure), is_dead=True)
    if not isinstance(effects.jobs_dead_again, list):
        effects.jobs_dead_again = []
    effects.jobs_dead_again.append((len(effects.jobs_finished), failure))


_RESTORERS: dict[str, Callable[[State, DeadJob, UndoPageData, Effects], Rejected | None]] = {
    "cancelled": _restore_cancelled,
    "purged": _restore_purged,
    "replayed": _revert_replay,
}

# -- unrestorable reasons --------------------------------------------------------------------------
# Decides why an undo cannot restore a job. Nothing here changes the state.

# Temporary rejections: a later attempt may restore the job.
TEMPORARY_REJECTIONS = frozenset((Rejected.IN_USE, Rejected.JOB_OVER, Rejected.FINISHED))


class UndoPageData(NamedTuple):
    """The working data for undoing one page: its side-table data, indexed by job id."""

    before_image: BeforeImage
    completed: frozenset[int]
    called: frozenset[int]
    since_ms: int | None  # when the cancellation began, if a cancellation is being undone
    waits: dict[int, Dependents]
    callbacks: dict[int, Callbacks]
    checkpoints: dict[int, Checkpoint]
    functions: dict[int, Function]
    callers: dict[int, Caller]
    to_cancel: list[int]  # follow-up jobs to cancel, because their cause is being undone
    started: list[int]  # follow-up jobs that have already started
    cancelled: set[int]  # replayed jobs that another undo brings back
    failed_calls: dict[int, list[Caller]]  # by the id of the caller, and by that of the called job
    declarations: dict[int, Declaration]
    decisions: dict[int, Decision]

    @classmethod
    def of(
        cls, state: State, page: UndoPage, before_image: BeforeImage, completed: list[int]
    ) -> UndoPageData:
        is_cancellation = page.kind == "cancelled" and state.level >= LEVEL_11
        since_ms = state.tables.undo_log.entries[page.undo_id].at_ms if is_cancellation else None
        waits = {
            i: row for row in before_image.waits for i in range(row.first, row.first + row.count)
        }
        callbacks = {
            i: r for r in before_image.callbacks for i in range(r.first, r.first + r.count)
        }
        failed_calls: dict[int, list[Caller]] = {}
        for call in before_image.failed_calls:
            for job_id in call.job_id, *call.calls:
                failed_calls.setdefault(job_id, []).append(call)
        return cls(
            before_image=before_image,
            completed=frozenset(completed),
            called=frozenset(before_image.called),
            since_ms=since_ms,
            waits=waits,
            callbacks=callbacks,
            checkpoints={each.job_id: each for each in before_image.checkpoints},
            functions={each.job_id: each for each in before_image.functions},
            callers={each.job_id: each for each in before_image.callers},
            to_cancel=[],
            started=[],
            cancelled=set(),
            failed_calls=failed_calls,
            declarations={each.job_id: each for each in before_image.declarations},
            decisions={},
        )

    def dependency_row_of(self, state: State, job: Job) -> Dependents | None:
        """Return the dependency row of a cancelled job that was waiting for other jobs."""
        if job.run_at_ms != lifecycle.BLOCKED_DUE_MS:
            return None
        return state.tables.dependents.of(job.id) or self.waits.get(job.id)


def is_dry_run_reliable(pages: Sequence[UndoPage]) -> bool:
    """Return whether a dry run is reliable. It is not if follow-up jobs were cancelled too, because
    they look as if they had started."""
    return not any(page.kind == "cancelled" and page.first > page.undo_id for page in pages)


def predict_unrestorable(state: State, page: UndoPage) -> dict[int, int]:
    """Predict the jobs of a page that an undo cannot restore, with their rejection codes."""
    if page.kind == "followed":
        return dict.fromkeys(started_jobs(state, page.named()), int(Rejected.NOT_READY))
    if page.kind not in ("cancelled", "replayed"):
        return {}
    before_image, check = (
        page.before_image(),
        why_not_restorable if page.kind == "cancelled" else why_replay_not_revertible,
    )
    side_data = UndoPageData.of(state, page, before_image, [])
    codes = {each.job.id: check(state, each, side_data) for each in before_image.jobs()}
    return {
        job_id: code for job_id, code in codes.items() if code and code not in TEMPORARY_REJECTIONS
    }


def why_not_restorable(state: State, letter: DeadJob, side_data: UndoPageData) -> Rejected | None:
    """Return why a cancelled job cannot be restored, or None."""
    job, extra, tables = letter.job, letter.job.extra, state.tables
    if job.id in tables.jobs or job.id in tables.dead:
        return Rejected.STALE_VERSION
    if job.id in side_data.called:  # Its caller no longer waits, and may be compensating.
        return Rejected.CALLED
    dependency_row = side_data.dependency_row_of(state, job)
    if job.id in tables.stopping.by_job:
        return Rejected.IN_USE
    if not _can_rejoin(state, job.id, side_data):
        return Rejected.UNDONE
    if _has_workflow_lost_key(state, job.id, side_data):
        return Rejected.CONFLICT
    function = side_data.functions.get(job.id)
    if function is not None and any(i in tables.jobs for i in interrupted_calls(function).values()):
        return Rejected.IN_USE  # Its end decides which keys the next call gets.
    if extra is not None:
        step = side_data.before_image.steps.get(job.id)
        flow = tables.workflows.by_id.get(step[0]) if step is not None else None
        if workflow_refusal(state, flow) if flow is not None else job_refusal(state, job):
            return Rejected.UNDONE
        expires_ms = extra.expires_at_ms
        if (
            job.state != lifecycle.RUNNING
            and is_user_chosen(expires_ms)
            and 0 < expires_ms <= state.now_ms
        ):
            return Rejected.ENDED
        if extra.unique_key and not _is_key_free(state, extra, job.id, dependency_row):
            return Rejected.CONFLICT
    if (
        dependency_row is not None
        and tables.dependents.of(job.id) is None
        and not dependency_row.in_order
    ):
        ended_ids = [each for each in dependency_row.open if each not in tables.jobs]
        if any(each not in side_data.completed for each in ended_ids):
            return Rejected.JOB_OVER
    return None


def _has_workflow_lost_key(state: State, job_id: int, side_data: UndoPageData) -> bool:
    """Return whether the job is a step of a finished workflow whose key a new run has taken."""
    flow_id, step_index = side_data.before_image.steps.get(job_id, (0, 0))
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is None or step_index < 0 or state.level < LEVEL_18:
        return False
    return flow.state != lifecycle.RUNNING and has_lost_key(state, flow)


def _is_key_free(
    state: State, extra: JobExtra, job_id: int, dependency_row: Dependents | None
) -> bool:
    """Return whether the job can take its unique key again. The key may also be held by the job's
    predecessor, to which it had returned."""
    if can_reacquire(state, extra, job_id):
        return True
    holder = state.tables.uniques[extra.unique_key].job_id
    if dependency_row is not None and dependency_row.in_order and holder in dependency_row.open:
        return True
    return holder == live_predecessor(state, extra.unique_key, job_id)


def _can_rejoin(state: State, job_id: int, side_data: UndoPageData) -> bool:
    """Return whether the job's workflow or durable function can continue if the job is restored."""
    if job_id in side_data.callers:
        undo_ids = state.tables.undo_log.compensation_ids(job_id)
        if not undo_ids or _has_compensation_started(state, undo_ids, side_data):
            return False
    if job_id not in side_data.before_image.steps:
        return True
    flow_id, step_index = side_data.before_image.steps[job_id]
    if can_rejoin(state, job_id, flow_id, step_index):
        return True
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is not None and flow.undoes and step_index >= 0:
        _has_compensation_started(state, compensation_ids(flow), side_data)
    return False


def _has_compensation_started(
    state: State, undo_ids: Sequence[int], side_data: UndoPageData
) -> bool:
    """Return whether any of these compensation jobs has started. Those that have are added to
    `side_data.begun`."""
    started = started_jobs(state, undo_ids)
    side_data.started.extend(started)
    return bool(started)


def why_replay_not_revertible(
    state: State, letter: DeadJob, side_data: UndoPageData
) -> Rejected | None:
    """Return why a replayed job cannot become a dead letter again, or None."""
    job_id, tables = letter.job.id, state.tables
    job = tables.jobs.row(job_id)
    if job_id in side_data.cancelled:
        return Rejected.FINISHED
    if job is None or job.state not in PENDING or job.attempt != letter.job.attempt:
        return Rejected.NOT_READY
    if job_checksum(job) != side_data.before_image.marks.get(job_id):
        return Rejected.STALE_VERSION
    if any(watcher.kind not in (CALLBACKS, MAILBOXES) for watcher in tables.watched.of(job_id)):
        return Rejected.UNDONE
    return None


# -- workflow reattachment -------------------------------------------------------------------------
# Reattaches a restored job to its workflow.
#
# Steps and compensation jobs that the job's end had triggered are withdrawn if they have not
# started. If compensation has started, the job is not restored: a refunded order must not be
# shipped.


def started_jobs(state: State, job_ids: Iterable[int]) -> list[int]:
    """Return those of these jobs that have started at least once or have ended."""
    rows = ((job_id, state.tables.jobs.get(job_id)) for job_id in job_ids)
    return [i for i, job in rows if job is None or job.attempt or job.state not in PENDING]


def can_rejoin(state: State, job_id: int, flow_id: int, step_index: int) -> bool:
    """Return whether the workflow can take this job back as a step, or as a step's undo
    (`step_index` < 0)."""
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is None:
        return False
    if not _belongs_to_step(flow, job_id, step_index):
        return False
    if step_index < 0:
        return flow.steps[~step_index].undo != WAITING
    if flow.steps[step_index].has_old_inputs:
        return False
    if scopes_to_repeat(flow, state.tables.workflows.graphs[flow.id], [step_index]):
        return False
    if flow.undoes and any(step.completed_undos or step.purged_undos for step in flow.steps):
        return False
    return flow.cancelled is None and not (
        flow.undoes and started_jobs(state, compensation_ids(flow))
    )


def _belongs_to_step(flow: Workflow, job_id: int, step_index: int) -> bool:
    """Return whether the job still belongs to the step, which may have been restarted since."""
    if max(step_index, ~step_index) >= len(flow.steps):  # A rerun has replaced the graph.
        return False
    step, is_group = (
        flow.steps[max(step_index, ~step_index)],
        flow.plans[max(step_index, ~step_index)].is_group,
    )
    if step_index < 0:
        return job_id in step.undo_bad if is_group else step.undo_id == job_id
    return job_id in step.bad if is_group else step.job_id == job_id


def reattach_dead_letter(state: State, job_id: int, flow_id: int, step_index: int) -> bool:
    """Reattach a purged dead letter to its workflow. Return False if that is not possible."""
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is None or ~step_index >= len(flow.steps):
        return False
    if step_index < 0 and flow.plans[~step_index].is_group:
        step = flow.steps[~step_index]
        if step.undo == WAITING and state.level >= LEVEL_14:  # The step has been reset since.
            return False
        step.undo_bad[job_id] = b""
        step.purged_undos = max(step.purged_undos - 1, 0)
    if not _belongs_to_step(flow, job_id, step_index):
        return False
    if step_index >= 0 and flow.plans[step_index].is_group:
        flow.steps[step_index].bad[job_id] = b""  # The dead letter holds the payload.
        state.tables.workflows.update_size(flow)
    state.tables.watched.add(job_id, JobWatcher(WORKFLOWS, flow_id, step_index))
    return True


def compensation_ids(flow: Workflow) -> list[int]:
    """Return the ids of the compensation jobs of the workflow, except for completed batches of
    a map step."""
    job_ids = list[int]()
    for step in flow.steps:
        job_ids += [step.undo_id] if step.undo_id else []
        job_ids += step.undo_bad
        job_ids += [
            i for first, (count, _) in step.undo_runs.items() for i in range(first, first + count)
        ]
    return job_ids


def rejoin_workflow(
    state: State, job_id: int, flow_id: int, step_index: int
) -> tuple[list[int], list[int]]:
    """Reattach a restored job to its workflow. Return the jobs to cancel, which the workflow no
    longer watches, and the dependent jobs that have already started."""
    flow, watched = state.tables.workflows.by_id[flow_id], state.tables.watched
    to_cancel, started = list[int](), list[int]()
    if step_index >= 0:
        if flow.undoes:
            to_cancel += _abort_compensation(state, flow)
        for dependent in state.tables.workflows.graphs[flow.id].followers[step_index]:
            if flow.steps[dependent].state == RUNNING and not would_begin_without(
                flow, dependent, (step_index,)
            ):
                _withdraw_step(state, flow, dependent, to_cancel, started)
        if flow.plans[step_index].is_group:
            step = flow.steps[step_index]
            step.bad[job_id] = b""  # The job holds the payload.
            step.cancelled_items = max(step.cancelled_items - 1, 0)
            state.tables.workflows.update_size(flow)
    watched.add(job_id, JobWatcher(WORKFLOWS, flow_id, step_index))
    notify_revived(state, job_id)
    return to_cancel, started


def _withdraw_step(
    state: State, flow: Workflow, step_index: int, to_cancel: list[int], started: list[int]
) -> None:
    """Reset a step that started only because of the end that is being undone. If its job has
    already started, add the job to `started` instead."""
    step = flow.steps[step_index]
    if not step.job_id or started_jobs(state, (step.job_id,)):
        started += [step.job_id] if step.job_id else step.runs
        return
    state.tables.watched.drop(step.job_id, JobWatcher(WORKFLOWS, flow.id, step_index))
    to_cancel.append(step.job_id)
    flow.steps[step_index], flow.unjudged = Step(owed_payload=step.owed_payload), True


def _abort_compensation(state: State, flow: Workflow) -> list[int]:
    """Abort a workflow's compensation, and return the compensation jobs to cancel."""
    watched, to_cancel = state.tables.watched, compensation_ids(flow)
    for step_index, (plan, step) in enumerate(zip(flow.plans, flow.steps, strict=True)):
        if step.undo_id:
            watched.drop(step.undo_id, JobWatcher(WORKFLOWS, flow.id, ~step_index))
        for first, (count, _) in step.undo_runs.items():
            watched.drop_run(first)
            assert plan.undo is not None
            prefix_length = len(plan.undo.opening) + len(b'"job":')
            ids = range(first + count - 1, first - 1, -1)  # the latest was to be undone first
            outcomes = [bytes(state.tables.jobs[i].payload[prefix_length:-1]) for i in ids]
            add_outcomes(state, flow, step, outcomes)
        step.undo, step.undo_id, step.undo_open, step.undo_runs = WAITING, 0, 0, {}
    flow.undoes = False
    return to_cancel
