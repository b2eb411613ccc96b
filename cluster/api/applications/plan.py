"""Works out what deploying a version would change, and which stored work would suffer."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.applications.before_contracts import implied_contract
from cluster.actors.applications.call_comparison import are_comparable
from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.graph_differences import describe_change
from cluster.actors.applications.live_versions import active_workers, has_workers
from cluster.actors.applications.outdated_graphs import has_graph, origins_of
from cluster.actors.applications.stranded_work import ANY_QUEUE, Footprint, jobs_by_lane
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.applications.deploying import shared_task_warnings
from cluster.api.applications.future_calls import (
    FutureCall,
    FutureCalls,
    callback_calls,
    step_call,
)
from cluster.api.applications.manifest import outline_of, read_declared, version_without_outline
from cluster.api.applications.plan_warnings import (
    alert_warnings,
    caller_warnings,
    event_warnings,
    result_warnings,
    schedule_warnings,
    workflow_warnings,
)
from cluster.api.applications.stored_manifests import stored_manifest
from cluster.api.applications.switch import Switch
from cluster.api.applications.unstarted_runs import Graphs
from cluster.api.errors import ProblemError
from cluster.api.hooks.triggered_jobs import decrypted, job_for_response
from cluster.api.job_rendering import time_field
from cluster.machine.applications.standing import is_deployed
from cluster.machine.applications.tables import Application, Outline, StepCode, Version
from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.event_rules import Rule, event_rule_table
from cluster.machine.incoming_webhooks import Hook, hooks
from cluster.machine.schedules.following_runs import (
    has_no_results,
    has_progress,
    is_unstarted,
    may_take_graph,
)
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.workflows.table import Workflow
from cluster.policy.timing import Occurrence
from quorate.wire import applications as wire
from quorate.wire.applications import AffectedWorkView, PlannedChangeView
from quorate.wire.schedules import ScheduleRequest

NEXT_RUNS = 3
DETAILS_MAX = 5  # for each changed declaration
IDS_MAX = 10_000  # of the jobs with follow-ups, for each problem
OTHER_SDK = (
    "only one of the two versions has contracts, so their parameters were not compared, and only "
    "readable payloads were checked"
)


async def plan_deploy(
    services: Services, name: str, request: wire.VersionRequest
) -> wire.DeployPlanView:
    """Raises ProblemError if a worker of this version would be refused."""
    state, version = services.raft.state, version_without_outline(name, request)
    declared = await read_declared(services, request.manifest)
    outline, notes = await outline_of(services, version, request.manifest, declared)
    row = state.tables.applications.find(version.application) or Application(version.application)
    current = state.tables.versions.find(row.current)
    if current is not None and not request.queues:  # The workers' flags are not in the code.
        beyond_code = (each for each in current.served if each not in current.outline.queues)
        version = replace(version, served=tuple(beyond_code))
    known = state.tables.versions.find(version.name)
    created_ms = services.clock.now_ms() if known is None else known.created_ms
    version = replace(version, outline=outline, created_ms=created_ms)
    switch = Switch(services, row, version)
    await switch.build(declared)
    changes = [*_code_changes(Outline() if current is None else current.outline, outline)]
    changes += [await _with_next_runs(services, switch, each) for each in switch.described]
    slicer, tasks = TimeSlicer(services.clock), request.manifest.tasks
    live = [each for each in state.tables.versions.of(row.name) if any(active_workers(state, each))]
    current_manifest = _manifest_of(services, current)
    current_tasks = current_manifest.tasks
    calls = FutureCalls(services, tasks, current_tasks)
    await slicer.run(
        calls.compare_with(_manifest_of(services, each).tasks for each in (current, *live))
    )
    graphs = Graphs(services, {version.name: request.manifest})
    survey = _Survey(services, row, version, declared.schedules, calls)
    await survey.find_moving_runs(graphs)
    await slicer.run(survey.run())
    warnings = [*schedule_warnings(state, row, changes)]
    if current is not None:
        warnings += await slicer.run(caller_warnings(state, current, current_tasks, version, tasks))
        warnings += await slicer.run(result_warnings(current, current_tasks, tasks))
        warnings += await workflow_warnings(graphs, current, version)
        before = await read_declared(services, wire.ManifestRequest(rules=current_manifest.rules))
        warnings += await slicer.run(event_warnings(before.rules, declared.rules))
        warnings += alert_warnings(state, current, version)
    if not all(are_comparable(task, current_tasks.get(key, task)) for key, task in tasks.items()):
        notes.append(OTHER_SDK)
    notes += [*switch.warnings, *shared_task_warnings(state, row.name, outline)]
    notes += _when_it_takes_effect(services, row, version, current)
    return wire.DeployPlanView(
        application=name,
        version=version.id,
        release=version.release or None,
        current=None if current is None else current.id,
        changes=changes,
        affected=[*survey.affected, *switch.doubts],
        notes=notes,
        lanes=survey.lanes,
        following_job_ids=survey.following,
        moving_job_ids=survey.moving,
        findings=warnings,
        calls=calls.views,
        live_releases=sorted({each.release for each in live if each.release}),
    )


def _manifest_of(services: Services, version: Version | None) -> wire.ManifestRequest:
    if version is not None:
        with suppress(ProblemError):  # Its key was deleted, together with all payloads.
            return stored_manifest(services, version)
    return wire.ManifestRequest()


def _when_it_takes_effect(
    services: Services, row: Application, version: Version, current: Version | None
) -> list[str]:
    if current is None:
        return [
            "this is the application's first version, so only the jobs of its tasks are checked"
        ]
    if is_deployed(services.raft.state, row.name):
        return []
    if row.pinned not in ("", version.name):
        return [
            f"version {current.id} is pinned until `apps unpin` or `apps deploy` removes the pin"
        ]
    known = services.raft.state.tables.versions.find(version.name)
    if known is not None and known.rank < current.rank:
        return [f"this is a rollback, so it applies when the last worker of {current.id} has left"]
    return []


async def _with_next_runs(
    services: Services, switch: Switch, change: PlannedChangeView
) -> PlannedChangeView:
    if change.kind != "schedule" or change.name not in switch.timings:
        return change
    stored_as, timing = switch.timings[change.name]
    found, _ = await services.planner.preview(timing, stored_as, services.clock.now_ms(), NEXT_RUNS)
    times = (time_field(each.fire_ms) for each in found if isinstance(each, Occurrence))
    return replace(change, next_runs=[*filter(None, times)])


# -- tasks, queues and workflows -------------------------------------------------------------------


def _code_changes(old: Outline, new: Outline) -> Iterator[PlannedChangeView]:
    old_queues, new_queues = ({*map(without_tenant, each.queues)} for each in (old, new))
    yield from _changes_of("queue", old_queues, new_queues, lambda name: ())
    yield from _changes_of("task", {*old.tasks}, {*new.tasks}, partial(_task_changes, old, new))
    yield from _changes_of(
        "workflow",
        {*old.graphs},
        {*new.graphs},
        lambda name: _step_changes(old.graphs[name], new.graphs[name]),
    )


def _changes_of(
    kind: str, before: set[str], after: set[str], compare: Callable[[str], Iterable[str]]
) -> Iterator[PlannedChangeView]:
    yield from (PlannedChangeView(kind, name, "add") for name in sorted(after - before))
    yield from (PlannedChangeView(kind, name, "remove") for name in sorted(before - after))
    for name in sorted(before & after):
        if details := [*compare(name)]:
            yield PlannedChangeView(kind, name, "change", "; ".join(details[:DETAILS_MAX]))


def _task_changes(old: Outline, new: Outline, name: str) -> Iterator[str]:
    before, after = old.tasks[name], new.tasks[name]
    if before.parameters != after.parameters:
        names = [", ".join(each.name for each in task.parameters) for task in (before, after)]
        if names[0] != names[1]:
            yield f"({names[0]}) -> ({names[1]})"
        elif bool(before.contract) == bool(after.contract):  # Otherwise the plan notes OTHER_SDK.
            yield "parameter types"
    if before.queue != after.queue:
        yield f"queue: {without_tenant(before.queue)} -> {without_tenant(after.queue)}"
    elif before.options != after.options:
        yield "options"


def _step_changes(old: Mapping[str, StepCode], new: Mapping[str, StepCode]) -> Iterator[str]:
    yield from (f"step {each} is new" for each in new if each not in old)
    yield from (f"step {each} is gone" for each in old if each not in new)
    for step_id, code in new.items():
        if old.get(step_id, code) != code:
            yield describe_change(step_id, old[step_id], code, "now", "afterwards")


# -- stored work -----------------------------------------------------------------------------------


class _Survey:
    """Looks at the application's stored work, with the rules that would apply after the deploy."""

    def __init__(
        self,
        services: Services,
        row: Application,
        version: Version,
        schedules: Mapping[str, ScheduleRequest],
        calls: FutureCalls,
    ) -> None:
        self._services, self._state = services, services.raft.state
        self._row, self._version = row, version
        self._footprint = Footprint(self._state, row.name, version.outline)
        self._fit = CodeFit(lambda: self._state, services.data_keys)
        self._problems: dict[tuple[str, str, bool], str] = {}  # by the arguments of `_problem`
        stored_as = {each.name: each.stored_as for each in row.owned if each.kind == "schedule"}
        # The schedules whose runs follow, with their tasks. A job cannot follow as a workflow, nor
        # the reverse.
        self._kept_schedules = {
            stored: request.name
            for name, request in schedules.items()
            if (stored := stored_as.get(name) or with_tenant(name))
            if (request.name is UNSET) == bool(self._state.tables.schedule_workflows.find(stored))
        }
        self._calls = calls
        self._moving_runs: set[int] = set()
        self._found: dict[tuple[str, str, str], list[str]] = {}  # ids by kind, name and problem
        self.lanes: list[wire.PlannedLaneView] = []
        self.following: list[str] = []
        self.moving: list[str] = []

    @property
    def affected(self) -> list[AffectedWorkView]:
        return [AffectedWorkView(*key, ids) for key, ids in self._found.items()]

    async def find_moving_runs(self, graphs: Graphs) -> None:
        """Finds the submitted runs that will take the new graph, because no worker can start them
        before the deploy."""
        state, name, version = self._state, self._row.name, self._version
        if state.level < LEVEL_15 or has_workers(state, name):
            return
        if state.tables.versions.find(version.name) and not is_deployed(state, name):
            return  # An automatic rollback moves no run.
        slicer = TimeSlicer(self._services.clock)
        for flow in [*state.tables.workflows.by_id.values()]:
            await slicer.step()
            is_own = flow.name in version.outline.graphs and self._fit.owners_of(flow) == [name]
            if not is_own or not may_take_graph(state, flow) or has_graph(self._fit, version, flow):
                continue
            if await graphs.moved(flow, origins_of(state, self._fit, flow, name), version):
                self._moving_runs.add(flow.id)

    def run(self) -> Yielding[None]:
        for part in (self._lanes, self._runs, self._follow_ups, self._schedules, self._rules):
            yield from part()
        yield from self._bound_jobs()

    def _note(self, kind: str, name: str, problem: str, item_id: object) -> None:
        if problem:
            self._found.setdefault((kind, name, problem), []).append(str(item_id))

    def _problem(self, queue: str, task: str, is_bound: bool = False) -> str:
        if (key := (queue, task, is_bound)) not in self._problems:
            version, problem = self._version, ""
            if PRINCIPAL.get().sees(queue):
                problem = self._footprint.problem(version.outline, version.served, *key)
            self._problems[key] = problem
        return self._problems[key]

    def _future_problem(self, work: AffectedWorkView, calls: Iterable[FutureCall]) -> str:
        """Returns why a job that does not exist yet would fail, beginning with `work.problem`."""
        for call in calls:
            problem = self._problem(call.spec.queue, call.spec.name)
            if not problem and self._is_served(call.spec.queue):
                problem = self._calls.doubt(call, work)
            if problem:
                return work.problem + problem
        return ""

    def _check_calls(self, work: AffectedWorkView, calls: Iterable[FutureCall]) -> None:
        problem = self._future_problem(work, calls)
        for item_id in work.ids:
            self._note(work.kind, work.name, problem, item_id)

    def _lanes(self) -> Yielding[None]:
        for (queue, task), jobs in sorted(jobs_by_lane(self._state).items()):
            problem = self._problem(queue, task)
            is_checked = task in self._version.outline.tasks and self._is_served(queue)
            if jobs and (problem or is_checked):
                may_not_fit = task in self._calls.narrowed
                contract = self._calls.current_contract(task)
                if not contract and self._state.level >= LEVEL_15:
                    contract = implied_contract(self._state, self._version, (queue, task))
                lane = wire.PlannedLaneView(
                    without_tenant(queue), task, problem or None, may_not_fit, contract
                )
                self.lanes.append(lane)
            yield

    def _is_served(self, queue: str) -> bool:
        """A worker takes every submitted job of its tasks in its queues, even one that is meant for
        another application."""
        queues = {*self._version.outline.queues, *self._version.served}
        return PRINCIPAL.get().sees(queue) and (queue in queues or ANY_QUEUE in queues)

    def _runs(self) -> Yielding[None]:
        tables = self._state.tables
        for flow in [each for each in tables.workflows.by_id.values() if not each.ended_ms]:
            if flow.id in tables.workflows.by_id and PRINCIPAL.get().sees(flow.plans[0].spec.queue):
                self._note("run", flow.name, self._run_problem(flow), flow.id)
            yield

    def _run_problem(self, flow: Workflow) -> str:
        state, version, owners = self._state, self._version, self._fit.owners_of(flow)
        is_kept = flow.schedule_id in self._kept_schedules
        # Without a worker, the run cannot start before the deploy, and then follows its schedule.
        is_waiting = self._row.name in owners and not has_workers(state, self._row.name)
        if flow.id in self._moving_runs or (
            is_kept and is_waiting and is_unstarted(state, flow.id)
        ):
            self.following += [str(step.job_id) for step in flow.steps if step.job_id]
            return ""
        is_own = self._row.name in owners or is_kept
        is_own |= not owners and not flow.schedule_id and flow.name in version.outline.graphs
        if is_own and (problem := self._fit.run_problem(version, flow)):
            return problem
        return next(filter(None, self._step_problems(flow, is_own)), "")

    def _step_problems(self, flow: Workflow, is_own: bool) -> Iterator[str]:
        run = AffectedWorkView("run", flow.name, ids=[str(flow.id)])
        for plan, step in zip(flow.plans, flow.steps, strict=True):
            work = replace(run, problem=f"step {plan.id} could not be undone: ")
            undos = (FutureCall(each.spec) for each in callback_calls(plan.undo))
            yield self._future_problem(work, undos)  # An undo may read the step's result.
            if step.is_over or not plan.has_job:
                continue
            work = replace(run, problem=f"step {plan.id} could not run: ")
            if problem := self._problem(plan.spec.queue, plan.spec.name, is_own):
                yield work.problem + problem
            yield self._future_problem(work, callback_calls(plan.on_success, plan.on_failure))
            if is_own and not step.job_id:
                yield self._future_problem(work, [step_call(plan)])

    def _follow_ups(self) -> Yielding[None]:
        tables = self._state.tables
        for row in [*tables.callbacks.rows()]:
            calls = [*callback_calls(row.on_success, row.on_failure)]
            is_changed = any(
                spec.name in self._calls.changed or self._problem(spec.queue, spec.name)
                for spec, _, _ in calls
            )
            job_ids = range(row.first, row.first + min(row.count, IDS_MAX)) if is_changed else ()
            for job in filter(None, map(tables.jobs.get, job_ids)):
                if not (job.extra and job.extra.schedule_id in self._kept_schedules):
                    task, text = job.spec_row.spec.name, "their follow-up job could not run: "
                    self._check_calls(AffectedWorkView("jobs", task, text, [str(job.id)]), calls)
                yield
            yield

    def _schedules(self) -> Yielding[None]:
        """Finds the runs that will follow their schedule, and the schedules that other programs
        have created for the application's tasks."""
        tables = self._state.tables
        for row in [*tables.schedules.values()]:
            owner, _ = tables.applications.owners.get(("schedule", row.id), ("", None))
            runs = [each for each in tables.runs.get(row.id, ()) if each in tables.jobs]
            if row.id in self._kept_schedules and owner in ("", self._row.name):
                for job_id in runs:
                    self._note_move(row.id, job_id)
            elif owner == self._row.name:
                for run_id in sorted(tables.runs.get(row.id, ())):
                    kind = "jobs" if run_id in tables.jobs else "run"
                    self._note(kind, row.spec.name, self._cancellation(row.id, run_id), run_id)
            elif not row.paused and not row.ended:
                scheduled = tables.schedule_workflows.find(row.id)
                calls = [FutureCall(row.spec, row.payload)]
                if scheduled is not None:
                    calls = [step_call(each) for each in scheduled.steps if each.has_job]
                name = without_tenant(row.id)
                self._check_calls(AffectedWorkView("schedule", name, ids=[name]), calls)
            yield

    def _note_move(self, schedule_id: str, job_id: int) -> None:
        """Records how a job would follow its schedule, as `following_runs.next_move` decides."""
        if not has_progress(self._state, job_id) and not self._is_custom(schedule_id, job_id):
            self.following.append(str(job_id))
        elif (
            self._state.tables.jobs[job_id].spec_row.spec.name == self._kept_schedules[schedule_id]
        ):
            self.moving.append(str(job_id))

    def _cancellation(self, schedule_id: str, run_id: int) -> str:
        """Returns why a run that cannot follow its schedule would be cancelled, or ""."""
        if not has_no_results(self._state, run_id):
            return ""
        problem = f"the schedule {without_tenant(schedule_id)} would no longer start this work"
        if is_unstarted(self._state, run_id):
            return f"{problem}, so it would be cancelled"
        return f"{problem}, so it would be cancelled if its worker stopped first"

    def _bound_jobs(self) -> Yielding[None]:
        """Finds the jobs of the application's rules and schedules in the lanes that only another
        application would serve. `_lanes` leaves those lanes out, because of their other jobs."""
        tables, name = self._state.tables, self._row.name
        following = {*self.following, *self.moving}
        lanes = {
            lane
            for lane in jobs_by_lane(self._state)
            if self._problem(*lane, is_bound=True) and not self._problem(*lane)
        }
        for entry in [*tables.jobs.entries()] if lanes else ():
            job_ids = [*entry.ids()] if entry.spec_row.lane in lanes else []
            for job in filter(None, map(tables.jobs.get, job_ids)):
                is_checked = str(job.id) in following or any(self._fit.steps_of(job.id))
                if not is_checked and self._fit.is_bound_to(name, job):
                    queue, task = job.spec_row.lane
                    self._note("jobs", task, self._problem(queue, task, is_bound=True), job.id)
            yield

    def _is_custom(self, schedule_id: str, job_id: int) -> bool:
        tables = self._state.tables
        if (outdated := tables.outdated_runs.by_id.get(job_id)) is not None:
            return outdated.is_custom
        return bool(bytes(tables.jobs[job_id].payload) != tables.schedules[schedule_id].payload)

    def _rules(self) -> Yielding[None]:
        owners = self._state.tables.applications.owners
        for rule in [*event_rule_table(self._state).rows()]:
            if rule.tenant == PRINCIPAL.get().tenant and ("rule", rule.name) not in owners:
                self._note_trigger("rule", decrypted(self._services, rule))
            yield
        for hook in [*hooks(self._state).rows()]:
            if hook.tenant == PRINCIPAL.get().tenant:
                self._note_trigger("hook", decrypted(self._services, hook))
            yield

    def _note_trigger(self, kind: str, row: Rule | Hook) -> None:
        job, _ = job_for_response(row)
        task, name = job.get("name", ""), without_tenant(row.name)
        declared = self._version.outline.tasks.get(task)
        usual_queue = with_tenant("default") if declared is None else declared.queue
        queue = with_tenant(job["queue"]) if "queue" in job else usual_queue
        call = FutureCall(JobSpec(task, queue))
        self._check_calls(AffectedWorkView(kind, name, ids=[name]), [call])
