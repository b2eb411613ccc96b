"""Expresses a workflow's rule for failures in the format of a feature level below 14.

Those levels cannot store `failure_rule`. Level 12 has only the implicit rule, and cannot store
`handles_failure`. Level 13 has only the declared rule, so the fallbacks of a workflow with the
implicit rule get `handles_failure`. Older nodes read the JSON of schedules and templates, so it is
changed like the plans.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14
from cluster.machine.workflows.commands import StepPlan, outcome_ref
from cluster.machine.workflows.which_failures_are_handled import implied_fallbacks

_decode_steps = msgspec.json.Decoder(list[dict[str, Raw]]).decode
_encode = msgspec.json.encode


def storable_plans(level: int, plans: tuple[StepPlan, ...]) -> tuple[StepPlan, ...]:
    """Returns the plans for this level. A `handles_failure=True` that level 12 does not imply is
    kept, so that `require_supported_features` refuses it."""
    if level >= LEVEL_14:
        return plans
    fallbacks = fallbacks_to_declare(level, plans)

    def flag(plan: StepPlan) -> bool | None:
        if level < LEVEL_13:
            return True if plan.handles_failure and not _is_implied(plan) else None
        return True if plan.id in fallbacks else plan.handles_failure

    return tuple(replace(plan, handles_failure=flag(plan), failure_rule=None) for plan in plans)


def _is_implied(plan: StepPlan) -> bool:
    edges = [edge for edge in plan.after if edge.on != "success" and not plan.is_whole]
    return all(e.on == "failure" and outcome_ref(e.step) not in plan.inputs for e in edges)


def fallbacks_to_declare(level: int, plans: Sequence[StepPlan]) -> set[str]:
    """Returns the ids of the steps that need `handles_failure=True` at this level."""
    is_needed = level == LEVEL_13 and plans[0].failure_rule == "implicit"
    return implied_fallbacks(plans) if is_needed else set()


def storable_definition(
    level: int, workflow: Mapping[str, Any], fallbacks: Container[str]
) -> dict[str, Any]:
    """Returns the fields of a valid workflow request for a level below 14."""
    fields = {name: value for name, value in workflow.items() if name != "failure_rule"}
    if "steps" in fields:
        fields["steps"] = _storable_steps(level, _encode(fields["steps"]), fallbacks, "")
    return fields


def _storable_steps(level: int, text: bytes, fallbacks: Container[str], prefix: str) -> Raw:
    """Returns a list of steps as JSON. Payloads keep their exact text, and so does the whole list
    if nothing changes, because a schedule is compared by its text."""
    try:
        steps = _decode_steps(text)
    except msgspec.ValidationError:  # null, or a parameter of a template
        return Raw(text)
    before = _encode(steps)
    for step in steps:
        step_id = f"{prefix}{msgspec.json.decode(step.get('id', b'null'))}"
        if level < LEVEL_13:
            step.pop("handles_failure", None)
        elif step_id in fallbacks:
            step["handles_failure"] = Raw(b"true")
        if "workflow" in step:
            inner = bytes(step["workflow"])
            step["workflow"] = _storable_steps(level, inner, fallbacks, f"{step_id}.")
    return Raw(text if (after := _encode(steps)) == before else after)
