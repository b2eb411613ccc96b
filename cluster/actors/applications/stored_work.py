"""Walks the unfinished work that needs an application's code, now or later."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from enum import Enum, auto
from typing import NamedTuple

from cluster.actors.applications.recent_calls import Call, call_of
from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.reducers.workflows.step_contracts import spec_of_step
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import Callback
from cluster.machine.stored.workers.capability_labels import VERSION_PREFIX
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.tables import Job

JOBS_PER_STEP = 200
NO_CALL = Call(("", ""), "", None)

Lane = tuple[str, str]  # a queue and a task


class Kind(Enum):
    """Every unfinished job is in one group of `JOBS`. The next three kinds repeat single jobs."""

    JOBS = auto()  # the `jobs` that make the same call
    JOB = auto()  # a `job` of one of the lanes that the report has asked for
    WITHHELD = auto()  # a ready `job` that avoids some version
    FUNCTION = auto()  # the `job` of a durable function that sleeps, or whose replay has stopped
    RUN = auto()  # the graph of a `run`; its steps, undos and follow-ups come right after it
    STEP = auto()  # the unfinished step of a `run` with this `step_index`
    UNDO = auto()  # the `callback` that would undo such a step
    FOLLOW_UP = auto()  # a `callback` of such a step, or of those `job_ids` that are unfinished
    NEW_JOB = auto()  # what a caller, schedule, rule or webhook may submit; it is not stored


class Work(NamedTuple):
    """`is_bound` says that no other application may run the work."""

    kind: Kind
    call: Call = NO_CALL
    jobs: int = 1
    job: Job | None = None
    run: Workflow | None = None
    step_index: int = 0
    callback: Callback | None = None
    job_ids: range = range(0)
    is_bound: bool = False


# A walk yields None where it only offers a pause. The state may change at every yield.
Walk = Iterator[Work | None]


def stored_work(
    state: State,
    ready: ReadyQueues,
    *kinds: Kind,
    matters: Callable[[Wants], bool] = lambda wants: True,
    is_wanted: Callable[[Lane, Wants], bool] = lambda lane, wants: True,
    lanes: Collection[Lane] = (),
    workflows: Collection[str] | None = None,
) -> Walk:
    """Yield the work of these kinds, or of all kinds. `STEP` adds the steps, undos and follow-ups
    to each `RUN`.

    Args:
        matters: Selects the requirements that groups of `JOBS` show. Finding them takes a pass over
            single jobs.
        is_wanted: Selects the `WITHHELD` jobs.
        lanes: Selects each `JOB`. The caller may remove a lane during the walk.
        workflows: Selects each `RUN` by its name.
    """
    walks = {
        Kind.JOBS: _job_groups(state, matters),
        Kind.JOB: _jobs_of_lanes(state, lanes),
        Kind.WITHHELD: _withheld_jobs(state, ready, is_wanted),
        Kind.FUNCTION: _functions(state),
        Kind.RUN: _runs(state, workflows, with_parts=not kinds or Kind.STEP in kinds),
        Kind.FOLLOW_UP: _follow_ups_of_jobs(state),
    }
    for kind in kinds or walks:
        if kind is not Kind.STEP:
            yield from walks[kind]


def jobs_by_lane(state: State) -> Counter[Lane]:
    counts = Counter[Lane]()
    for row in state.tables.specs.values():
        counts[row.lane] += row.jobs
    return counts


def _job_groups(state: State, matters: Callable[[Wants], bool]) -> Walk:
    table = state.tables.job_keys
    totals = Counter[tuple[Lane, str]]()
    for row in state.tables.specs.values():
        totals[row.lane, row.spec.contract] += row.jobs
    groups = Counter[Call]()
    requirements = {*filter(matters, table.all_wants())}
    ids = [*table.jobs] if requirements else []
    for start in range(0, len(ids), JOBS_PER_STEP):
        for job_id in ids[start : start + JOBS_PER_STEP]:
            wants = table.wants(job_id)
            if wants in requirements and (job := state.tables.jobs.find(job_id)) is not None:
                call = call_of(job.spec_row.spec, wants)
                groups[call] += 1
                totals[call.lane, call.contract] -= 1
        yield None
    groups.update({Call(lane, contract, None): jobs for (lane, contract), jobs in totals.items()})
    for call, jobs in (+groups).items():
        yield Work(Kind.JOBS, call, jobs)


def _jobs_of_lanes(state: State, lanes: Collection[Lane]) -> Walk:
    if not lanes:
        return
    for entry in [*state.tables.jobs.entries()]:
        lane = entry.spec_row.lane
        if lane in lanes:
            for job in filter(None, map(state.tables.jobs.get, [*entry.ids()])):
                if lane not in lanes:
                    break
                if job.spec_row.lane == lane:  # It may have been moved during a pause.
                    yield Work(Kind.JOB, call_of(job.spec_row.spec), job=job)
        yield None


def _withheld_jobs(
    state: State, ready: ReadyQueues, is_wanted: Callable[[Lane, Wants], bool]
) -> Walk:
    for lane, wants in withheld_lanes(ready):
        if not is_wanted(lane.key, wants):
            continue
        for job in filter(None, map(state.tables.jobs.get, [*ready_job_ids(lane)])):
            yield Work(Kind.WITHHELD, call_of(job.spec_row.spec, wants), job=job)


def _functions(state: State) -> Walk:
    functions = state.tables.functions
    for job in filter(None, map(state.tables.jobs.get, [*functions.by_job])):
        if functions.is_suspended(job.id, job.attempt) or job.id in functions.declarations.diverged:
            yield Work(Kind.FUNCTION, call_of(job.spec_row.spec), job=job)
        else:
            yield None


def _runs(state: State, workflows: Collection[str] | None, *, with_parts: bool) -> Walk:
    runs = state.tables.workflows.by_id
    unfinished = [each for each in runs.values() if not each.ended_ms]
    if workflows is not None:
        unfinished = [each for each in unfinished if each.name in workflows]
    for run in unfinished:
        if run.id not in runs:
            continue
        if not with_parts:
            yield Work(Kind.RUN, run=run)
            continue
        plans = run.plans
        for work in _parts_of_run(state, run):
            yield work
            if run.plans is not plans:  # It has taken another graph during a pause.
                break


def _parts_of_run(state: State, run: Workflow) -> Iterator[Work]:
    yield Work(Kind.RUN, run=run)
    for index, (plan, step) in enumerate(zip(run.plans, run.steps, strict=True)):
        yield from _callbacks(Work(Kind.UNDO, run=run, step_index=index), plan.undo)
        if plan.has_job and not step.is_over:
            yield Work(
                Kind.STEP, call_of(spec_of_step(state, run, plan)), run=run, step_index=index
            )
            follow_up = Work(Kind.FOLLOW_UP, run=run, step_index=index)
            yield from _callbacks(follow_up, plan.on_success, plan.on_failure)


def _follow_ups_of_jobs(state: State) -> Walk:
    for row in [*state.tables.callbacks.rows()]:
        follow_up = Work(Kind.FOLLOW_UP, job_ids=range(row.first, row.first + row.count))
        yield from _callbacks(follow_up, row.on_success, row.on_failure)


def _callbacks(work: Work, *callbacks: Callback | None) -> Iterator[Work]:
    for each in filter(None, callbacks):
        keys = None if each.needs is None else each.needs.keys
        call = call_of(each.spec, None if keys is None else keys.wants)
        yield work._replace(call=call, callback=each)
        yield from _callbacks(work, each.on_success, each.on_failure)


def avoids_a_version(wants: Wants) -> bool:
    return any(label.startswith(VERSION_PREFIX) for label, _ in wants.avoids)


def withheld_lanes(ready: ReadyQueues) -> list[tuple[KeyedLane, Wants]]:
    """Return the lanes of the jobs that avoid some version, with their requirements."""
    if not ready.has_placed:
        return []
    return [
        (lane, lane.wants)
        for lane in ready.all_placed()
        if lane.wants is not None and not lane.is_empty
        if avoids_a_version(lane.wants)
    ]


def ready_job_ids(lane: KeyedLane) -> Iterator[int]:
    for line in lane.lines():
        for _, entries in line.levels:
            for entry in entries:
                if entry.state == lifecycle.READY:
                    yield from entry.ids()
