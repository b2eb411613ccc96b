"""Submits jobs with dependencies or callbacks, and releases or creates jobs when others end.

A dependent job is scheduled for `BLOCKED_DUE_MS`, which never arrives, until all its dependencies
have completed. If one ends in another way, the job is skipped with the root cause as its reason.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Protocol

from msgspec.structs import replace

from cluster.machine.base.clock_correction import mark_as_computed
from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_15, LEVEL_18
from cluster.machine.base.yielding_generators import Yielding, as_yielding, run_to_end
from cluster.machine.effects import Effects, Finished, new_effects
from cluster.machine.reducers.applications.assigned_contracts import callback_with_contracts
from cluster.machine.reducers.before_images.recording import record_live
from cluster.machine.reducers.jobs.create_cancel_expire import (
    attach_logical_time,
    create_group,
    extra_of,
    logical_time_of,
)
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    escape_for_payload,
    outcome_json,
    root_cause,
    split_outcome,
)
from cluster.machine.reducers.jobs.finishing import finish_job
from cluster.machine.reducers.jobs.keys.in_order_and_debounce import is_debounced_whole
from cluster.machine.reducers.jobs.keys.superseded_work import SupersededWork, superseded_work
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    find_prior_result,
    next_predecessor,
    stopping_predecessor,
)
from cluster.machine.reducers.jobs.links.priority_inheritance import (
    PRIORITY_RAISES_MAX,
    raise_priority,
)
from cluster.machine.reducers.jobs.storage.create_delay_discard import payloads_in_parts
from cluster.machine.reducers.jobs.submit_and_cancel import submit_jobs
from cluster.machine.reducers.jobs.watchers import IMMEDIATE_WATCHER_KINDS, on_end, on_purge
from cluster.machine.reducers.journals.nested_work import jobs_before_undo, nested_work
from cluster.machine.reducers.limits.argument_keys import add_argument_keys
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import NO_JOBS, State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import DatedGroup, SubmitDated, SubmitJobs, SubmitLinked
from cluster.machine.stored.jobs.rows import Callback, JobGroup, JobWatcher, LinkedGroup, Needs
from cluster.machine.stored.jobs.tables.links import (
    CALLBACKS,
    DEPENDENTS,
    IN_ORDER,
    Callbacks,
    Dependents,
)
from cluster.machine.stored.time.replicated_timers import DUE, EXPIRE
from cluster.machine.tables import Job, Tables
from quorate.wire.parsing.value_types import types_of_follow_up
from quorate.wire.public_ids import cipher_of
from quorate.wire.schedule_logical_time import LogicalTime


class HasCallbacks(Protocol):
    """Any object with success and failure callbacks."""

    @property
    def on_success(self) -> Callback | None: ...
    @property
    def on_failure(self) -> Callback | None: ...


GROUPS_PER_YIELD = 200  # groups between yields
WAKE = lifecycle.transitions("due")
SKIP = lifecycle.transitions("skip")
IMMEDIATE_WATCHER_KINDS.add(DEPENDENTS)  # dependents of a cancelled job are skipped at once


def submit_linked(
    state: State, command: SubmitLinked | SubmitDated, effects: Effects
) -> Yielding[Result]:
    key, fingerprint, ttl_ms = command.request_key, command.fingerprint, command.request_ttl_ms
    plain = SubmitJobs([*command.groups], key, fingerprint, ttl_ms)
    if key and find_prior_result(state, plain) is not None:
        return (yield from as_yielding(submit_jobs(state, plain, effects)))
    if any(_has_unknown_dependency(state, group) for group in command.groups):
        # later commands must not use an earlier submission
        state.new_jobs, state.submitted = NO_JOBS, None
        return Rejected.FINISHED
    waiting: list[JobGroup] = [_as_created(state, group) for group in command.groups]
    result = yield from as_yielding(submit_jobs(state, replace(plain, groups=waiting), effects))
    assert isinstance(result, Submitted)
    offset = raised = 0
    first_new = result.first  # the lowest id that the next group can have created
    for number, group in enumerate(command.groups):
        if number and not number % GROUPS_PER_YIELD:
            yield
        ids = range(result.first + offset, result.first + offset + len(group.payloads))
        if result.ids is not None:  # some ids may be of existing jobs that hold the unique keys
            new_ids = [
                i for i in result.ids[offset : offset + len(group.payloads)] if i >= first_new
            ]
            ids = range(min(new_ids), max(new_ids) + 1) if new_ids else range(0)
            if ids and state.level >= LEVEL_10:
                first_new = ids.stop
        takers = state.option_takers[offset : offset + len(group.payloads)]
        offset += len(group.payloads)
        if ids and not is_debounced_whole(state, group):
            _link(state, group, ids, takers, effects)
            waited_for = state.tables.dependents.open_dependencies(ids[0])
            if waited_for and raised < PRIORITY_RAISES_MAX:
                raises_left, priority = PRIORITY_RAISES_MAX - raised, group.spec.priority
                raised += raise_priority(state, waited_for, priority, effects, raises_left)
                yield
    return result


reduces(SubmitLinked)(submit_linked)

reduces(SubmitDated)(submit_linked)


def _as_created(state: State, group: LinkedGroup) -> LinkedGroup:
    """Return the group with the times that its jobs have until they are linked."""
    if not is_debounced_whole(state, group):
        is_blocked = group.depends_on or group.locks
        return replace(group, run_at_ms=lifecycle.BLOCKED_DUE_MS) if is_blocked else group
    if not group.queue_timeout_ms:
        return group
    expires_at_ms = max(group.run_at_ms, state.now_ms) + group.queue_timeout_ms
    return replace(group, expires_at_ms=mark_as_computed(expires_at_ms))


def _has_unknown_dependency(state: State, group: LinkedGroup) -> bool:
    """Return whether a dependency has ended and the command does not carry its outcome."""
    return any(
        not each.status and each.job_id not in state.tables.jobs for each in group.depends_on
    )


def attach_callbacks(state: State, group: LinkedGroup, ids: range) -> None:
    if group.on_success or group.on_failure:
        on_success = callback_with_contracts(state, group.on_success)
        on_failure = callback_with_contracts(state, group.on_failure)
        state.tables.callbacks.put(Callbacks(ids[0], len(ids), len(ids), on_success, on_failure))


def _attach_links(state: State, group: LinkedGroup, ids: range) -> None:
    if isinstance(group, DatedGroup) and group.logical is not None:
        attach_logical_time(state, ids, group.logical)
    attach_callbacks(state, group, ids)
    for job_id in ids if group.locks else ():
        state.tables.lock_queues.add(job_id, group.locks)


def _link(
    state: State, group: LinkedGroup, ids: range, takers: Sequence[int], effects: Effects
) -> None:
    """Link the group's new jobs. A later group may have debounced those that `takers` lacks."""
    first, count = ids[0], len(ids)
    own_ids = [*filter(None, takers)]
    if len(own_ids) == count or state.level < LEVEL_18:
        _attach_links(state, group, ids)
    else:
        for job_id in own_ids:
            _attach_links(state, group, range(job_id, job_id + 1))
    if not (group.depends_on or group.locks):
        return
    live, table = state.tables.jobs, state.tables.dependents
    # queued behind a unique key, and still without a due time
    for job_id in filter(table.predecessor, ids):
        due = {"run_at_ms": group.run_at_ms, "queue_timeout_ms": group.queue_timeout_ms}
        table.put(replace(table.get(job_id), **due))
    ended_dependencies = [each for each in group.depends_on if each.job_id not in live]
    open_ids = tuple(dict.fromkeys(d.job_id for d in group.depends_on if d.job_id in live))
    waiting = Dependents(first, count, open_ids, group.run_at_ms, group.queue_timeout_ms)
    failed = next((each for each in ended_dependencies if each.status != "completed"), None)
    if failed is not None:
        skip_dependents(state, waiting, failed.reason, effects)
    elif open_ids:
        table.put(waiting)
    else:
        _release(state, waiting, effects)


# -- waiting -------------------------------------------------------------------------------------


@on_end(DEPENDENTS)
def dependency_ended(
    state: State, watcher: JobWatcher, finished: Finished, effects: Effects
) -> None:
    table = state.tables.dependents
    row = table.get(watcher.id)
    table.drop(row)
    if finished.job.state != lifecycle.COMPLETED:
        skip_dependents(state, row, root_cause(finished), effects)
        return
    open_ids = tuple(job_id for job_id in row.open if job_id != finished.job.id)
    if open_ids:
        table.put(replace(row, open=open_ids))
    else:
        _release(state, row, effects)


@on_end(IN_ORDER)
def predecessor_ended(
    state: State, watcher: JobWatcher, finished: Finished, effects: Effects
) -> None:
    row = state.tables.dependents.get(watcher.id)
    if row.is_strict and finished.job.state == lifecycle.FAILED:
        return
    _advance_successor(state, row, finished.job.id, effects)


@on_purge(IN_ORDER)
def predecessor_purged(state: State, watcher: JobWatcher, job_id: int, payload: ColdBytes) -> None:
    """Release the job that was queued behind a purged dead letter."""
    row = state.tables.dependents.get(watcher.id)
    due_ms = max(row.run_at_ms, state.now_ms + 1)  # in the future, so that no effect is needed here
    _advance_successor(state, replace(row, run_at_ms=due_ms), job_id, new_effects())


def _advance_successor(state: State, row: Dependents, ended_id: int, effects: Effects) -> None:
    """Release the job that was queued behind `ended_id`, or make it wait for an earlier
    predecessor."""
    if row.superseded:
        state.jobs_waiting.append(row.first)
        return
    table, job = state.tables.dependents, state.tables.jobs.get(row.first)
    key = job.extra.unique_key if job is not None and job.extra is not None else ""
    predecessor_id = next_predecessor(
        state, key, row.first, table.predecessor(ended_id), is_strict=row.is_strict
    )
    table.drop(row)
    if predecessor_id:
        table.put(replace(row, open=(predecessor_id,)))
    else:
        _release(state, row, effects)


def advance_superseding_jobs(state: State, job_ids: list[int], effects: Effects) -> None:
    """Release those of these jobs that wait for superseded or nested work, unless some is left.
    Call this after the watchers of all ended jobs were notified, because they create the undos."""
    table = state.tables.dependents
    for job_id in job_ids:
        row = table.of(job_id)
        if row is None or not row.superseded:
            continue
        work = _awaited_work(state.tables, row)
        table.drop(row)
        if work.awaited_id:
            table.put(replace(row, open=(work.awaited_id,), superseded=work.job_ids))
        else:
            _release(state, replace(row, superseded=()), effects)


def _awaited_work(tables: Tables, row: Dependents) -> SupersededWork:
    if not tables.loose_ends.is_undo(row.first):
        return superseded_work(tables, row.superseded, row.first)
    work = nested_work(tables, jobs_before_undo(tables, row.superseded[0], row.first))
    return SupersededWork(row.superseded, max(work, default=0))  # The newest tends to end last.


def _take_waiting_jobs(state: State, row: Dependents) -> Iterator[Job]:
    """Yield the jobs of a dependency row that still wait for their dependencies, and release their
    timers. The row's other jobs may have been cancelled or replayed."""
    live = state.tables.jobs
    ids = [job_id for job_id in range(row.first, row.first + row.count) if job_id in live]
    for job in state.mutable_jobs(ids):
        if job is None or state.tables.dependents.predecessor(job.id):
            continue
        if job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
            state.timers.release(job)
            yield job


def _release(state: State, row: Dependents, effects: Effects) -> None:
    due_ms = max(row.run_at_ms, state.now_ms)
    for job in _take_waiting_jobs(state, row):
        if job.extra is not None and _waits_for_stopping(state, job, job.extra.unique_key, row):
            continue
        job.run_at_ms = due_ms
        if due_ms > state.now_ms:
            job.timer = state.timers.add(due_ms, DUE, [job.id])
        else:
            state.make_ready(job, WAKE[job.state], effects)
        if row.queue_timeout_ms:
            extra = extra_of(job)
            if extra.expire_timer is not None:
                state.timers.drop(extra.expire_timer)
            extra.expires_at_ms = due_ms + row.queue_timeout_ms
            extra.expire_timer = state.timers.add(extra.expires_at_ms, EXPIRE, [job.id])


def _waits_for_stopping(state: State, job: Job, key: str, row: Dependents) -> bool:
    """Queue a released job behind a cancelled attempt of its key, if one still runs."""
    if not (stopping_id := stopping_predecessor(state, key, job.id)):
        return False
    job.timer = state.timers.add(lifecycle.BLOCKED_DUE_MS, DUE, [job.id])
    own_row = replace(row, first=job.id, count=1, open=(stopping_id,), in_order=True)
    state.tables.dependents.put(own_row)
    return True


def skip_dependents(state: State, row: Dependents, reason: str, effects: Effects) -> None:
    undo_log, waiting = state.tables.undo_log, _take_waiting_jobs(state, row)
    if undo_log.current_entry_id:
        run_to_end(record_live(state, jobs := [*waiting], [row]))
        waiting = iter(jobs)
    for job in waiting:
        effects.jobs_withdrawn.append(job)
        state.totals.skipped += 1
        next_state = SKIP[job.state]
        finished = Finished(job, state.now_ms, None, "dependency", reason)
        finish_job(state, job, next_state, finished, effects)


def create_follow_ups(
    state: State,
    options: JobGroup,
    payloads: Iterable[bytes],
    needs: Needs | None,
    effects: Effects,
    logical: LogicalTime | None = None,
) -> range:
    """Create follow-up jobs with their locks, keys, notes and logical time. The payloads may all
    repeat one large value, so pass an iterator that builds each when it is needed."""
    if needs is not None and needs.locks:
        options = replace(options, run_at_ms=lifecycle.BLOCKED_DUE_MS)
    first_id = state.next_job_id
    for part in payloads_in_parts(payloads):
        create_group(state, replace(options, payloads=part), effects)
        state.note_built(sum(map(len, part)))
    ids = range(first_id, state.next_job_id)
    if logical is not None:
        attach_logical_time(state, ids, logical)
    if needs is not None:
        for job_id in ids:
            _attach_needs(state, job_id, needs)
    add_argument_keys(state, options.spec, ids)
    if needs is not None and needs.locks:
        _release(state, Dependents(ids[0], len(ids), ()), effects)
    return ids


def _attach_needs(state: State, job_id: int, needs: Needs) -> None:
    if needs.keys is not None:
        state.tables.job_keys.put(job_id, needs.keys)
    if needs.notes:
        state.tables.job_notes.put(job_id, needs.notes)
    if needs.locks:
        state.tables.lock_queues.add(job_id, needs.locks)


# -- callbacks -----------------------------------------------------------------------------------


@on_end(CALLBACKS)
def call_back(state: State, watcher: JobWatcher, finished: Finished, effects: Effects) -> None:
    table = state.tables.callbacks
    row = table.get(watcher.id)
    start_outcome_callback(state, row, finished, effects)
    if finished.job.state != lifecycle.FAILED:
        table.put(replace(row, left=row.left - 1))


def start_outcome_callback(
    state: State, callbacks: HasCallbacks, finished: Finished, effects: Effects
) -> None:
    """Create the success or failure callback for a finished job, if it has one."""
    has_completed = finished.job.state == lifecycle.COMPLETED
    declared = callbacks.on_success if has_completed else callbacks.on_failure
    if (callback := callback_with_contracts(state, declared)) is None:
        return
    start_callback(state, callback, outcome_json(finished), effects, logical_time_of(finished.job))


def start_callback(
    state: State, callback: Callback, outcome: bytes, effects: Effects, logical: LogicalTime | None
) -> None:
    """Create one callback job, with its own callbacks."""
    (job_id,) = create_callbacks(state, callback, [outcome], effects, logical)
    state.tables.undo_log.record_follow_up(job_id)
    if callback.on_success or callback.on_failure:
        nested_callbacks = Callbacks(job_id, 1, 1, callback.on_success, callback.on_failure)
        state.tables.callbacks.put(nested_callbacks)


def create_callbacks(
    state: State,
    callback: Callback,
    outcomes: Iterable[ColdBytes],
    effects: Effects,
    logical: LogicalTime | None = None,
) -> range:
    """Create one callback job per outcome, with the outcome in its payload."""
    first_id = state.next_job_id
    for types, ends in groupby(map(split_outcome, map(bytes, outcomes)), itemgetter(1)):
        options = _options_of(state, callback, types)
        payloads = _payloads_of(state, callback, map(itemgetter(0), ends))
        create_follow_ups(state, options, payloads, callback.needs, effects, logical)
    return range(first_id, state.next_job_id)


def _payloads_of(state: State, callback: Callback, outcomes: Iterable[bytes]) -> Iterator[bytes]:
    for job_id, outcome in enumerate(outcomes, state.next_job_id):
        if state.follow_up_causes is not None:
            state.follow_up_causes[job_id] = outcome
        text = _with_public_id(state, outcome) if callback.spec.name == "http" else outcome
        yield b'%b"job":%b}' % (callback.opening, escape_for_payload(state.level, text))


def _with_public_id(state: State, outcome: bytes) -> bytes:
    """Add the ended job's public id, for the receiver of an `http` callback. Users' tasks do not
    get the field, because their types may forbid unknown fields."""
    found = re.match(rb'\{"id":"(\d+)"', outcome)
    if found is None or state.level < LEVEL_15 or not state.public_id_secret:
        return outcome
    public_id = cipher_of(state.public_id_secret).get(int(found[1]))
    return b'%b,"public_id":"%b"%b' % (found[0], public_id.encode(), outcome[found.end() :])


def _options_of(state: State, callback: Callback, output_types: str) -> JobGroup:
    now_ms, wait_ms, total_ms = state.now_ms, callback.queue_timeout_ms, callback.total_timeout_ms
    spec = callback.spec
    if output_types and spec.name != "http":  # That task only passes the JSON on.
        spec = replace(spec, payload_types=types_of_follow_up(output_types, spec.payload_types))
    return JobGroup(
        spec,
        [],
        expires_at_ms=now_ms + wait_ms if wait_ms else 0,
        deadline_ms=now_ms + total_ms if total_ms else 0,
    )


def create_after(
    state: State, predecessor_id: int, callback: Callback, outcome: ColdBytes, effects: Effects
) -> int:
    """Create a callback job that starts after the job `predecessor_id` has ended with any
    outcome."""
    row = _create_blocked(state, predecessor_id, callback, [outcome], effects)
    state.tables.dependents.put(row)
    return row.first


def create_first_undos(
    state: State,
    owner_id: int,
    callback: Callback,
    outcomes: Iterable[ColdBytes],
    effects: Effects,
    logical: LogicalTime | None = None,
) -> range:
    """Like `create_callbacks`, for undos that start after the `nested_work` of their owner. The
    caller must add their loose end."""
    earlier_ids = jobs_before_undo(state.tables, owner_id, state.next_job_id)
    if not earlier_ids:
        return create_callbacks(state, callback, outcomes, effects, logical)
    row = _create_blocked(state, earlier_ids[0], callback, outcomes, effects, logical)
    state.tables.dependents.put(replace(row, superseded=(owner_id,)))
    state.jobs_waiting.append(row.first)
    return range(row.first, row.first + row.count)


def _create_blocked(
    state: State,
    predecessor_id: int,
    callback: Callback,
    outcomes: Iterable[ColdBytes],
    effects: Effects,
    logical: LogicalTime | None = None,
) -> Dependents:
    """Create callback jobs that are not due, and return the row that will release them."""
    first_id = state.next_job_id
    needs = callback.needs or Needs()
    for types, ends in groupby(map(split_outcome, map(bytes, outcomes)), itemgetter(1)):
        options = _options_of(state, callback, types)
        options = replace(options, run_at_ms=lifecycle.BLOCKED_DUE_MS, expires_at_ms=0)
        payloads = _payloads_of(state, callback, map(itemgetter(0), ends))
        create_follow_ups(state, options, payloads, replace(needs, locks=()), effects, logical)
    job_ids = range(first_id, state.next_job_id)
    for job_id in job_ids:
        _attach_needs(state, job_id, Needs(needs.locks))  # It asks for them after its predecessor.
    return Dependents(
        first=first_id,
        count=len(job_ids),
        open=(predecessor_id,),
        queue_timeout_ms=callback.queue_timeout_ms,
        in_order=True,
    )


@on_purge(CALLBACKS)
def forget_callbacks(state: State, watcher: JobWatcher, job_id: int, payload: ColdBytes) -> None:
    row = state.tables.callbacks.get(watcher.id)
    state.tables.callbacks.put(replace(row, left=row.left - 1))
