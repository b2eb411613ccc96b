"""`--secret POINTER=TEXT`: puts explicit references to secrets into the payload of a command.

The references are given apart from `--payload`, so JSON that a script passes on cannot forge them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from .options import UsageError

EXAMPLE = "'/headers/Authorization=Bearer {stripe}'"
HELP = f"set a field of the payload to a text with secrets, e.g. {EXAMPLE}; may be repeated"


def with_secrets(payload: Any, options: Sequence[str]) -> Any:
    """Returns the payload with the --secret fields set. Missing parent objects are created."""
    from ..clients.secret_reference import Secret
    from ..wire.parsing.stored_secret_references import NAME

    for option in options:
        pointer, _, text = option.partition("=")
        value, count = re.subn(rf"\{{({NAME})\}}", lambda found: Secret(found[1]), text)
        if not count or pointer[:1] not in ("", "/"):
            raise UsageError(
                f"--secret takes POINTER=TEXT with a {{name}} in the text, e.g. {EXAMPLE}"
            )
        steps = [step.replace("~1", "/").replace("~0", "~") for step in pointer.split("/")[1:]]
        payload = _with_field(payload, steps, value, pointer)
    return payload


def _with_field(parent: Any, steps: list[str], value: str, pointer: str) -> Any:
    if not steps:
        return value
    step, rest = steps[0], steps[1:]
    if parent is None:
        parent = {}
    if isinstance(parent, dict):
        parent[step] = _with_field(parent.get(step), rest, value, pointer)
    elif isinstance(parent, list) and step.isdecimal() and int(step) < len(parent):
        parent[int(step)] = _with_field(parent[int(step)], rest, value, pointer)
    else:
        raise UsageError(f"--secret {pointer}: the payload has no object or list item for {step!r}")
    return parent
