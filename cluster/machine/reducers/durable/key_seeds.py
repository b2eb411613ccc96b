"""Derives the idempotency keys of a function's steps from the origin of its job.

A failover between regions may lose a job. Its caller, workflow or schedule then creates it again
with another id, so the keys must not depend on that id. A call also keeps its seed, its public
id, its random values and its defaults when its caller repeats it, unless the call was undone or
compensated for, or a user has asked for new keys.

Workers of earlier releases ignore the seed. So only the jobs of a named application get one, and
only if no earlier release can have begun their first step.

A repeated call inherits no keys that its job got after `--from`, an undo, `BeginAgain` or about a
thousand calls. The public id leads to the new job until that job completes or is cancelled, and
then to the first job again.
"""

from itertools import dropwhile

from msgspec import msgpack
from msgspec.structs import replace

from cluster.machine.reducers.durable.call_origins import Origin, call_origin, seed_of
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    is_failure,
    is_keyless,
    is_lasting,
    is_random,
    is_undo,
    is_work,
    records_before_first_key,
    records_before_last_step,
)
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import application_of
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.durable.rows import (
    CANCELLED,
    ENDED,
    ENDING_MARK,
    FAILED,
    KEY_READ_MARKS,
    Called,
    CallSeed,
    Function,
    Inheritance,
    Repair,
)
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.schedules.rows import TRIGGERED
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job
from quorate.wire.durable import default_key_seed

NESTED_BYTES_MAX = 256 << 10  # for all calls of one function
INHERITANCE = msgpack.Decoder(Inheritance)


def set_key_seeds(state: State, job: Job, row: Function, watchers: list[JobWatcher]) -> None:
    """Give a running job that has no journal yet its seed, unless its id has to do."""
    if (known := _take_repeated_call(state, job, watchers)) and known.seed:
        row.key_seed = known.seed
        if known.earlier is not None and _was_named(state, job, known.earlier[0]):
            row.key_seed = known.earlier[1]
        if known.inheritance:
            row.call_seeds = INHERITANCE.decode(known.inheritance).call_seeds or None
    elif _was_named(state, job, job.created_ms) and (origin := _origin_of(state, job, watchers)):
        row.key_seed = seed_of(origin)


def inherit_keys(state: State, caller: Function, called: Called) -> Called:
    """If a new call repeats another, give it that call's public id and lasting records."""
    seeds = caller.call_seeds or {}
    known = seeds.get(called.wait.stable_name)
    if known is None or not called.is_own:
        return called
    public_job = 0 if known.undoable_job else known.public_job
    next_job = public_job if called.undo is None else 0  # An undo would spend the id.
    seeds[called.wait.stable_name] = CallSeed(
        called.wait.name, known.seed, known.inheritance, next_job, earlier=known.earlier
    )
    if known.inheritance:
        job = state.tables.jobs[called.wait.awaited_job]
        _start_journal(state, job, INHERITANCE.decode(known.inheritance))
    return replace(called, public_job=public_job)


def _start_journal(state: State, job: Job, inheritance: Inheritance) -> None:
    """The job starts as if it had been retried with another payload."""
    if not inheritance.records or inheritance.task != job.spec_row.spec.name:
        return
    table = state.tables.functions
    row = table.by_job[job.id] = table.new(job)
    table.put_records(row, inheritance.records)
    row.repair = Repair(unchecked=(0, len(row.records)), payload_release="", keeps_steps=False)


def remember_call(caller: Function, called: Called, job: Job, function: Function | None) -> None:
    """Keep the keys of an ended call for a job that repeats it, unless the call has failed and may
    have compensated for its work."""
    name = called.wait.stable_name
    has_completed = job.state == lifecycle.COMPLETED
    seeds = caller.call_seeds = caller.call_seeds or {}
    if function is None or not job.attempt:
        known = seeds.get(name) or CallSeed(called.wait.name)
    elif has_completed or not _may_have_compensated(function):
        seeds.pop(name, None)
        known = _seed_of_function(caller, called.wait.name, job, function)
    else:
        seeds.pop(name, None)
        return
    undoable_job = job.id if has_completed and called.undo is not None else 0
    seeds[name] = replace(known, public_job=called.public_job or job.id, undoable_job=undoable_job)


def _seed_of_function(caller: Function, name: bytes, job: Job, function: Function) -> CallSeed:
    """A retry from a step, an undo and `BeginAgain` give a function keys that no other job gets."""
    repair = function.repair or Repair()
    has_lost_keys = bool(repair.key_round) or any(map(is_undo, function.records))
    inheritance = b"" if repair.key_round else _inheritance(job, function)
    if inheritance:
        used_bytes = sum([len(each.inheritance) for each in (caller.call_seeds or {}).values()])
        if used_bytes + len(inheritance) > NESTED_BYTES_MAX:
            inheritance = b""
            has_lost_keys = True
    seed = function.key_seed or default_key_seed(job.id, job.created_ms)
    if is_keyless(function):  # Only a step reports whether the job has read its public id.
        has_steps = any(each.is_result for each in function.records)
        return CallSeed(name, seed, inheritance, is_keyless=has_steps and not has_lost_keys)
    marks = {each.event_number for each in function.records if each.is_result}
    return CallSeed(
        name,
        seed,
        inheritance,
        needs_choice=has_lost_keys or _may_have_spent_key(function),
        has_own_keys=bool(marks) and marks.issubset(KEY_READ_MARKS),
    )


def _inheritance(job: Job, function: Function) -> bytes:
    records = tuple(
        replace(each, value=bytes(each.value), began=0, attempt=0)
        for each in function.records
        if is_random(each) or is_lasting(each)
    )
    calls = (function.call_seeds or {}).items()
    seeds = {name: replace(each, undoable_job=0) for name, each in calls}  # Its undos never run.
    if not (records or seeds):
        return b""
    return msgpack.encode(Inheritance(job.spec_row.spec.name, records, seeds))


def _may_have_spent_key(function: Function) -> bool:
    """Return whether a step may have compensated for work with a key: it has followed a step that
    read its key, or a failure after any possible key."""
    if any(each.needs_choice for each in (function.call_seeds or {}).values()):
        return True
    followed = function.records[
        records_before_first_key(function) : records_before_last_step(function)
    ]
    results = [each for each in function.records if each.is_result]
    if any(each.event_number in KEY_READ_MARKS for each in results[:-1]):
        return True
    return any(map(is_failure, dropwhile(lambda each: not is_work(each), followed)))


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


def _was_named(state: State, job: Job, when_ms: int) -> bool:
    return any(at_ms <= when_ms for at_ms in _deploy_times(state, job))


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
