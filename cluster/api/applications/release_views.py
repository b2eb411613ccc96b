"""Finds the work that still needs each release of an application."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from cluster.actors.applications.before_contracts import last_without_contract
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.recent_calls import Call, call_of
from cluster.actors.applications.stranded_work import ANY_QUEUE, Lane
from cluster.actors.applications.unfit_arguments import refusing_versions
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.applications.reducers import workers_of
from cluster.machine.applications.standing import current_versions, standing_of
from cluster.machine.applications.tables import Application, TaskCode, Version, WorkerVersions
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.jobs.links.commands import Callback
from cluster.machine.state import State
from cluster.machine.workers.capability_labels import VALUE, version_label
from cluster.machine.workers.job_requirements import Wants, meets_requirements, release_of
from cluster.machine.workflows.commands import StepPlan
from cluster.machine.workflows.step_contracts import spec_of_step, writers_of_inputs
from cluster.machine.workflows.table import Workflow
from quorate.wire.applications import VERSION_LABEL, AppReleaseView
from quorate.wire.contracts import Contract

RUNS_COMPARED_MAX = 2_000
NEEDS_SHOWN_MAX = 20  # per release
UNSEEN_CALLERS = "possible callers, until the new leader has watched it for a minute"
NO_WANTS = Wants()

Need = tuple[str, str]  # a noun to count, and the words that follow it


async def release_views(
    services: Services, row: Application, lanes: Counter[Lane]
) -> list[AppReleaseView]:
    """Returns the releases, newest first. `lanes` counts the unfinished jobs."""
    survey = _Survey(services, row)
    await TimeSlicer(services.clock).run(survey.run(lanes))
    return survey.views()


def bound_runs(services: Services, row: Application, version: Version) -> int:
    """Counts the runs in progress that this version can continue, and the current one cannot."""
    fit, workflows = services.registry.code_fit, services.raft.state.tables.workflows
    current, graphs = fit.current_version(row.name), version.outline.graphs
    if current is None or current is version or not workflows.usage.total:
        return 0
    changed = {name for name, graph in graphs.items() if current.outline.graphs.get(name) != graph}
    runs = [each for each in workflows.by_id.values() if not each.ended_ms and each.name in changed]
    return sum(
        row.name in fit.owners_of(run)
        and bool(fit.run_problem(current, run))
        and not fit.run_problem(version, run)
        and not _lacks_a_lane(services.raft.state, version, run)
        and not _has_refused_a_step(services.raft.state, version, run)
        for run in runs[:RUNS_COMPARED_MAX]
    )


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

    def __init__(self, services: Services, row: Application) -> None:
        self._services, self._row = services, row
        self._state = services.raft.state
        self._versions = self._state.tables.versions.of(row.name)
        current = current_versions(self._state, row.name)
        self._current = [each for each in self._versions if each.name in current]
        self._others = [each for each in self._versions if each.name not in current]
        self._needs = defaultdict[str, Counter[Need]](Counter)  # by release
        self._refused = Counter[tuple[str, Lane]]()  # the jobs that each release cannot take
        self._callers = defaultdict[str, set[str]](set)  # descriptions, by release

    def run(self, lanes: Counter[Lane]) -> Yielding[None]:
        if not self._others:
            return
        for version in self._others:
            self._count_work_in_progress(version)
            yield
        yield from self._count_jobs_with_requirements()  # `_count_lane` needs its refusals.
        for lane, jobs in lanes.items():
            if jobs:
                self._count_lane(lane, jobs)
            yield
        yield from self._count_other_contracts()
        yield from self._count_sleeping_functions()
        yield from self._count_follow_ups()
        yield from self._find_callers()

    def _count_work_in_progress(self, version: Version) -> None:
        workers, needs = self._state.tables.workers, self._needs[version.release_name]
        for worker_id in workers_of(self._state, version.name):
            needs["running job", ""] += len(workers[worker_id].running)
        if self._state_of(version) != "undeployed":
            need = "workflow run", "that the current release cannot continue"
            needs[need] = max(needs[need], bound_runs(self._services, self._row, version))

    def _count_lane(self, lane: Lane, jobs: int) -> None:
        able = [each for each in self._others if each.has_lane(*lane)]
        if not any(each.has_lane(*lane) for each in self._current):
            self._add(
                able, jobs, f"of {lane[1]}, whose task or queue the current release lacks", lane
            )
        elif not self._current_serves(lane):
            serving = [each for each in able if self._is_serving(each, lane)]
            self._add(
                serving, jobs, f"of {lane[1]}, for which the current release has no worker", lane
            )

    def _count_jobs_with_requirements(self) -> Yielding[None]:
        tables = self._state.tables
        groups = Counter[Call]()
        for job_id in [*tables.job_keys.jobs] if tables.job_keys.sets_with_requirements else ():
            wants = tables.job_keys.wants(job_id)
            if wants is not None and (job := tables.jobs.get(job_id)) is not None:
                groups[call_of(job.spec_row.spec, wants)] += 1
            yield
        for call, jobs in groups.items():
            lane, wants = call.lane, call.wants or NO_WANTS
            written_for = self._written_for(call)
            able = [each for each in self._others if each.has_lane(*lane)]
            refusing = {each.release_name for each in able if _avoids(wants, each)}
            self._refused.update({(name, lane): jobs for name in refusing})
            # `_count_other_contracts` counts all jobs of a contract, including the refused ones.
            unable = [each for each in written_for if each.release_name in refusing]
            self._add(unable, -jobs, _other_contract_text(lane[1]))
            if release := release_of(wants):
                if any(each.release == release for each in able):
                    self._needs[release]["job", f"of {lane[1]} submitted for this release"] += jobs
            elif not written_for and any(_avoids(wants, each) for each in self._current):
                able = [each for each in able if each.release_name not in refusing]
                self._add(able, jobs, f"of {lane[1]} that the current release cannot run")
            elif self._current_serves(lane) and not self._current_serves(lane, wants):
                able = [each for each in able if self._is_serving(each, lane, wants)]
                if not any(_avoids(wants, each) for each in self._current):
                    text = f"of {lane[1]} whose requirements no worker of the current release meets"
                    self._add(able, jobs, text)
            yield

    def _count_other_contracts(self) -> Yielding[None]:
        """A job that is not due yet has met no worker that could refuse its arguments."""
        for row in [*self._state.tables.specs.values()]:
            text = _other_contract_text(row.spec.name)
            self._add(self._written_for(call_of(row.spec)), row.jobs, text)
            yield

    def _written_for(self, call: Call) -> list[Version]:
        """Returns the versions with a job's contract, if the current release has changed it."""
        lane = call.lane
        current = [each.outline.tasks[lane[1]] for each in self._current if each.has_lane(*lane)]
        if not current:
            return []
        digests = {each.digest for each in Contract.parse_all(call.contract)}
        digests.discard(Contract.parse(current[0].contract).digest)
        return [
            each
            for each in self._others
            if each.has_lane(*lane) and self._may_have_written(each, lane, digests)
            if not _only_adds_optional_parameters(each.outline.tasks[lane[1]], current[0])
        ]

    def _may_have_written(self, version: Version, lane: Lane, digests: set[str]) -> bool:
        """A version without contracts cannot be compared, so it counts while it has workers."""
        contract = version.outline.tasks[lane[1]].contract
        if not contract:
            return bool(digests) and bool(workers_of(self._state, version.name))
        if "" in digests:  # The release may have declared its contracts after the job was stored.
            writer = last_without_contract(self._state, self._row.name, lane)
            return writer is not None and writer.release_name == version.release_name
        return Contract.parse(contract).digest in digests

    def _count_sleeping_functions(self) -> Yielding[None]:
        """Only a replay on the current release shows that it can resume a function."""
        tables, others = self._state.tables, {each.name: each for each in self._others}
        for function in [*tables.functions.by_job.values()]:
            job = tables.jobs.get(function.job_id)
            if job is not None and tables.functions.is_suspended(job.id, job.attempt):
                ran = tables[WorkerVersions].find(job.worker_id)
                if ran is not None and ran.version in others:
                    text = f"of {job.spec_row.spec.name} that last ran here before sleeping"
                    self._add([others[ran.version]], 1, text)
            yield

    def _count_follow_ups(self) -> Yielding[None]:
        """Counts the follow-up jobs and undos that unfinished jobs and runs may still create."""
        tables, calls = self._state.tables, Counter[Call]()
        for row in [*tables.callbacks.rows()]:
            unfinished = 0  # `row.left` includes dead letters.
            for job_id in range(row.first, row.first + row.count):
                unfinished += job_id in tables.jobs
                yield
            for call in _follow_ups(row.on_success, row.on_failure):
                calls[call] += unfinished
        for run in [each for each in tables.workflows.by_id.values() if not each.ended_ms]:
            for plan, step in zip(run.plans, run.steps, strict=True):
                calls.update(_follow_ups(plan.undo))
                if not step.is_over and not step.job_id:
                    calls.update(_follow_ups(plan.on_success, plan.on_failure))
                if (
                    plan.has_job
                    and not step.is_over
                    and (step.unstarted_items or not step.started_ms)
                ):
                    self._count_later_step(run, plan)
            yield
        for call, jobs in calls.items():
            need = "follow-up job", f"of {call.lane[1]} that may not run on the current release"
            for name in {each.release_name for each in self._others if self._is_needed(each, call)}:
                self._needs[name][need] += jobs
            yield

    def _count_later_step(self, run: Workflow, plan: StepPlan) -> None:
        """The step's input may have been written by a release that is no longer current."""
        if writers_of_inputs(run, plan):
            written_for = self._written_for(call_of(spec_of_step(self._state, run, plan)))
            need = "later step", f"of {plan.spec.name} whose input may not fit the current release"
            for name in {each.release_name for each in written_for}:
                self._needs[name][need] += 1

    def _find_callers(self) -> Yielding[None]:
        recent = self._services.registry.recent_calls
        live = {each.release_name for each in self._others if workers_of(self._state, each.name)}
        for version in (each for each in self._others if each.release_name in live):
            callers = self._callers[version.release_name]
            if not recent.is_complete(version.name):
                callers.add(UNSEEN_CALLERS)
            for call in recent.of(version.name):
                if self._is_needed(version, call):
                    callers.add(f"callers of {call.lane[1]}, whose jobs it ran in the last minute")
                yield

    def _is_needed(self, version: Version, call: Call) -> bool:
        """Returns whether a new job of this kind would need the version."""
        lane, wants = call.lane, call.wants or NO_WANTS
        if not version.has_lane(*lane):
            return False
        if release := release_of(wants):
            return release == version.release
        if self._state_of(version) == "undeployed":
            return False
        if not any(each.has_lane(*lane) for each in self._current):
            return True
        if any(_avoids(wants, each) for each in self._current):
            return True
        if version in self._written_for(call):
            return True
        return self._is_serving(version, lane, wants) and not self._current_serves(lane, wants)

    def _add(self, versions: list[Version], jobs: int, text: str, lane: Lane | None = None) -> None:
        """With `lane`, the count has all its jobs, including those that a release has refused."""
        admitted = {each.release_name for each in versions if self._state_of(each) != "undeployed"}
        for release in admitted:
            refused = 0 if lane is None else self._refused[release, lane]
            self._needs[release]["job", text] += jobs - refused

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


def _follow_ups(*callbacks: Callback | None) -> Iterator[Call]:
    for each in filter(None, callbacks):
        keys = None if each.needs is None else each.needs.keys
        yield call_of(each.spec, None if keys is None else keys.wants)
        yield from _follow_ups(each.on_success, each.on_failure)


def _other_contract_text(task: str) -> str:
    return f"of {task} whose arguments may not fit the current release"


def _only_adds_optional_parameters(old: TaskCode, new: TaskCode) -> bool:
    before, after = {*old.parameters}, {*new.parameters}
    return before <= after and all(each.is_optional for each in after - before)


def _avoids(wants: Wants, version: Version) -> bool:
    return (version_label(version.name), VALUE) in wants.avoids


def _need_text(need: Need, count: int) -> str:
    noun, rest = need
    plural = "" if count == 1 else "s"
    return f"{count:,} {noun}{plural} {rest}".rstrip()
