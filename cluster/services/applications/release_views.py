"""Finds the work that still needs each release of an application.

Only a worker or the plan can check arguments and saved steps, so the result includes work that may
be compatible. A new leader watches a release's callers for a minute before the release can stop.
Only the plan checks the future jobs of webhooks, and of schedules and rules from outside the code.
"""

from collections import Counter, defaultdict
from itertools import islice

from cluster.actors.applications.fit_verdicts import Answer, Judge
from cluster.actors.applications.footprint import ANY_QUEUE, Footprint
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.recent_calls import Call
from cluster.actors.applications.stored_work import (
    Kind,
    Lane,
    Work,
    stored_work,
)
from cluster.actors.applications.unfit_arguments import refusing_versions
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.deploys.versions import workers_of
from cluster.machine.reducers.workflows.step_contracts import writers_of_inputs
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.standing import current_versions, standing_of
from cluster.machine.stored.jobs.requirements import Wants, meets_requirements, release_of
from cluster.machine.stored.workflows.rows import Workflow
from cluster.services.manifests.stored_manifests import readable_manifest
from quorate.wire.applications import VERSION_LABEL, AppReleaseView

RUNS_COMPARED_MAX = 2_000
NEEDS_SHOWN_MAX = 20  # per release
UNSEEN_CALLERS = "possible callers, until the new leader has watched it for a minute"
NO_WANTS = Wants()

Need = tuple[str, str]  # a noun to count, and the words that follow it


async def release_views(node: NodeParts, row: Application) -> list[AppReleaseView]:
    """Returns the releases, newest first."""
    survey = _Survey(node, row)
    await TimeSlicer(node.clock).run(survey.run())
    return survey.views()


def bound_runs(node: NodeParts, row: Application, version: Version) -> int:
    """Counts the runs in progress that this version can continue, and the current one cannot. A
    list of applications shows this number, so it looks only at the runs of changed workflows."""
    state = node.raft.state
    current = node.registry.code_fit.current_version(row.name)
    if current is None or current is version or not state.tables.workflows.usage.total:
        return 0
    graphs = version.outline.graphs
    changed = {name for name, graph in graphs.items() if current.outline.graphs.get(name) != graph}
    walk = stored_work(state, node.ready, Kind.RUN, workflows=changed)
    runs = [work.run for work in islice(walk, RUNS_COMPARED_MAX) if work and work.run]
    if not runs:
        return 0
    survey = _Survey(node, row)
    return sum(survey.is_bound(run, version) for run in runs)


def _lacks_a_lane(state: State, version: Version, run: Workflow) -> bool:
    """Returns whether only other releases have the task and the queue of an unfinished step."""
    versions = state.tables.versions.of(version.application)
    for plan, step in zip(run.plans, run.steps, strict=True):
        if plan.has_job and not step.is_over:
            lane = plan.spec.queue, plan.spec.name
            able = {each.release_name for each in versions if each.has_lane(*lane)}
            if able and version.release_name not in able:
                return True
    return False


def _has_refused_a_step(state: State, version: Version, run: Workflow) -> bool:
    """Returns whether some pool of the version's release has refused a step's arguments."""
    jobs = filter(None, (state.tables.jobs.get(step.job_id) for step in run.steps if step.job_id))
    names = {name for job in jobs for name in refusing_versions(state, job)}
    refusing = filter(None, map(state.tables.versions.find, names))
    return any(each.release_name == version.release_name for each in refusing)


class _Survey:
    """Counts work by the releases that can run it, if the current release cannot."""

    def __init__(self, node: NodeParts, row: Application) -> None:
        self._node, self._row = node, row
        self._state = node.raft.state
        self._versions = self._state.tables.versions.of(row.name)
        current = current_versions(self._state, row.name)
        self._current = [*filter(None, map(self._state.tables.versions.find, current))]
        self._others = defaultdict[str, list[Version]](list)  # by release
        for version in self._versions:
            if version.name not in current:
                self._others[version.release_name].append(version)
        self._judge = Judge(
            self._state,
            node.registry.code_fit,
            Footprint(self._state, row.name),
            lambda version: readable_manifest(node, version).tasks,
        )
        self._needs = defaultdict[str, Counter[Need]](Counter)  # by release
        self._callers = defaultdict[str, set[str]](set)  # descriptions, by release
        self._reasons: dict[tuple[str, Kind, Call], str] = {}

    def run(self) -> Yielding[None]:
        if not self._others:
            return
        workers = self._state.tables.workers
        for name, release in self._others.items():
            ids = [each for version in release for each in workers_of(self._state, version.name)]
            self._needs[name]["running job", ""] = sum(len(workers[each].running) for each in ids)
        kinds = Kind.JOBS, Kind.FUNCTION, Kind.RUN, Kind.STEP, Kind.FOLLOW_UP
        for work in stored_work(self._state, self._node.ready, *kinds):
            if work is not None:
                yield from self._count(work)
            yield
        for name, release in self._others.items():
            if any(workers_of(self._state, each.name) for each in release):
                yield from self._find_callers(name)

    def _count(self, work: Work) -> Yielding[None]:
        needs = {name: need for name in self._others if (need := self._need(name, work))}
        jobs = work.jobs
        if needs and work.job_ids:
            jobs = 0
            for job_id in work.job_ids:
                jobs += job_id in self._state.tables.jobs
                yield
        for name, need in needs.items():
            self._needs[name][need] += jobs

    def _need(self, name: str, work: Work) -> Need | None:
        """Describes the work if it needs this release."""
        task = work.call.lane[1]
        release = self._others[name]
        if work.kind is Kind.JOBS:
            reason = self._reason(name, work)
            return ("job", f"of {task}{reason}") if reason else None
        if work.kind in (Kind.FOLLOW_UP, Kind.UNDO):
            if _belongs_to_job(work) or not self._reason(name, work):
                return None
            return "follow-up job", f"of {task} that may not run on the current release"
        if work.kind is Kind.STEP and _has_stored_input(work) and self._has_written(name, work):
            return (
                "later step",
                f"of {task} whose input may be incompatible with the current release",
            )
        if not self._is_admitted(name):
            return None
        if work.kind is Kind.FUNCTION and self._has_written(name, work):
            return "job", f"of {task} that last ran here before sleeping"
        run = work.run if work.kind is Kind.RUN else None
        if run is not None and any(self.is_bound(run, each) for each in release):
            return "workflow run", "that the current release cannot continue"
        return None

    def is_bound(self, run: Workflow, version: Version) -> bool:
        work = Work(Kind.RUN, run=run)
        return (
            run.name in version.outline.graphs
            and self._row.name in self._node.registry.code_fit.owners_of(run)
            and self._judge.verdict(self._current, work).is_unfit
            and not self._judge.verdict([version], work).is_unfit
            and not _lacks_a_lane(self._state, version, run)
            and not _has_refused_a_step(self._state, version, run)
        )

    def _has_written(self, name: str, work: Work) -> bool:
        """Returns whether the work is from this release, and may not fit the current one."""
        writers = self._judge.verdict(self._current, work).writers
        release = self._others[name]
        is_writer = any(each.name in writers for each in release)
        return is_writer and not self._judge.verdict(release, work).is_unfit

    def _reason(self, name: str, work: Work) -> str:
        """Returns why a call needs this release, as words that follow the task's name, or ""."""
        key = name, work.kind, work.call
        if key not in self._reasons:
            self._reasons[key] = self._find_reason(name, work)
        return self._reasons[key]

    def _find_reason(self, name: str, work: Work) -> str:
        release = self._others[name]
        lane = work.call.lane
        wants = work.call.wants or NO_WANTS
        if self._judge.verdict(release, work).is_unfit:
            return ""
        if release_of(wants):
            return " submitted for this release"
        if not self._is_admitted(name):
            return ""
        current = self._judge.verdict(self._current, work)
        if current.answer is Answer.NO_CODE:
            return ", whose task or queue the current release lacks"
        if self._has_written(name, work):
            return " whose arguments may be incompatible with the current release"
        if current.is_unfit:
            has_better_release = current.writers and work.kind is Kind.JOBS
            return "" if has_better_release else " that the current release cannot run"
        if not any(self._is_serving(each, lane, wants) for each in release):
            return ""
        if not self._current_serves(lane):
            return ", for which the current release has no worker"
        if not self._current_serves(lane, wants):
            return " whose requirements no worker of the current release meets"
        return ""

    def _find_callers(self, name: str) -> Yielding[None]:
        recent = self._node.registry.recent_calls
        callers = self._callers[name]
        for version in self._others[name]:
            if not recent.is_complete(version.name):
                callers.add(UNSEEN_CALLERS)
            for call in recent.of(version.name):
                if self._reason(name, Work(Kind.NEW_JOB, call)):
                    callers.add(f"callers of {call.lane[1]}, whose jobs it ran in the last minute")
                yield

    def _is_admitted(self, name: str) -> bool:
        return self._state_of(self._others[name][0]) != "undeployed"

    def _current_serves(self, lane: Lane, wants: Wants = NO_WANTS) -> bool:
        return any(self._is_serving(each, lane, wants) for each in self._current)

    def _is_serving(self, version: Version, lane: Lane, wants: Wants = NO_WANTS) -> bool:
        queue, task = lane
        specs = (self._state.tables.workers[i].spec for i in active_workers(self._state, version))
        return any(
            task in spec.tasks and (queue in spec.queues or ANY_QUEUE in spec.queues)
            for spec in specs
            if meets_requirements(spec.labels, wants)
        )

    def _state_of(self, version: Version) -> str:
        return standing_of(self._state, {VERSION_LABEL: version.name}).value

    def views(self) -> list[AppReleaseView]:
        states = {each.release_name: self._state_of(each) for each in self._versions}
        states.update({each.release_name: "current" for each in self._current})
        for release in reversed(self._row.releases):  # The order of deploys overrides the ranks.
            states.pop(release.name, None)
            states[release.name] = release.state
        workers = Counter[str]()
        for version in self._versions:
            workers[version.release_name] += len(workers_of(self._state, version.name))
        views = []
        for name, state in states.items():
            needs = (+self._needs[name]).most_common(NEEDS_SHOWN_MAX)
            texts = [_need_text(need, count) for need, count in needs]
            texts += sorted(self._callers[name])[: NEEDS_SHOWN_MAX - len(texts)]
            can_stop = state != "current" and not texts
            views.append(AppReleaseView(name, state, workers[name], texts, can_stop))
        return views


def _belongs_to_job(work: Work) -> bool:
    """Once a step has a job, the step's follow-up is also counted as the job's."""
    if work.kind is not Kind.FOLLOW_UP or work.run is None:
        return False
    return bool(work.run.steps[work.step_index].job_id)


def _has_stored_input(work: Work) -> bool:
    """Returns whether a step has still to read a result that some release has written."""
    assert work.run is not None
    step = work.run.steps[work.step_index]
    is_ahead = step.unstarted_items or not step.started_ms
    return bool(is_ahead and writers_of_inputs(work.run, work.run.plans[work.step_index]))


def _need_text(need: Need, count: int) -> str:
    noun, rest = need
    plural = "" if count == 1 else "s"
    return f"{count:,} {noun}{plural} {rest}".rstrip()
