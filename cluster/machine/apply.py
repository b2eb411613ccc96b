"""Applies one log entry (a batch of commands) to the state and returns its results and effects.

`apply` checks the leader's epoch, advances time and fires due timers, and then runs the commands in
order. If a command ends a run of a schedule, the schedule is updated before the next command. In
production it raises only the `LOCAL_ERRORS`, which stop the node.

A batch may touch thousands of jobs, so it can be applied as a generator that yields to the event
loop. At a yield the state matches no log index, but each job in it is consistent.
"""

import zlib
from collections.abc import Callable
from importlib import import_module
from pkgutil import walk_packages
from types import GeneratorType
from typing import Any

import msgspec

from cluster import machine
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.base.forward_jumps import JUMP_MIN_MS, with_jump
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.commands import Batch, Unreadable
from cluster.machine.effects import Effects, Finished, new_effects
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    HIGHEST_LEVEL,
    LEVEL_5,
    LEVEL_6,
    is_allowed_at_level,
)
from cluster.machine.reducers.attempts import same_entry_assignment
from cluster.machine.reducers.durable.outlasting_jobs import end_waiting_jobs
from cluster.machine.reducers.jobs import watchers
from cluster.machine.reducers.jobs.keys.debounced_options import drop_outdated_limit_keys
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import expire_packed_keys
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import advance_superseding_jobs
from cluster.machine.reducers.limits.declared_limits import follow_declared_limits
from cluster.machine.reducers.locks import handover
from cluster.machine.reducers.locks.grants import extend_all_leases
from cluster.machine.reducers.registry import REDUCERS, reduces
from cluster.machine.reducers.schedules.overlap import settle_ended_runs
from cluster.machine.reducers.time.timer_handlers import fire
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import on_attempts_stopped
from cluster.machine.state import NO_JOBS, State
from cluster.machine.stored.jobs.tables.stopping_jobs import Stopping
from cluster.machine.stored.time.replicated_timers import (
    BLOCK_DUE,
    DEADLINE,
    DUE,
    EXPIRE,
    OVERDUE,
    SCHEDULE,
    in_firing_order,
)
from cluster.utils.local_errors import LOCAL_ERRORS

# Reducers and the handlers of ended jobs register themselves when their modules are imported.
for _module in walk_packages(machine.__path__, f"{machine.__name__}."):
    import_module(_module.name)

_encode = msgspec.msgpack.Encoder().encode

COMMANDS_PER_YIELD = 16  # between yields; a command may take half a millisecond
TIMERS_PER_YIELD = 500
NOTIFICATIONS_PER_YIELD = 100  # ended jobs between yields; each may start a workflow step
RARE_TABLES_INTERVAL = 16  # the digest covers rarely used tables every 16 entries on average
# Kinds of timers whose members are independent, so that they can fire in chunks of any size.
CHUNKABLE_TIMER_KINDS = frozenset((BLOCK_DUE, DUE, EXPIRE, DEADLINE, OVERDUE, SCHEDULE))


def _ignore_bug(bug: Exception) -> None:
    """Ignore the bug. This is the default, because the state machine writes no logs."""


class Strictness:
    """Controls how unexpected exceptions in reducers are handled. Tests and the simulation set
    `raise_bugs` to propagate them. A node counts the bug, refuses the command and passes the
    exception to `report`."""

    raise_bugs = False
    report: Callable[[Exception], None] = staticmethod(_ignore_bug)


def _record_bug(state: State, bug: Exception) -> None:
    """Count an exception that every replica gets. Raise one that only this node may have got."""
    if Strictness.raise_bugs or isinstance(bug, LOCAL_ERRORS):
        raise bug
    state.totals.rejected_internal += 1
    Strictness.report(bug)


def apply(state: State, batch: Batch) -> tuple[list[Result], Effects]:
    """Apply a batch and return its results and effects. The whole batch is refused if a deposed
    leader proposed it, or if it was stamped before time was set back, because its timestamps are
    then wrong."""
    return run_to_end(apply_batch_in_steps(state, batch))


def apply_batch_in_steps(state: State, batch: Batch) -> Yielding[tuple[list[Result], Effects]]:
    """Apply a batch as a generator. At a yield other tasks may read the state, but must not change
    it."""
    effects = new_effects()
    if batch.epoch < state.epoch:
        return [Rejected.STALE_EPOCH] * len(batch.commands), effects
    is_new_leader, state.epoch = batch.epoch > state.epoch, batch.epoch
    if batch.setbacks != state.setbacks:
        return [Rejected.STALE_EPOCH] * len(batch.commands), effects
    # Advance the replicated time, and fire the timers that are due.
    if batch.now_ms > state.now_ms:
        if batch.now_ms - state.now_ms >= JUMP_MIN_MS and state.level >= LEVEL_5:
            state.forward_jumps = with_jump(state.forward_jumps, state.now_ms, batch.now_ms)
        state.now_ms = batch.now_ms
    if is_new_leader and state.tables.locks:
        yield from extend_all_leases(state)
    if not state.timers.wheel.skip_to(state.now_ms):
        yield from _fire_due(state, effects)
    # Apply the commands.
    tables, undo_log = state.tables, state.tables.undo_log
    results = state.results = list[Result]()  # A reducer may read earlier results of the batch.
    ended, ready = effects.jobs_finished, effects.jobs_ready
    for command in batch.commands:
        ended_before, ready_before = len(ended), len(ready)
        result = _apply_command(state, command, effects)
        if type(result) is GeneratorType:
            result = yield from _run_reducer_steps(state, result, effects)
        # Follow up for optional features: dependent jobs, locks and undo.
        if len(ended) > ended_before and tables.watched:
            yield from _notify_watchers(state, effects, ended_before)
            same_entry_assignment.note_follow_ups(state, effects, ready_before)
        if tables.lock_queues.by_job or state.attempts_stopped or state.jobs_waiting:
            yield from _handle_stops_and_locks(state, effects, ended_before, ready_before)
        if undo_log.current_entry_id:
            undo_log.close()
        results.append(result)
        if len(results) % COMMANDS_PER_YIELD == 0:
            yield
    _end_batch(state, effects)
    _roll_digest(state, results)
    return results, effects


def _end_batch(state: State, effects: Effects) -> None:
    """Reset the fields of the state that are valid for one batch only."""
    state.new_jobs, state.submitted = NO_JOBS, None
    state.unblocked_jobs, state.results, state.option_takers = [], [], ()
    if state.outdated_limit_keys:
        drop_outdated_limit_keys(state, effects)
    if state.ready_in_bulk:
        state.ready_in_bulk = set()
    if state.slotless_ms:
        state.slotless_ms = {}
    job_keys = state.tables.job_keys
    if job_keys.freed:
        effects.places_freed += job_keys.freed
        job_keys.freed = []


def _fire_due(state: State, effects: Effects) -> Yielding[None]:
    if 0 < state.timers.packed_keys_due_ms <= state.now_ms:
        yield from expire_packed_keys(state)
    due = yield from state.timers.take_due(state.now_ms)
    ended, fired = effects.jobs_finished, 0
    for due_ms, kind, members in in_firing_order(due):
        ended_before, ready_before = len(ended), len(effects.jobs_ready)
        for start in (
            range(0, len(members), TIMERS_PER_YIELD) if kind in CHUNKABLE_TIMER_KINDS else (0,)
        ):
            chunk = (
                members[start : start + TIMERS_PER_YIELD]
                if kind in CHUNKABLE_TIMER_KINDS
                else members
            )
            fired += len(chunk)
            if fired > TIMERS_PER_YIELD:
                fired = len(chunk)
                yield
            try:
                if (steps := fire(state, due_ms, kind, chunk, effects)) is not None:
                    yield from steps
            except Exception as bug:
                _record_bug(state, bug)
                break
        if state.runs_ended or state.schedules_freed:
            _settle_schedules(state, effects)
        if state.tables.watched and len(ended) > ended_before:
            yield from _notify_watchers(state, effects, ended_before)
        if state.tables.lock_queues.by_job or state.jobs_waiting:
            yield from _handle_stops_and_locks(state, effects, ended_before, ready_before)


def _apply_command(state: State, command: object, effects: Effects) -> Any:
    """Apply a command with its reducer, which is the function marked `@reduces(CommandType)`.
    Returns the command's result, or a generator that produces the result."""
    if state.level < HIGHEST_LEVEL and not is_allowed_at_level(type(command), state.level):
        return Rejected.UNDECODABLE  # Members of older releases cannot decode the command.
    try:
        result = REDUCERS[type(command)](state, command, effects)
    except Exception as bug:
        _record_bug(state, bug)
        result = Rejected.INTERNAL
    if state.runs_ended or state.schedules_freed:
        _settle_schedules(state, effects)
    if state.tables.declared_limits.changed.is_set:
        follow_declared_limits(state, effects)
    return result


def _run_reducer_steps(state: State, steps: Yielding[Result], effects: Effects) -> Yielding[Result]:
    """Run the generator of a command to its result."""
    try:
        result = yield from steps
    except Exception as bug:
        _record_bug(state, bug)
        result = Rejected.INTERNAL
    if state.runs_ended or state.schedules_freed:
        _settle_schedules(state, effects)
    if state.tables.declared_limits.changed.is_set:
        follow_declared_limits(state, effects)
    return result


def _settle_schedules(state: State, effects: Effects) -> None:
    try:
        settle_ended_runs(state, effects)
    except Exception as bug:
        _record_bug(state, bug)


def _notify_watchers(state: State, effects: Effects, position: int) -> Yielding[None]:
    """Notify the watchers of the finished jobs from position `position` on. A watcher may end more
    jobs, whose watchers are notified as well."""
    ended, first = effects.jobs_finished, position
    while position < len(ended):
        if (ids := ended.lazy_ids_at(position)) and not state.tables.watched.has_any(ids):
            position += len(ids)
            continue
        if position > first and (position - first) % NOTIFICATIONS_PER_YIELD == 0:
            yield
        try:
            yield from watchers.notify_watchers(state, ended[position], effects)
        except Exception as bug:
            _record_bug(state, bug)
        position += 1
        if state.runs_ended or state.schedules_freed:
            _settle_schedules(state, effects)


def _notify_stopped(state: State, effects: Effects) -> Yielding[None]:
    """Start the work that waited for the attempts of cancelled jobs to stop."""
    rows, state.attempts_stopped = state.attempts_stopped, []
    ended_before = len(effects.jobs_finished)
    for row in rows:
        yield
        state.tables.undo_log.write_for_stopped(row.letter.job.id)
        try:
            yield from _start_waiting_work(state, row, effects)
        except Exception as bug:
            _record_bug(state, bug)
        state.tables.undo_log.close()
    if state.schedules_freed:  # A scheduled workflow has ended.
        _settle_schedules(state, effects)
    yield from _notify_watchers(state, effects, ended_before)


def _end_waiting_jobs(state: State, effects: Effects) -> Yielding[None]:
    """End the jobs that were given up and only wait. `quorate undo` does not revert that. Also
    release the jobs that have waited for superseded work."""
    job_ids = state.jobs_waiting
    state.jobs_waiting = []
    ended_before = len(effects.jobs_finished)
    state.tables.undo_log.close()
    try:
        advance_superseding_jobs(state, job_ids, effects)
        yield from end_waiting_jobs(state, job_ids, effects)
    except Exception as bug:
        _record_bug(state, bug)
    yield from _notify_watchers(state, effects, ended_before)


def _handle_stops_and_locks(
    state: State, effects: Effects, ended_from: int, ready_from: int
) -> Yielding[None]:
    if state.attempts_stopped:
        yield from _notify_stopped(state, effects)
    while state.jobs_waiting:
        yield from _end_waiting_jobs(state, effects)
    try:
        yield from handover.hand_over_locks(state, effects, ended_from, ready_from)
    except Exception as bug:
        _record_bug(state, bug)


@reduces(Unreadable)
def refuse_unreadable(state: State, command: Unreadable, effects: Effects) -> Result:
    return Rejected.UNDECODABLE


def _roll_digest(state: State, results: list[Result]) -> None:
    """Update the rolling checksum of the state with the batch's results and the main counters."""
    tables, totals = state.tables, state.totals
    counters = (
        state.now_ms,
        state.epoch,
        state.next_job_id,
        state.next_worker_id,
        state.next_schedule_id,
        len(tables.jobs),
        tables.dead.count,
        len(tables.specs),
        len(tables.workers),
        len(tables.schedules),
        len(tables.requests.plain) + tables.requests.packed_count,  # `len` without a Python call
        len(tables.uniques.plain) + tables.uniques.packed_count,
        totals.completed,
        totals.failed,
        totals.cancelled,
        totals.retries,
        totals.fired,
    )
    if state.level < LEVEL_6:
        _roll_legacy_digest(state, results, counters)
        return
    # Rarely used tables are included only occasionally, at the same entries on every node.
    rare = (
        None
        if state.digest % RARE_TABLES_INTERVAL
        else (
            tables.digest_row_counts(state.level),
            len(tables.calendars),
            state.missed_occurrences,
            state.library_releases,
            state.setbacks,
            state.max_deleted_version,
            state.level,
        )
    )
    state.digest = zlib.crc32(_encode((results, counters, rare)), state.digest)


def _roll_legacy_digest(state: State, results: list[Result], counters: tuple[int, ...]) -> None:
    """Update the digest as levels below LEVEL_6 do, so that old logs still match."""
    digest = zlib.crc32(_encode(counters), zlib.crc32(_encode(results), state.digest))
    tables = state.tables
    if state.missed_occurrences or tables.calendars or state.library_releases:
        newer_counters = (state.missed_occurrences, len(tables.calendars), state.library_releases)
        digest = zlib.crc32(_encode(newer_counters), digest)
    if state.level > BASE_LEVEL:
        digest = zlib.crc32(_encode(state.level), digest)
    if state.setbacks:
        digest = zlib.crc32(_encode(state.setbacks), digest)
    if tables.controls:
        digest = zlib.crc32(_encode([len(tables.controls)]), digest)
    if state.max_deleted_version:
        digest = zlib.crc32(_encode(state.max_deleted_version), digest)
    state.digest = digest


def _start_waiting_work(state: State, row: Stopping, effects: Effects) -> Yielding[None]:
    """Start the callbacks, workflow steps and compensations that waited for a cancelled attempt
    to stop."""
    letter, tables = row.letter, state.tables
    if tables.watched:
        error = letter.error_type, str(letter.error_message)
        finished = Finished(letter.job, letter.finished_ms, None, *error)
        yield from watchers.notify_stopped(state, row, finished, effects)
    if row.workflow_id and not tables.stopping.has_workflow(row.workflow_id):
        yield from on_attempts_stopped(state, row.workflow_id, effects)
