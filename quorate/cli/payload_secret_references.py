"""`--secret POINTER=TEXT`: puts explicit references to secrets into the payload of a command.

The references are given apart from `--payload`, so JSON that a script passes on cannot forge them.
"""

import re
from collections.abc import Sequence
from typing import Any

from .options import UsageError
lazy from ..clients.secret_reference import Secret
lazy from ..wire.parsing.stored_secret_references import NAME

EXAMPLE = "'/headers/Authorization=Bearer {stripe}'"
HELP = f"set a field of the payload to a text with secrets, e.g. {EXAMPLE}; may be repeated"


def with_secrets(payload: Any, options: Sequence[str]) -> Any:
    """Returns the payload with the --secret fields set. Missing parent objects are created."""

    for option in options:
        pointer, _, text = option.partition("=")
        value, count = re.subn(rf"\{{({NAME})\}}", lambda match: Secret(match[1]), text)
        if not count or pointer[:1] not in ("", "/"):
            raise UsageError(
                f"--secret takes POINTER=TEXT with a {{name}} in the text, e.g. {EXAMPLE}"
            )
        segments = [
            segment.replace("~1", "/").replace("~0", "~") for segment in pointer.split("/")[1:]
        ]
        payload = _with_field(payload, segments, value, pointer)
    return payload


def _with_field(parent: Any, segments: list[str], value: str, pointer: str) -> Any:
    if not segments:
        return value
    segment, rest = segments[0], segments[1:]
    if parent is None:
        parent = {}
    if isinstance(parent, dict):
        parent[segment] = _with_field(parent.get(segment), rest, value, pointer)
    elif isinstance(parent, list) and segment.isdecimal() and int(segment) < len(parent):
        parent[int(segment)] = _with_field(parent[int(segment)], rest, value, pointer)
    else:
        raise UsageError(
            f"--secret {pointer}: the payload has no object or list item for {segment!r}"
        )
    return parent
