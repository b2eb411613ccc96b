"""States in a request which rule for failures its workflow follows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ..errors import QuorateError
from ..wire.compatibility import FAILURE_HANDLERS, Mode
from ..wire.workflow_graphs import FailureRule

FIELD = "failure_rule"


def rule_of(mode: Mode, steps: object) -> FailureRule | None:
    """Returns the rule to state for these steps, or None if no step waits for a failure. The
    request is then the same as in earlier releases."""
    if not _waits_for_failure(steps):
        return None
    return "declared" if FAILURE_HANDLERS.applies_to(mode) else "implicit"


def _waits_for_failure(steps: object) -> bool:
    return any(
        _waits_for_failure(_field(step, "workflow"))
        or any(_field(edge, "on") in ("failure", "ended") for edge in _items(_field(step, "after")))
        for step in _items(steps)
    )


def _field(value: object, name: str) -> object:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _items(value: object) -> Iterable[object]:
    return value if isinstance(value, list | tuple) else ()


def with_rule(mode: Mode, workflow: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the definition of a workflow with the rule of this mode, unless it states one."""
    rule = rule_of(mode, workflow.get("steps"))
    return {**workflow} if rule is None else {FIELD: rule, **workflow}


def with_strict_rule(mode: Mode, body: Any) -> Any:
    """States the rule in the `workflow` of a schedule or template that a strict application sends.
    Other clients send a handwritten definition as it is, because they may have read it from the
    cluster."""
    workflow = body.get("workflow") if isinstance(body, dict) else None
    if isinstance(workflow, Mapping) and FAILURE_HANDLERS.applies_to(mode):
        return {**body, "workflow": with_rule(mode, workflow)}
    return body


def is_rule_unknown(error: QuorateError) -> bool:
    """Returns whether a node of an older release has refused the field."""
    pointer = getattr(error, "pointer", None) or ""
    return pointer.endswith(f"/{FIELD}") and "there is no field" in str(error).lower()


def without_rule(body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the request of a schedule or template for a node of an older release."""
    workflow = {name: value for name, value in body["workflow"].items() if name != FIELD}
    return {**body, "workflow": workflow}
