"""Applies the commands that retry and purge dead letters, and scans them for a search."""

from bisect import bisect_left
from collections.abc import Iterator
from functools import cache
from itertools import chain, islice

from msgspec.structs import replace

from cluster.machine.base.clock_correction import is_user_chosen
from cluster.machine.base.command_results import PerJobCodes, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_13, LEVEL_14, LEVEL_15
from cluster.machine.base.snapshot_record_splitting import chunks_by_weight
from cluster.machine.base.yielding_generators import Yielding, as_yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.before_images.recording import (
    before_replay,
    letters_among,
    record_letters,
    record_replayed,
)
from cluster.machine.reducers.durable.call_origins import recover_call_seeds
from cluster.machine.reducers.durable.retry_obstacles import (
    RetryObstacle,
    find_obstacle,
    may_have_spent_keys,
    obstacle_of_keys,
    obstacle_to_new_payload,
    obstacle_to_old_keys,
)
from cluster.machine.reducers.jobs import watchers
from cluster.machine.reducers.jobs.keys.release_pins import pin_release
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    can_reacquire,
    drop_cache_key,
    reacquire_unique,
)
from cluster.machine.reducers.jobs.view_types import JobFilter
from cluster.machine.reducers.journals.repair_decisions import is_current_for_function
from cluster.machine.reducers.journals.steps_kept_on_retry import apply_trim, plan_trim
from cluster.machine.reducers.ledgers.updates import job_refusal, record_reopening
from cluster.machine.reducers.limits.argument_keys import change_keys
from cluster.machine.reducers.mailboxes.retention import start_retention as retire_mailbox
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.side_tables import drop_side_data
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import REFUSE, REPEAT, Decision, Trim
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import PurgeDead, RetryFunctions, RetryJobs
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, Failure, dead_letter_bytes
from cluster.machine.stored.jobs.rows import JobSpec, changed_spec
from cluster.machine.stored.jobs.storage.rows import (
    NO_TIMING,
    Job,
    JobExtra,
    JobTiming,
    SpecRow,
    copy_row,
)
from cluster.machine.stored.time.replicated_timers import DUE, EXPIRE

LETTERS_PER_YIELD = 500
REPLAY = lifecycle.transitions("replay")
REPLAY_LATER = lifecycle.transitions("replay_later")


def failed_steps_of(command: RetryJobs) -> int:
    return command.failed_steps if isinstance(command, RetryFunctions) else REFUSE


def _decision_of(command: RetryJobs, job_id: int) -> Decision | None:
    if isinstance(command, RetryFunctions) and command.decisions:
        return command.decisions.get(job_id)
    return None


@reduces(RetryFunctions)
def retry_functions(state: State, command: RetryFunctions, effects: Effects) -> Yielding[Result]:
    return (yield from as_yielding(retry_jobs(state, command, effects)))


@reduces(RetryJobs)
def retry_jobs(state: State, command: RetryJobs, effects: Effects) -> Yielding[Result]:
    codes, undo_log = list[int](), state.tables.undo_log
    undo_log.current_entry_id = command.undo_id
    for chunk in _replay_chunks(state, command.job_ids):
        if codes:
            yield
        before_image = before_replay(state, chunk) if command.undo_id else None
        codes += [_retry_one(state, job_id, command, effects) for job_id in chunk]
        if before_image is not None:
            record_replayed(state, before_image)
    return PerJobCodes(codes)


def _replay_chunks(state: State, job_ids: list[int]) -> Iterator[list[int]]:
    """Yield the ids in parts. Each part's tracebacks and steps form one page of the undo log."""

    @cache
    def size(job_id: int) -> int:
        function = state.tables.functions.find(job_id) if state.level >= LEVEL_14 else None
        step_bytes = 0 if function is None else function.size
        return dead_letter_bytes(letters_among(state, [job_id])) + step_bytes

    def weight(ids: list[int]) -> int:
        return sum(map(size, ids))

    for start in range(0, len(job_ids), LETTERS_PER_YIELD):
        chunk = job_ids[start : start + LETTERS_PER_YIELD]
        yield from chunks_by_weight(chunk, weight) if state.level >= LEVEL_13 else [chunk]


def _retry_one(state: State, job_id: int, command: RetryJobs, effects: Effects) -> int:
    dead = state.tables.dead.get(job_id)
    if dead is None:
        return int(_why_not_dead(state, job_id))
    rejection = replay_refusal(state, dead, command)
    if rejection is None:
        revive_dead_letter(state, dead, command, effects)
    return int(rejection or 0)


def replay_refusal(state: State, dead: DeadJob, command: RetryJobs) -> Rejected | None:
    """Return the reason why a dead letter cannot be retried, or None if it can."""
    if rejection := own_replay_refusal(state, dead):
        return rejection
    if (decision := _decision_of(command, dead.job.id)) is not None:
        return (
            None
            if is_current_for_function(state, decision, dead.job.id)
            else Rejected.STALE_VERSION
        )
    if dead.job.id in state.tables.functions.by_job and obstacle_of(state, dead.job.id, command):
        return Rejected.STEPS_FOLLOWED
    return None


def obstacle_of(state: State, job_id: int, command: RetryJobs) -> RetryObstacle | None:
    """Return what in its steps keeps this command from retrying a durable function, or None."""
    has_new_payload = command.changes.payload is not None
    is_forced = isinstance(command, RetryFunctions) and command.is_forced
    reruns = repeats_all_steps(command)
    if not is_forced and (obstacle := obstacle_of_keys(state, job_id, command.keeps, reruns)):
        return obstacle
    command = _with_chosen_keys(state, job_id, command)
    failed_steps = failed_steps_of(command)
    if repeats_all_steps(command):
        obstacle = find_obstacle(state, job_id, failed_steps, command.job_ids, 0)
        obstacle = obstacle or obstacle_to_old_keys(state, job_id, failed_steps)
    else:
        keep_count = command.keeps if not has_new_payload or state.level >= LEVEL_15 else 0
        obstacle = find_obstacle(state, job_id, failed_steps, command.job_ids, keep_count)
    if obstacle is None and has_new_payload and command.keeps is None:
        return obstacle_to_new_payload(state, job_id, failed_steps, reruns)
    return obstacle


def _with_chosen_keys(state: State, job_id: int, command: RetryJobs) -> RetryJobs:
    """With another payload, only `force` keeps keys whose work may be compensated. Any other choice
    for failed steps then restarts the function with new keys, as it does below level 15."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_15 or not isinstance(command, RetryFunctions):
        return command
    if command.is_forced or command.failed_steps == REFUSE or not repeats_all_steps(command):
        return command
    if may_have_spent_keys(state, row):
        return replace(command, keeps=0, new_keys=None, failed_steps=REPEAT)
    return replace(command, failed_steps=REFUSE)


def plan_retry(state: State, job: Job, command: RetryJobs) -> Trim:
    """Decide what the command's options do to this job's function, and change nothing."""
    row = state.tables.functions.by_job[job.id]
    command = _with_chosen_keys(state, job.id, command)
    options = command if isinstance(command, RetryFunctions) else RetryFunctions([])
    if state.level >= LEVEL_15 and repeats_all_steps(command):
        row = replace(row, call_seeds=dict(row.call_seeds or {}))
        recover_call_seeds(job, row)
    return plan_trim(
        state,
        row,
        command.keeps,
        has_new_payload=command.changes.payload is not None,
        keeps_steps=options.keeps_steps,
        failed_steps=options.failed_steps,
        new_keys=options.new_keys,
        keeps_round=options.keeps_round,
    )


def renews_all_keys(state: State, job_id: int, command: RetryJobs) -> bool:
    """Return whether the command's new payload gives all steps of this function new keys."""
    if job_id not in state.tables.functions.by_job or not repeats_all_steps(command):
        return False
    return state.level < LEVEL_15 or _with_chosen_keys(state, job_id, command).keeps == 0


def repeats_all_steps(command: RetryJobs) -> bool:
    keeps_steps = isinstance(command, RetryFunctions) and command.keeps_steps
    return command.changes.payload is not None and command.keeps is None and not keeps_steps


def own_replay_refusal(state: State, dead: DeadJob) -> Rejected | None:
    """Return a reason against any retry of this dead letter, or None."""
    job_id, extra = dead.job.id, dead.job.extra
    if state.tables.watched and (veto := watchers.retry_veto(state, job_id)):
        return veto
    if extra is not None and (refusal := job_refusal(state, dead.job)):
        return refusal
    if extra is not None and not can_reacquire(state, extra, job_id):
        return Rejected.CONFLICT
    if state.tables.callers.stopping_calls(job_id):
        return Rejected.CALLS_STOPPING
    return None


def _why_not_dead(state: State, job_id: int) -> Rejected:
    if 0 < job_id < state.next_job_id:
        return Rejected.NOT_DEAD
    return Rejected.UNKNOWN_JOB


def revive_dead_letter(
    state: State,
    dead: DeadJob,
    command: RetryJobs,
    effects: Effects,
    spec: JobSpec | None = None,
    unique_key: str = "",
) -> None:
    """Turn a dead letter into a live job, optionally with another spec. Its attempt number keeps
    counting, and its failure count is reset."""
    job, tables = copy_row(dead.job), state.tables
    tables.dead.drop(job.id)
    if dead.checkpoint is not None:
        tables.checkpoints.load([dead.checkpoint])
    state.totals.revived += 1
    effects.has_replays = True
    tables.spending.pop(job.id, None)
    spec_row = tables.intern_spec(
        spec or changed_spec(job.spec_row.spec, command.changes, state.level)
    )
    spec_row.jobs += 1
    job.spec_row = spec_row
    if command.changes.payload is not None:
        job.payload = command.changes.payload
        change_keys(tables.job_keys, job.id, command.changes.keys)
    if job.id in tables.functions.by_job:
        if state.level < LEVEL_15 and command.changes.payload is not None:
            tables.callers.forget_failed(job.id)
        decision = _decision_of(command, job.id)
        trim = plan_retry(state, job, command) if decision is None else decision.trim
        apply_trim(state, tables.functions.by_job[job.id], trim)
    if command.release is not None:
        pin_release(tables.job_keys, job.id, command.release)
    job.failures = 0
    job.worker_id = 0
    job.started_ms = 0
    if job.extra is not None:
        _revive_extra(state, job, job.extra, command, unique_key)
    tables.jobs.add_restored(job)
    key = job.extra.unique_key if job.extra is not None and state.level >= LEVEL_10 else ""
    stopping_id = tables.stopping.last_of_key(key, state.next_job_id) if key else 0
    if tables.dependents.wait_again(job.id, command.run_at_ms, stopping_id):
        job.state = REPLAY_LATER[job.state]
        job.run_at_ms = lifecycle.BLOCKED_DUE_MS
        job.timer = state.timers.add(job.run_at_ms, DUE, [job.id])
    elif command.run_at_ms > state.now_ms:
        job.state = REPLAY_LATER[job.state]
        job.run_at_ms = command.run_at_ms
        job.timer = state.timers.add(command.run_at_ms, DUE, [job.id])
    else:
        job.state = REPLAY[job.state]
        job.run_at_ms = state.now_ms
        effects.jobs_ready.append(job)
    tables.count(job, job.state, +1)
    if tables.watched:
        watchers.notify_revived(state, job.id, effects)


def _revive_extra(
    state: State, job: Job, extra: JobExtra, command: RetryJobs, unique_key: str
) -> None:
    """Give a replayed job its expiry, its unique key and its place in its schedule."""
    expires_at_ms = _new_expiry(state, job, max(command.run_at_ms, state.now_ms))
    job.extra = _extra_without_limits(extra)
    job.extra.unique_key = unique_key or job.extra.unique_key
    if command.changes.payload is not None:
        drop_cache_key(state, job.extra, job.id)
    if expires_at_ms:
        job.extra.expires_at_ms = expires_at_ms
        job.extra.expire_timer = state.timers.add(expires_at_ms, EXPIRE, [job.id])
    if job.extra.unique_key:
        reacquire_unique(state, job.extra.unique_key, job.id)
    if job.extra.schedule_id:
        record_reopening(
            state, job.extra.schedule_id, job.id, job.extra.nominal_ms, job.extra.logical
        )


def can_resume(state: State, job_id: int) -> bool:
    """Return whether this is a dead letter with a step journal, whose unique key is free."""
    dead = state.tables.dead.get(job_id)
    if dead is None or job_id not in state.tables.functions.by_job:
        return False
    return dead.job.extra is None or can_reacquire(state, dead.job.extra, job_id)


def resume_dead_letter(
    state: State, job_id: int, decisions: dict[int, Decision], effects: Effects
) -> bool:
    """Retry a dead letter if `can_resume`, because a new job would repeat its steps."""
    if not can_resume(state, job_id):
        return False
    command = RetryFunctions([job_id], decisions=decisions)
    revive_dead_letter(state, state.tables.dead[job_id], command, effects)
    return True


def _new_expiry(state: State, job: Job, run_at_ms: int) -> int:
    """Return the expiry time of a replayed job, or 0 for none. An expiry that has passed is
    dropped. An absolute one that is still ahead stays, and a relative one starts again."""
    expires_at_ms = job.extra.expires_at_ms if job.extra is not None else 0
    if not state.has_holds or expires_at_ms <= run_at_ms:
        return 0
    return (
        expires_at_ms
        if is_user_chosen(expires_at_ms)
        else run_at_ms + expires_at_ms - job.run_at_ms
    )


def _extra_without_limits(extra: JobExtra) -> JobExtra:
    """Return a copy of the job's extra fields without time limits, which a manual retry
    overrides."""
    timing = JobTiming(extra.schedule_id, extra.nominal_ms, logical=extra.logical)
    return replace(extra, timing=NO_TIMING if timing == NO_TIMING else timing)


def delete_dead_letter(state: State, job_id: int) -> DeadJob | None:
    """Delete a dead letter with all its side data and return it, or return None if there is
    none."""
    tables = state.tables
    letter = tables.dead.drop(job_id)
    if letter is not None:
        drop_side_data(tables, job_id)
        tables.callers.forget_calls(job_id)
        retire_mailbox(state, job_id)
    return letter


@reduces(PurgeDead)
def purge_dead(state: State, command: PurgeDead, effects: Effects) -> Yielding[Result]:
    codes, undo_log = list[int](), state.tables.undo_log
    undo_log.current_entry_id = command.undo_id
    for job_id in command.job_ids:
        if len(codes) % LETTERS_PER_YIELD == 0:
            if codes:
                yield
            if command.undo_id:
                chunk = command.job_ids[len(codes) : len(codes) + LETTERS_PER_YIELD]
                yield from record_letters(state, "purged", letters_among(state, chunk))
        letter = delete_dead_letter(state, job_id)
        codes.append(0 if letter is not None else int(_why_not_dead(state, job_id)))
        if letter is not None and state.tables.watched:
            watchers.notify_purged(state, job_id, letter.job.payload)
    return PerJobCodes(codes)


# Lists the dead letters that match a filter, newest first.
#
# There may be a million, of which a tenant owns a hundred. A filter on queues uses the index by
# queue, unless it covers a large part of the table. The filter is evaluated once per spec.

JOBS_PER_YIELD = 200
INDEX_SELECTIVITY_MIN = 8  # use the queue index if it selects at most one in 8 dead letters
CACHED_SPECS_MAX = 1_000


def scan_dead_letters(
    state: State, job_filter: JobFilter, before_id: int = 0
) -> Iterator[list[Failure]]:
    """Yield the matching dead letters with ids below `before_id` (0: no bound), newest first, in
    chunks that may be empty. The caller may yield to the event loop between chunks."""
    # keeps the spec row alive, so its id() is not reused
    matches: dict[int, tuple[SpecRow, bool]] = {}
    for ids in _id_chunks(state, job_filter, before_id):
        dead, found = state.tables.dead, list[Failure]()
        for job_id in ids:
            try:
                spec_row = dead.spec_row_of(job_id)
            except KeyError:  # It was retried or purged during the scan.
                continue
            cached = matches.get(id(spec_row))
            if cached is None:
                if len(matches) >= CACHED_SPECS_MAX:
                    matches.clear()
                cached = matches[id(spec_row)] = spec_row, job_filter.matches_spec(spec_row.spec)
            if cached[1]:
                found.append(dead.failure_of(job_id))
        yield found


def _id_chunks(state: State, job_filter: JobFilter, before_id: int) -> Iterator[list[int]]:
    """Yield chunks of candidate ids in descending order. They include every match."""
    dead = state.tables.dead
    if job_filter.notes is not None:
        yield from state.tables.job_notes.matching_ids(
            job_filter.notes, before_id or state.next_job_id
        )
        return
    if job_filter.queue or job_filter.queues is not None:
        queues = [name for name in dead.by_queue if job_filter.is_of(name)]
        if sum([len(dead.by_queue[name]) for name in queues]) * INDEX_SELECTIVITY_MIN <= len(dead):
            ids = sorted(chain.from_iterable(map(dead.ids_in, queues)))
            ids = ids[: bisect_left(ids, before_id)] if before_id else ids
            for end in range(len(ids), 0, -JOBS_PER_YIELD):
                yield ids[max(end - JOBS_PER_YIELD, 0) : end][::-1]
            return
    # The table is looked up each time, because a snapshot may have replaced it.
    while ids := [*islice(state.tables.dead.ids_below(before_id), JOBS_PER_YIELD)]:
        yield ids
        before_id = ids[-1]
