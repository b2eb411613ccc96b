"""Decides which failure rule a workflow's definition has, if it does not state one.

A *new* definition gets the rule `declared`, which is then stored with it. A *stored* definition
without a rule keeps the rule that `has_implicit_rule` derives for it. Stored schedules and
templates are built again at every change or run, so only the routes at which a definition arrives
may apply the default. Responses state the effective rule, so that a client can send them back.

The rule matters only if a step waits for a failure. Other definitions are left as they are.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.reducers.workflows.which_failures_are_handled import has_implicit_rule
from cluster.machine.state import State
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.base.decoding import decode_any_numbers, encode_json
from quorate.wire.template_parameters import PARAM
from quorate.wire.templates import TemplateContent
from quorate.wire.workflow_graphs import FailureRule

FIELD = "failure_rule"
DEFAULT_RULE: FailureRule = "declared"
FAILURE_EDGES = ("failure", "ended")

Plans = tuple[StepPlan, ...]
Definition = dict[str, Any]  # The body of POST /v1/workflows. Its values may be raw JSON.

_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode


def lacks_rule(plans: Sequence[StepPlan]) -> bool:
    """Returns whether these steps wait for a failure without stating a rule."""
    edges = (edge for plan in plans for edge in plan.after)
    return plans[0].failure_rule is None and any(edge.on in FAILURE_EDGES for edge in edges)


def effective_rule(state: State, plans: Sequence[StepPlan]) -> FailureRule:
    return "implicit" if has_implicit_rule(state, plans) else "declared"


def plans_with_rule(plans: Plans, rule: FailureRule) -> Plans:
    """Gives the steps this rule if they lack one."""
    if not lacks_rule(plans):
        return plans
    return tuple(replace(plan, failure_rule=rule) for plan in plans)


def with_default_rule(workflow: Definition) -> Definition:
    """Returns a new definition as it is stored."""
    return _with_rule(workflow, DEFAULT_RULE) if _needs_rule(workflow) else workflow


def text_with_effective_rule(state: State, text: bytes, plans: Sequence[StepPlan]) -> bytes:
    """Returns a schedule's stored workflow as it is shown. `plans` were built from `text`."""
    if lacks_rule(plans):
        with suppress(msgspec.DecodeError):  # The text may be encrypted.
            return encode_json(_with_rule(_decode_fields(text), effective_rule(state, plans)))
    return text


def template_with_default_rule(content: TemplateContent) -> TemplateContent:
    """Returns a new template as it is stored."""
    if (workflow := _workflow_of(content)) is None:
        return content
    return _with_workflow(content, with_default_rule(workflow))


def template_with_effective_rule(state: State, content: TemplateContent) -> TemplateContent:
    """Returns a stored template with the rule that its runs follow."""
    if (workflow := _workflow_of(content)) is None or not _needs_rule(workflow):
        return content
    is_declared = state.has_strict_defaults or any(
        step.get("handles_failure") is not None or step.get("teardown_of") is not None
        for step in _steps(workflow.get("steps"))
    )
    return _with_workflow(content, _with_rule(workflow, "declared" if is_declared else "implicit"))


def _workflow_of(content: TemplateContent) -> Definition | None:
    workflow = content.workflow or (content.schedule or {}).get("workflow")
    return workflow if isinstance(workflow, dict) else None


def _with_workflow(content: TemplateContent, workflow: Definition) -> TemplateContent:
    if content.schedule is not None:
        return replace(content, schedule={**content.schedule, "workflow": workflow})
    return replace(content, workflow=workflow)


def _with_rule(workflow: Definition, rule: FailureRule) -> Definition:
    """The rule comes first, as in the SDK's requests, because schedules are compared as text."""
    return {FIELD: rule} | {name: value for name, value in workflow.items() if name != FIELD}


def _needs_rule(workflow: Definition) -> bool:
    """The definition need not be valid. A template's parameter may stand for any part of it."""
    if "steps" not in workflow or _decoded(workflow.get(FIELD)) is not None:
        return False
    return any(map(_may_wait_for_failure, _steps(_decoded(workflow["steps"]))))


def _may_wait_for_failure(step: Mapping[str, Any]) -> bool:
    return (
        PARAM in step
        or bool(step.get("on_workflow_failure"))
        or any(
            PARAM in edge or edge.get("on") in FAILURE_EDGES or isinstance(edge.get("on"), dict)
            for edge in _objects(step.get("after"))
        )
    )


def _steps(steps: object) -> Iterator[Mapping[str, Any]]:
    """Yields the steps, including those of nested workflows."""
    waiting = _objects(steps)
    while waiting:
        step = waiting.pop()
        yield step
        waiting += _objects(step.get("workflow"))


def _objects(value: object) -> list[Mapping[str, Any]]:
    """Returns the objects in a list, or the parameter that stands for the list."""
    items = value if isinstance(value, list) else [value]
    return [each for each in items if isinstance(each, dict)]


def _decoded(value: object) -> object:
    """Returns None for JSON that cannot be decoded, which the validation refuses later."""
    if not isinstance(value, Raw):
        return value
    with suppress(ValueError, RecursionError, msgspec.DecodeError):
        return decode_any_numbers(bytes(value))
    return None
