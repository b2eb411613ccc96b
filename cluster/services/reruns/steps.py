"""Reruns steps of workflows, and marks steps as completed or skipped.

When a rerun takes the current graph, a changed option or fixed payload does not count as a changed
step, but a changed literal `each` list does. A teardown that the current graph has removed or
renamed does not run.

In a rerun of several dates, the runs beyond `max_parallel` are paused until their turn, and their
timeout starts then. A run that the user has paused stays paused.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from difflib import get_close_matches
from functools import partial
from typing import Any

from msgspec import UNSET, json
from msgspec.structs import replace

from cluster.actors.applications.stuck_steps import retry_warning
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.ledgers.updates import ledger_of
from cluster.machine.reducers.workflows import rerun_and_mark_steps
from cluster.machine.reducers.workflows.graph_replacement import new_plans, with_graph
from cluster.machine.reducers.workflows.step_readiness import PAYLOAD_BYTES_MAX
from cluster.machine.reducers.workflows.which_failures_are_handled import FAILED_STATES
from cluster.machine.stored.applications.commands import ChooseGraphs
from cluster.machine.stored.applications.tables import ChosenGraphs
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import TRIGGERED, Interval, by_time
from cluster.machine.stored.workflows.commands import MarkStep, RerunSteps, RerunWithGraph
from cluster.machine.stored.workflows.dag_index import Graph
from cluster.machine.stored.workflows.job_tags import results_tag
from cluster.machine.stored.workflows.rows import (
    MAP_ITEM_REF,
    RUNNING,
    StepPlan,
    Workflow,
    parse_ref,
)
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS_MAX
from cluster.machine.views import ScheduleView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_follow_ups
from cluster.services.applications.current_graph import declared_plans, is_same_graph
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import time_field
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.jobs.declared_task_defaults import with_defaults
from cluster.services.jobs.items_of_map_steps import completed_ids
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.repairs.preview import confirm_of
from cluster.services.repairs.step_selection import steps_of_rerun
from cluster.services.repairs.workflow_plans import TRIES_MAX, WorkflowPlan, keeps_changing
from cluster.services.reruns.rerun_metadata import with_run_metadata
from cluster.services.schedules.create_and_update import find as find_schedule
from cluster.services.schedules.runs_by_date import (
    LedgerReader,
    RunPeriod,
    bound_ms,
    date_of_run,
    period_of,
)
from cluster.services.workflows.failure_rules import (
    DEFAULT_RULE,
    effective_rule,
    lacks_rule,
    plans_with_rule,
)
from cluster.services.workflows.management import (
    find_workflow,
    render_workflow,
    require_readable_data,
)
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.services.workflows.waits_in_tenants import with_waits_in_tenant
from quorate.wire import workflows as wire
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep
from quorate.wire.schedules import PARALLEL_DEFAULT, RerunDatesRequest

RUNS_MAX, STEPS_IN_RUNS_MAX = 1_000, 20_000  # One log entry clears them all.
WARNINGS_MAX = 20
LISTED_MAX = 10  # step ids or dates in one message
UNCHANGED = "Nothing was changed."
KEEPS_GRAPH = (None, "original")


async def rerun_workflow(
    node: NodeParts, workflow_id: str, request: wire.RerunRequest
) -> wire.RerunAnswer:
    """Clears steps and everything downstream, so that they run again."""
    workflow = _find_run(node, workflow_id)
    warnings = list[str]()
    request = await _with_graph_chosen(node, [workflow], request, warnings)
    if request.graph in KEEPS_GRAPH:
        for number, step_id in enumerate(request.steps):
            _require_step(workflow, step_id, f"/steps/{number}")
    return await _rerun(node, [workflow], request, warnings)


async def rerun_dates(
    node: NodeParts, schedule_id: str, request: RerunDatesRequest
) -> wire.RerunAnswer:
    """Clears steps in the latest run of each date in a range: in all of these runs, or in none."""
    schedule = find_schedule(node, schedule_id)
    request = replace(
        request, max_parallel=request.max_parallel or schedule.max_active_runs or None
    )
    timezone = schedule.plan.timezone
    bound_ms(timezone, request.from_, "/from")  # Both bounds are required, so "" is refused.
    bound_ms(timezone, request.to, "/to")
    period = period_of(timezone, request.from_, request.to)
    workflows, warnings = await _runs_in(node, schedule, period, request)
    request = await _with_graph_chosen(node, workflows, request, warnings)
    if request.steps and request.graph in KEEPS_GRAPH:
        warnings += await _check_steps(node, workflows, request)
    return await _rerun(node, workflows, request, warnings)


async def mark_step(
    node: NodeParts, workflow_id: str, request: wire.MarkRequest
) -> wire.WorkflowView:
    state = node.raft.state
    workflow = _find_run(node, workflow_id)
    index = _require_step(workflow, request.step, "/step")
    output = b"" if request.output is UNSET else bytes(request.output)
    command = MarkStep(
        workflow.id, request.step, request.status == "skipped", output, PRINCIPAL.get().label
    )
    if output:
        _check_output(workflow, index, command)
    graph = state.tables.workflows.graphs[workflow.id]
    if marked := rerun_and_mark_steps.steps_to_mark(workflow, graph, command):
        _require_changeable(node, workflow, marked)
        if not command.skips:
            _require_outputs(workflow, graph, marked, has_output=bool(output))
            if not request.allow_partial:
                _require_all_items(workflow, marked)
        command = replace(command, events=_bypassed_events(workflow, marked))
        await _propose(node, command)
    return await render_workflow(node, find_workflow(node, str(workflow.id)))


def _bypassed_events(workflow: Workflow, marked: set[int]) -> tuple[tuple[str, str], ...]:
    """Returns the value of `MarkStep.events`."""
    events = []
    for index in sorted(marked):
        plan = workflow.plans[index]
        if workflow.logical is None or plan.wait is None:
            continue
        name = workflow.logical.filled(plan.wait.event.encode()).decode()
        if name != plan.wait.event or not workflow.steps[index].started_ms:
            events.append((plan.id, name))
    return tuple(events)


def _find_run(node: NodeParts, text: str) -> Workflow:
    workflow_id = find_workflow(node, text).id
    return node.raft.state.tables.workflows.by_id[workflow_id]


def _require_step(workflow: Workflow, step_id: str, pointer: str) -> int:
    """Returns the index of the step with this id. Raises ProblemError if there is none."""
    ids = [plan.id for plan in workflow.plans]
    if step_id in ids:
        return ids.index(step_id)
    close = get_close_matches(step_id[:100], ids, 1)
    hint = f"Did you mean {close[0]!r}?" if close else f"Its steps are {_join_truncated(ids)}."
    raise validation_error(pointer, f"Workflow {workflow.id} has no step {step_id[:100]!r}. {hint}")


def _join_truncated(names: Sequence[str]) -> str:
    more = len(names) - LISTED_MAX
    return ", ".join(names[:LISTED_MAX]) + (f" and {more} more" if more > 0 else "")


def _require_changeable(node: NodeParts, workflow: Workflow, indexes: Collection[int]) -> None:
    if why := rerun_and_mark_steps.refusal_reason(node.raft.state, workflow, indexes):
        raise ProblemError("conflict", f"Workflow {workflow.id} cannot be changed. {why}")


async def _propose(node: NodeParts, command: RerunSteps | MarkStep) -> bool:
    """Returns False if the command's decision is outdated."""
    require_follow_ups(node.raft.state, command)
    result = await node.proposer.propose(command)
    if result is Rejected.STALE_VERSION:
        return False
    if result is Rejected.FULL:
        raise ProblemError(
            "conflict",
            f"The cluster has reached its limit of {WORKFLOWS_MAX:,} running workflows. "
            f"{UNCHANGED} Try again when some have ended.",
        )
    if result is Rejected.STEPS_FOLLOWED:
        raise problem_from_rejection(result)
    if isinstance(result, Rejected):
        raise ProblemError(
            "conflict", f"A workflow changed while this request was handled. {UNCHANGED} Try again."
        )
    return True


# -- reruns --------------------------------------------------------------------------------------


def _latest_runs(
    node: NodeParts, schedule: ScheduleView, intervals: Sequence[Interval]
) -> list[Interval]:
    """Returns the workflow runs to repeat. A triggered run, whose interval is partial, counts only
    if no other run writes its date."""
    runs = [each for each in intervals if each.is_workflow and each.run_id]
    if all(each.kind != TRIGGERED for each in runs):
        return runs
    ledger = ledger_of(node.raft.state, node.raft.state.tables.schedules[schedule.id])
    planned = [each for each in runs if each.kind != TRIGGERED]
    complete_dates = {date_of_run(each) for each in planned if each.facts.triggered_ms}
    triggered = {
        date_of_run(each): each
        for each in runs
        if each.kind == TRIGGERED and not ledger.is_superseded(each.run_id, each.nominal_ms)
    }
    partial_runs = [run for date, run in triggered.items() if date not in complete_dates]
    return sorted([*planned, *partial_runs], key=by_time)


async def _runs_in(
    node: NodeParts, schedule: ScheduleView, period: RunPeriod, request: RerunDatesRequest
) -> tuple[list[Workflow], list[str]]:
    """Returns the workflows of a schedule in a range, and warnings about dates that have none."""
    intervals = []
    if schedule.keep_runs:
        reader = LedgerReader(
            node,
            schedule.id,
            STEPS_IN_RUNS_MAX,
            whole_plan=True,
            backwards=False,
            unsettled=True,
        )
        intervals = await reader.oldest_first(period, node.planner.now_ms + 1)
    if len(intervals) > STEPS_IN_RUNS_MAX:
        raise validation_error("/to", "The range has too many occurrences. Split the range.")
    records = _latest_runs(node, schedule, intervals)
    tables, principal = node.raft.state.tables, PRINCIPAL.get()
    if not records and schedule.workflow is None:
        detail = "This schedule starts jobs, which have no steps. Backfill the dates instead."
        raise ProblemError("conflict", detail)
    if not records:
        problem = "The schedule has no run in this range. Backfill it to start some."
        if period.from_ms <= ledger_of(node.raft.state, tables.schedules[schedule.id]).forgotten_ms:
            problem = "The schedule no longer lists the runs of this range. Backfill it instead."
        raise validation_error("/from", problem)
    workflows = [*filter(None, (tables.workflows.by_id.get(record.run_id) for record in records))]
    if (
        len(records) > RUNS_MAX
        or sum(len(workflow.steps) for workflow in workflows) > STEPS_IN_RUNS_MAX
    ):
        raise validation_error(
            "/to",
            f"The range has {len(records):,} runs with "
            f"{sum(len(workflow.steps) for workflow in workflows):,} steps. "
            f"One rerun can cover {RUNS_MAX:,} runs with "
            f"{STEPS_IN_RUNS_MAX:,} steps in total. Split the range.",
        )
    if principal.queues and not all(
        principal.sees(plan.spec.queue) for workflow in workflows for plan in workflow.plans
    ):
        raise ProblemError(
            "forbidden",
            "A workflow run that you selected has a step in a queue that this API key may not "
            "use. Use a key that includes the queues of all steps.",
        )

    def dates(days: Iterable[str]) -> str:
        return _join_truncated([*dict.fromkeys(days)])

    warnings = []
    selected = (r for r in records if not request.only_failed or r.state != lifecycle.COMPLETED)
    if evicted := dates(date_of_run(r) for r in selected if r.run_id not in tables.workflows.by_id):
        problem = f"The cluster no longer keeps the runs of {evicted}."
        warnings.append(_warn_or_raise(request, problem, "Backfill these dates instead"))
    if unknown := dates(
        map(date_of_run, [each for each in intervals if not each.run_id][:RUNS_MAX])
    ):
        warnings.append(f"No run is on record for {unknown}. Backfill these dates to run them.")
    return workflows, warnings


async def _check_steps(
    node: NodeParts, workflows: Sequence[Workflow], request: RerunDatesRequest
) -> list[str]:
    """Refuses a step that no run has. Returns a warning if only some runs have all named steps,
    because the definition has changed."""
    unknown_steps, incomplete_dates, slicer = (
        set(request.steps),
        list[str](),
        TimeSlicer(node.clock),
    )
    for workflow in workflows:
        await slicer.step()
        ids = {plan.id for plan in workflow.plans}
        unknown_steps -= ids
        if not ids.issuperset(request.steps):
            incomplete_dates.append(_nominal_time_and_date(workflow)[1] or "")
    for number, step_id in enumerate(request.steps):
        if workflows and step_id in unknown_steps:
            _require_step(workflows[-1], step_id, f"/steps/{number}")
    if not incomplete_dates:
        return []
    problem = (
        f"The runs of {_join_truncated([*dict.fromkeys(incomplete_dates)])} do not have all "
        "of these steps."
    )
    return [_warn_or_raise(request, problem, "Backfill these dates to run the new definition")]


def _warn_or_raise(request: wire.RerunRequest, problem: str, advice: str) -> str:
    """Returns the problem as a warning if the request accepts it, and raises it otherwise."""
    if not request.ignore_missing:
        raise ProblemError("conflict", f"{problem} {UNCHANGED} {advice}, or set ignore_missing.")
    return problem


async def _with_graph_chosen[R: wire.RerunRequest](
    node: NodeParts, workflows: Sequence[Workflow], request: R, warnings: list[str]
) -> R:
    """Decides for a request that names no graph. If the deployed graph differs, the runs of a named
    application get it, and other runs keep theirs with a warning."""
    if request.graph is not None:
        return request
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    for workflow in workflows:
        await slicer.step()
        scheduled = state.tables.schedule_workflows.find(workflow.schedule_id)
        plans = await declared_plans(node, workflow) if scheduled is None else scheduled.steps
        if not plans or is_same_graph(node, workflow.plans, plans):
            continue
        if not node.registry.code_fit.owners_of(workflow):
            warnings.append(
                "The schedule's graph or payloads have changed, and this rerun uses the earlier "
                "ones. Pass --current-graph to use the deployed ones."
            )
            break
        if not request.downstream:
            raise validation_error(
                "/downstream",
                "The deployed graph differs from the run's, and a rerun with another graph always "
                "reruns the steps downstream. Allow that, or choose the original graph.",
            )
        return replace(request, graph="current")
    return request


def _graph_choice(
    node: NodeParts, workflows: Sequence[Workflow], request: wire.RerunRequest
) -> ChooseGraphs | None:
    """Returns the command that lets an application's workers run a graph that the caller has
    chosen although their code differs, or that ends this."""
    is_chosen, chosen = (
        request.graph not in (None, "current"),
        node.raft.state.tables[ChosenGraphs],
    )
    owned = (each.id for each in workflows if node.registry.code_fit.owners_of(each))
    ids = tuple(each for each in owned if (each in chosen.by_id) != is_chosen)
    return ChooseGraphs(ids, is_chosen) if ids else None


async def _rerun_command(
    node: NodeParts, workflows: Sequence[Workflow], request: wire.RerunRequest
) -> RerunSteps:
    """Returns the command for a request, still without its workflows."""
    options = tuple(request.steps), request.downstream, request.only_failed
    if request.graph is None or request.graph == "original":
        return RerunSteps((), *options)
    if not request.downstream:
        raise validation_error(
            "/downstream", "A rerun with another graph always reruns the steps downstream."
        )
    if isinstance(request.graph, str):
        plans = await declared_plans(node, workflows[0]) if len(workflows) == 1 else ()
        return RerunWithGraph((), *options, plans=with_run_metadata(plans, workflows))
    definition, fill = (
        wire.WorkflowRequest("rerun", request.graph),
        partial(with_defaults, node),
    )
    require_unsharded(node, definition)
    try:
        building = build_step_plans(definition, node.settings, fill, will_run=True)
        plans = with_waits_in_tenant(node, await TimeSlicer(node.clock).run(building))
    except ProblemError as problem:
        problem.pointer = "/graph" + (problem.pointer or "").removeprefix("/steps")
        raise
    require_readable_data(node, plans)
    plans = _with_rule_of_runs(node, plans, workflows)
    return RerunWithGraph((), *options, plans=with_run_metadata(plans, workflows))


def _with_rule_of_runs(
    node: NodeParts, plans: tuple[StepPlan, ...], workflows: Sequence[Workflow]
) -> tuple[StepPlan, ...]:
    """Gives new steps the failure rule for the runs that have stored none. The state machine keeps
    a stored rule. Raises ProblemError."""
    state = node.raft.state
    rules = {effective_rule(state, each.plans) for each in workflows if lacks_rule(each.plans)}
    if len(rules) > 1 and lacks_rule(plans):
        raise ProblemError(
            "conflict",
            f"These runs have different failure rules. {UNCHANGED} Rerun fewer dates at a time.",
        )
    return plans_with_rule(plans, min(rules, default=DEFAULT_RULE))


def _with_new_graph(node: NodeParts, workflow: Workflow, command: RerunSteps) -> Workflow:
    """Returns the workflow with the graph that it has after the rerun. Raises ProblemError."""
    if not isinstance(command, RerunWithGraph):
        return workflow
    if not (plans := new_plans(node.raft.state, workflow, command)):
        raise ProblemError(
            "conflict",
            f"Workflow {workflow.id} has no schedule, so the cluster does not know its current "
            "graph. Pass the steps as `graph`, in Python as graph=flow.definition(...).",
        )
    old, new = (
        {node.data_keys.owner_of(plan.spec.queue) for plan in each}
        for each in (workflow.plans, plans)
    )
    if old != new:
        detail = f"The steps of the new graph belong to another tenant than workflow {workflow.id}."
        raise ProblemError("conflict", detail)
    preview = with_graph(workflow, plans)
    for number, step_id in enumerate(command.steps):
        _require_step(preview, step_id, f"/steps/{number}")
    return preview


def _same_items(node: NodeParts, old: Workflow, new: Workflow) -> Iterator[tuple[int, str]]:
    """Yields the steps with equal literal items. The state machine cannot decrypt them."""
    keys, old_plans = node.data_keys, {plan.id: plan for plan in old.plans if plan.items}

    def plain(plan: StepPlan) -> bytes:
        return json.format(keys.decrypt(plan.items, keys.owner_of(plan.spec.queue)), indent=-1)

    for plan in new.plans:
        if plan.items and plan.id in old_plans and plain(plan) == plain(old_plans[plan.id]):
            yield old.id, plan.id


async def _rerun(
    node: NodeParts,
    workflows: Sequence[Workflow],
    request: wire.RerunRequest,
    warnings: list[str],
) -> wire.RerunAnswer:
    for _ in range(TRIES_MAX):
        if (answer := await _try_rerun(node, workflows, request, [*warnings])) is not None:
            return answer
    raise keeps_changing()


async def _try_rerun(
    node: NodeParts,
    workflows: Sequence[Workflow],
    request: wire.RerunRequest,
    warnings: list[str],
) -> wire.RerunAnswer | None:
    """Checks every workflow, and then clears the steps of all of them with one command. Returns
    None if a workflow has changed meanwhile."""
    plan = WorkflowPlan(node, confirm_of(request))
    command = await _rerun_command(node, workflows, request)
    if isinstance(request, RerunDatesRequest):
        command = replace(command, max_parallel=request.max_parallel or PARALLEL_DEFAULT)
    runs, slicer = list[wire.ClearedRun](), TimeSlicer(node.clock)
    for workflow in workflows:
        await slicer.step()
        await node.raft.between_entries()
        graph = node.raft.state.tables.workflows.graphs.get(workflow.id)
        if graph is None:
            raise ProblemError("conflict", f"Workflow {workflow.id} is no longer kept. {UNCHANGED}")
        after = _with_new_graph(node, workflow, command)
        if isinstance(command, RerunWithGraph):
            same_items = (*command.same_items, *_same_items(node, workflow, after))
            command = replace(command, same_items=same_items)
        selected = steps_of_rerun(node.raft.state, workflow, command)
        indexes = [*selected.cleared]
        if not indexes and selected.kept is None:
            continue
        _require_changeable(node, workflow, indexes)
        cleared = {*indexes}
        if selected.kept is not None:
            cleared = {*range(len(after.plans))} - selected.kept.keys()
        plan.preview.warn(*_blocked_steps(after, cleared))
        plan.preview.warn(_step_without_code(node, workflow, cleared, request))
        ids = [after.plans[index].id for index in sorted(cleared)]
        running = [
            workflow.plans[index].id for index in indexes if workflow.steps[index].state == RUNNING
        ]
        runs.append(
            wire.ClearedRun(str(workflow.id), *_nominal_time_and_date(workflow), ids, running)
        )
        await plan.add_rerun(workflow, selected)
        if lost := await _lost_results(node, after, cleared):
            warnings.append(_warn_or_raise(request, lost, "Rerun that step too"))
    command = replace(command, workflow_ids=tuple(int(run.workflow_id) for run in runs))
    preview = plan.preview.confirmed(confirm_of(request))
    warnings[:0] = preview.warnings
    if request.dry_run:
        require_follow_ups(node.raft.state, command)
    elif runs:
        added = sorted((max(len(run.steps) - len(run.cancels), 0) for run in runs), reverse=True)
        async with reserve_job_quota(node, sum(added[: command.max_parallel or None])):
            cleared_runs = [each for each in workflows if each.id in command.workflow_ids]
            if (choice := _graph_choice(node, cleared_runs, request)) is not None:
                require_follow_ups(node.raft.state, command)
                await node.proposer.propose(choice)
            if not await _propose(node, replace(command, decision=plan.decision())):
                return None
    if (more := len(warnings) - WARNINGS_MAX) > 0:
        warnings[WARNINGS_MAX:] = [f"{more} more warnings are not shown."]
    used = "given" if isinstance(request.graph, list) else request.graph or "original"
    return wire.RerunAnswer(request.dry_run, runs, warnings, used, preview)


def _nominal_time_and_date(workflow: Workflow) -> tuple[Any, str | None]:
    """Returns the nominal time and the date of a scheduled run."""
    if workflow.logical is None:
        return None, None
    return time_field(workflow.logical.nominal_ms), workflow.logical.run_date.isoformat()


def _blocked_steps(workflow: Workflow, cleared: set[int]) -> Iterator[str]:
    """Yields a warning for each cleared step that needs a failed step which is not cleared."""
    for index in sorted(cleared):
        plan = workflow.plans[index]
        for edge in plan.after if plan.join in (0, len(plan.after)) else ():
            state = workflow.steps[edge.step].state
            is_needed = edge.on == "success" and not edge.at_least
            if is_needed and edge.step not in cleared and state in FAILED_STATES:
                yield (
                    f"Step {plan.id} of workflow {workflow.id} will be skipped, because step "
                    f"{workflow.plans[edge.step].id} is {lifecycle.STATUS[state]} and is not rerun."
                )
                break


def _step_without_code(
    node: NodeParts, workflow: Workflow, cleared: set[int], request: wire.RerunRequest
) -> str:
    """Returns a warning if the run keeps its graph, and would then wait. Otherwise returns ""."""
    if request.graph not in (None, "original"):
        return ""
    state, fit = node.raft.state, node.registry.code_fit
    return retry_warning(state, fit, workflow, cleared, is_chosen=request.graph == "original")


def _sources(workflow: Workflow, indexes: Collection[int]) -> set[int]:
    """Returns the steps whose output or outcome these steps receive, also via nested workflows."""
    refs = {ref for index in indexes for ref in workflow.plans[index].inputs} - {MAP_ITEM_REF}
    found = {source for source, form in map(parse_ref, refs) if form in ("output", "outcome")}
    for index in reversed(range(len(workflow.plans))):
        if index in found and workflow.plans[index].is_whole:
            found.update(workflow.plans[index].sources())
    return found


async def _lost_results(node: NodeParts, workflow: Workflow, cleared: set[int]) -> str:
    """Describes the first input of the cleared steps that is no longer available, or returns "".

    A workflow keeps the outputs that its steps receive. But a step that receives only the summary
    of a map step looks for the items' results in the job history."""
    readers = [index for index in cleared if workflow.plans[index].has_job]
    for index in sorted(_sources(workflow, readers) - cleared):
        plan, step = workflow.plans[index], workflow.steps[index]
        if not step.completed:
            continue
        tag = results_tag(workflow, plan)
        if len(await completed_ids(node, tag, plan.spec.name)) < step.completed:
            return (
                f"The job history no longer has the item results of step {plan.id} in workflow "
                f"{workflow.id}, which a cleared step may read."
            )
    return ""


# -- marks ---------------------------------------------------------------------------------------


def _check_output(workflow: Workflow, index: int, command: MarkStep) -> None:
    plan, output = workflow.plans[index], command.output
    if command.skips:
        raise validation_error("/output", "A skipped step has no output. Leave `output` out.")
    if plan.is_whole:
        raise validation_error(
            "/output", f"Step {plan.id} is a nested workflow. Mark the steps inside it."
        )
    if plan.is_group:
        raise validation_error(
            "/output",
            f"Step {plan.id} has `each`, so its output is the summary of its items and cannot be "
            "set. Leave `output` out.",
        )
    if len(output) > PAYLOAD_BYTES_MAX:
        detail = f"The output has {len(output)} bytes, and {PAYLOAD_BYTES_MAX} are allowed."
        raise ProblemError("payload_too_large", detail, pointer="/output")
    if is_too_deep(output):
        raise validation_error(
            "/output", f"The output is nested too deeply: {NESTED_MAX} levels are allowed."
        )
    for later in workflow.plans:
        if later.each == index and not output.startswith(b"["):
            raise validation_error(
                "/output", f"The output must be a list, because step {later.id} iterates it."
            )


def _require_all_items(workflow: Workflow, marked: set[int]) -> None:
    """Raises ProblemError if a later step would take some of a marked fan-out's results for all."""
    steps = workflow.steps
    # Maps each step with a partial result to its fan-out. A nested workflow passes the result on.
    origins = {index: index for index in marked if steps[index].completed < steps[index].total}
    for later, reader in enumerate(workflow.plans):
        if later in marked or not (sources := origins.keys() & reader.sources()):
            continue
        if reader.is_whole:
            origins[later] = origins[min(sources)]
            continue
        # These dependencies tell that the reader expects a partial result, or only counts.
        tolerated = {
            origins.get(edge.step)
            for edge in reader.after
            if edge.on != "success"
            or 0 < edge.at_least <= steps[edge.step].completed
            or (edge.at_least and edge.step not in reader.item_sources())
        } - {reader.each}
        if partial_steps := {origins[source] for source in sources} - tolerated:
            index = min(partial_steps)
            raise ProblemError(
                "conflict",
                f"Only {steps[index].completed:,} of the {steps[index].total:,} items of step "
                f"{workflow.plans[index].id} have completed, so step {reader.id} would get a "
                f"partial result. {UNCHANGED} Let the items finish or retry the workflow. To "
                "continue without them, set allow_partial (--allow-partial).",
            )


def _require_outputs(
    workflow: Workflow, graph: Graph, marked: set[int], *, has_output: bool
) -> None:
    """Raises ProblemError if manually marking these steps would let a later step run with null in
    place of an output that it reads.
    """
    released = rerun_and_mark_steps.steps_after_mark(workflow, graph, marked)
    bypassed = set(marked)  # the marked steps, and the unsuccessful steps that they depend on
    for index in reversed(range(len(workflow.plans))):
        for edge in workflow.plans[index].after if index in bypassed else ():
            if workflow.steps[edge.step].state != lifecycle.COMPLETED:
                bypassed.add(edge.step)
    for later in sorted(released):
        reader = workflow.plans[later]
        if reader.is_whole and later not in graph.outcome_needed:
            continue
        conditions = (edge.step for edge in reader.after if edge.when is not None)
        for index in sorted(
            bypassed & {*reader.inputs, *reader.item_sources(), reader.each, *conditions}
        ):
            plan, state = workflow.plans[index], workflow.steps[index].state
            if index in marked:
                is_timer = plan.wait is not None and not plan.wait.event
                if not (has_output or is_timer or plan.is_group):
                    raise validation_error(
                        "/output",
                        f"Step {reader.id} reads the output of step {plan.id}. Mark step "
                        f"{plan.id} with an `output`, which may be null.",
                    )
            elif state != lifecycle.SKIPPED and all(edge.step != index for edge in reader.after):
                raise ProblemError(
                    "conflict",
                    f"Step {reader.id} reads the output of step {plan.id}, which has not "
                    f"completed. Mark step {plan.id} first.",
                )
