"""Locates an unpaired surrogate in JSON that failed to decode, for a better error message.

JSON escapes characters such as emoji as surrogate pairs. Truncating a string can leave half a pair,
for which the decoder reports only that the input is truncated.
"""

import json
import re
from typing import Any

HALF_CHARACTER = (
    "this text has half a character, like half an emoji (an unpaired surrogate, \\ud800 to "
    "\\udfff): cut texts between characters"
)
BODY_BYTES_MAX = 1 << 20  # Searching a larger body would block the event loop for too long.

_UNPAIRED_SURROGATE = re.compile("[\ud800-\udfff]")  # `json` joins whole pairs


def find_lone_surrogate(raw: bytes) -> list[str] | None:
    """Returns the path to the first string with an unpaired surrogate, or None if there is none."""
    if len(raw) > BODY_BYTES_MAX or b"\\ud" not in raw.lower():
        return None
    try:
        return _path_to_surrogate(json.loads(raw))
    except ValueError, RecursionError:
        return None


def _path_to_surrogate(value: Any) -> list[str] | None:
    if isinstance(value, str):
        return [] if _UNPAIRED_SURROGATE.search(value) else None
    if isinstance(value, list):
        value = dict(enumerate(value))
    if not isinstance(value, dict):
        return None
    for key, inner in value.items():
        name = str(key)
        if _UNPAIRED_SURROGATE.search(name):
            return []  # The key cannot be printed, so point at its object.
        subpath = _path_to_surrogate(inner)
        if subpath is not None:
            return [name, *subpath]
    return None
