"""States in a request which rule for failures its workflow follows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec
from msgspec import Raw, json

from ..errors import QuorateError
from ..wire.compatibility import FAILURE_HANDLERS, Mode
from ..wire.workflow_graphs import REFERENCE, FailureRule
from .payloads import encode_payload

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


def with_fallbacks(steps: object) -> Any:
    """Returns the steps as JSON, with `handles_failure=True` on the fallbacks of the implicit rule.
    Release 0.3.0 needs that at level 13. Newer nodes find the same steps with `implied_fallbacks`.
    """
    text = encode_payload(steps)
    try:
        decoded = json.decode(text, type=list[dict[str, Raw]])  # Payloads keep their exact text.
    except msgspec.ValidationError:  # null, or a parameter of a template
        return Raw(text)
    ids = [_value(step, "id") for step in decoded]
    for step in decoded:
        if _value(step, "handles_failure") is None and _is_fallback(step, ids):
            step["handles_failure"] = Raw(b"true")
        if "workflow" in step:
            step["workflow"] = with_fallbacks(step["workflow"])
    return Raw(json.encode(decoded))


def _value(step: Mapping[str, Raw], name: str) -> Any:
    return json.decode(step.get(name, b"null"))


def _is_fallback(step: Mapping[str, Raw], sibling_ids: list[object]) -> bool:
    edges = [
        (_field(edge, "step"), _field(edge, "on"))
        for edge in _items(_value(step, "after"))
        if _field(edge, "on") not in (None, "success") and _field(edge, "step") in sibling_ids
    ]
    if not edges or any(on != "failure" for _, on in edges):
        return False
    if _value(step, "workflow") is not None:
        return True
    if "payload" not in step:  # The default payload of any other step has the outcomes.
        return any(_value(step, name) is not None for name in ("each", "command", "wait_for"))
    references = REFERENCE.findall(bytes(step["payload"]))
    outcomes = [name.decode() for kind, name, _ in references if kind == b"outcome"]
    return all(failed not in outcomes for failed, _ in edges)


@contextmanager
def suppress_refused_fallbacks() -> Iterator[None]:
    """Suppresses the refusal of `handles_failure` below level 13, where the rule is implicit."""
    try:
        yield
    except QuorateError as error:
        if error.code not in ("validation", "feature_level") or "handles_failure" not in str(error):
            raise
