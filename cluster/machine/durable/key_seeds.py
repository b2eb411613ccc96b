"""Derives the idempotency keys of a function's steps from the origin of its job.

A failover between regions may lose a job. Its caller, workflow or schedule then creates it again
with another id, so the keys must not depend on that id. A call also keeps its seed and its
public id when its caller repeats it, unless the call was undone or compensated for, or a user has
asked for new keys.

Workers of earlier releases ignore the seed. So only the jobs of a named application get one, and
only if no earlier release can have begun their first step.
"""

from __future__ import annotations

from hashlib import blake2b

from msgspec import msgpack
from msgspec.structs import replace

from cluster.machine.applications.tables import WorkerVersions, application_of
from cluster.machine.durable.child_call_table import CALLS, Called
from cluster.machine.durable.step_journal import (
    CANCELLED,
    ENDED,
    ENDING_MARK,
    FAILED,
    JOB_UNSUCCESSFUL,
    CallSeed,
    Function,
    Repair,
)
from cluster.machine.durable.steps_kept_on_retry import (
    is_failure,
    is_lasting,
    is_random,
    is_undo,
    records_before_last_step,
)
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.links.notify_dependents_of_job_end import JobWatcher
from cluster.machine.schedules.ledger import TRIGGERED
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.workflows.table import WORKFLOWS
from quorate.wire.durable import default_key_seed

Origin = tuple[object, ...]

NESTED_BYTES_MAX = 256 << 10  # for all calls of one function
NESTED_SEEDS = msgpack.Decoder(dict[bytes, CallSeed])


def seed_of(origin: Origin) -> str:
    return blake2b(msgpack.encode(origin), digest_size=16).hexdigest()


def call_origin(caller: Job, row: Function, name: bytes, restarts: int) -> Origin:
    cancelled = (row.repair or Repair()).times_cancelled(name)
    return CALLS, row.key_seed or (caller.id, caller.created_ms), restarts, name, cancelled


def set_key_seeds(state: State, job: Job, row: Function, watchers: list[JobWatcher]) -> None:
    """Give a running job that has no journal yet its seed, unless its id has to do."""
    if (known := _take_repeated_call(state, job, watchers)) and known.seed:
        row.key_seed = known.seed
        row.call_seeds = NESTED_SEEDS.decode(known.nested) if known.nested else None
    elif _is_of_named_application(state, job) and (origin := _origin_of(state, job, watchers)):
        row.key_seed = seed_of(origin)


def inherit_public_id(caller: Function, called: Called) -> Called:
    """Return a new call with the public id of the call that it repeats, if there is one."""
    seeds = caller.call_seeds or {}
    known = seeds.get(called.wait.stable_name)
    if known is None or not called.is_own:
        return called
    next_job = known.public_job if called.undo is None else 0  # An undo would spend the id.
    seeds[called.wait.stable_name] = CallSeed(called.wait.name, known.seed, known.nested, next_job)
    return replace(called, public_job=known.public_job)


def remember_call(caller: Function, called: Called, job: Job, function: Function | None) -> None:
    """Keep the keys of an ended call for a job that repeats it, unless the function may have
    compensated for its work. A call whose undo is still to come does not share its public id."""
    wait = called.wait
    has_completed = job.state == lifecycle.COMPLETED
    if function is None and not has_completed:
        return
    public_job = called.public_job
    if has_completed:
        public_job = (public_job or job.id) if called.undo is None else 0
    is_repeatable = has_completed and called.undo is None
    caller.call_seeds = caller.call_seeds or {}
    if function is None:
        known = caller.call_seeds.get(wait.stable_name) or CallSeed(wait.name, "")
        known = replace(known, public_job=public_job, is_repeatable=is_repeatable)
        caller.call_seeds[wait.stable_name] = known
        return
    if not has_completed and _may_have_compensated(function):
        caller.call_seeds.pop(wait.stable_name, None)
        return
    seed = function.key_seed or default_key_seed(job.id, job.created_ms)
    nested = _nested_seeds(job, function, seed)
    if nested:
        used_bytes = sum([len(each.nested) for each in caller.call_seeds.values() if each.nested])
        if used_bytes + len(nested) > NESTED_BYTES_MAX:
            nested = None
    is_repeatable = is_repeatable and nested is not None and _is_repeatable(function)
    known = CallSeed(wait.name, seed, nested, public_job, is_repeatable)
    caller.call_seeds[wait.stable_name] = known


def _is_repeatable(function: Function) -> bool:
    """Another job would draw other random values, also for the defaults of its arguments."""
    if function.repair is not None and (function.repair.key_round or function.repair.call_undos):
        return False
    calls = function.repeatable_calls()
    for record in function.records:
        if is_random(record) or is_lasting(record) or is_undo(record):
            return False
        if record.kind == JOB_UNSUCCESSFUL or (record.kind == ENDED and record.name not in calls):
            return False
    return not any(map(is_failure, function.records[: records_before_last_step(function)]))


def _nested_seeds(job: Job, function: Function, seed: str) -> bytes | None:
    """Return `CallSeed.nested`. It leaves out the seeds that another job would derive again."""
    repair = function.repair or Repair()
    if repair.earlier_rounds:  # A retry from a step has renewed the keys.
        return None
    renewals = repair.key_round or 0
    successor = Function(job.id, key_seed=seed)
    needed = {}
    for name, known in (function.call_seeds or {}).items():
        if known.nested is None:
            return None
        is_recorded = known.nested or known.public_job
        if is_recorded or known.seed != seed_of(call_origin(job, successor, name, renewals)):
            needed[name] = known
    if not needed:
        return b""
    return None if renewals else msgpack.encode(needed)  # `BeginAgain` drops all call seeds.


def _may_have_compensated(function: Function) -> bool:
    """Its own calls may be undone after its end, and any step after a failure may be a refund."""
    has_failed = False
    for record in function.records:
        if record.kind == ENDED or is_undo(record) or (has_failed and record.is_result):
            return True
        has_failed = has_failed or is_failure(record) or record.kind == CANCELLED
    return any(
        each.kind == FAILED and each.event_number == ENDING_MARK for each in function.records
    )


def _take_repeated_call(state: State, job: Job, watchers: list[JobWatcher]) -> CallSeed | None:
    for watcher in watchers:
        caller = state.tables.functions.find(watcher.id) if watcher.kind == CALLS else None
        if caller is not None and caller.call_seeds:
            called = state.tables.callers.get(watcher.id).calls[job.id]
            if called.is_own and (known := caller.call_seeds.pop(called.wait.stable_name, None)):
                return known
    return None


def _origin_of(state: State, job: Job, watchers: list[JobWatcher]) -> Origin | None:
    for watcher in watchers:
        origin = None
        if watcher.kind == CALLS:
            origin = _origin_of_call(state, job, watcher.id)
        elif watcher.kind == WORKFLOWS:
            origin = _origin_in_workflow(state, job, watcher)
        if origin is not None:
            return origin
    if job.extra is None:
        return None
    return _origin_of_run(state, job.extra.schedule_id, job.id, job.extra.nominal_ms)


def _origin_of_run(state: State, schedule_id: str, run_id: int, nominal_ms: int) -> Origin | None:
    """A triggered run has no origin, because its schedule does not launch it again."""
    row, ledger = (
        state.tables.schedules.get(schedule_id),
        state.tables.ledgers.by_id.get(schedule_id),
    )
    run = None if ledger is None else ledger.find_run(run_id, nominal_ms)
    if row is None or run is None or run.kind in ("", TRIGGERED):
        return None
    return schedule_id, row.created_ms, nominal_ms, run.backfill_id, run.count


def _is_of_named_application(state: State, job: Job) -> bool:
    return any(at_ms <= job.created_ms for at_ms in _deploy_times(state, job))


def _deploy_times(state: State, job: Job) -> list[int]:
    worker = state.tables[WorkerVersions].find(job.worker_id)
    row = None if worker is None else state.tables.applications.find(application_of(worker.version))
    return [] if row is None else [each.at_ms for each in row.deploys]


def _origin_of_call(state: State, job: Job, caller_id: int) -> Origin | None:
    called = state.tables.callers.get(caller_id).calls[job.id]
    caller, row = state.tables.jobs.get(caller_id), state.tables.functions.find(caller_id)
    if caller is None or row is None or not called.is_own or called.is_abandoned:
        return None
    return call_origin(caller, row, called.wait.stable_name, row.restarts)


def _origin_in_workflow(state: State, job: Job, watcher: JobWatcher) -> Origin | None:
    """The undos of a map step have no origin, because their order depends on timing."""
    flow, is_undo = state.tables.workflows.by_id[watcher.id], watcher.place < 0
    step_index = ~watcher.place if is_undo else watcher.place
    plan, step, item = flow.plans[step_index], flow.steps[step_index], 0
    if plan.is_group:
        first = None if is_undo or job.id in step.bad else state.tables.watched.run_of(job.id)
        if first is None or first not in step.first_items:
            return None
        item = step.first_items[first] + job.id - first
    rounds = flow.replaced_graphs, flow.reruns.get(step_index, 0)
    run = flow.logical and _origin_of_run(state, flow.schedule_id, flow.id, flow.logical.nominal_ms)
    return WORKFLOWS, run or (flow.id, flow.created_ms), plan.id, rounds, is_undo, item
