"""Keeps the event of an earlier run from releasing a step that waits for a constant name.

Only the author of a definition knows whether a name is the same in every run. So a submission says
that with `new_only`, and a template or a manifest shows it. For the runs of schedules, the state
machine decides: see `wait_steps`.
"""

from typing import Any

from msgspec.structs import replace

from cluster.machine.stored.workflows.rows import StepPlan


def with_constant_wait(plan: StepPlan) -> StepPlan:
    """Returns a step that the code has fixed, as a submission of that code would have it."""
    is_constant = plan.wait is not None and plan.wait.event and not plan.wait.takes
    return replace(plan, needs_new_event=True) if is_constant else plan


def with_constant_waits(template: Any, filled: Any) -> Any:
    """Adds `new_only` to the filled steps whose event has no parameter and no date."""
    if not (isinstance(template, list) and isinstance(filled, list)):
        return filled
    if len(template) != len(filled):
        return filled
    return [*map(_with_new_only, template, filled)]


def _with_new_only(template: Any, step: Any) -> Any:
    if not (isinstance(template, dict) and isinstance(step, dict)):
        return step
    if "workflow" in step:
        return {**step, "workflow": with_constant_waits(template.get("workflow"), step["workflow"])}
    declared, wait = template.get("wait_for"), step.get("wait_for")
    if not (isinstance(declared, dict) and isinstance(wait, dict)) or wait.get("consume"):
        return step
    event = declared.get("event")
    if not isinstance(event, str) or "{{" in event:
        return step
    return {**step, "wait_for": {"new_only": True, **wait}}
