"""Finds the jobs of an application that its code can no longer run."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.live_versions import has_workers
from cluster.actors.applications.unfit_arguments import refusing_versions
from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.applications.standing import current_versions
from cluster.machine.applications.tables import Outline, Version, application_of
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State
from cluster.machine.workers.capability_labels import VERSION_PREFIX
from cluster.machine.workers.job_requirements import RequirementChecker, Wants, release_of
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.workers import BUILT_IN_TASKS

ANY_QUEUE = "*"
JOBS_PER_STEP = 200
DIFFERS = "their schedule or workflow differs from the code of the live workers"
STOPPED = "their saved steps do not match the code of the live workers"
UNFIT = "their arguments do not fit the code of the live workers"
NO_RELEASE = "they require a release that has no worker"

Lane = tuple[str, str]  # a queue and a task


class Footprint:
    """The tasks and queues that any stored version of an application has."""

    def __init__(self, state: State, application: str, *others: Outline) -> None:
        self._state, self._application = state, application
        versions = state.tables.versions.of(application)
        outlines = [*others, *(each.outline for each in versions)]
        self.tasks = {task for each in outlines for task in each.tasks}
        self.queues = {queue for each in outlines for queue in each.queues}
        self.queues.update(queue for each in versions for queue in each.served)

    def has(self, queue: str, task: str) -> bool:
        is_known = task in self.tasks or task in BUILT_IN_TASKS
        return is_known and (queue in self.queues or ANY_QUEUE in self.queues)

    def problem(
        self, outline: Outline, served: Iterable[str], queue: str, task: str, is_bound: bool = False
    ) -> str:
        """Return why a version, whose workers serve `served`, cannot run the application's jobs of
        a task in a queue. Return "" if it can, or if another program does. `is_bound` is for the
        jobs of its schedules, rules and workflows, which no other application may run."""
        queues, name = {*outline.queues, *served}, queue.removeprefix(self._prefix)
        if task not in outline.tasks and task not in BUILT_IN_TASKS:
            problem = f"the code has no task {task}"
        elif queue not in queues and ANY_QUEUE not in queues:
            problem = f"the code no longer uses the queue {name}"
        else:
            return ""
        if not self.has(queue, task):
            return ""
        return (
            "" if self._is_run_by_others(queue, task, is_bound and task in self.tasks) else problem
        )

    @property
    def _prefix(self) -> str:
        return f"{tenant}." if (tenant := prefix_owner(self._application)) else ""

    def _is_run_by_others(self, queue: str, task: str, is_bound: bool) -> bool:
        tables = self._state.tables
        for row in () if is_bound else tables.applications.rows():
            current = tables.versions.find(row.current)
            if current is None or row.name == self._application:
                continue
            if task in current.outline.tasks and queue in (
                *current.outline.queues,
                *current.served,
            ):
                return True
        return any(
            task in spec.tasks and (queue in spec.queues or ANY_QUEUE in spec.queues)
            for spec in (row.spec for row in tables.workers.values() if not row.draining)
            if application_of(spec.labels.get(VERSION_LABEL, "")) != self._application
            if not (is_bound and VERSION_LABEL in spec.labels)
        )


class Stranded(NamedTuple):
    queue: str
    task: str
    jobs: int
    problem: str

    @property
    def text(self) -> str:
        count = "1 job" if self.jobs == 1 else f"{self.jobs:,} jobs"
        return f"no live version can run {count} of task {self.task}: {self.problem}"


# A search yields None between its steps. The state may change at every yield.
Search = Iterator[Stranded | None]


def jobs_by_lane(state: State) -> Counter[Lane]:
    counts = Counter[Lane]()
    for row in state.tables.specs.values():
        counts[row.lane] += row.jobs
    return counts


def stranded_jobs(
    state: State, ready: ReadyQueues, fit: CodeFit, *applications: str
) -> Yielding[list[Stranded]]:
    """Return the applications' work that no live version can run. While an application has no
    workers at all, nothing is known about its next version, and nothing is stranded."""
    found = list[Stranded]()
    for application in applications:
        known = set(found)  # Two applications may report the same jobs.
        for each in _search(state, ready, fit, application):
            if each is not None and each not in known:
                found.append(each)
            yield
        yield
    return found


def _search(state: State, ready: ReadyQueues, fit: CodeFit, application: str) -> Search:
    versions = [
        *filter(None, map(state.tables.versions.find, current_versions(state, application)))
    ]
    if not versions or not has_workers(state, application):
        return
    footprint = Footprint(state, application)
    yield from _without_code(state, footprint, versions)
    yield from _withheld(state, ready, fit, footprint, versions[0])
    yield from _without_admitted_worker(state, footprint)
    yield from _without_release(state, footprint)


def _without_code(state: State, footprint: Footprint, versions: list[Version]) -> Search:
    """Yield the jobs whose task or queue none of the current versions has."""
    tables, outline = state.tables, versions[0].outline
    old_queues = map(tables.queues.get, footprint.queues - {*outline.queues, *versions[0].served})
    has_old_tasks = not tables.task_names.keys().isdisjoint(footprint.tasks - outline.tasks.keys())
    if not has_old_tasks and not any(queue is not None and queue.specs for queue in old_queues):
        return
    for lane, jobs in jobs_by_lane(state).items():
        if not jobs or not footprint.has(*lane) or tables.workers.active.offers(*lane):
            continue
        problems = [footprint.problem(each.outline, each.served, *lane) for each in versions]
        if all(problems):
            yield Stranded(*lane, jobs, problems[0])


def _without_admitted_worker(state: State, footprint: Footprint) -> Search:
    """Yield the jobs that only retired or undeployed workers offer, and may not take."""
    workers = state.tables.workers.active
    workers.follow_deploys(state)
    if not workers.restrictions:
        return
    choosing: Counter[Lane] | None = None
    requirements = [each for each in state.tables.job_keys.all_wants() if not _chooses_code(each)]
    for lane, jobs in jobs_by_lane(state).items():
        if not jobs or not footprint.has(*lane) or not workers.offers(*lane):
            continue
        if problem := RequirementChecker(state, *lane).find(Wants())[0]:
            if choosing is None:
                choosing = yield from _jobs_with(state, _chooses_code)
            others = jobs - choosing[lane]
            if others > 0:
                yield Stranded(*lane, others, problem)
        else:
            yield from _with_requirements_of_old_workers(state, lane, requirements)


def _with_requirements_of_old_workers(
    state: State, lane: Lane, requirements: Iterable[Wants]
) -> Search:
    """Yield the jobs whose labels or resources only retired or undeployed workers have."""
    workers = state.tables.workers.active
    serving = workers.serving(*lane)
    by_problem = defaultdict[str, set[Wants]](set)
    for wants in requirements:
        if suitable := workers.suitable(wants, serving):
            admitted, problem = workers.admitted(lane, wants, suitable)
            if not admitted:
                by_problem[problem].add(wants)
    for problem, unmet in sorted(by_problem.items()):
        counts = yield from _jobs_with(state, unmet.__contains__)
        if jobs := counts[lane]:
            yield Stranded(*lane, jobs, problem)


def _chooses_code(wants: Wants) -> bool:
    avoids_version = any(label.startswith(VERSION_PREFIX) for label, _ in wants.avoids)
    return avoids_version or bool(release_of(wants))


def _without_release(state: State, footprint: Footprint) -> Search:
    """Yield the jobs that require a release without a worker, even if they are not due yet."""
    live = {"", *state.tables.workers.labels.values(RELEASE_LABEL)}
    counts = yield from _jobs_with(state, lambda wants: release_of(wants) not in live)
    for lane, jobs in counts.items():
        if footprint.has(*lane):
            yield Stranded(*lane, jobs, NO_RELEASE)


def _jobs_with(state: State, matches: Callable[[Wants], bool]) -> Yielding[Counter[Lane]]:
    """Count the unfinished jobs whose requirements match."""
    table = state.tables.job_keys
    if not (matching := {*filter(matches, table.all_wants())}):
        return Counter()
    counts = Counter[Lane]()
    ids = [*table.jobs]
    for start in range(0, len(ids), JOBS_PER_STEP):
        part = [i for i in ids[start : start + JOBS_PER_STEP] if table.wants(i) in matching]
        counts.update(job.spec_row.lane for job in filter(None, map(state.tables.jobs.find, part)))
        yield
    return counts


def _withheld(
    state: State, ready: ReadyQueues, fit: CodeFit, footprint: Footprint, current: Version
) -> Search:
    """Yield the jobs that avoid every live version."""
    tables, application, outline = state.tables, current.application, current.outline
    for withheld, wants in withheld_lanes(ready):
        is_unmet = RequirementChecker(state, *withheld.key).find(wants)[0]
        if not is_unmet or not footprint.has(*withheld.key):
            continue
        ids = [*ready_job_ids(withheld)]
        if stopped := len(tables.functions.declarations.diverged.intersection(ids)):
            yield Stranded(*withheld.key, stopped, STOPPED)
        others = (each for each in ids if each not in tables.functions.declarations.diverged)
        jobs = 0
        unfit = 0
        for job in filter(None, map(tables.jobs.get, others)):
            if application in map(application_of, refusing_versions(state, job)):
                unfit += 1
            else:
                jobs += fit.is_bound_to(application, job)
            yield None
        if unfit:
            yield Stranded(*withheld.key, unfit, UNFIT)
        if not jobs:
            continue
        problem = footprint.problem(outline, current.served, *withheld.key, is_bound=True)
        if not problem:
            yield Stranded(*withheld.key, jobs, DIFFERS)
        elif tables.workers.active.offers(*withheld.key) or not footprint.problem(
            outline, current.served, *withheld.key
        ):  # Otherwise, they were counted above.
            yield Stranded(*withheld.key, jobs, problem)


def withheld_lanes(ready: ReadyQueues) -> list[tuple[KeyedLane, Wants]]:
    """Return the lanes of the jobs that avoid some version, with their requirements."""
    return [
        (lane, lane.wants)
        for lane in (ready.all_placed() if ready.has_placed else ())
        if lane.wants is not None and not lane.is_empty
        if any(label.startswith(VERSION_PREFIX) for label, _ in lane.wants.avoids)
    ]


def ready_job_ids(lane: KeyedLane) -> Iterator[int]:
    for line in lane.lines():
        for _, entries in line.levels:
            for entry in entries:
                if entry.state == lifecycle.READY:
                    yield from entry.ids()
