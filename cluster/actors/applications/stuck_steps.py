"""Explains why no live version of an application can run a step, and how the run can go on."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.continued_runs import is_inherited, overtaking_version
from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.live_versions import has_workers
from cluster.actors.applications.outdated_graphs import outdated_graph
from cluster.machine.reducers.applications.standing import has_accepted, is_deployed
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import Standing, standing_of
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.workflows.rows import Step, StepPlan, Workflow
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.workers import BUILT_IN_TASKS

STEPS_NAMED_MAX = 50


class Mismatch(NamedTuple):
    message: str
    is_replaced: bool  # The deployed code is newer than the run. Otherwise its code may yet come.


def advice_for_step(
    state: State, fit: CodeFit, version: Version, flow: Workflow, index: int
) -> str:
    """Say how a run gets past a waiting step that this version may not run."""
    graph = version.outline.graphs.get(flow.name)
    if graph is None:
        return f"`quorate workflows cancel {flow.id}` ends the run"
    differences, plan = fit.differences(version, flow, graph), flow.plans[index]
    has_code = plan.spec.name in BUILT_IN_TASKS or version.has_lane(plan.spec.queue, plan.spec.name)
    is_same = has_code and not _has_moved(state, version, plan) and index not in differences.changed
    is_overtaken = overtaking_version(state, fit, version, flow, index) is not None
    could_continue = is_same and not is_overtaken and not fit.rest_problem(differences, flow, index)
    may_skip = not differences.added or fit.may_skip_steps(version.application)
    if could_continue and may_skip and is_inherited(state, fit, version, flow):
        return f'a current release with `workflow("{flow.name}", continue_runs=True)` can run it'
    pairs = zip(flow.plans, flow.steps, strict=True)
    unfinished = (each.id for each, step in pairs if not step.is_over)
    start = next((each for each in (plan.id, *differences.added, *unfinished) if each in graph), "")
    if not start:
        return f"`quorate workflows mark {flow.id} {plan.id} skipped` skips the step"
    command = f"quorate workflows rerun {flow.id} --from {start}"
    if is_overtaken and not differences:  # A plain rerun would change nothing.
        return f"`{command} --original-graph` runs the step, which may repeat work of the fan-out"
    return f"`{command}` continues the run from there with the current graph"


def _has_moved(state: State, version: Version, plan: StepPlan) -> bool:
    """A task may have moved to another pool, although the code still names its old queue."""
    queue, task = plan.spec.queue, plan.spec.name
    code = version.outline.tasks.get(task)
    offers = state.tables.workers.active.offers
    return code is not None and not offers(queue, task) and offers(code.queue, task)


def retry_warning(
    state: State,
    fit: CodeFit,
    flow: Workflow,
    repeated: Collection[int],
    *,
    is_chosen: bool = False,
) -> str:
    """Warn if a retry of these steps would wait, because the code of no live worker can run one of
    the steps that are then unfinished, or if the run would skip new steps. Otherwise return "".

    `is_chosen` says that the operator has asked for the run's own graph."""
    versions = [*filter(None, map(fit.current_version, fit.owners_of(flow)))]
    if not versions:
        return ""
    steps = [  # Without a `total`, a fan-out with completed items counts as retried.
        Step(completed=step.completed, writers=step.writers) if index in repeated else step
        for index, step in enumerate(flow.steps)
    ]
    has_results = any(each.is_over for each in steps) or any(
        each.completed or each.bad for each in flow.steps
    )
    may_take_graph = not (flow.schedule_id or has_results or is_chosen) and all(
        flow.name in each.outline.graphs for each in versions
    )
    flow = replace(flow, steps=steps)
    continued = None if is_chosen else fit.continued_differences(versions[0], flow)
    unfit_rest = continued and continued.in_unfinished_steps(flow)
    continues_earlier_step = False  # Then the run cannot return to its own release.
    for index, (plan, step) in enumerate(zip(flow.plans, steps, strict=True)):
        if step.is_over or not plan.has_job:
            continue
        release = release_of(plan.needs.keys.wants) if plan.needs and plan.needs.keys else ""
        if release and release not in state.tables.workers.labels.values(RELEASE_LABEL):
            return (
                f"Run {flow.id} will wait at step {plan.id}: it requires release {release}, which "
                "has no worker."
            )
        if may_take_graph:  # It starts again like a new run, with the current graph.
            continue
        problems = [
            _code_problem(state, fit, each, flow, index, is_chosen=is_chosen) for each in versions
        ]
        if all(_has_moved(state, each, plan) for each in versions):
            problems = [f"the task {plan.spec.name} has moved to another queue"]
        if all(problems) and not has_fitting_worker(state, fit, flow, index, is_chosen=is_chosen):
            advice = advice_for_step(state, fit, versions[0], flow, index)
            if not continues_earlier_step:
                advice = (
                    f"The step runs when a worker of the run's own release is started, or {advice}"
                )
            return (
                f"Run {flow.id} will wait at step {plan.id}, which no live worker can run: "
                f"{problems[0]}. {advice}."
            )
        continues_earlier_step |= bool(step.completed and unfit_rest and not all(problems))
    if continued and continued.added and not unfit_rest and not may_take_graph:
        return (
            f"Run {flow.id} continues with its own graph, and skips: {step_names(continued.added)}."
        )
    return ""


def step_names(step_ids: Sequence[str]) -> str:
    more = len(step_ids) - STEPS_NAMED_MAX
    return ", ".join(step_ids[:STEPS_NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")


def _code_problem(
    state: State,
    fit: CodeFit,
    current: Version,
    flow: Workflow,
    index: int,
    *,
    is_chosen: bool = False,
) -> str:
    spec = flow.plans[index].spec
    problem = fit.step_problem(current, flow, index, is_chosen=is_chosen)
    return problem or Footprint(state, current.application).problem(
        current.outline, current.served, spec.queue, spec.name, is_bound=True
    )


def stuck_step(state: State, fit: CodeFit, flow: Workflow, index: int) -> Mismatch | None:
    """Return why a ready step of an application's run must fail. Return None if a worker can
    run it, or if the code can and only its workers are down.

    A failure would undo the completed steps, such as a payment. A deploy must not cause that, so
    such a run waits for an operator instead. So does the run of a deployed application, unless the
    deploy has accepted the plan's finding."""
    pairs = zip(flow.plans, flow.steps, strict=True)
    if flow.id in state.tables.outdated_runs.by_id or any(
        plan.undo is not None and (step.is_over or step.completed) for plan, step in pairs
    ):
        return None
    if has_fitting_worker(state, fit, flow, index) or outdated_graph(state, fit, flow):
        return None
    found = [_mismatch(state, fit, flow, index, owner) for owner in fit.owners_of(flow)]
    return found[0] if found and all(found) else None


def _mismatch(
    state: State, fit: CodeFit, flow: Workflow, index: int, owner: str
) -> Mismatch | None:
    current = fit.current_version(owner)
    if current is None or not has_workers(state, owner):
        return None
    if is_deployed(state, owner) and not has_accepted(state, owner, f"run:{flow.name}"):
        return None
    if not (problem := _code_problem(state, fit, current, flow, index)):
        return None
    message = f"version {current.id} cannot continue this run: {problem}"
    was_deployed = any(fit.declares(each, flow) for each in state.tables.versions.of(owner))
    is_replaced = was_deployed or flow.created_ms <= current.created_ms
    advice = (
        f"`quorate workflows rerun {flow.id} --failed` continues the run with the current graph"
    )
    return Mismatch(f"{message}. {advice}", is_replaced)


def has_fitting_worker(
    state: State, fit: CodeFit, flow: Workflow, index: int, *, is_chosen: bool = False
) -> bool:
    spec, tried = flow.plans[index].spec, set[str]()
    for row in state.tables.workers.values():
        if row.draining or spec.name not in row.spec.tasks:
            continue
        if spec.queue not in row.spec.queues and "*" not in row.spec.queues:
            continue
        if standing_of(state, row.spec.labels) is Standing.UNDEPLOYED:
            continue
        if (version := fit.version_of_worker(row.id)) is None:
            return True
        if version.name not in tried and not fit.step_problem(
            version, flow, index, is_chosen=is_chosen
        ):
            return True
        tried.add(version.name)
    return False
