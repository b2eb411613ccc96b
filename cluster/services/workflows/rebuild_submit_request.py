"""Converts a stored `SubmitWorkflow` back into the request that submits it again.

The log has only the plans that `build_step_plans` built, so this module is the inverse of that and
of its flattening of nested workflows. It checks its result by building the plans again. A workflow
with a feature that this module does not know is therefore reported as not convertible, and never
submitted with changes.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.jobs.tables.notes import NO_NOTES
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import (
    FAILURES_REF,
    MAP_ITEM_REF,
    Edge,
    StepPlan,
    Wait,
    parse_ref,
)
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import time_text
from cluster.services.jobs.job_options import render_callback, request_fields
from cluster.services.jobs.own_retries import without_own_retries
from cluster.services.jobs.rendering import seconds_or_none
from cluster.services.jobs.submitting_job import notes_of_step, with_notes, with_parent_of
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.settings import Settings
from quorate.wire import decoders
from quorate.wire.parsing.encoded_attributes import (
    NO_PAYLOAD,
    split_traceparent,
)
from quorate.wire.workflow_graphs import FAILURES_REFERENCE
from quorate.wire.workflows import WorkflowRequest

Fields = dict[str, Any]
Decrypt = Callable[[bytes], bytes]

PAYLOAD_BYTES_MAX = 4 << 20  # The cluster applies its own limit when the request is submitted.


def rebuild_request(command: SubmitWorkflow, decrypt: Decrypt) -> Fields | None:
    """Return the request, or None if no request gives the same plans. Its JSON has no line breaks.
    Names keep their tenant's prefix, so the request needs an API key without a tenant."""
    plans = _comparable(command.steps, decrypt)
    request = _nonempty(
        name=command.name,
        steps=_steps(plans, ""),
        key=command.key,
        key_ttl_seconds=command.key and seconds_or_none(command.key_ttl_ms),
        timeout_seconds=seconds_or_none(command.timeout_ms),
        failure_rule=plans[0].failure_rule,
    )
    if (logical := getattr(command, "logical", None)) is not None:
        request["logical_time"] = _nonempty(
            nominal_at=time_text(logical.nominal_ms),
            interval_start=time_text(logical.start_ms),
            timezone=logical.timezone,
            schedule_id=logical.schedule_id,
            start_timezone=logical.start_timezone,
        )
    try:
        decoded = decoders.decode(msgspec.json.encode(request), type=WorkflowRequest)
        rebuilt_plans = run_to_end(
            build_step_plans(decoded, Settings(payload_max_bytes=PAYLOAD_BYTES_MAX))
        )
    except ProblemError, msgspec.MsgspecError:
        return None
    return request if _comparable(rebuilt_plans, lambda text: text) == plans else None


def _nonempty(**fields: Any) -> Fields:
    return {name: value for name, value in fields.items() if value}


# Plans in a form that can be compared -------------------------------------------------------------


def _comparable(plans: Sequence[StepPlan], decrypt: Decrypt) -> list[StepPlan]:
    """Return the plans with one decrypted text as their payload, and without their creator,
    parent and trace context, which belong to the first submission. So does the mark of its own
    `max_retries`, which a node sets again when it gets the request."""

    def plain(text: bytes) -> bytes:
        return split_traceparent(decrypt(text))[0].replace(b"\n", b" ").replace(b"\r", b" ")

    def callback(stored: Callback | None) -> Callback | None:
        return stored and replace(
            stored,
            spec=_without_creator(stored.spec),
            opening=plain(stored.opening),
            on_success=callback(stored.on_success),
            on_failure=callback(stored.on_failure),
        )

    return [
        replace(
            with_notes(plan, with_parent_of(notes_of_step(plan), NO_NOTES)),
            # The options of a step that stands for a nested workflow have no effect.
            spec=JobSpec("") if plan.is_whole else _without_creator(plan.spec),
            texts=(plain(_payload(plan, plans)),),
            type_texts=(),
            items=plain(plan.items),
            undo=callback(plan.undo),
            on_success=callback(plan.on_success),
            on_failure=callback(plan.on_failure),
        )
        for plan in map(without_own_retries, plans)
    ]


def _without_creator(spec: JobSpec) -> JobSpec:
    return spec.with_creator(None)


def _payload(plan: StepPlan, plans: Sequence[StepPlan]) -> bytes:
    parts = [plan.texts[0]]
    for source, text in zip(plan.inputs, plan.texts[1:], strict=True):
        if source == MAP_ITEM_REF:
            parts.append(b'{"$item":true}')
        elif source == FAILURES_REF:
            parts.append(FAILURES_REFERENCE)
        else:
            step_index, form = parse_ref(source)
            reference = {"$outcome" if form == "outcome" else "$output": plans[step_index].id}
            reference |= {"as": form} if form in ("list", "stream") else {}
            parts.append(msgspec.json.encode(reference))
        parts.append(text)
    return b"".join(parts)


# Steps --------------------------------------------------------------------------------------------


def _steps(plans: Sequence[StepPlan], prefix: str) -> list[Fields]:
    """Return the steps of the nested workflow with this prefix, or of the outermost one for ""."""
    inside = [plan for plan in plans if plan.id.startswith(prefix)]
    nested = tuple(f"{plan.id}." for plan in inside if plan.is_whole)
    steps = []
    for plan in inside:
        if plan.id.startswith(nested):
            continue
        if plan.is_whole:
            fields: Fields = {"workflow": _steps(plans, f"{plan.id}.")}
            # The first step of a nested workflow has inherited that workflow's dependencies.
            entry_step = next(each for each in inside if each.id.startswith(f"{plan.id}."))
        else:
            fields = _wait(plan, plan.wait) if plan.wait is not None else _job(plan, plans, prefix)
            entry_step = plan
        after = [edge for edge in entry_step.after if plans[edge.step].id.startswith(prefix)]
        edges = [_edge(edge, plans[edge.step].id.removeprefix(prefix)) for edge in after]
        links = _nonempty(after=edges, join=edges and entry_step.join)
        if plan.handles_failure is not None:
            links["handles_failure"] = plan.handles_failure
        if plan.on_workflow_failure:
            links.pop("after", None)
            links["on_workflow_failure"] = True
        elif plan.teardown_of is not None:
            links["teardown_of"] = [plans[n].id.removeprefix(prefix) for n in plan.teardown_of]
        steps.append({"id": plan.id.removeprefix(prefix), **fields, **links})
    return steps


def _edge(edge: Edge, step_id: str) -> Fields:
    fields = _nonempty(step=step_id, on=edge.on, at_least=edge.at_least)
    if (when := edge.when) is not None:
        fields["when"] = {"pointer": when.pointer, "op": when.comparison, "value": when.value}
    return fields


def _wait(plan: StepPlan, wait: Wait) -> Fields:
    limit = {"timeout_seconds" if wait.event else "seconds": seconds_or_none(wait.limit_ms)}
    wait_for = _nonempty(
        event=wait.event,
        consume=wait.takes,
        until=time_text(wait.until_ms),
        new_only=plan.needs_new_event,
        **limit,
    )
    return {"queue": plan.spec.queue, "wait_for": wait_for}


def _job(plan: StepPlan, plans: Sequence[StepPlan], prefix: str) -> Fields:
    fields = request_fields(plan) | _nonempty(contract=plan.spec.contract)
    if plan.texts[0] != NO_PAYLOAD:
        fields["payload"] = Raw(plan.texts[0])
    if plan.each is not None:
        fields["each"] = plans[plan.each].id.removeprefix(prefix)
    elif plan.items:
        fields["each"] = Raw(plan.items)
    return fields | _nonempty(max_parallel=plan.max_parallel, undo=render_callback(plan.undo))
