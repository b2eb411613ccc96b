"""Gives the job of a step the contract of the code that has written its input.

A step records which versions have produced its result. A later step that reads the result gets its
own task's contract in each of those versions, so no other release can drop one of the values.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_15, LEVEL_18
from cluster.machine.reducers.applications.assigned_contracts import lane_owner
from cluster.machine.reducers.workflows.outline import input_names
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import TaskCode
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.rows import Step, StepPlan, Workflow
from quorate.wire.contracts import assigned_text

WRITERS_MAX = 12  # of one step; the latest ones are kept


def note_writer(state: State, step: Step, worker_id: int) -> None:
    """Record the version of a worker that has completed one of the step's jobs."""
    worker = state.tables[WorkerVersions].find(worker_id)
    if worker is not None and state.level >= LEVEL_15 and worker.version not in step.writers:
        step.writers = (*step.writers, worker.version)[-WRITERS_MAX:]


def note_event(state: State, flow: Workflow, step: Step) -> None:
    """An event counts as written for the version that is current when it arrives."""
    owners = (lane_owner(state, plan.spec) for plan in flow.plans if plan.has_job)
    if (owner := next((each for each in owners if each.contract), None)) is not None:
        step.writers = (owner.version,)


def writers_of_inputs(flow: Workflow, plan: StepPlan) -> tuple[str, ...]:
    names = (name for source in plan.data_sources() for name in flow.steps[source].writers)
    return tuple(dict.fromkeys(names))[-WRITERS_MAX:]


def spec_of_step(state: State, flow: Workflow, plan: StepPlan) -> JobSpec:
    spec = plan.spec
    if spec.contract or not state.tables.applications.by_name:
        return spec
    writers = writers_of_inputs(flow, plan)
    fitting = [each for each in writers if not _has_other_inputs(state, each, flow, plan)]
    if writers and not fitting:
        return spec
    contract = _contract_in(state, fitting, spec.name)
    contract = contract or _current_contract(state, flow, plan)
    return replace(spec, contract=contract) if contract else spec


def _has_other_inputs(state: State, version_name: str, flow: Workflow, plan: StepPlan) -> bool:
    """A release may have written the input of a step that has other inputs in its own code: with
    `continue_runs`, or before a rerun gave the run another graph. Its contract would then keep the
    step from the only code that can run it."""
    if (version := state.tables.versions.find(version_name)) is None:
        return False
    outline = version.outline
    if flow.name not in outline.graphs:  # Another pool of its release may declare the workflow.
        pools = state.tables.versions.of(version.application)
        outlines = (each.outline for each in pools if each.release_name == version.release_name)
        outline = next((each for each in outlines if flow.name in each.graphs), outline)
    code = outline.graphs.get(flow.name, {}).get(plan.id)
    is_continuing = flow.name in outline.continuing
    if code is None or code.task != plan.spec.name:
        return is_continuing
    if not is_continuing and state.level < LEVEL_18:
        return False
    return code.inputs != input_names(flow.plans, plan)


def _contract_in(state: State, version_names: Iterable[str], task: str) -> str:
    tasks = filter(None, (declared_task(state, name, task) for name in version_names))
    return assigned_text([each.contract for each in tasks])


def declared_task(state: State, version_name: str, task: str) -> TaskCode | None:
    """The task may belong to another pool of the version's release."""
    if (version := state.tables.versions.find(version_name)) is None:
        return None
    if task in version.outline.tasks:
        return version.outline.tasks[task]
    for each in state.tables.versions.of(version.application):
        if each.release_name == version.release_name and task in each.outline.tasks:
            return each.outline.tasks[task]
    return None


def _current_contract(state: State, flow: Workflow, plan: StepPlan) -> str:
    """A payload that the code fixes needs no contract, because it is part of the graph."""
    owner = lane_owner(state, plan.spec)
    version = state.tables.versions.find(owner.version)
    code = None if version is None else version.outline.graphs.get(flow.name, {}).get(plan.id)
    return "" if code is not None and code.payload else owner.contract
