"""Keeps the idempotency keys of a called function's steps when a retry repeats the call.

The retry of a caller creates a new job for each call that has failed or was cancelled. That job
continues with the keys of the previous one, as if it were a restart of it. Only steps that were
undone get new keys.

The caller holds the keys meanwhile, in `Repair.call_keys`. The path of a call is the hash of its
name. The unfinished calls of the called job follow after a slash.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import pairwise

from msgspec.structs import replace

from cluster.machine.durable.step_journal import (
    CANCELLED,
    COMPLETED,
    ENDED,
    ENDING_MARK,
    FAILED,
    JOB_UNSUCCESSFUL,
    KEYS_BYTES_MAX,
    UNDO_MARK,
    CallKeys,
    Function,
    Record,
    Repair,
    Wait,
)
from cluster.machine.durable.steps_kept_on_retry import is_completed_undo, renewed_with
from cluster.machine.state import State
from cluster.machine.tables import Job


def _path_of(wait: Wait) -> str:
    return blake2b(wait.stable_name, digest_size=12).hexdigest()


def _put(caller: Function, wait: Wait, entries: dict[str, CallKeys]) -> None:
    """Replace what the caller holds for this call. If it is too much, the caller holds nothing."""
    path, repair = _path_of(wait), caller.repair or Repair()
    others = {key: each for key, each in repair.call_keys.items() if not key.startswith(path)}
    changed = replace(repair, call_keys=others | entries)
    fits = changed.keys_size <= KEYS_BYTES_MAX
    caller.repair = changed if fits else replace(repair, call_keys=others)


def is_last_job(caller: Function, wait: Wait, job_id: int) -> bool:
    """Return whether the caller holds or expects the keys of this job."""
    entry = None if caller.repair is None else caller.repair.call_keys.get(_path_of(wait))
    return entry is not None and entry.job_id == job_id


def expect_keys(caller: Function, wait: Wait, job_id: int) -> None:
    """Note that the keys of this call are unknown until the job has ended."""
    _put(caller, wait, {_path_of(wait): CallKeys(job_id, wait.name, caller.restarts)})


def forget_keys(caller: Function, wait: Wait) -> None:
    _put(caller, wait, {})


def keep_keys(caller: Function, wait: Wait, job: Job, row: Function, error_type: str) -> None:
    """Give the caller the keys of a job that has ended without completing."""
    repair = row.repair or Repair()
    if row.restarts and repair.key_round != 0:  # They belong to another payload.
        forget_keys(caller, wait)
        return
    if _has_run_clean_up(row, job, error_type):
        undone = [each for each in row.records if each.kind == COMPLETED]
    else:
        undone = [*filter(is_completed_undo, row.records)]
    path = _path_of(wait)
    own = CallKeys(
        job.id,
        wait.name,
        caller.restarts,
        first_job=repair.first_job or (job.id, job.created_ms),
        seed=row.key_seed,
        restarts=row.restarts,
        renewed=renewed_with(row, undone),
    )
    nested = {f"{path}/{key}": each for key, each in repair.call_keys.items() if each.first_job}
    _put(caller, wait, {path: own, **nested})


def _has_run_clean_up(row: Function, job: Job, error_type: str) -> bool:
    """Return whether the code has gone on after a failure, a cancellation or its last timeout. It
    may then have compensated for any of its completed steps."""
    work = [*filter(_is_completed_work, row.records)]
    if error_type == "timeout" and work and work[-1].attempt == job.attempt:
        return True
    last_began = max((each.began for each in work), default=0)
    if any(each.kind in (FAILED, JOB_UNSUCCESSFUL, CANCELLED) for each in row.records[:last_began]):
        return True
    # An error outside steps is saved after the steps of its handler, and a decision follows it.
    return any(
        error.kind == FAILED and error.event_number == ENDING_MARK == after.event_number
        for error, after in pairwise(row.records)
    )


def _is_completed_work(record: Record) -> bool:
    is_step = record.kind == COMPLETED and record.event_number not in (UNDO_MARK, ENDING_MARK)
    return is_step or record.kind == ENDED


def inherit_keys(state: State, row: Function) -> None:
    """Give a function that has just begun the keys of the job that it replaces, if there is one."""
    for calls in state.tables.callers.callers_of(row.job_id):
        called, caller = calls.calls[row.job_id], state.tables.functions.find(calls.job_id)
        if caller is None or caller.repair is None or not (called.is_own and called.is_open):
            continue
        path, held = _path_of(called.wait), caller.repair.call_keys
        keys = held.get(path)
        if keys is None or not keys.first_job or keys.caller_restarts == caller.restarts:
            continue
        prefix = f"{path}/"
        nested = {key.removeprefix(prefix): held[key] for key in held if key.startswith(prefix)}
        row.key_seed, row.restarts = keys.seed, keys.restarts + 1
        row.repair = Repair(0, renewed=keys.renewed, call_keys=nested, first_job=keys.first_job)
        expect_keys(caller, called.wait, row.job_id)
