"""Hides payloads, outputs and error messages from keys that may not see them."""

from typing import Any

from cluster.actors.payloads.encryption_envelopes import MARK
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from quorate.wire.template_parameters import VALUE

HIDDEN_FIELDS = frozenset(("payload", "payloads", "output", "outputs"))
HIDDEN_CHANGES = HIDDEN_FIELDS | {"parameters"}  # the fields whose values a diff does not show
# Fields of a definition that become payloads: a command line, and the items of a workflow step.
USER_DATA_FIELDS = frozenset(("command", "each"))


def redact_payloads(value: Any) -> Any:
    """Returns a JSON value with all payloads and outputs replaced by null.

    It uses loops, because a comprehension would take a second stack frame for each level.
    """
    if isinstance(value, list):
        items = []
        for inner in value:
            items.append(redact_payloads(inner))
        return items
    if not isinstance(value, dict):
        return value
    if isinstance(field := value.get("field"), str) and field in HIDDEN_CHANGES:
        return {"field": field, "before": None, "after": None}  # An entry of a diff.
    fields = {}
    for name, inner in value.items():
        is_hidden = name in HIDDEN_FIELDS or (
            name in USER_DATA_FIELDS and _holds_user_data(name, inner)
        )
        fields[name] = None if is_hidden else redact_payloads(inner)
    if "backfill_id" in value and "interval_end" in value and "steps" in value:
        fields["steps"] = value["steps"]  # These are statuses, and a step may be named `output`.
    if isinstance(workflow := value.get("workflow"), str) and workflow.startswith(MARK.decode()):
        fields["workflow"] = None  # It is encrypted as a whole, and is decrypted after redaction.
    if "parameters" in fields and "template_version" in fields:
        fields["parameters"] = None  # These are a schedule's values, not a template's declarations.
    return fields


def _holds_user_data(name: str, value: Any) -> bool:
    """Returns whether a `command` or `each` field holds user data to redact: a command line or a
    workflow step's items. These names also occur with other meanings: `command` is the name of a
    task in counts, and `each` may be the id of a step.
    """
    if isinstance(value, dict):
        return VALUE in value
    return isinstance(value, list) or (name == "command" and isinstance(value, str))


def require_readable_payloads(pointer: str) -> None:
    """Raises ProblemError if the caller would overwrite payloads that it may not read."""
    if not PRINCIPAL.get().sees_payloads:
        raise ProblemError(
            "forbidden",
            "this key may not read payloads, so it may not replace or edit them; nothing was "
            "changed: use a key that was created with `--payloads`",
            pointer=pointer,
        )


def may_see_choices() -> bool:
    """Returns whether the caller may see the choices of template parameters. Submitters need
    them."""
    principal = PRINCIPAL.get()
    return principal.sees_payloads or "submit" in principal.rights


def redacted_parameter(parameter: dict[str, Any]) -> dict[str, Any]:
    """Returns a template parameter with its suggested values replaced by null."""
    names = ("default", "example") if may_see_choices() else ("default", "example", "choices")
    return {name: None if name in names else value for name, value in parameter.items()}


# Hides error messages from keys that may not see payloads.
#
# An error message can quote a job's arguments or output, so such a key sees only the error's type.
# Operators are exempt, because they must find the cause of a failure.


def may_see_errors() -> bool:
    principal = PRINCIPAL.get()
    return principal.sees_payloads or "operate" in principal.rights


def visible_error(text: str) -> str:
    """Returns the error message, or "" if the caller may not see it."""
    return text if may_see_errors() else ""


def visible_cause(text: str) -> str:
    """Removes the error message from a reason if the caller may not see it. For example, `step a
    failed: OSError: no photo 7` becomes `step a failed: OSError`."""
    if may_see_errors():
        return text
    subject, failed, error_text = text.partition(" failed: ")
    if not failed:
        return text.partition(": ")[0]
    error_type, colon, _ = error_text.partition(": ")
    return f"{subject} failed: {error_type}" if colon else f"{subject} failed"
