"""Submits, shows, cancels, retries, pauses and resumes workflows."""

import math
import re
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Meta
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views as job_views
from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.reducers.workflows import views
from cluster.machine.reducers.workflows.advancing import waits_for_memory
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import workflow_retry_refusal
from cluster.machine.reducers.workflows.unique_keys import has_failed_holder, holder
from cluster.machine.reducers.workflows.views import (
    EdgeView,
    StepView,
    WorkflowSummary,
    WorkflowView,
)
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    PauseWorkflow,
    RetryWorkflow,
    SubmitDatedWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.key_namespaces import key_as_given, stored_workflow_key
from cluster.services.access.payload_redaction import visible_cause
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import require_follow_ups
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.parameters import PageQuery, WaitQuery, WhileConnected
from cluster.services.base.times import time_field, to_ms
from cluster.services.jobs.admission import admit, ahead_of_backlog, reserve_job_quota
from cluster.services.jobs.declared_task_defaults import declared_argument_keys
from cluster.services.jobs.keys_in_shared_queues import separated_workflow
from cluster.services.jobs.lookup_and_listing import (
    decode_cursor,
    encode_cursor,
    find_job_on_any_node,
    truncated_text,
)
from cluster.services.jobs.rendering import output_json, pending_reason
from cluster.services.jobs.replayed_submissions import replayed_workflow
from cluster.services.jobs.request_to_job_groups import logical_time_of
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.jobs.stopped_jobs import stopped_item
from cluster.services.jobs.submission import KeyReader, earlier_result_if_full
from cluster.services.jobs.submission_warnings import definition_warnings
from cluster.services.jobs.submitting_job import notes_of_step, steps_with_parent
from cluster.services.jobs.tenant_placement import placed
from cluster.services.repairs.preview import confirm_of
from cluster.services.repairs.workflow_plans import TRIES_MAX, WorkflowPlan, keeps_changing
from cluster.services.workflows.key_holders import require_same_workflow
from cluster.services.workflows.list_search import SearchedWorkflow, WorkflowSearch, parse_search
from cluster.services.workflows.run_arguments import RunArguments, run_arguments
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.services.workflows.waits_in_tenants import with_waits_in_tenant
from quorate.wire import workflows as wire
from quorate.wire.base import Page
from quorate.wire.parsing.encoded_attributes import workflow_tag
from quorate.wire.parsing.job_fields import Instant

PREVIEW_BYTES = 500


class WorkflowQuery(WaitQuery, forbid_unknown_fields=True, frozen=True):
    payload: Annotated[bool, Meta(description="Also return the workflow's arguments.")] = False


class WorkflowsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    status: Literal["", wire.Status] = ""
    name: str = ""
    search: Annotated[
        str,
        Meta(
            max_length=1_000,
            description="Words that must all match. Each is an id, an argument such as "
            "`customer=4711`, a filter (`queue:`, `name:`, `tag:`, `metadata:`, `description:`, "
            "`created_by:` or `error:`) that one of the steps matches, or text "
            "in the name, key, run date or `payload`, in any case.",
        ),
    ] = ""
    template: Annotated[str, Meta(description="A template's name, or name@version.")] = ""
    since: Annotated[Instant | None, Meta(description="Started at or after this time.")] = None
    until: Annotated[Instant | None, Meta(description="Started before this time.")] = None
    schedule: Annotated[str, Meta(description="Only the runs of this schedule.")] = ""


async def plans_of_request(node: NodeParts, request: wire.WorkflowRequest) -> tuple[StepPlan, ...]:
    """Validates a submitted workflow, and builds its steps. Raises ProblemError."""
    require_unsharded(node, request)
    fill = partial(placed, node)
    building = build_step_plans(request, node.settings, fill, will_run=True)
    plans = await TimeSlicer(node.clock).run(building)
    plans = with_waits_in_tenant(node, plans)
    require_readable_data(node, plans)
    return plans


class SubmittedWorkflow(NamedTuple):
    view: wire.WorkflowView
    result: Submitted
    is_new: bool


async def submit_workflow_plans(
    node: NodeParts,
    request: wire.WorkflowRequest,
    read_key: KeyReader,
    plans: tuple[StepPlan, ...],
) -> SubmittedWorkflow:
    warnings = await TimeSlicer(node.clock).run(definition_warnings(node, plans))
    plans = steps_with_parent(node, tuple(ahead_of_backlog(node, [*plans])), request.key or "")
    queues = (plan.spec.queue for plan in plans if plan.has_job)
    key = read_key(queues)
    command = SubmitWorkflow(
        name=request.name,
        steps=plans,
        key=await stored_workflow_key(node, request.key or "", plans),
        request_key=key.key,
        fingerprint=key.fingerprint,
        request_ttl_ms=key.ttl_ms,
        timeout_ms=to_ms(request.timeout_seconds or 0),
        key_ttl_ms=_key_ttl_ms(node, request),
    )
    if request.logical_time is not None:
        logical = logical_time_of(request.logical_time)
        command = SubmitDatedWorkflow(**msgspec.structs.asdict(command), logical=logical)
    result: Submitted
    try:
        jobs_by_queue = Counter(plan.spec.queue for plan in plans if plan.has_job)
        admit(node, jobs_by_queue)
        async with (
            reserve_job_quota(node, len(plans), jobs_by_queue),
            separated_workflow(node, command, request.key or "") as command,
        ):
            result = await _propose_submission(node, command)
    except ProblemError as problem:
        if (earlier := await earlier_result_if_full(node, key, problem)) is None:
            raise
        result = earlier
    view = views.workflow(node.raft.state, result.first)
    if view is None and views.end_of_key(node.raft.state, command.key)[0]:
        require_same_workflow(node.raft.state, command, result.first)
        pruned = await _pruned_workflow_view(node, command, request, result.first)
        return SubmittedWorkflow(pruned, result, is_new=False)
    view = _require_visible(view, str(result.first))
    if not result.count:
        require_same_workflow(node.raft.state, command, result.first)
    answer = await render_workflow(node, view)
    answer = msgspec.structs.replace(answer, warnings=warnings or UNSET)
    return SubmittedWorkflow(answer, result, is_new=result.count > 0)


async def _propose_submission(node: NodeParts, command: SubmitWorkflow) -> Submitted:
    """Raises ProblemError, which names the repair if a failed run keeps the key."""
    if (replayed := replayed_workflow(node.raft.state, command.key)) is not None:
        return replayed
    try:
        result: Submitted = await propose(node, command)
    except ProblemError as problem:
        state = node.raft.state
        if problem.code != "conflict" or not has_failed_holder(state, command.key):
            raise
        run_id = holder(state, command.key)
        require_same_workflow(state, command, run_id)
        repair = f"Continue it with `quorate workflows retry {run_id}`, or use another key."
        if run_id not in state.tables.workflows.by_id:
            repair = "That run is no longer kept, so check its effects and use another key."
        detail = (
            f"Workflow {run_id} has failed and keeps this key, because it may have had effects "
            f"that a new run would repeat. {repair}"
        )
        raise ProblemError("conflict", detail, pointer="/key") from None
    return result


def _key_ttl_ms(node: NodeParts, request: wire.WorkflowRequest) -> int:
    """Returns how long the workflow's key is kept. The default is `idempotency_ttl_seconds`."""
    ttl_s = request.key_ttl_seconds
    if request.key is None:
        return 0
    return to_ms(node.settings.idempotency_ttl_seconds if ttl_s is None else ttl_s)


async def _pruned_workflow_view(
    node: NodeParts, command: SubmitWorkflow, request: wire.WorkflowRequest, workflow_id: int
) -> wire.WorkflowView:
    """Builds the response for a pruned workflow whose key is still known, from the job history."""
    end, results = views.end_of_key(node.raft.state, command.key)
    status: Any = end
    specs = {plan.id: plan.spec for plan in command.steps}
    steps = []
    for step_id, job_id in results:
        spec = specs.get(step_id, command.steps[0].spec)
        output = output_json((await _output(node, job_id))[0] if job_id else None)
        steps.append(
            wire.StepView(
                id=step_id,
                name=spec.name,
                queue=without_tenant(spec.queue),
                status="completed",
                reason=None,
                after=[],
                needed=0,
                each=None,
                job_id=str(job_id) if job_id else None,
                started_at=None,
                finished_at=None,
                output=output,
                counts=None,
                errors=[],
                undo=None,
            )
        )
    message = "the workflow has finished, and only the results of its final steps are kept"
    head = (str(workflow_id), request.name, request.key, status, message)
    return wire.WorkflowView(*head, created_at=None, deadline=None, finished_at=None, steps=steps)


def require_readable_data(node: NodeParts, plans: Sequence[StepPlan]) -> None:
    """Raises ProblemError if the workflow has a condition or a limit key in encrypted data. The
    plans must have their declared defaults."""
    for plan in plans:
        _require_readable_keys(node, plan)
    require_readable_conditions(node, plans)


def require_readable_conditions(node: NodeParts, plans: Sequence[StepPlan]) -> None:
    conditioned_steps = {
        edge.step for plan in plans for edge in plan.after if edge.when is not None
    }
    for step in map(plans.__getitem__, conditioned_steps):
        if node.data_keys.cipher_for_sealing(step.spec.queue) is not None:
            raise ProblemError(
                "validation",
                f"the output of step {step.id!r} is encrypted, so a condition cannot read it: "
                "check the output in a step instead, and let that step fail",
            )


def _require_readable_keys(node: NodeParts, plan: StepPlan) -> None:
    spec = plan.spec
    if not (plan.has_job and plan.inputs and node.data_keys.cipher_for_sealing(spec.queue)):
        return
    given = {key.name for key in plan.needs.keys.keys} if plan.needs and plan.needs.keys else ()
    for name, paths, _ in declared_argument_keys(node, spec.name, spec.queue):
        if paths and name not in given:
            raise ProblemError(
                "validation",
                f"the arguments of step {plan.id!r} are encrypted, so the cluster cannot read the "
                f"limit key {without_tenant(name)} from them: give the step a fixed value in "
                "`keys`, or submit the jobs from a task",
            )


async def list_workflows(node: NodeParts, query: WorkflowsQuery) -> Page[wire.WorkflowSummary]:
    items: list[wire.WorkflowSummary] = []
    before_id, state = decode_cursor(query.cursor), node.raft.state
    visible_queues, slicer = PRINCIPAL.get().visible_queues, TimeSlicer(node.clock)
    since_ms = round(query.since.timestamp() * 1000) if query.since else 0
    until_ms = round(query.until.timestamp() * 1000) if query.until else math.inf
    search = parse_search(query.search)
    for view in views.workflows(state, before_id, query.status, query.name, visible_queues):
        await slicer.step()
        if view is None or not since_ms <= view.created_ms < until_ms:
            continue
        if query.schedule and view.schedule_id != with_tenant(query.schedule):
            continue
        if (summary := _list_entry(node, view, query, search)) is None:
            continue
        if len(items) == query.limit:
            return Page(items, encode_cursor(int(items[-1].id)))
        items.append(summary)
    return Page(items, None)


def _list_entry(
    node: NodeParts, view: WorkflowSummary, query: WorkflowsQuery, search: WorkflowSearch
) -> wire.WorkflowSummary | None:
    """Returns a workflow's entry in the list, or None if `template` or `search` excludes it."""
    template = views.template_of(node.raft.state, view.id)
    if query.template and query.template not in (template, template.rpartition("@")[0]):
        return None
    arguments = _arguments(node, view)
    payload = arguments.payload
    if search.text and not _searched(node, view, arguments).matches(search):
        return None
    preview = output_json(truncated_text(node, payload, PREVIEW_BYTES) if payload else None)
    return wire.WorkflowSummary(
        **summary_fields(view), steps=view.steps, payload=preview, template=template or None
    )


def _searched(node: NodeParts, view: WorkflowSummary, arguments: RunArguments) -> SearchedWorkflow:
    state = node.raft.state
    plans = [*views.job_steps(state, view.id)]
    return SearchedWorkflow(
        view,
        specs=[plan.spec for plan in plans],
        payload=arguments.payload,
        contract=arguments.contract,
        notes={notes_of_step(plan) for plan in plans},
        errors={*views.errors_of(state, view.id)},
    )


def _arguments(node: NodeParts, view: WorkflowView | WorkflowSummary) -> RunArguments:
    arguments = run_arguments(node, view.id)
    if view.logical is None:
        return arguments
    return arguments._replace(payload=view.logical.filled(arguments.payload))


async def get_workflow(
    node: NodeParts, workflow_id: str, query: WorkflowQuery, while_connected: WhileConnected
) -> wire.WorkflowView:
    view = find_workflow(node, workflow_id)
    if query.wait and not view.ended_ms:
        async with while_connected():
            await node.waiters.workflow_over(view.id, query.wait)
        view = find_workflow(node, workflow_id)
    answer = await render_workflow(node, view)
    if not query.payload:
        return answer
    payload = _arguments(node, view).payload
    return replace(answer, payload=output_json(payload or None))


async def retry_workflow(
    node: NodeParts, workflow_id: str, request: wire.WorkflowRetryRequest
) -> wire.WorkflowView:
    for _ in range(TRIES_MAX):
        await node.raft.between_entries()
        view = find_workflow(node, workflow_id)
        command = RetryWorkflow(view.id, request.failed_only)
        plan = await _plan_retry(node, command, keeps_items=request.keep_items)
        preview = plan.preview.confirmed(confirm_of(request))
        if not request.dry_run:
            steps = sum(not request.failed_only or s.status != "completed" for s in view.steps)
            async with reserve_job_quota(node, steps):
                result = await node.proposer.propose(replace(command, decision=plan.decision()))
            if result is Rejected.STALE_VERSION:
                continue
            _require_accepted(view.id, result)
        answer = await render_workflow(node, find_workflow(node, str(view.id)))
        return replace(answer, preview=preview, warnings=preview.warnings or UNSET)
    raise keeps_changing()


async def _plan_retry(
    node: NodeParts, command: RetryWorkflow, *, keeps_items: bool
) -> WorkflowPlan:
    state = node.raft.state
    if (flow := state.tables.workflows.by_id.get(command.workflow_id)) is None:
        raise _unknown_workflow(str(command.workflow_id))
    require_follow_ups(state, command)
    _require_accepted(flow.id, workflow_retry_refusal(state, flow, command))
    if keeps_items and (flow.undoes or not command.failed_only):
        raise ProblemError(
            "conflict",
            "All items run again if the workflow was undone, or if you retry all steps. Leave "
            "out keep_items (--keep-items).",
        )
    plan = WorkflowPlan(node)
    await plan.add_retry(flow, failed_only=command.failed_only, keeps_items=keeps_items)
    return plan


REFUSALS = {
    Rejected.CONFLICT: "another workflow now has this workflow's key",
    Rejected.FINISHED: "the workflow has finished, or is being undone",
    Rejected.NOT_READY: "the workflow has not finished yet: wait for it, or cancel it first",
    Rejected.NOT_DEAD: "every step has completed: set failed_only to false to run them all again",
}


async def cancel_workflow(node: NodeParts, workflow_id: str) -> wire.WorkflowView:
    view = find_workflow(node, workflow_id)
    return await _propose_change(node, view.id, CancelWorkflow(view.id, "cancelled by a client"))


async def pause_workflow(node: NodeParts, workflow_id: str) -> wire.WorkflowView:
    view = find_workflow(node, workflow_id)
    return await _propose_change(node, view.id, PauseWorkflow(view.id))


async def resume_workflow(node: NodeParts, workflow_id: str) -> wire.WorkflowView:
    view = find_workflow(node, workflow_id)
    return await _propose_change(node, view.id, PauseWorkflow(view.id, paused=False))


async def _propose_change(
    node: NodeParts, workflow_id: int, command: CancelWorkflow | PauseWorkflow
) -> wire.WorkflowView:
    require_follow_ups(node.raft.state, command)
    _require_accepted(workflow_id, await node.proposer.propose(command))
    return await render_workflow(node, find_workflow(node, str(workflow_id)))


def _require_accepted(workflow_id: int, result: Result | None) -> None:
    if result in REFUSALS:
        raise ProblemError("conflict", REFUSALS[result])
    if result is Rejected.STEPS_FOLLOWED or result is Rejected.CALLS_STOPPING:
        detail = problem_from_rejection(result).detail
        message = f"A failed job of this workflow cannot simply be retried. {detail}"
        raise ProblemError("conflict", message)
    if result is Rejected.SUPERSEDED or result is Rejected.PAST_UNFINISHED:
        raise problem_from_rejection(result)
    if result is Rejected.UNKNOWN_JOB:
        raise _unknown_workflow(str(workflow_id))


def _unknown_workflow(text: str) -> ProblemError:
    return ProblemError(
        "unknown_workflow",
        f"no workflow has the id {text:.40}: it never existed, or is no longer kept",
    )


def find_workflow(node: NodeParts, text: str) -> WorkflowView:
    is_valid_id = text.isascii() and text.isdigit() and len(text) <= 18
    return _require_visible(
        views.workflow(node.raft.state, int(text)) if is_valid_id else None, text
    )


def _require_visible(view: WorkflowView | None, text: str) -> WorkflowView:
    if view is None or not _is_visible(view):
        raise _unknown_workflow(text)
    return view


def _is_visible(view: WorkflowView) -> bool:
    """Returns whether the caller may use the queues of all the workflow's steps."""
    principal = PRINCIPAL.get()
    return not principal.queues or all(principal.sees(step.queue) for step in view.steps)


# -- answers -------------------------------------------------------------------------------------


def summary_fields(view: WorkflowView | WorkflowSummary) -> dict[str, Any]:
    logical = view.logical
    return {
        "schedule_id": without_tenant(view.schedule_id) or None,
        "run_date": logical and logical.texts()["run_date"],
        "nominal_at": logical and time_field(logical.nominal_ms),
        "interval_start": logical and time_field(logical.start_ms),
        "id": str(view.id),
        "name": view.name,
        "key": key_as_given(view.key) or None,
        "status": view.status,
        "reason": with_explanation(visible_cause(view.reason)) or None,
        "created_at": time_field(view.created_ms),
        "deadline": time_field(view.deadline_ms),
        "finished_at": time_field(view.ended_ms),
        "failed_undos": list(view.failed_undos),
    }


async def render_workflow(node: NodeParts, view: WorkflowView) -> wire.WorkflowView:
    steps: list[wire.StepView] = []
    lookups = 0
    slicer = TimeSlicer(node.clock)
    for index, step in enumerate(view.steps):
        await slicer.step()
        output = step.output
        types = step.output_types
        if (
            output is None
            and step.job_id
            and step.status == "completed"
            and lookups < wire.OUTPUTS_MAX
        ):
            lookups += 1
            output, types = await _output(node, step.job_id)
        reason = with_explanation(visible_cause(step.reason)) or _pending_reason(node, view, step)
        if waits_for_memory(node.raft.state, view.id, index):
            reason = f"memory_full; {reason}" if reason else "memory_full"
        rendered = render_step(step, reason, output_json(output))
        steps.append(replace(rendered, output_types=types) if types else rendered)
    return wire.WorkflowView(**summary_fields(view), steps=steps, graph_version=view.graph_version)


# The state machine stores these failures of steps, so their texts cannot change. Each pattern
# matches the start of one, and the API appends the explanation.
_EXPLANATIONS = {
    r"the output of step \S+ is no list to go through": (
        "a step with `each` runs once for each item of a list, so that step must return a list"
    ),
    r"nobody can go through what step \S+ returned": (
        "the cluster cannot read a list for `each` from the store of large outputs"
    ),
    r"nobody can tell whether step \S+ returned": (
        "the cluster cannot check a condition on an output in the store of large outputs"
    ),
    r"\d+ items are too many": "the list for `each` is too long, so put more values in each item",
    r"its items have \d+ bytes": (
        "the payloads of the jobs for `each` are too large in total, so pass ids instead of data"
    ),
    r"the outputs that it is given have": (
        "the step's payload, which includes the outputs of earlier steps, is too large"
    ),
    r"the steps that begin with it are given": (
        "the payloads of the steps that start at the same time are too large in total"
    ),
    r"what it is given is nested too deeply": (
        "the step's payload includes the outputs of earlier steps, so return flatter values"
    ),
}


def with_explanation(reason: str) -> str:
    """Appends an explanation if the reason is one of the state machine's terse step failures."""
    if not reason:
        return reason
    cause = re.sub(r"^(step \S+ failed: )+", "", reason)
    for pattern, explanation in _EXPLANATIONS.items():
        if re.match(pattern, cause):
            return f"{reason} ({explanation})"
    return reason


def _pending_reason(node: NodeParts, view: WorkflowView, step: StepView) -> str | None:
    """Returns the reason why a step's job is not running yet, or that an item has stopped."""
    if step.status != "running":
        return None
    state = node.raft.state
    if step.counts is None:
        job = job_views.job(state, step.job_id)
    else:
        job = stopped_item(state, workflow_tag(view.id, step.id))
    return None if job is None else pending_reason(job)


async def _output(node: NodeParts, job_id: int) -> tuple[bytes | None, str]:
    """Returns a job's output and its types."""
    try:
        job = await find_job_on_any_node(node, job_id)
    except ProblemError:
        return None, ""  # The job was pruned from the history, or is not in it yet.
    return job.output, job.output_types


def _edge_view(edge: EdgeView) -> wire.EdgeView:
    condition = edge.when
    when = (
        None
        if condition is None
        else wire.Condition(condition.comparison, condition.value, condition.pointer)
    )
    return wire.EdgeView(edge.step, edge.on, edge.at_least or None, when)


def render_step(step: StepView, reason: str | None, output: msgspec.Raw) -> wire.StepView:
    counts = step.counts
    return wire.StepView(
        id=step.id,
        name=step.task,
        queue=without_tenant(step.queue),
        status=step.status,
        reason=reason,
        after=[_edge_view(edge) for edge in step.after],
        needed=step.join,
        each=step.each or None,
        job_id=str(step.job_id) if step.job_id else None,
        started_at=time_field(step.started_ms),
        finished_at=time_field(step.ended_ms),
        output=output,
        counts=wire.ItemCounts(
            total=counts.total,
            completed=counts.completed,
            failed=counts.failed,
            running=counts.open,
            waiting=counts.total
            - counts.completed
            - counts.failed
            - counts.open
            - counts.cancelled,
            cancelled=counts.cancelled,
        )
        if counts is not None
        else None,
        errors=[wire.ItemError(str(job_id), visible_cause(text)) for job_id, text in step.errors],
        undo=wire.UndoView(step.undo, str(step.undo_job_id or "")) if step.undo else None,
        marked=step.marked,
        reruns=step.reruns,
        handles_failure=step.handles_failure,
        teardown_of=step.teardown_of,
        sent_by=step.sent_by or None,
        on_workflow_failure=step.on_workflow_failure,
    )
