"""Finds the jobs of an application that its code can no longer run."""

from collections import Counter
from typing import NamedTuple

from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.fit_verdicts import Answer, Judge
from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.live_versions import has_workers
from cluster.actors.applications.stored_work import (
    Kind,
    Lane,
    Work,
    avoids_a_version,
    jobs_by_lane,
    stored_work,
)
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.workers.requirement_checker import RequirementChecker
from cluster.machine.state import State
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.jobs.requirements import Wants, release_of
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

DIFFERS = "their schedule or workflow differs from the code of the live workers"
STOPPED = "their replay stops on the code of the live workers"
UNFIT = "their arguments are incompatible with the code of the live workers"
NO_RELEASE = "they require a release that has no worker"


class Stranded(NamedTuple):
    queue: str
    task: str
    jobs: int
    problem: str

    @property
    def text(self) -> str:
        count = "1 job" if self.jobs == 1 else f"{self.jobs:,} jobs"
        return f"no live version can run {count} of task {self.task}: {self.problem}"


def stranded_jobs(
    state: State, ready: ReadyQueues, fit: CodeFit, *applications: str
) -> Yielding[list[Stranded]]:
    """Return the applications' work that no live version can run. While an application has no
    workers at all, nothing is known about its next version, and nothing is stranded."""
    found = list[Stranded]()
    for application in applications:
        if current_versions(state, application) and has_workers(state, application):
            known = set(found)  # Two applications may report the same jobs.
            stranded = yield from _Search(state, fit, application).run(ready)
            found += [each for each in stranded if each not in known]
        yield
    return found


class _Search:
    def __init__(self, state: State, fit: CodeFit, application: str) -> None:
        tables = state.tables
        self._state = state
        self._fit = fit
        self._application = application
        self._footprint = Footprint(state, application)
        self._judge = Judge(state, fit, self._footprint)
        self._versions = tables.versions.of(application)
        current = map(tables.versions.find, current_versions(state, application))
        self._current = [*filter(None, current)]
        self._live_releases = {"", *tables.workers.labels.values(RELEASE_LABEL)}
        self._workers = tables.workers.active
        self._workers.follow_deploys(state)
        lanes = jobs_by_lane(state) if self._workers.restrictions else ()
        self._restricted_lanes = [lane for lane in lanes if self._footprint.has(*lane)]
        self._unmet: dict[tuple[Lane, Wants], str] = {}

    def run(self, ready: ReadyQueues) -> Yielding[list[Stranded]]:
        kinds = [Kind.JOBS, Kind.WITHHELD] if self._may_strand_groups() else [Kind.WITHHELD]
        counts = Counter[tuple[Lane, str]]()
        walk = stored_work(
            self._state, ready, *kinds, matters=self._matters, is_wanted=self._has_no_worker
        )
        for work in walk:
            if work is not None and self._footprint.has(*work.call.lane):
                counts[work.call.lane, self._problem(work)] += work.jobs
            yield
        return [Stranded(*lane, jobs, text) for (lane, text), jobs in counts.items() if text]

    def _may_strand_groups(self) -> bool:
        """The search runs every few seconds, so a settled application must cost no walk."""
        tables = self._state.tables
        if self._restricted_lanes or any(map(self._matters, tables.job_keys.all_wants())):
            return True
        for current in self._current[:1]:
            old_tasks = self._footprint.tasks - current.outline.tasks.keys()
            old_queues = self._footprint.queues - {*current.outline.queues, *current.served}
            queues = filter(None, map(tables.queues.get, old_queues))
            if tables.task_names.keys() & old_tasks or any(each.specs for each in queues):
                return True
        return False

    def _matters(self, wants: Wants) -> bool:
        return release_of(wants) not in self._live_releases or any(
            self._admission_problem(lane, wants) != self._admission_problem(lane, Wants())
            for lane in self._restricted_lanes
        )

    def _has_no_worker(self, lane: Lane, wants: Wants) -> bool:
        return self._footprint.has(*lane) and bool(self._unmet_requirement(lane, wants))

    def _problem(self, work: Work) -> str:
        lane = work.call.lane
        wants = work.call.wants or Wants()
        group_problem = ""
        if not self._workers.offers(*lane):
            group_problem = self._judge.verdict(self._current, work).problem
        if not group_problem and release_of(wants) not in self._live_releases:
            group_problem = NO_RELEASE
        if work.job is None:
            return group_problem or self._admission_problem(lane, wants)
        if group_problem:
            return ""  # The job is counted with its group.
        answer = self._judge.verdict(self._versions, work).answer
        if answer in (Answer.STOPPED, Answer.REFUSED):
            return STOPPED if answer is Answer.STOPPED else UNFIT
        if not self._fit.is_bound_to(self._application, work.job):
            return ""
        return self._judge.verdict(self._current, work._replace(is_bound=True)).problem or DIFFERS

    def _admission_problem(self, lane: Lane, wants: Wants) -> str:
        """Return why only retired or undeployed workers could take a job that chooses no code."""
        workers = self._workers
        if not workers.restrictions or not workers.offers(*lane):
            return ""
        if avoids_a_version(wants) or release_of(wants):
            return ""
        if problem := self._unmet_requirement(lane, Wants()):
            return problem
        is_offered = workers.suitable(wants, workers.serving(*lane))
        return self._unmet_requirement(lane, wants) if is_offered else ""

    def _unmet_requirement(self, lane: Lane, wants: Wants) -> str:
        if (lane, wants) not in self._unmet:
            self._unmet[lane, wants] = RequirementChecker(self._state, *lane).find(wants)[0]
        return self._unmet[lane, wants]
