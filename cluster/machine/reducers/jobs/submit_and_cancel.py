"""The reducers that submit and cancel jobs."""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import compress, groupby, repeat

from msgspec.structs import replace

from cluster.machine.base.command_results import (
    PerJobCodes,
    Rejected,
    Result,
    Submitted,
    SubmittedEach,
)
from cluster.machine.base.feature_levels import LEVEL_18, LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import (
    IN_ORDER_POLICIES,
    ON_CONFLICT_AFTER,
    ON_CONFLICT_REJECT,
    ON_CONFLICT_REPLACE,
    CancelJobs,
    JobGroup,
    MixedGroup,
    SubmitJobs,
    SubmitMixed,
)
from cluster.machine.effects import Effects
from cluster.machine.reducers.applications.assigned_contracts import group_with_contract
from cluster.machine.reducers.before_images.recording import record_live
from cluster.machine.reducers.durable.cleanup_on_cancel import (
    ask_to_stop,
    begin_clean_up,
    cancel_awaits_report,
    is_cleaning_up,
    must_finish,
    would_clean_up,
)
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one, create_group, create_job
from cluster.machine.reducers.jobs.keys import unique_and_idempotency_keys
from cluster.machine.reducers.jobs.keys.dead_holders import awaits_repair, is_free
from cluster.machine.reducers.jobs.keys.debounced_options import replace_limit_keys
from cluster.machine.reducers.jobs.keys.in_order_and_debounce import (
    create_behind,
    is_debounced_whole,
    submit_in_order,
)
from cluster.machine.reducers.jobs.keys.request_runs import (
    are_requests_new,
    are_unique_keys_free,
    remember_new_requests,
)
from cluster.machine.reducers.jobs.keys.superseded_work import superseded_work
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    forms_in_use,
    stopping_predecessor,
)
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.reducers.jobs.storage.attempt_start import start_attempts
from cluster.machine.reducers.journals import steps_kept_on_retry
from cluster.machine.reducers.journals.idle_jobs import idle_tree
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import NO_JOBS, State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import (
    RUN_JOBS_MIN,
    CancelWithoutCleanUp,
    SingleJob,
    SubmitEach,
)
from cluster.machine.stored.jobs.rows import ON_CONFLICT_CANCEL_PREVIOUS, KeySet
from cluster.machine.stored.jobs.storage.rows import shared_number
from cluster.machine.stored.jobs.tables.keys import UniqueRecord
from cluster.machine.tables import Job, JobExtra
from quorate.wire.parsing.encoded_attributes import is_cache_key

CREATIONS_PER_YIELD = 200  # groups, or jobs with unique keys, between yields
SHARED_REQUESTS_MIN = 3  # For fewer requests, storing their keys together is no faster.
CANCELLATIONS_PER_YIELD = 500
ROWS_PER_YIELD = 1_000  # yield after a mixed group that is larger than this


@reduces(SubmitJobs)
def submit_jobs(state: State, command: SubmitJobs, effects: Effects) -> Result | Yielding[Result]:
    """Create jobs and return their ids. A known idempotency key returns the earlier result."""
    state.new_jobs, state.submitted = NO_JOBS, None
    if command.request_key:
        earlier_result = unique_and_idempotency_keys.find_prior_result(state, command)
        if earlier_result is not None:
            return earlier_result
    if len(command.groups) != 1 or command.groups[0].unique_keys is not None:
        return _submit_in_steps(state, command, effects)
    first_id = state.next_job_id
    group = command.groups[0]
    if not group.spec.contract:
        group = group_with_contract(state, group)
    create_group(state, group, effects)
    return _record_submission(state, command, first_id, None)


def _record_submission(
    state: State, command: SubmitJobs, first_id: int, ids: list[int] | None
) -> Result:
    state.new_jobs = range(first_id, state.next_job_id)
    result = state.submitted = Submitted(first_id, len(state.new_jobs), ids)
    state.option_takers = state.new_jobs if ids is None else _option_takers(state, command, result)
    if command.request_key:
        unique_and_idempotency_keys.remember_request(state, command, result)
    return result


def _option_takers(state: State, command: SubmitJobs, result: Submitted) -> Sequence[int]:
    """Return `State.option_takers`. A job has the options of the submission whose payload it has.
    Below level 18, only new jobs take options, from each submission of their key."""
    ids, new_ids = result.ids or [], state.new_jobs
    if result.are_all_new:
        return new_ids
    if state.level < LEVEL_18:
        return [job_id if job_id in new_ids else 0 for job_id in ids]
    position_of: dict[int, int] = {}
    start = 0
    for group in command.groups:
        overwrites = is_debounced_whole(state, group)
        for position in range(start, start + len(group.payloads)):
            job_id = ids[position]
            if overwrites or (job_id in new_ids and job_id not in position_of):
                position_of[job_id] = position
        start += len(group.payloads)
    return [job_id if position_of.get(job_id) == n else 0 for n, job_id in enumerate(ids)]


def _submit_in_steps(state: State, command: SubmitJobs, effects: Effects) -> Yielding[Result]:
    first_id = state.next_job_id
    ids: list[int] | None = None
    for count, given in enumerate(command.groups, 1):
        if count % CREATIONS_PER_YIELD == 0:
            yield
        group = given if given.spec.contract else group_with_contract(state, given)
        if group.unique_keys is None:
            created = create_group(state, group, effects)
            if len(created) > ROWS_PER_YIELD and isinstance(group, MixedGroup):
                yield
            if ids is not None:
                ids.extend(created)
        else:
            if ids is None:
                ids = list(range(first_id, state.next_job_id))
            yield from _create_unique(state, group, ids, effects)
    return _record_submission(state, command, first_id, ids)


@reduces(SubmitMixed)
def submit_mixed(state: State, command: SubmitMixed, effects: Effects) -> Result | Yielding[Result]:
    key, fingerprint, ttl_ms = command.request_key, command.fingerprint, command.request_ttl_ms
    return submit_jobs(state, SubmitJobs([*command.groups], key, fingerprint, ttl_ms), effects)


@reduces(SubmitEach)
def submit_each(state: State, command: SubmitEach, effects: Effects) -> Yielding[Result]:
    """Create the job of each request, and assign the new jobs in the order of the requests."""
    state.new_jobs, state.submitted = NO_JOBS, None
    for each in command.options:
        if not each.spec.contract and state.tables.applications.by_name:
            command = replace(
                command, options=[*map(partial(group_with_contract, state), command.options)]
            )
            break
    results: list[Submitted | Rejected] = []
    if len(command.jobs) < SHARED_REQUESTS_MIN:
        for place, job in zip(command.places, command.jobs, strict=True):
            results.append(_submit_single(state, command.options[place], job, effects))
    else:
        yield from _submit_runs(state, command, results, effects)
    return SubmittedEach(results, _assign_new(state, results, command.worker_ids, effects))


def _submit_runs(
    state: State, command: SubmitEach, results: list[Submitted | Rejected], effects: Effects
) -> Yielding[None]:
    """Append each request's result. Long runs with the same options may become one group."""
    end = 0
    may_have_run = len(command.places) >= RUN_JOBS_MIN
    runs = groupby(command.places) if may_have_run else ()
    for place, run in runs:
        start = end
        end += len([*run])
        if end - start >= RUN_JOBS_MIN:
            yield from _submit_up_to(state, command, start, results, effects)
            results += _submit_run(state, command.options[place], command.jobs[start:end], effects)
    yield from _submit_up_to(state, command, len(command.jobs), results, effects)


def _submit_up_to(
    state: State,
    command: SubmitEach,
    end: int,
    results: list[Submitted | Rejected],
    effects: Effects,
) -> Yielding[None]:
    """Submit the requests before position `end` that have no result yet, each with its own row."""
    options = command.options
    while (start := len(results)) < end:
        stop = min(end, start - start % CREATIONS_PER_YIELD + CREATIONS_PER_YIELD)
        jobs = command.jobs[start:stop]
        requests = zip(command.places[start:stop], jobs, strict=True)
        is_worth_sharing = len(jobs) >= SHARED_REQUESTS_MIN and state.uses_fast_paths
        if is_worth_sharing and are_requests_new(state, jobs):
            created = [_create_single(state, options[at], job, effects) for at, job in requests]
            remember_new_requests(state, jobs, created)
            results += created
        else:
            results += [_submit_single(state, options[at], job, effects) for at, job in requests]
        if not stop % CREATIONS_PER_YIELD:
            yield


def _submit_run(
    state: State, options: JobGroup, jobs: list[SingleJob], effects: Effects
) -> list[Submitted]:
    """Create the jobs of these requests as one group, so that they are stored and dispatched like a
    batch. Return [], and change nothing, unless all are new."""
    results = _create_run(state, options, jobs, effects) if are_requests_new(state, jobs) else []
    if results:
        remember_new_requests(state, jobs, results)
    return results


def _create_run(
    state: State, options: JobGroup, jobs: list[SingleJob], effects: Effects
) -> list[Submitted]:
    group = replace(options, payloads=[job.payload for job in jobs], unique_keys=None)
    if not (jobs[0].unique_key or [j for j in jobs if j.unique_key or j.keys or j.notes]):
        return [*map(Submitted, create_group(state, group, effects), repeat(1))]
    unique_keys = [job.unique_key for job in jobs]
    if not state.uses_fast_paths:
        return []
    if any(unique_keys) and not _may_create_together(state, group, unique_keys):
        return []
    if unique_keys[0]:
        ids = _create_with_free_keys(state, group, unique_keys, effects)
        results = [Submitted(job_id, 1, [job_id]) for job_id in ids]
    else:  # They get rows, because `ready_individually` must give what earlier releases gave.
        ids = [*create_group(state, group, effects, repeat(None))]
        results = [Submitted(job_id, 1) for job_id in ids]
    state.tables.job_keys.add_each(ids, [job.keys for job in jobs])
    notes = [job.notes for job in jobs]
    state.tables.job_notes.by_job.update(compress(zip(ids, notes, strict=True), notes))
    return results


def _may_create_together(state: State, group: JobGroup, keys: list[str]) -> bool:
    return (
        len(keys) >= RUN_JOBS_MIN
        and state.uses_fast_paths
        and type(group) is JobGroup
        and group.on_conflict not in IN_ORDER_POLICIES
        and are_unique_keys_free(state, group.spec.queue, keys)
    )


def _create_with_free_keys(
    state: State, group: JobGroup, keys: list[str], effects: Effects
) -> list[int]:
    extras = map(JobExtra, keys, repeat(shared_number(group.unique_ttl_ms)))
    ids = [*create_group(state, group, effects, extras)]
    state.tables.uniques.plain.update(zip(keys, map(UniqueRecord, ids, repeat(0)), strict=True))
    return ids


def _submit_single(
    state: State, options: JobGroup, job: SingleJob, effects: Effects
) -> Submitted | Rejected:
    if not job.request_key:
        return _create_single(state, options, job, effects)
    earlier_result = unique_and_idempotency_keys.find_prior_result(state, job)
    if earlier_result is not None:
        return earlier_result
    result = _create_single(state, options, job, effects)
    unique_and_idempotency_keys.remember_request(state, job, result)
    return result


def _create_single(state: State, options: JobGroup, job: SingleJob, effects: Effects) -> Submitted:
    tables, new_id = state.tables, state.next_job_id
    if key := job.unique_key:
        if tables.keys.limited:
            (key,) = forms_in_use(state, options.spec.queue, [key])
        holder_id = _create_one_unique(state, options, key, job.payload, effects)
        result = Submitted(new_id, state.next_job_id - new_id, [holder_id])
        if (
            not result.count
            and options.on_conflict == ON_CONFLICT_AFTER
            and state.level >= LEVEL_18
        ):
            replace_limit_keys(state, holder_id, KeySet(job.keys) if job.keys else None, effects)
            tables.job_notes.put(holder_id, job.notes)
    else:
        create_job(state, options, job.payload, effects)
        result = Submitted(new_id, 1)
    if job.keys and result.count:
        tables.job_keys.add(new_id, job.keys)
    if job.notes and result.count:
        tables.job_notes.by_job[new_id] = job.notes
    return result


def _assign_new(
    state: State, results: list[Submitted | Rejected], worker_ids: list[int], effects: Effects
) -> dict[int, list[int]]:
    """Start the jobs that these results have created. Return their ids by worker."""
    workers = state.tables.workers
    worker_of: dict[int, int] = {}
    assigned: dict[int, list[int]] = {}
    for result, worker_id in zip(results, worker_ids, strict=False):
        if type(result) is Submitted and result.count and not result.replayed:
            worker = workers.get(worker_id)
            if worker is not None and not worker.draining:
                worker_of[result.first] = worker_id
                assigned.setdefault(worker_id, []).append(result.first)
    if worker_of:
        for job_id in start_attempts(state, [*worker_of], [*worker_of.values()], effects):
            assigned[worker_of[job_id]].remove(job_id)
    return assigned


def _create_unique(
    state: State, group: JobGroup, ids: list[int], effects: Effects
) -> Yielding[None]:
    """Create jobs under their unique keys, and append their ids to `ids` (see `Submitted`)."""
    assert group.unique_keys is not None
    keys = group.unique_keys
    if state.tables.keys.limited:
        keys = forms_in_use(state, group.spec.queue, keys)
    for start in range(0, len(keys), CREATIONS_PER_YIELD):
        if start:
            yield
        part = keys[start : start + CREATIONS_PER_YIELD]
        payloads = group.payloads[start : start + CREATIONS_PER_YIELD]
        if _may_create_together(state, group, part):
            same = replace(group, payloads=payloads, unique_keys=None)
            ids += _create_with_free_keys(state, same, part, effects)
            continue
        for key, payload in zip(part, payloads, strict=True):
            ids.append(_create_one_unique(state, group, key, payload, effects))


def _create_one_unique(
    state: State, group: JobGroup, key: str, payload: bytes, effects: Effects
) -> int:
    # the API refuses dependencies with FOLLOWING
    is_linked = bool(getattr(group, "depends_on", ()))
    if key and group.on_conflict in IN_ORDER_POLICIES and not is_linked:
        return submit_in_order(state, group, key, payload, effects)
    unique_record = state.tables.uniques.get(key) if key else None
    cancels = group.on_conflict == ON_CONFLICT_CANCEL_PREVIOUS and state.level >= LEVEL_19
    if unique_record is not None and cancels:
        if new_id := _supersede(state, group, key, payload, unique_record.job_id, effects):
            return new_id
    elif unique_record is not None and not is_free(state, unique_record):
        job_id = _settle_conflict(state, group, key, payload, unique_record, effects)
        if job_id is not None:
            return job_id
    # A job with dependencies looks for a stopping attempt when they have completed.
    if not is_linked and (stopping_id := stopping_predecessor(state, key, state.next_job_id)):
        return create_behind(state, group, key, payload, stopping_id, effects)
    job = create_job(state, group, payload, effects)
    if key:
        ttl_ms = shared_number(group.unique_ttl_ms)
        if job.extra is None:
            job.extra = JobExtra(key, ttl_ms)
        else:
            job.extra.unique_key, job.extra.unique_ttl_ms = key, ttl_ms
        if unique_record is None:
            state.tables.uniques.add(key, UniqueRecord(job.id, 0))
        else:
            unique_and_idempotency_keys.acquire_unique(state, key, job.id)
    return job.id


def _settle_conflict(
    state: State, group: JobGroup, key: str, payload: bytes, record: UniqueRecord, effects: Effects
) -> int | None:
    """Apply the group's policy to a taken key. Return the id for `Submitted`, or None if the key
    has become free."""
    holder = state.tables.jobs.row(record.job_id)
    is_replacing = group.on_conflict == ON_CONFLICT_REPLACE
    if holder is not None and state.level >= LEVEL_18 and _is_being_cancelled(state, holder):
        return _follow(state, group, key, payload, holder.id, effects)
    if not is_replacing:
        if awaits_repair(state, record):
            return -record.job_id
        return 0 if group.on_conflict == ON_CONFLICT_REJECT else record.job_id
    if holder is None:
        return None
    if is_cache_key(key):  # Other callers share the job's result.
        return holder.id
    predecessor_id = state.tables.dependents.predecessor(holder.id)
    has_begun = holder.state == lifecycle.RUNNING or steps_kept_on_retry.has_begun(state, holder.id)
    is_linked = bool(getattr(group, "depends_on", ()))
    if has_begun or (predecessor_id and is_linked):
        if state.level < LEVEL_18:
            return holder.id
        return _follow(state, group, key, payload, holder.id, effects)
    cancel_one(state, holder, "replaced", effects)
    if not predecessor_id:
        return None
    is_strict = state.tables.dependents.get(holder.id).is_strict
    return create_behind(state, group, key, payload, predecessor_id, effects, is_strict=is_strict)


def _supersede(
    state: State, group: JobGroup, key: str, payload: bytes, holder_id: int, effects: Effects
) -> int:
    """Cancel the jobs of a key, and create a job that waits for what is left of their work. Return
    its id, or 0 if nothing is left to wait for."""
    tables = state.tables
    new_id = state.next_job_id
    chain = [holder_id]
    while (row := tables.dependents.of(chain[-1])) is not None and row.in_order:
        if row.superseded:
            chain += row.superseded
            break
        chain.append(row.open[0])
    work = superseded_work(tables, chain, new_id)
    if not work.awaited_id:
        return 0
    jobs = [job for job in map(tables.jobs.get, chain) if job is not None]
    # The API has checked that the submitter may use these queues.
    queues = [group.spec.queue, *(job.spec_row.spec.queue for job in jobs if job.id == holder_id)]
    job_ids = [
        job.id for job in jobs if job.spec_row.spec.queue in queues and _may_end(state, job, key)
    ]
    command = CancelJobs(job_ids, f"job {new_id}, which has the same key, has superseded it")
    cleaning_up = _cleaning_up(state, job_ids) | _calls_to_stop(state, job_ids)
    _cancel_rows(state, command, state.mutable_jobs(job_ids), cleaning_up, effects)
    if row is not None and row.superseded and row.first not in tables.jobs:
        tables.dependents.drop(row)  # The new job takes this wait over.
    create_behind(state, group, key, payload, work.awaited_id, effects)
    tables.dependents.put(replace(tables.dependents.get(new_id), superseded=work.job_ids))
    return new_id


def _may_end(state: State, job: Job, key: str) -> bool:
    """Return whether a job has this key, and is not ending yet. A second cancellation would cut its
    clean-up short."""
    if job.extra is None or job.extra.unique_key != key or job.extra.stop_by_ms:
        return False
    return not is_cleaning_up(state, job.id)


def _follow(
    state: State, group: JobGroup, key: str, payload: bytes, holder_id: int, effects: Effects
) -> int:
    """Queue a job behind a live holder. Refuse it if it has dependencies, because a job cannot wait
    for both."""
    if getattr(group, "depends_on", ()):
        return 0
    return create_behind(state, group, key, payload, holder_id, effects)


def _is_being_cancelled(state: State, job: Job) -> bool:
    """Return whether a cancelled job is still live, because it cleans up or is yet to report. A job
    that its caller has abandoned does not count, because the next caller takes it over."""
    function = state.tables.functions.find(job.id)
    if function is not None and (record := function.cancellation()) is not None:
        return not (record.event or record.event_number)  # Otherwise it is about to fail.
    if job.extra is None or not job.extra.stop_by_ms:
        return False
    return not any(
        row.calls[job.id].is_abandoned for row in state.tables.callers.callers_of(job.id)
    )


def _running_ids(rows: Iterable[Job | None]) -> set[int]:
    return {row.id for row in rows if row is not None and row.state == lifecycle.RUNNING}


def _cleaning_up(state: State, job_ids: list[int]) -> set[int]:
    """Return the jobs among these whose functions run clean-up steps when they are cancelled."""
    functions = state.tables.functions.by_job
    return (
        {i for i in job_ids if i in functions and would_clean_up(state, i)} if functions else set()
    )


def _is_working_call(state: State, job_id: int) -> bool:
    """Return whether this job is a call that must finish, and does more than wait."""
    if not must_finish(state, job_id):
        return False
    return state.level < LEVEL_19 or not idle_tree(state, job_id, state.now_ms)


def _calls_to_stop(state: State, job_ids: list[int]) -> set[int]:
    """Return the calls among these jobs that may still complete and then need compensation."""
    return (
        {i for i in job_ids if cancel_awaits_report(state, i) or _is_working_call(state, i)}
        if len(state.tables.callers)
        else set()
    )


@reduces(CancelJobs)
def cancel_jobs(state: State, command: CancelJobs, effects: Effects) -> Yielding[Result]:
    codes = list[int]()
    undo_log = state.tables.undo_log
    undo_log.current_entry_id = command.undo_id
    for start in range(0, len(command.job_ids), CANCELLATIONS_PER_YIELD):
        if start:
            yield
        chunk = command.job_ids[start : start + CANCELLATIONS_PER_YIELD]
        codes += yield from _cancel(state, replace(command, job_ids=chunk), effects)
    return PerJobCodes(codes)


@reduces(CancelWithoutCleanUp)
def cancel_without_clean_up(
    state: State, command: CancelWithoutCleanUp, effects: Effects
) -> Yielding[Result]:
    return cancel_jobs(state, command, effects)


@bulk_fast_paths.cancel.with_fallback_in_steps
def _cancel(state: State, command: CancelJobs, effects: Effects) -> Yielding[list[int]]:
    """Record jobs in the undo log and cancel them. Return a result code for each job."""
    ids = command.job_ids
    jobs = state.mutable_jobs(ids)
    cleaning_up = set[int]()
    if not isinstance(command, CancelWithoutCleanUp):
        cleaning_up = _cleaning_up(state, ids) | _calls_to_stop(state, ids)
    if command.undo_id:  # A cancellation that runs clean-up steps cannot be undone.
        running_ids = _running_ids(jobs) if command.only_pending else ()
        live = {job.id: job for job in jobs if job is not None and job.id not in running_ids}
        yield from record_live(state, [live[i] for i in live if i not in cleaning_up])
    return _cancel_rows(state, command, jobs, cleaning_up, effects)


@bulk_fast_paths.cancel_rows.with_fallback
def _cancel_rows(
    state: State, command: CancelJobs, jobs: list[Job | None], cleaning: set[int], effects: Effects
) -> list[int]:
    """Cancel the command's jobs. Those in `cleaning` must first clean up or report."""
    codes, calls = list[int](), _calls_to_stop(state, sorted(cleaning))
    running_ids = _running_ids(jobs) if command.only_pending else ()
    for job_id, job in zip(command.job_ids, jobs, strict=True):
        if job is None or lifecycle.is_finished(job.state):
            was_created = 0 < job_id < state.next_job_id
            codes.append(int(Rejected.FINISHED if was_created else Rejected.UNKNOWN_JOB))
            continue
        if job_id in running_ids:
            codes.append(int(Rejected.NOT_READY))
            continue
        if job_id in calls and _is_working_call(state, job_id):
            codes.append(int(Rejected.MUST_FINISH))
            continue
        if job_id in calls and not would_clean_up(state, job_id):
            ask_to_stop(state, job, effects)
        elif job_id not in cleaning or not begin_clean_up(state, job, command.reason, effects):
            cancel_one(state, job, command.reason, effects)
        codes.append(0)
    return codes
