"""Names the stored work that is known not to fit any worker of the release that was just promoted.

The plan judges code, and runs before the rollout. This report asks the same judge about the pools
that really run, and also sees the work that has begun since the plan.

The report has up to 200 entries, with the ids of the plan's findings. Work that the previous
release could not run either, or whose finding is accepted, is listed but does not change the exit
code. A canary that had workers counts as a previous release. Jobs in a queue that is accepted with
`unserved:QUEUE` are not listed.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.fit_verdicts import Answer, Judge
from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.stored_work import Kind, Lane, Work, stored_work
from cluster.actors.applications.stranded_work import STOPPED, UNFIT
from cluster.actors.node_parts import NodeParts
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.schedules.following_runs import has_progress
from cluster.machine.reducers.schedules.run_outcome_tracking import overlapping_runs
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.workflows.rows import Workflow
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.tenant_name_prefixes import without_tenant
from quorate.wire.applications import FindingView

IDS_SHOWN_MAX = 5
FINDINGS_MAX = 200
WAITING_POLICIES = ("skip", "buffer_one", "buffer_all")  # A run holds back the later ones.
# For each answer that proves a misfit, the kind of the plan's finding about such a job.
FINDING_KINDS = {
    Answer.NO_CODE: "jobs",
    Answer.OTHER_RELEASE: "release",
    Answer.REFUSED: "arguments",
    Answer.STOPPED: "function",
}


class _Group(NamedTuple):
    is_old_harm: bool
    finding: str
    noun: str
    problem: str

    def severity(self, accepted: Collection[str]) -> str:
        return "info" if self.is_old_harm or self.finding in accepted else "error"


@dataclass
class _Members:
    count: int = 0
    first_ids: list[int] = field(default_factory=list)


def unfit_work(
    node: NodeParts, name: str, pools: list[Version], accepted: Collection[str]
) -> Yielding[list[FindingView]]:
    """Returns the errors first. Call it after stored work has followed the new definitions."""
    state = node.raft.state
    row = state.tables.applications.find(name)
    current = None if row is None else state.tables.versions.find(row.current)
    if row is None or current is None:
        return []
    prefix = prefix_for_tenant(prefix_owner(name))
    unserved = (each.removeprefix("unserved:") for each in accepted if each.startswith("unserved:"))
    idle_queues = [prefix + each for each in unserved]
    serving = [_as_served(state, each, idle_queues) for each in pools]
    report = _Report(node, current, serving, _previous_releases(state, row, current))
    yield from report.run()
    return report.findings(accepted)


def _as_served(state: State, pool: Version, idle_queues: list[str]) -> Version:
    """A pool's code may name queues that only the workers of other pools serve."""
    workers = state.tables.workers
    served = {queue for each in active_workers(state, pool) for queue in workers[each].spec.queues}
    return replace(pool, outline=replace(pool.outline, queues=()), served=(*served, *idle_queues))


def _previous_releases(state: State, row: Application, current: Version) -> list[list[Version]]:
    """Returns the release that was current before, and the canaries that have run beside it. The
    result is the same when a promotion is repeated."""
    deployed = (each.release or each.version_id for each in reversed(row.deploys))
    previous = next((each for each in deployed if each != current.release_name), "")
    names = [each.name for each in row.releases]
    first = names.index(previous) + 1 if previous in names else 0
    overtaken = row.releases[first : names.index(current.release_name)]
    versions = state.tables.versions.of(row.name)
    has_run = state.tables[WorkerVersions].last_worker_id
    releases = []
    for name in (previous, *(each.name for each in overtaken if each.state == "earlier")):
        own = [each for each in versions if each.release_name == name]
        pools = [each for each in own if has_run(each.name)]
        releases.append(pools or (own if name == previous else []))
    return [*filter(None, releases)]


class _Report:
    def __init__(
        self,
        node: NodeParts,
        current: Version,
        pools: list[Version],
        previous: list[list[Version]],
    ) -> None:
        self._node = node
        self._state = node.raft.state
        self._current = current
        self._pools = pools
        self._previous = previous
        self._fit = CodeFit(lambda: self._state, node.data_keys, as_current=True)
        footprint = Footprint(self._state, current.application)
        self._judge = Judge(self._state, self._fit, footprint)
        self._groups: dict[_Group, _Members] = {}
        self._reported: dict[int, _Group] = {}  # by job or run

    def run(self) -> Yielding[None]:
        state, ready = self._state, self._node.ready
        lanes = set[Lane]()
        for work in stored_work(state, ready, Kind.JOBS, matters=lambda e: bool(release_of(e))):
            if work is not None and self._misfit(self._pools, work._replace(is_bound=True)):
                lanes.add(work.call.lane)
            yield
        kinds = Kind.RUN, Kind.STEP, Kind.JOB, Kind.WITHHELD, Kind.FUNCTION, Kind.FOLLOW_UP
        for work in stored_work(state, ready, *kinds, lanes=lanes):
            if work is None or work.kind is Kind.RUN:
                pass
            elif work.run is not None:
                self._check_part_of_run(work, work.run)
            elif work.job is not None:
                self._check_job(work)
            else:
                yield from self._check_follow_up(work)
            yield

    # -- verdicts ----------------------------------------------------------------------------------

    def _misfit(self, release: list[Version], work: Work) -> Answer | None:
        """Returns why a release is known not to fit. Work of other programs is no misfit."""
        if not PRINCIPAL.get().sees(work.call.lane[0]):
            return None
        verdict = self._judge.verdict(release, work)
        is_foreign = verdict.answer is Answer.NO_CODE and not verdict.problem
        return verdict.answer if verdict.answer in FINDING_KINDS and not is_foreign else None

    def _problem(self, release: list[Version], work: Work) -> str:
        queue, task = work.call.lane
        match self._misfit(release, work):
            case Answer.NO_CODE:
                return f"no worker of this release runs {task} in the queue {without_tenant(queue)}"
            case Answer.OTHER_RELEASE:
                return f"they need a worker of release {release_of(work.call.wants)}"
            case Answer.REFUSED:
                return UNFIT
            case Answer.STOPPED:
                return STOPPED
        if work.kind is not Kind.STEP or not work.is_bound:
            return ""
        able = [each for each in release if each.has_lane(queue, task)] or release
        run = Work(Kind.RUN, run=work.run)
        problems = [self._judge.verdict([each], run).problem for each in able]
        return problems[0] if all(problems) else ""

    # -- kinds of work -----------------------------------------------------------------------------

    def _check_part_of_run(self, work: Work, flow: Workflow) -> None:
        plan = flow.plans[work.step_index]
        if not PRINCIPAL.get().sees(plan.spec.queue):
            return
        if work.kind is Kind.STEP:
            wants = plan.needs.keys.wants if plan.needs and plan.needs.keys else None
            is_own = self._current.application in self._fit.owners_of(flow)
            work = work._replace(call=work.call._replace(wants=wants), is_bound=is_own)
        if problem := self._problem(self._pools, work):
            if work.kind is Kind.UNDO:
                problem = f"step {plan.id} could not be undone: {problem}"
            self._note(work, flow.id, f"run:{flow.name}", "run", problem)

    def _check_job(self, work: Work) -> None:
        job = work.job
        assert job is not None
        tables = self._state.tables
        if job.id in tables.outdated_runs.by_id and not has_progress(self._state, job.id):
            return  # It follows its schedule if its worker hands it back.
        work = work._replace(
            call=work.call._replace(wants=tables.job_keys.wants(job.id)),
            is_bound=self._fit.is_bound_to(self._current.application, job),
        )
        if (answer := self._misfit(self._pools, work)) is None:
            return
        problem = self._problem(self._pools, work)
        for flow, _ in self._fit.steps_of(job.id):
            self._note(work, flow.id, f"run:{flow.name}", "run", problem)
            return
        self._note(work, job.id, f"{FINDING_KINDS[answer]}:{work.call.lane[1]}", "job", problem)

    def _check_follow_up(self, work: Work) -> Yielding[None]:
        if not (problem := self._problem(self._pools, work)):
            return
        problem = f"their follow-up job could not run: {problem}"
        for job in map(self._state.tables.jobs.get, work.job_ids):
            if job is not None and not any(self._fit.steps_of(job.id)):
                self._note(work, job.id, f"jobs:{job.spec_row.spec.name}", "job", problem)
            yield

    def _note(self, work: Work, work_id: int, finding: str, noun: str, problem: str) -> None:
        """Lists a job or run with its first problem, and again if a later one is new harm."""
        known = self._reported.get(work_id)
        if known is not None and not known.is_old_harm:
            return
        is_old = all(self._problem(each, work) for each in self._previous)
        if known is None or not is_old:
            group = self._reported[work_id] = _Group(is_old, finding, noun, problem)
            members = self._groups.setdefault(group, _Members())
            members.count += 1
            if len(members.first_ids) < IDS_SHOWN_MAX:
                members.first_ids.append(work_id)

    # -- the result --------------------------------------------------------------------------------

    def findings(self, accepted: Collection[str]) -> list[FindingView]:
        found = []
        for group, members in self._groups.items():
            ids = ", ".join(map(str, members.first_ids)) + ", ..." * (members.count > IDS_SHOWN_MAX)
            noun = group.noun + "s" * (members.count != 1)
            name = group.finding.partition(":")[2]
            text = f"{members.count:,} {noun} of {name} ({ids}): {group.problem}"
            found.append(FindingView(group.finding, group.severity(accepted), text, True))
        found += self._blocked_schedules(accepted)
        return sorted(found, key=lambda each: not each.stops_deploy)[:FINDINGS_MAX]

    def _blocked_schedules(self, accepted: Collection[str]) -> Iterator[FindingView]:
        tables = self._state.tables
        for schedule_id in [*tables.runs]:
            row = tables.schedules.get(schedule_id)
            if row is None or row.paused or row.ended or row.overlap not in WAITING_POLICIES:
                continue
            if self._reported.keys().isdisjoint(tables.runs[schedule_id]):
                continue
            blocking = self._reported.keys() & overlapping_runs(self._state, row)
            if not blocking:
                continue
            name = without_tenant(schedule_id)
            run_id = min(blocking)
            text = f"schedule {name} starts no further run until run {run_id} has ended"
            yield FindingView(
                f"schedule:{name}", self._reported[run_id].severity(accepted), text, True
            )
