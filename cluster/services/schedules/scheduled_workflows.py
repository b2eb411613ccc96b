"""Builds the workflow that a schedule starts, from a definition or from a workflow template.

The steps are validated and stored with the schedule, so that the state machine can start a run by
itself. When a template or a task's declaration changes, `inherited_task_options` builds them again.

If the template is deleted or no longer accepts the parameters, the schedule keeps its previous
steps, and the leader logs a warning. A schedule whose `name` is that of a workflow template, and of
no known task, starts that template.

A cluster admin's edit leaves the steps in their tenant. A change of only `on_success` or
`on_failure` needs an API key of that tenant. The forecast includes a scheduled workflow only after
its run has started.
"""

import hashlib
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.workers.remembered_pools import is_or_was_served
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.schedules.rows import ScheduledWorkflow
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.machine.views import ScheduleView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.resource_owners import with_short_names
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.decoding import encode_json, escape_pointer_segment
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import to_ms
from cluster.services.jobs.declared_task_defaults import (
    FOLLOW_UPS,
    OPTIONS,
    find_declaration,
    with_defaults,
)
from cluster.services.jobs.job_options import request_fields, spec_of
from cluster.services.jobs.own_retries import without_own_retries
from cluster.services.jobs.request_to_job_groups import check_payload
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.template_filling import filling
from cluster.services.template_filling.lookup import find, version_of
from cluster.services.workflows.failure_rules import text_with_effective_rule
from cluster.services.workflows.management import require_readable_data
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.services.workflows.waits_in_tenants import with_waits_in_tenant
from quorate.wire.parsing.job_fields import CallbackRequest, RetryRequest
from quorate.wire.parsing.stored_secret_references import restore_secret_escapes
from quorate.wire.schedule_logical_time import (
    PLACEHOLDER,
    PLACEHOLDER_NAMES,
    SAMPLE_TIME,
    placeholder,
)
from quorate.wire.schedules import ScheduleRequest
from quorate.wire.template_parameters import Parameter, Unfit
from quorate.wire.templates import TemplateContent, kind_of
from quorate.wire.workflows import WorkflowRequest

# The options of a job that mean nothing for a whole workflow, and the values that the schedule's
# answer shows for them. A definition that was read from the API can thus be sent back.
STEP_OPTIONS = tuple(name for name in OPTIONS if name not in ("tags", *FOLLOW_UPS))
SHOWN_OPTIONS = request_fields(Callback(JobSpec(""))) | {"retry": RetryRequest()}
OMITTED_VALUES = {name: getattr(CallbackRequest(), name) for name in STEP_OPTIONS}


class ScheduleCommandParts(NamedTuple):
    """The parts of the command that stores a schedule of workflows."""

    spec: JobSpec
    payload: bytes
    workflow: ScheduledWorkflow


def with_template_named(node: NodeParts, request: ScheduleRequest) -> ScheduleRequest:
    """Reads `name` as `template` if it names a workflow template and no known task. Such a schedule
    would otherwise create jobs that no worker ever runs."""
    name = request.name
    if name is UNSET or request.command is not None:
        return request
    try:
        row = find(node, name)
        content = filling.decrypted_content(node, row, version_of(row, None))
    except ProblemError:
        return request
    is_task = find_declaration(node, PRINCIPAL.get().tenant, name) is not None or is_or_was_served(
        node.raft.state, with_tenant(request.queue or "default"), name
    )
    if is_task or kind_of(content) != "workflow":
        return request
    if request.payload is not UNSET and bytes(request.payload).strip() != b"null":
        raise validation_error(
            "/payload", f"{name} is a workflow template, which has no payload: give `parameters`"
        )
    return replace(request, name=UNSET, payload=UNSET, template=name)


async def build(
    node: NodeParts, request: ScheduleRequest, stored: ScheduleView | None
) -> ScheduleCommandParts:
    """Builds the workflow of a schedule. A changed schedule keeps its creator, and so do its steps.
    Raises ProblemError."""
    principal = PRINCIPAL.get()
    token = PRINCIPAL.set(
        principal if stored is None else principal._replace(label=stored.spec.created_by or "")
    )
    try:
        return await _build(node, request, stored)
    finally:
        PRINCIPAL.reset(token)


async def _build(
    node: NodeParts, request: ScheduleRequest, stored: ScheduleView | None
) -> ScheduleCommandParts:
    is_inline = request.template is None
    payload = encode_json(request.workflow if is_inline else request.parameters or {})
    if is_inline:
        payload = with_short_names(payload)
        payload = restore_secret_escapes(payload, b"" if stored is None else stored.payload)
        if stored is not None and _is_as_shown(node, payload, stored):
            payload = stored.payload
    pointer = "/workflow" if is_inline else "/template"
    try:
        check_payload(payload, node.settings, "store the workflow as a template")
    except ProblemError as problem:
        problem.pointer = "/workflow" if is_inline else "/parameters"
        raise
    definition = msgspec.Raw(payload) if is_inline else await _filled_template(node, request)
    try:
        workflow = await filling.read_request(node, "workflow", definition)
        steps = await _steps_of(node, workflow)
    except ProblemError as problem:
        if not is_inline:
            location = f" at {problem.pointer}" if problem.pointer else ""
            detail = f"the workflow of template {request.template}{location}: {problem.detail}"
            raise ProblemError(problem.code, detail, pointer=pointer) from None
        raise problem.with_pointer_prefix(pointer) from None
    queue = next((step for step in steps if step.has_job), steps[0]).spec.queue
    _refuse_job_options(request, workflow.name, queue)
    tags = spec_of(CallbackRequest(name="workflow", tags=request.tags), node.settings).tags
    timeout_ms = to_ms(workflow.timeout_seconds or 0)
    definition = encode_stable((without_own_retries(steps), timeout_ms))
    digest = hashlib.blake2b(definition, digest_size=6).digest()
    version = "" if request.template_version is None else str(request.template_version)
    scheduled = ScheduledWorkflow(
        steps, timeout_ms, int.from_bytes(digest), request.template or "", version
    )
    return ScheduleCommandParts(JobSpec(workflow.name, queue, tags=tags), payload, scheduled)


def _is_as_shown(node: NodeParts, payload: bytes, stored: ScheduleView) -> bool:
    """Returns whether a workflow is the stored one with its effective failure rule."""
    if stored.workflow is None:
        return False
    state = node.raft.state
    return payload == text_with_effective_rule(state, stored.payload, stored.workflow.steps)


async def _steps_of(node: NodeParts, workflow: WorkflowRequest) -> tuple[StepPlan, ...]:
    for name in ("key", "traceparent", "logical_time"):
        if getattr(workflow, name) is not None:
            raise validation_error(
                f"/{name}",
                f"the workflow is started by a schedule, so all runs would share this `{name}`: "
                "leave it out",
            )
    require_unsharded(node, workflow)
    slicer = TimeSlicer(node.clock)
    steps = await slicer.run(
        build_step_plans(workflow, node.settings, partial(with_defaults, node), will_run=True)
    )
    steps = with_waits_in_tenant(node, steps)
    require_readable_data(node, steps)
    for step in steps:
        _check_placeholders(step)
        await slicer.step()
    queues = {step.spec.queue for step in steps}
    tenants = {*map(node.data_keys.owner_of, queues)}
    if len(tenants) > 1 and any(map(node.data_keys.cipher_for_sealing, queues)):
        raise validation_error(
            "/steps",
            "some steps are in the queues of an encrypted tenant, and a schedule's definition is "
            "encrypted with one key: keep all steps in that tenant's queues",
        )
    return steps


def _check_placeholders(step: StepPlan) -> None:
    """Refuses a placeholder that would reach a job, an event or a lock without its value."""
    for text in (*step.texts, step.items, step.wait.event.encode() if step.wait else b""):
        require_known_placeholders(text, "/steps", f"step {step.id}: ")
    names = (*step.spec.tags, step.spec.queue)
    if found := PLACEHOLDER.search(msgspec.msgpack.encode((names, step.needs))):
        raise validation_error(
            "/steps",
            f"step {step.id}: the placeholder {found[0].decode()} is only filled in inside "
            "payloads, commands and event names, not in queues, tags, limit keys or locks",
        )


def require_known_placeholders(payload: bytes, pointer: str, message_prefix: str = "") -> None:
    for found in PLACEHOLDER.finditer(payload):
        if found[1].decode() not in PLACEHOLDER_NAMES:
            known_names = ", ".join(map(placeholder, PLACEHOLDER_NAMES))
            detail = (
                f"{message_prefix}there is no placeholder {found[0].decode():.80}: use one of "
                f"{known_names}"
            )
            raise validation_error(pointer, detail)


def _refuse_job_options(request: ScheduleRequest, name: str, queue: str) -> None:
    if request.name not in (UNSET, name):
        raise validation_error(
            "/name", f"this schedule starts the workflow {name}: leave `name` out"
        )
    for option in _job_options(request, {**SHOWN_OPTIONS, "queue": without_tenant(queue)}):
        advice = "set it on the workflow's steps"
        if option == "total_timeout_seconds":
            advice = "set `timeout_seconds` in the workflow"
        raise validation_error(
            f"/{option}", f"this schedule starts a workflow, which has no `{option}`: {advice}"
        )


def _job_options(request: ScheduleRequest, defaults: dict[str, Any]) -> Iterator[str]:
    if request.command is not None:
        yield "command"
    if request.payload is not UNSET and bytes(request.payload).strip() != b"null":
        yield "payload"
    for name in STEP_OPTIONS:
        if getattr(request, name) not in (UNSET, None, defaults.get(name)):
            yield name


def without_job_options(request: ScheduleRequest) -> ScheduleRequest:
    """Clears the name, payload and job options of a stored schedule that starts a workflow. They
    only describe that workflow.
    """
    return replace(request, name=UNSET, payload=UNSET, **OMITTED_VALUES)


# -- templates -------------------------------------------------------------------------------------


async def _filled_template(node: NodeParts, request: ScheduleRequest) -> Any:
    assert request.template is not None
    name, requested_version = request.template, request.template_version
    try:
        row = find(node, name)
        version = version_of(row, requested_version)
    except ProblemError as problem:
        pointer = "/template_version" if problem.pointer else "/template"
        code = "validation" if problem.code == "unknown_template" else problem.code
        raise ProblemError(
            code, f"the schedule cannot use the template {name}: {problem.detail}", pointer=pointer
        ) from None
    if requested_version is None and not row.active:
        detail = f"template {name} has drafts only: activate one, or give `template_version`"
        raise validation_error("/template", detail)
    text = filling.decrypted_text(node, row, version)
    content = filling.read_content(text)
    if (kind := kind_of(content)) != "workflow":
        raise validation_error(
            "/template",
            f"{name} is the template of a {kind}, and a schedule can only start a workflow "
            "template: give the task's `name` and `payload` instead",
        )
    values = {each: placeholder(each) for each in PLACEHOLDER_NAMES if each in content.parameters}
    values |= request.parameters or {}
    try:
        content = _accepting_placeholders(content, values)
        return await filling.run_off_loop(
            len(version.content) + len(encode_json(values)),
            filling.filled_request,
            content,
            text,
            values,
            filling.template_tag(name, version.number),
            node.settings,
        )
    except Unfit as error:
        detail = f"parameter {error.name:.64} of template {name}@{version.number}: {error}"
        raise validation_error(
            f"/parameters/{escape_pointer_segment(error.name)}", detail
        ) from None


def _accepting_placeholders(content: TemplateContent, values: dict[str, Any]) -> TemplateContent:
    """Lets template parameters hold placeholders for a run's time. Validates such values with a
    sample time, and returns the template with those parameters unchecked. Raises Unfit.
    """
    parameters = dict(content.parameters)
    for name in [each for each in values if each in parameters]:
        text = encode_json(values[name])
        if (sample := SAMPLE_TIME.filled(text)) != text:
            if refusal := parameters[name].refusal(msgspec.json.decode(sample)):
                raise Unfit(
                    name,
                    f"{refusal}, but with its placeholders filled in, a run would get "
                    f"{sample.decode():.80}",
                )
            parameters[name] = Parameter("any")
    return replace(content, parameters=parameters)
