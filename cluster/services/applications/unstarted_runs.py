"""Gives the current graph to the submitted runs that have not started, for the keeper.

A run keeps its own graph if the current one would lose or misread what the caller has passed.

So does a run that begins with a wait, whose steps require a release, or whose graph no stored
version declares. A run that changes its graph keeps its id, input, priority and keys. Without `apps
deploy`, only a run of an earlier version changes, and only if no worker can run its graph.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from cluster.actors.applications.call_comparison import call_problem
from cluster.actors.applications.outdated_graphs import OutdatedGraph, outdated_graph
from cluster.actors.applications.stored_work import ready_job_ids, withheld_lanes
from cluster.actors.applications.stuck_steps import has_fitting_worker
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.commands import Command
from cluster.machine.reducers.applications.standing import is_deployed
from cluster.machine.reducers.schedules.following_runs import is_unstarted
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.jobs.rows import KEYS_MAX, Callback, JobKey, JobSpec, KeySet, Needs
from cluster.machine.stored.workflows.commands import TakeCurrentGraph
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.services.applications.current_graph import (
    takes_input,
    with_input,
    with_input_fields,
)
from cluster.services.applications.manifest import acting_for, plans_of
from cluster.services.base.errors import ProblemError
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire.applications import ManifestRequest
from quorate.wire.contracts import Contract

JOBS_AT_ONCE = 1_000  # of each withheld lane
STEPS_AT_ONCE = 5_000
DEFAULT_PRIORITY = JobSpec("").priority


async def graph_updates(node: NodeParts, *, checks_all: bool) -> list[Command]:
    """Looks at the runs that a worker could not take, or at all runs."""
    state, fit, graphs = node.raft.state, node.registry.code_fit, Graphs(node)
    slicer, runs = TimeSlicer(node.clock, node.raft.fork_brake), state.tables.workflows
    for run_id in [each for each in fit.kept_graphs if each not in runs.by_id]:
        del fit.kept_graphs[run_id]
    commands, steps = list[Command](), 0
    for run_id in dict.fromkeys(runs.by_id if checks_all else _withheld_runs(node)):
        await slicer.step()
        if (flow := runs.by_id.get(run_id)) is None or flow.ended_ms:
            continue
        if (found := outdated_graph(state, fit, flow)) is None or _may_stay(node, flow, found):
            continue
        if not is_unstarted(state, flow.id):  # A worker has one of its jobs.
            continue
        with suppress(DataKeyMissing):
            if plans := await graphs.moved(flow, found.origins, found.current):
                commands.append(TakeCurrentGraph(flow.id, plans))
                steps += len(plans)
            else:
                fit.kept_graphs[flow.id] = found.current.name
        if steps >= STEPS_AT_ONCE:
            break
    return commands


def _withheld_runs(node: NodeParts) -> Iterator[int]:
    for lane, _ in withheld_lanes(node.ready):
        for job_id in islice(ready_job_ids(lane), JOBS_AT_ONCE):
            yield from (flow.id for flow, _ in node.registry.code_fit.steps_of(job_id))


def _may_stay(node: NodeParts, flow: Workflow, found: OutdatedGraph) -> bool:
    """Without `apps deploy`, a run keeps its graph while workers can run it."""
    state, fit = node.raft.state, node.registry.code_fit
    roots = (index for index, plan in enumerate(flow.plans) if plan.has_job and not plan.after)
    return not is_deployed(state, found.current.application) and all(
        has_fitting_worker(state, fit, flow, index) for index in roots
    )


class _Declared(NamedTuple):
    """A workflow in one version. `open_steps` get their payload or their wait from the caller."""

    manifest: ManifestRequest
    plans: dict[str, StepPlan]
    open_steps: set[str]


class Graphs:
    """Moves runs between the graphs of versions. It builds each graph once."""

    def __init__(self, node: NodeParts, known: dict[str, ManifestRequest] | None = None) -> None:
        self._node, self._manifests = node, known or {}
        self._graphs: dict[tuple[str, str], _Declared] = {}

    async def _declared(self, version: Version, name: str) -> _Declared:
        if version.name not in self._manifests:
            self._manifests[version.name] = stored_manifest(self._node, version)
        if (key := (version.name, name)) not in self._graphs:
            manifest = self._manifests[version.name]
            with acting_for(version):
                plans = await plans_of(self._node, version, manifest.workflows[name])
            open_steps = {each.id for each in plans if _is_open(manifest, each)}
            open_steps.difference_update(manifest.workflows[name].fixed)
            self._graphs[key] = _Declared(manifest, {each.id: each for each in plans}, open_steps)
        return self._graphs[key]

    async def input_problem(self, name: str, origin: Version, target: Version) -> str:
        """Returns why the runs that one version submits cannot take another's graph, or ""."""
        try:
            old, new = await self._declared(origin, name), await self._declared(target, name)
        except ProblemError as problem:
            return problem.detail
        if any(each.wait is not None and not each.after for each in old.plans.values()):
            return "a run starts with a wait, so it keeps its graph"
        if changed := old.open_steps ^ new.open_steps:
            return f"only one of the graphs passes the run's input to step {min(changed)}"
        for step_id in sorted(old.open_steps):
            task = old.plans[step_id].spec.name
            if new.plans[step_id].spec.name != task:
                return f"step {step_id} passes the run's input to another task"
            before, after = old.manifest.tasks.get(task), new.manifest.tasks.get(task)
            if before and after and (text := call_problem(after, before)):
                return f"in step {step_id}, {text}"
        return ""

    async def moved(
        self, flow: Workflow, origins: Sequence[Version], target: Version
    ) -> tuple[StepPlan, ...]:
        """Returns the run's unencrypted steps in the target's graph, or () if it cannot move."""
        if not origins or any(release_of(_keys(plan).wants) for plan in flow.plans):
            return ()
        origins = [each for each in origins if _has_contracts(each, flow)] or origins
        for origin in origins:
            if await self.input_problem(flow.name, origin, target):
                return ()
        old = await self._declared(origins[0], flow.name)
        new = await self._declared(target, flow.name)
        inputs = (plan.spec for plan in flow.plans if plan.id in new.open_steps)
        if not all(_binds_alike(spec, (*origins, target)) for spec in inputs):
            return ()
        jobs = [plan for plan in flow.plans if plan.has_job]
        if any(plan.spec.queue != old.plans[plan.id].spec.queue for plan in jobs):
            return ()  # The caller has chosen queues, perhaps those of a tenant.
        options = _RunOptions.of(jobs, old)
        plans = tuple(
            options.added_to(with_input(self._node, flow, plan, plan.id not in new.open_steps))
            for plan in new.plans.values()
        )
        try:
            plans = with_input_fields(self._node, flow, plans, target)
        except ProblemError:
            return ()
        parts = (part for plan in plans for part in (plan, plan.undo) if part is not None)
        return plans if all(len(_keys(part).keys) <= KEYS_MAX for part in parts) else ()


def _is_open(manifest: ManifestRequest, plan: StepPlan) -> bool:
    task = manifest.tasks.get(plan.spec.name)
    return plan.wait is not None or (takes_input(plan) and (task is None or bool(task.parameters)))


def _binds_alike(spec: JobSpec, versions: Sequence[Version]) -> bool:
    """Without a contract, a run's input goes to whichever parameter comes first."""
    tasks = filter(None, (each.outline.tasks.get(spec.name) for each in versions))
    names = {first.name for task in tasks for first in task.parameters[:1]}
    return bool(spec.contract) or len(names) <= 1


def _has_contracts(version: Version, flow: Workflow) -> bool:
    tasks, specs = version.outline.tasks, (plan.spec for plan in flow.plans)
    return all(
        Contract.parse(each.contract).digest == Contract.parse(tasks[each.name].contract).digest
        for each in specs
        if each.contract and each.name in tasks
    )


def _keys(job: StepPlan | Callback) -> KeySet:
    return (job.needs or Needs()).keys or KeySet(())


class _RunOptions(NamedTuple):
    """What a submission has added to the declared steps."""

    priority: int
    keys: dict[str, JobKey]
    created_by: str | None

    @classmethod
    def of(cls, jobs: Sequence[StepPlan], declared: _Declared) -> _RunOptions:
        priority, keys, created_by = DEFAULT_PRIORITY, dict[str, JobKey](), None
        for plan in jobs:
            code, created_by = declared.plans[plan.id], plan.spec.created_by
            if plan.spec.priority != code.spec.priority:
                priority = plan.spec.priority
            keys |= {each.name: each for each in _keys(plan).keys if each not in _keys(code).keys}
        return cls(priority, keys, created_by)

    def added_to(self, plan: StepPlan) -> StepPlan:
        if not plan.has_job:
            return plan
        undo = plan.undo
        if undo is not None:
            undo = replace(undo, spec=self._spec(undo.spec), needs=self._needs(undo))
        return replace(plan, spec=self._spec(plan.spec), needs=self._needs(plan), undo=undo)

    def _spec(self, spec: JobSpec) -> JobSpec:
        priority = self.priority if spec.priority == DEFAULT_PRIORITY else spec.priority
        return replace(spec, priority=priority).with_creator(self.created_by)

    def _needs(self, job: StepPlan | Callback) -> Needs | None:
        if not self.keys:
            return job.needs
        by_name = self.keys | {each.name: each for each in _keys(job).keys}
        keys = replace(_keys(job), keys=tuple(by_name[name] for name in sorted(by_name)))
        return replace(job.needs or Needs(), keys=keys)
